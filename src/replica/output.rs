//! Queues the actions and the responses of a replica until the driver takes them.

use std::collections::VecDeque;
use std::error::Error;

use super::action::{Action, Answer, Event, Integrity, Step};
use super::failure::{Failure, Unready};
use super::message::PeerMessage;
use crate::raft;
use crate::store::Applied;
use crate::types::NodeId;

/// The number of queued actions at which the driver executes them before Raft is asked for more.
/// Otherwise a restart would queue the actions of the whole log.
const MAX_ACTIONS: usize = 4 << 10;
/// The least interval between two log events about invalid peer messages.
const REFUSAL_INTERVAL_MS: u64 = 1_000;

/// The queues of actions and responses that the driver has not taken yet. `R` is the handle for the reply to a client.
#[derive(Debug)]
pub(crate) struct Output<R> {
    actions: VecDeque<Action>,
    answers: VecDeque<Answer<R>>,
    /// See [`Tuning::traces`](super::Tuning::traces).
    traces: bool,
    /// No invalid peer message is logged before this time.
    report_refusal_at_ms: u64,
}

impl<R> Output<R> {
    pub(crate) fn new(traces: bool) -> Output<R> {
        let actions = VecDeque::new();
        let answers = VecDeque::new();
        Output { actions, answers, traces, report_refusal_at_ms: 0 }
    }

    /// Returns whether the driver must empty the queues before Raft is asked for more.
    pub(crate) fn is_full(&self) -> bool {
        self.actions.len() + self.answers.len() >= MAX_ACTIONS
    }

    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub(crate) fn next_answer(&mut self) -> Option<Answer<R>> {
        self.answers.pop_front()
    }

    pub(crate) fn push(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    /// Queues an action before all others.
    pub(crate) fn push_first(&mut self, action: Action) {
        self.actions.push_front(action);
    }

    pub(crate) fn extend(&mut self, actions: impl IntoIterator<Item = Action>) {
        self.actions.extend(actions);
    }

    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.push(Action::Send { to, message });
    }

    pub(crate) fn send_raft(&mut self, messages: Vec<(NodeId, raft::Message)>) {
        for (to, message) in messages {
            self.send(to, PeerMessage::Raft(message));
        }
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.push(Action::Event(event));
    }

    pub(crate) fn integrity(&mut self, event: Integrity) {
        self.event(Event::Integrity(event));
    }

    /// Logs an invalid peer message, at most once per second, because a faulty peer may send many.
    pub(crate) fn refuse_message(&mut self, from: NodeId, error: &dyn Error, now_ms: u64) {
        if now_ms >= self.report_refusal_at_ms {
            self.report_refusal_at_ms = now_ms + REFUSAL_INTERVAL_MS;
            self.event(Event::BadMessage { from, cause: error.to_string() });
        }
    }

    /// Emits an internal step for the simulator's checks. Does nothing unless tracing is on.
    pub(crate) fn trace(&mut self, step: impl FnOnce() -> Step) {
        if self.traces {
            self.push(Action::Trace(step()));
        }
    }

    pub(crate) fn serve(&mut self, replies: Vec<R>) {
        self.answers.push_back(Answer::Serve(replies));
    }

    pub(crate) fn written(&mut self, written: Vec<(R, Applied)>) {
        if !written.is_empty() {
            self.answers.push_back(Answer::Written(written));
        }
    }

    pub(crate) fn fail(&mut self, replies: Vec<R>, failure: Failure) {
        if !replies.is_empty() {
            self.answers.push_back(Answer::Failed(replies, failure));
        }
    }

    /// Rejects requests so that their clients try another member.
    pub(crate) fn send_away(&mut self, replies: Vec<R>, reason: Unready) {
        if !replies.is_empty() {
            self.answers.push_back(Answer::SentAway(replies, reason));
        }
    }
}
