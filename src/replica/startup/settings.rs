//! Derives the intent of a start, and the configuration of its replica, from the operator's settings. The server and
//! the simulator share this mapping.

use std::net::{Ipv4Addr, SocketAddr};

use super::address::PeerSettings;
use super::launch::Launch;
use super::table::{InitialState, Intent};
use crate::replica::advice::FlagNames;
use crate::replica::config::{Config, MembershipPolicy, Tuning};
use crate::storage::SEGMENT_BYTES;
use crate::types::{ClusterId, Seat, Timing};
use crate::{gossip, raft};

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

/// The settings of a replica, with the values that its driver derives from the machine and from other settings.
#[derive(Clone, Debug)]
pub struct EffectiveSettings {
    /// The values that need no derivation.
    pub member: MemberSettings,
    /// The path of the data directory, for messages.
    pub data_dir: String,
    /// The other listed servers, as reservations without an id.
    pub listed: Vec<Seat>,
    /// The address and the URLs for peers.
    pub peers: PeerSettings,
    /// The URLs for clients.
    pub client_urls: Vec<String>,
    /// Gossip travels over the peer links instead of UDP.
    pub tunnels_gossip: bool,
    /// The heartbeat interval and the election timeout.
    pub timing: Timing,
    /// The memory limit on this machine, which is never 0.
    pub max_memory_bytes: usize,
    /// The number of executors on this machine.
    pub executors: usize,
}

impl EffectiveSettings {
    /// Returns what the settings ask of the first start of a process.
    #[must_use]
    pub fn intent(&self) -> Intent {
        let member = &self.member;
        let mut seeds = member.start_join_addrs.clone();
        seeds.retain(|seed| *seed != self.peers.addr);
        Intent {
            settings: member.clone(),
            data_dir: self.data_dir.clone(),
            peers: self.peers.clone(),
            addr: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            has_others: !seeds.is_empty() || member.bootstrap_expect.max(member.restore_expect) > 1,
            seeds,
            damage: None,
            rejoin: None,
            recovery: None,
            segment_bytes: SEGMENT_BYTES,
        }
    }

    /// Returns the configuration of a replica that finds itself at `addr`. As an incarnation, the wall-clock time
    /// exceeds those of earlier runs (SWIM §4.2).
    #[must_use]
    pub fn config(
        &self,
        launch: &Launch,
        addr: SocketAddr,
        unix_ms: u64,
        mut random: impl FnMut() -> u64,
    ) -> Config {
        let member = &self.member;
        let identity = launch.storage.identity();
        let own = gossip::Identity {
            id: identity.node,
            name: member.node_name.clone(),
            cluster: identity.cluster,
            addr,
            peer_addr: launch.advertised.addr.clone(),
            rpc_addr: member.advertise_rpc_addr.clone(),
            incarnation: unix_ms,
        };

        Config {
            raft: raft::Config {
                timing: self.timing,
                ..raft::Config::lan(identity.node, random())
            },
            gossip: gossip::Config {
                is_tunnelled: self.tunnels_gossip,
                ..gossip::Config::lan(own, random())
            },
            settings: member.clone(),
            start: launch.facts.clone(),
            tuning: Tuning::default(),
            listed: self.listed.clone(),
            peer_urls: launch.advertised.urls.clone(),
            client_urls: self.client_urls.clone(),
            fresh_cluster: ClusterId(random().max(1)),
            max_memory_bytes: self.max_memory_bytes,
            hash_seed: random(),
            publishes_changes: self.executors > 1,
        }
        .scaled_to_memory()
    }
}
