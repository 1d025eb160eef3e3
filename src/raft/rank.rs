//! Ranks the voters as leaders, for every transfer and for ties in elections. No promise of safety depends on it.
//!
//! A transfer goes to a voter that is neither stopping nor full, and has caught up. If it fails, the next
//! one prefers another voter. Among the rest, a fast disk wins, then the higher `leader-priority`, and then
//! the shorter `election-timeout`.
//!
//! After a crash, only those two settings count, and only among equal logs. A preferred voter that campaigns
//! gets two more heartbeats to win (`election`). No election waits for a preferred voter that is down.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use super::progress::Progress;
use super::{Raft, Role};
use crate::types::NodeId;

/// A successor counts as caught up only if it has answered within this many heartbeats.
const RECENT_HEARTBEATS: u64 = 3;

/// The health and the settings by which a voter is chosen as leader.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rank {
    /// Its ability to lead.
    pub fitness: Fitness,
    /// Its priority. A higher one is preferred.
    pub priority: u64,
    /// Its configured election timeout. A shorter one is preferred. With `None`, it breaks ties by id alone.
    pub election_ms: Option<u64>,
}

impl Rank {
    /// Returns its settings in their order of importance. The greater value is preferred.
    fn preference(self) -> (u64, Option<Reverse<u64>>) {
        (self.priority, self.election_ms.map(Reverse))
    }
}

/// The ability of a voter to lead, worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It is about to be removed.
    Leaving,
    /// It shuts down.
    Stopping,
    /// Its disk is full, or its link is down.
    Poor,
    /// Its disk is slow.
    Slow,
    /// Nothing speaks against it.
    #[default]
    Fit,
}

impl Raft {
    /// Replaces the ranks of the voters, including this server's.
    pub fn set_ranks(&mut self, ranks: BTreeMap<NodeId, Rank>) {
        self.ranks = ranks;
    }

    /// Returns the rank of a voter.
    #[must_use]
    pub fn rank_of(&self, id: NodeId) -> Rank {
        self.ranks.get(&id).copied().unwrap_or_default()
    }

    /// Returns the best of the other voters that are in contact and eligible.
    ///
    /// Writes wait until the successor has the whole log. So it must first be able to lead, and then have caught up: a
    /// slow disk costs less than a long catch-up. Among equals, one that has not just failed a transfer wins. Its disk,
    /// its priority and its election timeout count only after that.
    #[must_use]
    pub fn best_successor(&self, is_eligible: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let timing = &self.config.timing;
        let silent_ms = |progress: &Progress| self.now_ms - progress.contact_ms();

        let candidates = leader.progress.iter().filter(|(peer, _)| {
            self.may_take_over(**peer) && !self.is_silent(**peer) && is_eligible(**peer)
        });
        let best = candidates.max_by_key(|(peer, progress)| {
            let rank = self.rank_of(**peer);
            let has_caught_up = Some(progress.match_index()) >= self.earlier_commit()
                && silent_ms(progress) < RECENT_HEARTBEATS * timing.heartbeat_ms();

            (
                rank.fitness.min(Fitness::Slow),
                has_caught_up,
                Reverse(leader.failed_transfers.get(*peer)),
                has_caught_up.then(|| (rank.fitness, rank.preference())),
                progress.match_index(),
                rank.fitness,
            )
        });
        best.map(|(peer, _)| *peer)
    }

    /// Compares this server's settings with a rival's. `Greater` prefers this server. Both must come to the same
    /// result, so their fitness does not count.
    pub(super) fn preference_over(&self, rival: NodeId) -> Ordering {
        let [own, other] = [self.config.id, rival].map(|id| {
            let rank = self.rank_of(id);
            rank.election_ms.map(|_| rank.preference())
        });
        own.zip(other).map_or(Ordering::Equal, |(own, other)| own.cmp(&other))
    }
}
