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
    /// The sender's peer address in its own Raft configuration. Set only if the sender now runs at
    /// another address, and the cluster has not accepted the move. The sender may then be running
    /// on a copy of another member's data directory.
    pub former_addr: Option<String>,
}

/// The reply to a [`DiscoveryRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryReply {
    /// The sender.
    pub from: ServerDescription,
    /// The sender takes part in the requester's Paxos ballots to bootstrap a cluster.
    pub joins_ballots: bool,
    /// True if the sender's cluster has a member with the requester's name but another node id. A
    /// requester that was restored from the same backup then does not join that cluster, which
    /// stems from an earlier restore.
    pub has_duplicate_name: bool,
    /// Set if the sender's cluster was created with `force-new-cluster` from a member of the
    /// requester's cluster. It names that member and the end of its log, and tells the requester
    /// that its cluster has been replaced.
    pub forced_from: Option<PredecessorLog>,
    /// In a migration from etcd: the id of the etcd member that the requester replaces, if the
    /// sender's cluster has a leader and keeps that member id reserved for it. It tells the
    /// requester that this is the cluster to join.
    pub reserved_id: Option<u64>,
    /// True if the sender's cluster has removed the requester. Only set for a requester that has
    /// moved to an address that the cluster does not know, where the usual notice of removal cannot
    /// reach it.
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
    /// The server is migrating from the etcd member with this id, but cannot use that member's
    /// data. The member missed `mokv migrate freeze`, the command that stops all writes to etcd, so
    /// its data is not the final state. The server joins the new cluster once the others have
    /// formed it.
    MissedFreeze(u64),
    /// The server belongs to a cluster.
    Member(JoinedState),
}

/// The state of a server without a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SearchingState {
    /// The data that the server has restored from a backup, or `None` if the server is empty.
    pub copy: Option<RestoredCopy>,
    /// Servers without a cluster agree on a new one by Paxos. This is the server's acceptor state
    /// in that protocol, or `None` if it does not take part.
    pub acceptor: Option<AcceptorState>,
    /// True if the server reaches enough other servers to propose a new cluster by Paxos. Only the
    /// highest-ranked of such servers proposes, so that proposals rarely compete.
    pub is_candidate: bool,
    /// All of the server's seeds (the addresses that it is configured to contact) respond to it.
    pub reaches_all_seeds: bool,
    /// The clusters whose data still exists on the server's seeds (the servers that it is
    /// configured to contact).
    pub seed_clusters: BTreeSet<ClusterId>,
    /// The addresses that the server is configured to contact in search of a cluster.
    pub seeds: Vec<String>,
    /// True if the server has the setting `non-voter`. It then does not count towards the Paxos
    /// quorum with which servers agree on a new cluster.
    pub is_non_voter: bool,
    /// True if the server is empty, has the setting `bootstrap`, and may create a cluster by
    /// itself, without first agreeing with other servers by Paxos. A server that finds such a
    /// server among its configured join addresses lets it go first, so that they do not create two
    /// clusters.
    pub bootstraps_alone: bool,
}

/// Describes the data of a server that was restored from a backup and has no cluster yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredCopy {
    /// The hash of the backup, never 0.
    pub origin: u64,
    /// A fingerprint of the restored data, by which the servers that form a cluster tell whether
    /// they start with identical stores. `None` while the server is still hashing its data.
    pub state: Option<RestoredState>,
    /// The names of the initial members that were specified for the restore. Empty if none were.
    pub member_names: Vec<String>,
    /// If the data was migrated from etcd: the id of the etcd member whose files it comes from,
    /// read after writes to etcd were stopped. `None` otherwise.
    pub etcd_id: Option<u64>,
    /// The entry with which the server should appear in the new cluster's `MemberList`. Only set if
    /// the peer URLs to be listed for it differ from those in its own settings.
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
    /// True if the server has no log entry, snapshot or vote yet. It knows its cluster's id, but
    /// holds none of that cluster's data.
    pub is_blank: bool,
    /// True if all servers that this one is configured to contact (its seeds) respond, and none of
    /// them has data of its cluster. Members use these reports to decide whether the cluster's data
    /// is lost everywhere.
    pub seeds_lack_data: bool,
    /// The earlier clusters that `force-new-cluster` has replaced with this one, so that their
    /// remaining members can learn that they must stop. Once the server has decided to force a new
    /// cluster itself, its current cluster is listed too.
    pub replaces: Vec<ClusterId>,
    /// The end of the server's log, set while the server is about to run `force-new-cluster` from
    /// that log. If several members try that at once, only the one with the most up-to-date log
    /// proceeds.
    pub forcing: Option<PredecessorLog>,
    /// The members of the cluster, including those that were added but have not started.
    pub members: Vec<DiscoveredMember>,
    /// The term and index of the server's last log entry; only sent while it has no leader. A
    /// recovery after the loss of the majority compares these to find the surviving member with the
    /// most up-to-date log.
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

/// Describes one member of a cluster to a server that is looking for a cluster to join. It may also
/// describe a member that was added, for example by `MemberAdd`, but has not started yet.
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
    /// True if the member was added, for example by `MemberAdd`, but its server has not joined yet.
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
    /// Describes a server that has no cluster and no data, and takes no part in the Paxos by which
    /// servers agree on a new cluster.
    #[must_use]
    pub fn new(
        id: NodeId,
        ClusterMember { name, peer_addr, rpc_addr }: ClusterMember,
    ) -> ServerDescription {
        let state = LifecycleState::Searching(SearchingState::default());
        ServerDescription { id, name, peer_addr, rpc_addr, cluster_name: String::new(), state }
    }

    /// Returns a copy of this description with the same identity and addresses, but with the
    /// lifecycle state `state`.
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

    /// Returns the fingerprint of the data that the server has restored from a backup, by which
    /// servers tell whether they have identical stores. Returns `None` if the server restored
    /// nothing, is still hashing its data, or already has a cluster.
    #[must_use]
    pub fn copy_state(&self) -> Option<RestoredState> {
        self.copy()?.state
    }

    /// Returns whether the server was restored from a backup and is still hashing the restored
    /// data. It joins no cluster until then, because it cannot tell whether its data equals the
    /// cluster's.
    #[must_use]
    pub fn is_hashing(&self) -> bool {
        self.copy().is_some_and(|copy| copy.state.is_none())
    }

    /// Returns the hash of the backup that the server or its cluster was restored from, or 0 if
    /// there is none. Restored servers compare it to find the others that were restored from the
    /// same backup.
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

    /// Returns whether the server holds Raft state of `cluster`, or soon will: it has that
    /// cluster's leader, or has accepted the cluster's first log entry during bootstrap. Merely
    /// knowing the cluster's id does not count. Servers use this to decide whether a cluster's data
    /// is lost everywhere.
    #[must_use]
    pub fn has_data_of(&self, cluster: ClusterId) -> bool {
        self.cluster_of_data() == Some(cluster)
    }

    /// Returns the cluster whose Raft state the server holds or is about to receive, if any; see
    /// [`has_data_of`](ServerDescription::has_data_of).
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
