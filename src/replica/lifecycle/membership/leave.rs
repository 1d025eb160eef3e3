//! Stops this server, transfers its leadership, and removes members at their own request or an
//! operator's.
//!
//! Any member accepts an operator's request. A follower checks it against its own view, forwards it
//! to the leader, and watches for the effect. The leader checks it again, and sends no response.
//!
//! # Shutdown
//!
//! A server announces its shutdown, so that stopping members do not pass leadership to each other.
//! It still accepts a transfer that was sent before the announcement arrived, because a rejection
//! would block writes until the transfer times out. If all voters stop, the leader serves their
//! last calls, and steps down when it loses its majority.
//!
//! # After a removal
//! The leader sends a *removal notice* to the removed servers that gossip finds. The *dead-member
//! timeout* (`dead-server-timeout-ms`) removes members that stay unreachable. A server that was
//! removed in this way *rejoins*: it restarts under a new id, unless another member takes its name
//! before it is admitted. It *quarantines* its old files by moving them to a subdirectory, and
//! deletes them once it has caught up with the same cluster. No file records a rejoin, so after a
//! crash the old files stay. Any other removed server stops, and keeps its files.
//!
//! The configuration marks the removals by timeout, not the deliberate ones. An earlier release
//! marks no removal at all. If the mark meant "deliberate", the servers that such a release has
//! removed would rejoin, and that release would not let the marked servers recover from corrupt
//! data.
//!
//! # Replacement at the same address
//! A machine that boots without its volume starts an empty server, which replaces the member. When
//! the volume is back, the removed server starts again. It occupies the address of its replacement,
//! which therefore cannot run. So the removed server exits with a failure, and its supervisor
//! starts a third server, which becomes the member. If the timeout has removed the replacement
//! meanwhile, the leader still recognizes this case for as long as gossip remembers the
//! replacement, which is a day.
//!
//! But one host name may lead to two machines. If the replacement keeps responding while the
//! removed server runs, the removed server is on a retired machine, and stops as usual.
//!
//! # Removed servers that have moved
//! A server at an [unconfirmed address](super::dial_policy), one that the configuration does not
//! list for it, gossips only with its configured seeds. The cluster keeps no address of a removed
//! member. Such a server might never learn of its removal, so it asks while it lacks a majority:
//!
//! ```text
//!   moved server ── request, with its former address ───> each member in its configuration
//!                <──────────── "removed" ──────────────   the server logs that, and keeps its data
//!   former address <─────────── gossip ────────────────   if that reaches the server, the leader's notice follows
//! ```
//!
//! No member dials the new address because of that request, so a copy of a data directory stays
//! outside the original's cluster.

use std::collections::BTreeMap;

use super::context::{MembershipContext, MembershipEffect};
use super::reconfiguration::admission::{MembershipRequest, RemovalCause, admit};
use super::reconfiguration::rejection::LeaveError;
use super::reconfiguration::view::{LeaveRequest, contact_timeout_ms, is_following};
use crate::gossip::{Gossip, GossipState};
use crate::raft::{LeaderHealth, LeaderRank, Raft, TransferError};
use crate::replica::action::{AfterRemoval, ReplicaAction, ReplicaEvent, ShutdownReason};
use crate::replica::advice::AdviceNote;
use crate::replica::config::{MAX_MEMBERS, RejoinPlan};
use crate::replica::message::PeerMessage;
use crate::types::{DiscoveryRequest, NodeId, ServerDescription};

/// A removal request expires after this time unless it is repeated, because the requester may have
/// crashed or lost its connections.
const LEAVE_REQUEST_MS: u64 = 1_000;
/// The interval at which the leader notifies removed servers that are still running.
const NOTIFY_REMOVED_INTERVAL_MS: u64 = 1_000;
/// The interval at which a server that has moved to a new address asks whether it was removed,
/// while it reaches no majority.
const REMOVAL_QUERY_INTERVAL_MS: u64 = 5_000;

/// Tracks the shutdown or removal of this server, and the pending removals of other members.
#[derive(Debug, Default)]
pub(crate) struct LeaveTracker {
    run_state: LocalRunState,
    /// This server was removed after `dead-server-timeout-ms`, and has since rejoined under a new
    /// id and caught up. The deletion of its old files has been requested, and is not requested
    /// again.
    has_rejoined: bool,
    /// The members with a recent request to be removed, including this server.
    leaving: BTreeMap<NodeId, LeaveRequest>,
    /// On the leader: the next time to notify removed servers.
    notify_at_ms: u64,
    /// On the leader: the removed servers that are running while the member that took over their
    /// name and address appears to be alive too, each with the time when that was first seen. Their
    /// removal notice is delayed until it is clear whether that member really runs.
    beside_replacement_since_ms: BTreeMap<NodeId, u64>,
    /// On a server that has moved to a new address: the next time to ask the members whether it was
    /// removed.
    ask_at_ms: u64,
    /// Another member has answered that this server was removed from the cluster. This server had
    /// to ask because it has moved to a new address. It logs the answer once, reports it as the
    /// reason why it is not ready, and keeps its data.
    is_reported_removed: bool,
    /// The former addresses of removed servers that have asked whether they were removed. Each
    /// address is used once as a gossip seed, so that the leader can find and notify the server.
    former_addrs: BTreeMap<NodeId, String>,
}

/// Whether this server is running, stopping or removed. The state only advances, in the order of
/// the variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum LocalRunState {
    #[default]
    Running,
    /// The server is shutting down, and remains a member.
    Stopping,
    /// The server is shutting down because it was removed.
    Removed,
}

/// The way in which a server was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalKind {
    /// The server has left, an operator has removed it, or a member at another address has taken
    /// its name.
    Deliberate,
    /// A client has called `MemberRemove`.
    RemovedByApi,
    /// The dead-member timeout has removed the server, and no member has taken its name.
    TimedOut,
    /// Another server took over this server's name and address, as when a machine boots without its
    /// volume. That server is not running now and was not removed on purpose, so the cluster still
    /// expects a member at the address. This server exits with a failure, so that its supervisor
    /// starts a new one.
    Replaced,
}

impl RemovalKind {
    /// Determines why the server `id` was removed, from the Raft configuration and gossip. The
    /// result decides whether that server stops for good, exits with a failure, or rejoins.
    fn of<R>(id: NodeId, cx: &MembershipContext<'_, R>) -> RemovalKind {
        if cx.applied.member_list.was_removed_for_timeout(id) && !has_duplicate_name(id, cx) {
            RemovalKind::TimedOut
        } else if replacement_at_same_addr(id, cx)
            .is_some_and(|replacement| !is_responsive(replacement, cx))
        {
            RemovalKind::Replaced
        } else if cx.applied.member_list.removed_by_api.contains(&id.0) {
            RemovalKind::RemovedByApi
        } else {
            RemovalKind::Deliberate
        }
    }
}

impl LeaveTracker {
    /// Returns whether this server is shutting down, or was removed.
    pub(crate) fn is_stopping(&self) -> bool {
        self.run_state >= LocalRunState::Stopping
    }

    /// Returns whether this server has learned of its removal.
    pub(crate) fn has_left(&self) -> bool {
        self.run_state == LocalRunState::Removed
    }

    pub(super) fn is_reported_removed(&self) -> bool {
        self.is_reported_removed
    }

    /// Returns the members with a recent request to be removed.
    pub(crate) fn leaving(&self) -> &BTreeMap<NodeId, LeaveRequest> {
        &self.leaving
    }

    /// Drops the removal requests that were not repeated in time.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.leaving.retain(|_, request| now_ms < request.expires_ms);
    }

    /// Begins a graceful shutdown: withdraws any request to remove this server, marks it as
    /// stopping so that new requests are rejected, and transfers leadership.
    pub(crate) fn stop<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        self.cancel_removal(cx.id(), cx);
        self.run_state = self.run_state.max(LocalRunState::Stopping);
        self.transfer_if_leader(cx);
    }

    /// Continues this server's shutdown, removal or rejoin, whichever is in progress.
    pub(super) fn advance<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        if cx.applied.has_removed(cx.id()) {
            self.stop_after_removal(RemovalKind::of(cx.id(), cx), cx);
        } else if self.run_state == LocalRunState::Stopping {
            if cx.leadership.leader.is_none() {
                cx.effects.push(MembershipEffect::FailRequests);
            }
            self.transfer_if_leader(cx);
        } else if let Some(quarantines) = self.outdated_quarantines(cx)
            && cx.has_finished_copying()
            && cx.applied.contains(cx.id())
        {
            self.has_rejoined = true;
            cx.output.push(ReplicaAction::Rejoined(quarantines));
        }
    }

    /// Returns the directories with this server's data from before its removal, which it should
    /// delete once it has rejoined.
    ///
    /// Returns `None` unless the server is back in the cluster that removed it. A cluster created
    /// by a forced recovery may lack writes that those directories contain.
    fn outdated_quarantines<R>(&self, cx: &MembershipContext<'_, R>) -> Option<Vec<String>> {
        let rejoin = cx.config.start.rejoins.as_ref()?;
        (cx.cluster == Some(rejoin.cluster) && !self.has_rejoined)
            .then(|| rejoin.quarantines.clone())
    }
}

impl LeaveTracker {
    /// Transfers leadership to `to`, or else to the best successor that is not stopping. Returns
    /// the target.
    pub(crate) fn transfer<R>(
        &self,
        to: Option<NodeId>,
        cx: &mut MembershipContext<'_, R>,
    ) -> Result<NodeId, TransferError> {
        self.rank_voters(cx);
        cx.raft.transfer_leadership(to, LeaderHealth::Degraded, cx.now_ms)
    }

    /// Passes each voter's health, leader priority and election timeout to Raft, which uses them to
    /// choose transfer targets and to break ties in elections.
    pub(super) fn rank_voters<R>(&self, cx: &mut MembershipContext<'_, R>) {
        let voters = &cx.raft.configuration().voters;
        let peer_info_of = |id| cx.peers.info_or_own(id);
        let rank = |id: NodeId| LeaderRank {
            health: if self.leaving.contains_key(&id) {
                LeaderHealth::Leaving
            } else {
                cx.peers.leader_health_of(id)
            },
            priority: peer_info_of(id).map_or(0, |peer_info| peer_info.leader_priority),
            election_ms: peer_info_of(id).and_then(|peer_info| peer_info.election_timeout_ms),
        };
        let ranks = voters.iter().map(|id| (*id, rank(*id))).collect();
        cx.raft.set_ranks(ranks);
    }

    /// Asks the leader, which may be this server, to transfer leadership. Returns the current
    /// leader.
    pub(crate) fn request_transfer<R>(
        &self,
        to: Option<NodeId>,
        cx: &mut MembershipContext<'_, R>,
    ) -> Result<NodeId, TransferError> {
        let leader = cx.leadership.leader.ok_or(TransferError::NotLeader { leader: None })?;
        match to {
            Some(to) if to == leader => {}
            _ if cx.is_leader() => _ = self.transfer(to, cx)?,
            Some(to) if !cx.raft.configuration().voters.contains(&to) => {
                return Err(TransferError::NotAVoter(to));
            }
            Some(to) if self.leaving.contains_key(&to) => return Err(TransferError::Leaving(to)),
            _ => cx.output.send(leader, PeerMessage::Transfer { term: cx.leadership.term, to }),
        }
        Ok(leader)
    }

    /// Transfers leadership to the best successor, if this server is the leader.
    pub(super) fn transfer_if_leader<R>(&self, cx: &mut MembershipContext<'_, R>) {
        if cx.is_leader() {
            // This fails during another transfer, or without a valid target. The caller retries
            // later.
            let _ = self.transfer(None, cx);
        }
    }
}

impl LeaveTracker {
    /// Requests the removal of this server. Returns true once it is removed; until then, the caller
    /// must repeat the call.
    pub(crate) fn leave<R>(
        &mut self,
        is_forced: bool,
        cx: &mut MembershipContext<'_, R>,
    ) -> Result<bool, LeaveError> {
        match self.run_state {
            LocalRunState::Removed => return Ok(true),
            LocalRunState::Stopping => return Err(LeaveError::ShuttingDown),
            LocalRunState::Running => self.check_removal(cx.id(), is_forced, cx)?,
        }

        // Announce the request to all peers: the leader removes this server, and the others no
        // longer choose it for a leadership transfer.
        self.record_request(cx.id(), is_forced, cx);
        send_to_peers(&PeerMessage::Leave { is_forced }, cx);
        self.transfer_if_leader(cx);
        Ok(false)
    }

    /// Withdraws the request to remove `id`. A removal that was already proposed still completes.
    pub(crate) fn cancel_removal<R>(&mut self, id: NodeId, cx: &mut MembershipContext<'_, R>) {
        if self.leaving.remove(&id).is_some() && id == cx.id() {
            send_to_peers(&PeerMessage::CancelLeave, cx);
        }
    }

    /// Requests the removal of a dead member. Returns true once the removal is committed; until
    /// then, the caller must repeat the call.
    pub(crate) fn remove<R>(
        &mut self,
        id: NodeId,
        is_forced: bool,
        cx: &mut MembershipContext<'_, R>,
    ) -> Result<bool, LeaveError> {
        let leader = cx.leadership.leader.ok_or(LeaveError::NotLeader)?;
        if is_removal_committed(id, cx.raft) {
            return Ok(true);
        } else if id == leader || id == cx.id() || is_alive(id, cx.gossip, cx.raft, cx.now_ms) {
            return Err(LeaveError::Alive);
        }
        self.check_removal(id, is_forced, cx)?;

        if cx.is_leader() {
            self.record_request(id, is_forced, cx);
        } else {
            cx.output.send(leader, PeerMessage::Remove { term: cx.leadership.term, id, is_forced });
        }
        Ok(false)
    }

    /// Fails if the member `id` cannot be removed without an operator's action. A removal that only
    /// has to wait passes.
    fn check_removal<R>(
        &self,
        id: NodeId,
        is_forced: bool,
        cx: &MembershipContext<'_, R>,
    ) -> Result<(), LeaveError> {
        let status = cx.raft.status();
        let view = cx.view(&status, &self.leaving).ok_or(LeaveError::NotMember)?;
        let rejection =
            admit(&view, &MembershipRequest::Remove(id, RemovalCause::Requested { is_forced }))
                .err();
        rejection.and_then(|rejection| rejection.to_leave_error()).map_or(Ok(()), Err)
    }

    /// Records or renews the request to remove `id`.
    fn record_request<R>(&mut self, id: NodeId, is_forced: bool, cx: &MembershipContext<'_, R>) {
        let expires_ms = cx.now_ms + LEAVE_REQUEST_MS + cx.raft.timing().round_trip_ms();
        self.leaving.insert(id, LeaveRequest { is_forced, expires_ms });
    }

    /// Handles a member's request to be removed. The leader responds with a removal notice once the
    /// removal is committed.
    pub(super) fn leave_received<R>(
        &mut self,
        from: NodeId,
        is_forced: bool,
        cx: &mut MembershipContext<'_, R>,
    ) {
        if cx.peers.has_link(from) {
            self.record_request(from, is_forced, cx);
            if cx.is_leader() && is_removal_committed(from, cx.raft) {
                send_removal_notice(from, cx);
            }
        }
    }

    /// On the leader, periodically notifies removed servers that are still running. Without this, a
    /// server that crashed before it learned of its removal would never find out, because no member
    /// contacts it.
    pub(super) fn notify_removed<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        if !cx.is_leader() {
            return self.beside_replacement_since_ms.clear();
        } else if cx.now_ms < self.notify_at_ms {
            return;
        }
        self.notify_at_ms = cx.now_ms + NOTIFY_REMOVED_INTERVAL_MS;

        let live = cx.gossip.members().filter(|server| server.state == GossipState::Alive);
        let removed = live
            .map(|server| server.id)
            .filter(|id| cx.applied.has_removed(*id) || is_replaced(*id, cx));
        let earlier = std::mem::take(&mut self.beside_replacement_since_ms);
        for id in Vec::from_iter(removed) {
            // Another server may have taken over the removed server's name and address. The notice
            // tells the removed server to stop for good if that replacement runs, and to exit with
            // a failure if it does not. A replacement that has just stopped still appears alive for
            // a short time, so delay the notice until a later response proves that it runs.
            let seems_alive =
                |replacement: &NodeId| is_alive(*replacement, cx.gossip, cx.raft, cx.now_ms);
            if let Some(replacement) = replacement_at_same_addr(id, cx).filter(seems_alive) {
                let since_ms = earlier.get(&id).copied().unwrap_or(cx.now_ms);
                self.beside_replacement_since_ms.insert(id, since_ms);
                let confirm_at_ms =
                    since_ms + contact_timeout_ms(cx.raft.timing()) + NOTIFY_REMOVED_INTERVAL_MS;
                if cx.now_ms < confirm_at_ms || !is_responsive(replacement, cx) {
                    continue;
                }
            }
            send_removal_notice(id, cx);
        }
    }

    /// Handles a notice that this server was removed.
    ///
    /// The notice is trusted only if it comes from the current leader. If no leader is known, it is
    /// trusted from any peer that this server keeps a link to: a member of the local configuration,
    /// or a server that joined later.
    pub(super) fn removal_received<R>(
        &mut self,
        from: NodeId,
        removal: RemovalKind,
        cx: &mut MembershipContext<'_, R>,
    ) {
        let is_trusted = match cx.leadership.leader {
            Some(leader) => from == leader,
            None => cx.peers.has_link(from),
        };
        if is_trusted {
            self.stop_after_removal(removal, cx);
        }
    }

    /// Stops this server after its removal, and decides whether it exits or rejoins. The removal is
    /// logged unless this process requested it; a request from before a crash is not remembered.
    fn stop_after_removal<R>(&mut self, removal: RemovalKind, cx: &mut MembershipContext<'_, R>) {
        if self.has_left() {
            return;
        }
        let is_wanted = self.leaving.contains_key(&cx.id());
        let may_return = !is_wanted && !self.is_stopping();
        self.run_state = LocalRunState::Removed;

        let after = match (removal, cx.cluster) {
            (RemovalKind::TimedOut, Some(cluster)) if may_return => {
                let peers = cx
                    .gossip
                    .members()
                    .filter(|peer| peer.state.is_live() && cx.peers.has_link(peer.id));
                let seeds = peers.take(MAX_MEMBERS).map(|peer| peer.peer_addr.clone()).collect();
                let quarantines = self.outdated_quarantines(cx).unwrap_or_default();
                AfterRemoval::Rejoin(RejoinPlan { cluster, seeds, quarantines })
            }
            (RemovalKind::Replaced, _) if may_return => AfterRemoval::Fail,
            (RemovalKind::RemovedByApi, _) if cx.config.settings.is_managed => {
                AfterRemoval::StayOut
            }
            _ => AfterRemoval::Stop,
        };
        match after {
            AfterRemoval::Rejoin(_) => cx.output.event(ReplicaEvent::RemovedAsDead),
            AfterRemoval::Stop | AfterRemoval::Fail if !is_wanted => {
                cx.output.event(ReplicaEvent::Removed)
            }
            _ => {}
        }

        cx.gossip.leave(cx.now_ms);
        cx.effects.push(MembershipEffect::FailRequests);
        cx.output.push(ReplicaAction::Shutdown(ShutdownReason::Removed(after)));
    }
}

/// Lets a server at a new address find out that it was removed. The leader's removal notice may not
/// reach it there.
impl LeaveTracker {
    /// Periodically asks the members in the local configuration whether they have removed this
    /// server. This server has moved to a new address, where the leader's removal notice may not
    /// reach it.
    pub(super) fn ask_if_removed<R>(
        &mut self,
        own: ServerDescription,
        cx: &mut MembershipContext<'_, R>,
    ) {
        if self.is_stopping() || cx.now_ms < self.ask_at_ms {
            return;
        }
        self.ask_at_ms = cx.now_ms + REMOVAL_QUERY_INTERVAL_MS;

        let mut members = cx.raft.configuration().members.clone();
        let Some(logged) = members.remove(&own.id) else { return };
        let bytes =
            DiscoveryRequest { former_addr: Some(logged.peer_addr), ..own.into() }.into_bytes();
        for member in members.into_values() {
            cx.output.push(ReplicaAction::PushPull { to: member.peer_addr, bytes: bytes.clone() });
        }
    }

    /// Returns whether `request` comes from a server that has moved to a new address and that this
    /// cluster has removed. If so, records the address that the server had as a member. Gossip then
    /// tries that address, and if the server responds there, the leader sends it a removal notice.
    pub(super) fn record_removed_requester<R>(
        &mut self,
        request: &DiscoveryRequest,
        cx: &MembershipContext<'_, R>,
    ) -> bool {
        let DiscoveryRequest { from, former_addr: Some(addr), .. } = request else { return false };
        let is_removed = from.cluster() == cx.cluster && cx.applied.has_removed(from.id);
        if is_removed && self.former_addrs.len() < MAX_MEMBERS {
            self.former_addrs.insert(from.id, addr.clone());
        }
        is_removed
    }

    /// Takes the former addresses of removed servers that were recorded since the last call.
    pub(super) fn take_former_addrs(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(&mut self.former_addrs).into_values()
    }

    /// Logs that a member has reported this server as removed. Only the first report is logged.
    pub(super) fn report_removal<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        if !std::mem::replace(&mut self.is_reported_removed, true) {
            cx.output.event(ReplicaEvent::AdviceNote(AdviceNote::Removed));
        }
    }
}

/// Returns whether gossip reports a peer as alive, or whether this server leads and the peer has
/// stored its entries and responded recently.
pub(crate) fn is_alive(id: NodeId, gossip: &Gossip, raft: &Raft, now_ms: u64) -> bool {
    gossip.member(id).is_some_and(|member| member.state == GossipState::Alive)
        || raft
            .status()
            .progress
            .get(&id)
            .is_some_and(|peer| is_following(peer, raft.timing(), now_ms))
}

/// Returns whether the latest configuration is committed and does not contain `id`.
fn is_removal_committed(id: NodeId, raft: &Raft) -> bool {
    let status = raft.status();
    !status.has_pending_change && !status.configuration.contains(id)
}

/// Returns whether another member has the same name as the server `id`.
fn has_duplicate_name<R>(id: NodeId, cx: &MembershipContext<'_, R>) -> bool {
    let mut members = cx.raft.configuration().members.iter();
    let server = cx.gossip.member(id);
    server.is_some_and(|server| {
        members.any(|(other, member)| *other != id && member.name == server.name)
    })
}

/// Returns the server that has replaced the removed server `id` on the same address, as when a
/// machine boots without its volume. That is the latest server that took its name, provided that it
/// also took its address, and is either still a member or was removed only by
/// `dead-server-timeout-ms`.
///
/// The configuration does not keep the names of removed members, so the result is known only while
/// gossip remembers them.
fn replacement_at_same_addr<R>(id: NodeId, cx: &MembershipContext<'_, R>) -> Option<NodeId> {
    let server = cx.gossip.member(id)?;
    let configuration = cx.raft.configuration();
    if has_duplicate_name(id, cx) {
        let same_name =
            configuration.members.iter().filter(|(_, member)| member.name == server.name);
        let mut ids = same_name.map(|(other, _)| *other);
        return ids.find(|other| !configuration.is_member_at_other_addr(*other, &server.peer_addr));
    }

    let removed = configuration.removed.iter().rev().filter_map(|id| cx.gossip.member(*id));
    let mut later = removed.take_while(|other| other.id != id);
    let replacement = later.find(|other| other.name == server.name)?;
    (replacement.peer_addr == server.peer_addr
        && configuration.member_list.was_removed_for_timeout(replacement.id))
    .then_some(replacement.id)
}

/// Returns whether the member `id` is this server, or is a follower of this server that has
/// responded recently.
fn is_responsive<R>(id: NodeId, cx: &MembershipContext<'_, R>) -> bool {
    let has_answered = |peer| is_following(peer, cx.raft.timing(), cx.now_ms);
    id == cx.id() || cx.raft.status().progress.get(&id).is_some_and(has_answered)
}

/// Returns whether the server `id` is trying to rejoin after `dead-server-timeout-ms` removed it,
/// but another member has taken its name meanwhile. It can never be admitted then, so the leader
/// tells it to stop.
fn is_replaced<R>(id: NodeId, cx: &MembershipContext<'_, R>) -> bool {
    cx.peers.info_of(id).is_some_and(|peer_info| peer_info.is_rejoining)
        && !cx.raft.configuration().contains(id)
        && cx.applied == cx.raft.configuration()
        && has_duplicate_name(id, cx)
}

fn send_removal_notice<R>(to: NodeId, cx: &mut MembershipContext<'_, R>) {
    let notice = match RemovalKind::of(to, cx) {
        RemovalKind::Deliberate => PeerMessage::Removed,
        RemovalKind::RemovedByApi => PeerMessage::RemovedByApi,
        RemovalKind::TimedOut => PeerMessage::RemovedAsDead,
        RemovalKind::Replaced => PeerMessage::Replaced,
    };
    cx.output.send(to, notice);
}

fn send_to_peers<R>(message: &PeerMessage, cx: &mut MembershipContext<'_, R>) {
    for to in cx.peers.links() {
        cx.output.send(to, message.clone());
    }
}
