//! Queues writes to the disk in four concurrent queues, and retries writes that failed because the disk is full.
//!
//! ```text
//!   Log       the log, term and vote, the cluster's id, a snapshot from the leader
//!   Spare     new segments for the log to continue in
//!   Snapshot  this server's own snapshot
//!   EndMark   the record of how far the log reaches
//! ```
//!
//! On a full disk, the creation of a file is retried, because nothing depends on the file yet. The write of a snapshot chunk is not retried: the snapshot is dropped instead, and started again later.

use std::collections::VecDeque;

use crate::replica::action::{Action, DiskQueue};
use crate::replica::output::Output;
use crate::storage::DiskOp;

/// The delay before a write that found the disk full is retried.
const FULL_PAUSE_MS: u64 = 500;

/// The pending disk writes, with one queue for each [`DiskQueue`].
#[derive(Debug, Default)]
pub(super) struct Queues {
    queues: [Queue; 4],
    /// Writes that found the disk full, and when to retry them.
    refused: Vec<(u64, DiskQueue, DiskOp)>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Set while a write is in flight, or waits for disk space.
    is_busy: bool,
    /// Set if the current write is a [`DiskOp::WriteDurable`].
    is_flushing: bool,
    /// The writes that wait behind the current one.
    following: VecDeque<DiskOp>,
}

impl Queues {
    pub(super) fn is_busy(&self, queue: DiskQueue) -> bool {
        self.queues[queue as usize].is_busy
    }

    /// Returns whether the last write that has begun in `queue` is a durable one.
    pub(super) fn is_flushing(&self, queue: DiskQueue) -> bool {
        self.queues[queue as usize].is_flushing
    }

    /// Returns whether a write of `queue` found the disk full and waits to be retried.
    pub(super) fn waits_for_room(&self, queue: DiskQueue) -> bool {
        self.refused.iter().any(|(_, refused, _)| *refused == queue)
    }

    /// Begins writes in an idle queue.
    pub(super) fn write<R>(&mut self, queue: DiskQueue, ops: Vec<DiskOp>, output: &mut Output<R>) {
        assert!(!self.is_busy(queue), "{queue:?} writes already");
        self.queues[queue as usize].following.extend(ops);
        self.write_next(queue, output);
    }

    /// Begins the next write of `queue`, if there is one. The previous write must be done.
    pub(super) fn write_next<R>(&mut self, queue: DiskQueue, output: &mut Output<R>) {
        let state = &mut self.queues[queue as usize];
        let next = state.following.pop_front();
        state.is_busy = next.is_some();
        state.is_flushing = matches!(next, Some(DiskOp::WriteDurable(_)));
        output.extend(next.map(|op| Action::Write { queue, op }));
    }

    /// Abandons the write in flight, but keeps the writes behind it.
    pub(super) fn drop_write(&mut self, queue: DiskQueue) {
        self.queues[queue as usize].is_busy = false;
    }

    /// Abandons the write in flight and all writes behind it.
    pub(super) fn drop_all(&mut self, queue: DiskQueue) {
        self.queues[queue as usize] = Queue::default();
    }

    /// Schedules a retry of a write that found the disk full. Its queue stays busy until then.
    pub(super) fn retry_later(&mut self, queue: DiskQueue, op: DiskOp, now_ms: u64) {
        debug_assert!(self.is_busy(queue), "no later write may overtake a retried one");
        self.refused.push((now_ms + FULL_PAUSE_MS, queue, op));
    }

    /// Retries the writes that found the disk full, if they are due.
    pub(super) fn retry<R>(&mut self, output: &mut Output<R>, now_ms: u64) {
        let due = self.refused.extract_if(.., |(at_ms, ..)| now_ms >= *at_ms);
        output.extend(due.map(|(_, queue, op)| Action::Write { queue, op }));
    }
}
