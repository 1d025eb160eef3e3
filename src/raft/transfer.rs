//! Leadership transfer (thesis §3.10).
//!
//! The leader refuses proposals, waits until its whole log is committed and the target has it, and
//! tells the target to campaign at once. The vote requests are marked, so voters ignore stickiness
//! (see `election`). If no new leader is elected in time, the old one continues, and prefers another target.
//!
//! That time is long after slow disks, and all writes wait for it. So no transfer waits for a silent target,
//! unless that was told to campaign.

use thiserror::Error;

use super::message::Message;
use super::progress::Progress;
use super::rank::Fitness;
use super::{Raft, Role};
use crate::types::NodeId;

/// The target of a failed transfer ranks lower for the duration of this many transfers.
const REMEMBERED_TRANSFERS: u64 = 30;

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    to: NodeId,
    pub(super) deadline_ms: u64,
    /// Whether the target was told to campaign.
    is_told: bool,
}

/// The reason why a leadership transfer was refused.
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
        /// The target of that transfer.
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
    Silent(NodeId),
    /// The leader has had no contact with another voter within the election timeout.
    #[error("no other voter can take over")]
    NoTarget,
}

impl Transfer {
    pub(super) fn to(&self) -> NodeId {
        self.to
    }
}

impl Raft {
    /// Transfers leadership to `to`, or else to the best successor that has at least the fitness `least`.
    /// Returns the target. Proposals are refused until the transfer completes or times out.
    ///
    /// # Errors
    /// When this server is not the leader or has no valid target, as [`TransferError`] says.
    pub fn transfer_leadership(
        &mut self,
        to: Option<NodeId>,
        least: Fitness,
        now_ms: u64,
    ) -> Result<NodeId, TransferError> {
        self.advance_clock(now_ms);
        let Role::Leader(leader) = &self.role else {
            return Err(TransferError::NotLeader { leader: self.leader });
        };
        if let Some(transfer) = &leader.transfer {
            return Err(TransferError::InProgress { to: transfer.to });
        }
        let to = match to {
            Some(to) if !self.may_take_over(to) => return Err(TransferError::NotAVoter(to)),
            Some(to) if self.rank_of(to).fitness == Fitness::Leaving => {
                return Err(TransferError::Leaving(to));
            }
            Some(to) if self.is_silent(to) => return Err(TransferError::Silent(to)),
            Some(to) => to,
            None => self
                .best_successor(|id| self.rank_of(id).fitness >= least)
                .ok_or(TransferError::NoTarget)?,
        };
        let deadline_ms = self.now_ms + self.config.timing.settle_ms();
        if let Role::Leader(leader) = &mut self.role {
            leader.transfer = Some(Transfer { to, deadline_ms, is_told: false });
        }
        self.advance_transfer();
        Ok(to)
    }

    /// Tells the target to campaign once it has the whole log and all entries are committed, so that
    /// this leader's clients learn the outcome of their writes. This leader's disk may still be behind.
    pub(super) fn advance_transfer(&mut self) {
        let term = self.term();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        let matched = leader.progress.get(&transfer.to).map(Progress::match_index);
        let last = self.log.last_index();
        if !transfer.is_told && matched == Some(last) && self.log.commit() == last {
            transfer.is_told = true;
            self.outbox.send(transfer.to, Message::TimeoutNow { term });
        }
    }

    /// Cancels a transfer that has timed out, or whose target has fallen silent before it was told.
    pub(super) fn expire_transfer(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let has_failed = leader.transfer.as_ref().is_some_and(|transfer| {
            self.now_ms >= transfer.deadline_ms || !transfer.is_told && self.is_silent(transfer.to)
        });

        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(failed) = leader.transfer.take_if(|_| has_failed) {
            leader.failed_transfers.insert(failed.to, self.now_ms);
        }

        let remembered_ms = REMEMBERED_TRANSFERS * self.config.timing.settle_ms();
        leader.failed_transfers.retain(|_, failed_ms| self.now_ms < *failed_ms + remembered_ms);
    }

    /// Steps down at once and tells a successor to campaign, so that no election timeout is needed.
    pub(super) fn hand_over_and_step_down(&mut self) {
        if let Some(successor) = self.best_successor(|_| true) {
            // A voter that has entries which were held back from the successor would refuse its vote.
            self.replicate_to(|peer, _, _, _| peer == successor);
            self.send(successor, Message::TimeoutNow { term: self.term() });
        }
        self.step_down();
    }

    pub(super) fn on_timeout_now(&mut self, from: NodeId) {
        if self.known_leader() == Some(from) && self.may_campaign() {
            self.campaign(true);
        }
    }

    /// Returns whether this leader has not heard from a peer within the election timeout.
    pub(super) fn is_silent(&self, peer: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return true };
        let contact_ms = leader.progress.get(&peer).map(Progress::contact_ms);
        contact_ms.is_none_or(|at_ms| self.now_ms >= at_ms + self.config.timing.election_ms())
    }

    pub(super) fn may_take_over(&self, peer: NodeId) -> bool {
        peer != self.config.id && self.log.configuration().voters.contains(&peer)
    }
}
