//! Defines the reports that members send to each other, so that any one can show the whole cluster.

use super::status::{CapacityAlarms, ServerRole};
use crate::types::{Index, NodeId};

/// The status that a member reports about itself to the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatusReport {
    /// The role of the member.
    pub role: ServerRole,
    /// The reasons why the member rejects puts.
    pub alarms: CapacityAlarms,
    /// The last entry applied to the member's store.
    pub applied: Index,
    /// The resident memory of the member's process.
    pub memory_bytes: u64,
    /// The member's memory limit, at which it rejects puts.
    pub max_memory_bytes: u64,
    /// Statistics of the calls of the member's clients.
    pub traffic: TrafficStats,
    /// The version of the member's release.
    pub version: String,
}

/// Statistics of the calls that a server has completed since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficStats {
    /// The time at which the statistics were taken, on the reporting server's clock.
    pub at_ms: u64,
    /// A histogram of the call durations, with at most 255 buckets in ascending order.
    pub buckets: Vec<LatencyBucket>,
}

/// One bucket of a latency histogram: the calls that took longer than the previous bucket's limit,
/// and at most `max_us`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatencyBucket {
    /// The upper limit of the bucket, in microseconds.
    pub max_us: u64,
    /// The number of reads.
    pub reads: u64,
    /// The number of writes.
    pub writes: u64,
}

/// The use of a server's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// The size of the files of the log and the snapshots.
    pub data_bytes: u64,
    /// The size of the filesystem, or 0 if it reports none.
    pub disk_bytes: u64,
    /// The free space of the filesystem.
    pub free_bytes: u64,
    /// Set if the filesystem has free space, but no inode for a new file. This is used only for the
    /// status.
    pub lacks_inodes: bool,
}

/// The replication progress of one member, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member.
    pub id: NodeId,
    /// The member's log is durable and matches the leader's up to this index.
    pub match_index: Index,
    /// The time since the member's last message.
    pub silent_ms: u64,
}
