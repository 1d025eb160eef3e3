//! The operator's settings that a replica uses unchanged. To add a setting, add a field here and a
//! row to the table of settings (`cli/config/table.rs`).
//!
//! *Seeds* are the addresses in `start_join_addrs`, through which a server finds its cluster. To
//! *bootstrap* is to create a new cluster. "etcd's flags" are those of `mokv etcd`, which accepts
//! etcd's command line.

use super::MembershipPolicy;
use crate::replica::advice::FlagNames;

/// The meaning of etcd's `--initial-cluster-state`, or of its absence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialState {
    /// The operator has stated that the cluster is new.
    New,
    /// The operator has stated that the cluster already exists.
    Existing,
    /// Neither `--initial-cluster-state` nor `--initial-cluster` is given. Either the server is a
    /// new single-member cluster, or a deployment tool has dropped those flags. So it does not
    /// create a cluster if an earlier start was told to join one.
    Omitted,
}

/// The retention policy for automatic compaction. Only etcd's flags change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryPolicy {
    /// The time for which history is kept, in milliseconds.
    pub ms: u64,
    /// If set, this many of the latest revisions are kept, instead of keeping history by age.
    pub revisions: Option<u64>,
    /// The newest history up to this size is exempt from automatic compaction by age or revision
    /// count.
    pub min_bytes: usize,
    /// Raises the size limit of the history of old key versions, normally a quarter of the memory
    /// limit, up to this many bytes. It applies only as far as the current keys leave that memory
    /// unused.
    pub spare_bytes: usize,
}

/// The operator's settings that a replica uses unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSettings {
    /// The human-readable name of the server. Its identity is the node id in its data directory.
    pub node_name: String,
    /// A server without data ignores servers that have another cluster name. An empty name matches
    /// any.
    pub cluster_name: String,
    /// The address that clients are told to dial.
    pub advertise_rpc_addr: String,
    /// The gossip addresses (`host:port`) of members to join through. May include this server.
    pub start_join_addrs: Vec<String>,
    /// If set, a new member keeps its files in `member/mokv` below its data directory, where etcd's
    /// tools delete and move them as they would etcd's own. It is set when the server is started
    /// with etcd's command line (`mokv etcd`).
    pub has_data_in_member: bool,
    /// If set, the server bootstraps a cluster once every seed has responded that it has none,
    /// unless the data directory has belonged to a cluster before.
    pub bootstrap: bool,
    /// etcd's `--initial-cluster-state`. `None` under mökv's own flags, or if only the members are
    /// listed.
    pub initial_state: Option<InitialState>,
    /// Like `bootstrap`, but this many servers with the same setting, including this one, bootstrap
    /// together. 0 disables it.
    pub bootstrap_expect: usize,
    /// The cluster size that a server expects after its data was restored from a backup. It creates
    /// the new cluster once a majority of this many servers is present. With 0, `bootstrap_expect`
    /// is used instead.
    pub restore_expect: usize,
    /// If set, a server that was removed through etcd's `MemberRemove` stays out of the cluster,
    /// instead of joining again as a new server at its next start. It is set when the server is
    /// started with etcd's command line (`mokv etcd`).
    pub is_managed: bool,
    /// Creates a new cluster from this member's data, without the other members.
    pub force_new_cluster: bool,
    /// The flag names to use in advice. They are etcd's if the server was started with etcd's
    /// flags.
    pub flag_names: FlagNames,
    /// If set, the server replicates all data and serves clients, but does not vote.
    pub non_voter: bool,
    /// Leadership moves to the healthy voter with the highest of these numbers.
    pub leader_priority: usize,
    /// The time for which a server with corrupt data waits for a leader from which it can get a new
    /// copy, in milliseconds; 0 disables that healing.
    pub heal_timeout_ms: u64,
    /// The interval at which files are verified and stores are compared, in milliseconds; 0
    /// disables the periodic checks.
    pub corrupt_check_ms: u64,
    /// The time for which all members must run this release before the leader finalizes the
    /// upgrade, in milliseconds. A rollback is impossible afterwards. `None` leaves finalization to
    /// an operator.
    pub finish_upgrade_after_ms: Option<u64>,
    /// The total size of the current keys and values above which puts are rejected; 0 means no
    /// limit.
    pub quota_bytes: usize,
    /// The memory of overwritten versions at which the leader compacts the store, in bytes.
    /// Without it, `retention` decides.
    pub history_bytes: Option<usize>,
    /// The retention policy for the history.
    pub retention: HistoryPolicy,
    /// The rules for adding, removing and moving members.
    pub membership: MembershipPolicy,
}

impl MemberSettings {
    /// Returns the defaults for a server with this name.
    #[must_use]
    pub fn named(node_name: String) -> MemberSettings {
        MemberSettings {
            node_name,
            cluster_name: String::new(),
            advertise_rpc_addr: String::new(),
            start_join_addrs: Vec::new(),
            has_data_in_member: false,
            bootstrap: false,
            initial_state: None,
            bootstrap_expect: 0,
            restore_expect: 0,
            is_managed: false,
            force_new_cluster: false,
            flag_names: FlagNames::default(),
            non_voter: false,
            leader_priority: 0,
            heal_timeout_ms: 30_000,
            corrupt_check_ms: 10 * 60 * 1_000,
            finish_upgrade_after_ms: Some(24 * 60 * 60 * 1_000),
            quota_bytes: 0,
            history_bytes: None,
            // Kubernetes expects at least five minutes of history.
            retention: HistoryPolicy {
                ms: 10 * 60 * 1_000,
                revisions: None,
                min_bytes: 64 << 20,
                spare_bytes: 0,
            },
            membership: MembershipPolicy::default(),
        }
    }
}
