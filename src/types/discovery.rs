//! Defines the messages with which servers find each other's clusters, and bootstrap new ones.
//!
//! A server sends a [`StateRequest`] with its own state, and gets a [`StateReply`] with that of the receiver. Both
//! travel as push-pulls, which need no common cluster. `discovery/wire.rs` has their encoding.

mod wire;

use std::collections::BTreeSet;

use prost::Message;

use super::{
    Acceptor, ClusterId, Configuration, CopyState, FirstEntry, Member, NodeId, Predecessor, Seat,
};
pub use wire::PushPull;

/// A request for the state of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateRequest {
    /// The sender.
    pub from: ServerInfo,
    /// The sender has no cluster, and the receiver is one of its seeds.
    pub asks_seed: bool,
    /// The address that a displaced sender has in its own log.
    pub former_addr: Option<String>,
}

/// The reply to a [`StateRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateReply {
    /// The sender.
    pub from: ServerInfo,
    /// The sender takes part in the ballots of the requester.
    pub consents: bool,
    /// The sender's cluster has another server with the name of the requester.
    pub has_namesake: bool,
    /// The sender's cluster was forced from this log of the requester's cluster.
    pub forced_from: Option<Predecessor>,
    /// The requester's member id in etcd, if the sender's cluster has a leader and reserves that seat.
    pub reserved_id: Option<u64>,
    /// The sender's cluster has removed the displaced requester.
    pub has_removed_requester: bool,
}

/// A server, as it describes itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its `host:port` for peers.
    pub peer_addr: String,
    /// Its `host:port` for clients.
    pub rpc_addr: String,
    /// Its setting `cluster-name`, or empty.
    pub cluster_name: String,
    /// Its place in the life cycle.
    pub state: ServerState,
}

/// The place of a server in the life cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerState {
    /// It is empty or restored, and has no cluster.
    Searching(SearchState),
    /// It replaces the member of etcd with this id, which has missed the freeze of a migration.
    Unfrozen(u64),
    /// It has a cluster.
    Member(MemberState),
}

/// The state of a server without a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SearchState {
    /// Its data. An empty server has none.
    pub copy: Option<RestoredCopy>,
    /// Its state in the ballots. A server that takes no part in them has none.
    pub acceptor: Option<Acceptor>,
    /// Enough servers answer it for a ballot.
    pub is_candidate: bool,
    /// All its seeds answer it.
    pub hears_all_seeds: bool,
    /// The clusters of which those seeds have data.
    pub surviving: BTreeSet<ClusterId>,
    /// The addresses of its seeds.
    pub seeds: Vec<String>,
    /// It will not vote, so it counts for no ballot.
    pub is_non_voter: bool,
    /// It has `bootstrap`, and may use it.
    pub bootstraps_alone: bool,
}

/// The data of a restored server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredCopy {
    /// The hash of the backup, never 0.
    pub origin: u64,
    /// The state of the store, once that is hashed.
    pub state: Option<CopyState>,
    /// The names of the members that it was restored for, if it has a list.
    pub list: Vec<String>,
    /// The member id of the frozen etcd whose data it is.
    pub etcd_id: Option<u64>,
    /// The server's seat, if its listed URLs differ from those of its settings.
    pub seat: Option<Box<Seat>>,
}

/// The state of a server with a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberState {
    /// Its cluster.
    pub cluster: ClusterId,
    /// The hash of the backup that the cluster has begun with, or 0.
    pub origin: u64,
    /// It knows a leader.
    pub has_leader: bool,
    /// It has no entry, snapshot or vote.
    pub is_blank: bool,
    /// All its seeds answer it, and none has data of the cluster.
    pub seeds_lack_data: bool,
    /// The clusters from which the cluster was forced. Once its own force is decided, the cluster itself is one.
    pub replaces: Vec<ClusterId>,
    /// The log from which it is about to force a new cluster.
    pub forcing: Option<Predecessor>,
    /// The members and reservations of the cluster.
    pub members: Vec<ListedMember>,
    /// The end of its log, unless it has a leader.
    pub log_end: Option<LogEnd>,
}

/// The last entry of a log. The greater one belongs to the newer log (Raft §5.4.1).
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message, serde::Deserialize, serde::Serialize,
)]
pub struct LogEnd {
    /// Its term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Its index.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// A member or a reservation, as servers outside its cluster see it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ListedMember {
    /// Its name, which a reservation may lack.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Each of its `host:port` for peers.
    #[prost(string, repeated, tag = "2")]
    pub addrs: Vec<String>,
    /// It counts for the quorum.
    #[prost(bool, tag = "3")]
    pub is_voter: bool,
    /// No server has taken it yet.
    #[prost(bool, tag = "4")]
    pub is_reservation: bool,
}

impl From<ServerInfo> for StateRequest {
    fn from(from: ServerInfo) -> StateRequest {
        StateRequest { from, asks_seed: false, former_addr: None }
    }
}

impl From<ServerInfo> for StateReply {
    fn from(from: ServerInfo) -> StateReply {
        StateReply {
            from,
            consents: false,
            has_namesake: false,
            forced_from: None,
            reserved_id: None,
            has_removed_requester: false,
        }
    }
}

impl ServerInfo {
    /// Describes an empty server that takes no part in ballots.
    #[must_use]
    pub fn new(id: NodeId, Member { name, peer_addr, rpc_addr }: Member) -> ServerInfo {
        let state = ServerState::Searching(SearchState::default());
        ServerInfo { id, name, peer_addr, rpc_addr, cluster_name: String::new(), state }
    }

    /// Describes the same server in another state.
    #[must_use]
    pub fn in_state(&self, state: ServerState) -> ServerInfo {
        ServerInfo { state, ..self.clone() }
    }

    /// Returns the server's entry for a configuration.
    #[must_use]
    pub fn to_member(&self) -> Member {
        let ServerInfo { name, peer_addr, rpc_addr, .. } = self;
        Member { name: name.clone(), peer_addr: peer_addr.clone(), rpc_addr: rpc_addr.clone() }
    }

    /// Returns the state of a server that has a cluster.
    #[must_use]
    pub fn as_member(&self) -> Option<&MemberState> {
        let ServerState::Member(member) = &self.state else { return None };
        Some(member)
    }

    /// Returns the state of a server that searches for a cluster.
    #[must_use]
    pub fn as_searching(&self) -> Option<&SearchState> {
        let ServerState::Searching(search) = &self.state else { return None };
        Some(search)
    }

    /// Returns whether the server's `cluster-name` allows a cluster with a server that has this one.
    #[must_use]
    pub fn matches(&self, cluster_name: &str) -> bool {
        self.cluster_name.is_empty() || cluster_name.is_empty() || self.cluster_name == cluster_name
    }

    /// Returns the server's cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.as_member().map(|member| member.cluster)
    }

    /// Returns whether the server has a cluster, and knows its leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        self.as_member().is_some_and(|member| member.has_leader)
    }

    /// Returns whether the server searches, and all its seeds answer it.
    #[must_use]
    pub fn hears_all_seeds(&self) -> bool {
        self.as_searching().is_some_and(|search| search.hears_all_seeds)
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

    /// Returns the state of that data, once it is hashed.
    #[must_use]
    pub fn copy_state(&self) -> Option<CopyState> {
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
            ServerState::Unfrozen(id) => Some(id),
            _ => self.copy()?.etcd_id,
        }
    }

    /// Returns the server's state in the ballots, if it takes part in them.
    #[must_use]
    pub fn acceptor(&self) -> Option<&Acceptor> {
        self.as_searching()?.acceptor.as_ref()
    }

    /// Returns the first entry that the server has accepted last.
    #[must_use]
    pub fn entry(&self) -> Option<&FirstEntry> {
        self.acceptor()?.entry.as_ref()
    }

    /// Returns whether the server has more of `cluster` than the id, or is about to.
    #[must_use]
    pub fn has_data_of(&self, cluster: ClusterId) -> bool {
        self.cluster_of_data() == Some(cluster)
    }

    /// Returns the cluster of which the server [has data](ServerInfo::has_data_of).
    #[must_use]
    pub fn cluster_of_data(&self) -> Option<ClusterId> {
        match self.as_member() {
            Some(member) => (!member.is_blank || member.has_leader).then_some(member.cluster),
            None => self.entry().map(|entry| ClusterId(entry.cluster)),
        }
    }
}

impl MemberState {
    /// Returns the state of a member that has this configuration, and no leader.
    #[must_use]
    pub fn new(cluster: ClusterId, configuration: &Configuration) -> MemberState {
        let predecessors = configuration.roster.predecessors.iter();
        MemberState {
            cluster,
            origin: configuration.roster.origin,
            has_leader: false,
            is_blank: false,
            seeds_lack_data: false,
            replaces: predecessors.map(|predecessor| ClusterId(predecessor.cluster)).collect(),
            forcing: None,
            log_end: None,
            members: ListedMember::all(configuration),
        }
    }
}

impl ListedMember {
    /// Returns the members and reservations of a configuration.
    fn all(Configuration { members, voters, roster, .. }: &Configuration) -> Vec<ListedMember> {
        let listing = |name: &String, addr: Option<&String>, seat: Option<&Seat>| {
            let addrs =
                BTreeSet::from_iter(seat.into_iter().flat_map(Seat::addrs).chain(addr.cloned()));
            ListedMember { name: name.clone(), addrs: Vec::from_iter(addrs), ..Default::default() }
        };

        let members = members.iter().map(|(id, member)| ListedMember {
            is_voter: voters.contains(id),
            ..listing(&member.name, Some(&member.peer_addr), roster.seat_of(*id))
        });
        let reservations = roster.reservations().map(|seat| ListedMember {
            is_reservation: true,
            ..listing(&seat.name, None, Some(seat))
        });
        members.chain(reservations).collect()
    }
}
