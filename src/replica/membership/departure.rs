//! Stops this server, transfers its leadership, and removes members at their own request or an operator's.
//!
//! Any member accepts an operator's request. A follower checks it against its own view, forwards it to the leader, and watches for the effect. The leader checks it again, and sends no response.
//!
//! A server announces its shutdown, so that stopping members do not pass leadership to each other. It still accepts a transfer that was sent before the announcement arrived, because a rejection would block writes until the transfer times out. If all voters stop, the leader serves their last calls, and steps down when it loses its majority.
//!
//! The leader notifies the removed servers that gossip finds. A server that the dead-member timeout has removed restarts as a new server, unless another member takes its name before it is admitted. It deletes its old files once it has caught up with the same cluster. Any other removed server stops, and keeps its files. No file records a rejoin, so after a crash the old files stay.
//!
//! The configuration marks the removals by timeout, not the deliberate ones. Otherwise servers that an earlier release has removed, without any mark, would rejoin, and that release would not let the marked servers heal.
//!
//! A machine that boots without its volume starts an empty server, which replaces the member. When the volume is back, the removed server starts again. It occupies the address of its replacement, which therefore cannot run. So the removed server exits with a failure, and its supervisor starts a third server, which becomes the member. But one host name may lead to two machines. If the replacement keeps responding while the removed server runs, the removed server is on a retired machine, and stops as usual. If the timeout has removed the replacement meanwhile, the leader still recognizes this case for as long as gossip remembers the replacement, which is a day.
//!
//! A server at an [unconfirmed address](super::links) gossips only with its seeds, and the cluster keeps no address of a removed member. Such a server might never learn of its removal, so it asks while it lacks a majority:
//!
//! ```text
//!   moved server ── request, with its former address ───> each member in its configuration
//!                <──────────── "removed" ──────────────   the server logs that, and keeps its data
//!   former address <─────────── gossip ────────────────   if that reaches the server, the leader's notice follows
//! ```
//!
//! No member dials the new address because of that request, so a copy of a data directory stays outside the original's cluster.

use std::collections::BTreeMap;

use super::admission::{Cause, LeaveError, Request, admit};
use super::scope::{Effect, Scope};
use super::view::{LeaveRequest, contact_ms, follows};
use crate::gossip::{Gossip, State};
use crate::raft::{Fitness, Raft, Rank, TransferError};
use crate::replica::action::{Action, AfterRemoval, Ending, Event};
use crate::replica::advice::Caveat;
use crate::replica::config::{MAX_MEMBERS, Rejoin};
use crate::replica::message::PeerMessage;
use crate::types::{NodeId, ServerInfo, StateRequest};

/// A removal request expires after this time unless it is repeated, because the requester may have crashed or lost its connections.
const LEAVE_REQUEST_MS: u64 = 1_000;
/// The interval at which the leader notifies removed servers that are still running.
const NOTIFY_REMOVED_INTERVAL_MS: u64 = 1_000;
/// The interval at which a server at an unconfirmed address asks whether it was removed, while it lacks a majority.
const ASK_INTERVAL_MS: u64 = 5_000;

/// Tracks the shutdown or removal of this server, and the pending removals of other members.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    own: Departure,
    /// This server has rejoined and caught up, after the dead-member timeout had removed it.
    has_rejoined: bool,
    /// The members with a recent request to be removed, including this server.
    leaving: BTreeMap<NodeId, LeaveRequest>,
    /// On the leader: the next time to notify removed servers.
    notify_at_ms: u64,
    /// On the leader: the removed servers whose replacement at the same address also appears to be alive, and the time when that was first seen.
    beside_heir: BTreeMap<NodeId, u64>,
    /// On a server at an unconfirmed address: the next time to ask the members whether it was removed.
    ask_at_ms: u64,
    /// A member has responded that this server, which is at an unconfirmed address, was removed.
    is_reported_removed: bool,
    /// The former addresses of removed servers that have asked whether they were removed. Each address is used once as a gossip seed, so that the leader can find and notify the server.
    former_addrs: BTreeMap<NodeId, String>,
}

/// Whether this server is running, stopping or removed. The state only advances, in the order of the variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Departure {
    #[default]
    Running,
    /// The server is shutting down, and remains a member.
    Stopping,
    /// The server is shutting down because it was removed.
    Removed,
}

/// The way in which a server was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// The server has left, an operator has removed it, or a member at another address has taken its name.
    Deliberate,
    /// A client has called `MemberRemove`.
    Expelled,
    /// The dead-member timeout has removed the server, and no member has taken its name.
    TimedOut,
    /// A later server took this server's name and address, is not running now, and was not removed on purpose. The cluster thus still expects a server at that address. The cause of the removal does not matter.
    Replaced,
}

impl Removal {
    fn of<R>(id: NodeId, cx: &Scope<'_, R>) -> Removal {
        if cx.applied.roster.has_timed_out(id) && !has_namesake(id, cx) {
            Removal::TimedOut
        } else if heir_in_place(id, cx).is_some_and(|heir| !answers(heir, cx)) {
            Removal::Replaced
        } else if cx.applied.roster.expelled.contains(&id.0) {
            Removal::Expelled
        } else {
            Removal::Deliberate
        }
    }
}

impl Departures {
    /// Returns whether this server is shutting down, or was removed.
    pub(crate) fn is_stopping(&self) -> bool {
        self.own >= Departure::Stopping
    }

    /// Returns whether this server has learned of its removal.
    pub(crate) fn has_left(&self) -> bool {
        self.own == Departure::Removed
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

    /// Begins a graceful shutdown: withdraws any request to remove this server, marks it as stopping so that new requests are rejected, and transfers leadership.
    pub(crate) fn stop<R>(&mut self, cx: &mut Scope<'_, R>) {
        self.stay(cx.id(), cx);
        self.own = self.own.max(Departure::Stopping);
        self.hand_over(cx);
    }

    /// Continues this server's shutdown, removal or rejoin, whichever is in progress.
    pub(super) fn advance<R>(&mut self, cx: &mut Scope<'_, R>) {
        if cx.applied.has_removed(cx.id()) {
            self.removed(Removal::of(cx.id(), cx), cx);
        } else if self.own == Departure::Stopping {
            if cx.leadership.leader.is_none() {
                cx.effects.push(Effect::FailRequests);
            }
            self.hand_over(cx);
        } else if let Some(quarantines) = self.outdated_quarantines(cx)
            && cx.has_new_copy()
            && cx.applied.contains(cx.id())
        {
            self.has_rejoined = true;
            cx.output.push(Action::Rejoined(quarantines));
        }
    }

    /// Returns the quarantine directories that this server should delete once it has rejoined.
    ///
    /// Returns `None` unless the server is back in the cluster that removed it. A cluster created by a forced recovery may lack writes that the quarantined files contain.
    fn outdated_quarantines<R>(&self, cx: &Scope<'_, R>) -> Option<Vec<String>> {
        let rejoin = cx.config.start.rejoins.as_ref()?;
        (cx.cluster == Some(rejoin.cluster) && !self.has_rejoined)
            .then(|| rejoin.quarantines.clone())
    }
}

/// Transfers of leadership.
impl Departures {
    /// Transfers leadership to `to`, or else to the best successor that is not stopping. Returns the target.
    pub(crate) fn transfer<R>(
        &self,
        to: Option<NodeId>,
        cx: &mut Scope<'_, R>,
    ) -> Result<NodeId, TransferError> {
        self.rank_voters(cx);
        cx.raft.transfer_leadership(to, Fitness::Poor, cx.now_ms)
    }

    /// Passes each voter's health, leader priority and election timeout to Raft, which uses them to choose transfer targets and to break ties in elections.
    pub(super) fn rank_voters<R>(&self, cx: &mut Scope<'_, R>) {
        let voters = &cx.raft.configuration().voters;
        let profile_of = |id| cx.peers.profile_or_own(id);
        let rank = |id: NodeId| Rank {
            fitness: if self.leaving.contains_key(&id) {
                Fitness::Leaving
            } else {
                cx.peers.fitness_of(id)
            },
            priority: profile_of(id).map_or(0, |profile| profile.leader_priority),
            election_ms: profile_of(id).and_then(|profile| profile.election_timeout_ms),
        };
        let ranks = voters.iter().map(|id| (*id, rank(*id))).collect();
        cx.raft.set_ranks(ranks);
    }

    /// Asks the leader, which may be this server, to transfer leadership. Returns the current leader.
    pub(crate) fn request_transfer<R>(
        &self,
        to: Option<NodeId>,
        cx: &mut Scope<'_, R>,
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
    pub(super) fn hand_over<R>(&self, cx: &mut Scope<'_, R>) {
        if cx.is_leader() {
            // This fails during another transfer, or without a valid target. The caller retries later.
            let _ = self.transfer(None, cx);
        }
    }
}

/// Removals.
impl Departures {
    /// Requests the removal of this server. Returns true once it is removed; until then, the caller must repeat the call.
    pub(crate) fn leave<R>(
        &mut self,
        is_forced: bool,
        cx: &mut Scope<'_, R>,
    ) -> Result<bool, LeaveError> {
        match self.own {
            Departure::Removed => return Ok(true),
            Departure::Stopping => return Err(LeaveError::ShuttingDown),
            Departure::Running => self.check_removal(cx.id(), is_forced, cx)?,
        }

        // Announce the request to all peers: the leader removes this server, and the others no longer choose it for a leadership transfer.
        self.request(cx.id(), is_forced, cx);
        send_to_peers(&PeerMessage::Leave { is_forced }, cx);
        self.hand_over(cx);
        Ok(false)
    }

    /// Withdraws the request to remove `id`. A removal that was already proposed still completes.
    pub(crate) fn stay<R>(&mut self, id: NodeId, cx: &mut Scope<'_, R>) {
        if self.leaving.remove(&id).is_some() && id == cx.id() {
            send_to_peers(&PeerMessage::Stay, cx);
        }
    }

    /// Requests the removal of a dead member. Returns true once the removal is committed; until then, the caller must repeat the call.
    pub(crate) fn remove<R>(
        &mut self,
        id: NodeId,
        is_forced: bool,
        cx: &mut Scope<'_, R>,
    ) -> Result<bool, LeaveError> {
        let leader = cx.leadership.leader.ok_or(LeaveError::NotLeader)?;
        if is_gone(id, cx.raft) {
            return Ok(true);
        } else if id == leader || id == cx.id() || is_alive(id, cx.gossip, cx.raft, cx.now_ms) {
            return Err(LeaveError::Alive);
        }
        self.check_removal(id, is_forced, cx)?;

        if cx.is_leader() {
            self.request(id, is_forced, cx);
        } else {
            cx.output.send(leader, PeerMessage::Remove { term: cx.leadership.term, id, is_forced });
        }
        Ok(false)
    }

    fn check_removal<R>(
        &self,
        id: NodeId,
        is_forced: bool,
        cx: &Scope<'_, R>,
    ) -> Result<(), LeaveError> {
        let status = cx.raft.status();
        let view = cx.view(&status, &self.leaving).ok_or(LeaveError::NotMember)?;
        let refusal = admit(&view, &Request::Remove(id, Cause::Leaves { is_forced })).err();
        refusal.and_then(|refusal| refusal.to_leave_error()).map_or(Ok(()), Err)
    }

    /// Records or renews the request to remove `id`.
    fn request<R>(&mut self, id: NodeId, is_forced: bool, cx: &Scope<'_, R>) {
        let expires_ms = cx.now_ms + LEAVE_REQUEST_MS + cx.raft.timing().round_trip_ms();
        self.leaving.insert(id, LeaveRequest { is_forced, expires_ms });
    }

    /// Handles a member's request to be removed. The leader responds with a removal notice once the removal is committed.
    pub(super) fn leave_received<R>(
        &mut self,
        from: NodeId,
        is_forced: bool,
        cx: &mut Scope<'_, R>,
    ) {
        if cx.peers.has_link(from) {
            self.request(from, is_forced, cx);
            if cx.is_leader() && is_gone(from, cx.raft) {
                send_removal_notice(from, cx);
            }
        }
    }

    /// On the leader, periodically notifies removed servers that are still running. Without this, a server that crashed before it learned of its removal would never find out, because no member contacts it.
    pub(super) fn notify_removed<R>(&mut self, cx: &mut Scope<'_, R>) {
        if !cx.is_leader() {
            return self.beside_heir.clear();
        } else if cx.now_ms < self.notify_at_ms {
            return;
        }
        self.notify_at_ms = cx.now_ms + NOTIFY_REMOVED_INTERVAL_MS;

        let living = cx.gossip.members().filter(|server| server.state == State::Alive);
        let removed = living
            .map(|server| server.id)
            .filter(|id| cx.applied.has_removed(*id) || is_replaced(*id, cx));
        let earlier = std::mem::take(&mut self.beside_heir);
        for id in Vec::from_iter(removed) {
            // After a quick restart at the same address, the replacement still appears alive for a short time. Delay the notice until a later response proves that the replacement really runs.
            let seems_alive = |heir: &NodeId| is_alive(*heir, cx.gossip, cx.raft, cx.now_ms);
            if let Some(heir) = heir_in_place(id, cx).filter(seems_alive) {
                let since_ms = earlier.get(&id).copied().unwrap_or(cx.now_ms);
                self.beside_heir.insert(id, since_ms);
                let sure_ms = since_ms + contact_ms(cx.raft.timing()) + NOTIFY_REMOVED_INTERVAL_MS;
                if cx.now_ms < sure_ms || !answers(heir, cx) {
                    continue;
                }
            }
            send_removal_notice(id, cx);
        }
    }

    /// Handles a notice that this server was removed.
    ///
    /// The notice is trusted only if it comes from the current leader. If no leader is known, it is trusted from any peer that this server keeps a link to: a member of the local configuration, or a server that joined later.
    pub(super) fn removal_received<R>(
        &mut self,
        from: NodeId,
        removal: Removal,
        cx: &mut Scope<'_, R>,
    ) {
        let is_believed = match cx.leadership.leader {
            Some(leader) => from == leader,
            None => cx.peers.has_link(from),
        };
        if is_believed {
            self.removed(removal, cx);
        }
    }

    /// Stops this server after its removal, and decides whether it exits or rejoins. The removal is logged unless this process requested it; a request from before a crash is not remembered.
    fn removed<R>(&mut self, removal: Removal, cx: &mut Scope<'_, R>) {
        if self.has_left() {
            return;
        }
        let is_wanted = self.leaving.contains_key(&cx.id());
        let may_return = !is_wanted && !self.is_stopping();
        self.own = Departure::Removed;

        let after = match (removal, cx.cluster) {
            (Removal::TimedOut, Some(cluster)) if may_return => {
                let peers = cx
                    .gossip
                    .members()
                    .filter(|peer| peer.state.is_live() && cx.peers.has_link(peer.id));
                let seeds = peers.take(MAX_MEMBERS).map(|peer| peer.peer_addr.clone()).collect();
                let quarantines = self.outdated_quarantines(cx).unwrap_or_default();
                AfterRemoval::Rejoin(Rejoin { cluster, seeds, quarantines })
            }
            (Removal::Replaced, _) if may_return => AfterRemoval::Fail,
            (Removal::Expelled, _) if cx.config.settings.is_managed => AfterRemoval::StayOut,
            _ => AfterRemoval::Stop,
        };
        match after {
            AfterRemoval::Rejoin(_) => cx.output.event(Event::TimedOut),
            AfterRemoval::Stop | AfterRemoval::Fail if !is_wanted => {
                cx.output.event(Event::Removed)
            }
            _ => {}
        }

        cx.gossip.leave(cx.now_ms);
        cx.effects.push(Effect::FailRequests);
        cx.output.push(Action::End(Ending::Removed(after)));
    }
}

/// Removals of servers that have moved to an unconfirmed address.
impl Departures {
    /// Periodically asks the members in the local configuration whether they have removed this server. It is at an unconfirmed address, where the leader's removal notice may not reach it.
    pub(super) fn ask_if_removed<R>(&mut self, own: ServerInfo, cx: &mut Scope<'_, R>) {
        if self.is_stopping() || cx.now_ms < self.ask_at_ms {
            return;
        }
        self.ask_at_ms = cx.now_ms + ASK_INTERVAL_MS;

        let mut members = cx.raft.configuration().members.clone();
        let Some(logged) = members.remove(&own.id) else { return };
        let bytes = StateRequest { former_addr: Some(logged.peer_addr), ..own.into() }.into_bytes();
        for member in members.into_values() {
            cx.output.push(Action::PushPull { to: member.peer_addr, bytes: bytes.clone() });
        }
    }

    /// Returns whether a request comes from a moved server that this cluster has removed. If so, records its former address, so that gossip tries to reach it there.
    pub(super) fn recall_removed<R>(&mut self, request: &StateRequest, cx: &Scope<'_, R>) -> bool {
        let StateRequest { from, former_addr: Some(addr), .. } = request else { return false };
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
    pub(super) fn report_removal<R>(&mut self, cx: &mut Scope<'_, R>) {
        if !std::mem::replace(&mut self.is_reported_removed, true) {
            cx.output.event(Event::Caveat(Caveat::Removed));
        }
    }
}

/// Returns whether gossip reports a peer as alive, or whether this server leads and the peer has stored its entries and responded recently.
pub(crate) fn is_alive(id: NodeId, gossip: &Gossip, raft: &Raft, now_ms: u64) -> bool {
    gossip.member(id).is_some_and(|member| member.state == State::Alive)
        || raft.status().progress.get(&id).is_some_and(|peer| follows(peer, raft.timing(), now_ms))
}

/// Returns whether the latest configuration is committed and does not contain `id`.
fn is_gone(id: NodeId, raft: &Raft) -> bool {
    let status = raft.status();
    !status.has_pending_change && !status.configuration.contains(id)
}

/// Returns whether another member has the same name as the server `id`.
fn has_namesake<R>(id: NodeId, cx: &Scope<'_, R>) -> bool {
    let mut members = cx.raft.configuration().members.iter();
    let server = cx.gossip.member(id);
    server.is_some_and(|server| {
        members.any(|(other, member)| *other != id && member.name == server.name)
    })
}

/// Returns the latest server that took the name of the removed server `id`, provided that it also took its address, and is either still a member or was removed by the dead-member timeout.
///
/// The configuration does not keep the names of removed members, so the result is known only while gossip remembers them.
fn heir_in_place<R>(id: NodeId, cx: &Scope<'_, R>) -> Option<NodeId> {
    let server = cx.gossip.member(id)?;
    let configuration = cx.raft.configuration();
    if has_namesake(id, cx) {
        let namesakes = configuration.members.iter().filter(|(_, it)| it.name == server.name);
        let mut ids = namesakes.map(|(other, _)| *other);
        return ids.find(|other| !configuration.has_elsewhere(*other, &server.peer_addr));
    }

    let removed = configuration.removed.iter().rev().filter_map(|id| cx.gossip.member(*id));
    let mut later = removed.take_while(|other| other.id != id);
    let heir = later.find(|other| other.name == server.name)?;
    (heir.peer_addr == server.peer_addr && configuration.roster.has_timed_out(heir.id))
        .then_some(heir.id)
}

/// Returns whether the member `id` is this server, or is a follower of this server that has responded recently.
fn answers<R>(id: NodeId, cx: &Scope<'_, R>) -> bool {
    let has_answered = |peer| follows(peer, cx.raft.timing(), cx.now_ms);
    id == cx.id() || cx.raft.status().progress.get(&id).is_some_and(has_answered)
}

/// Returns whether the server `id` is rejoining after a removal by timeout, but another member has taken its name meanwhile.
fn is_replaced<R>(id: NodeId, cx: &Scope<'_, R>) -> bool {
    cx.peers.profile_of(id).is_some_and(|profile| profile.is_rejoining)
        && !cx.raft.configuration().contains(id)
        && cx.applied == cx.raft.configuration()
        && has_namesake(id, cx)
}

fn send_removal_notice<R>(to: NodeId, cx: &mut Scope<'_, R>) {
    let notice = match Removal::of(to, cx) {
        Removal::Deliberate => PeerMessage::Removed,
        Removal::Expelled => PeerMessage::Expelled,
        Removal::TimedOut => PeerMessage::TimedOut,
        Removal::Replaced => PeerMessage::Replaced,
    };
    cx.output.send(to, notice);
}

fn send_to_peers<R>(message: &PeerMessage, cx: &mut Scope<'_, R>) {
    for to in cx.peers.links() {
        cx.output.send(to, message.clone());
    }
}
