//! Ranks the voters by their suitability as leader. The ranking chooses the target of a leadership
//! transfer and breaks ties in elections. Safety does not depend on it.
//!
//! A transfer prefers a voter that is not stopping, has disk space, and has caught up. After a
//! failed transfer, the next one prefers another voter. Among the remaining voters, a fast disk
//! wins, then the higher `leader-priority`, and then the shorter `election-timeout`.
//!
//! In an election after a leader's crash, only those two settings count, and only between
//! candidates with equal logs. A preferred voter that campaigns gets two more heartbeat intervals
//! to win (see `election`). No election waits for a preferred voter that is down.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use super::progress::Progress;
use super::{Raft, RaftRole};
use crate::types::NodeId;

/// When the leader chooses a successor for a leadership transfer, it prefers voters that have
/// caught up with its log. A voter counts as such only if it has responded within this many
/// heartbeat intervals.
const RECENT_HEARTBEATS: u64 = 3;

/// The health and the settings by which a voter is chosen as leader.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderRank {
    /// The voter's current ability to lead.
    pub health: LeaderHealth,
    /// The voter's `leader-priority` setting. A higher priority is preferred.
    pub priority: u64,
    /// The voter's configured election timeout. A shorter one is preferred. If it is `None`, ties
    /// in elections with this voter are broken by node id alone.
    pub election_ms: Option<u64>,
}

impl LeaderRank {
    /// Returns a sort key by which the greater voter is the preferred leader: a higher
    /// `leader-priority` wins, and then a shorter election timeout.
    fn preference(self) -> (u64, Option<Reverse<u64>>) {
        (self.priority, self.election_ms.map(Reverse))
    }
}

/// The ability of a voter to lead, worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderHealth {
    /// The voter is about to be removed from the cluster.
    Leaving,
    /// The voter is shutting down.
    Stopping,
    /// The voter's disk is full, or the connection to it is down. A leadership transfer prefers
    /// even a voter with a slow disk.
    Degraded,
    /// The voter's disk is slow.
    SlowDisk,
    /// The voter has no known problem.
    #[default]
    Healthy,
}

impl Raft {
    /// Replaces the ranks of the voters, including this server's.
    pub fn set_ranks(&mut self, ranks: BTreeMap<NodeId, LeaderRank>) {
        self.ranks = ranks;
    }

    /// Returns the rank of a voter.
    #[must_use]
    pub fn rank_of(&self, id: NodeId) -> LeaderRank {
        self.ranks.get(&id).copied().unwrap_or_default()
    }

    /// Returns the best target for a leadership transfer, among the other voters that are in
    /// contact and satisfy `is_eligible`.
    ///
    /// The criteria are, in order: the voter is able to lead, if only with a slow disk; it has
    /// caught up; it has not recently failed a transfer; and then its disk speed, priority and
    /// election timeout. Catching up ranks above disk speed because writes are blocked until the
    /// target has the whole log.
    #[must_use]
    pub fn best_successor(&self, is_eligible: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        let timing = &self.config.timing;
        let ms_since_contact = |progress: &Progress| self.now_ms - progress.contact_ms();

        let candidates = leader.progress.iter().filter(|(peer, _)| {
            self.is_other_voter(**peer) && !self.is_unreachable(**peer) && is_eligible(**peer)
        });
        let best = candidates.max_by_key(|(peer, progress)| {
            let rank = self.rank_of(**peer);
            let has_caught_up = Some(progress.match_index()) >= self.earlier_commit()
                && ms_since_contact(progress) < RECENT_HEARTBEATS * timing.heartbeat_ms();

            // The sort key for choosing the next leader, most important criterion first. The first
            // field ranks a voter with a slow disk equal to a healthy one, so that having caught up
            // with the log matters more than disk speed.
            (
                rank.health.min(LeaderHealth::SlowDisk),
                has_caught_up,
                Reverse(leader.failed_transfers.get(*peer)),
                has_caught_up.then(|| (rank.health, rank.preference())),
                progress.match_index(),
                rank.health,
            )
        });
        best.map(|(peer, _)| *peer)
    }

    /// Compares this server's leader priority and election timeout with those of another candidate.
    /// `Greater` means that this server is preferred. Returns `Equal` if the election timeout of
    /// either is unknown. Health is ignored, because both servers must reach the same result and
    /// their views of each other's health may differ.
    pub(super) fn preference_over(&self, competitor: NodeId) -> Ordering {
        let own = self.rank_of(self.config.id);
        let other = self.rank_of(competitor);
        if own.election_ms.is_none() || other.election_ms.is_none() {
            return Ordering::Equal;
        }
        own.preference().cmp(&other.preference())
    }
}
