//! Explores every state that a cluster can reach within a bound: explicit-state model checking of
//! the production code with the crate `stateright`.
//!
//! The model runs the real [`Raft`] of each server with a simulated disk and network. It takes
//! every possible action from the initial state and from each state that results, until it finds no
//! new one. The properties of the paper (§5.2, figure 3) are checked in each state. A violation is
//! reported with the shortest path to it.
//!
//! ```text
//!  campaign, lose contact,        +------+  Ready   +-------------------+  send_after_persist
//!  heartbeat, propose, change --> | Raft | -------> | waits for disk    | ------------------+
//!                                 +------+          +-------------------+                   |
//!                                  ^  ^  | send_now     | persist   | crash: lost, or torn  |
//!                                  |  |  |              v                                   v
//!                        deliver   |  +--|---------- durable                         +-----------+
//!                                  |     +------------------------------------------>| network   |
//!                                  +-------------------------------------------------| only grows|
//!                                                                                    +-----------+
//! ```
//!
//! # Bounds and omissions
//! `ExplorationBound` limits the actions that could repeat forever. Deliveries need no limit: the
//! network is the set of all messages ever sent, and each may be delivered at any time, repeatedly,
//! or never. This covers loss, delay, reordering and duplication without a separate state for each.
//!
//! Time is omitted: the clocks never advance, and any timeout may fire in any state (see `server`).
//! States that differ only in times are equal, which is sound because safety must not depend on
//! time. This has four consequences:
//! - Pre-votes always succeed. They only restrict campaigns, so more states are explored.
//! - Leader stickiness applies only on the leader itself. A follower that ignores a vote request is
//!   equivalent to a lost request, which is explored anyway.
//! - A message is dropped once its receiver's durable term is newer. Its only effect would be a
//!   [`RaftMessage::NewerTerm`] in reply, and that case is explored while the new term is not yet
//!   durable.
//! - Nothing is retransmitted after a timeout, because the original message can still be delivered.
//!
//! Reads, snapshots and requested leadership transfers are covered by the random histories instead.
//! A stalled disk needs no action of its own: it is a write that has not finished yet.

mod properties;
pub mod scenarios;
mod server;
mod state;

use std::sync::Arc;

use stateright::{Model, Property};

use self::server::{Envelope, NOW_MS, Server};
use self::state::ModelState;
use super::cluster::batch;
use crate::raft::{Raft, RaftMessage};
use crate::types::{Configuration, NodeId};

/// The limits of the exploration. Actions beyond them are not taken.
#[derive(Clone, Copy, Debug)]
struct ExplorationBound {
    /// The highest term.
    terms: u64,
    /// The maximum number of campaigns of all servers in all terms.
    campaigns: u8,
    /// The maximum number of proposed commands.
    commands: u8,
    /// The maximum number of proposed configuration changes.
    changes: u8,
    /// The maximum number of crashes of all servers.
    crashes: u8,
    /// The maximum number of times that a leader loses contact with the other servers.
    lost_contacts: u8,
    /// The maximum number of heartbeat intervals that pass.
    heartbeats: u8,
    /// The maximum number of writes in flight on one server. At the limit, the server takes no
    /// other input.
    writes: usize,
}

/// A cluster, the bound of its exploration, and the states that the exploration must reach.
struct RaftModel {
    bound: ExplorationBound,
    start: ModelState,
    /// The target of the configuration change.
    target: Configuration,
    must_reach: Vec<Property<RaftModel>>,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Campaign(NodeId),
    LoseContact(NodeId),
    Heartbeat(NodeId),
    Deliver(Arc<Envelope>),
    Persist(NodeId),
    Crash { id: NodeId, torn: bool },
    Propose(NodeId),
    Change(NodeId),
}

impl Model for RaftModel {
    type State = ModelState;
    type Action = Action;

    fn init_states(&self) -> Vec<ModelState> {
        vec![self.start.clone()]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        if state.panicked.is_some() {
            return;
        }
        for server in state.each_server() {
            self.actions_of(server, state, actions);
        }
        let deliverable = state.network.values().filter(|envelope| {
            let to = state.server(envelope.to);
            let campaigns = matches!(envelope.message, RaftMessage::TimeoutNow { .. });
            to.writing.len() < self.bound.writes && (!campaigns || self.may_campaign(to, state))
        });
        actions.extend(deliverable.cloned().map(Action::Deliver));
    }

    fn next_state(&self, before: &ModelState, action: Action) -> Option<ModelState> {
        let mut state = before.clone();
        match action {
            Action::Campaign(id) => {
                state.action_counts.campaigns += 1;
                state.act(id, Server::campaign);
            }
            Action::LoseContact(id) => {
                state.action_counts.lost_contacts += 1;
                state.act(id, Server::lose_contact);
            }
            Action::Heartbeat(id) => {
                state.action_counts.heartbeats += 1;
                state.act(id, Server::heartbeat);
            }
            Action::Deliver(envelope) => {
                let Envelope { from, to, message } = Envelope::clone(&envelope);
                state.act(to, |server| {
                    server.act(|raft| raft.step(from, message, NOW_MS).expect("a possible message"))
                });
            }
            Action::Persist(id) => state.act(id, Server::persist),
            Action::Crash { id, torn } => {
                state.action_counts.crashes += 1;
                state.act(id, |server| {
                    *server = server.crash(torn);
                    Vec::new()
                });
            }
            Action::Propose(id) => {
                let accepted = propose(&mut state, id, |raft| raft.propose(batch(0)).is_ok());
                state.action_counts.commands += u8::from(accepted);
            }
            Action::Change(id) => {
                let target = self.target.clone();
                let accepted =
                    propose(&mut state, id, |raft| raft.propose_configuration(target).is_ok());
                state.action_counts.changes += u8::from(accepted);
            }
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<RaftModel>> {
        let mut properties = properties::always();
        properties.extend(self.must_reach.iter().cloned());
        properties
    }
}

impl RaftModel {
    fn actions_of(&self, server: &Server, state: &ModelState, actions: &mut Vec<Action>) {
        let id = server.id();
        if !server.writing.is_empty() {
            actions.push(Action::Persist(id));
        }
        if state.action_counts.crashes < self.bound.crashes {
            actions.push(Action::Crash { id, torn: false });
            if server.writing.front().is_some_and(|ready| !ready.entries.is_empty()) {
                actions.push(Action::Crash { id, torn: true });
            }
        }
        if server.writing.len() >= self.bound.writes {
            return;
        }
        if server.is_leader() {
            if state.action_counts.lost_contacts < self.bound.lost_contacts {
                actions.push(Action::LoseContact(id));
            }
            if state.action_counts.heartbeats < self.bound.heartbeats {
                actions.push(Action::Heartbeat(id));
            }
            if state.action_counts.commands < self.bound.commands {
                actions.push(Action::Propose(id));
            }
            if state.action_counts.changes < self.bound.changes && !server.raft.has_pending_change()
            {
                actions.push(Action::Change(id));
            }
        } else if self.may_campaign(server, state) {
            actions.push(Action::Campaign(id));
        }
    }

    fn may_campaign(&self, server: &Server, state: &ModelState) -> bool {
        server.term().0 < self.bound.terms && state.action_counts.campaigns < self.bound.campaigns
    }
}

/// Calls `propose` on a server. Returns whether the server accepted.
fn propose(state: &mut ModelState, id: NodeId, propose: impl FnOnce(&mut Raft) -> bool) -> bool {
    let mut accepted = false;
    state.act(id, |server| server.act(|raft| accepted = propose(raft)));
    accepted
}
