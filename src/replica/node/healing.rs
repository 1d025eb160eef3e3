//! Lets a server with damaged data copy it from the others. `startup/healing.rs` has that server's side.
//!
//! ```text
//!   damaged server                            leader
//!   HealRequest(new id) ────────────────────> the old member is silent, and no other one heals
//!                                             the hashes of a majority agree      (`comparison`)
//!                                             logs the new id as a learner        (`policy`)
//!   HealRequest(new id) ────────────────────> that entry is committed
//!   sets its files aside <─────────────────── Granted
//!   starts empty, catches up, deletes them    replaces the old member by name     (`policy`)
//! ```
//!
//! The commit is the proof of a healthy majority: the entry was created after the request, the old
//! member cannot have stored it, and each voter that has stored it has all earlier entries. The
//! learner in the configuration also tells each later leader that a member is healing.
//!
//! The damaged server runs no replica and writes nothing until the grant, so it never votes with
//! state that it may have lost. Its requests travel as push-pulls, which need no cluster.

use bytes::Bytes;

use super::Replica;
use crate::raft::ImpossibleMessage;
use crate::replica::membership::admission::{Refusal, Request, admit};
use crate::types::{ClusterId, HealAnswer, HealReply, HealRequest, Index, NodeId};

impl<R> Replica<R> {
    /// Returns the reply to a server with damaged data, or `None` if this one has no cluster.
    pub(super) fn heal_requested(&mut self, request: HealRequest, now_ms: u64) -> Option<Bytes> {
        let cluster = self.membership.cluster()?;
        if request.node == 0 || !request.member().is_within_limits() {
            return None;
        }
        let mut members = Vec::new();
        let (answer, reason) = if self.has_data_of(&request, cluster) {
            let known = self.raft.configuration().members.values();
            members.extend(known.map(|member| member.peer_addr.clone()));
            self.decide_healing(&request, cluster, now_ms)
        } else {
            (HealAnswer::Unconfirmed, format!("the data is not that of cluster {cluster}"))
        };
        Some(HealReply { answer: answer.into(), reason, cluster: cluster.0, members }.to_bytes())
    }

    /// Returns whether the damaged files hold nothing but data of this cluster.
    fn has_data_of(&self, request: &HealRequest, cluster: ClusterId) -> bool {
        let configuration = self.raft.configuration();
        match (request.cluster, request.old_node.map(NodeId)) {
            (Some(named), _) => named == 0 || named == cluster.0,
            (None, Some(old)) => configuration.contains(old) || configuration.has_removed(old),
            (None, None) => configuration
                .members
                .values()
                .any(|member| member.name == request.name && member.peer_addr == request.peer_addr),
        }
    }

    fn decide_healing(
        &mut self,
        request: &HealRequest,
        cluster: ClusterId,
        now_ms: u64,
    ) -> (HealAnswer, String) {
        let (id, pending) =
            (NodeId(request.node), |why: &str| (HealAnswer::Pending, why.to_owned()));
        if !self.is_leader() {
            return (HealAnswer::Unconfirmed, String::new());
        } else if self.is_corrupt() {
            return (HealAnswer::Unconfirmed, "the alarm CORRUPT is raised".to_owned());
        }
        let status = self.raft.status();
        let view = self.policy_view(&status, cluster, now_ms);
        match admit(&view, &Request::Heal(request, self.copy_bytes())) {
            Err(refusal @ Refusal::Expelled) => return refusal.to_heal_answer(),
            _ if self.applier.applied().configuration.learners.contains(&id) => {
                return (HealAnswer::Granted, String::new());
            }
            _ if !self.is_current() || self.raft.configuration().contains(id) => {}
            Err(refusal) => return refusal.to_heal_answer(),
            Ok(_) if !self.applier.confirm_agreement(now_ms) => {
                return pending("the hashes of a majority have not been compared");
            }
            Ok(change) => self.propose_change(change),
        }
        pending("no majority has answered the leader")
    }

    /// Estimates the disk space of a new member: the log, a spare segment and a snapshot.
    fn copy_bytes(&self) -> u64 {
        let (log_bytes, segments) =
            (self.storage().log_bytes(), self.storage().log_segments() as u64);
        let has_snapshot = self.storage().snapshot_index() > Index(0);
        let snapshot_bytes = if has_snapshot { self.store().memory_bytes() as u64 } else { 0 };
        log_bytes + log_bytes / segments + snapshot_bytes
    }

    /// Handles a message that Raft has refused. A leader commits only entries that the follower has
    /// acknowledged, so it reveals damage above the mark, which recovery takes for a crash.
    pub(super) fn impossible_message(
        &mut self,
        from: NodeId,
        error: ImpossibleMessage,
        now_ms: u64,
    ) {
        let members = &self.raft.configuration().members;
        let is_member = members.is_empty() || members.contains_key(&from);
        match error {
            ImpossibleMessage::Commit { commit, .. } if is_member => {
                self.persistence.mark_loss(commit)
            }
            _ => self.output.refuse_message(from, &error, now_ms),
        }
    }
}
