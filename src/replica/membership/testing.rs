//! Builds the state responses of other servers, for the membership tests.

use crate::gossip::{Config, Gossip, Identity};
use crate::types::{
    Acceptor, ClusterId, Configuration, CopyState, Member, MemberState, NodeId, RestoredCopy,
    SearchState, ServerInfo, ServerState, StateReply,
};

pub(super) fn addr(id: u64) -> String {
    format!("10.0.0.{id}:8401")
}

fn server(id: u64) -> ServerInfo {
    let member = Member { name: format!("n{id}"), peer_addr: addr(id), rpc_addr: addr(id) };
    ServerInfo::new(NodeId(id), member)
}

pub(super) fn gossip(id: u64) -> Gossip {
    let identity = Identity {
        id: NodeId(id),
        name: format!("n{id}"),
        cluster: None,
        addr: addr(id).parse().expect("it is an address"),
        peer_addr: addr(id),
        rpc_addr: addr(id),
        incarnation: 1,
    };
    Gossip::new(Config::lan(identity, id), 0)
}

/// Returns the response of an empty server that consents to any bootstrap ballot.
pub(super) fn empty(id: u64) -> StateReply {
    let reply = StateReply { consents: true, ..server(id).into() };
    reply.with_search(|search| search.acceptor = Some(Acceptor::default()))
}

pub(super) fn restored(id: u64, origin: u64) -> StateReply {
    let copy =
        RestoredCopy { origin, state: Some(CopyState::default()), ..RestoredCopy::default() };
    empty(id).with_search(|search| search.copy = Some(copy))
}

/// Returns the response of a member that has a leader, and sends an empty member list.
pub(super) fn member(id: u64, cluster: u64) -> StateReply {
    let state = MemberState::new(ClusterId(cluster), &Configuration::default());
    server(id).in_state(ServerState::Member(MemberState { has_leader: true, ..state })).into()
}

impl StateReply {
    pub(super) fn with_sender(mut self, change: impl FnOnce(&mut ServerInfo)) -> StateReply {
        change(&mut self.from);
        self
    }

    pub(super) fn with_search(mut self, change: impl FnOnce(&mut SearchState)) -> StateReply {
        let ServerState::Searching(search) = &mut self.from.state else { panic!("it searches") };
        change(search);
        self
    }

    pub(super) fn with_member(mut self, change: impl FnOnce(&mut MemberState)) -> StateReply {
        let ServerState::Member(member) = &mut self.from.state else { panic!("it is a member") };
        change(member);
        self
    }
}
