//! Queues the outputs of a replica until its driver, which does all I/O, takes them. *Actions* are
//! effects to execute, such as a message to send or a disk write. *Responses* are the outcomes of
//! client requests.

use std::collections::VecDeque;
use std::error::Error;

use super::action::{IntegrityEvent, ReplicaAction, ReplicaEvent, ReplicaResponse, TraceStep};
use super::failure::{NotReadyReason, RequestFailure};
use super::message::PeerMessage;
use crate::raft;
use crate::store::ApplyOutcome;
use crate::types::NodeId;

/// The number of queued actions at which the driver executes them before Raft is asked for more.
/// Otherwise a restart would queue the actions of the whole log.
const MAX_ACTIONS: usize = 4 << 10;
/// The least interval between two log events about invalid peer messages.
const BAD_MESSAGE_LOG_INTERVAL_MS: u64 = 1_000;

/// The queues of actions and responses that the driver has not taken yet. `R` is the handle for the
/// reply to a client.
#[derive(Debug)]
pub(crate) struct ReplicaOutput<R> {
    actions: VecDeque<ReplicaAction>,
    responses: VecDeque<ReplicaResponse<R>>,
    /// Set if internal steps are emitted for the simulator's checks.
    traces: bool,
    /// No invalid peer message is logged before this time.
    log_bad_message_at_ms: u64,
}

impl<R> ReplicaOutput<R> {
    pub(crate) fn new(traces: bool) -> ReplicaOutput<R> {
        let actions = VecDeque::new();
        let responses = VecDeque::new();
        ReplicaOutput { actions, responses, traces, log_bad_message_at_ms: 0 }
    }

    /// Returns whether the driver must empty the queues before Raft is asked for more.
    pub(crate) fn is_full(&self) -> bool {
        self.actions.len() + self.responses.len() >= MAX_ACTIONS
    }

    pub(crate) fn next_action(&mut self) -> Option<ReplicaAction> {
        self.actions.pop_front()
    }

    pub(crate) fn next_response(&mut self) -> Option<ReplicaResponse<R>> {
        self.responses.pop_front()
    }

    pub(crate) fn push(&mut self, action: ReplicaAction) {
        self.actions.push_back(action);
    }

    /// Queues an action before all others.
    pub(crate) fn push_first(&mut self, action: ReplicaAction) {
        self.actions.push_front(action);
    }

    pub(crate) fn extend(&mut self, actions: impl IntoIterator<Item = ReplicaAction>) {
        self.actions.extend(actions);
    }

    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.push(ReplicaAction::Send { to, message });
    }

    pub(crate) fn send_raft(&mut self, messages: Vec<(NodeId, raft::RaftMessage)>) {
        for (to, message) in messages {
            self.send(to, PeerMessage::Raft(message));
        }
    }

    pub(crate) fn event(&mut self, event: ReplicaEvent) {
        self.push(ReplicaAction::Event(event));
    }

    /// Queues the result of a check for corruption as a log event.
    pub(crate) fn integrity(&mut self, event: IntegrityEvent) {
        self.event(ReplicaEvent::Integrity(event));
    }

    /// Logs an invalid peer message, at most once per second, because a faulty peer may send many.
    pub(crate) fn report_bad_message(&mut self, from: NodeId, error: &dyn Error, now_ms: u64) {
        if now_ms >= self.log_bad_message_at_ms {
            self.log_bad_message_at_ms = now_ms + BAD_MESSAGE_LOG_INTERVAL_MS;
            self.event(ReplicaEvent::BadMessage { from, cause: error.to_string() });
        }
    }

    /// Emits an internal step for the simulator's checks. Does nothing unless tracing is on.
    pub(crate) fn trace(&mut self, step: impl FnOnce() -> TraceStep) {
        if self.traces {
            self.push(ReplicaAction::Trace(step()));
        }
    }

    /// Signals that these linearizable reads may now be served from the store.
    pub(crate) fn serve(&mut self, replies: Vec<R>) {
        self.responses.push_back(ReplicaResponse::Serve(replies));
    }

    /// Responds to applied writes with their results.
    pub(crate) fn written(&mut self, written: Vec<(R, ApplyOutcome)>) {
        if !written.is_empty() {
            self.responses.push_back(ReplicaResponse::Written(written));
        }
    }

    pub(crate) fn fail(&mut self, replies: Vec<R>, failure: RequestFailure) {
        if !replies.is_empty() {
            self.responses.push_back(ReplicaResponse::Failed(replies, failure));
        }
    }

    /// Rejects requests so that their clients try another member.
    pub(crate) fn reject(&mut self, replies: Vec<R>, reason: NotReadyReason) {
        if !replies.is_empty() {
            self.responses.push_back(ReplicaResponse::Rejected(replies, reason));
        }
    }
}
