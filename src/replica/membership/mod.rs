//! Manages the cluster membership of a running server: it finds or bootstraps a cluster, decides on membership changes as the leader, and leaves.
//!
//! ```text
//!   empty, former member ──┐                                  ┌──> stopping     stays a member
//!                          ├──> searching ──> member ─────────┼──> removed      quarantines its data; rejoins after a timeout
//!   restored ──────────────┘        ^       learner <─> voter └──> fenced       keeps its data, and stops
//!                                   |          |
//!                                   +──────────+  without any data, once its cluster is lost
//! ```
//!
//! `startup` decides in which state a server begins. A member may also be healing: it keeps its corrupt files until it has a new copy of the data. Whether a member votes is part of the Raft configuration.
//!
//! | file | what it does |
//! |---|---|
//! | `scope.rs` | defines the inputs from the replica, and the effects on it |
//! | `lifecycle.rs`, `search.rs` | hold the progress towards membership, and exchange it with other servers |
//! | `joining.rs`, `newcomer.rs`, `blank.rs` | decide whether a server bootstraps, joins or waits, and when it abandons a lost cluster |
//! | `discovery.rs`, `poll.rs` | track the seeds and their responses |
//! | `founding.rs`, `electorate.rs`, `copy.rs` | let several servers agree on a new cluster |
//! | `policy.rs`, `admission.rs`, `view.rs`, `standby.rs` | choose the leader's next membership change |
//! | `expectation.rs` | keeps unknown servers out while access control is on |
//! | `seating.rs`, `healing.rs`, `departure.rs` | handle requests of etcd's member API, of servers with corrupt data, and of operators |
//! | `priority.rs` | moves leadership to the preferred voter |
//! | `reminder.rs` | logs why a server or a membership change has to wait |
//! | `links.rs` | chooses the peers to dial |
//! | `recovery.rs` | decides whether `mokv recover` may force a new cluster |
//! | `succession.rs`, `neighbours.rs` | fence the members of a replaced cluster, and report members of other clusters |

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

/// All membership state of one server. Each component keeps its fields private; this type has the operations that involve several components.
#[derive(Debug)]
pub(crate) struct Membership {
    pub(super) lifecycle: Lifecycle,
    pub(super) links: Links,
    pub(super) seating: Seating,
    pub(super) departures: Departures,
    pub(super) succession: Succession,
    pub(super) neighbours: Neighbours,
    /// On the leader: the node ids of the servers that may not join, because access control is on and they are not expected.
    pub(super) unexpected: Vec<u64>,
    priorities: Priorities,
    /// The poll of the other members for `mokv recover`, while that command waits for a plan.
    survey: Option<Survey>,
    /// On the leader: logs the conditions that block a membership change.
    obstacles: Obstacles,
    /// Logs why this server does not have the role, voter or non-voter, that its settings ask for.
    own_obstacle: Obstacles,
    /// This server has `bootstrap` and no seeds. Once the cluster has other members, it logs one warning that the setting needs seeds.
    owes_bootstrap_warning: bool,
}

impl Membership {
    /// Resumes from the Paxos acceptor state and the Raft log that were recovered from disk.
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
            // Skip the warning with `confirm-joins`. Tools that run with it, such as kubeadm, never change the settings of their first member.
            owes_bootstrap_warning: config.bootstrap() == Bootstrap::Alone
                && !has_seeds
                && !config.settings.membership.confirm_joins,
        }
    }

    /// Runs the periodic work of all membership components.
    pub(super) fn advance<R>(&mut self, cx: &mut Scope<'_, R>) {
        self.resolve_seeds(cx);
        self.survey.take_if(|survey| survey.is_abandoned(cx.now_ms));
        if !self.departures.has_left() {
            self.lifecycle.advance(cx);
        }

        // This runs before `change_members`, so that a stopping leader begins its leadership transfer instead of a membership change.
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

    /// Asks the driver to resolve the addresses of the seeds and the members, if that is due.
    fn resolve_seeds<R>(&mut self, cx: &mut Scope<'_, R>) {
        if !self.lifecycle.resolves_seeds(cx.gossip, cx.raft, cx.now_ms) {
            return;
        }

        let mut members = self.links.logged_seeds(cx);
        members.extend(self.departures.take_former_addrs());
        cx.output.push(Action::ResolveSeeds { members });
    }

    /// On the leader, proposes the next membership change or starts a leadership transfer, if one is due.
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

    /// Completes the entry into `cluster`, once its id is durable. `first` is the first log entry, if this server is an initial member.
    pub(super) fn entered<R>(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        cx: &mut Scope<'_, R>,
    ) {
        self.lifecycle.entered(cluster, first, cx);
        self.links.refresh(cx);
    }

    /// Asks the leader to transfer leadership on an operator's request, and suspends leader priorities so that they do not undo the transfer. Returns the current leader.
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

    /// Handles a peer's message about membership or a leadership transfer.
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
            // The leader sends no response to a forwarded request. If it rejects the request, the request times out at the follower.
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

    /// Handles another server's state request, and returns the response.
    pub(super) fn asked<R>(&mut self, request: &StateRequest, cx: &mut Scope<'_, R>) -> StateReply {
        self.links.asked(request, cx);
        self.neighbours.forget_replaced_by(&request.from);
        let has_removed_requester = self.departures.recall_removed(request, cx);
        StateReply { has_removed_requester, ..self.lifecycle.asked(request, cx) }
    }

    /// Handles the response of the server at `from` to a state request. Fences this server if the response shows that its cluster was replaced.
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

    /// Records that a state request to the server at `from` has failed.
    pub(super) fn unanswered(&mut self, from: &str) {
        if let Some(survey) = &mut self.survey {
            survey.answered(from, None);
        }
        self.lifecycle.unanswered(from);
    }

    /// Starts or continues polling the peers to check whether `mokv recover` may force a new cluster from this member. Returns `None` until the poll has ended.
    pub(super) fn plan_recovery<R>(
        &mut self,
        cx: &mut Scope<'_, R>,
    ) -> Option<Result<RecoveryPlan, Objection>> {
        let survey = self.survey.get_or_insert_with(|| Survey::new(cx.now_ms));
        let verdict = survey.advance(&self.lifecycle, cx)?;
        self.survey = None;
        Some(verdict)
    }

    /// Handles a failed dial of the member `peer` by sending a state request to its address. The server there may be empty, or belong to another cluster.
    pub(super) fn dial_failed<R>(&mut self, peer: NodeId, cx: &mut Scope<'_, R>) {
        self.succession.dialed(peer, cx.raft);
        if let Some(member) = cx.raft.configuration().members.get(&peer)
            && self.links == Links::InPlace
        {
            self.lifecycle.ask(member.peer_addr.clone(), cx);
        }
    }

    /// Handles a dial from a member of another cluster, and logs a warning if one is due.
    pub(super) fn foreign_dial<R>(&mut self, dial: ForeignDial, cx: &mut Scope<'_, R>) {
        self.lifecycle.dialed(dial.cluster);
        let roster = &cx.raft.configuration().roster;
        if let Some(warning) = self.neighbours.dialed(dial, roster, cx.now_ms) {
            cx.output.event(warning);
        }
    }

    /// Handles a handshake response in which the server at the address of `peer` reports a forced recovery. Fences this server if that recovery has replaced its cluster.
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
            // Put the shutdown before all queued actions. Queued messages and writes could otherwise acknowledge something in the replaced cluster.
            let text = format!("{cause}. {SUPERSEDED_REMEDY}");
            cx.output.push_first(Action::End(Ending::Superseded(text)));
        }
    }

    /// Returns the outcome of a request of etcd's member API: `Ok` once the change is committed, an error if the leader rejected the latest attempt, or `None` while it is pending.
    pub(super) fn outcome_of(
        &self,
        change: &MemberChange,
        local: NodeId,
        applied: &Configuration,
    ) -> Option<Result<(), ChangeRefusal>> {
        // If this server is the one being removed, the leader's removal notice may arrive before the entry is applied here. That counts as success too.
        let is_own = applied.roster.member_id(local) == change.id
            || applied.removed.contains(&NodeId(change.id));
        let has_left = self.departures.has_left() && is_own;
        if applied.has_done(change) || has_left && change.kind() == ChangeKind::Remove {
            return Some(Ok(()));
        }
        self.seating.refusal_of(change).map(Err)
    }

    /// Returns a note to add to the standard advice for the not-ready `reason`, if this server's situation needs one.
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

/// Returns why a member does not have the role, voter or non-voter, that its settings ask for. Returns `None` if it has that role, or will get it without an operator.
pub(super) fn role_caveat(configuration: &Configuration, config: &Config) -> Option<Caveat> {
    let Configuration { voters, roster, .. } = configuration;
    if config.settings.non_voter {
        let is_needed = voters.len() <= config.settings.membership.min_voters;
        (voters.contains(&config.raft.id) && is_needed).then_some(Caveat::KeepsVote)
    } else {
        roster.holds(config.raft.id).then_some(Caveat::AwaitsPromotion)
    }
}
