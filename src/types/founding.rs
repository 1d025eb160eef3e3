//! Defines the messages and the durable state with which servers agree on a new cluster.
//! `replica/membership/founding.rs` explains their use.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::{Configuration, Member, Predecessor, Seat};

/// Tells these messages from the gossip that shares their connections. Servers before release 0.3.0
/// close the connection.
const PREFIX: &[u8] = b"mokv-found";

/// One attempt to choose a first entry. The default precedes all attempts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Ballot {
    /// The number of the attempt, from 1 on.
    #[prost(uint32, tag = "1")]
    pub round: u32,
    /// The candidate.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
}

/// A proposed cluster. Field numbers are a format on disk.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FirstEntry {
    /// The cluster's id. No other first entry has the same.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// Its encoded [`Configuration`].
    #[prost(bytes = "bytes", tag = "2")]
    pub configuration: Bytes,
    /// The hash of the backup that its data comes from, or 0 if it begins empty.
    #[prost(fixed64, tag = "3")]
    pub origin: u64,
    /// The state of the restored copy that it begins with.
    #[prost(message, optional, tag = "4")]
    pub state: Option<CopyState>,
}

/// The state of a restored store. Copies of one backup differ if they keep different amounts of history.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CopyState {
    /// The hash of the revision, keys, history, leases and users.
    #[prost(fixed64, tag = "1")]
    pub hash: u64,
    /// The first revision that can be read.
    #[prost(uint64, tag = "2")]
    pub compacted: u64,
    /// The format of the store.
    #[prost(uint32, tag = "3")]
    pub format: u32,
}

/// The durable state of a server in the ballots. Field numbers are a format on disk.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Acceptor {
    /// The server accepts nothing in an earlier ballot.
    #[prost(message, required, tag = "1")]
    pub promised: Ballot,
    /// The last ballot in which it has accepted an entry.
    #[prost(message, required, tag = "2")]
    pub accepted: Ballot,
    /// That entry.
    #[prost(message, optional, tag = "3")]
    pub entry: Option<FirstEntry>,
}

/// The state of a server, as a question or as the answer to one. Earlier releases also use the fields 4, 8, 9,
/// 11, 22, 23 and 25.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Standing {
    /// The server.
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    /// Its name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Its `host:port` for peers.
    #[prost(string, tag = "3")]
    pub peer_addr: String,
    /// The hash of the backup that its data comes from, or 0.
    #[prost(fixed64, tag = "5")]
    pub origin: u64,
    /// Its cluster, or 0.
    #[prost(fixed64, tag = "6")]
    pub cluster: u64,
    /// That cluster has a leader.
    #[prost(bool, tag = "7")]
    pub has_leader: bool,
    /// All its seeds answer it. Those of a member also lack the data of its cluster.
    #[prost(bool, tag = "10")]
    pub sees_all: bool,
    /// Its `host:port` for clients.
    #[prost(string, tag = "12")]
    pub rpc_addr: String,
    /// Its state in the ballots. A member has none, and neither has a server of release 0.3.0.
    #[prost(message, optional, tag = "13")]
    pub acceptor: Option<Acceptor>,
    /// The state of its restored copy, once that is hashed.
    #[prost(message, optional, tag = "14")]
    pub state: Option<CopyState>,
    /// Enough servers answer it for a ballot.
    #[prost(bool, tag = "15")]
    pub is_candidate: bool,
    /// In an answer: it takes part in the ballots of the asker.
    #[prost(bool, tag = "16")]
    pub consents: bool,
    /// In a question: the receiver is one of its seeds.
    #[prost(bool, tag = "17")]
    pub asks_seed: bool,
    /// It has a cluster, but no entry, snapshot or vote.
    #[prost(bool, tag = "18")]
    pub is_blank: bool,
    /// The clusters from which its cluster was forced.
    #[prost(fixed64, repeated, tag = "19")]
    pub replaces: Vec<u64>,
    /// In an answer: its cluster has another server with the name of the asker.
    #[prost(bool, tag = "20")]
    pub has_namesake: bool,
    /// The log from which it is about to force a cluster. In an answer, also the log of the asker's cluster from
    /// which its own was forced.
    #[prost(message, optional, tag = "21")]
    pub forces: Option<Predecessor>,
    /// The names of the members that it was restored for, if it has a list.
    #[prost(string, repeated, tag = "24")]
    pub list: Vec<String>,
    /// The member id of the etcd that it replaces in a move, or 0. A member with a leader answers with the asker's,
    /// if its cluster reserves that seat.
    #[prost(fixed64, tag = "26")]
    pub etcd_id: u64,
    /// The members and reservations of its cluster. Release 0.5.0 and earlier ones state none.
    #[prost(message, repeated, tag = "27")]
    pub members: Vec<ListedMember>,
    /// The seat of a restored founder whose listed URLs differ from those of its settings.
    #[prost(message, optional, boxed, tag = "28")]
    pub seat: Option<Box<Seat>>,
    /// In a question of a displaced member: the address that its log has for it.
    #[prost(string, optional, tag = "29")]
    pub former_addr: Option<String>,
    /// In the answer to that question: the asker's cluster has removed it.
    #[prost(bool, tag = "30")]
    pub has_removed_asker: bool,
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
}

impl ListedMember {
    /// Returns the members and reservations of a configuration.
    #[must_use]
    pub fn all(Configuration { members, voters, roster, .. }: &Configuration) -> Vec<ListedMember> {
        let listing = |name: &String, addr: Option<&String>, seat: Option<&Seat>, is_voter| {
            let addrs =
                BTreeSet::from_iter(seat.into_iter().flat_map(Seat::addrs).chain(addr.cloned()));
            ListedMember { name: name.clone(), addrs: Vec::from_iter(addrs), is_voter }
        };
        let members = members.iter().map(|(id, it)| {
            listing(&it.name, Some(&it.peer_addr), roster.seat_of(*id), voters.contains(id))
        });
        members
            .chain(roster.reservations().map(|it| listing(&it.name, None, Some(it), false)))
            .collect()
    }
}

impl FirstEntry {
    /// Returns the configuration.
    ///
    /// # Panics
    /// When the entry is part of no [valid](Acceptor::is_valid) state.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration::decode(self.configuration.clone()).expect("it was checked")
    }
}

impl Acceptor {
    /// Returns the encoding for the disk.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes the result of [`Acceptor::to_bytes`], if it is valid.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Acceptor> {
        Acceptor::decode(bytes).ok().filter(Acceptor::is_valid)
    }

    /// Returns whether a correct server can have this state.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_sound = |entry: &FirstEntry| {
            let has_only_voters = |it: Configuration| {
                it.voters.iter().eq(it.members.keys()) && !it.voters.is_empty() && !it.is_joint()
            };
            entry.cluster != 0
                && (entry.origin != 0) == entry.state.is_some()
                && Configuration::decode(entry.configuration.clone()).is_ok_and(has_only_voters)
        };
        self.accepted <= self.promised
            && self.promised.round < u32::MAX
            && self.entry.as_ref().map_or(self.accepted == Ballot::default(), is_sound)
    }
}

impl Standing {
    /// Encodes the message as the body of a push-pull.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        [PREFIX, &self.encode_to_vec()].concat().into()
    }

    /// Returns whether a push-pull has such a message. Servers of any two clusters may exchange it.
    #[must_use]
    pub fn is_in(bytes: &[u8]) -> bool {
        bytes.starts_with(PREFIX)
    }

    /// Returns whether this answer invites the member of etcd with this id into its cluster.
    #[must_use]
    pub fn reserves(&self, etcd_id: u64) -> bool {
        self.cluster != 0 && etcd_id != 0 && self.etcd_id == etcd_id
    }

    /// Returns whether it has more of `cluster` than the id, or is about to.
    #[must_use]
    pub fn has_data_of(&self, cluster: u64) -> bool {
        self.cluster == cluster && (!self.is_blank || self.has_leader)
            || self.entry().is_some_and(|it| it.cluster == cluster)
    }

    /// Decodes the body of a push-pull. Returns `None` if it is anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Standing> {
        let is_valid = |it: &Standing| {
            let may_found =
                |acceptor: &Acceptor| acceptor.is_valid() && it.member().is_within_limits();
            it.node != 0
                && it.name.len().max(it.peer_addr.len()) <= 255
                && it.former_addr.as_ref().is_none_or(|addr| addr.len() <= 255)
                && it.acceptor.as_ref().is_none_or(may_found)
                && it.seat.as_ref().is_none_or(|seat| seat.is_of_founder(it.node))
        };
        Standing::decode(bytes.strip_prefix(PREFIX)?).ok().filter(is_valid)
    }

    /// Returns the name and the addresses of the server.
    #[must_use]
    pub fn member(&self) -> Member {
        let Standing { name, peer_addr, rpc_addr, .. } = self;
        Member { name: name.clone(), peer_addr: peer_addr.clone(), rpc_addr: rpc_addr.clone() }
    }

    /// Returns the first entry that the server has accepted last.
    #[must_use]
    pub fn entry(&self) -> Option<&FirstEntry> {
        self.acceptor.as_ref()?.entry.as_ref()
    }

    /// Returns whether the server has a restored copy, and no cluster yet.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.cluster == 0 && self.origin != 0
    }
}
