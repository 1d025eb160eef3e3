//! Reports a server's state for membership policy, health checks and operators.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use super::progress::{Progress, ProgressState};
use super::{LogPosition, Raft, RaftRole, quorum};
use crate::types::{AdaptiveTiming, Configuration, EntryKind, HardState, Index, NodeId, Term};

/// A point-in-time view of one server's Raft state.
#[derive(Clone, Debug)]
pub struct RaftStatus<'a> {
    /// The id of the server.
    pub id: NodeId,
    /// The role of the server in its term.
    pub role: RoleName,
    /// The current term.
    pub term: Term,
    /// The leader of the term, if known. It is `None` after an election timeout without contact.
    pub leader: Option<NodeId>,
    /// The commit index.
    pub commit: Index,
    /// The leader's commit index one election timeout ago, but at least the index of the first
    /// entry of its term. A follower that has stored this index counts as caught up; the current
    /// commit index would be a moving target under load. `None` if this server is not the leader.
    pub earlier_commit: Option<Index>,
    /// The index of the last entry in the log.
    pub last_index: Index,
    /// The index of the first entry kept, or of the next entry if the log is empty.
    pub first_index: Index,
    /// The index of the newest durable snapshot.
    pub snapshot_index: Index,
    /// The active configuration: the latest one in the log, committed or not.
    pub configuration: &'a Configuration,
    /// The index of the latest committed configuration, or of the snapshot that holds it.
    pub committed_configuration_index: Index,
    /// Whether a configuration change is incomplete.
    pub has_pending_change: bool,
    /// The leader's view of every other member. Empty on other servers.
    pub progress: BTreeMap<NodeId, PeerStatus>,
}

/// The frequently changing part of a server's Raft state. Unlike `RaftStatus`, it needs no
/// allocation, so callers can check it after every message or tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftSummary {
    /// The role of the server in its term.
    pub role: RoleName,
    /// The current term and vote, durable or not.
    pub hard_state: HardState,
    /// The commit index.
    pub commit: Index,
    /// The position of the last entry in the log.
    pub last: LogPosition,
    /// The index of the active configuration.
    pub configuration_index: Index,
}

/// The leader's view of a follower or learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer's log is durable and matches the leader's up to this index.
    pub match_index: Index,
    /// The time of the peer's last message, in ms of the leader's clock.
    pub last_contact_ms: u64,
    /// The replication mode of the peer.
    pub state: ProgressState,
}

/// The role of a server in its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Appends entries to the log and replicates them.
    Leader,
    /// Stores the leader's entries, and may vote.
    Follower,
    /// Runs a pre-vote, to find out whether it could win an election.
    PreCandidate,
    /// Runs a campaign, and requests votes in a new term.
    Candidate,
    /// Stores the leader's entries, and does not vote. A server that is in no configuration yet
    /// also has this role.
    Learner,
}

/// The time and the leader's commit index at each heartbeat of the last election timeout, oldest
/// first. A follower that has stored the oldest of these indexes counts as caught up, for example
/// when the leader chooses a successor.
#[derive(Clone, Debug)]
pub(super) struct RecentCommits(VecDeque<(u64, Index)>);

impl RecentCommits {
    pub(super) fn new(first: Index, now_ms: u64) -> RecentCommits {
        RecentCommits([(now_ms, first)].into())
    }

    pub(super) fn record(&mut self, commit: Index, timing: &AdaptiveTiming, now_ms: u64) {
        self.0.push_back((now_ms, commit));
        while self.0.get(1).is_some_and(|(at_ms, _)| now_ms - at_ms >= timing.election_ms()) {
            self.0.pop_front();
        }
    }
}

impl Raft {
    /// Returns the state of the server and, on the leader, of its followers.
    #[must_use]
    pub fn status(&self) -> RaftStatus<'_> {
        RaftStatus {
            id: self.config.id,
            role: self.role_name(),
            term: self.term(),
            leader: self.leader,
            commit: self.log.commit(),
            earlier_commit: self.earlier_commit(),
            last_index: self.log.last_index(),
            first_index: self.log.first_index(),
            snapshot_index: self.log.snapshot().index,
            configuration: self.log.configuration(),
            committed_configuration_index: self.log.committed_configuration_index(),
            has_pending_change: self.has_pending_change(),
            progress: self.peers(),
        }
    }

    /// Returns the current term and its leader, if known. Callers use it after every input, because
    /// it is cheaper than [`status`](Raft::status).
    #[must_use]
    pub fn leadership(&self) -> (Term, Option<NodeId>) {
        (self.term(), self.leader)
    }

    /// Returns whether the voters that satisfy the predicate are a majority. A joint configuration
    /// needs a majority of both voter sets.
    #[must_use]
    pub fn is_majority(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        quorum::majority_value(self.log.configuration(), predicate) == Some(true)
    }

    /// Returns the role, term, vote, commit index and end of the log, without the cost of a full
    /// [`status`](Raft::status).
    #[must_use]
    pub fn summary(&self) -> RaftSummary {
        RaftSummary {
            role: self.role_name(),
            hard_state: self.hard_state,
            commit: self.log.commit(),
            last: self.log.last(),
            configuration_index: self.log.configuration_index(),
        }
    }

    /// Returns the index and term of the active configuration, which identify it. The term is
    /// `None` if its entry was dropped from the log.
    #[must_use]
    pub fn configuration_index_and_term(&self) -> (Index, Option<Term>) {
        let index = self.log.configuration_index();
        (index, self.term_at(index))
    }

    /// Returns the active configuration.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        self.log.configuration()
    }

    /// Returns the configuration of the newest snapshot.
    #[must_use]
    pub fn snapshot_configuration(&self) -> &Configuration {
        &self.log.snapshot().configuration
    }

    /// Returns the term of the entry at `index`, or `None` if the log does not hold it.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.position(index).map(|position| position.term)
    }

    /// Returns whether the log may have client commands after `position`, comparing by term and
    /// then by index. No-op and configuration entries do not count. Entries that are not in memory
    /// are assumed to have commands.
    #[must_use]
    pub fn has_commands_after(&self, position: LogPosition) -> bool {
        let is_later =
            |other: LogPosition| (other.term, other.index) > (position.term, position.index);
        let mut current = self.log.last();
        while is_later(current) {
            match (self.log.get(current.index), self.log.position(current.index.prev())) {
                (Some(entry), Some(prev)) if entry.kind() != EntryKind::Commands => current = prev,
                _ => return true,
            }
        }
        false
    }

    fn role_name(&self) -> RoleName {
        match self.role {
            RaftRole::Leader(_) => RoleName::Leader,
            RaftRole::PreCandidate(_) => RoleName::PreCandidate,
            RaftRole::Candidate(_) => RoleName::Candidate,
            RaftRole::Follower if self.log.configuration().is_voter(self.config.id) => {
                RoleName::Follower
            }
            RaftRole::Follower => RoleName::Learner,
        }
    }

    /// Returns the leader's commit index of one election timeout ago, or `None` if this server is
    /// not the leader. A follower that has stored this index counts as caught up.
    pub(super) fn earlier_commit(&self) -> Option<Index> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        leader.recent_commits.0.front().map(|(_, commit)| *commit)
    }

    fn peers(&self) -> BTreeMap<NodeId, PeerStatus> {
        let RaftRole::Leader(leader) = &self.role else { return BTreeMap::new() };
        let status = |progress: &Progress| PeerStatus {
            match_index: progress.match_index(),
            last_contact_ms: progress.contact_ms(),
            state: progress.state(),
        };
        leader.progress.iter().map(|(&peer, progress)| (peer, status(progress))).collect()
    }
}

impl fmt::Display for RoleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RoleName::Leader => "leader",
            RoleName::Follower => "follower",
            RoleName::PreCandidate => "pre-candidate",
            RoleName::Candidate => "candidate",
            RoleName::Learner => "learner",
        })
    }
}
