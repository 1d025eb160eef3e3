//! Says whether this server can serve, and why not. Probes, the status and calls all ask here.
//!
//! ```text
//!   ready ──────── calls are served
//!   not ready ──┬─ calls wait, and fail after a while     no other server is known to do better
//!               └─ calls and streams are sent away        the others may serve them
//! ```
//!
//! Heartbeats do not show that a follower is behind: their commit index ends where its log does. So a
//! follower whose log is idle asks the leader for a read index from time to time.

use strum::VariantArray;
use thiserror::Error;

use crate::gossip::State;
use crate::replica::majority::{LOST_MAJORITY_REMEDY, Majority};
use crate::replica::node::departure::Departure;
use crate::replica::{Bootstrap, Event, Failure, Replica};
use crate::types::{Index, LogRoom, NodeId};

/// The time for which forwarded writes count as undeliverable, in timeouts of a call.
const UNDELIVERED_CALLS: u64 = 2;
/// The least interval between two requests for another leader, in timeouts of a call.
const ASK_CALLS: u64 = 12;

/// The reason why a server is not ready. Peers send its place in this list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, VariantArray)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Unready {
    #[error("it is shutting down")]
    Stopping,
    #[error("no cluster has admitted it yet")]
    NotAdmitted,
    #[error("it knows no leader")]
    NoLeader,
    #[error("its disk is full")]
    DiskFull,
    #[error("committed entries do not reach its disk")]
    Stalled,
    #[error("its writes do not reach the leader")]
    Undelivered,
    #[error("it has not caught up with the leader")]
    CatchingUp,
    #[error("it does not vote yet")]
    NotVoting,
    #[error("it knows no leader, and reaches no majority of the voters; {LOST_MAJORITY_REMEDY}")]
    NoMajority,
    #[error(
        "it is restored and lacks a majority (start the other members, empty or with the same backup)"
    )]
    Restored,
}

/// The evidence of whether this server gets the cluster's entries, and the leader its writes.
#[derive(Debug, Default)]
pub(crate) struct Serving {
    /// The greatest read index so far. A majority has the entries up to it.
    committed: Index,
    /// The last time when the log took data, or a read round ended.
    informed_ms: u64,
    /// The last time when the log took data, or lacked none.
    progress_ms: u64,
    is_stalled: bool,
    /// The time at which a write was forwarded that was given up, if the leader has received none since.
    given_up_ms: Option<u64>,
    /// The time until which forwarded writes count as undeliverable.
    undelivered_until_ms: Option<u64>,
    /// The time until which a founder's calls wait for the first entry, because no other server does better.
    founding_until_ms: Option<u64>,
    /// The time before which this server asks for no other leader.
    ask_at_ms: u64,
    /// The reason for which clients were sent away at the last housekeeping.
    logged: Option<Unready>,
    majority: Majority,
}

impl Serving {
    /// Notes that data of the log has reached the disk, or is arriving.
    pub(crate) fn progressed(&mut self, now_ms: u64) {
        (self.informed_ms, self.progress_ms) = (now_ms, now_ms);
    }

    /// Notes the result of a read round.
    pub(crate) fn confirmed(&mut self, index: Index, now_ms: u64) {
        (self.committed, self.informed_ms) = (self.committed.max(index), now_ms);
    }

    /// Leaves a pause of the process out of the time without progress.
    pub(crate) fn postpone(&mut self, by_ms: u64) {
        self.progress_ms += by_ms;
    }

    /// Forgets the evidence about the path to the former leader.
    pub(crate) fn term_changed(&mut self) {
        (self.undelivered_until_ms, self.given_up_ms) = (None, None);
    }

    /// Notes that writes are given up, of which the oldest that the leader lacks was forwarded at `sent_ms`.
    pub(crate) fn given_up(&mut self, sent_ms: Option<u64>) {
        self.given_up_ms = self.given_up_ms.or(sent_ms);
    }

    /// Notes that the leader has received forwarded writes.
    pub(crate) fn delivered(&mut self) {
        self.given_up_ms = None;
    }
}

impl Unready {
    /// Returns the failure of the requests that are sent away for this reason.
    pub(crate) fn failure(self) -> Failure {
        match self {
            Unready::NotAdmitted => Failure::NotJoined,
            Unready::DiskFull => Failure::DiskFull,
            _ => Failure::NoLeader,
        }
    }
}

impl<R> Replica<R> {
    /// Returns the reason why clients should not be sent to this server, if there is one.
    #[must_use]
    pub fn unready(&self) -> Option<Unready> {
        let (applied, is_leader) = (&self.applied.configuration, self.is_leader());
        // The end of a joint change needs the votes of the outgoing voters, not those of the incoming ones.
        let votes = || {
            applied.voters.contains(&self.id)
                && (!applied.is_joint() || applied.outgoing.contains(&self.id))
        };
        Some(if self.departure != Departure::Staying {
            Unready::Stopping
        } else if self.membership.is_restored() {
            Unready::Restored
        } else if !is_leader && !self.raft.configuration().contains(self.id) {
            Unready::NotAdmitted
        } else if self.leadership.leader.is_none() {
            if self.serving.majority.is_lost() { Unready::NoMajority } else { Unready::NoLeader }
        } else if !is_leader && self.is_full_alone() {
            Unready::DiskFull
        } else if !is_leader && self.serving.is_stalled {
            Unready::Stalled
        } else if self.serving.undelivered_until_ms.is_some() {
            Unready::Undelivered
        } else if !self.is_current() || self.raft.awaits_snapshot() {
            Unready::CatchingUp
        } else if !votes() && !applied.roster.holds(self.id) {
            Unready::NotVoting
        } else {
            return None;
        })
    }

    /// Returns whether clients should be sent to this server.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.unready().is_none()
    }

    /// Returns whether readiness probes pass. A lone restored server passes them without serving, because the
    /// operator waits for that before starting the members that it needs.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.unready().is_none_or(|it| it == Unready::Restored && self.membership.is_outnumbered())
    }

    /// Returns the reason why streams and new requests are sent to other servers, if they are.
    #[must_use]
    pub fn sends_away(&self) -> Option<Unready> {
        self.unready().filter(|reason| match reason {
            Unready::NotAdmitted => self.serving.founding_until_ms.is_none(),
            Unready::Stalled | Unready::Undelivered | Unready::Restored => true,
            // A log with room for deletes still follows the leader, and only new values are refused.
            Unready::DiskFull => {
                self.storage.log_room() < LogRoom::Deletes || self.serving.is_stalled
            }
            Unready::Stopping
            | Unready::NoLeader
            | Unready::NoMajority
            | Unready::CatchingUp
            | Unready::NotVoting => false,
        })
    }

    /// Notes that this server has entered a cluster, of which it may be a founder.
    pub(crate) fn await_founding(&mut self, now_ms: u64) {
        let founds =
            matches!(self.config.bootstrap, Bootstrap::Together(_) | Bootstrap::Majority(_));
        self.serving.founding_until_ms = (founds && !self.config.is_former_member)
            .then_some(now_ms + self.timing().call_ms() / 2);
    }

    /// Returns whether this follower should ask the leader how far the log is committed.
    pub(crate) fn is_uninformed(&self, now_ms: u64) -> bool {
        !self.is_leader() && now_ms >= self.serving.informed_ms + self.timing().call_ms() / 2
    }

    /// Handles the end of the link to `peer`. A slow link does not break, so one to a living leader that
    /// breaks with overdue writes has dropped them. That counts for a fixed time, because only a further
    /// large write could show that the path works again.
    pub(crate) fn link_ended(&mut self, peer: NodeId, now_ms: u64) {
        let timing = *self.timing();
        if self.leadership.leader == Some(peer)
            && let Some(sent_ms) =
                self.serving.given_up_ms.take().or(self.writes.unreceived_since_ms())
            && now_ms >= sent_ms + timing.link_ms() / 2
            && self.raft.hears_a_leader()
        {
            self.serving.undelivered_until_ms = Some(now_ms + UNDELIVERED_CALLS * timing.call_ms());
            self.judge_serving(now_ms);
        }
    }

    /// Asks a leader that gets no writes of this server to hand over to a third voter. The fault may be
    /// at either end, so this server neither takes over nor asks often.
    fn ask_for_another_leader(&mut self, now_ms: u64) {
        let Some(leader) = self.leadership.leader.filter(|it| self.connected.contains(it)) else {
            return;
        };
        let is_third = |id: &&NodeId| **id != leader && self.connected.contains(id);
        if now_ms >= self.serving.ask_at_ms
            && let Some(&third) = self.raft.configuration().voters.iter().find(is_third)
            && self.request_transfer(Some(third), now_ms).is_ok()
        {
            self.serving.ask_at_ms = now_ms + ASK_CALLS * self.timing().call_ms();
        }
    }

    fn judge_majority(&mut self, now_ms: u64) {
        let is_reachable = |id| {
            let is_dead = self.gossip.member(id).is_some_and(|it| it.state == State::Dead);
            id == self.id || self.connected.contains(&id) && !is_dead
        };
        let (configuration, has_leader) =
            (self.raft.configuration(), self.leadership.leader.is_some());
        let timing = self.raft.timing();
        if let Some(missing) =
            self.serving.majority.observe(configuration, is_reachable, has_leader, timing, now_ms)
        {
            self.event(Event::NoMajority(missing));
        }
    }

    /// Updates the evidence, and fails the requests that wait in a server that sends its clients away.
    pub(crate) fn judge_serving(&mut self, now_ms: u64) {
        self.judge_majority(now_ms);
        let serving = &mut self.serving;
        if self.leadership.leader.is_none() && !serving.is_stalled
            || !self.raft.lacks(serving.committed)
        {
            serving.progress_ms = now_ms;
        }
        serving.is_stalled = now_ms >= serving.progress_ms + self.raft.timing().call_ms();
        serving.undelivered_until_ms.take_if(|until_ms| now_ms >= *until_ms);
        serving.founding_until_ms.take_if(|until_ms| now_ms >= *until_ms);
        let reason = self.sends_away();
        if let Some(reason) = reason {
            self.fail_waiting(reason.failure());
        }
        if reason == Some(Unready::Undelivered) {
            self.ask_for_another_leader(now_ms);
        }
        // Every new server begins as one that is not admitted, or is restored.
        let reason = reason.filter(|it| ![Unready::NotAdmitted, Unready::Restored].contains(it));
        if std::mem::replace(&mut self.serving.logged, reason) != reason {
            self.event(Event::SendsAway(reason));
        }
    }
}
