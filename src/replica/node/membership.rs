//! The replica's membership API for the service: leadership transfers, shutdown, removals, forced
//! recovery and etcd's member calls. Each call runs [`ClusterMembership`] with access to the rest
//! of the replica.
//!
//! A *forced recovery* creates a new cluster from one member's data after the majority was lost.
//! The members of the replaced cluster are then *fenced*: they stop serving. A *restored* server
//! has data from a backup, and no cluster yet. *Peer info* is the message in which a server reports
//! its settings and its state to its peers.

use std::collections::BTreeMap;

use super::Replica;
use crate::raft::TransferError;
use crate::replica::advice::AdviceNote;
use crate::replica::failure::RequestFailure;
use crate::replica::lifecycle::membership::context::{MembershipContext, MembershipEffect};
use crate::replica::lifecycle::membership::fencing::predecessor_for;
use crate::replica::lifecycle::membership::foreign_members::ForeignMember;
use crate::replica::lifecycle::membership::leave::is_alive;
use crate::replica::lifecycle::membership::member_api::member_entries;
use crate::replica::lifecycle::membership::reconfiguration::admission::RemovalMode;
use crate::replica::lifecycle::membership::reconfiguration::rejection::LeaveError;
use crate::replica::lifecycle::membership::recovery::{RecoveryBlocker, RecoveryPlan};
use crate::replica::lifecycle::membership::{ClusterMembership, role_note};
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{
    ClusterId, ForeignDial, MemberChange, MemberChangeError, MemberEntry, NodeId, PredecessorLog,
    outdated_advice,
};

impl<R> Replica<R> {
    /// Runs `call` on the membership component, and then executes the effects that it has
    /// requested.
    pub(super) fn with_membership<T>(
        &mut self,
        now_ms: u64,
        call: impl FnOnce(&mut ClusterMembership, &mut MembershipContext<'_, R>) -> T,
    ) -> T {
        let mut scope = MembershipContext {
            cluster: self.cluster(),
            format: self.store().format(),
            has_access_control: self.store().auth().is_enabled(),
            reachable_format: self.highest_possible_format(),
            may_propose: !self.applier.is_replaying() && !self.requests.awaits_upgrade(),
            has_caught_up: self.has_caught_up(),
            is_current: self.is_caught_up_with_leader(),
            lacks_majority: self.requests.lacks_majority(),
            applied: &self.applier.applied().configuration,
            config: &self.config,
            leadership: &self.leadership,
            raft: &mut self.raft,
            gossip: &mut self.gossip,
            peers: &mut self.peers,
            output: &mut self.output,
            now_ms,
            effects: Vec::new(),
        };
        let result = call(&mut self.membership, &mut scope);

        for effect in scope.effects {
            match effect {
                MembershipEffect::Store(request) => self.persistence.request(*request),
                MembershipEffect::HoldRequests => {
                    self.requests.await_first_entry(self.raft.timing(), now_ms)
                }
                MembershipEffect::FailRequests => {
                    self.requests.fail_waiting(RequestFailure::ShuttingDown, &mut self.output)
                }
                MembershipEffect::CompareStores => self.applier.request_comparison(),
            }
        }
        result
    }

    /// Returns the cluster that this server has entered.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.membership.join_state.cluster()
    }

    /// Returns whether a server has no vote, and is known to have the setting `non-voter`.
    pub(super) fn is_non_voter(&self, id: NodeId) -> bool {
        self.peers.is_non_voter(id, self.raft.configuration())
    }

    /// Returns whether the data was restored from a backup and belongs to no cluster yet. Raft must
    /// not run in that state.
    pub(super) fn is_restored(&self) -> bool {
        self.config.start.restored.is_some()
    }

    /// Returns the reason why this server has no cluster yet, or has not received its cluster's
    /// data.
    #[must_use]
    pub fn wait_reason(&self) -> Option<&ClusterWaitReason> {
        self.membership.join_state.waiting()
    }

    /// Returns the special situation of this server that needs its own advice, if any. A ready
    /// server may have one too, such as an incomplete member list.
    #[must_use]
    pub fn advice_note(&self) -> Option<AdviceNote> {
        match self.not_ready_reason() {
            Some(reason) => self.membership.advice_note(reason, &self.config, &self.peers),
            None if self.hides_addresses() => Some(AdviceNote::IncompleteAddressList),
            None => role_note(&self.applier.applied().configuration, &self.config),
        }
    }

    /// Returns the troubleshooting advice for this server. In order of precedence, that is about
    /// peers whose release is too old, about its [special situation](Replica::advice_note), or
    /// about the reason why it has no cluster.
    #[must_use]
    pub fn advice(&self) -> Option<String> {
        let flags = &self.config.settings.flag_names;
        let outdated = self.outdated_servers();
        match self.advice_note() {
            _ if !outdated.is_empty() => Some(outdated_advice(&outdated)),
            Some(note) => Some(note.advice(flags)),
            None => self.wait_reason().map(|reason| reason.advice(flags)),
        }
    }

    /// Returns whether this server was restored from a backup without a member list, and has timed
    /// out waiting for a majority of the servers that its settings expect.
    pub(crate) fn is_restored_without_majority(&self) -> bool {
        self.membership.join_state.lacks_restore_quorum()
            && self.config.start.restored.as_ref().is_some_and(|copy| copy.listed == 0)
    }

    /// Returns the response that makes a dialing member of another cluster stop serving, if a
    /// forced recovery has replaced that cluster with this one.
    #[must_use]
    pub fn predecessor_for(&self, dial: &ForeignDial) -> Option<PredecessorLog> {
        predecessor_for(dial, &self.raft.configuration().member_list)
    }

    /// Returns the members of a replaced cluster that keep dialing this server, with their hosts.
    pub fn former_members(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &str)> {
        self.membership.foreign_members.former_members(now_ms)
    }

    /// Returns the members of other clusters that respond at the address of a seed or a member.
    pub fn foreign_members(&self, now_ms: u64) -> impl Iterator<Item = &ForeignMember> {
        self.membership.foreign_members.responding(now_ms)
    }

    /// Returns the members whose addresses are now used by another, restored cluster, each with the
    /// id of that cluster.
    #[must_use]
    pub fn taken_addresses(&self, now_ms: u64) -> BTreeMap<NodeId, ClusterId> {
        self.membership.foreign_members.taken_addresses(now_ms)
    }
}

/// Leadership transfers, shutdown and removals.
impl<R> Replica<R> {
    /// Transfers leadership to `to`, or else to the best successor that is not stopping. Returns
    /// the target.
    ///
    /// # Errors
    /// When this server does not lead, or there is no valid target.
    pub fn transfer_leadership(
        &mut self,
        to: Option<NodeId>,
        now_ms: u64,
    ) -> Result<NodeId, TransferError> {
        self.with_membership(now_ms, |membership, cx| membership.leave_tracker.transfer(to, cx))
    }

    /// Asks the leader, which may be this server, to transfer leadership as
    /// [`Replica::transfer_leadership`] does. Returns that leader, for [`Replica::is_transferred`].
    ///
    /// # Errors
    /// When no leader accepts the request, or there is no valid target.
    pub fn request_transfer(
        &mut self,
        to: Option<NodeId>,
        now_ms: u64,
    ) -> Result<NodeId, TransferError> {
        self.with_membership(now_ms, |membership, cx| membership.request_transfer(to, cx))
    }

    /// Returns whether a transfer of leadership away from `from` is complete: `to` leads or, if
    /// `to` is `None`, any other member does.
    #[must_use]
    pub fn is_transferred(&self, from: NodeId, to: Option<NodeId>) -> bool {
        self.leadership.leader.is_some_and(|leader| to.map_or(leader != from, |to| leader == to))
    }

    /// Notifies the peers that this server is shutting down, so that it is not chosen as the next
    /// leader.
    pub(crate) fn announce_stop(&mut self) {
        if !std::mem::replace(&mut self.peers.own_info.is_draining, true) {
            self.announce_peer_info();
        }
    }

    /// Notifies the peers whether this server wants to lead: it has a leader priority, is ready,
    /// and its disk is not slow.
    pub(super) fn announce_wants_leadership(&mut self) {
        let wants = self.peers.own_info.leader_priority > 0
            && self.is_serving()
            && self.slow_components().disk_ms.is_none();
        if std::mem::replace(&mut self.peers.own_info.wants_leadership, wants) != wants {
            self.announce_peer_info();
        }
    }

    /// Notifies the peers when the set of joining servers that this leader rejects as unexpected
    /// changes.
    pub(super) fn announce_rejected_joiners(&mut self) {
        if self.peers.own_info.rejected_servers != self.membership.unexpected {
            self.peers.own_info.rejected_servers.clone_from(&self.membership.unexpected);
            self.announce_peer_info();
        }
    }

    /// Sends this server's current settings and state (its `PeerInfo`) to all connected peers.
    pub(crate) fn announce_peer_info(&mut self) {
        self.with_membership(self.latency.now_ms(), |membership, cx| {
            membership.dial_policy.announce_peer_info(cx)
        });
    }

    /// Starts a graceful shutdown: rejects new requests and transfers leadership.
    /// [`Replica::is_drained`] reports when the process may exit.
    pub(crate) fn stop(&mut self, now_ms: u64) {
        self.announce_stop();
        self.with_membership(now_ms, |membership, cx| membership.leave_tracker.stop(cx));
    }

    /// Returns whether a graceful shutdown is complete: all requests have their responses, all
    /// applied entries are durable, the file that records the end of the log is up to date, and
    /// this server no longer leads unless it is the only voter.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let alone = self.raft.configuration().voters.len() <= 1;
        self.requests.is_drained()
            && !self.applier.has_waiters()
            && self.raft.durable_index() >= self.applier.applied().index
            && !self.persistence.is_mark_pending()
            && (alone || !self.is_leader())
    }

    /// Requests the permanent removal of this server from the cluster. Returns whether the removal
    /// is complete. Until then, the call must be repeated within a second, or the request expires.
    /// A removal that has begun may still complete.
    ///
    /// # Errors
    /// When there is no cluster to leave, or too few voters would remain.
    pub fn leave(&mut self, mode: RemovalMode, now_ms: u64) -> Result<bool, LeaveError> {
        let is_forced = mode == RemovalMode::Forced;
        self.with_membership(now_ms, |membership, cx| membership.leave_tracker.leave(is_forced, cx))
    }

    /// Withdraws the request to remove `member`, or this server if `None`. A removal that has begun
    /// continues.
    pub fn cancel_removal(&mut self, member: Option<NodeId>) {
        let id = member.unwrap_or(self.id);
        self.with_membership(self.latency.now_ms(), |membership, cx| {
            membership.leave_tracker.cancel_removal(id, cx)
        });
    }

    /// Removes a dead member from the cluster for good. Returns whether that is done. Until then,
    /// the caller must repeat the call within a second.
    ///
    /// # Errors
    /// When no leader accepts the request, the member is alive, or too few voters would remain.
    pub fn remove(
        &mut self,
        id: NodeId,
        mode: RemovalMode,
        now_ms: u64,
    ) -> Result<bool, LeaveError> {
        let is_forced = mode == RemovalMode::Forced;
        self.with_membership(now_ms, |membership, cx| {
            membership.leave_tracker.remove(id, is_forced, cx)
        })
    }

    /// Returns whether `id` is this server, is alive according to gossip, or has recently stored
    /// entries of this leader.
    #[must_use]
    pub fn is_alive(&self, id: NodeId, now_ms: u64) -> bool {
        id == self.id || is_alive(id, &self.gossip, &self.raft, now_ms)
    }
}

/// The recovery from a lost majority.
impl<R> Replica<R> {
    /// Asks the peers whether a forced recovery may create a new cluster from this member's data.
    /// This is a dry run, which changes nothing. The caller repeats it several times per second,
    /// until it returns a result.
    pub fn plan_recovery(&mut self, now_ms: u64) -> Option<Result<RecoveryPlan, RecoveryBlocker>> {
        let decision = self.with_membership(now_ms, ClusterMembership::plan_recovery)?;
        let revision = self.has_caught_up().then(|| self.store().revision().0);
        Some(
            decision.and_then(|plan| {
                self.check_own_files().map(|()| RecoveryPlan { revision, ..plan })
            }),
        )
    }

    /// Checks that a forced recovery could succeed on this member's files, and would not lose
    /// entries that are only in memory.
    fn check_own_files(&self) -> Result<(), RecoveryBlocker> {
        // This is a lower bound on the space that the recovery needs. If the disk fills up anyway,
        // the member keeps running as before.
        let needed_bytes = self.store().payload_bytes() as u64 + self.storage().segment_bytes();
        let disk = self.persistence.disk_use();

        if self.membership.join_state.is_healing() || self.raft.is_installing() {
            Err(RecoveryBlocker::NoData)
        } else if disk.disk_bytes > 0 && disk.free_bytes < needed_bytes {
            Err(RecoveryBlocker::NoSpace {
                missing_mib: (needed_bytes - disk.free_bytes).div_ceil(1 << 20),
            })
        } else if self.raft.durable_index() < self.raft.summary().last.index {
            Err(RecoveryBlocker::LogNotDurable)
        } else {
            Ok(())
        }
    }
}

/// The member list and the member changes of etcd's API.
impl<R> Replica<R> {
    /// Returns the member entries of the latest configuration, ordered by member id. They include
    /// members that were added but have not started.
    #[must_use]
    pub fn member_entries(&self) -> Vec<MemberEntry> {
        member_entries(self.raft.configuration(), &self.peers)
    }

    /// Returns the id of a member in etcd's API.
    #[must_use]
    pub fn member_id(&self, node: NodeId) -> u64 {
        self.raft.configuration().member_list.member_id(node)
    }

    /// Returns an id for a new member.
    pub fn new_member_id(&mut self) -> u64 {
        self.membership.member_api.new_member_id()
    }

    /// Asks the leader, if there is one, for a membership change. The leader does not respond while
    /// it is busy with another change, so the caller repeats this until there is an
    /// [outcome](Replica::outcome_of).
    pub fn request_member_change(&mut self, change: &mut MemberChange, now_ms: u64) {
        self.with_membership(now_ms, |membership, cx| {
            membership.member_api.request_change(change, &membership.leave_tracker, cx)
        });
    }

    /// Returns `Ok` if a change is committed, an error if the last request for it was rejected, and
    /// `None` while it is pending.
    #[must_use]
    pub fn outcome_of(&self, change: &MemberChange) -> Option<Result<(), MemberChangeError>> {
        self.membership.outcome_of(change, self.id, &self.applier.applied().configuration)
    }
}
