//! Defines the scenarios for model checking: each has an initial state and a bound on its actions.
//! `sim/tests/searches.rs` lists and runs them.
//!
//! The tests that are not ignored visit about 156,000 states, up to 37 steps from the initial
//! state. Each test prints its numbers.

use std::sync::Arc;

use stateright::{Checker, HasDiscoveries, Model, Property};

use super::properties::{
    change_completes, commands_are_committed, earlier_term_is_committed, follower_applies_ahead,
    last_term_has_leader, leader_applies_ahead,
};
use super::server::{NOW_MS, Server};
use super::state::{ActionCounts, ModelState};
use super::{ExplorationBound, RaftModel};
use crate::raft::testing::cluster::configuration;
use crate::types::{HardState, NodeId, Term};

/// Allows only deliveries and disk writes.
const DELIVERIES_ONLY: ExplorationBound = ExplorationBound {
    terms: 0,
    campaigns: 0,
    commands: 0,
    changes: 0,
    crashes: 0,
    lost_contacts: 0,
    heartbeats: 0,
    writes: 1,
};

pub fn in_one_term_two_campaign_and_any_one_crashes() {
    let bound = ExplorationBound { terms: 1, campaigns: 2, crashes: 1, ..DELIVERIES_ONLY };
    explore(fresh(), bound, &[], vec![last_term_has_leader()]);
}

pub fn in_two_terms_two_campaign() {
    let bound = ExplorationBound { terms: 2, campaigns: 2, ..DELIVERIES_ONLY };
    explore(fresh(), bound, &[], vec![last_term_has_leader()]);
}

pub fn a_leader_with_a_command_is_followed_by_another_leader() {
    let bound = ExplorationBound { terms: 2, campaigns: 1, commands: 1, ..DELIVERIES_ONLY };
    let must_reach =
        vec![last_term_has_leader(), commands_are_committed(), earlier_term_is_committed()];
    explore(replicated(), bound, &[], must_reach);
}

pub fn commands_overtake_the_disk_of_their_leader() {
    let bound = ExplorationBound { terms: 1, commands: 2, writes: 2, ..DELIVERIES_ONLY };
    explore(replicated(), bound, &[], vec![commands_are_committed()]);
}

pub fn a_command_is_applied_ahead_of_a_disk_and_all_may_crash() {
    let bound =
        ExplorationBound { terms: 1, commands: 1, crashes: 3, writes: 2, ..DELIVERIES_ONLY };
    explore(
        with_slow_followers(),
        bound,
        &[],
        vec![leader_applies_ahead(), follower_applies_ahead()],
    );
}

pub fn a_change_overtakes_a_disk() {
    let bound = ExplorationBound { terms: 1, changes: 1, crashes: 1, writes: 2, ..DELIVERIES_ONLY };
    explore(with_slow_followers(), bound, &[1, 2, 3], vec![change_completes()]);
}

pub fn figure_8_an_entry_of_an_earlier_term_waits_for_one_of_this_term() {
    let bound = ExplorationBound { terms: 4, campaigns: 1, ..DELIVERIES_ONLY };
    explore(figure_8(), bound, &[], vec![last_term_has_leader(), earlier_term_is_committed()]);
}

pub fn a_follower_is_removed_while_another_campaigns() {
    let bound = ExplorationBound { terms: 2, campaigns: 1, changes: 1, ..DELIVERIES_ONLY };
    explore(replicated(), bound, &[1, 2], vec![last_term_has_leader(), change_completes()]);
}

pub fn the_leader_is_removed() {
    let bound = ExplorationBound { terms: 2, campaigns: 1, changes: 1, ..DELIVERIES_ONLY };
    explore(replicated(), bound, &[2, 3], vec![last_term_has_leader(), change_completes()]);
}

pub fn any_one_crashes_while_a_second_leader_follows_the_first() {
    let bound = ExplorationBound {
        terms: 2,
        campaigns: 1,
        commands: 1,
        crashes: 1,
        writes: 2,
        ..DELIVERIES_ONLY
    };
    let must_reach = vec![
        last_term_has_leader(),
        commands_are_committed(),
        earlier_term_is_committed(),
        leader_applies_ahead(),
    ];
    explore(replicated(), bound, &[], must_reach);
}

pub fn a_follower_is_removed_while_leaders_change_and_one_crashes() {
    let bound = ExplorationBound {
        terms: 2,
        campaigns: 1,
        changes: 1,
        crashes: 1,
        lost_contacts: 1,
        heartbeats: 1,
        ..DELIVERIES_ONLY
    };
    explore(replicated(), bound, &[1, 2], vec![last_term_has_leader(), change_completes()]);
}

/// Explores all states within `bound`, and panics with the shortest path to any violation. `target`
/// lists the voters after a configuration change.
fn explore(
    start: ModelState,
    bound: ExplorationBound,
    target: &[u64],
    must_reach: Vec<Property<RaftModel>>,
) {
    let model = RaftModel { bound, start, target: configuration(target, &[]), must_reach };
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    eprintln!(
        "{} states, {} steps between them, at most {} from the start",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
}

/// Returns three servers in their initial state.
fn fresh() -> ModelState {
    let voters = configuration(&[1, 2, 3], &[]);
    let server = |id| Server::new(NodeId(id), voters.clone(), HardState::default(), &[]);
    ModelState::new([1, 2, 3].map(server))
}

/// Returns a state in which server 2 has elected server 1, and server 3 has received no message.
fn elected() -> ModelState {
    let mut state = fresh();
    state.act(NodeId(1), Server::campaign);
    state.act(NodeId(1), Server::persist);
    deliver_all(&mut state, 1, 2);
    deliver_all(&mut state, 2, 1);
    assert!(state.server(NodeId(1)).is_leader(), "two of three votes elect");
    state.action_counts = ActionCounts::default();
    state
}

/// Returns a state in which 1 leads, all servers have its first entry, and no message is in flight.
fn replicated() -> ModelState {
    let mut state = elected();
    state.act(NodeId(1), Server::persist);
    for follower in [2, 3] {
        deliver_all(&mut state, 1, follower);
        deliver_all(&mut state, follower, 1);
    }
    deliver_all(&mut state, 1, 2);
    deliver_all(&mut state, 1, 3);
    state.network = Arc::default();
    state
}

/// Returns a fully replicated cluster whose leader considers its followers slow. The leader then
/// sends them the commit index without waiting for their acknowledgements.
fn with_slow_followers() -> ModelState {
    let mut state = replicated();
    state.act(NodeId(1), Server::expect_slow_followers);
    state
}

/// Returns figure 8 (c) of the paper, reduced to three servers: the leaders of terms 1 and 2 each
/// have an entry that no other server has, and the first one leads again, in term 3.
fn figure_8() -> ModelState {
    let voters = configuration(&[1, 2, 3], &[]);
    let server = |(id, vote, terms): (u64, Option<u64>, &[u64])| {
        let hard_state = HardState { term: Term(2), vote: vote.map(NodeId) };
        Server::new(NodeId(id), voters.clone(), hard_state, terms)
    };
    let servers = [(1, None, &[1][..]), (2, Some(2), &[2]), (3, Some(2), &[])];
    let mut state = ModelState::new(servers.map(server));
    state.act(NodeId(1), Server::campaign);
    state.act(NodeId(1), Server::persist);
    deliver_all(&mut state, 1, 3);
    deliver_all(&mut state, 3, 1);
    assert!(state.server(NodeId(1)).is_leader(), "server 3 has the shorter log");
    state
}

/// Delivers all messages from one server to another, and finishes the receiver's writes.
fn deliver_all(state: &mut ModelState, from: u64, to: u64) {
    let from = NodeId(from);
    let to = NodeId(to);
    let between: Vec<_> = state.network.values().cloned().collect();
    for envelope in between.iter().filter(|envelope| (envelope.from, envelope.to) == (from, to)) {
        let message = envelope.message.clone();
        state.act(to, |server| {
            server.act(|raft| raft.step(from, message, NOW_MS).expect("a possible message"))
        });
        while !state.server(to).writing.is_empty() {
            state.act(to, Server::persist);
        }
    }
}
