//! The configuration of a replica: the operator's settings, the facts that were determined at
//! startup, and internal limits.
//!
//! *Seeds* are the configured addresses through which a server finds its cluster. To *bootstrap* is
//! to create a new cluster. A *restored* server has data from a backup, and no cluster yet. Files
//! are *quarantined* by moving them aside within the data directory.

mod member;

use serde::{Deserialize, Serialize};

use super::wait_reason::ClusterWaitReason;
use crate::store::SUMMARY_RANGES;
use crate::types::{ClusterId, Configuration, MemberEntry, PeerInfo, StoreFormat};
use crate::{gossip, raft};
pub use member::{HistoryPolicy, InitialState, MemberSettings};

/// The rule by which a server may bootstrap a cluster, if none of its seeds belongs to one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapPolicy {
    /// The server never bootstraps a cluster.
    Never,
    /// The server bootstraps a cluster alone, once all its seeds have responded.
    Alone,
    /// This many servers, including this one, must be present to create a cluster together. If this
    /// server's data was restored from a backup, a majority of that number is enough.
    Together(usize),
    /// The settings list this many initial members, including this server. The cluster is created
    /// once a majority of them is present.
    Majority(usize),
}

/// The most members of a cluster, including learners and members that were added but have not
/// started.
pub const MAX_MEMBERS: usize = 32;

/// The most bytes of writes that flow control allows in flight. That sustains 4 MB/s over the
/// slowest supported disks and links. A low-latency path is limited to half of it.
pub const MAX_WINDOW_BYTES: usize = 8 << 20;

/// The rules for adding, removing and moving members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembershipPolicy {
    /// The leader removes a member that gossip reports as dead and that has not contacted the
    /// leader for this long. With 0, a dead member is never removed, and keeps its vote.
    pub dead_server_timeout_ms: u64,
    /// Without force, a voter is removed only if at least this many remain.
    pub min_voters: usize,
    /// If set, a member that starts at an address which is not in its log does not contact the
    /// other members on its own, because its data directory may be a copy.
    pub confirm_moves: bool,
    /// If set, an empty server joins only a cluster that expects it, or whose voters are among its
    /// seeds.
    pub confirm_joins: bool,
    /// If set, the leader admits any server that asks to join. Otherwise, while access control is
    /// on, it admits only servers that it expects, such as those added with `mokv member add`,
    /// because a member can read all keys.
    pub open_joins: bool,
}

impl Default for MembershipPolicy {
    fn default() -> MembershipPolicy {
        MembershipPolicy {
            dead_server_timeout_ms: 600_000,
            min_voters: 3,
            confirm_moves: true,
            confirm_joins: false,
            open_joins: false,
        }
    }
}

impl MembershipPolicy {
    /// Returns whether a member gossips a new address that is not in the log yet, and that
    /// `confirm_moves` requires to be confirmed.
    pub(crate) fn is_moving(&self, member: &gossip::GossipMember, logged: &Configuration) -> bool {
        self.confirm_moves && logged.is_member_at_other_addr(member.id, &member.peer_addr)
    }
}

/// Says whether a server's advertised address belongs to the machine on which it runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AddressLocality {
    /// The address belongs to the machine.
    #[default]
    Local,
    /// It is unknown whether the advertised address belongs to this machine. Its host name does not
    /// resolve, or resolves only to 127.0.1.1, to which Debian maps a machine's own name on every
    /// clone of that machine too.
    Unknown,
    /// The operator has configured an advertised address that this machine does not have. Either
    /// the server is behind NAT, or it was moved and the setting is outdated.
    Foreign,
    /// This machine does not have the advertised address, which was read from the data directory
    /// and not set by the operator. The directory may have been copied from the machine that has
    /// that address.
    StoredForeign,
}

/// Says whether the data directory may be a copy of a running member's, as decided at startup.
/// `lifecycle/startup/copy_status.rs` has the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CopyStatus {
    /// Nothing suggests a copy.
    #[default]
    InPlace,
    /// The server advertises the address that its log records, but cannot verify that this machine
    /// has that address, and has no join addresses configured. Either it is behind NAT, or both its
    /// data directory and its settings were copied from another member.
    Unproven,
    /// The server has another address or machine than its log records. It was moved or copied.
    Moved,
    /// The server runs at another address or on another machine than its log records, but
    /// `confirm-moves` is off. It therefore assumes that its data directory was moved rather than
    /// copied, and dials the members in its log.
    Accepted,
}

impl CopyStatus {
    /// Returns whether the data directory may be a copy. If so, the server must not dial the
    /// members in its log.
    pub(crate) fn may_be_copy(self) -> bool {
        matches!(self, CopyStatus::Unproven | CopyStatus::Moved)
    }
}

/// The configuration of a replica. It does not change while the replica runs.
#[derive(Debug)]
pub struct ReplicaConfig {
    /// The operator's settings.
    pub settings: MemberSettings,
    /// The facts about the data directory and the machine that were determined at startup.
    pub start: StartFacts,
    /// Internal limits that the operator cannot change.
    pub tuning: ReplicaTuning,
    /// The settings of Raft.
    pub raft: raft::Config,
    /// The settings of gossip. They include the replica's id, and the cluster that it has already
    /// entered.
    pub gossip: gossip::Config,
    /// The other servers in the configured member list, as member entries without an id.
    pub listed_members: Vec<MemberEntry>,
    /// The URLs that this server advertises to peers.
    pub peer_urls: Vec<String>,
    /// The URLs that this server advertises to clients.
    pub client_urls: Vec<String>,
    /// The id of the cluster that this replica would create.
    pub fresh_cluster: ClusterId,
    /// The memory limit of the process, at which puts are rejected.
    pub max_memory_bytes: usize,
    /// The seed of the store's hash table. While it is secret, clients cannot cause hash
    /// collisions.
    pub hash_seed: u64,
    /// If set, the store records the [changes](crate::store::PublishedChanges) that applied entries
    /// make. Other threads serve clients from their own copies of the keys, and need those changes
    /// to keep them up to date.
    pub publishes_changes: bool,
}

/// The facts about a server's data directory and machine that are determined at startup.
#[derive(Clone, Debug, Default)]
pub struct StartFacts {
    /// Says whether the advertised address belongs to this machine.
    pub address_locality: AddressLocality,
    /// Says whether the data directory may have been copied from a member that still runs. If so,
    /// this server must not dial the members in its log.
    pub copy_status: CopyStatus,
    /// The reason why this data directory must not bootstrap an empty cluster, regardless of the
    /// settings.
    pub bootstrap_ban: Option<ClusterWaitReason>,
    /// Set if this process has restarted to rejoin a cluster that removed it for being unreachable.
    pub rejoins: Option<RejoinPlan>,
    /// Set if the server has moved its corrupt files aside, and is fetching the data from its peers
    /// again. The corrupt files are deleted once it has caught up
    /// ([`Healed`](super::ReplicaAction::Healed)).
    pub is_healing: bool,
    /// Set if the data was restored from a backup, and belongs to no cluster yet.
    pub restored: Option<RestoreRecord>,
    /// Set if an earlier process has enforced `quota-bytes`. The quota then applies even if the
    /// store is above it.
    pub was_quota_enforced: bool,
}

/// The internal limits of a replica. They are constant in production. The simulator changes them,
/// so that a short run reaches the limits and mixes releases.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaTuning {
    /// The rules for taking snapshots.
    pub snapshots: SnapshotPolicy,
    /// The upper limit on the bytes of writes that one of the gRPC service's write queues may have
    /// outstanding in the replica. Flow control usually allows less. Further writes wait in the
    /// service, where they can be dropped if their clients give up.
    pub max_share_bytes: usize,
    /// The [work](crate::store::Store::work) after which apply pauses until the next millisecond.
    /// At least 1.
    pub apply_work: u64,
    /// The least number of compacted versions that the store frees in one step of background work.
    pub trim_steps: usize,
    /// The most key ranges in which the store remembers compacted deletes. Those ranges show
    /// whether a watch that resumes below the compacted revision has missed a delete. At this
    /// limit, ranges are merged.
    pub summary_ranges: usize,
    /// The sequence number of this server's release, by which peers detect a release that is too
    /// old.
    pub generation: u32,
    /// The latest data format that this server supports.
    pub latest_format: StoreFormat,
    /// Publishes internal steps as [`ReplicaAction::Trace`](super::ReplicaAction::Trace), for the
    /// simulator's invariants.
    pub traces: bool,
}

impl Default for ReplicaTuning {
    fn default() -> ReplicaTuning {
        ReplicaTuning {
            snapshots: SnapshotPolicy::default(),
            max_share_bytes: MAX_WINDOW_BYTES,
            // With these limits, applying entries blocks the event loop for a few milliseconds at a
            // time, and freeing compacted versions for a fraction of a millisecond.
            apply_work: 4 << 10,
            trim_steps: 128,
            summary_ranges: SUMMARY_RANGES,
            generation: PeerInfo::GENERATION,
            latest_format: StoreFormat::LATEST,
            traces: false,
        }
    }
}

impl ReplicaConfig {
    /// Returns the cluster that the server had entered before this start. Returns `None` for
    /// restored data, which belongs to no cluster yet.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.gossip.identity.cluster.filter(|_| self.start.restored.is_none())
    }

    /// Returns the gossip configuration. A server that must not bootstrap an empty cluster is
    /// hidden from servers without a cluster, so that they cannot count it as an initial member.
    pub(crate) fn to_gossip(&self) -> gossip::Config {
        let identity =
            gossip::GossipIdentity { cluster: self.cluster(), ..self.gossip.identity.clone() };
        let is_hidden = self.start.bootstrap_ban.is_some() || self.start.restored.is_some();
        gossip::Config { identity, is_hidden, ..self.gossip.clone() }
    }

    /// Returns the rule by which this server may bootstrap a cluster.
    pub(crate) fn bootstrap(&self) -> BootstrapPolicy {
        match self.settings.bootstrap_expect {
            _ if self.start.restored.is_some() && self.settings.restore_expect > 0 => {
                BootstrapPolicy::Together(self.settings.restore_expect)
            }
            0 if self.settings.bootstrap => BootstrapPolicy::Alone,
            0 => BootstrapPolicy::Never,
            expected if self.listed_members.is_empty() => BootstrapPolicy::Together(expected),
            listed => BootstrapPolicy::Majority(listed),
        }
    }

    /// Returns whether `force-new-cluster` is set but ignored, because it has already been applied
    /// or rejected.
    pub(crate) fn is_force_already_used(&self) -> bool {
        self.settings.force_new_cluster
            && !self.start.restored.as_ref().is_some_and(|copy| copy.is_forced)
    }

    /// Returns the settings and the initial state that this server reports to each peer that it
    /// connects to.
    pub(crate) fn initial_peer_info(&self) -> PeerInfo {
        PeerInfo {
            peer_urls: self.peer_urls.clone(),
            client_urls: self.client_urls.clone(),
            is_managed: self.settings.is_managed,
            is_non_voter: self.settings.non_voter,
            leader_priority: self.settings.leader_priority as u64,
            election_timeout_ms: Some(self.raft.timing.election_ms()),
            is_rejoining: self.start.rejoins.is_some(),
            generation: self.tuning.generation,
            ..PeerInfo::default()
        }
    }

    /// Returns the total size of the current keys and values above which puts are rejected, or
    /// `None` without a quota.
    pub(crate) fn quota_bytes(&self) -> Option<usize> {
        let bytes = self.settings.quota_bytes;
        if bytes > 0 { Some(bytes) } else { None }
    }

    /// Returns the history retention policy. If `history-bytes` is set, history is kept by size
    /// only, not by age.
    pub(crate) fn history(&self) -> HistoryPolicy {
        let MemberSettings { history_bytes, retention, .. } = self.settings;
        let (min_bytes, ms) =
            history_bytes.map_or((retention.min_bytes, retention.ms), |bytes| (bytes, 0));
        let min_bytes = min_bytes.min((self.max_memory_bytes / 4).max(1));
        HistoryPolicy { ms, min_bytes, ..retention }
    }

    /// Returns whether a periodic corruption check that last began at `began_ms` is due. An
    /// interval of 0 disables the checks.
    pub(super) fn is_check_due(&self, began_ms: u64, now_ms: u64) -> bool {
        let interval_ms = self.settings.corrupt_check_ms;
        interval_ms > 0 && now_ms.saturating_sub(began_ms) >= interval_ms
    }

    /// Caps the size limits of the log and of replication at fixed fractions of the memory limit.
    #[must_use]
    pub fn scaled_to_memory(mut self) -> ReplicaConfig {
        let share = |parts: usize| (self.max_memory_bytes / parts).max(1);
        let snapshots = &mut self.tuning.snapshots;
        snapshots.min_log_bytes = snapshots.min_log_bytes.min(share(8) as u64);
        snapshots.short_log_bytes = snapshots.short_log_bytes.min(share(8) as u64);
        snapshots.retained_bytes = snapshots.retained_bytes.min(share(32) as u64);
        self.raft.max_append_bytes = self.raft.max_append_bytes.min(share(256));
        self.raft.max_inflight_bytes = self.raft.max_inflight_bytes.min(share(64));
        self
    }
}

/// The information that a server needs to join its cluster again as a new member, after the
/// dead-server timeout has removed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejoinPlan {
    /// The id of the cluster that has removed this server, and that it will join again.
    pub cluster: ClusterId,
    /// The addresses of live members. The server's configured seeds may be outdated or missing.
    pub seeds: Vec<String>,
    /// The quarantine directories that hold the server's old files. The driver adds the directory
    /// of this removal. There are several if the server was removed again before it had caught up.
    /// The list is not persisted, so after a crash the operator must delete them.
    pub quarantines: Vec<String>,
}

/// Describes data that was restored from a backup and belongs to no cluster yet. It is stored on
/// disk, so the serialized field names must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct RestoreRecord {
    /// The node id of the server into whose data directory the backup was restored.
    pub node: u64,
    /// A hash that identifies the restored backup. Servers compare it, so that they do not form a
    /// cluster from different backups.
    pub origin: u64,
    /// The size of the backup.
    pub bytes: u64,
    /// The number of members that the operator listed for the new cluster when restoring the
    /// backup, or 0 if no list was given.
    pub listed: usize,
    /// The peer addresses of the other members that the operator listed for the new cluster when
    /// restoring the backup.
    pub others: Vec<String>,
    /// For a migration from etcd, the member id of the frozen etcd that the data comes from;
    /// otherwise 0.
    #[serde(default)]
    pub etcd_id: u64,
    /// Set if the server was started with `force-new-cluster`. It then creates a cluster from the
    /// restored data alone, without waiting for a majority of the expected servers.
    #[serde(skip)]
    pub is_forced: bool,
}

impl RestoreRecord {
    /// Returns the time that a slow server needs to load this backup. A server does not respond
    /// while it loads, so the initial members allow for this time when they wait for each other.
    pub(crate) fn load_ms(&self) -> u64 {
        const BYTES_PER_MS: u64 = 20 << 10;
        self.bytes / BYTES_PER_MS
    }
}

/// The amount of log between snapshots, and the amount that is retained from before a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// The least amount of log between two snapshots. It applies while snapshots are small.
    pub min_log_bytes: u64,
    /// The most log between two snapshots if disk space is low or replay is slow. Otherwise the log
    /// may grow as large as the last snapshot.
    pub short_log_bytes: u64,
    /// The amount of recent log that stays in memory, and on disk from before a snapshot. For a
    /// lagging follower, up to two snapshot intervals of log are retained on disk.
    pub retained_bytes: u64,
    /// The largest chunk of a snapshot that is sent to a follower. It is small because log writes
    /// may queue behind the read of a chunk.
    pub max_chunk_bytes: usize,
}

impl Default for SnapshotPolicy {
    fn default() -> SnapshotPolicy {
        SnapshotPolicy {
            min_log_bytes: 32 << 20,
            short_log_bytes: 512 << 20,
            retained_bytes: 8 << 20,
            max_chunk_bytes: 256 << 10,
        }
    }
}
