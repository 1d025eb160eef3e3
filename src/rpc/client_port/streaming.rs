//! Drives a response that cannot be sent at once: a stream, a large message, or a response to a
//! slow client.
//!
//! The service (the layer that executes calls) produces the next response only when it gets
//! [`CallInput::Credit`]. That is sent only after the previous response has fit into the client's
//! flow-control window. So the server holds only one response for a slow client, and the handler
//! that produces them waits.

use std::task::{Context, Poll, ready};

use super::body::{BodyReader, RequestBudgets};
use super::exchange::{AbortReason, HttpResponder};
use super::response_writer::{ResponsePosition, ResponseWriter};
use crate::service::{BudgetPermit, CallInput, Method, Response};

/// The state of a response that is sent in several steps, and of the request stream if the call is
/// bidirectional.
pub(super) struct StreamingResponse<R: HttpResponder> {
    pub(super) writer: ResponseWriter<R>,
    /// True while the response headers are held back until the call's handler has produced a first
    /// result. A stream that the handler rejects then ends with a single HEADERS frame, as on etcd.
    /// Erlang's `eetcd` notices no other form of rejection.
    pub(super) is_head_deferred: bool,
    /// The next response. It is encoded only when the socket's send buffer has space.
    pub(super) response: Option<Response>,
    pub(super) next_step: NextStep,
    /// The reader of the client's messages, if the call is a bidirectional stream.
    pub(super) requests: Option<BodyReader<R::Body>>,
    /// True if the service has asked for the client's next messages, and has not got them yet.
    pub(super) service_wants_messages: bool,
    /// Counts a small unsent response against the client's memory limit. A large response needs no
    /// such permit, because its memory is reserved when it is produced.
    pub(super) buffer_permit: BudgetPermit,
}

/// What a call does once all its responses so far are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Wait for the next output of the service.
    Wait,
    /// Ask the call's handler for the next response, with [`CallInput::Credit`]. The handler waits
    /// for that before each further response, so responses cannot pile up for a slow client.
    Credit,
    /// End the call with success.
    Finish,
}

impl<R: HttpResponder> StreamingResponse<R> {
    /// Sends as much of the response as the client's flow-control window allows. Returns what the
    /// caller must pass to the call's handler next: the client's new messages, or a request for the
    /// next response. Returns `None` when the response is complete.
    pub(super) fn poll(
        &mut self,
        method: Method,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<CallInput>, AbortReason>> {
        if let Some(requests) = &mut self.requests {
            if !self.service_wants_messages || requests.deferred_failure.is_some() {
                requests.buffer_input(budgets, cx)?;
            } else if let Poll::Ready(messages) = requests.poll_messages(budgets, cx)? {
                self.service_wants_messages = false;
                let mut decoded = Vec::with_capacity(messages.len());
                let result = messages.into_iter().try_for_each(|message| {
                    method.decode(message, budgets.txn).map(|request| decoded.push(request))
                });
                match result {
                    // Deliver the valid messages first, and report the error after their responses.
                    Err(error) if !decoded.is_empty() => {
                        requests.deferred_failure = Some(error.into())
                    }
                    result => result?,
                }
                return Poll::Ready(Ok(Some(CallInput::Messages(decoded))));
            }
        }

        if self.is_head_deferred {
            return Poll::Pending;
        }

        let position = match self.next_step {
            NextStep::Finish => ResponsePosition::Last,
            NextStep::Wait | NextStep::Credit => ResponsePosition::Intermediate,
        };
        ready!(self.writer.poll_send(self.response.take(), position, cx))?;
        self.buffer_permit.charge(0);

        match std::mem::replace(&mut self.next_step, NextStep::Wait) {
            NextStep::Wait => {
                if self.service_wants_messages
                    && let Some(reader) = &mut self.requests
                    && let Some(abort) = reader.deferred_failure.take()
                {
                    Poll::Ready(Err(abort))
                } else {
                    Poll::Pending
                }
            }
            NextStep::Finish => Poll::Ready(Ok(None)),
            NextStep::Credit => Poll::Ready(Ok(Some(CallInput::Credit))),
        }
    }
}
