//! Discovers members and detects failures: SWIM with Lifeguard, as a pure state machine.
//!
//! Every member keeps a table of all members. Three mechanisms keep the tables correct:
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
//! `table` draws the states of a member, and `wire` the message format.
//!
//! **A node that stalls does not accuse others** (the point of Lifeguard). The local `health` score
//! slows down a node that sees failures everywhere. A node that is called much later than it
//! requested first postpones all its deadlines, because acks may still wait unread in its socket.
//!
//! **Dead members are still pinged**, one random one in each period, and told that they count as
//! dead. So the halves of a healed partition find each other again.
//!
//! **Members are reached by the addresses that they advertise**, which the driver resolves. Only an
//! answer goes to the address that its question came from.
//!
//! **Clusters do not mix.** Every message has its sender's cluster, and every update that of its
//! member. Different clusters refuse each other. A node without a cluster may talk to all,
//! unless it is [hidden](Config::is_hidden).
//!
//! Deliberately missing: a clock (the caller passes a monotonic `now_ms`), randomness beyond the
//! seed, I/O (the driver executes the effects) and authentication (the network is trusted, as for
//! Raft). Gossip only gives hints about which members are reachable; only the Raft leader changes
//! the configuration.
//!
//! Sources: Das, Gupta, Motivala, "SWIM" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard" (2017,
//! arXiv 1707.00788).

mod config;
mod cycle;
mod dissemination;
mod effect;
mod health;
mod member;
mod merge;
mod message;
mod probe;
mod push_pull;
#[cfg(test)]
mod random;
mod relay;
mod round_trips;
#[cfg(test)]
mod scripts;
mod silence;
mod suspicion;
mod table;
#[cfg(test)]
mod testing;
mod wire;

use crate::prng::Prng;
use crate::types::{ClusterId, NodeId, Timing};

pub use config::{Config, Identity};
pub use effect::Effect;
pub use member::{Member, State};
pub use message::PacketError;
pub use silence::Silence;
pub use wire::MAX_PUSH_PULL_BYTES;

use dissemination::Rumours;
use effect::Outbox;
use health::Health;
use member::may_mix;
use message::{Body, Packet, Sender};
use probe::Prober;
use relay::{Origin, Relays};
use round_trips::RoundTrips;
use silence::Silences;
use table::Table;

/// The gossip state machine of one member.
///
/// The driver calls [`tick`](Gossip::tick) at [`next_deadline_ms`](Gossip::next_deadline_ms) and
/// passes in every received message. After each call it executes the effects that
/// [`poll`](Gossip::poll) returns, until there are none.
#[derive(Clone, Debug)]
pub struct Gossip {
    config: Config,
    prng: Prng,
    table: Table,
    rumours: Rumours,
    prober: Prober,
    relays: Relays,
    health: Health,
    round_trips: RoundTrips,
    silences: Silences,
    outbox: Outbox,
    /// The sequence number of the next ping, for this node's own probes and relayed ones.
    next_seq: u32,
    next_gossip_ms: u64,
    next_push_pull_ms: u64,
    refused_updates: u64,
    counts: Counts,
}

/// Counters since the start, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of this node's probes without an ack, either direct or through helpers.
    pub probe_failures: u64,
    /// The number of updates about this node that it refuted with a greater incarnation.
    pub refutations: u64,
}

impl Gossip {
    /// Creates a node that knows only itself.
    ///
    /// # Panics
    /// When a setting of `config` is outside its documented limits.
    #[must_use]
    pub fn new(config: Config, now_ms: u64) -> Gossip {
        config.check();
        let mut prng = Prng::new(config.seed);
        // Random offsets keep nodes that start together from probing and exchanging tables in step.
        let prober = Prober::new(now_ms + prng.below(config.probe_interval_ms));
        let next_gossip_ms = now_ms + prng.below(config.gossip_interval_ms);
        let next_push_pull_ms = now_ms + prng.below(config.push_pull_interval_ms);
        let own = Member::starting(config.identity.clone(), now_ms);
        let mut rumours = Rumours::default();
        rumours.push(own.id);
        Gossip {
            table: Table::new(own),
            rumours,
            prober,
            relays: Relays::default(),
            health: Health::default(),
            round_trips: RoundTrips::default(),
            silences: Silences::default(),
            outbox: Outbox::default(),
            next_seq: prng.next_u64() as u32,
            next_gossip_ms,
            next_push_pull_ms,
            refused_updates: 0,
            counts: Counts::default(),
            prng,
            config,
        }
    }

    /// Requests the table of each seed. Call it again, with names resolved anew, while
    /// [`is_alone`](Gossip::is_alone) returns true.
    pub fn join(&mut self, seeds: &[String], now_ms: u64) {
        self.forgive_stall(now_ms);
        let own = self.config.identity.peer_addr.clone();
        for seed in seeds.iter().filter(|seed| **seed != own) {
            self.request_push_pull(seed.clone(), None, now_ms);
        }
    }

    /// Returns true if this node knows no other member that is alive or suspect.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.table.others(State::is_live).is_empty()
    }

    /// Records that this node has become a member of `cluster`. Announces it to the other members,
    /// and drops the members of other clusters. Calling it again has no effect.
    ///
    /// # Panics
    /// When this node already belongs to a different cluster: a node never changes its cluster.
    pub fn set_cluster(&mut self, cluster: ClusterId) {
        match self.table.own().cluster {
            Some(known) => assert!(known == cluster, "a member of {known} cannot join {cluster}"),
            None => {
                self.table.declare(|own| {
                    own.cluster = Some(cluster);
                    own.incarnation = own.incarnation.saturating_add(1);
                });
                self.table.drop_foreign(cluster);
                self.spread_own();
            }
        }
    }

    /// Announces that this node leaves for good. The node continues to answer and gossip until the
    /// driver stops it.
    pub fn leave(&mut self, now_ms: u64) {
        self.forgive_stall(now_ms);
        if self.table.own().state != State::Left {
            self.table.declare_left(now_ms, &self.config);
            self.spread_own();
            self.gossip_round(now_ms);
        }
    }

    /// Returns this node's human-readable name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.config.identity.name
    }

    /// Returns the time at which [`tick`](Gossip::tick) must be called, on the clock of `now_ms`. A
    /// call that is late by more than half a probe timeout counts as a stall.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        let always = [self.prober.deadline_ms(), self.next_gossip_ms, self.next_push_pull_ms];
        let sometimes = [self.relays.deadline_ms(), self.table.deadline_ms()];
        let deadlines = always.into_iter().chain(sometimes.into_iter().flatten());
        deadlines.min().expect("three deadlines always exist")
    }

    /// Executes all work that is due. Calling it early is harmless.
    pub fn tick(&mut self, now_ms: u64) {
        self.forgive_stall(now_ms);
        self.ask_helpers_when_due(now_ms);
        self.next_period_when_due(now_ms);
        self.send_nacks(now_ms);
        self.expire_suspects(now_ms);
        self.table.forget(now_ms);
        if now_ms >= self.next_gossip_ms {
            self.next_gossip_ms = now_ms + self.config.gossip_interval_ms;
            self.gossip_round(now_ms);
        }
        if now_ms >= self.next_push_pull_ms {
            self.next_push_pull_ms = now_ms + self.config.push_pull_interval_ms;
            self.push_pull_round(now_ms);
        }
    }

    /// Handles a datagram.
    ///
    /// # Errors
    /// When the datagram is damaged, has another version, cluster or kind, or is meant for another
    /// member. It then has no effect; the driver may log it.
    pub fn packet(&mut self, from: &str, bytes: &[u8], now_ms: u64) -> Result<(), PacketError> {
        self.forgive_stall(now_ms);
        let Packet { sender, body, updates } = wire::decode_packet(bytes)?;
        self.check_sender(sender)?;
        if let Body::Ping { target, .. } = body
            && target != self.table.own().id
        {
            return Err(PacketError::NotForUs { target });
        }
        self.merge_all(updates, now_ms);
        self.answer(from, sender.id, body, now_ms);
        Ok(())
    }

    /// Returns the next effect for the driver, or `None` if there is none.
    pub fn poll(&mut self) -> Option<Effect> {
        while let Some(id) = self.outbox.pop_changed() {
            // The member may have been forgotten since.
            if let Some(member) = self.table.get(id) {
                return Some(Effect::Changed(member.clone()));
            }
        }
        self.outbox.pop_send()
    }

    /// Returns all members by id, including this node and the dead and departed ones.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.table.members()
    }

    /// Returns the entry of one member.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.table.get(id)
    }

    /// Returns the number of updates that were ignored in accepted messages since the start:
    /// updates about members of another cluster, with an impossible incarnation, or about new
    /// members when the table was full.
    #[must_use]
    pub fn refused_updates(&self) -> u64 {
        self.refused_updates
    }

    /// Returns the round trip to each live member, and that member.
    pub fn round_trips(&self) -> impl Iterator<Item = (u64, NodeId)> {
        self.round_trips.all()
    }

    /// Returns the number of the last ping that a live member has answered, and its round trip in ms.
    #[must_use]
    pub fn last_round_trip(&self, id: NodeId) -> Option<(u32, u64)> {
        self.round_trips.last(id)
    }

    /// Returns the pings over UDP that a member has not answered, or `None` if there are none.
    #[must_use]
    pub fn udp_silence(&self, id: NodeId) -> Option<Silence> {
        if self.config.is_tunnelled { None } else { self.silences.get(id) }
    }

    /// Forgets those pings, because the member may have been down. Changes no probe and no suspicion.
    pub fn excuse_silence(&mut self, id: NodeId) {
        self.silences.end(id);
    }

    /// Sets the timeouts of later probes and suspicions.
    pub fn set_timing(&mut self, timing: &Timing) {
        self.config.set_timing(timing);
    }

    /// Returns the counters since the start.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Postpones all deadlines if the driver called late. During the stall this node could not
    /// receive acks, so their absence proves nothing. Probes, relays and suspicions get another
    /// probe timeout, in which the driver can read the packets that wait in the sockets.
    fn forgive_stall(&mut self, now_ms: u64) {
        let late_ms = now_ms.saturating_sub(self.next_deadline_ms());
        if late_ms > self.config.probe_timeout_ms / 2 {
            let grace_ms = late_ms + self.config.probe_timeout_ms;
            self.prober.postpone(grace_ms);
            self.relays.postpone(grace_ms);
            self.table.postpone(grace_ms);
            self.next_gossip_ms += late_ms;
            self.next_push_pull_ms += late_ms;
            self.health.worsen();
            self.round_trips.stalled(late_ms);
        }
    }

    fn check_sender(&self, sender: Sender) -> Result<(), PacketError> {
        let own = self.table.own();
        if sender.id == own.id {
            return Err(PacketError::OwnId);
        }
        match (sender.cluster, own.cluster) {
            (Some(theirs), Some(ours)) if theirs != ours => {
                Err(PacketError::ForeignCluster { node: sender.id, theirs, ours })
            }
            (None, _) if self.is_hidden() => Err(PacketError::Hidden),
            (Some(_) | None, Some(_) | None) => Ok(()),
        }
    }

    fn is_hidden(&self) -> bool {
        self.config.is_hidden && self.table.own().cluster.is_none()
    }

    fn answer(&mut self, from: &str, sender: NodeId, body: Body, now_ms: u64) {
        match body {
            Body::Ping { seq, .. } => self.send(from.to_owned(), sender, Body::Ack { seq }, now_ms),
            Body::PingReq { seq, target, addr } => {
                let origin = Origin { addr: from.to_owned(), id: sender, seq };
                let known = self.table.get(target).map(|member| member.peer_addr.clone());
                self.relay(origin, target, known.unwrap_or_else(|| addr.to_string()), now_ms);
            }
            Body::Ack { seq } => {
                self.silences.end(sender);
                self.round_trips.acked(seq, sender, now_ms);
                if self.prober.ack(seq, sender) {
                    self.health.improve();
                } else if let Some(origin) = self.relays.ack(seq, sender) {
                    self.send(origin.addr, origin.id, Body::Ack { seq: origin.seq }, now_ms);
                }
            }
            Body::Nack { seq } => self.prober.nack(seq, sender),
            Body::Gossip => {}
        }
    }

    /// Sends a packet to the member `whom`, and fills it with updates.
    fn send(&mut self, to: String, whom: NodeId, body: Body, now_ms: u64) {
        if to == self.config.identity.peer_addr {
            // Another member had this node's address before, and is not reachable there.
            return;
        }

        let receiver = self.table.get(whom);
        if receiver.is_some() && matches!(body, Body::Ping { .. }) {
            self.silences.pinged(whom, now_ms);
        }

        let mut writer = wire::Writer::packet(self.as_sender(), body, self.config.packet_bytes);
        let cluster = receiver.and_then(|member| member.cluster);
        let mut told = self.always_told(receiver, body);
        told.retain(|id| self.table.update(*id, now_ms).is_some_and(|update| writer.push(&update)));
        let limit = self.config.transmit_multiplier * config::scale(self.table.live_count());
        for id in self.rumours.in_order() {
            let Some(update) = self.table.update(id, now_ms) else {
                self.rumours.remove(id);
                continue;
            };
            if !may_mix(update.metadata.cluster, cluster) {
                continue;
            }
            if told.contains(&id) || writer.push(&update) {
                self.rumours.transmitted(id, limit);
            }
        }
        self.outbox.packet(to, writer.finish());
    }

    /// Returns the members that a packet describes even without news. A receiver that is not alive
    /// in the table is described first, so that it can refute that (the buddy system, Lifeguard
    /// §IV-C). A ping describes its sender, so after one pass of probes all know this node.
    fn always_told(&self, receiver: Option<&Member>, body: Body) -> Vec<NodeId> {
        let accused = receiver.filter(|member| member.state != State::Alive);
        let own = match body {
            Body::Ping { .. } => Some(self.table.own().id),
            Body::PingReq { .. } | Body::Ack { .. } | Body::Nack { .. } | Body::Gossip => None,
        };
        accused.map(|member| member.id).into_iter().chain(own).collect()
    }

    fn spread_own(&mut self) {
        let own = self.table.own().id;
        self.rumours.push(own);
        self.outbox.changed(own);
    }

    fn as_sender(&self) -> Sender {
        let own = self.table.own();
        Sender { id: own.id, cluster: own.cluster }
    }

    fn take_seq(&mut self) -> u32 {
        let seq = self.next_seq;
        self.next_seq = seq.wrapping_add(1);
        seq
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::testing::{addr, at, identity};
    use super::*;

    fn node(id: u64) -> Gossip {
        Gossip::new(Config::lan(identity(id), id), 0)
    }

    /// Returns two nodes that know each other, at 100 ms.
    fn pair() -> (Gossip, Gossip) {
        let (mut one, mut two) = (node(1), node(2));
        two.join(&[at(1)], 100);
        let Some(Effect::PushPull { to, bytes }) = two.poll() else { panic!("it asks the seed") };
        assert_eq!(to, at(1));
        let reply = one.push_pull_request(&bytes, 100).expect("it answers");
        assert_eq!(two.push_pull_reply(&reply, 100), Ok((NodeId(1), None)));
        (drained(one), drained(two))
    }

    /// Returns two processes with the identity of node 1; the second started later, elsewhere.
    fn duplicates() -> (Gossip, Gossip) {
        let first = node(1);
        let mut copy = identity(1);
        copy.addr = addr(9);
        copy.incarnation += 1;
        (first, Gossip::new(Config::lan(copy, 9), 0))
    }

    fn exchange(from: &mut Gossip, to: &mut Gossip) -> Result<Option<ClusterId>, PacketError> {
        let (_, request) = question(from);
        let reply = to.push_pull_request(&request, 0).expect("it answers");
        from.push_pull_reply(&reply, 0).map(|(_, cluster)| cluster)
    }

    /// Returns the next push-pull request of a node, and its destination.
    fn question(gossip: &mut Gossip) -> (String, Bytes) {
        let question = std::iter::from_fn(|| gossip.poll()).find_map(|effect| match effect {
            Effect::PushPull { to, bytes } => Some((to, bytes)),
            Effect::Changed(_) | Effect::SendPacket { .. } => None,
        });
        question.expect("it asks")
    }

    #[test]
    fn the_later_of_two_processes_with_one_identity_gets_an_error() {
        let (mut first, mut second) = duplicates();
        (first, second) = (drained(first), drained(second));
        second.join(&[at(1)], 0);
        let told = exchange(&mut second, &mut first);
        assert_eq!(told, Err(PacketError::Duplicate { at: at(1) }));
        first.join(&[at(8)], 0);
        let Some(Effect::PushPull { bytes, .. }) = first.poll() else { panic!("it asks") };
        let reply = first.push_pull_request(&bytes, 0).unwrap();
        let itself = first.push_pull_reply(&reply, 0);
        assert_eq!(itself, Ok((NodeId(1), None)), "a node that dialled itself is no duplicate");
    }

    #[test]
    fn a_node_that_learns_of_a_duplicate_contacts_it() {
        let (first, second) = duplicates();
        let (mut first, mut second, mut other) =
            (drained(first), drained(second), drained(node(2)));
        second.join(&[at(2)], 0);
        assert_eq!(exchange(&mut second, &mut other), Ok(None));
        first.join(&[at(2)], 0);
        assert_eq!(exchange(&mut first, &mut other), Ok(None));
        let (to, request) = question(&mut first);
        assert_eq!(to, at(9), "it asks where its identity is used");
        second.push_pull_request(&request, 0).expect("a request alone proves nothing");
        let told = exchange(&mut second, &mut first);
        assert_eq!(told, Err(PacketError::Duplicate { at: at(1) }));
    }

    #[test]
    fn a_member_is_told_at_once_that_its_identity_has_moved() {
        let moved = Identity { peer_addr: at(9), ..duplicates().1.config.identity };
        let ((mut first, mut other), mut copy) =
            (pair(), drained(Gossip::new(Config::lan(moved, 9), 0)));
        copy.join(&[at(2)], 100);
        other.push_pull_request(&question(&mut copy).1, 100).expect("it answers");
        let notice = std::iter::from_fn(|| other.poll()).find_map(|effect| match effect {
            Effect::SendPacket { to, bytes } if to == identity(1).peer_addr => Some(bytes),
            _ => None,
        });
        first.packet(&at(2), &notice.expect("it tells the old address"), 100).expect("it is sound");
        assert_eq!(question(&mut first).0, at(9));
    }

    #[test]
    fn a_hidden_node_meets_only_nodes_that_have_a_cluster() {
        let mut hidden = Gossip::new(Config { is_hidden: true, ..Config::lan(identity(1), 1) }, 0);
        let mut other = node(2);
        hidden.join(&[at(2)], 0);
        assert_eq!(exchange(&mut hidden, &mut other), Ok(None));
        other.join(&[at(1)], 0);
        let (_, request) = question(&mut other);
        assert_eq!(hidden.push_pull_request(&request, 0), Err(PacketError::Hidden));
        assert!(hidden.is_alone() && other.is_alone());

        other.set_cluster(ClusterId(7));
        hidden.join(&[at(2)], 0);
        assert_eq!(exchange(&mut hidden, &mut other), Ok(Some(ClusterId(7))));
        hidden.set_cluster(ClusterId(7));
        let mut newcomer = node(3);
        newcomer.join(&[at(1)], 0);
        assert_eq!(exchange(&mut newcomer, &mut hidden), Ok(Some(ClusterId(7))));
    }

    fn drained(mut gossip: Gossip) -> Gossip {
        while gossip.poll().is_some() {}
        gossip
    }

    fn ping(from: &Gossip, target: NodeId) -> Bytes {
        wire::Writer::packet(from.as_sender(), Body::Ping { seq: 1, target }, 1400).finish()
    }

    #[test]
    fn a_node_that_has_joined_is_not_alone() {
        assert!(node(1).is_alone());
        let (one, two) = pair();
        assert!(!one.is_alone() && !two.is_alone());
    }

    #[test]
    fn a_ping_is_answered_to_where_it_came_from() {
        let (mut one, two) = pair();
        assert_eq!(one.packet(&at(77), &ping(&two, NodeId(1)), 100), Ok(()));
        let Some(Effect::SendPacket { to, bytes }) = one.poll() else { panic!("it answers") };
        assert_eq!(to, at(77));
        let packet = wire::decode_packet(&bytes).expect("its own packet");
        assert_eq!(packet.body, Body::Ack { seq: 1 });
    }

    #[test]
    fn a_ping_for_another_identity_is_not_answered() {
        let (mut one, two) = pair();
        let refused = one.packet(&at(2), &ping(&two, NodeId(9)), 100);
        assert_eq!(refused, Err(PacketError::NotForUs { target: NodeId(9) }));
        assert_eq!(one.poll(), None);
    }

    #[test]
    fn a_node_refuses_its_own_messages() {
        let mut one = node(1);
        let own = ping(&one, NodeId(1));
        assert_eq!(one.packet(&at(1), &own, 0), Err(PacketError::OwnId));
        one.join(&[one.config.identity.peer_addr.clone()], 0);
        assert_eq!(one.poll(), None, "a node does not join itself");
    }

    #[test]
    fn an_update_that_its_member_could_not_refute_is_refused() {
        let (mut one, two) = pair();
        let metadata = two.table.own().metadata();
        let verdict = member::Verdict::Left { forget_in_ms: 60_000 };
        let forged = member::Update { id: NodeId(2), incarnation: u64::MAX, verdict, metadata };
        one.merge(forged, 100);
        assert_eq!(one.member(NodeId(2)).map(|member| member.state), Some(State::Alive));
        assert_eq!(one.refused_updates(), 1);
    }

    #[test]
    fn changes_between_two_polls_are_reported_once() {
        let (mut one, _) = pair();
        for incarnation in 2..5 {
            let metadata = one.member(NodeId(2)).expect("it is known").metadata();
            let verdict = member::Verdict::Alive;
            one.merge(member::Update { id: NodeId(2), incarnation, verdict, metadata }, 100);
        }
        let Some(Effect::Changed(member)) = one.poll() else { panic!("a change") };
        assert_eq!((member.id, member.incarnation), (NodeId(2), 4));
        assert_eq!(one.poll(), None);
    }

    #[test]
    fn the_queue_of_messages_is_bounded() {
        let (mut one, two) = pair();
        for _ in 0..5_000 {
            assert_eq!(one.packet(&at(2), &ping(&two, NodeId(1)), 100), Ok(()));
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
        let (request, reply) = [message::Half::Request, message::Half::Reply]
            .map(|half| wire::Writer::push_pull(two.as_sender(), half).finish())
            .into();
        assert!(one.push_pull_request(&reply, 100).is_err());
        assert!(one.push_pull_reply(&request, 100).is_err());
        assert!(one.push_pull_request(&request, 100).is_ok());
    }
}
