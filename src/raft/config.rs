//! The input of a starting server: its settings, its limits and the state recovered from its disk.

use crate::types::{Entry, HardState, MAX_ENTRY_BYTES, NodeId, SnapshotMeta, StoredLog, Timing};

/// The most bytes of entries that a leader holds uncommitted or not on its own disk. Above it,
/// proposals are refused with [`ProposeError::Full`](super::ProposeError::Full).
pub const MAX_UNSETTLED_BYTES: usize = 64 << 20;

/// The most unconfirmed reads that a server holds. Above it, reads are refused with
/// [`ReadError::Full`](super::ReadError::Full).
pub const MAX_PENDING_READS: usize = 64 << 10;

/// The most bytes in one snapshot chunk.
pub const MAX_SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// The most bytes of committed entries in one [`Ready`](super::Ready); the rest follows in the
/// next. A single larger entry is returned alone.
pub const MAX_COMMITTED_BYTES: usize = 16 << 20;

/// The settings of one server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id of this server.
    pub id: NodeId,
    /// A follower campaigns after a random time between one and two election timeouts without a
    /// leader. A leader steps down after one election timeout without contact with a majority.
    pub timing: Timing,
    /// The most bytes of entries in one append. A single larger entry is sent alone.
    pub max_append_bytes: usize,
    /// The most unacknowledged appends in flight to one follower.
    pub max_inflight_appends: usize,
    /// The most bytes of unacknowledged entries in flight to one follower. A single larger entry is
    /// sent alone.
    pub max_inflight_bytes: usize,
    /// Seeds the election timeouts and the numbers of forwarded requests. It must be random and new
    /// at each start, so that late replies to an earlier process match no request of this one.
    pub seed: u64,
}

/// The state recovered from the disk when a server starts.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The last durable term and vote.
    pub hard_state: HardState,
    /// The newest durable snapshot; its index is 0 if there is none. To bootstrap a cluster, start
    /// its first servers with a snapshot at index 0 that holds their configuration, or with a
    /// configuration as their first entry.
    pub snapshot: SnapshotMeta,
    /// The entries after the snapshot that are only on disk.
    pub stored: StoredLog,
    /// The rest of the durable log. It is contiguous and begins at the latest with the entry after
    /// those. Entries up to the snapshot are dropped.
    pub entries: Vec<Entry>,
}

impl Config {
    /// Returns the default settings.
    #[must_use]
    pub fn lan(id: NodeId, seed: u64) -> Config {
        Config {
            id,
            timing: Timing::default(),
            // A follower acts only on whole appends, so a slow link must not take long for one.
            max_append_bytes: 256 << 10,
            // A slow disk acknowledges thousands of small appends at once.
            max_inflight_appends: 4096,
            max_inflight_bytes: 16 << 20,
            seed,
        }
    }

    /// # Panics
    /// When a limit is invalid. The driver has already checked the limits that users can set.
    pub(super) fn check(&self) {
        assert!(self.id.0 != 0, "a server's id is never 0");
        assert!(
            (1..=MAX_ENTRY_BYTES).contains(&self.max_append_bytes),
            "an append holds 1 to {MAX_ENTRY_BYTES} bytes of entries"
        );
        assert!(self.max_inflight_appends > 0, "at least one append must be allowed in flight");
        assert!(self.max_inflight_bytes > 0, "at least one byte must be allowed in flight");
    }
}
