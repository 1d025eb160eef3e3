//! The settings that a replica takes as the operator gives them. A new one is a field here, and a row in the table of
//! settings (`cli/config/table.rs`).

use super::MembershipPolicy;
use crate::replica::advice::FlagNames;

/// The meaning of etcd's `--initial-cluster-state`, or of its absence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialState {
    /// The operator has stated that the cluster is new.
    New,
    /// The operator has stated that it exists.
    Existing,
    /// The flags have neither a state nor a list of members. The server is new and alone, or a tool has dropped them.
    Omitted,
}

/// The history that a cluster keeps without a request to compact it. Only etcd's flags change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryPolicy {
    /// The time for which history is kept, in milliseconds.
    pub ms: u64,
    /// The number of last revisions that are kept, in place of a time.
    pub revisions: Option<u64>,
    /// The history that is kept at any age.
    pub min_bytes: usize,
    /// The history that may exceed a quarter of the memory limit, while the keys leave room.
    pub spare_bytes: usize,
}

/// The settings of a server that its replica takes as the operator gives them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSettings {
    /// The name of the server, for people. Its identity is in its data directory.
    pub node_name: String,
    /// An empty server ignores servers with another name. An empty name matches any.
    pub cluster_name: String,
    /// The address that clients are told to dial.
    pub advertise_rpc_addr: String,
    /// The gossip addresses (`host:port`) of members to join through. May include this server.
    pub start_join_addrs: Vec<String>,
    /// A new member keeps its files in `member/mokv` below its data directory. Only etcd's flags change it.
    pub has_data_in_member: bool,
    /// Bootstraps a cluster once every address to join has answered that it has none, if the data directory never had one.
    pub bootstrap: bool,
    /// etcd's `--initial-cluster-state`. `None` under mökv's own flags, or if only the members are listed.
    pub initial_state: Option<InitialState>,
    /// Like `bootstrap`, but for this many servers with the same setting, itself included; 0:
    /// never.
    pub bootstrap_expect: usize,
    /// Replaces `bootstrap_expect` for a restored server, unless it is 0.
    pub restore_expect: usize,
    /// The server stays out of its cluster after `MemberRemove`. Only etcd's flags change it.
    pub is_managed: bool,
    /// Makes the data of this member that of a new cluster, without the other members.
    pub force_new_cluster: bool,
    /// The user's flags. Only etcd's flags change it.
    pub flag_names: FlagNames,
    /// The server has all data and serves, but does not vote.
    pub non_voter: bool,
    /// Leadership moves to the healthy voter with the highest of these numbers.
    pub leader_priority: usize,
    /// The time for which a server with damaged data waits for a leader, in milliseconds; 0 disables
    /// healing.
    pub heal_timeout_ms: u64,
    /// The interval at which files are verified and stores are compared, in milliseconds; 0 disables
    /// the periodic checks.
    pub corrupt_check_ms: u64,
    /// The time for which all members must run this release before the leader closes the way back, in
    /// milliseconds; `None` leaves that to an operator.
    pub finish_upgrade_after_ms: Option<u64>,
    /// The size of the present keys and values above which new values are refused; 0 means no limit.
    pub quota_bytes: usize,
    /// The memory of overwritten versions at which the leader compacts the store, in bytes.
    /// Without it, `retention` decides.
    pub history_bytes: Option<usize>,
    /// The history that is kept.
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
            // Kubernetes expects five minutes.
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
