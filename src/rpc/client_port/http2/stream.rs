//! Implements the request body and the responder of a call for one HTTP/2 stream.
//!
//! In this module, an error from `h2` always means that the client cancelled the call or
//! disconnected. It ends only this stream.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Response};

use super::linger::LingeringStreams;
use super::messages::{FrameSplitter, MessageSender, poll_capacity};
use super::windows::{MAX_GRANT_BYTES, StreamWindow};
use crate::rpc::client_port::exchange::{AbortReason, BodyPresence, HttpResponder, RequestBody};

/// The request body of one HTTP/2 stream.
pub(in crate::rpc::client_port) struct StreamBody {
    pub(super) stream: RecvStream,
    pub(super) window: StreamWindow,
    pub(super) splitter: Rc<RefCell<FrameSplitter>>,
    /// Keeps the stream open if the request is rejected before its body has arrived, because some
    /// HTTP clients would otherwise lose the error response. `None` for gRPC, and for requests
    /// without a body.
    pub(super) lingering: Option<Rc<LingeringStreams>>,
}

/// Sends the response of one HTTP/2 stream.
pub(in crate::rpc::client_port) struct StreamResponder {
    head: SendResponse<Bytes>,
    /// The stream for the response body. `None` until the response headers are sent.
    body: Option<SendStream<Bytes>>,
    /// True if the request method was `HEAD`, so that the response must have no body.
    omits_body: bool,
    splitter: Rc<RefCell<FrameSplitter>>,
    /// `Some` if each message gets its own frame.
    messages: Option<Box<MessageSender>>,
}

impl From<h2::Error> for AbortReason {
    fn from(_: h2::Error) -> AbortReason {
        AbortReason::ClientGone
    }
}

impl StreamBody {
    fn queue_window_update(&self, bytes: u32) {
        self.splitter.borrow_mut().window_updates.grant(self.stream.stream_id().as_u32(), bytes);
    }

    /// Discards the bytes that have arrived. Returns true if more may follow, and false if the
    /// client has ended or reset the stream.
    fn discard_received(&mut self) -> bool {
        loop {
            match self.poll_data(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(Ok(_))) => {}
                end => return end.is_pending(),
            }
        }
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        if self.window.has_grants() {
            self.splitter.borrow_mut().window_updates.withdraw(self.stream.stream_id().as_u32());
        }

        // The request was rejected before its body had arrived. Java's HTTP client does not read an
        // error response before it has sent its whole body. So delay the stream's reset, and grant
        // enough flow-control window for the client to finish.
        if let Some(lingering) = self.lingering.take()
            && self.discard_received()
            && lingering.add(&mut self.stream)
        {
            self.queue_window_update(MAX_GRANT_BYTES);
        }
    }
}

impl RequestBody for StreamBody {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, AbortReason>>> {
        let Some(data) = ready!(self.stream.poll_data(cx)?) else { return Poll::Ready(None) };

        // Give these bytes back to the connection-level flow-control window at once. Otherwise
        // requests that wait for memory would use it up and block all others, including lease
        // renewals. The stream's own window is not affected: `window_updates.rs` drops the
        // stream-level WINDOW_UPDATE frames of `h2`, and `release` sends them instead.
        self.stream.flow_control().release_capacity(data.len())?;
        Poll::Ready(Some(Ok(data)))
    }

    fn is_end(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn release(&mut self, bytes: usize, ahead_bytes: usize) {
        if let Some(grant_bytes) = self.window.release(bytes, ahead_bytes)
            && !self.is_end()
        {
            self.queue_window_update(grant_bytes);
        }
    }
}

impl StreamResponder {
    pub(super) fn new(
        head: SendResponse<Bytes>,
        omits_body: bool,
        splitter: Rc<RefCell<FrameSplitter>>,
    ) -> StreamResponder {
        StreamResponder { head, body: None, omits_body, splitter, messages: None }
    }

    fn body(&mut self) -> &mut SendStream<Bytes> {
        self.body.as_mut().expect("the head comes first")
    }
}

impl HttpResponder for StreamResponder {
    type Body = StreamBody;

    fn frame_each_message(&mut self) {
        let stream = self.head.stream_id().as_u32();
        self.messages = Some(Box::new(MessageSender::new(Rc::clone(&self.splitter), stream)));
    }

    fn begin(&mut self, head: Response<()>, body: BodyPresence) -> Result<(), AbortReason> {
        self.body = Some(self.head.send_response(head, body == BodyPresence::Absent)?);
        Ok(())
    }

    fn has_window_for(&mut self, bytes: usize) -> bool {
        self.body().reserve_capacity(bytes);
        self.body().capacity() >= bytes
    }

    fn poll_send(
        &mut self,
        chunk: &mut Bytes,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>> {
        let body = self.body.as_mut().expect("the head comes first");
        if let Some(messages) = &mut self.messages {
            return messages.poll_send(body, chunk, cx);
        }

        let capacity_bytes = ready!(poll_capacity(body, chunk.len(), cx))?;
        Poll::Ready(Ok(body.send_data(chunk.split_to(capacity_bytes), false)?))
    }

    fn end(mut self, last: Bytes, trailers: Option<HeaderMap>) -> Result<(), AbortReason> {
        let last = if self.omits_body { Bytes::new() } else { last };
        if !last.is_empty() || trailers.is_none() {
            self.body().send_data(last, trailers.is_none())?;
        }
        Ok(trailers.map_or(Ok(()), |trailers| self.body().send_trailers(trailers))?)
    }

    fn abort(mut self) {
        self.head.send_reset(Reason::INTERNAL_ERROR);
    }

    fn is_cancelled(&mut self, cx: &mut Context<'_>) -> bool {
        match &mut self.body {
            Some(body) => body.poll_reset(cx).is_ready(),
            None => self.head.poll_reset(cx).is_ready(),
        }
    }
}
