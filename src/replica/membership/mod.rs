//! Owns the life cycle of a running server: it finds or bootstraps a cluster, decides on the members, and leaves.
//!
//! ```text
//!   empty, former member ──┐                                  ┌──> stopping     stays a member
//!                          ├──> searching ──> member ─────────┼──> removed      quarantines its data; rejoins after a timeout
//!   restored ──────────────┘        ^       learner <─> voter └──> superseded   keeps its data, fenced
//!                                   |          |
//!                                   +──────────+  without any data, once its cluster is lost
//! ```
//!
//! `startup` decides in which state a server begins. A member may also be healing: it keeps its damaged files until
//! it has a new copy. Raft knows whether a member votes.
//!
//! | file | what it does |
//! |---|---|
//! | `scope` | defines the inputs from the replica, and the effects on it |
//! | `lifecycle`, `search` | hold the state, and exchange it with other servers |
//! | `joining`, `newcomer`, `blank` | decide whether a server bootstraps, joins or waits, and when it gives a cluster up |
//! | `discovery`, `poll` | keep the seeds and their answers |
//! | `founding`, `electorate`, `copy` | let several servers agree on a new cluster |
//! | `policy`, `admission`, `view`, `standby` | choose the leader's next change of the members |
//! | `expectation` | keeps unknown servers out while access control is on |
//! | `seating`, `healing`, `departure` | take the requests of etcd's tools, of damaged servers and of operators |
//! | `priority` | moves leadership to the preferred voter |
//! | `reminder` | logs the reasons for a wait |
//! | `links` | chooses the peers to dial |
//! | `recovery` | decides whether `mokv recover` may force a new cluster |
//! | `succession`, `neighbours` | fence a replaced cluster, and report other clusters |

pub(super) mod admission;
mod blank;
mod copy;
pub(super) mod departure;
mod discovery;
mod electorate;
mod expectation;
mod founding;
pub(super) mod healing;
mod joining;
mod lifecycle;
mod links;
pub(super) mod neighbours;
pub(crate) mod newcomer;
mod policy;
mod poll;
mod priority;
#[cfg(feature = "searches")]
pub mod random;
pub(super) mod recovery;
mod reminder;
pub(super) mod scope;
mod search;
pub(super) mod seating;
mod standby;
pub(super) mod succession;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod view;

use super::action::{Action, Ending, Event};
use super::advice::Caveat;
use super::config::{Bootstrap, Config, Presence};
use super::failure::{SUPERSEDED_REMEDY, Unready};
use super::message::PeerMessage;
use super::peers::Peers;
use crate::raft::{Raft, TransferError};
use crate::types::{
    Acceptor, ChangeKind, ChangeRefusal, ClusterId, Configuration, Entry, ForeignDial, HardState,
    MemberChange, NodeId, Predecessor, StateReply, StateRequest, Successor,
};
use departure::{Departures, Removal};
use lifecycle::Lifecycle;
use links::Links;
use neighbours::Neighbours;
use priority::Priorities;
use recovery::{Objection, RecoveryPlan, Survey};
use reminder::Obstacles;
use scope::Scope;
use seating::Seating;
use succession::{Succession, explain, explain_reply, fences};

/// The parts of the life cycle. Each keeps its fields private; this type has the work that needs several.
#[derive(Debug)]
pub(crate) struct Membership {
    pub(super) lifecycle: Lifecycle,
    pub(super) links: Links,
    pub(super) seating: Seating,
    pub(super) departures: Departures,
    pub(super) succession: Succession,
    pub(super) neighbours: Neighbours,
    /// The node ids of the servers that this leader refuses, because it does not expect them.
    pub(super) unexpected: Vec<u64>,
    priorities: Priorities,
    /// The questions for `mokv recover`, while it waits for a plan.
    survey: Option<Survey>,
    obstacles: Obstacles,
    /// The obstacle to the role in this server's settings.
    own_obstacle: Obstacles,
    /// The log has yet to say why `bootstrap` needs seeds, once the cluster has grown.
    owes_bootstrap_warning: bool,
}

impl Membership {
    /// Continues from the recovered ballots and log.
    pub(super) fn new(
        config: &Config,
        acceptor: &Acceptor,
        raft: &mut Raft,
        now_ms: u64,
    ) -> Membership {
        let own_addr = &config.gossip.identity.peer_addr;
        let has_seeds = config.settings.start_join_addrs.iter().any(|seed| seed != own_addr);
        Membership {
            lifecycle: Lifecycle::new(config, acceptor, raft, now_ms),
            links: Links::new(config, raft),
            seating: Seating::new(config.raft.seed),
            departures: Departures::default(),
            succession: Succession::new(config.raft.id, raft),
            neighbours: Neighbours::default(),
            unexpected: Vec::new(),
            priorities: Priorities::default(),
            survey: None,
            obstacles: Obstacles::default(),
            own_obstacle: Obstacles::default(),
            // Tools that confirm joins, such as kubeadm, leave the settings of their first member alone.
            owes_bootstrap_warning: config.bootstrap() == Bootstrap::Alone
                && !has_seeds
                && !config.settings.membership.confirm_joins,
        }
    }

    /// Runs the timers.
    pub(super) fn advance<R>(&mut self, cx: &mut Scope<'_, R>) {
        self.resolve_seeds(cx);
        self.survey.take_if(|survey| survey.is_abandoned(cx.now_ms));
        if !self.departures.has_left() {
            self.lifecycle.advance(cx);
        }

        // A stopping leader begins its transfer first, so that it begins no change of the members.
        self.departures.advance(cx);
        if self.links == Links::Displaced && cx.lacks_majority {
            self.departures.ask_if_removed(self.lifecycle.describe(cx), cx);
        }

        cx.peers.end_introductions(cx.now_ms);
        self.links.refresh(cx);
        self.departures.expire(cx.now_ms);
        self.departures.rank_voters(cx);
        self.priorities.observe(cx);
        self.change_members(cx);
        self.departures.notify_removed(cx);
        cx.peers.addresses.refresh(cx.output, cx.now_ms);

        let caveat = role_caveat(cx.applied, cx.config).filter(|_| cx.is_current);
        self.own_obstacle.update(Vec::from_iter(caveat.map(Event::Caveat)), cx.output, cx.now_ms);
        if cx.raft.configuration().members.len() > 1
            && std::mem::take(&mut self.owes_bootstrap_warning)
        {
            cx.output.event(Event::Caveat(Caveat::LeftoverBootstrap));
        }
    }

    /// Asks the driver for the addresses of the seeds and the members, if that is due.
    fn resolve_seeds<R>(&mut self, cx: &mut Scope<'_, R>) {
        if !self.lifecycle.resolves_seeds(cx.gossip, cx.raft, cx.now_ms) {
            return;
        }

        let mut members = self.links.logged_seeds(cx);
        members.extend(self.departures.take_former_addrs());
        cx.output.push(Action::ResolveSeeds { members });
    }

    /// Proposes the next change of the members or of the leader, if this server leads and one is due.
    fn change_members<R>(&mut self, cx: &mut Scope<'_, R>) {
        if !cx.is_leader() {
            return self.unexpected.clear();
        }

        let status = cx.raft.status();
        let is_free = !status.has_pending_change;
        let view = if is_free { cx.view(&status, self.departures.leaving()) } else { None };
        let Some(view) = view else { return };
        let mut obstacles = view.obstacles();
        obstacles.extend(cx.peers.small_non_voter(view.configuration, cx.config.max_memory_bytes));
        let compared = view.compared_addrs();
        self.unexpected = view.unexpected().map(|id| id.0).collect();

        if let Some(change) = view.next_change() {
            cx.propose(change);
        } else if view.must_hand_over() {
            self.departures.hand_over(cx);
        } else if let Some(successor) = self.priorities.successor(&view, cx)
            && self.departures.transfer(Some(successor), cx).is_ok()
        {
            cx.output.event(Event::Preferred { successor });
        }
        self.obstacles.update(obstacles, cx.output, cx.now_ms);
        cx.peers.addresses.want(compared, cx.now_ms);
    }

    /// Notes that the id of a cluster is durable, with its `first` entry if this server is a founder.
    pub(super) fn entered<R>(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        cx: &mut Scope<'_, R>,
    ) {
        self.lifecycle.entered(cluster, first, cx);
        self.links.refresh(cx);
    }

    /// Asks the leader for a transfer that priorities will not undo. Returns that leader.
    pub(super) fn request_transfer<R>(
        &mut self,
        to: Option<NodeId>,
        cx: &mut Scope<'_, R>,
    ) -> Result<NodeId, TransferError> {
        let leader = self.departures.request_transfer(to, cx)?;
        if cx.is_leader() && to != Some(leader) {
            self.priorities.pin(cx.leadership.term, cx);
        }
        Ok(leader)
    }

    /// Handles a peer's message about the members.
    pub(super) fn message<R>(&mut self, from: NodeId, message: PeerMessage, cx: &mut Scope<'_, R>) {
        let leads = |term| {
            cx.is_leader() && cx.leadership.term == term && cx.raft.configuration().contains(from)
        };
        let departures = &mut self.departures;
        match message {
            PeerMessage::Leave { is_forced } => departures.leave_received(from, is_forced, cx),
            PeerMessage::Stay => departures.stay(from, cx),
            PeerMessage::Removed => departures.removal_received(from, Removal::Deliberate, cx),
            PeerMessage::Expelled => departures.removal_received(from, Removal::Expelled, cx),
            PeerMessage::TimedOut => departures.removal_received(from, Removal::TimedOut, cx),
            PeerMessage::Replaced => departures.removal_received(from, Removal::Replaced, cx),
            PeerMessage::Change(change) => self.seating.received(from, change, departures, cx),
            // If a forwarded request is refused, it times out at the follower.
            PeerMessage::Remove { term, id, is_forced } if leads(term) => {
                _ = departures.remove(id, is_forced, cx)
            }
            PeerMessage::Transfer { term, to } if leads(term) => _ = self.request_transfer(to, cx),
            PeerMessage::Transfer { term, .. } if cx.raft.configuration().contains(from) => {
                self.priorities.pin(term, cx)
            }
            _ => {}
        }
    }

    /// Returns the reply to a server that asks for this one's state.
    pub(super) fn asked<R>(&mut self, request: &StateRequest, cx: &mut Scope<'_, R>) -> StateReply {
        self.links.asked(request, cx);
        self.neighbours.forget_replaced_by(&request.from);
        let has_removed_requester = self.departures.recall_removed(request, cx);
        StateReply { has_removed_requester, ..self.lifecycle.asked(request, cx) }
    }

    /// Handles the reply of the server at `from`.
    pub(super) fn answered<R>(&mut self, from: &str, reply: StateReply, cx: &mut Scope<'_, R>) {
        if reply.has_removed_requester {
            self.departures.report_removal(cx);
        }
        if let Some(cluster) = cx.cluster {
            let expected = cx.peers.linked_at(from);
            if fences(&reply.from, cluster, cx.raft) {
                self.fence(&explain_reply(&reply, cx.raft), cx);
            } else if let Some(warning) =
                self.neighbours.answered(&reply.from, cluster, expected, cx.now_ms)
            {
                cx.output.event(warning);
            }
        }
        if let Some(survey) = &mut self.survey {
            survey.answered(from, Some(&reply.from));
        }
        self.lifecycle.answered(from, reply, cx);
    }

    /// Notes that an exchange with the server at `from` has failed.
    pub(super) fn unanswered(&mut self, from: &str) {
        if let Some(survey) = &mut self.survey {
            survey.answered(from, None);
        }
        self.lifecycle.unanswered(from);
    }

    /// Begins or continues to ask the peers whether this member may be recovered. Returns the verdict once it is due.
    pub(super) fn plan_recovery<R>(
        &mut self,
        cx: &mut Scope<'_, R>,
    ) -> Option<Result<RecoveryPlan, Objection>> {
        let survey = self.survey.get_or_insert_with(|| Survey::new(cx.now_ms));
        let verdict = survey.advance(&self.lifecycle, cx)?;
        self.survey = None;
        Some(verdict)
    }

    /// Asks the server at the address of a member that takes no link. It may be empty, or in another cluster.
    pub(super) fn dial_failed<R>(&mut self, peer: NodeId, cx: &mut Scope<'_, R>) {
        self.succession.dialed(peer, cx.raft);
        if let Some(member) = cx.raft.configuration().members.get(&peer)
            && self.links == Links::InPlace
        {
            self.lifecycle.ask(member.peer_addr.clone(), cx);
        }
    }

    /// Notes that a member of another cluster wants a link to this address.
    pub(super) fn foreign_dial<R>(&mut self, dial: ForeignDial, cx: &mut Scope<'_, R>) {
        self.lifecycle.dialed(dial.cluster);
        let roster = &cx.raft.configuration().roster;
        if let Some(warning) = self.neighbours.dialed(dial, roster, cx.now_ms) {
            cx.output.event(warning);
        }
    }

    /// Stops this server, because the server at the address of `peer` has succeeded its cluster.
    pub(super) fn superseded<R>(
        &mut self,
        peer: NodeId,
        successor: Successor,
        cx: &mut Scope<'_, R>,
    ) {
        let Predecessor { cluster, node, .. } = successor.predecessor;
        let is_ours = cx.cluster == Some(ClusterId(cluster)) && node == peer.0;
        if is_ours && cx.raft.configuration().contains(peer) {
            self.fence(&explain(successor, cx.raft), cx);
        }
        if !self.succession.is_superseded() {
            self.succession.dialed(peer, cx.raft);
        }
    }

    fn fence<R>(&mut self, cause: &str, cx: &mut Scope<'_, R>) {
        if !self.departures.has_left() && self.succession.supersede(cx.raft) {
            // Messages and writes that wait would acknowledge something.
            let text = format!("{cause}. {SUPERSEDED_REMEDY}");
            cx.output.push_first(Action::End(Ending::Superseded(text)));
        }
    }

    /// Returns whether a tool's change is committed, or the last request for it was refused.
    pub(super) fn outcome_of(
        &self,
        change: &MemberChange,
        local: NodeId,
        applied: &Configuration,
    ) -> Option<Result<(), ChangeRefusal>> {
        // The notice of this server's removal may overtake the commit.
        let is_own = applied.roster.member_id(local) == change.id
            || applied.removed.contains(&NodeId(change.id));
        let has_left = self.departures.has_left() && is_own;
        if applied.has_done(change) || has_left && change.kind() == ChangeKind::Remove {
            return Some(Ok(()));
        }
        self.seating.refusal_of(change).map(Err)
    }

    /// Returns what the usual advice for `reason` leaves out for this server.
    pub(super) fn caveat(&self, reason: Unready, config: &Config, peers: &Peers) -> Option<Caveat> {
        let is_apart = self.links == Links::Displaced
            && config.start.presence != Presence::Foreign
            && peers.links().next().is_none();
        let is_elsewhere = matches!(config.start.presence, Presence::Foreign | Presence::Displaced);
        match reason {
            Unready::NoMajority if self.departures.is_reported_removed() => Some(Caveat::Removed),
            Unready::NoMajority | Unready::Restored if config.is_force_spent() => {
                Some(Caveat::SpentForce)
            }
            Unready::NoMajority | Unready::NoLeader if is_apart => Some(Caveat::Displaced),
            Unready::NoMajority | Unready::NoLeader if is_elsewhere => Some(Caveat::ForeignAddress),
            _ => None,
        }
    }
}

/// Returns the reason why a member does not have the role that its settings ask for, unless that ends by itself.
pub(super) fn role_caveat(configuration: &Configuration, config: &Config) -> Option<Caveat> {
    let Configuration { voters, roster, .. } = configuration;
    if config.settings.non_voter {
        let is_needed = voters.len() <= config.settings.membership.min_voters;
        (voters.contains(&config.raft.id) && is_needed).then_some(Caveat::KeepsVote)
    } else {
        roster.holds(config.raft.id).then_some(Caveat::AwaitsPromotion)
    }
}
