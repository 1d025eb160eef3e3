//! Encodes the discovery requests and replies of `discovery.rs`, and distinguishes them from other messages on gossip's push-pull connections.
//!
//! For compatibility with released servers, one flat protobuf message serves for requests and replies in every state. A nonzero `cluster` means that the sender is a member. A nonzero `origin` without a cluster means that the sender has restored a backup.

use bytes::Bytes;
use prost::Message;

use crate::types::{
    Acceptor, ClusterId, CopyState, HealRequest, ListedMember, LogEnd, MemberState, NodeId,
    Predecessor, RestoredCopy, SearchState, Seat, ServerInfo, ServerState, StateReply,
    StateRequest,
};

/// The prefix that distinguishes discovery messages from gossip messages on the same connections.
const PREFIX: &[u8] = b"mokv-found";
/// The longest name or address, in bytes.
const MAX_LABEL_BYTES: usize = 255;

/// The kinds of request that can arrive on a gossip push-pull connection.
#[derive(Debug)]
pub enum PushPull<'a> {
    /// The full gossip state of a peer. Unrecognized bytes also end up here, and gossip rejects them.
    Gossip(&'a [u8]),
    /// A request for the receiver's state.
    State(Box<StateRequest>),
    /// A request from a server with corrupt data to rebuild that data from the cluster.
    Heal(HealRequest),
}

/// The protobuf encoding of both discovery requests and replies. Tags 4, 8, 9, 11, 22, 23 and 25 are reserved.
#[derive(Clone, PartialEq, Eq, Message)]
struct Wire {
    #[prost(fixed64, tag = "1")]
    node: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    peer_addr: String,
    #[prost(fixed64, tag = "5")]
    origin: u64,
    #[prost(fixed64, tag = "6")]
    cluster: u64,
    #[prost(bool, tag = "7")]
    has_leader: bool,
    /// `hears_all_seeds` if the sender is searching for a cluster, and `seeds_lack_data` if it is a member.
    #[prost(bool, tag = "10")]
    sees_all: bool,
    #[prost(string, tag = "12")]
    rpc_addr: String,
    #[prost(message, optional, tag = "13")]
    acceptor: Option<Acceptor>,
    #[prost(message, optional, tag = "14")]
    state: Option<CopyState>,
    #[prost(bool, tag = "15")]
    is_candidate: bool,
    #[prost(bool, tag = "16")]
    consents: bool,
    #[prost(bool, tag = "17")]
    asks_seed: bool,
    #[prost(bool, tag = "18")]
    is_blank: bool,
    #[prost(fixed64, repeated, tag = "19")]
    replaces: Vec<u64>,
    #[prost(bool, tag = "20")]
    has_namesake: bool,
    #[prost(message, optional, tag = "21")]
    forces: Option<Predecessor>,
    #[prost(string, repeated, tag = "24")]
    list: Vec<String>,
    #[prost(fixed64, tag = "26")]
    etcd_id: u64,
    #[prost(message, repeated, tag = "27")]
    members: Vec<ListedMember>,
    #[prost(message, optional, boxed, tag = "28")]
    seat: Option<Box<Seat>>,
    #[prost(string, optional, tag = "29")]
    former_addr: Option<String>,
    #[prost(bool, tag = "30")]
    has_removed_asker: bool,
    #[prost(string, tag = "31")]
    cluster_name: String,
    #[prost(string, repeated, tag = "32")]
    seeds: Vec<String>,
    #[prost(bool, tag = "33")]
    is_non_voter: bool,
    // Do not reuse tag 34: older releases send it, and this release still responds to their requests.
    #[prost(fixed64, repeated, tag = "35")]
    surviving: Vec<u64>,
    #[prost(message, optional, tag = "36")]
    log_end: Option<LogEnd>,
    #[prost(bool, tag = "37")]
    bootstraps_alone: bool,
}

impl PushPull<'_> {
    /// Decodes a request.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> PushPull<'_> {
        if let Some(request) = HealRequest::from_bytes(bytes) {
            PushPull::Heal(request)
        } else if let Some(request) = StateRequest::from_bytes(bytes) {
            PushPull::State(request.into())
        } else {
            PushPull::Gossip(bytes)
        }
    }
}

impl StateRequest {
    /// Returns whether the body of a push-pull is a discovery message. Unlike gossip, these may be exchanged between different clusters.
    #[must_use]
    pub fn is_in(bytes: &[u8]) -> bool {
        bytes.starts_with(PREFIX)
    }

    /// Encodes the request as the body of a push-pull.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        let StateRequest { from, asks_seed, former_addr } = self;
        Wire { asks_seed, former_addr, ..Wire::of(from) }.to_bytes()
    }

    /// Decodes the body of a push-pull. Returns `None` if it is anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<StateRequest> {
        let mut wire = Wire::from_bytes(bytes)?;
        Some(StateRequest {
            asks_seed: wire.asks_seed,
            former_addr: wire.former_addr.take(),
            from: wire.into_sender()?,
        })
    }
}

impl StateReply {
    /// Encodes the reply as the body of a push-pull.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        let sender = Wire::of(self.from);
        let wire = Wire {
            consents: self.consents,
            has_namesake: self.has_namesake,
            forces: self.forced_from.or(sender.forces),
            etcd_id: self.reserved_id.unwrap_or(sender.etcd_id),
            has_removed_asker: self.has_removed_requester,
            ..sender
        };
        wire.to_bytes()
    }

    /// Decodes the body of a push-pull. Returns `None` if it is anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<StateReply> {
        let mut wire = Wire::from_bytes(bytes)?;
        let reserves = wire.cluster != 0 && wire.etcd_id != 0;
        Some(StateReply {
            consents: wire.consents,
            has_namesake: wire.has_namesake,
            // The wire field has two uses. A log of another cluster is the reply's `forced_from`. A log of the sender's own cluster stays in the message, and becomes the sender's `forcing`.
            forced_from: wire.forces.take_if(|log| log.cluster != wire.cluster),
            reserved_id: reserves.then_some(wire.etcd_id),
            has_removed_requester: wire.has_removed_asker,
            from: wire.into_sender()?,
        })
    }
}

impl Wire {
    fn to_bytes(&self) -> Bytes {
        [PREFIX, &self.encode_to_vec()].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Wire> {
        Wire::decode(bytes.strip_prefix(PREFIX)?).ok().filter(Wire::is_valid)
    }

    fn is_valid(&self) -> bool {
        let mut labels = [&self.name, &self.peer_addr, &self.cluster_name]
            .into_iter()
            .chain(&self.former_addr)
            .chain(&self.seeds);
        self.node != 0
            && labels.all(|label| label.len() <= MAX_LABEL_BYTES)
            && self.acceptor.as_ref().is_none_or(Acceptor::is_valid)
            && self.seat.as_ref().is_none_or(|seat| seat.is_of_founder(self.node))
    }

    fn of(ServerInfo { id, name, peer_addr, rpc_addr, cluster_name, state }: ServerInfo) -> Wire {
        let sender =
            Wire { node: id.0, name, peer_addr, rpc_addr, cluster_name, ..Wire::default() };
        match state {
            ServerState::Searching(search) => {
                let copy = search.copy.unwrap_or_default();
                Wire {
                    acceptor: search.acceptor,
                    is_candidate: search.is_candidate,
                    sees_all: search.hears_all_seeds,
                    surviving: search.surviving.iter().map(|cluster| cluster.0).collect(),
                    seeds: search.seeds,
                    is_non_voter: search.is_non_voter,
                    bootstraps_alone: search.bootstraps_alone,
                    origin: copy.origin,
                    state: copy.state,
                    list: copy.list,
                    etcd_id: copy.etcd_id.unwrap_or(0),
                    seat: copy.seat,
                    ..sender
                }
            }
            ServerState::Unfrozen(etcd_id) => Wire { etcd_id, ..sender },
            ServerState::Member(member) => Wire {
                cluster: member.cluster.0,
                origin: member.origin,
                has_leader: member.has_leader,
                is_blank: member.is_blank,
                sees_all: member.seeds_lack_data,
                replaces: member.replaces.iter().map(|cluster| cluster.0).collect(),
                forces: member.forcing,
                members: member.members,
                log_end: member.log_end,
                ..sender
            },
        }
    }

    /// Decodes the sender's description. Returns `None` if the sender takes part in bootstrap ballots, but its name or addresses would not fit in a configuration.
    fn into_sender(self) -> Option<ServerInfo> {
        let state = if self.cluster != 0 {
            ServerState::Member(MemberState {
                cluster: ClusterId(self.cluster),
                origin: self.origin,
                has_leader: self.has_leader,
                is_blank: self.is_blank,
                seeds_lack_data: self.sees_all,
                replaces: self.replaces.into_iter().map(ClusterId).collect(),
                forcing: self.forces,
                members: self.members,
                log_end: self.log_end,
            })
        } else if self.origin == 0 && self.etcd_id != 0 {
            ServerState::Unfrozen(self.etcd_id)
        } else {
            let copy = RestoredCopy {
                origin: self.origin,
                state: self.state,
                list: self.list,
                etcd_id: (self.etcd_id != 0).then_some(self.etcd_id),
                seat: self.seat,
            };
            ServerState::Searching(SearchState {
                copy: (self.origin != 0).then_some(copy),
                acceptor: self.acceptor,
                is_candidate: self.is_candidate,
                hears_all_seeds: self.sees_all,
                surviving: self.surviving.into_iter().map(ClusterId).collect(),
                seeds: self.seeds,
                is_non_voter: self.is_non_voter,
                bootstraps_alone: self.bootstraps_alone,
            })
        };

        let Wire { node, name, peer_addr, rpc_addr, cluster_name, .. } = self;
        let sender =
            ServerInfo { id: NodeId(node), name, peer_addr, rpc_addr, cluster_name, state };
        (sender.acceptor().is_none() || sender.to_member().is_within_limits()).then_some(sender)
    }
}
