//! Queues writes to the disk in four concurrent queues, and retries writes that failed because the
//! disk is full.
//!
//! ```text
//!   Log       the log, term and vote, the cluster's id, a snapshot from the leader
//!   Spare     new segments for the log to continue in
//!   Snapshot  this server's own snapshot
//!   EndMark   the record of how far the log reaches
//! ```
//!
//! On a full disk, the creation of a file is retried, because nothing depends on the file yet. The
//! write of a snapshot chunk is not retried: the snapshot is dropped instead, and started again
//! later.

use std::collections::VecDeque;

use crate::replica::action::{DiskQueue, ReplicaAction};
use crate::replica::output::ReplicaOutput;
use crate::storage::DiskOp;

/// The delay before a write that found the disk full is retried.
const DISK_FULL_RETRY_MS: u64 = 500;

/// The pending disk writes, with one queue for each [`DiskQueue`].
#[derive(Debug, Default)]
pub(super) struct DiskOpQueues {
    queues: [DiskOpQueue; 4],
    /// Writes that found the disk full, each as its retry time in ms, its queue and its operation.
    retries: Vec<(u64, DiskQueue, DiskOp)>,
}

/// One queue, whose writes are executed one after another.
#[derive(Debug, Default)]
struct DiskOpQueue {
    /// Set while a write is in flight, or waits for disk space.
    is_busy: bool,
    /// Set if the current write is a [`DiskOp::WriteDurable`].
    is_flushing: bool,
    /// The writes that wait behind the current one.
    following: VecDeque<DiskOp>,
}

impl DiskOpQueues {
    pub(super) fn is_busy(&self, queue: DiskQueue) -> bool {
        self.queues[queue as usize].is_busy
    }

    /// Returns whether the last write that has begun in `queue` is a durable one.
    pub(super) fn is_flushing(&self, queue: DiskQueue) -> bool {
        self.queues[queue as usize].is_flushing
    }

    /// Returns whether a write of `queue` found the disk full and waits to be retried.
    pub(super) fn waits_for_space(&self, queue: DiskQueue) -> bool {
        self.retries.iter().any(|(_, waiting, _)| *waiting == queue)
    }

    /// Begins writes in an idle queue.
    pub(super) fn write<R>(
        &mut self,
        queue: DiskQueue,
        ops: Vec<DiskOp>,
        output: &mut ReplicaOutput<R>,
    ) {
        assert!(!self.is_busy(queue), "{queue:?} writes already");
        self.queues[queue as usize].following.extend(ops);
        self.write_next(queue, output);
    }

    /// Begins the next write of `queue`, if there is one. The previous write must be done.
    pub(super) fn write_next<R>(&mut self, queue: DiskQueue, output: &mut ReplicaOutput<R>) {
        let state = &mut self.queues[queue as usize];
        let next = state.following.pop_front();
        state.is_busy = next.is_some();
        state.is_flushing = matches!(next, Some(DiskOp::WriteDurable(_)));
        output.extend(next.map(|op| ReplicaAction::Write { queue, op }));
    }

    /// Abandons the write in flight, but keeps the writes behind it.
    pub(super) fn drop_write(&mut self, queue: DiskQueue) {
        self.queues[queue as usize].is_busy = false;
    }

    /// Abandons the write in flight and all writes behind it.
    pub(super) fn drop_all(&mut self, queue: DiskQueue) {
        self.queues[queue as usize] = DiskOpQueue::default();
    }

    /// Schedules a retry of a write that found the disk full. Its queue stays busy until then.
    pub(super) fn retry_later(&mut self, queue: DiskQueue, op: DiskOp, now_ms: u64) {
        debug_assert!(self.is_busy(queue), "no later write may overtake a retried one");
        self.retries.push((now_ms + DISK_FULL_RETRY_MS, queue, op));
    }

    /// Retries the writes that found the disk full, if they are due.
    pub(super) fn retry<R>(&mut self, output: &mut ReplicaOutput<R>, now_ms: u64) {
        let due = self.retries.extract_if(.., |(at_ms, ..)| now_ms >= *at_ms);
        output.extend(due.map(|(_, queue, op)| ReplicaAction::Write { queue, op }));
    }
}
