//! Moves leadership to the voter with the highest `leader-priority`. In elections, that setting
//! only breaks ties.
//!
//! ```text
//!   preferred voter ── peer info: wants leadership ──> leader: waits while it stays caught up, and then transfers
//! ```
//!
//! A *preferred voter* has a higher priority than the leader, and the wait is its *probation*. The
//! probation grows with each recent term that the voter has led, so a voter that keeps failing
//! causes few transfers. An operator's transfer *pins* the leader: priorities are ignored for a
//! while, so that they do not undo it. Any member may become the next leader, so every member
//! counts those terms, and every member is notified of an operator's transfer.

use std::collections::BTreeMap;

use super::context::MembershipContext;
use super::reconfiguration::view::MembershipView;
use crate::raft::LeaderHealth;
use crate::replica::message::PeerMessage;
use crate::types::{NodeId, Term};

/// How long a voter with a higher `leader-priority` must stay healthy before the leader transfers
/// leadership to it. The index is the number of times that it has recently led or been offered the
/// leadership, so a voter that keeps failing causes few transfers.
const PROBATION_MS: [u64; 6] = [30_000, 35_000, 45_000, 90_000, 180_000, 360_000];
/// A voter must stay healthy for longer before each further leadership transfer to it. That penalty
/// is reset this long after its last term or transfer began.
const ATTEMPTS_EXPIRY_MS: u64 = 20 * 60_000;
/// How long a leader that an operator has chosen is exempt from priority transfers.
const PINNED_MS: u64 = 10 * 60_000;

/// Decides when the leader hands leadership to a voter with a higher `leader-priority`, which is
/// called a preferred voter.
#[derive(Debug, Default)]
pub(crate) struct LeaderPriorities {
    /// On the leader: for each voter with a higher `leader-priority`, the time since which it has
    /// been healthy without interruption. It gets the leadership once that has lasted long enough.
    healthy_since_ms: BTreeMap<NodeId, u64>,
    /// For each preferred voter: the number of its recent terms and failed transfers, and the time
    /// of the last one.
    attempts: BTreeMap<NodeId, (usize, u64)>,
    /// The term and the time of an operator's last request for a leadership transfer. For
    /// `PINNED_MS` afterwards, the leader that it produces ignores `leader-priority`, so that the
    /// operator's choice is not undone.
    pinned: Option<(Term, u64)>,
}

impl LeaderPriorities {
    /// Records that an operator requested a transfer in `term`, which suspends priority transfers.
    /// The leader notifies all peers, because any of them may lead next.
    pub(super) fn pin<R>(&mut self, term: Term, cx: &mut MembershipContext<'_, R>) {
        self.pinned = Some((term, cx.now_ms));
        if cx.is_leader() && cx.leadership.term == term {
            for peer in cx.peers.connected() {
                cx.output.send(peer, PeerMessage::Transfer { term, to: None });
            }
        }
    }

    /// Records that the current leader has begun a term, if it has a `leader-priority`, and forgets
    /// old records. The more terms a voter has led recently, the longer it must stay healthy before
    /// leadership is transferred to it again.
    pub(super) fn observe<R>(&mut self, cx: &MembershipContext<'_, R>) {
        if let Some(leader) = cx.leadership.leader
            && cx.peers.info_of(leader).is_some_and(|peer_info| peer_info.leader_priority > 0)
        {
            self.count_attempt(leader, cx.leadership.since_ms);
        }
        self.attempts.retain(|_, (_, at_ms)| cx.now_ms < *at_ms + ATTEMPTS_EXPIRY_MS);
    }

    /// Returns a voter with a higher priority to which this leader should transfer now, and counts
    /// that as an attempt.
    pub(super) fn poll_successor<R>(
        &mut self,
        view: &MembershipView<'_>,
        cx: &MembershipContext<'_, R>,
    ) -> Option<NodeId> {
        let priority = |id: &NodeId| view.peer_infos[id].leader_priority;
        let is_preferred = |id: &NodeId| {
            view.peer_infos
                .get(id)
                .is_some_and(|peer_info| peer_info.wants_leadership && !peer_info.is_non_voter)
                && priority(id) > priority(&view.local)
                && view.caught_up(*id)
                && cx.raft.rank_of(*id).health >= LeaderHealth::SlowDisk
        };

        // A voter gets the leadership only after it has been healthy for a while. Restart that
        // period when its link reconnects, because the voter may have restarted. Also restart it
        // with each new leader, because the previous leader may have seen a fault.
        let since_ms = |id: NodeId| {
            let known_ms = self.healthy_since_ms.get(&id).copied().unwrap_or(cx.now_ms);
            known_ms.max(cx.peers.linked_ms(id)).max(view.leader_since_ms)
        };
        let preferred = view.configuration.voters.iter().copied().filter(is_preferred);
        self.healthy_since_ms = preferred.map(|id| (id, since_ms(id))).collect();

        let is_pinned = |(term, at_ms): (Term, u64)| {
            cx.leadership.term <= term.next() && cx.now_ms < at_ms + PINNED_MS
        };
        if self.pinned.is_some_and(is_pinned) {
            return None;
        }

        let has_passed_probation = |id| {
            self.healthy_since_ms
                .get(&id)
                .is_some_and(|since_ms| cx.now_ms >= since_ms + self.probation_ms(id))
        };
        let successor = cx.raft.best_successor(has_passed_probation)?;

        // Count the attempt now, and restart the time for which the successor must stay healthy, so
        // that a failed transfer is not retried at once.
        self.healthy_since_ms.remove(&successor);
        self.count_attempt(successor, cx.now_ms);
        Some(successor)
    }

    fn probation_ms(&self, id: NodeId) -> u64 {
        let attempts = self.attempts.get(&id).map_or(0, |(count, _)| *count);
        PROBATION_MS[attempts.min(PROBATION_MS.len() - 1)]
    }

    /// Records that `id` was offered the leadership or began a term, which lengthens the time that
    /// it must stay healthy before the next transfer. Events less than `PROBATION_MS[0]` apart
    /// count once, so that a transfer and the term that follows it are one attempt.
    fn count_attempt(&mut self, id: NodeId, at_ms: u64) {
        let (count, last_ms) = self.attempts.entry(id).or_insert((1, at_ms));
        if at_ms >= *last_ms + PROBATION_MS[0] {
            *count += 1;
            *last_ms = at_ms;
        }
    }
}
