//! Stops this server, transfers its leadership, and removes members at their own request or an operator's.
//!
//! Any member takes an operator's request. A follower checks it against its own view, forwards it,
//! and watches for the effect. The leader checks it again and sends no reply.
//!
//! A server announces its shutdown, so that stopping members do not pass leadership around. It still
//! accepts a transfer that has crossed the announcement: a refusal would block writes until that times out.
//! If all voters stop, the leader serves their last calls, and steps down when it loses its majority.
//!
//! The leader notifies the removed servers that gossip finds. One that was removed for its silence starts again as a
//! new server, unless another member has its name before it is admitted. It deletes its old files once it has caught up
//! with the same cluster. Any other removed server stops, and keeps them. No file records a rejoin, so after a crash
//! the old files stay.
//!
//! The log marks the removals for silence. Marking the deliberate ones instead would bring back servers that an earlier
//! release has removed, and that release would refuse to heal the marked ones.
//!
//! A machine that boots without its volume starts an empty server, which replaces the member. When the volume is back, so
//! is the removed server. It has the address of its replacement, which therefore cannot run. So this server exits with a
//! failure, and its supervisor starts a third one, which takes that place. But one host name may lead to two machines.
//! If the replacement goes on answering beside the removed server, that one is a retired machine, and stops as usual.
//! If the timeout has removed the replacement meanwhile, the leader still recognizes this case for
//! as long as gossip remembers that server, which is a day.
//!
//! A displaced server gossips only with its seeds,
//! and the cluster keeps no address of a removed member. So a displaced server without a majority asks:
//!
//! ```text
//!   displaced ── request, with its former address ───> each member in its log
//!             <──────────── "removed" ──────────────   it reports that, and keeps its data
//!   former address <──────── gossip ────────────────   if that reaches it, the leader's notice follows
//! ```
//!
//! No member dials the new address on that question, so a copy stays outside its original's cluster.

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

/// A request to leave expires after this time unless it is repeated. Its server may have crashed or
/// lost its connections.
const LEAVE_REQUEST_MS: u64 = 1_000;
/// The interval at which the leader notifies living servers that they were removed.
const NOTIFY_REMOVED_INTERVAL_MS: u64 = 1_000;
/// The interval at which a displaced server without a majority asks whether it was removed.
const ASK_INTERVAL_MS: u64 = 5_000;

/// The servers that are about to go.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    own: Departure,
    /// This server has caught up after a removal for its silence.
    has_rejoined: bool,
    /// The members with a recent request to be removed, including this server.
    leaving: BTreeMap<NodeId, LeaveRequest>,
    /// As the leader: the next time to notify removed servers.
    notify_at_ms: u64,
    /// As the leader: the removed servers that seem to run beside their heirs, each since this time.
    beside_heir: BTreeMap<NodeId, u64>,
    /// As a displaced server: the next time to ask whether it was removed.
    ask_at_ms: u64,
    /// A member has answered that this displaced server was removed.
    is_reported_removed: bool,
    /// The former addresses of the removed servers that have asked. Each is a seed once.
    former_addrs: BTreeMap<NodeId, String>,
}

/// The progress of this server's own departure. It never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Departure {
    #[default]
    Running,
    /// It stops, and stays a member.
    Stopping,
    /// It stops, because it was removed.
    Removed,
}

/// The way in which a server was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// It has left, an operator has removed it, or a member at another address has its name.
    Deliberate,
    /// By `MemberRemove`.
    Expelled,
    /// For its silence alone.
    TimedOut,
    /// In any way, but a later server has had its name and its address, does not run, and was not removed on purpose.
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
    /// Returns whether this server stops, or was removed.
    pub(crate) fn is_stopping(&self) -> bool {
        self.own >= Departure::Stopping
    }

    /// Returns whether this server knows that it was removed.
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

    /// Drops the requests that were not repeated in time.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.leaving.retain(|_, request| now_ms < request.expires_ms);
    }

    /// Refuses new requests and transfers leadership.
    pub(crate) fn stop<R>(&mut self, cx: &mut Scope<'_, R>) {
        self.stay(cx.id(), cx);
        self.own = self.own.max(Departure::Stopping);
        self.hand_over(cx);
    }

    /// Continues the stop, the removal or the rejoin of this server.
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

    /// Returns the quarantines that this server is to delete after a rejoin. A forced successor may lack their writes,
    /// so there are none in any other cluster than the one that has removed it.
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

    /// Tells Raft what the voters have said about themselves.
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

    /// Asks the leader, which may be this server, for a transfer. Returns that leader.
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

    /// Transfers leadership, if this server leads.
    pub(super) fn hand_over<R>(&self, cx: &mut Scope<'_, R>) {
        if cx.is_leader() {
            // Refused during another transfer, or without a valid target. The caller tries again.
            let _ = self.transfer(None, cx);
        }
    }
}

/// Removals.
impl Departures {
    /// Asks for the removal of this server. Returns whether that is done.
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

        // The leader removes this server, and no other peer transfers leadership to it.
        self.request(cx.id(), is_forced, cx);
        send_to_peers(&PeerMessage::Leave { is_forced }, cx);
        self.hand_over(cx);
        Ok(false)
    }

    /// Withdraws the request to remove `id`. A removal that has begun goes on.
    pub(crate) fn stay<R>(&mut self, id: NodeId, cx: &mut Scope<'_, R>) {
        if self.leaving.remove(&id).is_some() && id == cx.id() {
            send_to_peers(&PeerMessage::Stay, cx);
        }
    }

    /// Asks for the removal of a dead member. Returns whether that is done.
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

    /// Notes or renews the request to remove `id`.
    fn request<R>(&mut self, id: NodeId, is_forced: bool, cx: &Scope<'_, R>) {
        let expires_ms = cx.now_ms + LEAVE_REQUEST_MS + cx.raft.timing().round_trip_ms();
        self.leaving.insert(id, LeaveRequest { is_forced, expires_ms });
    }

    /// Handles a member's request to be removed. The reply follows once the removal is committed.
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

    /// Notifies living servers that they were removed, if this server leads. No other server
    /// contacts one that crashed before it learned of its removal.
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
            // After a quick restart, the heir seems alive for a moment. Only a later answer shows that it runs.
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

    /// Handles a notice that this server was removed. It counts only from the leader that this
    /// server follows or, if there is none, from a server with a link: a member by the local log, or
    /// one that joined later.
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

    /// Stops this server after its removal. The removal is reported unless this process asked for
    /// it; a crash forgets the request.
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

/// Displaced servers that were removed.
impl Departures {
    /// Asks the members in the log of this displaced server whether they have removed it, if that is due.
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

    /// Returns whether a request is from a displaced server that this cluster has removed. If so, gossip will
    /// try its former address.
    pub(super) fn recall_removed<R>(&mut self, request: &StateRequest, cx: &Scope<'_, R>) -> bool {
        let StateRequest { from, former_addr: Some(addr), .. } = request else { return false };
        let is_removed = from.cluster() == cx.cluster && cx.applied.has_removed(from.id);
        if is_removed && self.former_addrs.len() < MAX_MEMBERS {
            self.former_addrs.insert(from.id, addr.clone());
        }
        is_removed
    }

    /// Returns the addresses that were recalled since the last call.
    pub(super) fn take_former_addrs(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(&mut self.former_addrs).into_values()
    }

    /// Logs the first reply which says that this displaced server was removed.
    pub(super) fn report_removal<R>(&mut self, cx: &mut Scope<'_, R>) {
        if !std::mem::replace(&mut self.is_reported_removed, true) {
            cx.output.event(Event::Caveat(Caveat::Removed));
        }
    }
}

/// Returns whether a peer is alive as far as gossip knows, or has lately stored entries of this leader.
pub(crate) fn is_alive(id: NodeId, gossip: &Gossip, raft: &Raft, now_ms: u64) -> bool {
    gossip.member(id).is_some_and(|member| member.state == State::Alive)
        || raft.status().progress.get(&id).is_some_and(|peer| follows(peer, raft.timing(), now_ms))
}

/// Returns whether the latest configuration is committed and does not contain `id`.
fn is_gone(id: NodeId, raft: &Raft) -> bool {
    let status = raft.status();
    !status.has_pending_change && !status.configuration.contains(id)
}

/// Returns whether another member has the name of a server.
fn has_namesake<R>(id: NodeId, cx: &Scope<'_, R>) -> bool {
    let mut members = cx.raft.configuration().members.iter();
    let server = cx.gossip.member(id);
    server.is_some_and(|server| {
        members.any(|(other, member)| *other != id && member.name == server.name)
    })
}

/// Returns the last server with the name of a removed one, if it has had its address too, and is still a member or was
/// removed for its silence. The log keeps no name of a removed member, so that is known only until gossip forgets it.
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

/// Returns whether a member is this server, or has lately answered it as its leader.
fn answers<R>(id: NodeId, cx: &Scope<'_, R>) -> bool {
    let has_answered = |peer| follows(peer, cx.raft.timing(), cx.now_ms);
    id == cx.id() || cx.raft.status().progress.get(&id).is_some_and(has_answered)
}

/// Returns whether a server has started again by itself, and another has taken its name meanwhile.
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
