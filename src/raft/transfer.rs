//! Transfers leadership to another voter (thesis §3.10).
//!
//! The leader rejects proposals, waits until its whole log is committed and the target has all of
//! it, and then sends the target `TimeoutNow`. The target's vote requests are marked as a transfer,
//! so voters answer them although they have a working leader (see `election`). If no new leader is
//! elected in time, the old leader continues, and prefers another target next time.
//!
//! That timeout is long when disks are slow, and all writes are blocked until it ends. So a
//! transfer is cancelled early if its target stops responding before `TimeoutNow` was sent.

use thiserror::Error;

use super::election::CampaignKind;
use super::message::RaftMessage;
use super::progress::Progress;
use super::rank::LeaderHealth;
use super::{Raft, RaftRole};
use crate::types::NodeId;

/// After a transfer to a voter has failed, later transfers prefer other voters for this many
/// transfer timeouts.
const FAILED_TARGET_PENALTY_TIMEOUTS: u64 = 30;

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(super) struct LeaderTransfer {
    to: NodeId,
    pub(super) deadline_ms: u64,
    /// True once the target was sent `TimeoutNow`, which makes it campaign. The message is sent
    /// only once, and after it the transfer is no longer cancelled early if the target stops
    /// responding.
    has_sent_timeout_now: bool,
}

/// The reason why a leadership transfer was rejected.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum TransferError {
    /// This server is not the leader.
    #[error("this server does not lead; ask the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Another transfer is in progress.
    #[error("leadership is being transferred to {to} already")]
    InProgress {
        /// The voter to which leadership is already being transferred.
        to: NodeId,
    },
    /// The target is this server or not a voter.
    #[error("{0} is not another voter of the cluster; name one")]
    NotAVoter(NodeId),
    /// The target is about to be removed.
    #[error("{0} is leaving the cluster; name another voter")]
    Leaving(NodeId),
    /// The leader has had no contact with the target within the election timeout.
    #[error("the leader does not reach {0}; name another voter")]
    Unreachable(NodeId),
    /// No other voter is healthy enough and has been in contact within the election timeout.
    #[error("no other voter can take over")]
    NoTarget,
}

impl LeaderTransfer {
    pub(super) fn to(&self) -> NodeId {
        self.to
    }
}

impl Raft {
    /// Starts a leadership transfer to `to`, or if that is `None`, to the best successor whose
    /// health is at least `min_health`. Returns the target. Proposals are rejected until the
    /// transfer completes or times out.
    ///
    /// # Errors
    /// When this server is not the leader or has no valid target; see [`TransferError`].
    pub fn transfer_leadership(
        &mut self,
        to: Option<NodeId>,
        min_health: LeaderHealth,
        now_ms: u64,
    ) -> Result<NodeId, TransferError> {
        self.advance_clock(now_ms);
        let RaftRole::Leader(leader) = &self.role else {
            return Err(TransferError::NotLeader { leader: self.leader });
        };
        if let Some(transfer) = &leader.transfer {
            return Err(TransferError::InProgress { to: transfer.to });
        }

        let to = match to {
            Some(to) if !self.is_other_voter(to) => return Err(TransferError::NotAVoter(to)),
            Some(to) if self.rank_of(to).health == LeaderHealth::Leaving => {
                return Err(TransferError::Leaving(to));
            }
            Some(to) if self.is_unreachable(to) => return Err(TransferError::Unreachable(to)),
            Some(to) => to,
            None => self
                .best_successor(|id| self.rank_of(id).health >= min_health)
                .ok_or(TransferError::NoTarget)?,
        };

        debug_assert!(to != self.config.id, "a leader never transfers leadership to itself");
        let deadline_ms = self.now_ms + self.config.timing.settle_ms();
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.transfer = Some(LeaderTransfer { to, deadline_ms, has_sent_timeout_now: false });
        }
        self.advance_transfer();
        Ok(to)
    }

    /// Sends `TimeoutNow` to the target of the transfer once it has the whole log and all entries
    /// are committed. Waiting for the commit lets this leader's clients learn the outcome of their
    /// writes. The entries need not be durable on this leader's own disk.
    pub(super) fn advance_transfer(&mut self) {
        let term = self.term();
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        let matched = leader.progress.get(&transfer.to).map(Progress::match_index);
        let last = self.log.last_index();
        if !transfer.has_sent_timeout_now && matched == Some(last) && self.log.commit() == last {
            transfer.has_sent_timeout_now = true;
            self.outbox.send(transfer.to, RaftMessage::TimeoutNow { term });
        }
    }

    /// Cancels a leadership transfer that has timed out, or whose target stopped responding before
    /// `TimeoutNow` was sent, so that the leader accepts proposals again. Later transfers avoid a
    /// failed target for a while; this also forgets the failures that are old enough.
    pub(super) fn expire_transfer(&mut self) {
        let RaftRole::Leader(leader) = &self.role else { return };
        let has_failed = leader.transfer.as_ref().is_some_and(|transfer| {
            self.now_ms >= transfer.deadline_ms
                || !transfer.has_sent_timeout_now && self.is_unreachable(transfer.to)
        });

        let RaftRole::Leader(leader) = &mut self.role else { return };
        if has_failed && let Some(failed) = leader.transfer.take() {
            leader.failed_transfers.insert(failed.to, self.now_ms);
        }

        let penalty_ms = FAILED_TARGET_PENALTY_TIMEOUTS * self.config.timing.settle_ms();
        leader.failed_transfers.retain(|_, failed_ms| self.now_ms < *failed_ms + penalty_ms);
    }

    /// Steps down at once, and sends `TimeoutNow` to the best successor so that the cluster need
    /// not wait for an election timeout.
    pub(super) fn transfer_and_step_down(&mut self) {
        if let Some(successor) = self.best_successor(|_| true) {
            // The leader may have held back recent entries from the successor, to batch them. Send
            // them first: a voter that already has them would reject the successor's vote request,
            // because its log would be behind.
            self.replicate_to(|peer, _, _, _| peer == successor);
            self.send(successor, RaftMessage::TimeoutNow { term: self.term() });
        }
        self.step_down();
    }

    pub(super) fn on_timeout_now(&mut self, from: NodeId) {
        if self.known_leader() == Some(from) && self.may_campaign() {
            self.campaign(CampaignKind::Transfer);
        }
    }

    /// Returns whether this leader has received no message from `peer` within the election timeout.
    /// Returns true if this server is not the leader.
    pub(super) fn is_unreachable(&self, peer: NodeId) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return true };
        let contact_ms = leader.progress.get(&peer).map(Progress::contact_ms);
        contact_ms.is_none_or(|at_ms| self.now_ms >= at_ms + self.config.timing.election_ms())
    }

    pub(super) fn is_other_voter(&self, peer: NodeId) -> bool {
        peer != self.config.id && self.log.configuration().voters.contains(&peer)
    }
}
