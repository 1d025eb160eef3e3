//! Derives the intent of a start, and the configuration of its replica, from the operator's settings. The server and
//! the simulator share this mapping.

use std::net::{Ipv4Addr, SocketAddr};

use super::address::PeerSettings;
use super::launch::Launch;
use super::layout::Home;
use super::table::Intent;
use crate::replica::advice::FlagNames;
use crate::replica::config::{Bootstrap, Config, MembershipPolicy, SnapshotPolicy};
use crate::replica::flow::MAX_WINDOW_BYTES;
use crate::replica::waiting::Waiting;
use crate::storage::SEGMENT_BYTES;
use crate::types::{ClusterId, Format, Profile, Seat, Timing};
use crate::{gossip, raft};

/// The least number of versions that the store frees at once. That takes a fraction of a
/// millisecond.
const TRIM_STEPS: usize = 128;
/// The work after which apply pauses. That takes a few milliseconds.
const APPLY_WORK: u64 = 4 << 10;

/// The history that a cluster keeps without a request to compact it. Only etcd's flags change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The time for which history is kept, in milliseconds.
    pub ms: u64,
    /// The number of last revisions that are kept, in place of a time.
    pub revisions: Option<u64>,
    /// The history that is kept at any age.
    pub min_bytes: usize,
    /// The history that may exceed a quarter of the memory limit, while the keys leave room.
    pub spare_bytes: usize,
}

/// The settings of a server that concern its replica.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the server's settings describe the fields that have their names")]
pub struct MemberSettings {
    pub data_dir: String,
    pub node_name: String,
    pub cluster_name: String,
    pub advertise_rpc_addr: String,
    pub start_join_addrs: Vec<String>,
    pub has_data_in_member: bool,
    pub bootstrap: bool,
    pub bootstrap_expect: usize,
    pub restore_expect: usize,
    pub is_managed: bool,
    pub force_new_cluster: bool,
    pub flag_names: FlagNames,
    pub non_voter: bool,
    pub leader_priority: usize,
    pub heal_timeout_ms: u64,
    pub corrupt_check_ms: u64,
    pub finish_upgrade_after_ms: Option<u64>,
    pub quota_bytes: usize,
    pub history_bytes: Option<usize>,
    pub retention: Retention,
    pub listed: Vec<Seat>,
    pub peers: PeerSettings,
    pub client_urls: Vec<String>,
    pub tunnels_gossip: bool,
    pub membership: MembershipPolicy,
    pub timing: Timing,
    /// The limit on this machine, which is never 0.
    pub max_memory_bytes: usize,
    /// The number on this machine.
    pub executors: usize,
}

impl MemberSettings {
    /// Returns what the settings ask of the first start of a process.
    #[must_use]
    pub fn intent(&self) -> Intent {
        let has_seeds = self.start_join_addrs.iter().any(|seed| *seed != self.peers.addr);
        Intent {
            dir: self.data_dir.clone(),
            home: if self.has_data_in_member { Home::Member } else { Home::Top },
            name: self.node_name.clone(),
            cluster_name: self.cluster_name.clone(),
            rpc_addr: self.advertise_rpc_addr.clone(),
            peers: self.peers.clone(),
            addr: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            has_others: has_seeds || self.bootstrap_expect.max(self.restore_expect) > 1,
            is_forced: self.force_new_cluster,
            confirms_moves: self.membership.confirms_moves,
            heal_timeout_ms: self.heal_timeout_ms,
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
        let identity = launch.storage.identity();
        let member = gossip::Identity {
            id: identity.node,
            name: self.node_name.clone(),
            cluster: identity.cluster,
            addr,
            peer_addr: launch.advertised.addr.clone(),
            rpc_addr: self.advertise_rpc_addr.clone(),
            incarnation: unix_ms,
        };

        Config {
            raft: raft::Config {
                timing: self.timing,
                ..raft::Config::lan(identity.node, random())
            },
            gossip: gossip::Config {
                is_tunnelled: self.tunnels_gossip,
                ..gossip::Config::lan(member, random())
            },
            bootstrap: self.bootstrap(launch),
            cluster_name: self.cluster_name.clone(),
            flag_names: self.flag_names,
            seeds: self.start_join_addrs.clone(),
            rejoins: launch.rejoins.clone(),
            listed: self.listed.clone(),
            profile: self.profile(launch),
            presence: launch.advertised.presence,
            bootstrap_ban: self.bootstrap_ban(launch),
            is_force_spent: self.force_new_cluster
                && !launch.restored.as_ref().is_some_and(|copy| copy.is_forced),
            is_healing: launch.is_healing,
            restored: launch.restored.clone(),
            check_interval_ms: self.corrupt_check_ms,
            fresh_cluster: ClusterId(random().max(1)),
            snapshots: SnapshotPolicy::default(),
            membership: self.membership,
            max_memory_bytes: self.max_memory_bytes,
            max_share_bytes: MAX_WINDOW_BYTES,
            quota_bytes: (self.quota_bytes > 0).then_some(self.quota_bytes),
            was_quota_enforced: launch.was_quota_enforced,
            is_in_member_dir: launch.home == Home::Member,
            history_bytes: self.history_bytes.unwrap_or(self.retention.min_bytes),
            history_ms: if self.history_bytes.is_some() { 0 } else { self.retention.ms },
            history_revisions: self.retention.revisions,
            spare_history_bytes: self.retention.spare_bytes,
            apply_work: APPLY_WORK,
            trim_steps: TRIM_STEPS,
            latest_format: Format::LATEST,
            finish_after_ms: self.finish_upgrade_after_ms,
            hash_seed: random(),
            publishes_changes: self.executors > 1,
            traces: false,
        }
        .scaled_to_memory()
    }

    fn bootstrap(&self, launch: &Launch) -> Bootstrap {
        match self.bootstrap_expect {
            _ if launch.restored.is_some() && self.restore_expect > 0 => {
                Bootstrap::Together(self.restore_expect)
            }
            0 if self.bootstrap => Bootstrap::Alone,
            0 => Bootstrap::Never,
            expected if self.listed.is_empty() => Bootstrap::Together(expected),
            listed => Bootstrap::Majority(listed),
        }
    }

    fn bootstrap_ban(&self, launch: &Launch) -> Option<Waiting> {
        if launch.is_former_member {
            return Some(Waiting::FormerMember);
        }
        launch.foreign?.bootstrap_ban(&self.data_dir)
    }

    fn profile(&self, launch: &Launch) -> Profile {
        Profile {
            peer_urls: launch.advertised.urls.clone(),
            client_urls: self.client_urls.clone(),
            is_managed: self.is_managed,
            is_non_voter: self.non_voter,
            leader_priority: self.leader_priority as u64,
            election_timeout_ms: Some(self.timing.election_ms()),
            is_rejoining: launch.rejoins.is_some(),
            generation: Profile::GENERATION,
            ..Profile::default()
        }
    }
}
