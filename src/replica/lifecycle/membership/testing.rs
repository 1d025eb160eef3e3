//! Builds the state responses of other servers, for the membership tests.

use crate::gossip::{Config, Gossip, GossipIdentity};
use crate::types::{
    AcceptorState, ClusterId, ClusterMember, Configuration, DiscoveryReply, JoinedState,
    LifecycleState, NodeId, RestoredCopy, RestoredState, SearchingState, ServerDescription,
};

pub(super) fn addr(id: u64) -> String {
    format!("10.0.0.{id}:8401")
}

fn server(id: u64) -> ServerDescription {
    let member = ClusterMember { name: format!("n{id}"), peer_addr: addr(id), rpc_addr: addr(id) };
    ServerDescription::new(NodeId(id), member)
}

pub(super) fn gossip(id: u64) -> Gossip {
    let identity = GossipIdentity {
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
pub(super) fn empty(id: u64) -> DiscoveryReply {
    let reply = DiscoveryReply { joins_ballots: true, ..server(id).into() };
    reply.with_search(|search| search.acceptor = Some(AcceptorState::default()))
}

pub(super) fn restored(id: u64, origin: u64) -> DiscoveryReply {
    let copy =
        RestoredCopy { origin, state: Some(RestoredState::default()), ..RestoredCopy::default() };
    empty(id).with_search(|search| search.copy = Some(copy))
}

/// Returns the response of a member that has a leader, and sends an empty member list.
pub(super) fn member(id: u64, cluster: u64) -> DiscoveryReply {
    let state = JoinedState::new(ClusterId(cluster), &Configuration::default());
    server(id).in_state(LifecycleState::Member(JoinedState { has_leader: true, ..state })).into()
}

impl DiscoveryReply {
    pub(super) fn with_sender(
        mut self,
        change: impl FnOnce(&mut ServerDescription),
    ) -> DiscoveryReply {
        change(&mut self.from);
        self
    }

    pub(super) fn with_search(
        mut self,
        change: impl FnOnce(&mut SearchingState),
    ) -> DiscoveryReply {
        let LifecycleState::Searching(search) = &mut self.from.state else { panic!("it searches") };
        change(search);
        self
    }

    pub(super) fn with_member(mut self, change: impl FnOnce(&mut JoinedState)) -> DiscoveryReply {
        let LifecycleState::Member(member) = &mut self.from.state else { panic!("it is a member") };
        change(member);
        self
    }
}
