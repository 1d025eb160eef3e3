//! Defines what a Raft server needs to start: its settings, its limits and the state recovered from
//! its disk.

use crate::types::{
    AdaptiveTiming, Entry, HardState, MAX_ENTRY_BYTES, NodeId, SnapshotMeta, StoredLogSummary,
};

/// The maximum total size of the leader's entries that are uncommitted or not yet on its own disk.
/// Above it, proposals are rejected with [`ProposeError::Full`](super::ProposeError::Full).
pub const MAX_PENDING_ENTRY_BYTES: usize = 64 << 20;

/// The maximum number of reads that wait for their read index on one server. Above it, reads are
/// rejected with [`ReadIndexError::Full`](super::ReadIndexError::Full).
pub const MAX_PENDING_READS: usize = 64 << 10;

/// The maximum size in bytes of one snapshot chunk.
pub const MAX_SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// The maximum total size of the committed entries in one [`Ready`](super::Ready) (a batch of
/// Raft's outputs); the rest follows in the next. A single larger entry is returned alone.
pub const MAX_COMMITTED_BYTES: usize = 16 << 20;

/// The settings of one server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id of this server.
    pub id: NodeId,
    /// The heartbeat interval and the timeouts. A follower campaigns after a random time between
    /// one and two election timeouts without a leader. A leader steps down after one election
    /// timeout without contact with a majority.
    pub timing: AdaptiveTiming,
    /// The maximum total size of the entries in one append. A single larger entry is sent alone.
    pub max_append_bytes: usize,
    /// The maximum number of unacknowledged appends in flight to one follower.
    pub max_inflight_appends: usize,
    /// The maximum total size of the unacknowledged entries in flight to one follower. A single
    /// larger entry is sent alone.
    pub max_inflight_bytes: usize,
    /// The random seed for election timeouts and for the ids of forwarded requests. It must differ
    /// at each start, so that a late reply to an earlier process matches no request of this
    /// process.
    pub seed: u64,
}

/// The state recovered from the disk when a server starts.
#[derive(Clone, Debug, Default)]
pub struct RecoveredRaftState {
    /// The last durable term and vote.
    pub hard_state: HardState,
    /// The newest durable snapshot; its index is 0 if there is none. To bootstrap a cluster, start
    /// its first servers with a snapshot at index 0 that holds their configuration, or with a
    /// configuration as their first entry.
    pub snapshot: SnapshotMeta,
    /// The entries after the snapshot that are not loaded into memory. They are read from the disk
    /// when they are needed.
    pub stored: StoredLogSummary,
    /// The rest of the durable log, in memory. These entries are contiguous, and leave no gap after
    /// the snapshot and the entries that are only on disk. Entries that the snapshot covers are
    /// dropped.
    pub entries: Vec<Entry>,
}

impl Config {
    /// Returns the default settings for the server `id`. `seed` seeds its random choices, such as
    /// election timeouts.
    #[must_use]
    pub fn lan(id: NodeId, seed: u64) -> Config {
        Config {
            id,
            timing: AdaptiveTiming::default(),
            // A follower handles an append only when all of it has arrived, so appends must be
            // small enough to cross a slow link quickly.
            max_append_bytes: 256 << 10,
            // A follower with a slow disk may acknowledge thousands of small appends after one
            // write, so that many must be allowed in flight.
            max_inflight_appends: 4096,
            max_inflight_bytes: 16 << 20,
            seed,
        }
    }

    /// Checks that the id and the limits are valid.
    ///
    /// # Panics
    /// When a limit is invalid. The calling code has already checked the limits that users can set.
    pub(super) fn validate(&self) {
        assert!(self.id.0 != 0, "a server's id is never 0");
        assert!(
            (1..=MAX_ENTRY_BYTES).contains(&self.max_append_bytes),
            "an append holds 1 to {MAX_ENTRY_BYTES} bytes of entries"
        );
        assert!(self.max_inflight_appends > 0, "at least one append must be allowed in flight");
        assert!(self.max_inflight_bytes > 0, "at least one byte must be allowed in flight");
    }
}
