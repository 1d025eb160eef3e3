//! Orders all changes of the log, and converts them into steps that the replica executes one by
//! one.
//!
//! A server has one log, and all changes to it wait in one queue: term and vote, entries, a
//! snapshot from the leader, truncation, the cluster id. The writer decides the order, and what is
//! written together. The replica takes a [`LogStep`], executes it, and takes the next one.
//!
//! ```text
//!                                                    next
//!  raft ─── LogRequest ──> queue ──> pending ops ─── LogStep ──> disk, store, raft
//!                                      ^                          |
//!                                      └──────── verified ────────┘
//!
//!  request        its steps
//!  Persist        append > write snapshot chunks > Persisted > install a complete snapshot
//!  Truncate       drop the front of the log
//!  RemoveExcess   remove the older snapshot, or else spare segments
//!  Repair         take the next step of the repair of corrupt files
//!  Enter          append the first entry of a new cluster > write the cluster id > Entered
//!  Ballot         write the Paxos state for creating a cluster > BallotStored
//!  after each     prepare a spare segment
//!
//!  install     check ── valid ──> rename > mark as durable > restart the log > load > SnapshotInstalled
//!                └───── corrupt > remove > SnapshotRejected
//! ```
//!
//! A follower acknowledges entries only after the ops of their Persist are done, so the leader may
//! count its acknowledgement (Raft §5.3, thesis §10.2.1). A received snapshot is renamed before the
//! log restarts after it (Raft §7), so a crash between any two steps leaves one complete history.
//!
//! # Group commit
//! The `Persist` requests that wait while the disk is busy form a *group*, and become one write
//! (DeWitt et al. 1984).
//!
//! ```text
//!  queue: P1 P2 P3 T P4     P: persist   T: truncate
//!         \_____/            one write, one sync; then Raft learns that 3 is durable
//! ```
//!
//! A group has no size limit of its own: it holds what arrived during one write. So the latency
//! stays at one write under low load, and the throughput rises with the load.
//!
//! # A full disk
//! The log continues only in *spare* segments: files that are created in advance. If there is none,
//! entries wait for one. Only a truncation, which may free a segment, overtakes them.
//!
//! Entries that do not fit never join a group that fits without them, because that could deadlock.
//! The group's entries may already be applied. A snapshot of them must wait until they are durable,
//! while the enlarged group would wait for the segment that only this snapshot can free.
//!
//! # Call order
//! A call of [`next`](LogWriter::next) confirms that the last step is done. After a
//! [`LogStep::Check`], [`verified`](LogWriter::verified) must be called first. Requests may be
//! queued at any time.
//!
//! # Limits and errors
//! The queue has no limit of its own, because Raft limits what is in flight. A failed op ends
//! the process, except a snapshot chunk that found the disk full.

#[cfg(test)]
mod random;
#[cfg(test)]
mod scripts;

use std::collections::VecDeque;

use thiserror::Error;

use crate::raft::{ReadyNumber, SnapshotWrite};
use crate::storage::{DiskOp, DurableStorage, SnapshotSource, SnapshotWriteError};
use crate::types::{AcceptorState, ClusterId, Entry, HardState, Index, SnapshotMeta};

/// The kind of all snapshots that the log writer writes: those received from the leader. This
/// server's own snapshots are written by `disk/snapshot_writer.rs`.
const SOURCE: SnapshotSource = SnapshotSource::Received;

/// The state that must be durable before Raft may act on it.
#[derive(Clone, Debug)]
pub struct PersistRequest {
    /// The number of this request. Acknowledging it acknowledges all earlier ones too.
    pub number: ReadyNumber,
    /// A new term or vote.
    pub hard_state: Option<HardState>,
    /// Entries to append. The first may replace the tail of the log on disk.
    pub entries: Vec<Entry>,
    /// Chunks of a snapshot from the leader.
    pub snapshot_writes: Vec<SnapshotWrite>,
}

/// A change of the log to make durable.
#[derive(Debug)]
pub(super) enum LogRequest {
    /// A new term or vote, entries, and chunks of a snapshot from the leader.
    Persist(PersistRequest),
    /// Drop the log before this index, which a durable snapshot covers.
    Truncate(Index),
    /// Free disk space by removing the older snapshot, or else spare segments. See
    /// [`DurableStorage::remove_excess`].
    RemoveExcess,
    /// Take the next step of the [repair](DurableStorage::repair) of corrupt files.
    Repair,
    /// Write the id of the cluster that this server enters. An initial member first writes the
    /// cluster's first entry and term, which are given here.
    Enter(ClusterId, Option<(Entry, HardState)>),
    /// Write the Paxos acceptor state of a server that takes part in bootstrapping a cluster.
    Ballot(AcceptorState),
}

/// The next step to execute.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LogStep {
    /// Execute these ops in order. There is at least one.
    Write(Vec<DiskOp>),
    /// Begin these ops, which create a spare segment, and continue without waiting. When they are
    /// done, call [`DurableStorage::spare_ready`].
    PrepareSpare(Vec<DiskOp>),
    /// Report through [`LogWriter::verified`] whether the received snapshot is complete, not
    /// corrupt, and the expected one.
    Check(SnapshotMeta),
    /// Replace the contents of the store with the durable snapshot at this index.
    Load(Index),
    /// All [`PersistRequest`]s up to this number are durable.
    Persisted(ReadyNumber),
    /// The snapshot from the leader was dropped. Nothing else changed.
    SnapshotRejected(Index, SnapshotRejection),
    /// The snapshot from the leader is durable and loaded, and the log continues after it.
    SnapshotInstalled(SnapshotMeta),
    /// The cluster's id is durable. For an initial member, so are the given first entry and term.
    Entered(ClusterId, Option<(Entry, HardState)>),
    /// The Paxos acceptor state is durable.
    BallotStored,
}

/// The reason why a snapshot from the leader was dropped.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SnapshotRejection {
    /// A chunk does not continue where the previous one ended.
    #[error("a part of it does not fit: {0}")]
    BadChunk(SnapshotWriteError),
    /// The disk is full.
    #[error("the disk has no room for it")]
    NoSpace,
    /// The snapshot is complete and fails its checks.
    #[error("it is damaged, or not the one that was announced")]
    Invalid,
}

/// The queue of requests, and the progress of the current one.
#[derive(Debug, Default)]
pub(super) struct LogWriter {
    pub(super) queue: VecDeque<LogRequest>,
    /// The remaining operations of the current request. Each is converted to disk ops only when it
    /// reaches the front, because those may depend on the effects of earlier operations.
    pending_ops: VecDeque<PendingLogOp>,
    /// A snapshot whose last chunk was written. It is checked and installed after that chunk is
    /// acknowledged.
    received: Option<SnapshotMeta>,
    /// The log index of the snapshot that is being received from the leader. If a chunk finds the
    /// disk full, this identifies the snapshot to reject.
    writing: Index,
    /// The snapshot that is being checked. No other step is taken meanwhile.
    verifying: Option<SnapshotMeta>,
}

/// One operation of the request that the log writer is executing. When it reaches the front of the
/// queue, it is converted into at most one [`LogStep`], according to the state of the files at that
/// time. The variant `Step` needs no conversion.
#[derive(Debug)]
enum PendingLogOp {
    Append { hard_state: Option<HardState>, entries: Vec<Entry> },
    Truncate(Index),
    RemoveExcess,
    Repair,
    JoinCluster(ClusterId),
    Ballot(AcceptorState),
    BeginSnapshot(Index),
    WriteSnapshot(SnapshotWrite),
    CheckSnapshot,
    AbortSnapshot,
    FinishSnapshot,
    MarkSnapshotDurable,
    RestartLog(SnapshotMeta),
    PrepareSpare,
    Step(LogStep),
}

impl LogWriter {
    /// Returns the next step, or `None` if the writer must wait for a request or a spare segment.
    /// The previous step must be done.
    ///
    /// # Panics
    /// When the result of a [`LogStep::Check`] is missing.
    pub(super) fn next(&mut self, storage: &mut DurableStorage) -> Option<LogStep> {
        assert!(self.verifying.is_none(), "a received snapshot is being checked");
        loop {
            // Entries that do not fit into the existing files wait for a segment.
            if let Some(PendingLogOp::Append { hard_state: None, entries }) =
                self.pending_ops.front()
                && !entries.is_empty()
                && storage.count_fitting(entries) == 0
            {
                return self.make_space(storage);
            }

            let Some(op) = self.pending_ops.pop_front() else {
                let request = self.queue.pop_front()?;
                self.begin(request, storage);
                continue;
            };
            if let Some(step) = self.step(op, storage) {
                return Some(step);
            }
        }
    }

    /// Handles the result of a [`LogStep::Check`]: installs the received snapshot if it is valid,
    /// and otherwise drops it.
    ///
    /// # Panics
    /// When no snapshot is being checked.
    pub(super) fn verified(&mut self, is_valid: bool) {
        let meta = self.verifying.take().expect("no snapshot is being checked");
        if is_valid {
            self.push_front([
                PendingLogOp::FinishSnapshot,
                PendingLogOp::MarkSnapshotDurable,
                PendingLogOp::RestartLog(meta.clone()),
                PendingLogOp::Step(LogStep::Load(meta.index)),
                PendingLogOp::Step(LogStep::SnapshotInstalled(meta)),
            ]);
        } else {
            self.drop_snapshot(meta.index, SnapshotRejection::Invalid);
        }
    }

    /// Drops the snapshot from the leader, because the disk has no space for a chunk. The log does
    /// not wait for free space here, because votes may be queued behind that chunk.
    pub(super) fn snapshot_hit_full_disk(&mut self) {
        self.received = None;
        self.drop_snapshot(self.writing, SnapshotRejection::NoSpace);
    }

    /// Returns whether all requests are done, if [`next`](LogWriter::next) was called after the
    /// last step.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.pending_ops.is_empty() && self.verifying.is_none()
    }

    /// Returns a step that may provide a log segment for the entries that wait for space. A queued
    /// truncation can free one, so it is executed early. The truncation stays in the queue, and has
    /// no effect the second time.
    fn make_space(&self, storage: &mut DurableStorage) -> Option<LogStep> {
        let truncation = self.queue.iter().find_map(|request| match request {
            LogRequest::Truncate(first_retained) => {
                write_step(storage.truncate_before(*first_retained))
            }
            LogRequest::Persist(_)
            | LogRequest::RemoveExcess
            | LogRequest::Repair
            | LogRequest::Enter(..)
            | LogRequest::Ballot(_) => None,
        });
        truncation.or_else(|| storage.prepare_spare().map(LogStep::PrepareSpare))
    }

    /// Splits `request` into pending operations.
    fn begin(&mut self, request: LogRequest, storage: &DurableStorage) {
        debug_assert!(
            self.pending_ops.is_empty(),
            "a request begins after the previous one is done"
        );

        match request {
            LogRequest::Persist(first) => {
                let group = self.take_group(first, storage.allocated_bytes());
                self.persist(group);
            }
            LogRequest::Truncate(first_retained) => {
                self.pending_ops.push_back(PendingLogOp::Truncate(first_retained));
            }
            LogRequest::RemoveExcess => self.pending_ops.push_back(PendingLogOp::RemoveExcess),
            LogRequest::Repair => self.pending_ops.push_back(PendingLogOp::Repair),
            LogRequest::Ballot(acceptor) => self.pending_ops.extend([
                PendingLogOp::Ballot(acceptor),
                PendingLogOp::Step(LogStep::BallotStored),
            ]),
            LogRequest::Enter(cluster, first) => {
                let (entry, hard_state) = first.clone().unzip();
                self.pending_ops.extend([
                    PendingLogOp::Append { hard_state, entries: entry.into_iter().collect() },
                    PendingLogOp::JoinCluster(cluster),
                    PendingLogOp::Step(LogStep::Entered(cluster, first)),
                ]);
            }
        }

        self.pending_ops.push_back(PendingLogOp::PrepareSpare);
    }

    /// Merges the queued requests that can share a write with `group`, and returns the result. If
    /// `group` fits into `allocated_bytes`, so does the result.
    fn take_group(&mut self, mut group: PersistRequest, allocated_bytes: usize) -> PersistRequest {
        let mut space_bytes = allocated_bytes.checked_sub(group.log_bytes()).unwrap_or(usize::MAX);
        while let Some(LogRequest::Persist(next)) = self.queue.front_mut()
            && group.can_merge(next)
            && let Some(left_bytes) = space_bytes.checked_sub(next.log_bytes())
        {
            space_bytes = left_bytes;
            group.number = next.number;
            group.hard_state = next.hard_state.or(group.hard_state);
            group.entries.append(&mut next.entries);
            group.snapshot_writes.append(&mut next.snapshot_writes);
            self.queue.pop_front();
        }
        group
    }

    /// Adds the pending operations that make `group` durable.
    fn persist(&mut self, group: PersistRequest) {
        let PersistRequest { number, hard_state, entries, snapshot_writes } = group;
        self.pending_ops.push_back(PendingLogOp::Append { hard_state, entries });
        for chunk in snapshot_writes {
            if chunk.offset == 0 {
                self.pending_ops.push_back(PendingLogOp::BeginSnapshot(chunk.meta.index));
            }
            self.pending_ops.push_back(PendingLogOp::WriteSnapshot(chunk));
        }
        self.pending_ops
            .extend([PendingLogOp::Step(LogStep::Persisted(number)), PendingLogOp::CheckSnapshot]);
    }

    /// Converts a pending operation into a step. Returns `None` if there is nothing to execute.
    fn step(&mut self, op: PendingLogOp, storage: &mut DurableStorage) -> Option<LogStep> {
        match op {
            PendingLogOp::Append { hard_state, mut entries } => {
                // Entries beyond the existing files stay pending until there is a segment for them.
                let rest = entries.split_off(storage.count_fitting(&entries));
                if !rest.is_empty() {
                    self.pending_ops
                        .push_front(PendingLogOp::Append { hard_state: None, entries: rest });
                }
                write_step(storage.append(hard_state, &entries))
            }
            PendingLogOp::Truncate(first_retained) => {
                write_step(storage.truncate_before(first_retained))
            }
            PendingLogOp::RemoveExcess => write_step(storage.remove_excess()),
            PendingLogOp::Repair => write_step(storage.repair()),
            PendingLogOp::JoinCluster(cluster) => write_step(storage.join_cluster(cluster)),
            PendingLogOp::Ballot(acceptor) => write_step(storage.store_acceptor(acceptor)),
            PendingLogOp::BeginSnapshot(index) => write_step(storage.snapshot_begin(SOURCE, index)),
            PendingLogOp::WriteSnapshot(chunk) => {
                let index = chunk.meta.index;
                self.writing = index;
                match storage.snapshot_write(SOURCE, chunk.offset, chunk.data) {
                    Ok(ops) => {
                        self.received = chunk.last.then_some(chunk.meta).or(self.received.take());
                        write_step(ops)
                    }
                    Err(error) => {
                        Some(LogStep::SnapshotRejected(index, SnapshotRejection::BadChunk(error)))
                    }
                }
            }
            PendingLogOp::CheckSnapshot => {
                self.verifying = self.received.take();
                self.verifying.clone().map(LogStep::Check)
            }
            PendingLogOp::AbortSnapshot => write_step(storage.snapshot_abort(SOURCE)),
            PendingLogOp::FinishSnapshot => write_step(storage.snapshot_finish(SOURCE)),
            PendingLogOp::MarkSnapshotDurable => write_step(storage.snapshot_durable(SOURCE)),
            PendingLogOp::RestartLog(meta) => write_step(storage.reset_after(&meta)),
            PendingLogOp::PrepareSpare => storage.prepare_spare().map(LogStep::PrepareSpare),
            PendingLogOp::Step(step) => Some(step),
        }
    }

    fn drop_snapshot(&mut self, index: Index, reason: SnapshotRejection) {
        let rejected = LogStep::SnapshotRejected(index, reason);
        self.push_front([PendingLogOp::AbortSnapshot, PendingLogOp::Step(rejected)]);
    }

    /// Puts `ops` at the front of the pending operations, in their order.
    fn push_front<const N: usize>(&mut self, ops: [PendingLogOp; N]) {
        for op in ops.into_iter().rev() {
            self.pending_ops.push_front(op);
        }
    }
}

impl PersistRequest {
    /// Returns an upper bound on the space that the entries take in the log.
    pub(super) fn log_bytes(&self) -> usize {
        self.entries.iter().map(Entry::log_bytes).sum()
    }

    /// Returns whether `next` can be written together with this request, which requires that its
    /// entries directly follow those of this one. Snapshot chunks are written after the entries, so
    /// nothing can be added to a request that has some.
    fn can_merge(&self, next: &PersistRequest) -> bool {
        let adjacent = self.entries.last().zip(next.entries.first());
        self.snapshot_writes.is_empty()
            && adjacent.is_none_or(|(last, first)| first.index() == last.index().next())
    }
}

fn write_step(ops: Vec<DiskOp>) -> Option<LogStep> {
    (!ops.is_empty()).then_some(LogStep::Write(ops))
}
