//! Encodes a successful response, and sends it no faster than the client reads.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::codec::Encoder;
use super::exchange::{Abort, Responder};
use crate::service::{Response, Status};

/// Encodes and sends the response of one call, subject to flow control, and measures how long the client has stalled.
pub(super) struct Outflow<R> {
    pub(super) responder: R,
    encoder: Encoder,
    /// True once the response headers are sent.
    pub(super) has_begun: bool,
    /// The encoded chunks that wait for the client's flow-control window. No chunk is empty.
    pub(super) waiting: VecDeque<Bytes>,
    /// The number of bytes sent since the last tick.
    pub(super) moved_bytes: usize,
    /// The time for which chunks have been pending without any byte being sent.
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

    /// Encodes `response`, if any, and sends as much as the client's window allows. Returns `Ready` when nothing is left to send. `is_last` is true if no other response follows.
    pub(super) fn poll_sent(
        &mut self,
        response: Option<Response>,
        is_last: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Abort>> {
        if let Some(response) = response {
            self.encoder.push(response, &mut self.waiting);
        }

        loop {
            if self.waiting.is_empty() {
                self.encoder.fill(&mut self.waiting);
            }

            // Without trailers, the headers carry the status, so they wait for the first bytes or the end of the response.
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

    /// Returns the time in milliseconds for which chunks have been pending without any byte being sent. Call it every `tick_ms`.
    pub(super) fn tick(&mut self, tick_ms: u64) -> u64 {
        let has_moved = std::mem::take(&mut self.moved_bytes) > 0 || self.waiting.is_empty();
        self.unread_ms = if has_moved { 0 } else { self.unread_ms + tick_ms };
        self.unread_ms
    }

    /// Ends a response whose headers are sent, and reports `failure` or success. Discards the pending chunks. Aborts the response if its format cannot report the failure.
    pub(super) fn finish(self, failure: Option<&Status>) -> Result<(), Abort> {
        let Some((last, trailers)) = self.encoder.tail(failure, !self.waiting.is_empty()) else {
            self.responder.abort();
            return Ok(());
        };
        self.responder.end(last, trailers)
    }
}
