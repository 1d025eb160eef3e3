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

/// The order of the probes, and the current probe.
#[derive(Clone, Debug)]
pub(super) struct Prober {
    /// The members to probe in the current round-robin pass, in order. There are no duplicates, and at most [`MAX_MEMBERS`]. Some may no longer be live.
    pass: Vec<NodeId>,
    /// The number of members at the front of the list that this pass has already probed or skipped.
    done: usize,
    period_ends_ms: u64,
    probe: Option<Probe>,
}

#[derive(Clone, Debug)]
struct Probe {
    seq: u32,
    target: Target,
    stage: Stage,
}

/// The probed member, with its incarnation when the probe began. If the member has raised its incarnation since, a failed probe must not make the new incarnation a suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) id: NodeId,
    pub(super) incarnation: u64,
}

#[derive(Clone, Debug)]
enum Stage {
    /// Only the target was pinged. Indirect probes start if it has not acked by `until_ms`.
    Direct { until_ms: u64 },
    /// A ping-req was sent to each of `helpers`. The second set has the helpers that have sent neither an ack nor a nack yet.
    Indirect { helpers: BTreeSet<NodeId>, silent: BTreeSet<NodeId> },
}

/// A probe without an ack within its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) target: Target,
    /// The number of members that were sent a ping-req, and returned neither an ack nor a nack.
    pub(super) missing_nacks: usize,
}

impl Prober {
    /// Creates a prober whose first period begins at `first_ms`.
    pub(super) fn new(first_ms: u64) -> Prober {
        Prober { pass: Vec::new(), done: 0, period_ends_ms: first_ms, probe: None }
    }

    /// Returns the next deadline: the start of the indirect probes, or the end of the period.
    pub(super) fn deadline_ms(&self) -> u64 {
        let help_ms = self.probe.as_ref().and_then(Probe::direct_until_ms);
        help_ms.map_or(self.period_ends_ms, |help_ms| help_ms.min(self.period_ends_ms))
    }

    pub(super) fn is_period_over(&self, now_ms: u64) -> bool {
        now_ms >= self.period_ends_ms
    }

    /// Returns the next live member to probe, or `None` if there is none.
    pub(super) fn next_target(
        &mut self,
        live: impl Fn() -> Vec<NodeId>,
        is_live: impl Fn(NodeId) -> bool,
        prng: &mut Prng,
    ) -> Option<NodeId> {
        while let Some(&candidate) = self.pass.get(self.done) {
            self.done += 1;
            if is_live(candidate) {
                return Some(candidate);
            }
        }

        // The pass is complete: start the next one, in a new random order.
        self.pass = live();
        prng.shuffle(&mut self.pass);
        self.done = self.pass.len().min(1);
        self.pass.first().copied()
    }

    /// Inserts a new member into the current round-robin pass at a random position (SWIM §4.3). If the list is full, the member is first probed in the next pass.
    pub(super) fn insert(&mut self, id: NodeId, prng: &mut Prng) {
        if self.pass.contains(&id) || self.pass.len() >= MAX_MEMBERS {
            return;
        }

        let at = prng.below(self.pass.len() as u64 + 1) as usize;
        self.pass.insert(at, id);
        if at < self.done {
            self.done += 1;
        }
    }

    /// Starts a period, with `probe` if there is a member to probe.
    pub(super) fn begin(
        &mut self,
        probe: Option<(u32, Target)>,
        now_ms: u64,
        timeout_ms: u64,
        period_ms: u64,
    ) {
        self.period_ends_ms = now_ms + period_ms;
        let stage = Stage::Direct { until_ms: now_ms + timeout_ms };
        self.probe = probe.map(|(seq, target)| Probe { seq, target, stage });
    }

    /// Returns the sequence number and target of the probe if its direct timeout has expired.
    pub(super) fn needs_help(&self, now_ms: u64) -> Option<(u32, NodeId)> {
        let probe = self.probe.as_ref()?;
        (probe.direct_until_ms()? <= now_ms).then_some((probe.seq, probe.target.id))
    }

    /// Records that `helpers` were asked to ping the target.
    pub(super) fn asked(&mut self, helpers: BTreeSet<NodeId>) {
        if let Some(probe) = &mut self.probe {
            probe.stage = Stage::Indirect { silent: helpers.clone(), helpers };
        }
    }

    /// Handles an ack. Returns true if it ended the probe.
    pub(super) fn ack(&mut self, seq: u32, sender: NodeId) -> bool {
        let answered = self.probe.as_ref().is_some_and(|probe| {
            probe.seq == seq
                && match &probe.stage {
                    Stage::Direct { .. } => probe.target.id == sender,
                    Stage::Indirect { helpers, .. } => {
                        probe.target.id == sender || helpers.contains(&sender)
                    }
                }
        });
        if answered {
            self.probe = None;
        }
        answered
    }

    /// Handles a nack: the member that was sent a ping-req is reachable, but has no ack from the target.
    pub(super) fn nack(&mut self, seq: u32, sender: NodeId) {
        if let Some(Probe { seq: own, stage: Stage::Indirect { silent, .. }, .. }) = &mut self.probe
            && *own == seq
        {
            silent.remove(&sender);
        }
    }

    /// Ends the period. Returns the failure if its probe has no ack yet.
    pub(super) fn conclude(&mut self) -> Option<Failure> {
        let Probe { target, stage, .. } = self.probe.take()?;
        let missing_nacks = match stage {
            Stage::Direct { .. } => 0,
            Stage::Indirect { silent, .. } => silent.len(),
        };
        Some(Failure { target, missing_nacks })
    }

    /// Postpones every deadline.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        self.period_ends_ms += by_ms;
        if let Some(Probe { stage: Stage::Direct { until_ms }, .. }) = &mut self.probe {
            *until_ms += by_ms;
        }
    }
}

impl Probe {
    fn direct_until_ms(&self) -> Option<u64> {
        match self.stage {
            Stage::Direct { until_ms } => Some(until_ms),
            Stage::Indirect { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: Target = Target { id: NodeId(1), incarnation: 5 };

    fn ids(range: std::ops::Range<u64>) -> Vec<NodeId> {
        range.map(NodeId).collect()
    }

    #[test]
    fn each_pass_probes_every_member_once() {
        let mut prober = Prober::new(0);
        let mut prng = Prng::new(3);
        for _ in 0..5 {
            let mut pass: Vec<NodeId> = (0..4)
                .map(|_| prober.next_target(|| ids(1..5), |_| true, &mut prng).expect("somebody"))
                .collect();
            pass.sort();
            assert_eq!(pass, ids(1..5));
        }
    }

    #[test]
    fn a_dead_member_is_skipped() {
        let mut prober = Prober::new(0);
        let mut prng = Prng::new(3);
        let first = prober.next_target(|| ids(1..4), |_| true, &mut prng).expect("somebody");
        let gone = prober.pass[1];
        let next = prober.next_target(|| ids(1..4), |id| id != gone, &mut prng).expect("somebody");
        assert!(next != first && next != gone);
    }

    #[test]
    fn a_new_member_does_not_change_the_turns_of_the_others() {
        for seed in 0..50 {
            let mut prober = Prober::new(0);
            let mut prng = Prng::new(seed);
            let mut turns = Vec::new();
            for turn in 0..8 {
                if turn == 3 {
                    prober.insert(NodeId(100), &mut prng);
                    prober.insert(NodeId(100), &mut prng);
                }
                if prober.done < prober.pass.len() || turn == 0 {
                    turns.extend(prober.next_target(|| ids(1..7), |_| true, &mut prng));
                }
            }
            turns.retain(|id| *id != NodeId(100));
            turns.sort();
            assert_eq!(turns, ids(1..7), "seed {seed}");
        }
    }

    #[test]
    fn only_the_target_and_the_helpers_can_answer() {
        let mut prober = Prober::new(0);
        let begin = |prober: &mut Prober| prober.begin(Some((7, TARGET)), 0, 200, 500);
        begin(&mut prober);
        assert!(!prober.ack(8, NodeId(1)), "another probe's number");
        assert!(!prober.ack(7, NodeId(2)), "nobody was asked to help");
        assert_eq!(prober.needs_help(199), None);
        assert_eq!(prober.needs_help(200), Some((7, NodeId(1))));
        prober.asked(BTreeSet::from([NodeId(2), NodeId(3)]));
        assert!(!prober.ack(7, NodeId(4)), "not a helper");
        prober.nack(7, NodeId(3));
        prober.nack(7, NodeId(4));
        let failure = Failure { target: TARGET, missing_nacks: 1 };
        assert_eq!(prober.clone().conclude(), Some(failure));
        assert!(prober.ack(7, NodeId(2)));
        assert_eq!(prober.conclude(), None);
    }
}
