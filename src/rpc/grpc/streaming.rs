//! A call whose response takes several turns: a stream, a large message, or a slow client.
//!
//! The service gets credit for the next response only when the client's window has admitted the
//! last one. So a slow client makes the server hold one response, and the producer waits.

use std::task::{Context, Poll, ready};

use bytes::BytesMut;

use super::body::{Body, Intake};
use super::framing::{PREFIX_BYTES, put_prefix};
use super::respond::{Abort, Outflow};
use crate::service::{Encode, Input, Method, Permit, Response};

pub(super) struct Streaming {
    pub(super) outflow: Outflow,
    /// The next response. It is encoded when the socket has room.
    pub(super) response: Option<Response>,
    pub(super) then: Then,
    /// The client's messages, in a two-way stream.
    pub(super) requests: Option<Body>,
    /// The service waits for them.
    pub(super) is_receiving: bool,
    /// Covers the memory that the service does not count.
    pub(super) buffer: Permit,
}

/// The step after all responses so far are sent.
#[derive(Clone, Copy)]
pub(super) enum Then {
    Wait,
    Credit,
    Finish,
}

impl Streaming {
    /// Sends as much as the client's window allows. Returns the next input for the service, or
    /// `None` when the response is complete.
    pub(super) fn poll(
        &mut self,
        method: Method,
        intake: &mut Intake,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Input>, Abort>> {
        if let Some(requests) = self.requests.as_mut().filter(|it| it.failure.is_none()) {
            if !self.is_receiving {
                requests.hold(intake, cx)?;
            } else if let Poll::Ready(messages) = requests.poll_messages(intake, cx)? {
                self.is_receiving = false;
                let mut decoded = Vec::with_capacity(messages.len());
                let result = messages
                    .into_iter()
                    .try_for_each(|it| method.decode(it).map(|it| decoded.push(it)));
                match result {
                    Err(error) if !decoded.is_empty() => requests.failure = Some(error.into()),
                    result => result?,
                }
                return Poll::Ready(Ok(Some(Input::Messages(decoded))));
            }
        }
        if let Some(response) = self.response.take() {
            let mut out = BytesMut::with_capacity(
                PREFIX_BYTES + response.len_bytes() - response.shared_bytes(),
            );
            response.put_sharing(&mut out, put_prefix, &mut self.outflow.waiting);
            self.outflow.waiting.extend(Some(out.freeze()).filter(|rest| !rest.is_empty()));
        }
        ready!(self.outflow.poll_sent(cx))?;
        self.buffer.charge(0);
        match std::mem::replace(&mut self.then, Then::Wait) {
            Then::Wait => {
                let requests = self.requests.as_mut().filter(|_| self.is_receiving);
                requests
                    .and_then(|it| it.failure.take())
                    .map_or(Poll::Pending, |abort| Poll::Ready(Err(abort)))
            }
            Then::Finish => Poll::Ready(Ok(None)),
            Then::Credit => Poll::Ready(Ok(Some(Input::Credit))),
        }
    }
}
