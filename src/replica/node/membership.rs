//! The replica's membership API for the service: leadership transfers, shutdown, removals, forced recovery and etcd's member calls. Each call runs [`Membership`] with access to the rest of the replica.

use std::collections::BTreeMap;

use super::Replica;
use crate::raft::TransferError;
use crate::replica::advice::Caveat;
use crate::replica::failure::Failure;
use crate::replica::membership::admission::LeaveError;
use crate::replica::membership::departure::is_alive;
use crate::replica::membership::neighbours::Neighbour;
use crate::replica::membership::recovery::{Objection, RecoveryPlan};
use crate::replica::membership::scope::{Effect, Scope};
use crate::replica::membership::seating::seats;
use crate::replica::membership::succession::predecessor_for;
use crate::replica::membership::{Membership, role_caveat};
use crate::replica::waiting::Waiting;
use crate::types::{
    ChangeRefusal, ClusterId, ForeignDial, MemberChange, NodeId, Predecessor, Seat, outdated_advice,
};

impl<R> Replica<R> {
    /// Runs `call` on the membership component, and then executes the effects that it has requested.
    pub(super) fn with_membership<T>(
        &mut self,
        now_ms: u64,
        call: impl FnOnce(&mut Membership, &mut Scope<'_, R>) -> T,
    ) -> T {
        let mut scope = Scope {
            cluster: self.cluster(),
            format: self.store().format(),
            has_access_control: self.store().auth().is_enabled(),
            reachable_format: self.reachable_format(),
            may_propose: !self.applier.is_replaying() && !self.requests.awaits_upgrade(),
            has_caught_up: self.has_caught_up(),
            is_current: self.is_current(),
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
                Effect::Store(request) => self.persistence.request(*request),
                Effect::HoldRequests => self.requests.await_first_entry(self.raft.timing(), now_ms),
                Effect::FailRequests => {
                    self.requests.fail_waiting(Failure::ShuttingDown, &mut self.output)
                }
                Effect::CompareStores => self.applier.want_comparison(),
            }
        }
        result
    }

    /// Returns the cluster that this server has entered.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.membership.lifecycle.cluster()
    }

    /// Returns whether a server has no vote, and is known to have the setting `non-voter`.
    pub(super) fn is_non_voter(&self, id: NodeId) -> bool {
        self.peers.is_non_voter(id, self.raft.configuration())
    }

    /// Returns whether the data was restored from a backup and belongs to no cluster yet. Raft must not run in that state.
    pub(super) fn is_restored(&self) -> bool {
        self.config.start.restored.is_some()
    }

    /// Returns the reason why this server has no cluster yet, or has not received its cluster's data.
    #[must_use]
    pub fn waiting(&self) -> Option<&Waiting> {
        self.membership.lifecycle.waiting()
    }

    /// Returns the special situation of this server that needs its own advice, if any. A ready server may have one too, such as an incomplete member list.
    #[must_use]
    pub fn caveat(&self) -> Option<Caveat> {
        match self.unready() {
            Some(reason) => self.membership.caveat(reason, &self.config, &self.peers),
            None if self.hides_addresses() => Some(Caveat::Unconfirmed),
            None => role_caveat(&self.applier.applied().configuration, &self.config),
        }
    }

    /// Returns the troubleshooting advice for this server. In order of precedence, that is about peers whose release is too old, about its [special situation](Replica::caveat), or about the reason why it has no cluster.
    #[must_use]
    pub fn advice(&self) -> Option<String> {
        let flags = &self.config.settings.flag_names;
        let outdated = self.outdated_servers();
        match self.caveat() {
            _ if !outdated.is_empty() => Some(outdated_advice(&outdated)),
            Some(caveat) => Some(caveat.advice(flags)),
            None => self.waiting().map(|reason| reason.advice(flags)),
        }
    }

    /// Returns whether this restored server has timed out waiting for a majority, where the expected members come only from its settings and not from the restore.
    pub(crate) fn is_outnumbered(&self) -> bool {
        self.membership.lifecycle.is_outnumbered()
            && self.config.start.restored.as_ref().is_some_and(|copy| copy.listed == 0)
    }

    /// Returns the response that fences a dialing member of another cluster, if this cluster has replaced that one.
    #[must_use]
    pub fn predecessor_for(&self, dial: &ForeignDial) -> Option<Predecessor> {
        predecessor_for(dial, &self.raft.configuration().roster)
    }

    /// Returns the members of a replaced cluster that keep dialing this server, with their hosts.
    pub fn former_members(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &str)> {
        self.membership.neighbours.former_members(now_ms)
    }

    /// Returns the members of other clusters that respond at the address of a seed or a member.
    pub fn neighbours(&self, now_ms: u64) -> impl Iterator<Item = &Neighbour> {
        self.membership.neighbours.answering(now_ms)
    }

    /// Returns the members whose addresses are now used by another, restored cluster, each with the id of that cluster.
    #[must_use]
    pub fn taken_addresses(&self, now_ms: u64) -> BTreeMap<NodeId, ClusterId> {
        self.membership.neighbours.taken_addresses(now_ms)
    }
}

/// Leadership transfers, shutdown and removals.
impl<R> Replica<R> {
    /// Transfers leadership to `to`, or else to the best successor that is not stopping. Returns the target.
    ///
    /// # Errors
    /// When this server does not lead, or there is no valid target.
    pub fn transfer_leadership(
        &mut self,
        to: Option<NodeId>,
        now_ms: u64,
    ) -> Result<NodeId, TransferError> {
        self.with_membership(now_ms, |membership, cx| membership.departures.transfer(to, cx))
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

    /// Returns whether `to` leads or, if it is `None`, any member but `from`.
    #[must_use]
    pub fn is_transferred(&self, from: NodeId, to: Option<NodeId>) -> bool {
        self.leadership.leader.is_some_and(|leader| to.map_or(leader != from, |to| leader == to))
    }

    /// Notifies the peers that this server is shutting down, so that it is not chosen as the next leader.
    pub(crate) fn announce_stop(&mut self) {
        if !std::mem::replace(&mut self.peers.own_profile.is_draining, true) {
            self.announce_profile();
        }
    }

    /// Notifies the peers whether this server wants to lead: it has a leader priority, is ready, and its disk is not slow.
    pub(super) fn announce_fitness(&mut self) {
        let wants = self.peers.own_profile.leader_priority > 0
            && self.is_serving()
            && self.slowness().disk_ms.is_none();
        if std::mem::replace(&mut self.peers.own_profile.wants_leadership, wants) != wants {
            self.announce_profile();
        }
    }

    /// Notifies the peers when the set of joining servers that this leader rejects as unexpected changes.
    pub(super) fn announce_refusals(&mut self) {
        if self.peers.own_profile.unexpected != self.membership.unexpected {
            self.peers.own_profile.unexpected.clone_from(&self.membership.unexpected);
            self.announce_profile();
        }
    }

    /// Sends this server's current peer info to all connected peers.
    pub(crate) fn announce_profile(&mut self) {
        self.with_membership(self.pace.now_ms(), |membership, cx| {
            membership.links.announce_profile(cx)
        });
    }

    /// Starts a graceful shutdown: rejects new requests and transfers leadership. [`Replica::is_drained`] reports when the process may exit.
    pub(crate) fn stop(&mut self, now_ms: u64) {
        self.announce_stop();
        self.with_membership(now_ms, |membership, cx| membership.departures.stop(cx));
    }

    /// Returns whether a graceful shutdown is complete: all requests have their responses, all applied entries are durable, the log's end mark is written, and this server no longer leads unless it is the only voter.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let alone = self.raft.configuration().voters.len() <= 1;
        self.requests.is_drained()
            && !self.applier.has_waiters()
            && self.raft.durable_index() >= self.applier.applied().index
            && !self.persistence.is_mark_coming()
            && (alone || !self.is_leader())
    }

    /// Requests the permanent removal of this server from the cluster. Returns whether the removal is complete. Until then, the call must be repeated within a second, or the request expires. A removal that has begun may still complete.
    ///
    /// # Errors
    /// When there is no cluster to leave, or too few voters would remain. With `is_forced`, one remaining voter is enough.
    pub fn leave(&mut self, is_forced: bool, now_ms: u64) -> Result<bool, LeaveError> {
        self.with_membership(now_ms, |membership, cx| membership.departures.leave(is_forced, cx))
    }

    /// Withdraws the request to remove `member`, or this server if `None`. A removal that has begun continues.
    pub fn stay(&mut self, member: Option<NodeId>) {
        let id = member.unwrap_or(self.id);
        self.with_membership(self.pace.now_ms(), |membership, cx| {
            membership.departures.stay(id, cx)
        });
    }

    /// Removes a dead member from the cluster for good. Returns whether that is done. Until then,
    /// the caller must repeat the call within a second.
    ///
    /// # Errors
    /// When no leader accepts the request, the member is alive, or too few voters would remain.
    pub fn remove(&mut self, id: NodeId, is_forced: bool, now_ms: u64) -> Result<bool, LeaveError> {
        self.with_membership(now_ms, |membership, cx| {
            membership.departures.remove(id, is_forced, cx)
        })
    }

    /// Returns whether `id` is this server, is alive according to gossip, or has recently stored entries of this leader.
    #[must_use]
    pub fn is_alive(&self, id: NodeId, now_ms: u64) -> bool {
        id == self.id || is_alive(id, &self.gossip, &self.raft, now_ms)
    }
}

/// The recovery from a lost majority.
impl<R> Replica<R> {
    /// Asks the peers whether a forced recovery may create a new cluster from this member's data. This is a dry run, which changes nothing. The caller repeats it several times per second, until it returns a result.
    pub fn plan_recovery(&mut self, now_ms: u64) -> Option<Result<RecoveryPlan, Objection>> {
        let verdict = self.with_membership(now_ms, Membership::plan_recovery)?;
        let revision = self.has_caught_up().then(|| self.store().revision().0);
        Some(
            verdict.and_then(|plan| {
                self.check_own_files().map(|()| RecoveryPlan { revision, ..plan })
            }),
        )
    }

    /// Checks that a forced recovery could succeed on this member's files, and would not lose entries that are only in memory.
    fn check_own_files(&self) -> Result<(), Objection> {
        // This is a lower bound on the space that the recovery needs. If the disk fills up anyway, the member keeps running as before.
        let needed_bytes = self.store().payload_bytes() as u64 + self.storage().segment_bytes();
        let disk = self.persistence.disk_use();

        if self.membership.lifecycle.is_healing() || self.raft.is_installing() {
            Err(Objection::NoData)
        } else if disk.disk_bytes > 0 && disk.free_bytes < needed_bytes {
            Err(Objection::NoRoom {
                missing_mib: (needed_bytes - disk.free_bytes).div_ceil(1 << 20),
            })
        } else if self.raft.durable_index() < self.raft.outline().last.index {
            Err(Objection::Unstored)
        } else {
            Ok(())
        }
    }
}

/// The member list and the member changes of etcd's API.
impl<R> Replica<R> {
    /// Returns the member entries of the latest configuration, ordered by member id. They include members that were added but have not started.
    #[must_use]
    pub fn seats(&self) -> Vec<Seat> {
        seats(self.raft.configuration(), &self.peers)
    }

    /// Returns the id of a member in etcd's API.
    #[must_use]
    pub fn member_id(&self, node: NodeId) -> u64 {
        self.raft.configuration().roster.member_id(node)
    }

    /// Returns an id for a new member.
    pub fn new_member_id(&mut self) -> u64 {
        self.membership.seating.new_member_id()
    }

    /// Asks the leader, if there is one, for a membership change. The leader does not respond while it is busy with another change, so the caller repeats this until there is an [outcome](Replica::outcome_of).
    pub fn ask_for_change(&mut self, change: &mut MemberChange, now_ms: u64) {
        self.with_membership(now_ms, |membership, cx| {
            membership.seating.ask(change, &membership.departures, cx)
        });
    }

    /// Returns `Ok` if a change is committed, an error if the last request for it was rejected, and `None` while it is pending.
    #[must_use]
    pub fn outcome_of(&self, change: &MemberChange) -> Option<Result<(), ChangeRefusal>> {
        self.membership.outcome_of(change, self.id, &self.applier.applied().configuration)
    }
}
