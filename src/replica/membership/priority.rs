//! Moves leadership to the voter with the highest `leader-priority`. In elections, that setting only breaks ties.
//!
//! ```text
//!   preferred voter ── Profile: wants leadership ──> leader: waits while it stays caught up, and then transfers
//! ```
//!
//! The wait grows with each recent term of that voter, so one that keeps failing costs few transfers. Any member may
//! lead next, so each counts those terms, and each hears of an operator's transfer.

use std::collections::BTreeMap;

use super::scope::Scope;
use super::view::View;
use crate::raft::Fitness;
use crate::replica::message::PeerMessage;
use crate::types::{NodeId, Term};

/// The time for which a preferred voter must stay healthy, by the number of its recent terms.
const PROBATION_MS: [u64; 6] = [30_000, 35_000, 45_000, 90_000, 180_000, 360_000];
/// Its terms are forgotten once the last one has begun this long ago.
const MEMORY_MS: u64 = 20 * 60_000;
/// The time for which the leader that an operator has chosen stays.
const PINNED_MS: u64 = 10 * 60_000;

/// The preferred voters, as one member knows them.
#[derive(Debug, Default)]
pub(crate) struct Priorities {
    /// As the leader: the time since when each preferred voter has been healthy.
    healthy_ms: BTreeMap<NodeId, u64>,
    /// The number of recent terms and failed transfers of each, and the time of the last.
    attempts: BTreeMap<NodeId, (usize, u64)>,
    /// The term in which an operator has last asked for a transfer, and the time of that.
    pinned: Option<(Term, u64)>,
}

impl Priorities {
    /// Notes an operator's transfer in `term`. The leader tells all peers.
    pub(super) fn pin<R>(&mut self, term: Term, cx: &mut Scope<'_, R>) {
        self.pinned = Some((term, cx.now_ms));
        if cx.is_leader() && cx.leadership.term == term {
            for peer in cx.peers.connected() {
                cx.output.send(peer, PeerMessage::Transfer { term, to: None });
            }
        }
    }

    /// Counts the term of a preferred leader, and forgets old terms.
    pub(super) fn observe<R>(&mut self, cx: &Scope<'_, R>) {
        if let Some(leader) = cx.leadership.leader
            && cx.peers.profile_of(leader).is_some_and(|profile| profile.leader_priority > 0)
        {
            self.count_attempt(leader, cx.leadership.since_ms);
        }
        self.attempts.retain(|_, (_, at_ms)| cx.now_ms < *at_ms + MEMORY_MS);
    }

    /// Returns the voter to which this leader should transfer now.
    pub(super) fn successor<R>(&mut self, view: &View<'_>, cx: &Scope<'_, R>) -> Option<NodeId> {
        let priority = |id: &NodeId| view.profiles[id].leader_priority;
        let is_preferred = |id: &NodeId| {
            view.profiles
                .get(id)
                .is_some_and(|profile| profile.wants_leadership && !profile.is_non_voter)
                && priority(id) > priority(&view.local)
                && view.caught_up(*id)
                && cx.raft.rank_of(*id).fitness >= Fitness::Slow
        };

        // A new link may come from a new process, and another leader may have seen a fault.
        let since_ms = |id: NodeId| {
            let known_ms = self.healthy_ms.get(&id).copied().unwrap_or(cx.now_ms);
            known_ms.max(cx.peers.linked_ms(id)).max(view.led_since_ms)
        };
        let preferred = view.configuration.voters.iter().copied().filter(is_preferred);
        self.healthy_ms = preferred.map(|id| (id, since_ms(id))).collect();

        let is_pinned = |(term, at_ms): (Term, u64)| {
            cx.leadership.term <= term.next() && cx.now_ms < at_ms + PINNED_MS
        };
        if self.pinned.is_some_and(is_pinned) {
            return None;
        }
        let is_proven = |id| {
            self.healthy_ms
                .get(&id)
                .is_some_and(|since_ms| cx.now_ms >= since_ms + self.probation_ms(id))
        };
        let successor = cx.raft.best_successor(is_proven)?;

        // The transfer may fail.
        self.healthy_ms.remove(&successor);
        self.count_attempt(successor, cx.now_ms);
        Some(successor)
    }

    fn probation_ms(&self, id: NodeId) -> u64 {
        let attempts = self.attempts.get(&id).map_or(0, |(count, _)| *count);
        PROBATION_MS[attempts.min(PROBATION_MS.len() - 1)]
    }

    /// Counts a transfer, or the start of a term. Those within one probation count as one.
    fn count_attempt(&mut self, id: NodeId, at_ms: u64) {
        let (count, last_ms) = self.attempts.entry(id).or_insert((1, at_ms));
        if at_ms >= *last_ms + PROBATION_MS[0] {
            *count += 1;
            *last_ms = at_ms;
        }
    }
}
