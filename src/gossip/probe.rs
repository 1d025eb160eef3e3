//! Probes other members: SWIM's failure detector (§3.1) in round-robin order (§4.3).
//!
//! ```text
//!   |<----------------------- one period ----------------------->|
//!   | ping target                                                |
//!   |------------------> ack? -----------------------------------| alive: idle until the end
//!   |         timeout: ask k others to ping the target           |
//!   |                 |----------> ack? -------------------------| alive
//!   |                 |            nack: the helper is reachable,| no ack: the target is a suspect
//!   |                 |            but has no ack either         |
//! ```
//!
//! Every live member is probed once in each pass over a shuffled list. So a crash is first noticed
//! after at most twice as many periods as the list has members.

use std::collections::BTreeSet;

use crate::prng::Prng;
use crate::types::NodeId;

use super::limits::MAX_MEMBERS;

/// Schedules SWIM's probes (pings that test whether a member is alive), one per protocol period. It
/// stores the round-robin order of the members to probe, and the probe that waits for an ack.
#[derive(Clone, Debug)]
pub(super) struct ProbeScheduler {
    /// The members to probe in the current round-robin pass, in order. There are no duplicates, and
    /// at most [`MAX_MEMBERS`]. Some may no longer be live.
    probe_order: Vec<NodeId>,
    /// The position in `probe_order` of the next member to probe. The members before it were
    /// already probed or skipped in this round-robin pass.
    probed_count: usize,
    period_ends_ms: u64,
    probe: Option<ActiveProbe>,
}

#[derive(Clone, Debug)]
struct ActiveProbe {
    seq: u32,
    target: ProbeTarget,
    stage: ProbeStage,
}

/// The member being probed, with its SWIM incarnation number when the probe began. A failed probe
/// makes only that incarnation a suspect: if the member has announced a greater one since, that is
/// newer evidence that it is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProbeTarget {
    pub(super) id: NodeId,
    pub(super) incarnation: u64,
}

#[derive(Clone, Debug)]
enum ProbeStage {
    /// Only the target was pinged. Indirect probes start if it has not acked by `until_ms`.
    Direct { until_ms: u64 },
    /// A ping-req (a request to ping the target) was sent to each of `helpers`. `unresponsive` has
    /// the helpers that have sent neither an ack nor a nack yet.
    Indirect { helpers: BTreeSet<NodeId>, unresponsive: BTreeSet<NodeId> },
}

/// A probe without an ack within its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProbeFailure {
    pub(super) target: ProbeTarget,
    /// The number of members that were sent a ping-req, and returned neither an ack nor a nack.
    pub(super) missing_nacks: usize,
}

impl ProbeScheduler {
    /// Creates a prober whose first period begins at `first_ms`.
    pub(super) fn new(first_ms: u64) -> ProbeScheduler {
        ProbeScheduler {
            probe_order: Vec::new(),
            probed_count: 0,
            period_ends_ms: first_ms,
            probe: None,
        }
    }

    /// Returns the next deadline: the start of the indirect probes, or the end of the period.
    pub(super) fn deadline_ms(&self) -> u64 {
        let indirect_ms = self.probe.as_ref().and_then(ActiveProbe::direct_until_ms);
        indirect_ms.map_or(self.period_ends_ms, |indirect_ms| indirect_ms.min(self.period_ends_ms))
    }

    pub(super) fn is_period_over(&self, now_ms: u64) -> bool {
        now_ms >= self.period_ends_ms
    }

    /// Returns the next live member to probe, or `None` if there is none. `live` lists all other
    /// live members, and is only called when a new round-robin pass begins.
    pub(super) fn next_target(
        &mut self,
        live: impl Fn() -> Vec<NodeId>,
        is_live: impl Fn(NodeId) -> bool,
        prng: &mut Prng,
    ) -> Option<NodeId> {
        while let Some(&candidate) = self.probe_order.get(self.probed_count) {
            self.probed_count += 1;
            if is_live(candidate) {
                return Some(candidate);
            }
        }

        // The pass is complete: start the next one, in a new random order.
        self.probe_order = live();
        prng.shuffle(&mut self.probe_order);
        self.probed_count = self.probe_order.len().min(1);
        self.probe_order.first().copied()
    }

    /// Inserts a new member into the current round-robin pass at a random position (SWIM §4.3). If
    /// the list is full, the member is first probed in the next pass.
    pub(super) fn insert(&mut self, id: NodeId, prng: &mut Prng) {
        if self.probe_order.contains(&id) || self.probe_order.len() >= MAX_MEMBERS {
            return;
        }

        let at = prng.below(self.probe_order.len() as u64 + 1) as usize;
        self.probe_order.insert(at, id);
        if at < self.probed_count {
            self.probed_count += 1;
        }
    }

    /// Starts a period. `probe` is the sequence number and the target of its ping, or `None` if
    /// there is no member to probe.
    pub(super) fn begin_period(
        &mut self,
        probe: Option<(u32, ProbeTarget)>,
        now_ms: u64,
        timeout_ms: u64,
        period_ms: u64,
    ) {
        self.period_ends_ms = now_ms + period_ms;
        let stage = ProbeStage::Direct { until_ms: now_ms + timeout_ms };
        self.probe = probe.map(|(seq, target)| ActiveProbe { seq, target, stage });
    }

    /// Returns the sequence number and target of the probe if its direct timeout has expired.
    pub(super) fn due_indirect_probe(&self, now_ms: u64) -> Option<(u32, NodeId)> {
        let probe = self.probe.as_ref()?;
        (probe.direct_until_ms()? <= now_ms).then_some((probe.seq, probe.target.id))
    }

    /// Records that `helpers` were asked to ping the target.
    pub(super) fn begin_indirect(&mut self, helpers: BTreeSet<NodeId>) {
        if let Some(probe) = &mut self.probe {
            probe.stage = ProbeStage::Indirect { unresponsive: helpers.clone(), helpers };
        }
    }

    /// Ends the running probe successfully and returns true, if the ack has that probe's sequence
    /// number and comes from the probed member or from a member that was asked to ping it.
    pub(super) fn on_ack(&mut self, seq: u32, sender: NodeId) -> bool {
        let is_acked = self.probe.as_ref().is_some_and(|probe| {
            probe.seq == seq
                && match &probe.stage {
                    ProbeStage::Direct { .. } => probe.target.id == sender,
                    ProbeStage::Indirect { helpers, .. } => {
                        probe.target.id == sender || helpers.contains(&sender)
                    }
                }
        });
        if is_acked {
            self.probe = None;
        }
        is_acked
    }

    /// Handles a nack: the member that was sent a ping-req is reachable, but has no ack from the
    /// target.
    pub(super) fn on_nack(&mut self, seq: u32, sender: NodeId) {
        if let Some(ActiveProbe {
            seq: probe_seq,
            stage: ProbeStage::Indirect { unresponsive, .. },
            ..
        }) = &mut self.probe
            && *probe_seq == seq
        {
            unresponsive.remove(&sender);
        }
    }

    /// Ends the current SWIM protocol period. Returns a failure if the member probed in it has not
    /// acked, so that the caller marks that member as a suspect.
    pub(super) fn end_period(&mut self) -> Option<ProbeFailure> {
        let ActiveProbe { target, stage, .. } = self.probe.take()?;
        let missing_nacks = match stage {
            ProbeStage::Direct { .. } => 0,
            ProbeStage::Indirect { unresponsive, .. } => unresponsive.len(),
        };
        Some(ProbeFailure { target, missing_nacks })
    }

    /// Postpones the ping timeout and the end of the protocol period by `by_ms`. Called after a
    /// pause of this process, so that an ack that is still unread does not count as missing.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        self.period_ends_ms += by_ms;
        if let Some(ActiveProbe { stage: ProbeStage::Direct { until_ms }, .. }) = &mut self.probe {
            *until_ms += by_ms;
        }
    }
}

impl ActiveProbe {
    fn direct_until_ms(&self) -> Option<u64> {
        match self.stage {
            ProbeStage::Direct { until_ms } => Some(until_ms),
            ProbeStage::Indirect { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: ProbeTarget = ProbeTarget { id: NodeId(1), incarnation: 5 };

    fn ids(range: std::ops::Range<u64>) -> Vec<NodeId> {
        range.map(NodeId).collect()
    }

    #[test]
    fn each_pass_probes_every_member_once() {
        let mut prober = ProbeScheduler::new(0);
        let mut prng = Prng::new(3);
        for _ in 0..5 {
            let mut probe_order: Vec<NodeId> = (0..4)
                .map(|_| prober.next_target(|| ids(1..5), |_| true, &mut prng).expect("somebody"))
                .collect();
            probe_order.sort();
            assert_eq!(probe_order, ids(1..5));
        }
    }

    #[test]
    fn a_dead_member_is_skipped() {
        let mut prober = ProbeScheduler::new(0);
        let mut prng = Prng::new(3);
        let first = prober.next_target(|| ids(1..4), |_| true, &mut prng).expect("somebody");
        let gone = prober.probe_order[1];
        let next = prober.next_target(|| ids(1..4), |id| id != gone, &mut prng).expect("somebody");
        assert!(next != first && next != gone);
    }

    #[test]
    fn a_new_member_does_not_make_the_pass_skip_or_repeat_others() {
        for seed in 0..50 {
            let mut prober = ProbeScheduler::new(0);
            let mut prng = Prng::new(seed);
            let mut probed = Vec::new();
            for period in 0..8 {
                if period == 3 {
                    prober.insert(NodeId(100), &mut prng);
                    prober.insert(NodeId(100), &mut prng);
                }
                if prober.probed_count < prober.probe_order.len() || period == 0 {
                    probed.extend(prober.next_target(|| ids(1..7), |_| true, &mut prng));
                }
            }
            probed.retain(|id| *id != NodeId(100));
            probed.sort();
            assert_eq!(probed, ids(1..7), "seed {seed}");
        }
    }

    #[test]
    fn only_the_target_and_the_helpers_can_answer() {
        let mut prober = ProbeScheduler::new(0);
        let begin_period =
            |prober: &mut ProbeScheduler| prober.begin_period(Some((7, TARGET)), 0, 200, 500);
        begin_period(&mut prober);
        assert!(!prober.on_ack(8, NodeId(1)), "another probe's number");
        assert!(!prober.on_ack(7, NodeId(2)), "nobody was asked to help");
        assert_eq!(prober.due_indirect_probe(199), None);
        assert_eq!(prober.due_indirect_probe(200), Some((7, NodeId(1))));
        prober.begin_indirect(BTreeSet::from([NodeId(2), NodeId(3)]));
        assert!(!prober.on_ack(7, NodeId(4)), "not a helper");
        prober.on_nack(7, NodeId(3));
        prober.on_nack(7, NodeId(4));
        let failure = ProbeFailure { target: TARGET, missing_nacks: 1 };
        assert_eq!(prober.clone().end_period(), Some(failure));
        assert!(prober.on_ack(7, NodeId(2)));
        assert_eq!(prober.end_period(), None);
    }
}
