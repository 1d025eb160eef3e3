//! Runs the periodic work of a gossip node: probes, indirect probes, suspicion timeouts and gossip
//! rounds.
//!
//! In each *period* (SWIM §3.1), the node *probes* one member with a ping. If no ack arrives in
//! time, it sends a *ping-req* to a few *helpers*, which ping the target for it and respond with an
//! ack or a *nack* (no ack from the target). A target without any ack becomes a *suspect*, and is
//! declared dead unless it refutes that in time. The *local health score* lengthens this node's
//! timeouts when the fault may be its own (Lifeguard §IV-A).

use std::collections::BTreeSet;

use crate::types::NodeId;

use super::member::{GossipMember, GossipState, MemberUpdate, ReportedStatus};
use super::message::PacketBody;
use super::node::Gossip;
use super::probe::{ProbeFailure, ProbeTarget};
use super::relay::ProbeRequester;

impl Gossip {
    /// Asks a few random members to ping the member that is being probed, if the direct ping has
    /// timed out (SWIM §3.1).
    pub(super) fn send_ping_reqs_if_due(&mut self, now_ms: u64) {
        let Some((seq, target)) = self.prober.due_indirect_probe(now_ms) else { return };

        let mut candidates = self.table.other_ids(|state| state == GossipState::Alive);
        candidates.retain(|id| *id != target);
        let helpers = self.pick_random(candidates, self.config.indirect_probes);
        self.prober.begin_indirect(helpers.iter().copied().collect::<BTreeSet<NodeId>>());

        let Some(addr) = self.table.get(target).map(|member| member.addr) else { return };
        for helper in helpers {
            self.send_to(helper, PacketBody::PingReq { seq, target, addr }, now_ms);
        }
    }

    /// Evaluates the probe of the period that has ended, and begins the next period.
    pub(super) fn start_next_period_if_due(&mut self, now_ms: u64) {
        if !self.prober.is_period_over(now_ms) {
            return;
        }

        if let Some(failure) = self.prober.end_period() {
            self.on_probe_failure(failure, now_ms);
        }

        // Drop the measurements of members that are no longer live, or no longer in the table.
        self.round_trips
            .retain(|id| self.table.get(id).is_some_and(|member| member.state.is_live()));
        self.unacked_pings.retain(|id| self.table.get(id).is_some());

        // A node that has left keeps its timer running, but probes no other member.
        let is_self_live = self.table.own().state.is_live();
        let probe = if is_self_live { self.next_probe() } else { None };
        let timeout_ms = self.health.scale_timeout(self.config.probe_timeout_ms);
        let period_ms = self.health.scale_timeout(self.config.probe_interval_ms);
        self.prober.begin_period(probe, now_ms, timeout_ms, period_ms);

        if let Some((seq, ProbeTarget { id: target, .. })) = probe {
            self.round_trips.record_ping(seq, target, now_ms);
            self.send_to(target, PacketBody::Ping { seq, target }, now_ms);
        }

        if is_self_live {
            self.ping_dead_member(now_ms);
        }
    }

    /// Pings `target` on behalf of the member that sent a ping-req. Sends that member a nack at
    /// once if too many relayed probes are already in flight.
    pub(super) fn relay_probe(
        &mut self,
        requester: ProbeRequester,
        target: NodeId,
        addr: String,
        now_ms: u64,
    ) {
        let seq = self.take_seq();
        if self.relays.begin(seq, target, requester.clone(), now_ms, self.config.probe_timeout_ms) {
            self.send(addr, target, PacketBody::Ping { seq, target }, now_ms);
        } else {
            self.send(
                requester.addr,
                requester.id,
                PacketBody::Nack { seq: requester.seq },
                now_ms,
            );
        }
    }

    /// Sends a nack for each relayed probe whose target has not acked in time. The nack shows the
    /// requester that its own network works. Without the nack, the requester would worsen its local
    /// health score.
    pub(super) fn send_nacks(&mut self, now_ms: u64) {
        for requester in self.relays.take_due_nacks(now_ms) {
            self.send(
                requester.addr,
                requester.id,
                PacketBody::Nack { seq: requester.seq },
                now_ms,
            );
        }
    }

    /// Declares each suspect dead whose suspicion timeout has expired.
    pub(super) fn expire_suspects(&mut self, now_ms: u64) {
        for suspect in self.table.expired_suspects(now_ms) {
            let forget_in_ms = self.config.forget_after_ms as u32;
            self.merge_local_status(suspect, ReportedStatus::Dead { forget_in_ms }, now_ms);
        }
    }

    /// Sends the pending updates, if there are any, to a few random members.
    pub(super) fn gossip_round(&mut self, now_ms: u64) {
        let candidates = self.table.other_ids(GossipState::is_live);
        for id in self.pick_random(candidates, self.config.gossip_fanout) {
            if !self.broadcasts.is_empty() {
                self.send_to(id, PacketBody::Gossip, now_ms);
            }
        }
    }

    /// Returns up to `count` random elements of `candidates`.
    pub(super) fn pick_random(&mut self, mut candidates: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        self.prng.shuffle(&mut candidates);
        candidates.truncate(count);
        candidates
    }

    /// Chooses the next member to probe, and allocates the sequence number of the ping.
    fn next_probe(&mut self) -> Option<(u32, ProbeTarget)> {
        let table = &self.table;
        let is_live = |id| table.get(id).is_some_and(|member| member.state.is_live());
        let live = || table.other_ids(GossipState::is_live);
        let id = self.prober.next_target(live, is_live, &mut self.prng)?;
        let incarnation = self.table.get(id)?.incarnation;
        Some((self.take_seq(), ProbeTarget { id, incarnation }))
    }

    /// Marks the target of a failed probe as a suspect. Also worsens the local health score, once
    /// for the probe and once for each missing nack, because the fault may be on this node
    /// (Lifeguard §IV-A).
    fn on_probe_failure(
        &mut self,
        ProbeFailure { target, missing_nacks }: ProbeFailure,
        now_ms: u64,
    ) {
        self.counters.probe_failures += 1;
        self.health.worsen();
        for _ in 0..missing_nacks {
            self.health.worsen();
        }

        let confirmers = BTreeSet::from([self.table.own().id]);
        self.merge_local_status(target, ReportedStatus::Suspect { confirmers }, now_ms);
    }

    /// Pings one random member that is marked dead, so that the two sides of a healed partition
    /// find each other again.
    ///
    /// The ping includes the update that marks the member dead. If the member is running, its ack
    /// carries a refutation. This ping is not a probe, so a missing ack has no effect. Members
    /// whose address now belongs to a live member are skipped.
    fn ping_dead_member(&mut self, now_ms: u64) {
        let mut dead = self.table.other_ids(|state| state == GossipState::Dead);
        dead.retain(|id| !self.table.is_address_taken_over(*id));
        for target in self.pick_random(dead, 1) {
            let seq = self.take_seq();
            self.send_to(target, PacketBody::Ping { seq, target }, now_ms);
        }
    }

    /// Records a state that this node has determined itself (suspect or dead), by merging it like
    /// an update from another member.
    fn merge_local_status(&mut self, target: ProbeTarget, status: ReportedStatus, now_ms: u64) {
        let ProbeTarget { id, incarnation } = target;
        // The member may have been removed from the table during the probe.
        if let Some(metadata) = self.table.get(id).map(GossipMember::metadata) {
            self.merge(MemberUpdate { id, incarnation, status, metadata }, now_ms);
        }
    }

    fn send_to(&mut self, id: NodeId, body: PacketBody, now_ms: u64) {
        if let Some(addr) = self.table.get(id).map(|member| member.peer_addr.clone()) {
            self.send(addr, id, body, now_ms);
        }
    }
}
