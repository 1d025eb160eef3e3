//! Defines the reports that members send to each other, so that any one can show the whole cluster.

use super::status::{Alarms, Role};
use crate::types::{Index, NodeId};

/// The state of one member, in its own view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Its role.
    pub role: Role,
    /// The reasons for which it refuses new values.
    pub alarms: Alarms,
    /// The last entry applied to its store.
    pub applied: Index,
    /// Its resident memory.
    pub memory_bytes: u64,
    /// The memory at which it refuses new values.
    pub max_memory_bytes: u64,
    /// The calls of its clients.
    pub traffic: Traffic,
    /// Its release.
    pub version: String,
}

/// The calls that a server has answered since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The time of the count, on that server's clock.
    pub at_ms: u64,
    /// A histogram of their durations, with at most 255 buckets in ascending order.
    pub buckets: Vec<Bucket>,
}

/// The calls that took longer than those of the previous bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bucket {
    /// The longest duration.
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
    /// The size of their file system, or 0 if that reports none.
    pub disk_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
    /// It has free space, but no inode for a new file. Only the status uses this.
    pub lacks_inodes: bool,
}

/// The leader's knowledge of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member.
    pub id: NodeId,
    /// The member's log is durable and matches the leader's up to this index.
    pub match_index: Index,
    /// The time since the member's last message.
    pub silent_ms: u64,
}
