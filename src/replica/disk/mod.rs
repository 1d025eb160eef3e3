//! Makes the log and the snapshots durable, and reads them back.
//!
//! ```text
//!   Ready ──> log writer ──> storage ──> queues ──> ReplicaAction::Write ──> DiskDone ──> raft, messages
//!   store ──> snapshot writer ──┘
//! ```
//!
//! The log writer (`replica/log`) orders the changes of the log. The storage converts each change
//! into disk operations, and the queues pass those to the driver, which does the I/O. The log
//! consists of segment files, and continues in a preallocated *spare* segment.
//!
//! | module | what it does |
//! |---|---|
//! | `queues` | queues the disk operations, and retries them on a full disk |
//! | `unsynced` | tracks the Raft `Ready`s that are not durable yet |
//! | `end_mark_schedule` | decides when to write the *end mark*, a file that records how far the log reaches |
//! | `log_reader`, `snapshot_reader` | read log entries and snapshots |
//! | `snapshot_schedule`, `snapshot_writer` | decide when to take a snapshot, and write it |
//! | `reserve` | reserves disk space for the next snapshot |
//! | `shrink` | shrinks the files after the store has shrunk |
//! | `scrub` | verifies the files in the background |

mod end_mark_schedule;
mod log_reader;
mod queues;
mod reserve;
mod scrub;
mod shrink;
mod snapshot_reader;
mod snapshot_schedule;
mod snapshot_writer;
mod unsynced;

pub(crate) use snapshot_reader::SnapshotLoadStep;

use super::action::DiskQueue;
use super::config::SnapshotPolicy;
use super::latency::LatencyMonitor;
use super::log::{LogRequest, LogStep, LogWriter};
use super::output::ReplicaOutput;
use super::report::DiskUse;
use crate::storage::{DiskOp, DurableStorage};
use crate::store::Store;
use crate::types::{Entry, NodeId};
use end_mark_schedule::EndMarkSchedule;
use queues::DiskOpQueues;
use reserve::SnapshotReserve;
use scrub::ScrubSchedule;
use shrink::ShrinkSchedule;
use snapshot_reader::{IncomingSnapshotCheck, SnapshotReader};
use snapshot_schedule::SnapshotSchedule;
use snapshot_writer::SnapshotWriter;
use unsynced::UnsyncedReadies;

/// The state of a replica's files, and of the reads and writes in flight.
#[derive(Debug)]
pub(crate) struct ReplicaPersistence {
    storage: DurableStorage,
    log: LogWriter,
    queues: DiskOpQueues,
    end_mark: EndMarkSchedule,
    unsynced: UnsyncedReadies,
    schedule: SnapshotSchedule,
    reserve: SnapshotReserve,
    shrink: ShrinkSchedule,
    writer: Option<SnapshotWriter>,
    reader: Option<SnapshotReader>,
    incoming_snapshot: IncomingSnapshotCheck,
    scrubbing: ScrubSchedule,
    /// The driver's last measurement of the disk.
    disk_use: DiskUse,
}

impl ReplicaPersistence {
    pub(crate) fn new(
        storage: DurableStorage,
        policy: SnapshotPolicy,
        id: NodeId,
        now_ms: u64,
    ) -> ReplicaPersistence {
        ReplicaPersistence {
            shrink: ShrinkSchedule::new(policy.min_log_bytes, storage.largest_snapshot_bytes()),
            storage,
            log: LogWriter::default(),
            queues: DiskOpQueues::default(),
            end_mark: EndMarkSchedule::default(),
            unsynced: UnsyncedReadies::default(),
            schedule: SnapshotSchedule::new(policy, id),
            reserve: SnapshotReserve::default(),
            writer: None,
            reader: None,
            incoming_snapshot: IncomingSnapshotCheck::default(),
            scrubbing: ScrubSchedule::new(now_ms),
            disk_use: DiskUse::default(),
        }
    }

    pub(crate) fn storage(&self) -> &DurableStorage {
        &self.storage
    }

    pub(crate) fn disk_use(&self) -> DiskUse {
        self.disk_use
    }

    /// Queues a change of the log for the log writer.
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
        latency: &mut LatencyMonitor,
        output: &mut ReplicaOutput<R>,
    ) {
        self.queues.write(DiskQueue::Log, ops, output);
        self.start_flush_timer(latency);
    }

    /// Begins the writes of [`LogStep::PrepareSpare`], which create a spare log segment.
    pub(crate) fn prepare_spare<R>(&mut self, ops: Vec<DiskOp>, output: &mut ReplicaOutput<R>) {
        self.queues.write(DiskQueue::Spare, ops, output);
    }

    /// Starts to measure the latency of the log write in flight, if it is a durable write.
    fn start_flush_timer(&self, latency: &mut LatencyMonitor) {
        if self.queues.is_flushing(DiskQueue::Log) {
            latency.flush_began();
        }
    }

    /// Handles the completion of the write in flight of `queue`, and begins the next write. Returns
    /// true if the queue is now idle.
    pub(crate) fn write_done<R>(
        &mut self,
        queue: DiskQueue,
        latency: &mut LatencyMonitor,
        output: &mut ReplicaOutput<R>,
    ) -> bool {
        debug_assert!(self.queues.is_busy(queue), "a completed write was in flight");
        self.queues.write_next(queue, output);
        if queue == DiskQueue::Log {
            self.start_flush_timer(latency);
        }
        if self.queues.is_busy(queue) {
            return false;
        }

        match queue {
            DiskQueue::Log => self.storage.log_written(),
            DiskQueue::Spare => self.storage.spare_ready(),
            DiskQueue::EndMark => self.storage.end_mark_written(),
            DiskQueue::Snapshot => {}
        }
        true
    }

    /// Handles a write that failed because the disk is full. If the write is a chunk of a snapshot,
    /// that snapshot is dropped. Any other write is retried later, which is safe because nothing
    /// depends on it yet.
    ///
    /// # Panics
    /// When the write [cannot wait for free space](DiskOp::can_wait_for_space).
    pub(crate) fn write_hit_full_disk<R>(
        &mut self,
        queue: DiskQueue,
        op: DiskOp,
        store: &mut Store,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        assert!(op.can_wait_for_space(), "the log relies on {op:?}");

        match (queue, &op) {
            (DiskQueue::Snapshot, DiskOp::Write(_)) => {
                self.queues.drop_all(queue);
                return self.abandon_snapshot(store, output);
            }
            (DiskQueue::Log, DiskOp::Write(_)) => {
                self.queues.drop_write(queue);
                return self.log.snapshot_hit_full_disk();
            }
            (DiskQueue::Spare, _) => self.storage.spare_failed_disk_full(),
            (DiskQueue::Log | DiskQueue::Snapshot | DiskQueue::EndMark, _) => {}
        }

        self.queues.retry_later(queue, op, now_ms);
    }

    /// Resumes a snapshot load that has waited for memory, and retries the writes that have waited
    /// for disk space.
    pub(crate) fn resume<R>(&mut self, output: &mut ReplicaOutput<R>, now_ms: u64) {
        self.continue_loading(output);
        self.queues.retry(output, now_ms);
    }

    /// Counts applied commands and their store work towards the next snapshot. `entry` is the entry
    /// that they complete, if any.
    pub(crate) fn record_applied(&mut self, commands: u32, work: u64, entry: Option<&Entry>) {
        self.schedule.record_work(commands, work);
        if let Some(entry) = entry {
            self.schedule.record_entry(entry.index(), entry.log_bytes());
        }
    }

    /// Makes the next snapshot due, however short the log is.
    pub(crate) fn request_snapshot(&mut self) {
        self.schedule.is_requested = true;
    }

    /// Records that a snapshot from the leader has replaced the log and the store.
    pub(crate) fn snapshot_installed(&mut self) {
        self.schedule.installed();
    }
}
