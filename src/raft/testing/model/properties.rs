//! Defines the properties for model checking: safety properties that must hold in every state
//! (§5.2, figure 3), and coverage properties that some state must reach.

use stateright::Property;

use super::RaftModel;
use super::state::ModelState;
use crate::raft::message::LogPosition;
use crate::types::{Configuration, Entry, EntryKind};

/// Returns the safety properties.
pub(super) fn always() -> Vec<Property<RaftModel>> {
    vec![
        Property::always("election safety", |_, state: &ModelState| {
            let leaders = &state.history.leaders;
            leaders.iter().zip(leaders.iter().skip(1)).all(|(one, next)| one.0 != next.0)
        }),
        Property::always("log matching", |_, state: &ModelState| {
            let logs: Vec<Vec<Entry>> = state.each_server().map(|server| server.log()).collect();
            logs.iter()
                .enumerate()
                .all(|(nth, log)| logs[..nth].iter().all(|other| logs_match(log, other)))
        }),
        Property::always("leader completeness", |_, state: &ModelState| {
            state.each_server().filter(|server| server.is_leader()).all(|leader| {
                let earlier = state.history.committed.iter().filter(|(_, by)| **by < leader.term());
                earlier.into_iter().all(|(&(index, term), _)| {
                    leader.raft.log.contains(LogPosition { index, term })
                })
            })
        }),
        Property::always("state machine safety", |_, state: &ModelState| {
            let committed = &state.history.committed;
            committed.keys().zip(committed.keys().skip(1)).all(|(one, next)| one.0 != next.0)
        }),
        Property::always("what is committed is durable on a majority", |_, state: &ModelState| {
            state.history.committed_without_majority.is_empty()
        }),
        Property::always("what is applied is committed", |_, state: &ModelState| {
            let mut applied = state.each_server().flat_map(|server| &server.applied);
            applied
                .all(|entry| state.history.committed.contains_key(&(entry.index(), entry.term())))
        }),
        Property::always("an applied configuration is on the own disk", |_, state: &ModelState| {
            let mut ahead = state.each_server().flat_map(|server| server.applied_ahead());
            ahead.all(|entry| entry.kind() != EntryKind::Configuration)
        }),
        Property::always("at most one change is pending", |_, state: &ModelState| {
            // A restart resets the commit index, so only the history shows what is committed.
            let is_pending = |entry: &&Entry| {
                entry.kind() == EntryKind::Configuration
                    && !state.history.committed.contains_key(&(entry.index(), entry.term()))
            };
            let mut leaders = state.each_server().filter(|server| server.is_leader());
            leaders.all(|leader| leader.log().iter().filter(is_pending).count() <= 1)
        }),
        Property::always("no server stops itself", |_, state: &ModelState| {
            state.panicked.is_none()
        }),
    ]
}

/// Requires a state in which the highest term has a leader.
pub(super) fn last_term_has_leader() -> Property<RaftModel> {
    Property::sometimes("the last term has a leader", |model, state: &ModelState| {
        state.history.leaders.iter().any(|(term, _)| term.0 == model.bound.terms)
    })
}

/// Requires a leader that has committed an entry of an earlier term (§5.4.2).
pub(super) fn earlier_term_is_committed() -> Property<RaftModel> {
    Property::sometimes("an entry of an earlier term is committed", |_, state: &ModelState| {
        state.history.committed.iter().any(|(&(_, term), &by)| term < by)
    })
}

/// Requires a state in which every server has committed all commands.
pub(super) fn commands_are_committed() -> Property<RaftModel> {
    Property::sometimes("all commands are committed everywhere", |model, state: &ModelState| {
        state.each_server().all(|server| {
            let commit = server.raft.log.commit();
            let is_done =
                |entry: &&Entry| entry.index() <= commit && entry.kind() == EntryKind::Commands;
            server.log().iter().filter(is_done).count() == usize::from(model.bound.commands)
        })
    })
}

/// Requires a leader that has applied an entry before its disk has it.
pub(super) fn leader_applies_ahead() -> Property<RaftModel> {
    Property::sometimes("a leader is ahead of its disk", |_, state: &ModelState| {
        state.each_server().any(|server| server.is_leader() && server.applied_ahead().count() > 0)
    })
}

/// Requires a follower that has applied an entry before its disk has it.
pub(super) fn follower_applies_ahead() -> Property<RaftModel> {
    Property::sometimes("a follower is ahead of its disk", |_, state: &ModelState| {
        state.each_server().any(|server| !server.is_leader() && server.applied_ahead().count() > 0)
    })
}

/// Requires a state in which the configuration change is complete.
pub(super) fn change_completes() -> Property<RaftModel> {
    Property::sometimes("the change of configuration completes", |_, state: &ModelState| {
        state.each_server().any(|server| {
            let committed = server.raft.log.committed_configuration_index();
            let log = server.log();
            let entry = log.iter().find(|entry| entry.index() == committed);
            let decoded = entry.and_then(|entry| Configuration::decode(entry.body()).ok());
            decoded.is_some_and(|configuration| !configuration.is_joint())
        })
    })
}

/// Returns whether two logs are equal up to the last position that they share.
fn logs_match(one: &[Entry], other: &[Entry]) -> bool {
    let same =
        one.iter().zip(other).rposition(|(a, b)| (a.index(), a.term()) == (b.index(), b.term()));
    same.is_none_or(|last| one[..=last] == other[..=last])
}
