//! The settings of a replica.

mod member;

use serde::{Deserialize, Serialize};

use super::waiting::Waiting;
use crate::store::SUMMARY_RANGES;
use crate::types::{ClusterId, Configuration, Format, Profile, Seat};
use crate::{gossip, raft};
pub use member::{HistoryPolicy, InitialState, MemberSettings};

/// The rule by which a server may found a cluster, if none of its seeds has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// The server never founds one.
    Never,
    /// The server founds one alone, once all seeds have answered or after some seconds.
    Alone,
    /// This many servers found one together, itself included. A restored server needs a majority of them.
    Together(usize),
    /// A majority of this many servers, which are itself and its seeds, founds one.
    Majority(usize),
}

/// The most members of a cluster, with learners and reservations.
pub const MAX_MEMBERS: usize = 32;

/// The largest window of writes in flight. It carries 4 MB/s over the slowest disks and links. A fast path gets half of it.
pub const MAX_WINDOW_BYTES: usize = 8 << 20;

/// The rules for adding, removing and moving members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembershipPolicy {
    /// A member that is dead, and silent towards the leader, for this long is removed. With 0, it also keeps its vote.
    pub dead_server_timeout_ms: u64,
    /// Without force, a voter is removed only if at least this many remain.
    pub min_voters: usize,
    /// A member's directory at an unlisted address may be a copy, so it takes no step towards the members.
    pub confirm_moves: bool,
    /// An empty server joins only a cluster that expects it, or whose voters it lists.
    pub confirm_joins: bool,
    /// The leader admits servers that it does not expect, even while access control is on.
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
    /// Returns whether a member gossips an address that needs a confirmation, and is not in the log yet.
    pub(crate) fn is_moving(&self, member: &gossip::Member, logged: &Configuration) -> bool {
        self.confirm_moves && logged.has_elsewhere(member.id, &member.peer_addr)
    }
}

/// The relation of a server's advertised address to its machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Presence {
    /// The address belongs to the machine.
    #[default]
    Local,
    /// Its host does not resolve, or only to Debian's placeholder, which a clone of the machine has too.
    Unknown,
    /// The operator has given an address of another machine. It is translated, or outdated.
    Foreign,
    /// Only the data directory has the address, which is another machine's. The directory may be a copy.
    Displaced,
}

/// The answer of a start to whether its data directory may be a copy. `startup/standing.rs` has the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// Nothing suggests a copy.
    #[default]
    InPlace,
    /// The server has its logged address and no seeds, and that address is not known to be its machine's. It is behind
    /// NAT, or is a copy with the settings of its original.
    Unproven,
    /// The server has another address or machine than its log says. It was moved or copied.
    Moved,
    /// The same without `confirm-moves`, so it counts as moved.
    Accepted,
}

impl Standing {
    /// Returns whether the server must keep away from the members of its log.
    pub(crate) fn may_be_copy(self) -> bool {
        matches!(self, Standing::Unproven | Standing::Moved)
    }
}

/// The configuration of a replica. It does not change while the replica runs.
#[derive(Debug)]
pub struct Config {
    /// The operator's settings.
    pub settings: MemberSettings,
    /// The findings of the start.
    pub start: StartFacts,
    /// The values that no setting changes.
    pub tuning: Tuning,
    /// The settings of Raft.
    pub raft: raft::Config,
    /// The settings of gossip: the replica's id, and the cluster that it has already entered.
    pub gossip: gossip::Config,
    /// The other listed servers, as reservations without an id.
    pub listed: Vec<Seat>,
    /// The URLs that this server advertises to peers.
    pub peer_urls: Vec<String>,
    /// The URLs that it advertises to clients.
    pub client_urls: Vec<String>,
    /// The id of the cluster that this replica would create.
    pub fresh_cluster: ClusterId,
    /// The memory of the process at which new values are refused.
    pub max_memory_bytes: usize,
    /// Determines where keys lie in memory. If it is secret, clients cannot cause collisions.
    pub hash_seed: u64,
    /// The store collects its [changes](crate::store::Changes), for copies of parts of it.
    pub publishes_changes: bool,
}

/// The findings of a start about its data directory and its machine.
#[derive(Clone, Debug, Default)]
pub struct StartFacts {
    /// The relation of the server's address to its machine.
    pub presence: Presence,
    /// The verdict on whether its data directory may be a copy.
    pub standing: Standing,
    /// The reason why a server with this data directory founds no empty cluster, whatever its settings say.
    pub bootstrap_ban: Option<Waiting>,
    /// The cluster that has removed the earlier server of this process for its silence.
    pub rejoins: Option<Rejoin>,
    /// The data directory holds the damaged files of an earlier server, until [`Healed`](super::Action::Healed).
    pub is_healing: bool,
    /// The data is a restored copy, which belongs to no cluster yet.
    pub restored: Option<Restored>,
    /// An earlier process has enforced `quota-bytes`, so it applies whatever the size of the store.
    pub was_quota_enforced: bool,
}

/// The constants of a replica. The simulator changes them, so that a short run reaches the limits and mixes releases.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// The rules for taking snapshots.
    pub snapshots: SnapshotPolicy,
    /// The most bytes of one queue of the service that may wait for their commit.
    pub max_share_bytes: usize,
    /// The [work](crate::store::Store::work) after which apply pauses until the next millisecond. At least 1.
    pub apply_work: u64,
    /// The least number of versions that the store frees at once.
    pub trim_steps: usize,
    /// The most ranges in the summary of the compacted deletes.
    pub summary_ranges: usize,
    /// The generation of this server's release.
    pub generation: u32,
    /// The latest format that this server knows.
    pub latest_format: Format,
    /// Publishes internal steps as [`Trace`](super::Action::Trace), for the simulator's invariants.
    pub traces: bool,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            snapshots: SnapshotPolicy::default(),
            max_share_bytes: MAX_WINDOW_BYTES,
            // That takes a few milliseconds, and a trim a fraction of one.
            apply_work: 4 << 10,
            trim_steps: 128,
            summary_ranges: SUMMARY_RANGES,
            generation: Profile::GENERATION,
            latest_format: Format::LATEST,
            traces: false,
        }
    }
}

impl Config {
    /// Returns the cluster that the server has entered before this start. That of a restored copy is none.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.gossip.identity.cluster.filter(|_| self.start.restored.is_none())
    }

    /// Returns the settings of gossip. It hides a server that must found no empty cluster.
    pub(crate) fn to_gossip(&self) -> gossip::Config {
        let identity = gossip::Identity { cluster: self.cluster(), ..self.gossip.identity.clone() };
        let is_hidden = self.start.bootstrap_ban.is_some() || self.start.restored.is_some();
        gossip::Config { identity, is_hidden, ..self.gossip.clone() }
    }

    /// Returns the rule by which this server founds a cluster.
    pub(crate) fn bootstrap(&self) -> Bootstrap {
        match self.settings.bootstrap_expect {
            _ if self.start.restored.is_some() && self.settings.restore_expect > 0 => {
                Bootstrap::Together(self.settings.restore_expect)
            }
            0 if self.settings.bootstrap => Bootstrap::Alone,
            0 => Bootstrap::Never,
            expected if self.listed.is_empty() => Bootstrap::Together(expected),
            listed => Bootstrap::Majority(listed),
        }
    }

    /// Returns whether `force-new-cluster` is set, and has had its verdict.
    pub(crate) fn is_force_spent(&self) -> bool {
        self.settings.force_new_cluster
            && !self.start.restored.as_ref().is_some_and(|copy| copy.is_forced)
    }

    /// Returns the profile with which this server starts.
    pub(crate) fn first_profile(&self) -> Profile {
        Profile {
            peer_urls: self.peer_urls.clone(),
            client_urls: self.client_urls.clone(),
            is_managed: self.settings.is_managed,
            is_non_voter: self.settings.non_voter,
            leader_priority: self.settings.leader_priority as u64,
            election_timeout_ms: Some(self.raft.timing.election_ms()),
            is_rejoining: self.start.rejoins.is_some(),
            generation: self.tuning.generation,
            ..Profile::default()
        }
    }

    /// Returns the size of the present keys and values above which new values are refused.
    pub(crate) fn quota_bytes(&self) -> Option<usize> {
        Some(self.settings.quota_bytes).filter(|bytes| *bytes > 0)
    }

    /// Returns the history to keep. The setting `history-bytes` replaces its time.
    pub(crate) fn history(&self) -> HistoryPolicy {
        let MemberSettings { history_bytes, retention, .. } = self.settings;
        let (min_bytes, ms) =
            history_bytes.map_or((retention.min_bytes, retention.ms), |it| (it, 0));
        let min_bytes = min_bytes.min((self.max_memory_bytes / 4).max(1));
        HistoryPolicy { ms, min_bytes, ..retention }
    }

    /// Returns whether a periodic check that last began at `began_ms` is due.
    pub(super) fn is_check_due(&self, began_ms: u64, now_ms: u64) -> bool {
        (1..=now_ms.saturating_sub(began_ms)).contains(&self.settings.corrupt_check_ms)
    }

    /// Lowers the limits of the log and of replication to their shares of the memory.
    #[must_use]
    pub fn scaled_to_memory(mut self) -> Config {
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

/// Lets a server that the timeout for dead members has removed join the same cluster again, as a new member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejoin {
    /// The cluster that has removed it.
    pub cluster: ClusterId,
    /// The addresses of living members. Its own seeds may be outdated, or none.
    pub seeds: Vec<String>,
    /// The quarantines with its old files, to which the driver adds that of this removal. There are several if another
    /// outage came before it had caught up. No file records them, so after a crash only the operator deletes them.
    pub quarantines: Vec<String>,
}

/// Describes a restored copy. The keys are a format on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Restored {
    /// The server whose data it describes.
    pub node: u64,
    /// A hash of what was restored.
    pub origin: u64,
    /// The size of the backup.
    pub bytes: u64,
    /// The number of members that the restore has named, or 0.
    pub listed: usize,
    /// The peer addresses of the others of these.
    pub others: Vec<String>,
    /// The member id of the frozen etcd whose data it is, or 0.
    #[serde(default)]
    pub etcd_id: u64,
    /// `force-new-cluster` is set, so it needs no majority.
    #[serde(skip)]
    pub is_forced: bool,
}

impl Restored {
    /// Returns the time in which a slow server loads this backup. It does not answer meanwhile, so founders wait.
    pub(crate) fn load_ms(&self) -> u64 {
        const BYTES_PER_MS: u64 = 20 << 10;
        self.bytes / BYTES_PER_MS
    }
}

/// The amount of log between snapshots, and the amount retained before one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// The log between two snapshots, if the last one was small.
    pub min_log_bytes: u64,
    /// The upper limit of a short log.
    pub short_log_bytes: u64,
    /// The log that stays in memory, and on disk before a snapshot. For a follower that needs more, up to the log of
    /// two snapshots is retained.
    pub retained_bytes: u64,
    /// The largest chunk of a snapshot that is sent to a follower. Writes of the log may queue behind its read.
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
