//! Defines the messages with which servers find each other's clusters, and bootstrap new ones.
//!
//! A server sends a [`DiscoveryRequest`] with its own state, and gets a [`DiscoveryReply`] with the
//! state of the receiver. Both travel over gossip's request-response (*push-pull*) connections,
//! which work even between servers that share no cluster. `discovery/wire.rs` has their encoding.
//!
//! - A server's *seeds* are the addresses that it is configured to contact in search of a cluster.
//! - Servers without a cluster agree on a new one by Paxos. A *ballot* is one attempt to do so.
//! - A *copy* is data that a server has restored from a backup, and its *origin* is the hash of
//!   that backup.
//! - A *forced recovery* creates a new cluster from one member's log, and replaces the old cluster.
//! - A *reservation* is an entry that `MemberAdd` has created for a server that has not joined yet.
//! - A server's address is *unconfirmed* if it differs from the one in its own log, and the cluster
//!   has not accepted the change. The data directory may then be a duplicate of a running member's.

mod wire;

use std::collections::BTreeSet;

use prost::Message;

use super::{
    AcceptorState, ClusterId, ClusterMember, ClusterProposal, Configuration, MemberEntry, NodeId,
    PredecessorLog, RestoredState,
};
pub use wire::PushPullRequest;

/// A request for the state of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryRequest {
    /// The sender.
    pub from: ServerDescription,
    /// The sender has no cluster, and the receiver is one of its seeds (the addresses that it is
    /// configured to contact).
    pub is_to_seed: bool,
    /// The sender's address according to its own log, if it now runs at a different address that
    /// its cluster has not confirmed.
    pub former_addr: Option<String>,
}

/// The reply to a [`DiscoveryRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryReply {
    /// The sender.
    pub from: ServerDescription,
    /// The sender takes part in the requester's Paxos ballots to bootstrap a cluster.
    pub joins_ballots: bool,
    /// The sender's cluster has another server with the name of the requester.
    pub has_duplicate_name: bool,
    /// If the sender's cluster was created by a forced recovery and replaces the requester's
    /// cluster: the log that the recovery started from.
    pub forced_from: Option<PredecessorLog>,
    /// The requester's etcd member id, if the sender's cluster has a leader and has reserved a
    /// member entry with that id.
    pub reserved_id: Option<u64>,
    /// The requester runs at another address than its own log lists, and the sender's cluster has
    /// removed it.
    pub has_removed_requester: bool,
}

/// The identity, addresses and state that a server reports about itself during discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerDescription {
    /// The server's node id.
    pub id: NodeId,
    /// The server's human-readable name.
    pub name: String,
    /// The server's `host:port` for peers.
    pub peer_addr: String,
    /// The server's `host:port` for clients.
    pub rpc_addr: String,
    /// The server's setting `cluster-name`, or empty if it is not set.
    pub cluster_name: String,
    /// Whether the server has a cluster or is still searching for one.
    pub state: LifecycleState,
}

/// The stage of a server's life cycle: still without a cluster, or a member of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LifecycleState {
    /// The server is empty or was restored from a backup, and has no cluster yet.
    Searching(SearchingState),
    /// During a migration from etcd, the server replaces the etcd member with this id. That member
    /// missed `mokv migrate freeze`, which stops all writes, so its data is not the final state
    /// that the others migrate.
    MissedFreeze(u64),
    /// The server belongs to a cluster.
    Member(JoinedState),
}

/// The state of a server without a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SearchingState {
    /// The data that the server has restored from a backup, or `None` if the server is empty.
    pub copy: Option<RestoredCopy>,
    /// The server's Paxos acceptor state, or `None` if it takes no part in bootstrap ballots.
    pub acceptor: Option<AcceptorState>,
    /// The server reaches enough other servers to propose a new cluster in a Paxos ballot.
    pub is_candidate: bool,
    /// All of the server's seeds (the addresses that it is configured to contact) respond to it.
    pub reaches_all_seeds: bool,
    /// The clusters whose data still exists on the server's seeds (the servers that it is
    /// configured to contact).
    pub seed_clusters: BTreeSet<ClusterId>,
    /// The addresses that the server is configured to contact in search of a cluster.
    pub seeds: Vec<String>,
    /// The server has the setting `non-voter`, so it does not count towards the quorum of a ballot.
    pub is_non_voter: bool,
    /// The server has the setting `bootstrap`, and nothing bars it from creating a cluster on its
    /// own, without a Paxos ballot.
    pub bootstraps_alone: bool,
}

/// Describes the data of a server that was restored from a backup and has no cluster yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredCopy {
    /// The hash of the backup, never 0.
    pub origin: u64,
    /// The hash, compacted revision and format of the restored store. `None` until the hash has
    /// been computed.
    pub state: Option<RestoredState>,
    /// The names of the initial members that were specified for the restore. Empty if none were.
    pub member_names: Vec<String>,
    /// In a migration from etcd, the id of the etcd member that the data comes from, after its
    /// writes were stopped.
    pub etcd_id: Option<u64>,
    /// The server's entry for the member list, if its peer URLs in that list differ from those in
    /// its settings.
    pub member_entry: Option<Box<MemberEntry>>,
}

/// The state of a server with a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedState {
    /// The cluster that the server belongs to.
    pub cluster: ClusterId,
    /// The hash of the backup that the cluster was restored from, or 0.
    pub origin: u64,
    /// The server currently has a known leader.
    pub has_leader: bool,
    /// The server has no log entry, snapshot or vote yet.
    pub is_blank: bool,
    /// All of the server's seeds (the addresses that it is configured to contact) respond, and none
    /// of them has data of this cluster.
    pub seeds_lack_data: bool,
    /// The clusters that this cluster has replaced by forced recoveries. Once the server has
    /// decided to force a new cluster, its current cluster is listed too.
    pub replaces: Vec<ClusterId>,
    /// The server's own log, if the server is about to force a new cluster from it.
    pub forcing: Option<PredecessorLog>,
    /// The members of the cluster, including those that were added but have not started.
    pub members: Vec<DiscoveredMember>,
    /// The last entry of the server's log. Only sent while the server has no leader.
    pub log_end: Option<LogEnd>,
}

/// The term and index of a log's last entry. The greater value belongs to the more up-to-date log
/// (Raft §5.4.1).
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message, serde::Deserialize, serde::Serialize,
)]
pub struct LogEnd {
    /// The term of the last entry.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The index of the last entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// A member of a cluster, or an entry reserved for a future member, as reported to servers outside
/// that cluster.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DiscoveredMember {
    /// The member's name. It may be empty for a reserved entry.
    #[prost(string, tag = "1")]
    pub name: String,
    /// All peer addresses of the member, as `host:port`.
    #[prost(string, repeated, tag = "2")]
    pub addrs: Vec<String>,
    /// The member votes, and so counts towards the quorum.
    #[prost(bool, tag = "3")]
    pub is_voter: bool,
    /// The entry is reserved for a server that has not joined yet.
    #[prost(bool, tag = "4")]
    pub is_reservation: bool,
}

impl From<ServerDescription> for DiscoveryRequest {
    fn from(from: ServerDescription) -> DiscoveryRequest {
        DiscoveryRequest { from, is_to_seed: false, former_addr: None }
    }
}

impl From<ServerDescription> for DiscoveryReply {
    fn from(from: ServerDescription) -> DiscoveryReply {
        DiscoveryReply {
            from,
            joins_ballots: false,
            has_duplicate_name: false,
            forced_from: None,
            reserved_id: None,
            has_removed_requester: false,
        }
    }
}

impl ServerDescription {
    /// Describes an empty server that takes no part in bootstrap ballots.
    #[must_use]
    pub fn new(
        id: NodeId,
        ClusterMember { name, peer_addr, rpc_addr }: ClusterMember,
    ) -> ServerDescription {
        let state = LifecycleState::Searching(SearchingState::default());
        ServerDescription { id, name, peer_addr, rpc_addr, cluster_name: String::new(), state }
    }

    /// Describes the same server in another state.
    #[must_use]
    pub fn in_state(&self, state: LifecycleState) -> ServerDescription {
        ServerDescription { state, ..self.clone() }
    }

    /// Returns the server's entry for a configuration.
    #[must_use]
    pub fn to_member(&self) -> ClusterMember {
        let ServerDescription { name, peer_addr, rpc_addr, .. } = self;
        ClusterMember {
            name: name.clone(),
            peer_addr: peer_addr.clone(),
            rpc_addr: rpc_addr.clone(),
        }
    }

    /// Returns the state of a server that has a cluster.
    #[must_use]
    pub fn as_member(&self) -> Option<&JoinedState> {
        let LifecycleState::Member(member) = &self.state else { return None };
        Some(member)
    }

    /// Returns the state of a server that searches for a cluster.
    #[must_use]
    pub fn as_searching(&self) -> Option<&SearchingState> {
        let LifecycleState::Searching(search) = &self.state else { return None };
        Some(search)
    }

    /// Returns whether this server may share a cluster with a server whose setting `cluster-name`
    /// has the given value. An empty name matches any other.
    #[must_use]
    pub fn matches_cluster_name(&self, cluster_name: &str) -> bool {
        self.cluster_name.is_empty() || cluster_name.is_empty() || self.cluster_name == cluster_name
    }

    /// Returns the server's cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.as_member().map(|member| member.cluster)
    }

    /// Returns whether the server has a cluster with a known leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        self.as_member().is_some_and(|member| member.has_leader)
    }

    /// Returns whether the server is searching for a cluster, and all of its seeds respond to it.
    #[must_use]
    pub fn reaches_all_seeds(&self) -> bool {
        self.as_searching().is_some_and(|search| search.reaches_all_seeds)
    }

    /// Returns whether the server searches for a cluster in which it will not vote.
    #[must_use]
    pub fn is_non_voter(&self) -> bool {
        self.as_searching().is_some_and(|search| search.is_non_voter)
    }

    /// Returns the data of a restored server that has no cluster yet.
    #[must_use]
    pub fn copy(&self) -> Option<&RestoredCopy> {
        self.as_searching()?.copy.as_ref()
    }

    /// Returns the hash, compacted revision and format of the server's restored data, once the hash
    /// has been computed.
    #[must_use]
    pub fn copy_state(&self) -> Option<RestoredState> {
        self.copy()?.state
    }

    /// Returns whether the server has a restored copy that is not hashed yet.
    #[must_use]
    pub fn is_hashing(&self) -> bool {
        self.copy().is_some_and(|copy| copy.state.is_none())
    }

    /// Returns the hash of the backup that the server's data comes from, or 0.
    #[must_use]
    pub fn origin(&self) -> u64 {
        match self.as_member() {
            Some(member) => member.origin,
            None => self.copy().map_or(0, |copy| copy.origin),
        }
    }

    /// Returns the id of the member of etcd that the server replaces in a migration.
    #[must_use]
    pub fn etcd_id(&self) -> Option<u64> {
        match self.state {
            LifecycleState::MissedFreeze(id) => Some(id),
            _ => self.copy()?.etcd_id,
        }
    }

    /// Returns the server's Paxos acceptor state, if it takes part in bootstrap ballots.
    #[must_use]
    pub fn acceptor(&self) -> Option<&AcceptorState> {
        self.as_searching()?.acceptor.as_ref()
    }

    /// Returns the proposal for the cluster's first log entry that the server has most recently
    /// accepted in a bootstrap ballot.
    #[must_use]
    pub fn accepted_entry(&self) -> Option<&ClusterProposal> {
        self.acceptor()?.entry.as_ref()
    }

    /// Returns whether the server has data of `cluster`, or is about to get some because it has a
    /// leader or has accepted the cluster's first entry. Storing only the cluster's id does not
    /// count.
    #[must_use]
    pub fn has_data_of(&self, cluster: ClusterId) -> bool {
        self.cluster_of_data() == Some(cluster)
    }

    /// Returns the cluster of which the server [has data](ServerDescription::has_data_of).
    #[must_use]
    pub fn cluster_of_data(&self) -> Option<ClusterId> {
        match self.as_member() {
            Some(member) => (!member.is_blank || member.has_leader).then_some(member.cluster),
            None => self.accepted_entry().map(|entry| ClusterId(entry.cluster)),
        }
    }
}

impl JoinedState {
    /// Returns the state of a member that has this configuration, and no leader.
    #[must_use]
    pub fn new(cluster: ClusterId, configuration: &Configuration) -> JoinedState {
        let predecessors = configuration.member_list.predecessors.iter();
        JoinedState {
            cluster,
            origin: configuration.member_list.origin,
            has_leader: false,
            is_blank: false,
            seeds_lack_data: false,
            replaces: predecessors.map(|predecessor| ClusterId(predecessor.cluster)).collect(),
            forcing: None,
            log_end: None,
            members: DiscoveredMember::all(configuration),
        }
    }
}

impl DiscoveredMember {
    /// Lists the members of a configuration, followed by the entries that are reserved for future
    /// members.
    fn all(
        Configuration { members, voters, member_list, .. }: &Configuration,
    ) -> Vec<DiscoveredMember> {
        let describe = |name: &String, addr: Option<&String>, entry: Option<&MemberEntry>| {
            let addrs = BTreeSet::from_iter(
                entry.into_iter().flat_map(MemberEntry::addrs).chain(addr.cloned()),
            );
            DiscoveredMember {
                name: name.clone(),
                addrs: Vec::from_iter(addrs),
                ..Default::default()
            }
        };

        let members = members.iter().map(|(id, member)| DiscoveredMember {
            is_voter: voters.contains(id),
            ..describe(&member.name, Some(&member.peer_addr), member_list.entry_of(*id))
        });
        let reservations = member_list.reservations().map(|entry| DiscoveredMember {
            is_reservation: true,
            ..describe(&entry.name, None, Some(entry))
        });
        members.chain(reservations).collect()
    }
}
