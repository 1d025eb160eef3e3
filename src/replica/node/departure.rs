//! Stops this server, and removes members at their own request or an operator's.
//!
//! Any member takes an operator's request. A follower checks it against its own view, forwards it,
//! and watches for the effect. The leader checks it again and sends no reply.
//!
//! A server announces its shutdown, so that stopping members do not pass leadership around. It still
//! accepts a transfer that has crossed the announcement: a refusal would block writes until that times out.
//! If all voters stop, the leader serves their last calls, and steps down when it loses its majority.

use std::collections::BTreeSet;

use super::Replica;
use crate::gossip;
use crate::raft::TransferError;
use crate::replica::action::{Action, Ending, Event};
use crate::replica::failure::{Failure, REMOVED_REMEDY};
use crate::replica::membership::admission::{Cause, Request, admit};
use crate::replica::membership::departure::LeaveError;
use crate::replica::membership::view::follows;
use crate::replica::message::PeerMessage;
use crate::types::{ClusterId, Format, NodeId, Standing, Term};

impl<R> Replica<R> {
    /// Transfers leadership to `to`, or else to the most up-to-date voter that is not stopping. Returns the target.
    ///
    /// # Errors
    /// When this server does not lead, or there is no valid target.
    pub fn transfer_leadership(
        &mut self,
        to: Option<NodeId>,
        now_ms: u64,
    ) -> Result<NodeId, TransferError> {
        let draining = self.peers.draining().filter(|_| to.is_none());
        let excluded = BTreeSet::from_iter(self.departures.leaving.keys().copied().chain(draining));
        self.raft.transfer_leadership(to, &excluded, now_ms)
    }

    /// Asks the leader, which may be this server, to transfer leadership as
    /// [`Replica::transfer_leadership`] does. Returns that leader, for [`Replica::is_transferred`].
    ///
    /// # Errors
    /// When no leader takes the request, or there is no valid target.
    pub fn request_transfer(
        &mut self,
        to: Option<NodeId>,
        now_ms: u64,
    ) -> Result<NodeId, TransferError> {
        let leader = self
            .admin_leader()
            .ok_or(TransferError::NotLeader { leader: self.leadership.leader })?;
        match to {
            Some(to) if to == leader => {}
            _ if self.is_leader() => _ = self.transfer_leadership(to, now_ms)?,
            Some(to) if !self.raft.configuration().voters.contains(&to) => {
                return Err(TransferError::NotAVoter(to));
            }
            Some(to) if self.departures.leaving.contains_key(&to) => {
                return Err(TransferError::Leaving(to));
            }
            _ => self.output.send(leader, PeerMessage::Transfer { term: self.leadership.term, to }),
        }
        Ok(leader)
    }

    /// Returns whether `to` leads or, if it is `None`, any member but `from`.
    #[must_use]
    pub fn is_transferred(&self, from: NodeId, to: Option<NodeId>) -> bool {
        self.leadership.leader.is_some_and(|leader| to.map_or(leader != from, |to| leader == to))
    }

    /// Tells the peers that this server shuts down.
    pub(crate) fn announce_stop(&mut self) {
        if !std::mem::replace(&mut self.config.profile.is_draining, true) {
            self.announce_profile();
        }
    }

    /// Refuses new requests and transfers leadership. [`Replica::is_drained`] reports the end.
    pub(crate) fn stop(&mut self, now_ms: u64) {
        self.announce_stop();
        self.stay(None);
        self.departures.is_stopping = true;
        self.hand_over(now_ms);
    }

    /// Returns whether all requests are answered, all applied entries are durable, the end of the log is
    /// marked, and a leader with other voters has stepped down.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let alone = self.raft.configuration().voters.len() <= 1;
        self.requests.is_drained()
            && !self.applier.has_waiters()
            && self.raft.durable_index() >= self.applier.applied().index
            && !self.persistence.is_mark_coming()
            && (alone || !self.is_leader())
    }

    /// Asks to be removed from the cluster for good. Returns whether that is done. Until then, the
    /// call must be repeated within a second, or the request expires. A removal may go on even so.
    ///
    /// # Errors
    /// When there is no cluster to leave, or too few voters would remain. With `is_forced`, one is
    /// enough.
    pub fn leave(&mut self, is_forced: bool, now_ms: u64) -> Result<bool, LeaveError> {
        if self.has_left() {
            return Ok(true);
        } else if self.is_stopping() {
            return Err(LeaveError::ShuttingDown);
        }
        self.check_removal(self.id, is_forced, now_ms)?;
        self.departures.request(self.id, is_forced, self.raft.timing(), now_ms);
        // The leader removes this server, and no other peer transfers leadership to it.
        self.send_to_peers(&PeerMessage::Leave { is_forced });
        self.hand_over(now_ms);
        Ok(false)
    }

    /// Withdraws the request to remove `member`, or this server. A removal that has begun goes on.
    pub fn stay(&mut self, member: Option<NodeId>) {
        let id = member.unwrap_or(self.id);
        if self.departures.leaving.remove(&id).is_some() && id == self.id {
            self.send_to_peers(&PeerMessage::Stay);
        }
    }

    /// Removes a dead member from the cluster for good. Returns whether that is done. Until then,
    /// the caller must repeat the call within a second.
    ///
    /// # Errors
    /// When no leader takes the request, the member is alive, or too few voters would remain.
    pub fn remove(&mut self, id: NodeId, is_forced: bool, now_ms: u64) -> Result<bool, LeaveError> {
        let leader = self.admin_leader().ok_or(LeaveError::NotLeader)?;
        if self.is_gone(id) {
            return Ok(true);
        }
        if id == leader || self.is_alive(id, now_ms) {
            return Err(LeaveError::Alive);
        }
        self.check_removal(id, is_forced, now_ms)?;
        if self.is_leader() {
            self.departures.request(id, is_forced, self.raft.timing(), now_ms);
        } else {
            self.output
                .send(leader, PeerMessage::Remove { term: self.leadership.term, id, is_forced });
        }
        Ok(false)
    }

    /// Returns the leader, unless it is of release 0.1, which takes no forwarded request of an operator.
    fn admin_leader(&self) -> Option<NodeId> {
        let is_new = |id| self.peers.format_of(id).is_some_and(|it| it > Format::VERSIONED);
        self.leadership.leader.filter(|leader| *leader == self.id || is_new(*leader))
    }

    /// Handles a forwarded removal. If it is refused, the request times out at the follower.
    pub(crate) fn remove_received(
        &mut self,
        from: NodeId,
        term: Term,
        id: NodeId,
        is_forced: bool,
        now_ms: u64,
    ) {
        if self.leads(from, term) {
            let _ = self.remove(id, is_forced, now_ms);
        }
    }

    /// Handles a forwarded transfer. If it is refused, the request times out at the follower.
    pub(crate) fn transfer_received(
        &mut self,
        from: NodeId,
        term: Term,
        to: Option<NodeId>,
        now_ms: u64,
    ) {
        if self.leads(from, term) {
            let _ = self.transfer_leadership(to, now_ms);
        }
    }

    /// Returns whether this server is the leader of `term`, and `member` is in its cluster.
    fn leads(&self, member: NodeId, term: Term) -> bool {
        self.is_leader()
            && self.leadership.term == term
            && self.raft.configuration().contains(member)
    }

    /// Returns whether `id` is this server, is alive as far as gossip knows, or has lately stored
    /// entries of this leader.
    #[must_use]
    pub fn is_alive(&self, id: NodeId, now_ms: u64) -> bool {
        let known = self.gossip.member(id);
        id == self.id
            || known.is_some_and(|member| member.state == gossip::State::Alive)
            || self
                .raft
                .status()
                .progress
                .get(&id)
                .is_some_and(|peer| follows(peer, self.timing(), now_ms))
    }

    fn check_removal(&self, id: NodeId, is_forced: bool, now_ms: u64) -> Result<(), LeaveError> {
        let (status, cluster) =
            (self.raft.status(), self.membership.cluster().ok_or(LeaveError::NotMember)?);
        let request = Request::Remove(id, Cause::Leaves { is_forced });
        let refusal = admit(&self.policy_view(&status, cluster, now_ms), &request).err();
        refusal.and_then(|it| it.to_leave_error()).map_or(Ok(()), Err)
    }

    /// Continues the stop or the removal of this server.
    pub(crate) fn depart(&mut self, now_ms: u64) {
        if self.applier.applied().configuration.has_removed(self.id) {
            self.removed(
                self.applier.applied().configuration.roster.expelled.contains(&self.id.0),
                now_ms,
            );
        } else if self.is_stopping() && !self.has_left() {
            if self.leadership.leader.is_none() {
                self.requests.fail_waiting(Failure::ShuttingDown, &mut self.output);
            }
            self.hand_over(now_ms);
        } else if self.is_displaced
            && self.requests.lacks_majority()
            && self.departures.take_question_turn(now_ms)
        {
            self.ask_if_removed();
        }
    }

    /// Asks the members in the log of this displaced server whether they have removed it.
    fn ask_if_removed(&mut self) {
        let members = &self.raft.configuration().members;
        let Some(own) = members.get(&self.id) else { return };
        let former_addr = Some(own.peer_addr.clone());
        let bytes = Standing { former_addr, ..self.membership.standing(&self.raft) }.to_bytes();
        for (_, member) in members.iter().filter(|(id, _)| **id != self.id) {
            let (to, bytes) = (member.peer_addr.clone(), bytes.clone());
            self.output.push(Action::PushPull { to, bytes });
        }
    }

    /// Returns whether `asker` is a displaced server that this cluster has removed. If so, gossip will try its
    /// former address.
    pub(super) fn recall_removed(&mut self, asker: &Standing) -> bool {
        let (Some(addr), id) = (&asker.former_addr, NodeId(asker.node)) else { return false };
        let is_removed = self.membership.cluster() == Some(ClusterId(asker.cluster))
            && self.applier.applied().configuration.has_removed(id);
        if is_removed {
            self.departures.recall(id, addr);
        }
        is_removed
    }

    /// Logs the first answer which says that this displaced server was removed.
    pub(super) fn report_removal(&mut self, answer: &Standing) {
        if answer.has_removed_asker && !self.departures.is_reported_removed {
            self.departures.is_reported_removed = true;
            self.event(Event::Caveat(REMOVED_REMEDY));
        }
    }

    /// Transfers leadership, if this server leads.
    fn hand_over(&mut self, now_ms: u64) {
        if self.is_leader() {
            // Refused during another transfer, or without a valid target. `depart` tries again.
            let _ = self.transfer_leadership(None, now_ms);
        }
    }

    fn send_to_peers(&mut self, message: &PeerMessage) {
        let send = |to| Action::Send { to, message: message.clone() };
        self.output.extend(self.peers.links().map(send));
    }

    /// Handles a member's request to be removed. The reply follows once the removal is committed.
    pub(crate) fn leave_received(&mut self, from: NodeId, is_forced: bool, now_ms: u64) {
        if self.peers.has_link(from) {
            self.departures.request(from, is_forced, self.raft.timing(), now_ms);
            if self.is_leader() && self.is_gone(from) {
                self.output.send(from, self.removal_notice(from));
            }
        }
    }

    /// Returns whether the latest configuration is committed and does not contain `id`.
    fn is_gone(&self, id: NodeId) -> bool {
        let status = self.raft.status();
        !status.has_pending_change && !status.configuration.contains(id)
    }

    /// Handles a notice that this server was removed. It counts only from the leader that this
    /// server follows or, if there is none, from a server in `links`: a member by the local log, or
    /// one that joined later.
    pub(crate) fn removal_received(&mut self, from: NodeId, is_expelled: bool, now_ms: u64) {
        let is_believed = match self.leadership.leader {
            Some(leader) => from == leader,
            None => self.peers.has_link(from),
        };
        if is_believed {
            self.removed(is_expelled, now_ms);
        }
    }

    /// Returns the message that tells a server of its removal.
    pub(crate) fn removal_notice(&self, id: NodeId) -> PeerMessage {
        let is_expelled = self.applier.applied().configuration.roster.expelled.contains(&id.0);
        if is_expelled && self.peers.knows(id, Format::SEATED) {
            PeerMessage::Expelled
        } else {
            PeerMessage::Removed
        }
    }

    /// Returns whether this server knows that it was removed.
    pub(crate) fn has_left(&self) -> bool {
        self.membership.is_removed()
    }

    /// Stops this server after its removal. The removal is reported unless this process asked for
    /// it; a crash forgets the request.
    fn removed(&mut self, is_expelled: bool, now_ms: u64) {
        if self.has_left() {
            return;
        }
        let is_final = is_expelled && self.config.profile.is_managed;
        if !is_final && !self.departures.leaving.contains_key(&self.id) {
            self.event(Event::Removed);
        }
        self.departures.is_stopping = true;
        self.membership.remove();
        self.gossip.leave(now_ms);
        self.requests.fail_waiting(Failure::ShuttingDown, &mut self.output);
        self.output.push(Action::End(Ending::Removed { is_final }));
    }
}
