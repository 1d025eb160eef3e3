//! Derives the start options and the replica's configuration from the operator's settings. The
//! server and the simulator share this code.

use std::net::{Ipv4Addr, SocketAddr};

use super::address::PeerSettings;
use super::replica_start::ReplicaStart;
use super::table::StartOptions;
use crate::replica::config::{MemberSettings, ReplicaConfig, ReplicaTuning};
use crate::storage::SEGMENT_BYTES;
use crate::types::{AdaptiveTiming, ClusterId, MemberEntry};
use crate::{gossip, raft};

/// The settings of a replica, with the values that its driver derives from the machine and from
/// other settings.
#[derive(Clone, Debug)]
pub struct EffectiveSettings {
    /// The settings that are used as the operator gave them.
    pub member: MemberSettings,
    /// The path of the data directory, for messages.
    pub data_dir: String,
    /// The other servers of the initial member list, as reserved member entries without an id.
    pub listed: Vec<MemberEntry>,
    /// The address and the URLs for peers.
    pub peers: PeerSettings,
    /// The URLs for clients.
    pub client_urls: Vec<String>,
    /// Gossip travels over the peer links instead of UDP.
    pub tunnels_gossip: bool,
    /// The heartbeat interval and the election timeout.
    pub timing: AdaptiveTiming,
    /// The memory limit for this machine. Never 0.
    pub max_memory_bytes: usize,
    /// The number of executors, the threads that serve client connections, on this machine.
    pub executors: usize,
}

impl EffectiveSettings {
    /// Returns the options for the first start of a process.
    #[must_use]
    pub fn start_options(&self) -> StartOptions {
        let member = &self.member;
        let mut seeds = member.start_join_addrs.clone();
        seeds.retain(|seed| *seed != self.peers.addr);
        StartOptions {
            settings: member.clone(),
            data_dir: self.data_dir.clone(),
            peers: self.peers.clone(),
            addr: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            has_others: !seeds.is_empty() || member.bootstrap_expect.max(member.restore_expect) > 1,
            seeds,
            corruption: None,
            rejoin: None,
            recovery: None,
            segment_bytes: SEGMENT_BYTES,
        }
    }

    /// Returns the configuration of the replica, whose own socket address is `addr`.
    ///
    /// The wall-clock time `unix_ms` becomes its gossip incarnation number, which thus exceeds
    /// those of earlier runs (SWIM §4.2).
    #[must_use]
    pub fn config(
        &self,
        start: &ReplicaStart,
        addr: SocketAddr,
        unix_ms: u64,
        mut random: impl FnMut() -> u64,
    ) -> ReplicaConfig {
        let member = &self.member;
        let identity = start.storage.identity();
        let own = gossip::GossipIdentity {
            id: identity.node,
            name: member.node_name.clone(),
            cluster: identity.cluster,
            addr,
            peer_addr: start.advertised.addr.clone(),
            rpc_addr: member.advertise_rpc_addr.clone(),
            incarnation: unix_ms,
        };

        ReplicaConfig {
            raft: raft::Config {
                timing: self.timing,
                ..raft::Config::lan(identity.node, random())
            },
            gossip: gossip::Config {
                is_tunnelled: self.tunnels_gossip,
                ..gossip::Config::lan(own, random())
            },
            settings: member.clone(),
            start: start.facts.clone(),
            tuning: ReplicaTuning::default(),
            listed_members: self.listed.clone(),
            peer_urls: start.advertised.urls.clone(),
            client_urls: self.client_urls.clone(),
            fresh_cluster: ClusterId(random().max(1)),
            max_memory_bytes: self.max_memory_bytes,
            hash_seed: random(),
            publishes_changes: self.executors > 1,
        }
        .scaled_to_memory()
    }
}
