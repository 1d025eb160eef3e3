//! Runs the periodic work of a gossip node: probes, indirect probes, suspicion timeouts and gossip rounds.

use std::collections::BTreeSet;

use crate::types::NodeId;

use super::member::{Member, State, Update, Verdict};
use super::message::Body;
use super::node::Gossip;
use super::probe::{Failure, Target};
use super::relay::Origin;

impl Gossip {
    /// Asks k random members to ping the target if its direct probe has timed out (SWIM §3.1).
    pub(super) fn ask_helpers_when_due(&mut self, now_ms: u64) {
        let Some((seq, target)) = self.prober.needs_help(now_ms) else { return };

        let mut candidates = self.table.others(|state| state == State::Alive);
        candidates.retain(|id| *id != target);
        let helpers = self.pick(candidates, self.config.indirect_probes);
        self.prober.asked(helpers.iter().copied().collect::<BTreeSet<NodeId>>());

        let Some(addr) = self.table.get(target).map(|member| member.addr) else { return };
        for helper in helpers {
            self.send_to(helper, Body::PingReq { seq, target, addr }, now_ms);
        }
    }

    /// Evaluates the probe of the period that has ended, and begins the next period.
    pub(super) fn next_period_when_due(&mut self, now_ms: u64) {
        if !self.prober.is_period_over(now_ms) {
            return;
        }

        if let Some(failure) = self.prober.conclude() {
            self.probe_failed(failure, now_ms);
        }

        // Drop the measurements of members that are no longer live, or no longer in the table.
        self.round_trips.retain(|id| self.table.get(id).is_some_and(|it| it.state.is_live()));
        self.silences.retain(|id| self.table.get(id).is_some());

        // A node that has left keeps its timer running, but probes no other member.
        let is_member = self.table.own().state.is_live();
        let probe = if is_member { self.next_probe() } else { None };
        let timeout_ms = self.health.stretch(self.config.probe_timeout_ms);
        let period_ms = self.health.stretch(self.config.probe_interval_ms);
        self.prober.begin(probe, now_ms, timeout_ms, period_ms);

        if let Some((seq, Target { id: target, .. })) = probe {
            self.round_trips.pinged(seq, target, now_ms);
            self.send_to(target, Body::Ping { seq, target }, now_ms);
        }

        if is_member {
            self.knock(now_ms);
        }
    }

    /// Pings `target` on behalf of the member that sent a ping-req. Sends that member a nack at once if too many relayed probes are already in flight.
    pub(super) fn relay(&mut self, origin: Origin, target: NodeId, addr: String, now_ms: u64) {
        let seq = self.take_seq();
        if self.relays.begin(seq, target, origin.clone(), now_ms, self.config.probe_timeout_ms) {
            self.send(addr, target, Body::Ping { seq, target }, now_ms);
        } else {
            self.send(origin.addr, origin.id, Body::Nack { seq: origin.seq }, now_ms);
        }
    }

    /// Sends a nack for each relayed probe whose target has not acked in time. The nack shows the requester that its own network works. Without the nack, the requester would worsen its local health score.
    pub(super) fn send_nacks(&mut self, now_ms: u64) {
        for origin in self.relays.nacks(now_ms) {
            self.send(origin.addr, origin.id, Body::Nack { seq: origin.seq }, now_ms);
        }
    }

    /// Declares each suspect dead whose suspicion timeout has expired.
    pub(super) fn expire_suspects(&mut self, now_ms: u64) {
        for expired_suspects in self.table.expired_suspects(now_ms) {
            let forget_in_ms = self.config.forget_after_ms as u32;
            self.conclude(expired_suspects, Verdict::Dead { forget_in_ms }, now_ms);
        }
    }

    /// Sends the pending updates, if there are any, to a few random members.
    pub(super) fn gossip_round(&mut self, now_ms: u64) {
        let candidates = self.table.others(State::is_live);
        for id in self.pick(candidates, self.config.gossip_fanout) {
            if !self.rumours.is_empty() {
                self.send_to(id, Body::Gossip, now_ms);
            }
        }
    }

    /// Returns up to `count` random elements of `candidates`.
    pub(super) fn pick(&mut self, mut candidates: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        self.prng.shuffle(&mut candidates);
        candidates.truncate(count);
        candidates
    }

    /// Chooses the next member to probe, and allocates the sequence number of the ping.
    fn next_probe(&mut self) -> Option<(u32, Target)> {
        let table = &self.table;
        let is_live = |id| table.get(id).is_some_and(|member| member.state.is_live());
        let live = || table.others(State::is_live);
        let id = self.prober.next_target(live, is_live, &mut self.prng)?;
        let incarnation = self.table.get(id)?.incarnation;
        Some((self.take_seq(), Target { id, incarnation }))
    }

    /// Marks the target of a failed probe as a suspect. Also worsens the local health score, once for the probe and once for each missing nack, because the fault may be on this node (Lifeguard §IV-A).
    fn probe_failed(&mut self, Failure { target, missing_nacks }: Failure, now_ms: u64) {
        self.counts.probe_failures += 1;
        self.health.worsen();
        for _ in 0..missing_nacks {
            self.health.worsen();
        }

        let accusers = BTreeSet::from([self.table.own().id]);
        self.conclude(target, Verdict::Suspect { accusers }, now_ms);
    }

    /// Pings one random member that is marked dead, so that the two sides of a healed partition find each other again.
    ///
    /// The ping includes the update that marks the member dead. If the member is running, its ack carries a refutation. This ping is not a probe, so a missing ack has no effect. Members whose address now belongs to a live member are skipped.
    fn knock(&mut self, now_ms: u64) {
        let mut dead = self.table.others(|state| state == State::Dead);
        dead.retain(|id| !self.table.is_address_taken_over(*id));
        for target in self.pick(dead, 1) {
            let seq = self.take_seq();
            self.send_to(target, Body::Ping { seq, target }, now_ms);
        }
    }

    /// Records a state that this node has determined itself (suspect or dead), by merging it like an update from another member.
    fn conclude(&mut self, about: Target, verdict: Verdict, now_ms: u64) {
        let Target { id, incarnation } = about;
        // The member may have been removed from the table during the probe.
        if let Some(metadata) = self.table.get(id).map(Member::metadata) {
            self.merge(Update { id, incarnation, verdict, metadata }, now_ms);
        }
    }

    fn send_to(&mut self, id: NodeId, body: Body, now_ms: u64) {
        if let Some(addr) = self.table.get(id).map(|member| member.peer_addr.clone()) {
            self.send(addr, id, body, now_ms);
        }
    }
}
