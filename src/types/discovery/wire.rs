//! Encodes the requests and replies with which servers discover each other's clusters
//! (`discovery/mod.rs`). They share gossip's request-response (*push-pull*) connections with other
//! messages, so they begin with a prefix.
//!
//! For compatibility with released servers, one flat protobuf message serves for requests and
//! replies in every state. A nonzero `cluster` means that the sender is a member. A nonzero
//! `origin` (the hash of a backup) without a cluster means that the sender has restored that
//! backup. If only `etcd_id` is nonzero, the sender replaces an etcd member that missed the write
//! freeze of a migration. The fields are documented on the types that they are decoded into.

use bytes::Bytes;
use prost::Message;

use crate::types::{
    AcceptorState, ClusterId, DiscoveredMember, DiscoveryReply, DiscoveryRequest, HealRequest,
    JoinedState, LifecycleState, LogEnd, MemberEntry, NodeId, PredecessorLog, RestoredCopy,
    RestoredState, SearchingState, ServerDescription,
};

/// The prefix that distinguishes discovery messages from gossip messages on the same connections.
const PREFIX: &[u8] = b"mokv-found";
/// The longest name or address, in bytes.
const MAX_LABEL_BYTES: usize = 255;

/// The kinds of request that can arrive on a gossip push-pull connection.
#[derive(Debug)]
pub enum PushPullRequest<'a> {
    /// The full gossip state of a peer. Unrecognized bytes also end up here, and gossip rejects
    /// them.
    Gossip(&'a [u8]),
    /// A request for the receiver's state.
    State(Box<DiscoveryRequest>),
    /// A request from a server with corrupt data to rebuild that data from the cluster.
    Heal(HealRequest),
}

/// The protobuf encoding of both discovery requests and replies. Tags 4, 8, 9, 11, 22, 23 and 25
/// are reserved.
#[derive(Clone, PartialEq, Eq, Message)]
struct DiscoveryWireMessage {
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
    /// One wire field for two flags about the sender's seeds, the servers that it is configured to
    /// contact. From a server without a cluster, it means that all seeds respond
    /// (`reaches_all_seeds`). From a member, it also means that none of them has data of the
    /// member's cluster (`seeds_lack_data`).
    #[prost(bool, tag = "10")]
    all_seeds_confirmed: bool,
    #[prost(string, tag = "12")]
    rpc_addr: String,
    #[prost(message, optional, tag = "13")]
    acceptor: Option<AcceptorState>,
    #[prost(message, optional, tag = "14")]
    state: Option<RestoredState>,
    #[prost(bool, tag = "15")]
    is_candidate: bool,
    #[prost(bool, tag = "16")]
    joins_ballots: bool,
    #[prost(bool, tag = "17")]
    is_to_seed: bool,
    #[prost(bool, tag = "18")]
    is_blank: bool,
    #[prost(fixed64, repeated, tag = "19")]
    replaces: Vec<u64>,
    #[prost(bool, tag = "20")]
    has_duplicate_name: bool,
    #[prost(message, optional, tag = "21")]
    forced_log: Option<PredecessorLog>,
    #[prost(string, repeated, tag = "24")]
    member_names: Vec<String>,
    #[prost(fixed64, tag = "26")]
    etcd_id: u64,
    #[prost(message, repeated, tag = "27")]
    members: Vec<DiscoveredMember>,
    #[prost(message, optional, boxed, tag = "28")]
    member_entry: Option<Box<MemberEntry>>,
    #[prost(string, optional, tag = "29")]
    former_addr: Option<String>,
    #[prost(bool, tag = "30")]
    has_removed_requester: bool,
    #[prost(string, tag = "31")]
    cluster_name: String,
    #[prost(string, repeated, tag = "32")]
    seeds: Vec<String>,
    #[prost(bool, tag = "33")]
    is_non_voter: bool,
    // Protobuf tag 34 is skipped and must not be reused: older releases send it in their discovery
    // requests, which this release still answers and would misread.
    #[prost(fixed64, repeated, tag = "35")]
    seed_clusters: Vec<u64>,
    #[prost(message, optional, tag = "36")]
    log_end: Option<LogEnd>,
    #[prost(bool, tag = "37")]
    bootstraps_alone: bool,
}

impl PushPullRequest<'_> {
    /// Decodes a request.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> PushPullRequest<'_> {
        if let Some(request) = HealRequest::from_bytes(bytes) {
            PushPullRequest::Heal(request)
        } else if let Some(request) = DiscoveryRequest::from_bytes(bytes) {
            PushPullRequest::State(request.into())
        } else {
            PushPullRequest::Gossip(bytes)
        }
    }
}

impl DiscoveryRequest {
    /// Returns whether the body of a push-pull is a discovery message. Unlike gossip, these may be
    /// exchanged between different clusters.
    #[must_use]
    pub fn is_encoded_in(bytes: &[u8]) -> bool {
        bytes.starts_with(PREFIX)
    }

    /// Encodes the request as the body of a push-pull.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        let DiscoveryRequest { from, is_to_seed, former_addr } = self;
        DiscoveryWireMessage { is_to_seed, former_addr, ..DiscoveryWireMessage::from_sender(from) }
            .to_bytes()
    }

    /// Decodes the body of a push-pull. Returns `None` if it is anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<DiscoveryRequest> {
        let mut wire = DiscoveryWireMessage::from_bytes(bytes)?;
        Some(DiscoveryRequest {
            is_to_seed: wire.is_to_seed,
            former_addr: wire.former_addr.take(),
            from: wire.into_sender()?,
        })
    }
}

impl DiscoveryReply {
    /// Encodes the reply as the body of a push-pull.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        let sender = DiscoveryWireMessage::from_sender(self.from);
        let wire = DiscoveryWireMessage {
            joins_ballots: self.joins_ballots,
            has_duplicate_name: self.has_duplicate_name,
            forced_log: self.forced_from.or(sender.forced_log),
            etcd_id: self.reserved_id.unwrap_or(sender.etcd_id),
            has_removed_requester: self.has_removed_requester,
            ..sender
        };
        wire.to_bytes()
    }

    /// Decodes the body of a push-pull. Returns `None` if it is anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<DiscoveryReply> {
        let mut wire = DiscoveryWireMessage::from_bytes(bytes)?;
        let has_reserved_id = wire.cluster != 0 && wire.etcd_id != 0;
        Some(DiscoveryReply {
            joins_ballots: wire.joins_ballots,
            has_duplicate_name: wire.has_duplicate_name,
            // The wire field `forced_log` names the log from which `force-new-cluster` starts, and
            // has two meanings. If that log is of another cluster, the sender's cluster has
            // replaced that one: this is `forced_from`. If it is of the sender's own cluster, the
            // sender is only about to force a new cluster: `into_sender` decodes that as `forcing`.
            forced_from: wire.forced_log.take_if(|log| log.cluster != wire.cluster),
            reserved_id: has_reserved_id.then_some(wire.etcd_id),
            has_removed_requester: wire.has_removed_requester,
            from: wire.into_sender()?,
        })
    }
}

impl DiscoveryWireMessage {
    fn to_bytes(&self) -> Bytes {
        [PREFIX, &self.encode_to_vec()].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> Option<DiscoveryWireMessage> {
        DiscoveryWireMessage::decode(bytes.strip_prefix(PREFIX)?)
            .ok()
            .filter(DiscoveryWireMessage::is_valid)
    }

    fn is_valid(&self) -> bool {
        let mut labels = [&self.name, &self.peer_addr, &self.cluster_name]
            .into_iter()
            .chain(&self.former_addr)
            .chain(&self.seeds);
        self.node != 0
            && labels.all(|label| label.len() <= MAX_LABEL_BYTES)
            && self.acceptor.as_ref().is_none_or(AcceptorState::is_valid)
            && self.member_entry.as_ref().is_none_or(|entry| entry.is_for_initial_member(self.node))
    }

    fn from_sender(
        ServerDescription { id, name, peer_addr, rpc_addr, cluster_name, state }: ServerDescription,
    ) -> DiscoveryWireMessage {
        let sender = DiscoveryWireMessage {
            node: id.0,
            name,
            peer_addr,
            rpc_addr,
            cluster_name,
            ..DiscoveryWireMessage::default()
        };
        match state {
            LifecycleState::Searching(search) => {
                let copy = search.copy.unwrap_or_default();
                DiscoveryWireMessage {
                    acceptor: search.acceptor,
                    is_candidate: search.is_candidate,
                    all_seeds_confirmed: search.reaches_all_seeds,
                    seed_clusters: search.seed_clusters.iter().map(|cluster| cluster.0).collect(),
                    seeds: search.seeds,
                    is_non_voter: search.is_non_voter,
                    bootstraps_alone: search.bootstraps_alone,
                    origin: copy.origin,
                    state: copy.state,
                    member_names: copy.member_names,
                    etcd_id: copy.etcd_id.unwrap_or(0),
                    member_entry: copy.member_entry,
                    ..sender
                }
            }
            LifecycleState::MissedFreeze(etcd_id) => DiscoveryWireMessage { etcd_id, ..sender },
            LifecycleState::Member(member) => DiscoveryWireMessage {
                cluster: member.cluster.0,
                origin: member.origin,
                has_leader: member.has_leader,
                is_blank: member.is_blank,
                all_seeds_confirmed: member.seeds_lack_data,
                replaces: member.replaces.iter().map(|cluster| cluster.0).collect(),
                forced_log: member.forcing,
                members: member.members,
                log_end: member.log_end,
                ..sender
            },
        }
    }

    /// Decodes the sender's description. Returns `None` if the sender takes part in bootstrap
    /// ballots, but its name or addresses would not fit in a configuration.
    fn into_sender(self) -> Option<ServerDescription> {
        let state = if self.cluster != 0 {
            LifecycleState::Member(JoinedState {
                cluster: ClusterId(self.cluster),
                origin: self.origin,
                has_leader: self.has_leader,
                is_blank: self.is_blank,
                seeds_lack_data: self.all_seeds_confirmed,
                replaces: self.replaces.into_iter().map(ClusterId).collect(),
                forcing: self.forced_log,
                members: self.members,
                log_end: self.log_end,
            })
        } else if self.origin == 0 && self.etcd_id != 0 {
            LifecycleState::MissedFreeze(self.etcd_id)
        } else {
            let copy = RestoredCopy {
                origin: self.origin,
                state: self.state,
                member_names: self.member_names,
                etcd_id: (self.etcd_id != 0).then_some(self.etcd_id),
                member_entry: self.member_entry,
            };
            LifecycleState::Searching(SearchingState {
                copy: (self.origin != 0).then_some(copy),
                acceptor: self.acceptor,
                is_candidate: self.is_candidate,
                reaches_all_seeds: self.all_seeds_confirmed,
                seed_clusters: self.seed_clusters.into_iter().map(ClusterId).collect(),
                seeds: self.seeds,
                is_non_voter: self.is_non_voter,
                bootstraps_alone: self.bootstraps_alone,
            })
        };

        let DiscoveryWireMessage { node, name, peer_addr, rpc_addr, cluster_name, .. } = self;
        let sender =
            ServerDescription { id: NodeId(node), name, peer_addr, rpc_addr, cluster_name, state };
        (sender.acceptor().is_none() || sender.to_member().is_within_limits()).then_some(sender)
    }
}
