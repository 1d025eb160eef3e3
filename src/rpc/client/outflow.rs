//! Sends a successful response no faster than its client reads.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::codec::Encoder;
use super::exchange::{Abort, Responder};
use crate::service::{Response, Status};

pub(super) struct Outflow<R> {
    pub(super) responder: R,
    encoder: Encoder,
    /// The head is sent.
    pub(super) has_begun: bool,
    /// Bytes that the client has no room for. No chunk is empty.
    pub(super) waiting: VecDeque<Bytes>,
    /// The number of bytes that the client has taken since the last tick.
    pub(super) moved_bytes: usize,
    /// The time for which bytes have waited while the client took none.
    unread_ms: u64,
}

impl<R: Responder> Outflow<R> {
    pub(super) fn new(mut responder: R, encoder: Encoder) -> Outflow<R> {
        if matches!(encoder, Encoder::Grpc(dialect) if dialect.frames_each_message()) {
            responder.frame_each_message();
        }

        let waiting = VecDeque::new();
        Outflow { responder, encoder, has_begun: false, waiting, moved_bytes: 0, unread_ms: 0 }
    }

    /// Encodes the next response, and sends as much as the client has room for. Ready when nothing
    /// is left. `is_last` means that no further response follows.
    pub(super) fn poll_sent(
        &mut self,
        response: Option<Response>,
        is_last: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Abort>> {
        response.into_iter().for_each(|response| self.encoder.push(response, &mut self.waiting));
        loop {
            if self.waiting.is_empty() {
                self.encoder.fill(&mut self.waiting);
            }
            if !self.has_begun
                && (self.encoder.has_trailers() || is_last || !self.waiting.is_empty())
            {
                let is_whole = is_last && self.encoder.is_empty();
                let whole_bytes = is_whole.then(|| self.waiting.iter().map(Bytes::len).sum());
                self.responder.begin(self.encoder.head(whole_bytes), false)?;
                self.has_begun = true;
            }
            while let Some(chunk) = self.waiting.front_mut() {
                let before_bytes = chunk.len();
                ready!(self.responder.poll_send(chunk, cx))?;
                self.moved_bytes += before_bytes - chunk.len();
                self.waiting.pop_front_if(|chunk| chunk.is_empty());
            }
            if self.encoder.is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Returns the time for which bytes have waited while the client took none, in milliseconds.
    /// Called every `tick_ms`.
    pub(super) fn tick(&mut self, tick_ms: u64) -> u64 {
        let has_moved = std::mem::take(&mut self.moved_bytes) > 0 || self.waiting.is_empty();
        self.unread_ms = if has_moved { 0 } else { self.unread_ms + tick_ms };
        self.unread_ms
    }

    /// Ends a response that has begun, with a success or a failure. Drops unsent messages.
    pub(super) fn finish(self, failure: Option<&Status>) -> Result<(), Abort> {
        let Some((last, trailers)) = self.encoder.tail(failure, !self.waiting.is_empty()) else {
            self.responder.abort();
            return Ok(());
        };
        self.responder.end(last, trailers)
    }
}
