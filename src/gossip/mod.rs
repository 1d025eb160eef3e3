//! Discovers members and detects failures: SWIM with Lifeguard, as a pure state machine.
//!
//! Every member keeps a table of all members. An *update* reports the state of one member (alive,
//! suspect, dead or left) together with its *incarnation*, a number that only that member raises.
//! An update with a greater incarnation overrides earlier ones. Three mechanisms keep the tables
//! correct:
//!
//! - **Detection** (`probe`, `relay`). In each period, a member pings one other, in shuffled order.
//!   If no ack arrives, it asks k others to ping the target too, in case only the direct path is
//!   broken. If there is still no ack, the target becomes a suspect.
//! - **Suspicion** (`suspicion`, `member`). Every packet to a suspect begins with the suspicion.
//!   The suspect refutes it by raising its incarnation; otherwise it is declared dead after a
//!   timeout. The timeout shrinks with each further member whose own probe fails.
//! - **Dissemination** (`dissemination`, `push_pull`). Updates are sent with probe packets and with
//!   gossip packets to a few random members, each O(log n) times. Whole tables are exchanged over a
//!   stream when a node joins, and periodically, to repair what was missed.
//!
//! ```text
//!     a          b          c          d
//!     |--ping--->x          |          |      the path from a to b is broken
//!     |--ping-req---------->|          |
//!     |--ping-req--------------------->|
//!     |          |<--ping---|          |
//!     |          |---ack--->|          |
//!     |<---------------ack--|          |      b is alive
//! ```
//!
//! The `table` module documents the state transitions of a member, and `wire` the message format.
//!
//! **A slow node does not suspect healthy members** (the purpose of Lifeguard). The local `health`
//! score lengthens the timeouts of a node whose probes keep failing. If a node is called much later
//! than its deadline, it first postpones all its deadlines, because acks may still wait unread in
//! its socket.
//!
//! **Dead members are still pinged**, one random member in each period. The ping reports that the
//! member is marked dead, so a running member can refute that. This reconnects the two sides of a
//! healed partition.
//!
//! **Messages go to the address that a member advertises**, which the driver (the calling code)
//! resolves. Only a response goes to the source address of its request.
//!
//! **Clusters stay separate.** Every message carries its sender's cluster id, and every update the
//! cluster id of its member. Nodes reject messages from other clusters. A node without a cluster
//! may gossip with any node, unless it is [hidden](Config::is_hidden).
//!
//! Deliberately missing: a clock (the caller passes a monotonic `now_ms`), randomness beyond the
//! seed, I/O (the driver executes the effects) and authentication (the network is trusted, as for
//! Raft). Gossip only gives hints about which members are reachable; only the Raft leader changes
//! the configuration.
//!
//! Sources: Das, Gupta, Motivala, "SWIM" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard" (2017,
//! arXiv 1707.00788).

mod config;
mod dissemination;
mod effect;
mod health;
mod limits;
mod member;
mod merge;
mod message;
mod node;
mod periodic;
mod probe;
mod push_pull;
#[cfg(test)]
mod random;
mod relay;
mod round_trips;
#[cfg(test)]
mod scripts;
mod suspicion;
mod table;
#[cfg(test)]
mod testing;
mod unacked_pings;
mod wire;

pub use config::{Config, GossipIdentity};
pub use effect::GossipEffect;
pub use limits::MAX_PUSH_PULL_BYTES;
pub use member::{GossipMember, GossipState};
pub use message::PacketError;
pub use node::{Gossip, GossipCounters};
pub use unacked_pings::UnackedPings;

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::message::PacketBody;
    use super::testing::{addr, addr_text, identity};
    use super::*;
    use crate::types::{ClusterId, NodeId};

    fn node(id: u64) -> Gossip {
        Gossip::new(Config::lan(identity(id), id), 0)
    }

    /// Returns two nodes that have each other in their member tables, with the clock at 100 ms.
    fn pair() -> (Gossip, Gossip) {
        let mut one = node(1);
        let mut two = node(2);
        two.join(&[addr_text(1)], 100);
        let Some(GossipEffect::PushPull { to, bytes }) = two.poll() else {
            panic!("it asks the seed")
        };
        assert_eq!(to, addr_text(1));
        let reply = one.handle_push_pull_request(&bytes, 100).expect("it answers");
        assert_eq!(two.handle_push_pull_reply(&reply, 100), Ok((NodeId(1), None)));
        (drained(one), drained(two))
    }

    /// Returns two processes with the identity of node 1. The second one started later, at another
    /// address.
    fn duplicates() -> (Gossip, Gossip) {
        let first = node(1);
        let mut copy = identity(1);
        copy.addr = addr(9);
        copy.incarnation += 1;
        (first, Gossip::new(Config::lan(copy, 9), 0))
    }

    fn exchange(from: &mut Gossip, to: &mut Gossip) -> Result<Option<ClusterId>, PacketError> {
        let (_, request) = next_push_pull_request(from);
        let reply = to.handle_push_pull_request(&request, 0).expect("it answers");
        from.handle_push_pull_reply(&reply, 0).map(|(_, cluster)| cluster)
    }

    /// Returns the next push-pull request of a node, and its destination.
    fn next_push_pull_request(gossip: &mut Gossip) -> (String, Bytes) {
        let question = std::iter::from_fn(|| gossip.poll()).find_map(|effect| match effect {
            GossipEffect::PushPull { to, bytes } => Some((to, bytes)),
            GossipEffect::Changed(_) | GossipEffect::SendPacket { .. } => None,
        });
        question.expect("it asks")
    }

    #[test]
    fn the_later_of_two_processes_with_one_identity_gets_an_error() {
        let (mut first, mut second) = duplicates();
        first = drained(first);
        second = drained(second);
        second.join(&[addr_text(1)], 0);
        let result = exchange(&mut second, &mut first);
        assert_eq!(result, Err(PacketError::Duplicate { at: addr_text(1) }));
        first.join(&[addr_text(8)], 0);
        let Some(GossipEffect::PushPull { bytes, .. }) = first.poll() else { panic!("it asks") };
        let reply = first.handle_push_pull_request(&bytes, 0).unwrap();
        let itself = first.handle_push_pull_reply(&reply, 0);
        assert_eq!(itself, Ok((NodeId(1), None)), "a node that dialled itself is no duplicate");
    }

    #[test]
    fn a_node_that_learns_of_a_duplicate_contacts_it() {
        let (first, second) = duplicates();
        let mut first = drained(first);
        let mut second = drained(second);
        let mut other = drained(node(2));
        second.join(&[addr_text(2)], 0);
        assert_eq!(exchange(&mut second, &mut other), Ok(None));
        first.join(&[addr_text(2)], 0);
        assert_eq!(exchange(&mut first, &mut other), Ok(None));
        let (to, request) = next_push_pull_request(&mut first);
        assert_eq!(to, addr_text(9), "it asks where its identity is used");
        second.handle_push_pull_request(&request, 0).expect("a request alone proves nothing");
        let result = exchange(&mut second, &mut first);
        assert_eq!(result, Err(PacketError::Duplicate { at: addr_text(1) }));
    }

    #[test]
    fn the_old_address_is_notified_at_once_when_a_member_moves() {
        let moved = GossipIdentity { peer_addr: addr_text(9), ..duplicates().1.config.identity };
        let (mut first, mut other) = pair();
        let mut copy = drained(Gossip::new(Config::lan(moved, 9), 0));
        copy.join(&[addr_text(2)], 100);
        other
            .handle_push_pull_request(&next_push_pull_request(&mut copy).1, 100)
            .expect("it answers");
        let notice = std::iter::from_fn(|| other.poll()).find_map(|effect| match effect {
            GossipEffect::SendPacket { to, bytes } if to == identity(1).peer_addr => Some(bytes),
            _ => None,
        });
        first
            .handle_packet(&addr_text(2), &notice.expect("it tells the old address"), 100)
            .expect("it is sound");
        assert_eq!(next_push_pull_request(&mut first).0, addr_text(9));
    }

    #[test]
    fn a_hidden_node_meets_only_nodes_that_have_a_cluster() {
        let mut hidden = Gossip::new(Config { is_hidden: true, ..Config::lan(identity(1), 1) }, 0);
        let mut other = node(2);
        hidden.join(&[addr_text(2)], 0);
        assert_eq!(exchange(&mut hidden, &mut other), Ok(None));
        other.join(&[addr_text(1)], 0);
        let (_, request) = next_push_pull_request(&mut other);
        assert_eq!(hidden.handle_push_pull_request(&request, 0), Err(PacketError::Hidden));
        assert!(hidden.is_alone() && other.is_alone());

        other.set_cluster(ClusterId(7));
        hidden.join(&[addr_text(2)], 0);
        assert_eq!(exchange(&mut hidden, &mut other), Ok(Some(ClusterId(7))));
        hidden.set_cluster(ClusterId(7));
        let mut joiner = node(3);
        joiner.join(&[addr_text(1)], 0);
        assert_eq!(exchange(&mut joiner, &mut hidden), Ok(Some(ClusterId(7))));
    }

    fn drained(mut gossip: Gossip) -> Gossip {
        while gossip.poll().is_some() {}
        gossip
    }

    fn ping(from: &Gossip, target: NodeId) -> Bytes {
        wire::GossipEncoder::packet(from.as_sender(), PacketBody::Ping { seq: 1, target }, 1400)
            .finish()
    }

    #[test]
    fn a_node_that_has_joined_is_not_alone() {
        assert!(node(1).is_alone());
        let (one, two) = pair();
        assert!(!one.is_alone() && !two.is_alone());
    }

    #[test]
    fn an_ack_goes_to_the_source_address_of_the_ping() {
        let (mut one, two) = pair();
        assert_eq!(one.handle_packet(&addr_text(77), &ping(&two, NodeId(1)), 100), Ok(()));
        let Some(GossipEffect::SendPacket { to, bytes }) = one.poll() else { panic!("it answers") };
        assert_eq!(to, addr_text(77));
        let packet = wire::decode_packet(&bytes).expect("its own packet");
        assert_eq!(packet.body, PacketBody::Ack { seq: 1 });
    }

    #[test]
    fn a_ping_for_another_identity_is_not_answered() {
        let (mut one, two) = pair();
        let refused = one.handle_packet(&addr_text(2), &ping(&two, NodeId(9)), 100);
        assert_eq!(refused, Err(PacketError::WrongTarget { target: NodeId(9) }));
        assert_eq!(one.poll(), None);
    }

    #[test]
    fn a_node_rejects_its_own_messages() {
        let mut one = node(1);
        let own = ping(&one, NodeId(1));
        assert_eq!(one.handle_packet(&addr_text(1), &own, 0), Err(PacketError::OwnId));
        one.join(&[one.config.identity.peer_addr.clone()], 0);
        assert_eq!(one.poll(), None, "a node does not join itself");
    }

    #[test]
    fn an_update_that_its_member_could_not_refute_is_rejected() {
        let (mut one, two) = pair();
        let metadata = two.table.own().metadata();
        let status = member::ReportedStatus::Left { forget_in_ms: 60_000 };
        let forged =
            member::MemberUpdate { id: NodeId(2), incarnation: u64::MAX, status, metadata };
        one.merge(forged, 100);
        assert_eq!(one.member(NodeId(2)).map(|member| member.state), Some(GossipState::Alive));
        assert_eq!(one.rejected_update_count(), 1);
    }

    #[test]
    fn changes_between_two_polls_are_reported_once() {
        let (mut one, _) = pair();
        for incarnation in 2..5 {
            let metadata = one.member(NodeId(2)).expect("it is known").metadata();
            let status = member::ReportedStatus::Alive;
            one.merge(member::MemberUpdate { id: NodeId(2), incarnation, status, metadata }, 100);
        }
        let Some(GossipEffect::Changed(member)) = one.poll() else { panic!("a change") };
        assert_eq!((member.id, member.incarnation), (NodeId(2), 4));
        assert_eq!(one.poll(), None);
    }

    #[test]
    fn the_queue_of_messages_is_bounded() {
        let (mut one, two) = pair();
        for _ in 0..5_000 {
            assert_eq!(one.handle_packet(&addr_text(2), &ping(&two, NodeId(1)), 100), Ok(()));
        }
        let waiting = std::iter::from_fn(|| one.poll()).count();
        assert_eq!(waiting, 1024);
    }

    #[test]
    fn a_cluster_is_joined_once_with_a_greater_incarnation() {
        let mut one = node(1);
        one.set_cluster(ClusterId(7));
        one.set_cluster(ClusterId(7));
        let own = one.member(NodeId(1)).expect("itself");
        assert_eq!((own.cluster, own.incarnation), (Some(ClusterId(7)), 2));
    }

    #[test]
    #[should_panic(expected = "cannot join")]
    fn a_cluster_is_never_changed() {
        let mut one = node(1);
        one.set_cluster(ClusterId(7));
        one.set_cluster(ClusterId(8));
    }

    #[test]
    fn requests_and_replies_are_not_confused() {
        let (mut one, two) = pair();
        let (request, reply) =
            [message::PushPullDirection::Request, message::PushPullDirection::Reply]
                .map(|direction| {
                    wire::GossipEncoder::push_pull(two.as_sender(), direction).finish()
                })
                .into();
        assert!(one.handle_push_pull_request(&reply, 100).is_err());
        assert!(one.handle_push_pull_reply(&request, 100).is_err());
        assert!(one.handle_push_pull_request(&request, 100).is_ok());
    }
}
