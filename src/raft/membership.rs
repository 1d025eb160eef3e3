//! Changes the members of the cluster by joint consensus (§6, thesis §4).
//!
//! ```text
//!   voters {1 2 3}      voters {1 2 4}, outgoing {1 2 3}      voters {1 2 4}
//!   ------------------+-------------------------------------+----------------->  log
//!                     | joint: needs both majorities,       | appended by the leader
//!                     | from its append on                  | when the joint one commits
//! ```
//!
//! A server uses a configuration as soon as it appends it, committed or not, and until it is
//! truncated; the `log` module tracks this. A change that leaves the voters unchanged affects no
//! majority, so it needs only a single entry.
//!
//! The leader accepts a change only if the previous one is complete (committed and not joint) and
//! an entry of its own term is committed. Otherwise two disjoint majorities could exist. This is
//! the bug in single-server membership changes that was reported in 2015; joint consensus has it
//! too while configurations are uncommitted.

use std::collections::BTreeSet;

use thiserror::Error;

use super::config::MAX_PENDING_ENTRY_BYTES;
use super::progress::Progress;
use super::{Raft, RaftRole};
use crate::types::{Configuration, Index, NodeId};

/// The maximum number of members of a new configuration, including learners. The limit ensures that
/// the joint configuration, which also lists the current voters, fits into one entry.
const MAX_TARGET_MEMBERS: usize = 32;

/// The reason why a configuration change was rejected. The configuration was not appended to the
/// log and never becomes active.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ConfChangeError {
    /// This server is not the leader.
    #[error("this server does not lead; ask the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A leadership transfer is in progress.
    #[error("leadership is being transferred to {to}; try again soon")]
    Transferring {
        /// The target of the transfer.
        to: NodeId,
    },
    /// The leader has not committed an entry of its own term yet.
    #[error("the leader is new and has committed nothing yet; try again soon")]
    NotReady,
    /// The previous change is incomplete: the configuration at this index is uncommitted or joint.
    #[error("the change at entry {0} is still under way; try again when it is done")]
    Pending(Index),
    /// The configuration is inconsistent.
    #[error("the configuration is impossible: {0}")]
    Invalid(&'static str),
    /// Too many bytes are uncommitted or not durable: see [`MAX_PENDING_ENTRY_BYTES`].
    #[error("too many uncommitted bytes; retry later")]
    Full,
}

impl Raft {
    /// Proposes `target`, which must not be joint, as the cluster's configuration. If the voters
    /// change, a joint configuration comes first. Returns the index of the first entry of the
    /// change. The change is complete when a configuration that is not joint commits.
    ///
    /// # Errors
    /// When this server cannot accept the change; see [`ConfChangeError`].
    pub fn propose_configuration(
        &mut self,
        target: Configuration,
    ) -> Result<Index, ConfChangeError> {
        let RaftRole::Leader(leader) = &self.role else {
            return Err(ConfChangeError::NotLeader { leader: self.leader });
        };
        if let Some(transfer) = &leader.transfer {
            return Err(ConfChangeError::Transferring { to: transfer.to() });
        }

        validate_target(&target)?;
        if self.log.commit() < leader.term_start {
            return Err(ConfChangeError::NotReady);
        }
        if self.has_pending_change() {
            return Err(ConfChangeError::Pending(self.log.configuration_index()));
        }
        if leader.pending_entry_bytes >= MAX_PENDING_ENTRY_BYTES {
            return Err(ConfChangeError::Full);
        }

        let current = self.log.configuration();
        let first_step =
            if target.voters == current.voters { target } else { enter_joint(current, target) };
        Ok(self.append_configuration(&first_step))
    }

    /// Returns whether a configuration change is incomplete.
    pub(super) fn has_pending_change(&self) -> bool {
        self.log.configuration_index() > self.log.commit() || self.log.configuration().is_joint()
    }

    /// Continues a configuration change after the commit index has advanced.
    ///
    /// Once a joint configuration is committed, the leader appends the final configuration. Once
    /// that is committed, the leader stops replicating to removed members, and steps down if it is
    /// no longer a voter.
    pub(super) fn advance_membership(&mut self) {
        if self.log.configuration_index() > self.log.commit() {
            return;
        }

        if self.log.configuration().is_joint() {
            let target = leave_joint(self.log.configuration());
            self.append_configuration(&target);
            return;
        }

        self.drop_removed_peers();
        if !self.log.configuration().is_voter(self.config.id) {
            self.replicate();
            self.transfer_and_step_down();
        }
    }

    fn append_configuration(&mut self, configuration: &Configuration) -> Index {
        let index = self.log.last_index().next();
        self.append_as_leader(configuration.to_entry().seal(index, self.term()));

        let RaftRole::Leader(leader) = &mut self.role else { return index };
        for &peer in configuration.members.keys().filter(|&&peer| peer != self.config.id) {
            leader.progress.entry(peer).or_insert_with(|| Progress::new(index, self.now_ms));
        }

        // Pending ReadIndex requests wait for heartbeat replies from a majority. The new
        // configuration changes who forms a majority, so the replies that have already arrived may
        // now confirm them.
        self.finish_read_rounds();
        index
    }

    /// Stops replicating to removed members, after sending each a last append with the commit index
    /// so that it learns of its removal. If that message is lost, the removed server can learn of
    /// its removal from any member.
    fn drop_removed_peers(&mut self) {
        let RaftRole::Leader(leader) = &self.role else { return };
        let is_member = |peer: &&NodeId| self.log.configuration().contains(**peer);
        let removed: Vec<NodeId> =
            leader.progress.keys().filter(|peer| !is_member(peer)).copied().collect();
        if removed.is_empty() {
            return;
        }

        self.replicate();
        for peer in removed {
            let RaftRole::Leader(leader) = &mut self.role else { return };
            let last_append =
                leader.progress.remove(&peer).and_then(|progress| progress.empty_append(&self.log));
            self.queue_action(peer, last_append);
        }
    }
}

/// Returns the joint configuration that leads from `current` to `target`.
fn enter_joint(current: &Configuration, target: Configuration) -> Configuration {
    let mut members = current.members.clone();
    members.retain(|id, _| current.voters.contains(id));
    members.extend(target.members);
    Configuration { outgoing: current.voters.clone(), members, ..target }
}

/// Returns the target of a joint configuration.
fn leave_joint(joint: &Configuration) -> Configuration {
    debug_assert!(joint.is_joint(), "only a joint configuration has outgoing voters to drop");
    let mut target = Configuration { outgoing: BTreeSet::new(), ..joint.clone() };
    target.members.retain(|id, _| joint.voters.contains(id) || joint.learners.contains(id));
    target
}

fn validate_target(target: &Configuration) -> Result<(), ConfChangeError> {
    let ids: BTreeSet<NodeId> = target.voters.union(&target.learners).copied().collect();
    if target.is_joint() {
        Err(ConfChangeError::Invalid("it is joint already"))
    } else if target.members.len() > MAX_TARGET_MEMBERS {
        Err(ConfChangeError::Invalid("it has too many members"))
    } else if target.voters.is_empty() {
        Err(ConfChangeError::Invalid("it has no voters"))
    } else if !target.voters.is_disjoint(&target.learners) {
        Err(ConfChangeError::Invalid("a learner votes"))
    } else if !ids.iter().eq(target.members.keys()) {
        Err(ConfChangeError::Invalid("its members are not its voters and learners"))
    } else {
        Ok(())
    }
}
