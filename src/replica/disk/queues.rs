//! Queues writes to the disk in four concurrent queues, and retries those that found it full.
//!
//! ```text
//!   Log       the log, term and vote, the cluster's id, a snapshot from the leader
//!   Spare     new segments for the log to continue in
//!   Snapshot  this server's own snapshot
//!   Mark      the mark of the log's end
//! ```
//!
//! On a full disk, the creation of a file is retried: nothing depends on the file yet. A write of a
//! snapshot chunk is not. The snapshot is dropped instead, and begun again later.

use std::collections::VecDeque;

use crate::replica::{Action, Replica};
use crate::storage::DiskOp;

/// The delay before a write that found the disk full is retried.
const FULL_PAUSE_MS: u64 = 500;

/// A queue of writes. They are executed one after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskQueue {
    /// The log, and everything that must be written in order with it.
    Log,
    /// Spare segments for the log.
    Spare,
    /// The snapshot of this server's own store.
    Snapshot,
    /// The mark of the log's end.
    Mark,
}

/// The state of the queues.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// By queue: the writes after the one in flight.
    following: [VecDeque<DiskOp>; 4],
    /// By queue: whether a write is in flight or waits for room.
    pub(crate) is_busy: [bool; 4],
    /// Writes that found the disk full, and when to retry them.
    refused: Vec<(u64, DiskQueue, DiskOp)>,
}

impl Disk {
    /// Returns whether a write of `queue` found the disk full and waits to be retried.
    pub(crate) fn waits_for_room(&self, queue: DiskQueue) -> bool {
        self.refused.iter().any(|(_, refused, _)| *refused == queue)
    }
}

impl<R> Replica<R> {
    /// Begins writes in an idle queue.
    pub(crate) fn write(&mut self, queue: DiskQueue, ops: Vec<DiskOp>) {
        assert!(!self.disk.is_busy[queue as usize], "{queue:?} writes already");
        self.disk.following[queue as usize].extend(ops);
        self.write_next(queue);
    }

    fn write_next(&mut self, queue: DiskQueue) {
        let next = self.disk.following[queue as usize].pop_front();
        self.disk.is_busy[queue as usize] = next.is_some();
        if let (DiskQueue::Log, Some(DiskOp::WriteDurable(_))) = (queue, &next) {
            self.pace.flush_began_ms = Some(self.pace.now_ms);
        }
        self.actions.extend(next.map(|op| Action::Write { queue, op }));
    }

    /// Notes that the last [`Action::Write`] of `queue` is done.
    pub(crate) fn disk_done(&mut self, queue: DiskQueue, now_ms: u64) {
        self.notice_pause(now_ms);
        if queue == DiskQueue::Log {
            self.flushed(now_ms);
            self.serving.progressed(now_ms);
        }
        self.write_next(queue);
        if self.disk.is_busy[queue as usize] {
            return;
        }
        match queue {
            DiskQueue::Log => self.storage.log_written(),
            DiskQueue::Spare => self.storage.spare_ready(),
            DiskQueue::Snapshot => self.snapshot_written(now_ms),
            DiskQueue::Mark => self.storage.marked(),
        }
        self.continue_log(now_ms);
    }

    /// Takes back a write that found the disk full. Nothing depends on it yet.
    ///
    /// # Panics
    /// When the write [cannot wait](DiskOp::can_wait_for_room).
    pub(crate) fn disk_full(&mut self, queue: DiskQueue, op: DiskOp, now_ms: u64) {
        assert!(op.can_wait_for_room(), "the log relies on {op:?}");
        if self.membership.is_healing() && !self.has_caught_up() {
            self.actions.push_back(Action::NoRoomToHeal);
        }
        match (queue, &op) {
            (DiskQueue::Snapshot, DiskOp::Write(_)) => {
                self.disk.is_busy[queue as usize] = false;
                self.disk.following[queue as usize].clear();
                return self.abandon_snapshot();
            }
            (DiskQueue::Log, DiskOp::Write(_)) => {
                self.disk.is_busy[queue as usize] = false;
                return self.log.snapshot_refused();
            }
            (DiskQueue::Spare, _) => self.storage.spare_refused(),
            (DiskQueue::Log | DiskQueue::Snapshot | DiskQueue::Mark, _) => {}
        }
        self.disk.refused.push((now_ms + FULL_PAUSE_MS, queue, op));
    }

    /// Retries the writes that found the disk full, if they are due.
    pub(crate) fn retry_writes(&mut self, now_ms: u64) {
        let due = self.disk.refused.extract_if(.., |(at_ms, ..)| now_ms >= *at_ms);
        self.actions.extend(due.map(|(_, queue, op)| Action::Write { queue, op }));
    }
}
