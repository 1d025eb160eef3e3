//! Defines the [`Gossip`] state machine: its state, its inputs and how it builds packets. Its other
//! methods are in `periodic` (timers), `merge` (updates) and `push_pull` (full state sync).
//!
//! The protocol is SWIM with Lifeguard. The *driver* is the calling code, which owns the clock and
//! the sockets. A *probe* pings one member, directly and then through other members (*helpers*), to
//! test whether it is alive. An *update* reports the state of one member, and a *broadcast* is an
//! update that is queued to be piggybacked on outgoing packets. A *push-pull* exchanges whole
//! member tables over a stream. A *seed* is a configured address through which a node joins.

use crate::prng::Prng;
use crate::types::{AdaptiveTiming, ClusterId, NodeId};

use super::config::{self, Config};
use super::dissemination::BroadcastQueue;
use super::effect::{GossipEffect, GossipOutbox};
use super::health::LocalHealth;
use super::member::{GossipMember, GossipState, are_clusters_compatible};
use super::message::{GossipPacket, PacketBody, PacketError, SenderIdentity};
use super::probe::ProbeScheduler;
use super::relay::{ProbeRequester, RelayedProbes};
use super::round_trips::RoundTripTracker;
use super::table::MemberTable;
use super::unacked_pings::{UnackedPingTracker, UnackedPings};
use super::wire;

/// The gossip state machine of one member.
///
/// The driver calls [`tick`](Gossip::tick) at [`next_deadline_ms`](Gossip::next_deadline_ms) and
/// passes in every received message. After each call it executes the effects that
/// [`poll`](Gossip::poll) returns, until there are none.
#[derive(Clone, Debug)]
pub struct Gossip {
    pub(super) config: Config,
    pub(super) prng: Prng,
    pub(super) table: MemberTable,
    pub(super) broadcasts: BroadcastQueue,
    pub(super) prober: ProbeScheduler,
    pub(super) relays: RelayedProbes,
    pub(super) health: LocalHealth,
    pub(super) round_trips: RoundTripTracker,
    pub(super) unacked_pings: UnackedPingTracker,
    pub(super) outbox: GossipOutbox,
    /// The sequence number of the next ping, for this node's own probes and relayed ones.
    next_seq: u32,
    next_gossip_ms: u64,
    pub(super) next_push_pull_ms: u64,
    pub(super) rejected_update_count: u64,
    pub(super) counters: GossipCounters,
}

/// Counters since the start, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GossipCounters {
    /// The number of this node's probes without an ack, either direct or through helpers.
    pub probe_failures: u64,
    /// The number of updates about this node that it refuted with a greater incarnation.
    pub refutations: u64,
}

impl Gossip {
    /// Creates a node whose member table contains only itself.
    ///
    /// # Panics
    /// When a setting of `config` is outside its documented limits.
    #[must_use]
    pub fn new(config: Config, now_ms: u64) -> Gossip {
        config.validate();
        let mut prng = Prng::new(config.seed);

        // Random offsets prevent nodes that start together from all probing and exchanging tables
        // at the same time.
        let prober = ProbeScheduler::new(now_ms + prng.below(config.probe_interval_ms));
        let next_gossip_ms = now_ms + prng.below(config.gossip_interval_ms);
        let next_push_pull_ms = now_ms + prng.below(config.push_pull_interval_ms);

        let own = GossipMember::from_identity(config.identity.clone(), now_ms);
        let mut broadcasts = BroadcastQueue::default();
        broadcasts.push(own.id);

        Gossip {
            table: MemberTable::new(own),
            broadcasts,
            prober,
            relays: RelayedProbes::default(),
            health: LocalHealth::default(),
            round_trips: RoundTripTracker::default(),
            unacked_pings: UnackedPingTracker::default(),
            outbox: GossipOutbox::default(),
            next_seq: prng.next_u64() as u32,
            next_gossip_ms,
            next_push_pull_ms,
            rejected_update_count: 0,
            counters: GossipCounters::default(),
            prng,
            config,
        }
    }

    /// Starts a push-pull exchange with each seed. While [`is_alone`](Gossip::is_alone) returns
    /// true, the driver should resolve the seeds' names again and repeat this call.
    pub fn join(&mut self, seeds: &[String], now_ms: u64) {
        self.postpone_after_stall(now_ms);
        let own = self.config.identity.peer_addr.clone();
        for seed in seeds.iter().filter(|seed| **seed != own) {
            self.request_push_pull(seed.clone(), None, now_ms);
        }
    }

    /// Returns true if the member table has no other member that is alive or suspect.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.table.other_ids(GossipState::is_live).is_empty()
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
                self.table.modify_own(|own| {
                    own.cluster = Some(cluster);
                    own.incarnation = own.incarnation.saturating_add(1);
                });
                self.table.remove_foreign_members(cluster);
                self.broadcast_self();
            }
        }
    }

    /// Announces that this node is leaving the cluster permanently. The node continues to answer
    /// pings and to gossip until the driver stops it.
    pub fn leave(&mut self, now_ms: u64) {
        self.postpone_after_stall(now_ms);
        if self.table.own().state != GossipState::Left {
            self.table.mark_self_left(now_ms, &self.config);
            self.broadcast_self();
            self.gossip_round(now_ms);
        }
    }

    /// Returns this node's human-readable name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.config.identity.name
    }

    /// Returns the time at which [`tick`](Gossip::tick) must be called, on the clock of `now_ms`.
    /// If the call is late by more than half a probe timeout, this node treats the delay as a stall
    /// of its own process and postpones its timeouts.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        let fixed_deadlines =
            [self.prober.deadline_ms(), self.next_gossip_ms, self.next_push_pull_ms];
        let optional_deadlines = [self.relays.deadline_ms(), self.table.deadline_ms()];
        let deadlines = fixed_deadlines.into_iter().chain(optional_deadlines.into_iter().flatten());
        deadlines.min().expect("three deadlines always exist")
    }

    /// Executes all work that is due. Calling it early is harmless.
    pub fn tick(&mut self, now_ms: u64) {
        self.postpone_after_stall(now_ms);

        self.send_ping_reqs_if_due(now_ms);
        self.start_next_period_if_due(now_ms);
        self.send_nacks(now_ms);
        self.expire_suspects(now_ms);
        self.table.remove_expired(now_ms);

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
    /// When the datagram is corrupt, has another version, cluster or kind, or is meant for another
    /// member. It then has no effect; the driver may log it.
    pub fn handle_packet(
        &mut self,
        from: &str,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<(), PacketError> {
        self.postpone_after_stall(now_ms);
        let GossipPacket { sender, body, updates } = wire::decode_packet(bytes)?;
        self.check_sender(sender)?;

        if let PacketBody::Ping { target, .. } = body
            && target != self.table.own().id
        {
            return Err(PacketError::WrongTarget { target });
        }

        self.merge_all(updates, now_ms);
        self.handle_probe_message(from, sender.id, body, now_ms);
        Ok(())
    }

    /// Returns the next effect for the driver, or `None` if there is none.
    pub fn poll(&mut self) -> Option<GossipEffect> {
        while let Some(id) = self.outbox.pop_changed() {
            // The member may have been removed from the table since it changed.
            if let Some(member) = self.table.get(id) {
                return Some(GossipEffect::Changed(member.clone()));
            }
        }
        self.outbox.pop_send()
    }

    /// Returns all members by id, including this node and the dead and left ones.
    pub fn members(&self) -> impl Iterator<Item = &GossipMember> {
        self.table.members()
    }

    /// Returns the entry of one member.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&GossipMember> {
        self.table.get(id)
    }

    /// Returns the number of updates that were ignored in accepted messages since the start:
    /// updates about members of another cluster, with an impossible incarnation, or about new
    /// members when the table was full.
    #[must_use]
    pub fn rejected_update_count(&self) -> u64 {
        self.rejected_update_count
    }

    /// Returns the estimated round-trip time in ms and the id of each live member that has been
    /// measured.
    pub fn round_trips(&self) -> impl Iterator<Item = (u64, NodeId)> {
        self.round_trips.all()
    }

    /// Returns the sequence number of the last probe that a live member has acked, and its
    /// round-trip time in ms.
    #[must_use]
    pub fn last_round_trip(&self, id: NodeId) -> Option<(u32, u64)> {
        self.round_trips.last(id)
    }

    /// Returns the UDP pings that a member has not acked. Returns `None` if there are none, or if
    /// packets are sent over TCP.
    #[must_use]
    pub fn unacked_udp_pings(&self, id: NodeId) -> Option<UnackedPings> {
        if self.config.is_tunnelled { None } else { self.unacked_pings.get(id) }
    }

    /// Resets the count of a member's unacked pings. The caller does this when the member may have
    /// been down, because missing acks are then no evidence that UDP is blocked. Probes and
    /// suspicions are not affected.
    pub fn reset_unacked_pings(&mut self, id: NodeId) {
        self.unacked_pings.reset(id);
    }

    /// Adapts the timeouts of later probes and suspicions to the round-trip times that `timing` is
    /// based on.
    pub fn set_timing(&mut self, timing: &AdaptiveTiming) {
        self.config.set_timing(timing);
    }

    /// Returns the counters since the start.
    #[must_use]
    pub fn counters(&self) -> GossipCounters {
        self.counters
    }

    /// Postpones all deadlines if the driver calls much later than it should have.
    ///
    /// While the process was stalled it could not read acks, so it would wrongly suspect healthy
    /// members. Probes, relayed probes and suspicions get the lost time plus one probe timeout, in
    /// which the driver can read the packets that wait in the sockets.
    pub(super) fn postpone_after_stall(&mut self, now_ms: u64) {
        let late_ms = now_ms.saturating_sub(self.next_deadline_ms());
        if late_ms > self.config.probe_timeout_ms / 2 {
            let grace_ms = late_ms + self.config.probe_timeout_ms;
            self.prober.postpone(grace_ms);
            self.relays.postpone(grace_ms);
            self.table.postpone(grace_ms);

            self.next_gossip_ms += late_ms;
            self.next_push_pull_ms += late_ms;
            self.health.worsen();
            self.round_trips.record_stall(late_ms);

            // The expiry of dead members is not postponed. Otherwise a machine that resumes from
            // suspend would gossip about members that all other nodes have already removed.
            self.table.remove_expired(now_ms);
        }
    }

    /// Rejects a sender that has this node's id or belongs to another cluster. While this node [is
    /// hidden](Config::is_hidden), it also rejects senders without a cluster.
    pub(super) fn check_sender(&self, sender: SenderIdentity) -> Result<(), PacketError> {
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

    /// Returns true if this node must not gossip with nodes that have no cluster: it is configured
    /// to join only an existing cluster, and has not joined one yet.
    pub(super) fn is_hidden(&self) -> bool {
        self.config.is_hidden && self.table.own().cluster.is_none()
    }

    /// Handles the ping, ping-req, ack or nack of a packet that came from the address `from`.
    fn handle_probe_message(&mut self, from: &str, sender: NodeId, body: PacketBody, now_ms: u64) {
        match body {
            PacketBody::Ping { seq, .. } => {
                self.send(from.to_owned(), sender, PacketBody::Ack { seq }, now_ms)
            }
            PacketBody::PingReq { seq, target, addr } => {
                let requester = ProbeRequester { addr: from.to_owned(), id: sender, seq };
                let known_addr = self.table.get(target).map(|member| member.peer_addr.clone());
                self.relay_probe(
                    requester,
                    target,
                    known_addr.unwrap_or_else(|| addr.to_string()),
                    now_ms,
                );
            }
            PacketBody::Ack { seq } => {
                self.unacked_pings.reset(sender);
                self.round_trips.record_ack(seq, sender, now_ms);
                if self.prober.on_ack(seq, sender) {
                    self.health.improve();
                } else if let Some(requester) = self.relays.on_ack(seq, sender) {
                    self.send(
                        requester.addr,
                        requester.id,
                        PacketBody::Ack { seq: requester.seq },
                        now_ms,
                    );
                }
            }
            PacketBody::Nack { seq } => self.prober.on_nack(seq, sender),
            PacketBody::Gossip => {}
        }
    }

    /// Sends a packet to a member at the address `to`, and piggybacks as many updates as fit.
    pub(super) fn send(&mut self, to: String, receiver_id: NodeId, body: PacketBody, now_ms: u64) {
        if to == self.config.identity.peer_addr {
            // The destination is this node's own address, which the member table can still list for
            // a former member. Send nothing, because the packet would only come back to this node.
            return;
        }

        let receiver = self.table.get(receiver_id);
        if receiver.is_some() && matches!(body, PacketBody::Ping { .. }) {
            self.unacked_pings.record_ping(receiver_id, now_ms);
        }

        let mut writer =
            wire::GossipEncoder::packet(self.as_sender(), body, self.config.packet_bytes);
        let cluster = receiver.and_then(|member| member.cluster);

        // First write the updates that must go out even if they are not queued: the receiver's own
        // state if it is not marked alive, and this node's state in a ping. Remember which of them
        // fit, so that the loop below does not add them twice.
        let mut included_ids = self.mandatory_updates(receiver, body);
        included_ids.retain(|id| {
            self.table.update_for(*id, now_ms).is_some_and(|update| writer.push(&update))
        });

        // Fill the rest of the packet with queued broadcasts.
        let limit = self.config.transmit_multiplier * config::log_scale(self.table.live_count());
        for id in self.broadcasts.ids_by_priority() {
            let Some(update) = self.table.update_for(id, now_ms) else {
                self.broadcasts.remove(id);
                continue;
            };
            if !are_clusters_compatible(update.metadata.cluster, cluster) {
                continue;
            }
            if included_ids.contains(&id) || writer.push(&update) {
                self.broadcasts.record_transmit(id, limit);
            }
        }

        self.outbox.queue_packet(to, writer.finish());
    }

    /// Returns the members whose updates a packet includes even if no broadcast is queued for them.
    ///
    /// If the receiver is not alive in the member table, its own update comes first, so that it can
    /// refute that state (the buddy system, Lifeguard §IV-C). A ping also includes the sender's
    /// update, so every member has an entry for this node after one pass of probes.
    fn mandatory_updates(&self, receiver: Option<&GossipMember>, body: PacketBody) -> Vec<NodeId> {
        let not_alive = receiver.filter(|member| member.state != GossipState::Alive);
        let own = match body {
            PacketBody::Ping { .. } => Some(self.table.own().id),
            PacketBody::PingReq { .. }
            | PacketBody::Ack { .. }
            | PacketBody::Nack { .. }
            | PacketBody::Gossip => None,
        };
        not_alive.map(|member| member.id).into_iter().chain(own).collect()
    }

    /// Queues a broadcast of this node's own entry, and reports the change to the driver.
    pub(super) fn broadcast_self(&mut self) {
        let own = self.table.own().id;
        self.broadcasts.push(own);
        self.outbox.queue_changed(own);
    }

    pub(super) fn as_sender(&self) -> SenderIdentity {
        let own = self.table.own();
        SenderIdentity { id: own.id, cluster: own.cluster }
    }

    pub(super) fn take_seq(&mut self) -> u32 {
        let seq = self.next_seq;
        self.next_seq = seq.wrapping_add(1);
        seq
    }
}
