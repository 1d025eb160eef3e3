//! Defines [`Ready`], the output of the Raft state machine, as in etcd/raft.
//!
//! The driver (the calling code) may take further Readys before the disk has finished. For each
//! Ready, it:
//!
//! 1. sends `send_now` at once,
//! 2. makes `hard_state`, `entries` and `snapshot_writes` durable, Ready by Ready in order,
//! 3. then sends `send_after_persist` and calls [`Raft::persisted`](super::Raft::persisted),
//! 4. applies `committed`, serves `read_states` once their index is applied, answers each of
//!    `log_reads` with [`Raft::entries_read`](super::Raft::entries_read), and answers each of
//!    `snapshot_reads` with [`Raft::snapshot_chunk`](super::Raft::snapshot_chunk).
//!
//! If [`must_sync`](Ready::must_sync) is false, the Ready has nothing to write. Its
//! `send_after_persist` still waits for the Readys before it.

use bytes::Bytes;

use super::message::RaftMessage;
use crate::types::{Entry, HardState, Index, NodeId, SnapshotMeta};

/// The number of a Ready. Readys are numbered from 1 in the order in which they are taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadyNumber(pub u64);

/// The outputs collected since the previous Ready.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// The number of this Ready.
    pub number: ReadyNumber,
    /// A new term or vote to make durable.
    pub hard_state: Option<HardState>,
    /// Contiguous entries to make durable. They replace those on disk from the first index on.
    pub entries: Vec<Entry>,
    /// Snapshot chunks to write, in order, to a temporary file; offset 0 starts a new file. After
    /// the last chunk the driver verifies, renames and loads the snapshot, and calls
    /// [`Raft::snapshot_installed`](super::Raft::snapshot_installed) or
    /// [`Raft::snapshot_rejected`](super::Raft::snapshot_rejected).
    pub snapshot_writes: Vec<SnapshotWrite>,
    /// Messages to send at once.
    pub send_now: Vec<(NodeId, RaftMessage)>,
    /// Messages to send once this and every earlier Ready is durable.
    pub send_after_persist: Vec<(NodeId, RaftMessage)>,
    /// Committed entries of all kinds to apply, within the [`ApplyLimit`]. Each Ready continues
    /// where the previous one ended, so each index occurs once. After a snapshot is installed, the
    /// entries continue after its index.
    pub committed: Vec<Entry>,
    /// Reads that were confirmed or lost.
    pub read_states: Vec<ReadState>,
    /// Entries to read from the disk.
    pub log_reads: Vec<LogRead>,
    /// Snapshot chunks to read for followers.
    pub snapshot_reads: Vec<SnapshotRead>,
    /// Set when this leader steps down because it lacks a majority, working links or a working
    /// disk.
    pub step_down: Option<StepDownReason>,
}

/// Selects which committed entries a [`Ready`] may return to be applied. The caller uses it to
/// pause applying, or to apply entries before its own slow disk has stored them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyLimit {
    /// Readys return no entries to apply, because the caller is still applying earlier ones.
    Nothing,
    /// Readys return a committed entry to be applied only once it is durable on this server's own
    /// disk.
    Durable,
    /// Readys also return committed entries that this server is still writing to its disk, so that
    /// a slow local disk does not delay applying them. A configuration change or an upgrade of the
    /// storage format must still be durable first, and the entries after it wait too.
    ///
    /// A crash can lose this server's copy of such entries after clients have seen them, so its
    /// state may be older after the restart. The caller must therefore serve no state after a
    /// restart until a ReadIndex is confirmed, and it must never finish a snapshot beyond
    /// [`Raft::durable_index`](super::Raft::durable_index).
    Committed,
}

/// The reason why a leader steps down on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepDownReason {
    /// No majority of the voters has answered within the election timeout.
    NoMajority,
    /// The leader's disk has stalled, while the disks of a majority still work.
    StalledDisk,
    /// A majority answers heartbeats, but has received no entries for several election timeouts.
    Undelivered,
}

/// A received snapshot chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotWrite {
    /// The snapshot's metadata.
    pub meta: SnapshotMeta,
    /// The offset of `data` in the file, in bytes.
    pub offset: u64,
    /// The bytes, identical to those in the leader's file.
    pub data: Bytes,
    /// Whether this is the last chunk of the file.
    pub last: bool,
}

/// A request to read entries that are only on disk. The driver answers each request once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    /// The server that needs the entries: a follower, or this server itself, to apply them.
    pub to: NodeId,
    /// The index of the first entry to read. The driver chooses how many entries it reads.
    pub first: Index,
}

/// A request to read a snapshot chunk for a follower. The driver answers each request once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRead {
    /// The follower that needs the chunk.
    pub to: NodeId,
    /// The snapshot's metadata.
    pub meta: SnapshotMeta,
    /// The offset of the chunk in the file, in bytes.
    pub offset: u64,
    /// The maximum size of the chunk. The driver may read fewer bytes.
    pub max_bytes: usize,
}

/// The result of a [`Raft::read_index`](super::Raft::read_index).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The number that the caller passed with the read.
    pub context: u64,
    /// The index that must be applied before the read is served.
    pub result: Result<Index, ReadLost>,
}

/// The leader changed or did not reply. The read is unconfirmed and may be retried.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
#[error("the leader did not confirm the read; retry")]
pub struct ReadLost;

impl Ready {
    /// Returns whether the Ready has anything to write. If so, the driver must confirm it with
    /// [`Raft::persisted`](super::Raft::persisted).
    #[must_use]
    pub fn must_sync(&self) -> bool {
        self.hard_state.is_some() || !self.entries.is_empty() || !self.snapshot_writes.is_empty()
    }

    /// Adds a message to `send_after_persist` if it must wait for the disk, else to `send_now`.
    pub(super) fn send(&mut self, to: NodeId, message: RaftMessage) {
        if message.waits_for_disk() {
            self.send_after_persist.push((to, message));
        } else {
            self.send_now.push((to, message));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.must_sync()
            && self.send_now.is_empty()
            && self.send_after_persist.is_empty()
            && self.committed.is_empty()
            && self.read_states.is_empty()
            && self.log_reads.is_empty()
            && self.snapshot_reads.is_empty()
            && self.step_down.is_none()
    }
}
