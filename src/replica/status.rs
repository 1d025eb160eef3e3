//! Defines the state that a replica reports about itself and the other members, for status calls
//! and metrics.

use strum::{AsRefStr, VariantArray};

use super::failure::NotReadyReason;
use crate::types::{ClusterId, Index, NodeId, Revision, Term};

/// The role of a server in its cluster. `mokv.v1.StatusResponse` and the metrics use the variant's
/// name in lower case. A [`MemberStatusReport`](super::MemberStatusReport) uses its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, AsRefStr, VariantArray, strum::FromRepr)]
#[strum(serialize_all = "snake_case")]
pub enum ServerRole {
    /// Searches for a cluster, or is not a member yet.
    Joining = 0,
    /// Receives the log and has no vote.
    Learner = 1,
    /// Votes and follows a leader.
    Follower = 2,
    /// Requests votes.
    Candidate = 3,
    /// Leads.
    Leader = 4,
    /// Was removed from its cluster.
    Removed = 5,
    /// Has restored a backup, and waits for a majority of the servers that its settings expect.
    Restored = 6,
    /// Is a permanent learner, because of the setting `non-voter`. Reports to peers use `Learner`
    /// instead.
    #[strum(serialize = "non-voter")]
    NonVoter = 7,
}

impl ServerRole {
    /// Returns whether etcd's API calls a member with this role a learner.
    #[must_use]
    pub fn is_learner(self) -> bool {
        matches!(self, ServerRole::Learner | ServerRole::NonVoter)
    }
}

/// The current status of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The name of the server.
    pub name: String,
    /// The node id of the server.
    pub id: NodeId,
    /// The server's cluster, if it has entered one.
    pub cluster: Option<ClusterId>,
    /// The server's role in the cluster.
    pub role: ServerRole,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The name of the leader, or empty if unknown.
    pub leader_name: String,
    /// The current term.
    pub term: Term,
    /// The last entry known to be committed.
    pub commit: Index,
    /// The last entry applied to the store.
    pub applied: Index,
    /// The last entry of the log.
    pub last_index: Index,
    /// The last entry that the newest snapshot covers.
    pub snapshot_index: Index,
    /// A summary of the store, or `None` while the store is being recovered: see
    /// [`has_caught_up`](super::Replica::has_caught_up).
    pub store_summary: Option<StoreSummary>,
    /// The reason why the replica is not ready, or `None` if it is.
    pub not_ready_reason: Option<NotReadyReason>,
    /// The latencies of the disk and the links, if they are slow.
    pub slow_components: SlowComponents,
}

/// A summary of the store. Its revision never decreases, not even across a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSummary {
    /// The revision of the last change.
    pub revision: Revision,
    /// The first revision that can be read.
    pub compacted: Revision,
    /// The number of keys.
    pub keys: u64,
    /// The size of all keys and values.
    pub payload_bytes: u64,
    /// The number of leases.
    pub leases: u64,
}

/// A member, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerView {
    /// The node id of the member.
    pub id: NodeId,
    /// The name of the member.
    pub name: String,
    /// `host:port` for peers.
    pub peer_addr: String,
    /// `host:port` for clients.
    pub rpc_addr: String,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Whether it has a vote in every majority. In a joint configuration, a server may vote in one
    /// majority and not in the other.
    pub is_voter: bool,
    /// Whether it has no vote, and is known to have the setting `non-voter`.
    pub is_non_voter: bool,
}

impl ServerView {
    /// Returns whether `name` is the member's name or its node id.
    #[must_use]
    pub fn has_name_or_id(&self, name: &str) -> bool {
        self.name == name || self.id.to_string() == name
    }
}

/// Says whether a server's disk or one of its links is slow, or has been in the last 30 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlowComponents {
    /// The duration of a durable write, if the disk is slow.
    pub disk_ms: Option<u64>,
    /// The duration of a round trip or a message, and the peer at the other end, if a link is slow.
    pub link: Option<(u64, NodeId)>,
}

/// The lasting reasons why puts are rejected. A temporary wait for a snapshot raises no alarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CapacityAlarms {
    /// The keys fill the memory of this member or of the leader.
    pub memory: bool,
    /// Set if the `memory` alarm is caused by an exceeded quota.
    pub quota: bool,
    /// Puts are rejected because a disk is full: this member's, the leader's, or those of so many
    /// voters that no majority has space.
    pub disk: bool,
}

impl CapacityAlarms {
    /// Returns whether any alarm is raised.
    #[must_use]
    pub fn any(self) -> bool {
        self.memory || self.disk
    }

    /// Encodes the alarms for a peer message. The first byte is 0 without a memory alarm, 1 if the
    /// memory is full, and 2 if the quota is exceeded. The second is 1 if a disk is full.
    pub(super) fn to_bytes(self) -> [u8; 2] {
        [u8::from(self.memory) + u8::from(self.quota), self.disk.into()]
    }

    /// Decodes the alarms that `to_bytes` has encoded.
    pub(super) fn from_bytes([memory, disk]: [u8; 2]) -> CapacityAlarms {
        CapacityAlarms { memory: memory > 0, quota: memory > 1, disk: disk > 0 }
    }
}

/// The progress of a server that is loading its data or catching up with the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpStage {
    /// This many bytes of the leader's snapshot have arrived.
    Receiving(u64),
    /// This many bytes of a snapshot are in the store.
    Loading(u64),
    /// The log is applied up to this entry.
    Applying(Index),
}
