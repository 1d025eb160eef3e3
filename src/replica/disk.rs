//! Makes the log and the snapshots durable, and reads them back.
//!
//! ```text
//!   Ready ──> log writer ──> storage ──> queues ──> ReplicaAction::Write ──> DiskDone ──> raft, messages
//!   store ──> snapshot writer ──┘
//! ```

mod log_reader;
mod marking;
mod queues;
mod reserve;
mod scrub;
mod shrink;
mod snapshot_reader;
mod snapshot_schedule;
mod snapshot_writer;
mod unsynced;

pub(crate) use snapshot_reader::Piece;

use super::action::DiskQueue;
use super::config::SnapshotPolicy;
use super::log::{LogRequest, LogStep, LogWriter};
use super::output::Output;
use super::pace::Pace;
use super::report::DiskUse;
use crate::storage::{DiskOp, Storage};
use crate::store::Store;
use crate::types::{Entry, NodeId};
use marking::Marking;
use queues::Queues;
use reserve::Reserve;
use scrub::Scrubbing;
use shrink::Shrink;
use snapshot_reader::{Arrival, SnapshotReader};
use snapshot_schedule::SnapshotSchedule;
use snapshot_writer::SnapshotWriter;
use unsynced::Unsynced;

/// The state of a replica's files, and of the reads and writes in flight.
#[derive(Debug)]
pub(crate) struct Persistence {
    storage: Storage,
    log: LogWriter,
    queues: Queues,
    marking: Marking,
    unsynced: Unsynced,
    schedule: SnapshotSchedule,
    reserve: Reserve,
    shrink: Shrink,
    writer: Option<SnapshotWriter>,
    reader: Option<SnapshotReader>,
    arrival: Arrival,
    scrubbing: Scrubbing,
    /// The driver's last measurement of the disk.
    disk_use: DiskUse,
}

impl Persistence {
    pub(crate) fn new(
        storage: Storage,
        policy: SnapshotPolicy,
        id: NodeId,
        now_ms: u64,
    ) -> Persistence {
        Persistence {
            shrink: Shrink::new(policy.min_log_bytes, storage.largest_snapshot_bytes()),
            storage,
            log: LogWriter::default(),
            queues: Queues::default(),
            marking: Marking::default(),
            unsynced: Unsynced::default(),
            schedule: SnapshotSchedule::new(policy, id),
            reserve: Reserve::default(),
            writer: None,
            reader: None,
            arrival: Arrival::default(),
            scrubbing: Scrubbing::new(now_ms),
            disk_use: DiskUse::default(),
        }
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    pub(crate) fn disk_use(&self) -> DiskUse {
        self.disk_use
    }

    /// Queues a change of the log.
    pub(crate) fn request(&mut self, request: LogRequest) {
        self.log.queue.push_back(request);
    }

    /// Returns the next step of the log writer, or `None` if it must wait.
    pub(crate) fn next_step(&mut self, is_stopping: bool) -> Option<LogStep> {
        let is_busy = self.reader.is_some() || self.queues.is_busy(DiskQueue::Log);
        if is_busy || self.awaits_mark(is_stopping) {
            None
        } else {
            self.log.next(&mut self.storage)
        }
    }

    /// Begins the writes of [`LogStep::Write`].
    pub(crate) fn write_log<R>(
        &mut self,
        ops: Vec<DiskOp>,
        pace: &mut Pace,
        output: &mut Output<R>,
    ) {
        self.queues.write(DiskQueue::Log, ops, output);
        self.time_flush(pace);
    }

    /// Begins the writes of [`LogStep::PrepareSpare`], which create a spare log segment.
    pub(crate) fn prepare_spare<R>(&mut self, ops: Vec<DiskOp>, output: &mut Output<R>) {
        self.queues.write(DiskQueue::Spare, ops, output);
    }

    fn time_flush(&self, pace: &mut Pace) {
        if self.queues.is_flushing(DiskQueue::Log) {
            pace.flush_began();
        }
    }

    /// Handles the completion of the write in flight of `queue`, and begins the next write. Returns true if the queue is now idle.
    pub(crate) fn write_done<R>(
        &mut self,
        queue: DiskQueue,
        pace: &mut Pace,
        output: &mut Output<R>,
    ) -> bool {
        debug_assert!(self.queues.is_busy(queue), "a completed write was in flight");
        self.queues.write_next(queue, output);
        if queue == DiskQueue::Log {
            self.time_flush(pace);
        }
        if self.queues.is_busy(queue) {
            return false;
        }

        match queue {
            DiskQueue::Log => self.storage.log_written(),
            DiskQueue::Spare => self.storage.spare_ready(),
            DiskQueue::Mark => self.storage.marked(),
            DiskQueue::Snapshot => {}
        }
        true
    }

    /// Handles a write that failed because the disk is full. A snapshot that it belongs to is dropped; any other write is retried later. Nothing depends on the write yet.
    ///
    /// # Panics
    /// When the write [cannot wait for free space](DiskOp::can_wait_for_room).
    pub(crate) fn write_refused<R>(
        &mut self,
        queue: DiskQueue,
        op: DiskOp,
        store: &mut Store,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        assert!(op.can_wait_for_room(), "the log relies on {op:?}");

        match (queue, &op) {
            (DiskQueue::Snapshot, DiskOp::Write(_)) => {
                self.queues.drop_all(queue);
                return self.abandon_snapshot(store, output);
            }
            (DiskQueue::Log, DiskOp::Write(_)) => {
                self.queues.drop_write(queue);
                return self.log.snapshot_refused();
            }
            (DiskQueue::Spare, _) => self.storage.spare_refused(),
            (DiskQueue::Log | DiskQueue::Snapshot | DiskQueue::Mark, _) => {}
        }

        self.queues.retry_later(queue, op, now_ms);
    }

    /// Resumes a snapshot load that has waited for memory, and retries the writes that have waited for disk space.
    pub(crate) fn resume<R>(&mut self, output: &mut Output<R>, now_ms: u64) {
        self.continue_loading(output);
        self.queues.retry(output, now_ms);
    }

    /// Counts applied commands and their store work towards the next snapshot. `entry` is the entry that they complete, if any.
    pub(crate) fn applied(&mut self, commands: u32, work: u64, entry: Option<&Entry>) {
        self.schedule.worked(commands, work);
        if let Some(entry) = entry {
            self.schedule.applied(entry.index(), entry.log_bytes());
        }
    }

    /// Makes the next snapshot due, however short the log is.
    pub(crate) fn want_snapshot(&mut self) {
        self.schedule.is_wanted = true;
    }

    /// Records that a snapshot from the leader has replaced the log and the store.
    pub(crate) fn snapshot_installed(&mut self) {
        self.schedule.installed();
    }
}
