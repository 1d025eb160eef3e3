//! Manages the cluster membership of a running server: it finds or bootstraps a cluster, decides on
//! membership changes as the leader, and leaves.
//!
//! ```text
//!   empty, former member ──┐                                  ┌──> stopping     stays a member
//!                          ├──> searching ──> member ─────────┼──> removed      sets its data aside; rejoins if it was removed as dead
//!   restored ──────────────┘        ^       learner <─> voter └──> fenced       keeps its data, and stops
//!                                   |          |
//!                                   +──────────+  without any data, once its cluster is lost
//! ```
//!
//! `startup` decides in which state a server begins. A member may also be *healing*: it keeps its
//! corrupt files until it has a new copy of the data. Whether a member votes is part of the Raft
//! configuration. A member is *fenced* once it learns that a *forced recovery*, which makes a new
//! cluster from a single member, has replaced its cluster.
//!
//! A *seed* is a configured address at which a server looks for its cluster. A *state request* asks
//! the server at an address for its id, name and cluster, and works without a common cluster.
//!
//! | file or folder | what it does |
//! |---|---|
//! | `context.rs` | defines the inputs from the replica, and the effects on it |
//! | `join_state.rs` | holds the progress towards membership, and exchanges it with other servers |
//! | `join/` | polls the seeds, joins or bootstraps a cluster, and abandons a cluster that has lost its data |
//! | `reconfiguration/` | chooses the leader's next membership change, and checks that a requested change is safe |
//! | `member_api.rs` | handles the requests of etcd's member API |
//! | `healing.rs` | handles the requests of servers with corrupt data |
//! | `leave.rs` | stops this server, transfers its leadership, and removes members on request |
//! | `priority.rs` | moves leadership to the preferred voter |
//! | `warnings.rs` | logs why a server or a membership change has to wait |
//! | `dial_policy.rs` | chooses the peers to dial |
//! | `recovery.rs` | decides whether `mokv recover` may force a new cluster |
//! | `fencing.rs`, `foreign_members.rs` | fence the members of a replaced cluster, and report members of other clusters |
//! | `tests.rs`, `testing.rs` | hold the unit tests, and their fixtures |

pub(in crate::replica) mod context;
mod dial_policy;
pub(in crate::replica) mod fencing;
pub(in crate::replica) mod foreign_members;
pub(in crate::replica) mod healing;
pub(in crate::replica) mod join;
mod join_state;
pub(in crate::replica) mod leave;
pub(in crate::replica) mod member_api;
mod priority;
pub(in crate::replica) mod reconfiguration;
pub(in crate::replica) mod recovery;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod warnings;

use crate::raft::{Raft, TransferError};
use crate::replica::action::{ReplicaAction, ReplicaEvent, ShutdownReason};
use crate::replica::advice::AdviceNote;
use crate::replica::config::{AddressLocality, BootstrapPolicy, ReplicaConfig};
use crate::replica::failure::{FENCED_REMEDY, NotReadyReason};
use crate::replica::message::PeerMessage;
use crate::replica::peers::PeerTable;
use crate::types::{
    AcceptorState, ClusterId, Configuration, DiscoveryReply, DiscoveryRequest, Entry, ForeignDial,
    HardState, MemberChange, MemberChangeError, MemberChangeKind, NodeId, PredecessorLog,
    SuccessorCluster,
};
use context::MembershipContext;
use dial_policy::DialPolicy;
use fencing::{FencingState, fences, fencing_message, fencing_message_from_reply};
use foreign_members::ForeignMembers;
use join_state::JoinState;
use leave::{LeaveTracker, RemovalKind};
use member_api::MemberApiRequests;
use priority::LeaderPriorities;
use recovery::{RecoveryBlocker, RecoveryPlan, RecoveryPoll};
use warnings::BlockerLog;

/// All membership state of one server. Each component keeps its fields private; this type has the
/// operations that involve several components.
#[derive(Debug)]
pub(crate) struct ClusterMembership {
    pub(in crate::replica) join_state: JoinState,
    pub(in crate::replica) dial_policy: DialPolicy,
    pub(in crate::replica) member_api: MemberApiRequests,
    pub(in crate::replica) leave_tracker: LeaveTracker,
    pub(in crate::replica) fencing: FencingState,
    pub(in crate::replica) foreign_members: ForeignMembers,
    /// On the leader: the node ids of the servers that may not join, because access control is on
    /// and they are not expected.
    pub(in crate::replica) unexpected: Vec<u64>,
    priorities: LeaderPriorities,
    /// The requests that check the other members before `mokv recover` may force a new cluster. It
    /// is set only while that command waits for the result.
    recovery_poll: Option<RecoveryPoll>,
    /// On the leader: logs the conditions that block a membership change.
    blocker_log: BlockerLog,
    /// Logs why this server does not have the role, voter or non-voter, that its settings ask for.
    role_blocker_log: BlockerLog,
    /// This server has `bootstrap` and no seeds. Once the cluster has other members, it logs one
    /// warning that the setting needs seeds.
    needs_bootstrap_warning: bool,
}

impl ClusterMembership {
    /// Resumes from the Paxos acceptor state and the Raft log that were recovered from disk.
    pub(in crate::replica) fn new(
        config: &ReplicaConfig,
        acceptor: &AcceptorState,
        raft: &mut Raft,
        now_ms: u64,
    ) -> ClusterMembership {
        let own_addr = &config.gossip.identity.peer_addr;
        let has_seeds = config.settings.start_join_addrs.iter().any(|seed| seed != own_addr);
        ClusterMembership {
            join_state: JoinState::new(config, acceptor, raft, now_ms),
            dial_policy: DialPolicy::new(config, raft),
            member_api: MemberApiRequests::new(config.raft.seed),
            leave_tracker: LeaveTracker::default(),
            fencing: FencingState::new(config.raft.id, raft),
            foreign_members: ForeignMembers::default(),
            unexpected: Vec::new(),
            priorities: LeaderPriorities::default(),
            recovery_poll: None,
            blocker_log: BlockerLog::default(),
            role_blocker_log: BlockerLog::default(),
            // A cluster's first member normally warns if it still has `bootstrap` and no seeds
            // after others have joined. Skip that warning with `confirm-joins`: tools that use this
            // setting, such as kubeadm, never change the settings of their first member.
            needs_bootstrap_warning: config.bootstrap() == BootstrapPolicy::Alone
                && !has_seeds
                && !config.settings.membership.confirm_joins,
        }
    }

    pub(in crate::replica) fn advance<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        self.resolve_seeds(cx);
        self.recovery_poll.take_if(|recovery_poll| recovery_poll.is_abandoned(cx.now_ms));
        if !self.leave_tracker.has_left() {
            self.join_state.advance(cx);
        }

        // This runs before `change_members`, so that a stopping leader begins its leadership
        // transfer instead of a membership change.
        self.leave_tracker.advance(cx);
        if self.dial_policy == DialPolicy::Unconfirmed && cx.lacks_majority {
            self.leave_tracker.ask_if_removed(self.join_state.describe(cx), cx);
        }

        cx.peers.expire_info_waits(cx.now_ms);
        self.dial_policy.refresh_links(cx);
        self.leave_tracker.expire(cx.now_ms);
        self.leave_tracker.rank_voters(cx);
        self.priorities.observe(cx);
        self.change_members(cx);
        self.leave_tracker.notify_removed(cx);
        cx.peers.addresses.refresh(cx.output, cx.now_ms);

        let note = if cx.is_current { role_note(cx.applied, cx.config) } else { None };
        self.role_blocker_log.update(
            Vec::from_iter(note.map(ReplicaEvent::AdviceNote)),
            cx.output,
            cx.now_ms,
        );
        if cx.raft.configuration().members.len() > 1
            && std::mem::take(&mut self.needs_bootstrap_warning)
        {
            cx.output.event(ReplicaEvent::AdviceNote(AdviceNote::LeftoverBootstrap));
        }
    }

    /// Requests DNS lookups of the seeds' and the members' addresses, if they are due.
    fn resolve_seeds<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        if !self.join_state.poll_seed_timer(cx.gossip, cx.raft, cx.now_ms) {
            return;
        }

        let mut members = self.dial_policy.logged_seeds(cx);
        members.extend(self.leave_tracker.take_former_addrs());
        cx.output.push(ReplicaAction::ResolveSeeds { members });
    }

    /// On the leader, proposes the next membership change or starts a leadership transfer, if one
    /// is due.
    fn change_members<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        if !cx.is_leader() {
            return self.unexpected.clear();
        }

        let status = cx.raft.status();
        let is_free = !status.has_pending_change;
        let view = if is_free { cx.view(&status, self.leave_tracker.leaving()) } else { None };
        let Some(view) = view else { return };

        let mut blockers = view.blockers();
        blockers.extend(
            cx.peers.small_non_voter_warning(view.configuration, cx.config.max_memory_bytes),
        );
        let addrs_to_resolve = view.addrs_to_resolve();
        self.unexpected = view.unexpected_servers().map(|id| id.0).collect();

        if let Some(change) = view.next_change() {
            cx.propose(change);
        } else if view.must_transfer_leadership() {
            self.leave_tracker.transfer_if_leader(cx);
        } else if let Some(successor) = self.priorities.poll_successor(&view, cx)
            && self.leave_tracker.transfer(Some(successor), cx).is_ok()
        {
            cx.output.event(ReplicaEvent::PriorityTransfer { successor });
        }

        self.blocker_log.update(blockers, cx.output, cx.now_ms);
        cx.peers.addresses.want(addrs_to_resolve, cx.now_ms);
    }

    /// Makes this server a member of `cluster` once the cluster id is durable on its disk, and
    /// dials the other members. `first` is the first log entry, if this server is an initial
    /// member.
    pub(in crate::replica) fn entered<R>(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        cx: &mut MembershipContext<'_, R>,
    ) {
        self.join_state.entered(cluster, first, cx);
        self.dial_policy.refresh_links(cx);
    }

    /// Asks the leader to transfer leadership on an operator's request, and suspends leader
    /// priorities so that they do not undo the transfer. Returns the current leader.
    pub(in crate::replica) fn request_transfer<R>(
        &mut self,
        to: Option<NodeId>,
        cx: &mut MembershipContext<'_, R>,
    ) -> Result<NodeId, TransferError> {
        let leader = self.leave_tracker.request_transfer(to, cx)?;
        if cx.is_leader() && to != Some(leader) {
            self.priorities.pin(cx.leadership.term, cx);
        }
        Ok(leader)
    }

    /// Handles a peer's message about membership or a leadership transfer.
    pub(in crate::replica) fn handle_message<R>(
        &mut self,
        from: NodeId,
        message: PeerMessage,
        cx: &mut MembershipContext<'_, R>,
    ) {
        let leads = |term| {
            cx.is_leader() && cx.leadership.term == term && cx.raft.configuration().contains(from)
        };
        let leave_tracker = &mut self.leave_tracker;
        match message {
            PeerMessage::Leave { is_forced } => leave_tracker.leave_received(from, is_forced, cx),
            PeerMessage::CancelLeave => leave_tracker.cancel_removal(from, cx),
            PeerMessage::Removed => {
                leave_tracker.removal_received(from, RemovalKind::Deliberate, cx)
            }
            PeerMessage::RemovedByApi => {
                leave_tracker.removal_received(from, RemovalKind::RemovedByApi, cx)
            }
            PeerMessage::RemovedAsDead => {
                leave_tracker.removal_received(from, RemovalKind::TimedOut, cx)
            }
            PeerMessage::Replaced => {
                leave_tracker.removal_received(from, RemovalKind::Replaced, cx)
            }
            PeerMessage::Change(change) => {
                self.member_api.handle_change(from, change, leave_tracker, cx)
            }
            // A follower has forwarded an operator's request to remove a dead member. The leader
            // sends no response: the follower watches its configuration for the removal, and times
            // out if the leader rejects it.
            PeerMessage::Remove { term, id, is_forced } if leads(term) => {
                _ = leave_tracker.remove(id, is_forced, cx)
            }
            PeerMessage::Transfer { term, to } if leads(term) => _ = self.request_transfer(to, cx),
            // The leader announces an operator's transfer, so that the next leader does not undo
            // it.
            PeerMessage::Transfer { term, .. } if cx.raft.configuration().contains(from) => {
                self.priorities.pin(term, cx)
            }
            _ => {}
        }
    }

    /// Handles another server's state request, and returns the response.
    pub(in crate::replica) fn handle_request<R>(
        &mut self,
        request: &DiscoveryRequest,
        cx: &mut MembershipContext<'_, R>,
    ) -> DiscoveryReply {
        self.dial_policy.handle_request(request, cx);
        self.foreign_members.forget_replaced_by(&request.from);
        let has_removed_requester = self.leave_tracker.record_removed_requester(request, cx);
        DiscoveryReply { has_removed_requester, ..self.join_state.handle_request(request, cx) }
    }

    /// Handles the response of the server at `from` to a state request. Stops this server if the
    /// response shows that a forced recovery has replaced its cluster.
    pub(in crate::replica) fn handle_response<R>(
        &mut self,
        from: &str,
        reply: DiscoveryReply,
        cx: &mut MembershipContext<'_, R>,
    ) {
        if reply.has_removed_requester {
            self.leave_tracker.report_removal(cx);
        }

        if let Some(cluster) = cx.cluster {
            let expected = cx.peers.linked_at(from);
            if fences(&reply.from, cluster, cx.raft) {
                self.fence(&fencing_message_from_reply(&reply, cx.raft), cx);
            } else if let Some(warning) =
                self.foreign_members.record_response(&reply.from, cluster, expected, cx.now_ms)
            {
                cx.output.event(warning);
            }
        }

        if let Some(recovery_poll) = &mut self.recovery_poll {
            recovery_poll.record_response(from, Some(&reply.from));
        }
        self.join_state.handle_response(from, reply, cx);
    }

    /// Records that a state request to the server at `from` has failed.
    pub(in crate::replica) fn handle_failed_request(&mut self, from: &str) {
        if let Some(recovery_poll) = &mut self.recovery_poll {
            recovery_poll.record_response(from, None);
        }
        self.join_state.handle_failed_request(from);
    }

    /// Starts or continues polling the peers to check whether `mokv recover` may force a new
    /// cluster from this member. Returns `None` until the poll has ended.
    pub(in crate::replica) fn plan_recovery<R>(
        &mut self,
        cx: &mut MembershipContext<'_, R>,
    ) -> Option<Result<RecoveryPlan, RecoveryBlocker>> {
        let recovery_poll = self.recovery_poll.get_or_insert_with(|| RecoveryPoll::new(cx.now_ms));
        let outcome = recovery_poll.advance(&self.join_state, cx)?;
        self.recovery_poll = None;
        Some(outcome)
    }

    /// Handles a failed dial of the member `peer` by sending a state request to its address. The
    /// server there may be empty, or belong to another cluster.
    pub(in crate::replica) fn dial_failed<R>(
        &mut self,
        peer: NodeId,
        cx: &mut MembershipContext<'_, R>,
    ) {
        self.fencing.record_dial(peer, cx.raft);
        if let Some(member) = cx.raft.configuration().members.get(&peer)
            && self.dial_policy == DialPolicy::AllMembers
        {
            self.join_state.request_state(member.peer_addr.clone(), cx);
        }
    }

    /// Handles a dial from a member of another cluster, and logs a warning if one is due.
    pub(in crate::replica) fn handle_foreign_dial<R>(
        &mut self,
        dial: ForeignDial,
        cx: &mut MembershipContext<'_, R>,
    ) {
        self.join_state.record_foreign_dial(dial.cluster);
        let member_list = &cx.raft.configuration().member_list;
        if let Some(warning) = self.foreign_members.record_dial(dial, member_list, cx.now_ms) {
            cx.output.event(warning);
        }
    }

    /// Handles a handshake response in which the server at the address of `peer` reports a forced
    /// recovery. Stops this server if that recovery has replaced its cluster.
    pub(in crate::replica) fn handle_fencing_response<R>(
        &mut self,
        peer: NodeId,
        successor: SuccessorCluster,
        cx: &mut MembershipContext<'_, R>,
    ) {
        let PredecessorLog { cluster, node, .. } = successor.predecessor;
        let is_ours = cx.cluster == Some(ClusterId(cluster)) && node == peer.0;
        if is_ours && cx.raft.configuration().contains(peer) {
            self.fence(&fencing_message(successor, cx.raft), cx);
        }
        if !self.fencing.is_fenced() {
            self.fencing.record_dial(peer, cx.raft);
        }
    }

    /// Stops this server because a forced recovery has replaced its cluster. Does nothing if the
    /// server has no data, was removed, or is already stopping for that reason.
    fn fence<R>(&mut self, cause: &str, cx: &mut MembershipContext<'_, R>) {
        if !self.leave_tracker.has_left() && self.fencing.fence(cx.raft) {
            // Put the shutdown before all queued actions. Queued messages and writes could
            // otherwise acknowledge something in the replaced cluster.
            let text = format!("{cause}. {FENCED_REMEDY}");
            cx.output.push_first(ReplicaAction::Shutdown(ShutdownReason::Fenced(text)));
        }
    }

    /// Returns the outcome of a request of etcd's member API: `Ok` once the change is committed, an
    /// error if the leader rejected the latest attempt, or `None` while it is pending.
    pub(in crate::replica) fn outcome_of(
        &self,
        change: &MemberChange,
        local: NodeId,
        applied: &Configuration,
    ) -> Option<Result<(), MemberChangeError>> {
        // If this server is the one being removed, the leader's removal notice may arrive before
        // the entry is applied here. That counts as success too.
        let is_own = applied.member_list.member_id(local) == change.id
            || applied.removed.contains(&NodeId(change.id));
        let has_left = self.leave_tracker.has_left() && is_own;
        if applied.reflects_change(change) || has_left && change.kind() == MemberChangeKind::Remove
        {
            return Some(Ok(()));
        }
        self.member_api.rejection_of(change).map(Err)
    }

    /// Returns a note to add to the standard advice for the not-ready `reason`, if this server's
    /// situation needs one.
    pub(in crate::replica) fn advice_note(
        &self,
        reason: NotReadyReason,
        config: &ReplicaConfig,
        peers: &PeerTable,
    ) -> Option<AdviceNote> {
        let is_isolated = self.dial_policy == DialPolicy::Unconfirmed
            && config.start.address_locality != AddressLocality::Foreign
            && peers.links().next().is_none();
        let is_elsewhere = matches!(
            config.start.address_locality,
            AddressLocality::Foreign | AddressLocality::StoredForeign
        );
        match reason {
            NotReadyReason::NoMajority if self.leave_tracker.is_reported_removed() => {
                Some(AdviceNote::Removed)
            }
            NotReadyReason::NoMajority | NotReadyReason::Restored
                if config.is_force_already_used() =>
            {
                Some(AdviceNote::ForceAlreadyUsed)
            }
            NotReadyReason::NoMajority | NotReadyReason::NoLeader if is_isolated => {
                Some(AdviceNote::UnconfirmedAddress)
            }
            NotReadyReason::NoMajority | NotReadyReason::NoLeader if is_elsewhere => {
                Some(AdviceNote::ForeignAddress)
            }
            _ => None,
        }
    }
}

/// Returns why a member does not have the role, voter or non-voter, that its settings ask for.
/// Returns `None` if it has that role, or will get it without an operator.
pub(in crate::replica) fn role_note(
    configuration: &Configuration,
    config: &ReplicaConfig,
) -> Option<AdviceNote> {
    let Configuration { voters, member_list, .. } = configuration;
    if config.settings.non_voter {
        let is_needed = voters.len() <= config.settings.membership.min_voters;
        (voters.contains(&config.raft.id) && is_needed).then_some(AdviceNote::KeepsVote)
    } else {
        member_list.awaits_promotion(config.raft.id).then_some(AdviceNote::AwaitsPromotion)
    }
}
