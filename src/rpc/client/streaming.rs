//! A call whose response takes several turns: a stream, a large message, or a slow client.
//!
//! The service gets credit for the next response only when the client's window has admitted the
//! last one. So a slow client makes the server hold one response, and the producer waits.

use std::task::{Context, Poll, ready};

use super::body::{Body, RequestBudgets};
use super::exchange::{Abort, Responder};
use super::outflow::Outflow;
use crate::service::{Input, Method, Permit, Response};

pub(super) struct Streaming<R: Responder> {
    pub(super) outflow: Outflow<R>,
    /// The head waits for the first output of the service. So a stream that it refuses ends with a
    /// single HEADERS frame, as on etcd. `eetcd` notices no other refusal.
    pub(super) is_opening: bool,
    /// The next response. It is encoded when the socket has room.
    pub(super) response: Option<Response>,
    pub(super) then: NextStep,
    /// The client's messages, in a two-way stream.
    pub(super) requests: Option<Body<R::Body>>,
    /// The service waits for them.
    pub(super) is_receiving: bool,
    /// Covers the memory that the service does not count.
    pub(super) buffer: Permit,
}

/// The step after all responses so far are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    Wait,
    Credit,
    Finish,
}

impl<R: Responder> Streaming<R> {
    /// Sends as much as the client's window allows. Returns the next input for the service, or
    /// `None` when the response is complete.
    pub(super) fn poll(
        &mut self,
        method: Method,
        budgets: &mut RequestBudgets,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Input>, Abort>> {
        if let Some(requests) = &mut self.requests {
            if !self.is_receiving || requests.failure.is_some() {
                requests.hold(budgets, cx)?;
            } else if let Poll::Ready(messages) = requests.poll_messages(budgets, cx)? {
                self.is_receiving = false;
                let mut decoded = Vec::with_capacity(messages.len());
                let result = messages
                    .into_iter()
                    .try_for_each(|it| method.decode(it, budgets.txn).map(|it| decoded.push(it)));
                match result {
                    Err(error) if !decoded.is_empty() => requests.failure = Some(error.into()),
                    result => result?,
                }
                return Poll::Ready(Ok(Some(Input::Messages(decoded))));
            }
        }
        if self.is_opening {
            return Poll::Pending;
        }

        ready!(self.outflow.poll_sent(self.response.take(), self.then == NextStep::Finish, cx))?;
        self.buffer.charge(0);
        match std::mem::replace(&mut self.then, NextStep::Wait) {
            NextStep::Wait => {
                let requests = self.requests.as_mut().filter(|_| self.is_receiving);
                requests
                    .and_then(|it| it.failure.take())
                    .map_or(Poll::Pending, |abort| Poll::Ready(Err(abort)))
            }
            NextStep::Finish => Poll::Ready(Ok(None)),
            NextStep::Credit => Poll::Ready(Ok(Some(Input::Credit))),
        }
    }
}
