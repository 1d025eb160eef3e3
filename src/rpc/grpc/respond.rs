//! Writes responses to HTTP/2 streams.
//!
//! An error of `h2` always means here that the client cancelled the call or disconnected. It ends
//! this response and nothing else.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::SendStream;
use h2::server::SendResponse;
use http::header::{ALLOW, HeaderValue};
use http::{Response, StatusCode};

use super::framing::FrameError;
use super::keepalive::TICK_MS;
use super::route::Refusal;
use super::trailers::{GRPC_ACCEPT_ENCODING, ok_trailers, put_status, response_headers};
use crate::service::{Api, Code, Error, Status};

/// The reason why a call ends without success.
#[derive(Debug)]
pub(super) enum Abort {
    Failed(Error),
    /// The client cancelled the call or disconnected, so no status can be sent.
    Gone,
}

impl From<h2::Error> for Abort {
    fn from(_: h2::Error) -> Abort {
        Abort::Gone
    }
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        Abort::Failed(error)
    }
}

impl From<FrameError> for Abort {
    fn from(error: FrameError) -> Abort {
        Abort::Failed(error.into())
    }
}

/// Sends a failure as a single HEADERS frame ("Trailers-Only").
pub(super) fn fail(mut respond: SendResponse<Bytes>, status: &Status) -> Result<(), Abort> {
    let mut response = ok_response();
    put_status(status, response.headers_mut());
    if status.code == Code::Unimplemented {
        response
            .headers_mut()
            .insert(GRPC_ACCEPT_ENCODING, HeaderValue::from_static("identity,gzip"));
    }
    respond.send_response(response, true)?;
    Ok(())
}

/// Refuses a call because of its head.
pub(super) fn refuse(mut respond: SendResponse<Bytes>, refusal: &Refusal) -> Result<(), Abort> {
    match refusal {
        Refusal::Grpc(error) => fail(respond, &error.status(Api::Native)),
        Refusal::Http(code) => {
            let mut response = Response::new(());
            *response.status_mut() = *code;
            if *code == StatusCode::METHOD_NOT_ALLOWED {
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
            }
            respond.send_response(response, true)?;
            Ok(())
        }
    }
}

/// A successful response, sent no faster than the client reads.
pub(super) struct Outflow {
    stream: SendStream<Bytes>,
    /// Bytes that exceed the client's window. No chunk is empty.
    pub(super) waiting: VecDeque<Bytes>,
    /// The number of bytes that the window has admitted since the last tick.
    moved_bytes: usize,
    /// The time for which bytes have waited while the window admitted none.
    unread_ms: u64,
}

impl Outflow {
    /// Sends the headers.
    pub(super) fn start(mut respond: SendResponse<Bytes>) -> Result<Outflow, Abort> {
        let stream = respond.send_response(ok_response(), false)?;
        Ok(Outflow { stream, waiting: VecDeque::new(), moved_bytes: 0, unread_ms: 0 })
    }

    /// Returns true if the client's window admits a message of this size now.
    pub(super) fn admits(&mut self, message_bytes: usize) -> bool {
        self.stream.reserve_capacity(message_bytes);
        self.stream.capacity() >= message_bytes
    }

    /// Ends the response with one message, which the window [`admits`](Outflow::admits).
    pub(super) fn finish_with(mut self, message: Bytes) -> Result<(), Abort> {
        self.stream.send_data(message, false)?;
        self.finish(Ok(()))
    }

    /// Sends queued bytes as far as the client's window admits them. Ready when none are left.
    pub(super) fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Abort>> {
        while let Some(chunk) = self.waiting.front_mut() {
            self.stream.reserve_capacity(chunk.len());
            let capacity = self.stream.capacity();
            if capacity == 0 {
                match ready!(self.stream.poll_capacity(cx)) {
                    Some(Ok(_)) => continue,
                    Some(Err(_)) | None => return Poll::Ready(Err(Abort::Gone)),
                }
            }
            let part = chunk.split_to(capacity.min(chunk.len()));
            self.waiting.pop_front_if(|chunk| chunk.is_empty());
            self.moved_bytes += part.len();
            self.stream.send_data(part, false)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the time for which bytes have waited while the window admitted none, in
    /// milliseconds. Called every [`TICK_MS`].
    pub(super) fn tick(&mut self) -> u64 {
        let has_moved = std::mem::take(&mut self.moved_bytes) > 0 || self.waiting.is_empty();
        self.unread_ms = if has_moved { 0 } else { self.unread_ms + TICK_MS };
        self.unread_ms
    }

    /// Returns the number of bytes that the window has admitted since the last tick.
    pub(super) fn moved_bytes(&self) -> usize {
        self.moved_bytes
    }

    /// Returns true if the client has cancelled the call.
    pub(super) fn is_reset(&mut self, cx: &mut Context<'_>) -> bool {
        self.stream.poll_reset(cx).is_ready()
    }

    /// Ends the response with a success or a failure. Drops unsent messages.
    pub(super) fn finish(mut self, end: Result<(), Status>) -> Result<(), Abort> {
        let trailers = match end {
            Ok(()) => ok_trailers(),
            Err(status) => {
                let mut trailers = http::HeaderMap::new();
                put_status(&status, &mut trailers);
                trailers
            }
        };
        Ok(self.stream.send_trailers(trailers)?)
    }
}

fn ok_response() -> Response<()> {
    let mut response = Response::new(());
    *response.headers_mut() = response_headers();
    response
}
