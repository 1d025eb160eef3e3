//! Encodes a successful response, and sends it no faster than the client reads.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::codec::ResponseEncoder;
use super::exchange::{AbortReason, BodyPresence, HttpResponder};
use crate::service::{ErrorStatus, Response};

/// The position of a response among the responses of its call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResponsePosition {
    /// More responses may follow.
    Intermediate,
    Last,
}

/// Encodes and sends the response of one call, subject to flow control, and measures how long the
/// client has stalled.
pub(super) struct ResponseWriter<R> {
    pub(super) responder: R,
    encoder: ResponseEncoder,
    /// True once the response headers are sent.
    pub(super) has_sent_head: bool,
    /// The encoded chunks that wait for the client's flow-control window. No chunk is empty.
    pub(super) pending_chunks: VecDeque<Bytes>,
    /// The number of bytes sent since the last call of [`ResponseWriter::tick`].
    pub(super) sent_bytes: usize,
    /// The time for which chunks have been pending without any byte being sent.
    unread_ms: u64,
}

impl<R: HttpResponder> ResponseWriter<R> {
    pub(super) fn new(mut responder: R, encoder: ResponseEncoder) -> ResponseWriter<R> {
        if matches!(encoder, ResponseEncoder::Grpc(dialect) if dialect.frames_each_message()) {
            responder.frame_each_message();
        }

        let pending_chunks = VecDeque::new();
        ResponseWriter {
            responder,
            encoder,
            has_sent_head: false,
            pending_chunks,
            sent_bytes: 0,
            unread_ms: 0,
        }
    }

    /// Encodes `response`, if any, and sends as much as the client's window allows. Returns `Ready`
    /// when nothing is left to send.
    pub(super) fn poll_send(
        &mut self,
        response: Option<Response>,
        position: ResponsePosition,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>> {
        let is_last = position == ResponsePosition::Last;
        if let Some(response) = response {
            self.encoder.push(response, &mut self.pending_chunks);
        }

        loop {
            if self.pending_chunks.is_empty() {
                self.encoder.fill(&mut self.pending_chunks);
            }

            // Without trailers, the headers carry the status, so they wait for the first bytes or
            // the end of the response.
            if !self.has_sent_head
                && (self.encoder.has_trailers() || is_last || !self.pending_chunks.is_empty())
            {
                let is_whole = is_last && self.encoder.is_empty();
                let content_length =
                    is_whole.then(|| self.pending_chunks.iter().map(Bytes::len).sum());
                self.responder.begin(self.encoder.head(content_length), BodyPresence::Follows)?;
                self.has_sent_head = true;
            }

            while let Some(chunk) = self.pending_chunks.front_mut() {
                let before_bytes = chunk.len();
                ready!(self.responder.poll_send(chunk, cx))?;
                self.sent_bytes += before_bytes - chunk.len();
                self.pending_chunks.pop_front_if(|chunk| chunk.is_empty());
            }

            if self.encoder.is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Returns the time in milliseconds for which chunks have been pending without any byte being
    /// sent. Call it every `tick_ms`.
    pub(super) fn tick(&mut self, tick_ms: u64) -> u64 {
        let has_progressed =
            std::mem::take(&mut self.sent_bytes) > 0 || self.pending_chunks.is_empty();
        self.unread_ms = if has_progressed { 0 } else { self.unread_ms + tick_ms };
        self.unread_ms
    }

    /// Ends a response whose headers are sent, and reports `failure` or success. Discards the
    /// pending chunks. Aborts the response if its format cannot report the failure.
    pub(super) fn finish(self, failure: Option<&ErrorStatus>) -> Result<(), AbortReason> {
        let Some((last, trailers)) = self.encoder.tail(failure, !self.pending_chunks.is_empty())
        else {
            self.responder.abort();
            return Ok(());
        };
        self.responder.end(last, trailers)
    }
}
