//! One stream of HTTP/2, as a request and its response.
//!
//! An error of `h2` always means here that the client cancelled the call or disconnected. It ends
//! this stream and nothing else.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Response};

use super::linger::Lingering;
use super::messages::{MessageSender, Splitter, poll_capacity};
use super::windows::StreamBacklog;
use crate::rpc::client::exchange::{Abort, RequestBody, Responder};

pub(in crate::rpc::client) struct StreamBody {
    pub(super) stream: RecvStream,
    pub(super) backlog: StreamBacklog,
    /// Takes the stream if the body is dropped before its end.
    pub(super) lingering: Option<Rc<Lingering>>,
}

pub(in crate::rpc::client) struct StreamResponder {
    head: SendResponse<Bytes>,
    /// `None` before the head.
    body: Option<SendStream<Bytes>>,
    /// The request was `HEAD`.
    omits_body: bool,
    splitter: Rc<RefCell<Splitter>>,
    /// `Some` if each message gets its own frame.
    messages: Option<Box<MessageSender>>,
}

impl From<h2::Error> for Abort {
    fn from(_: h2::Error) -> Abort {
        Abort::Gone
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        if let Some(lingering) = &self.lingering {
            lingering.add(&mut self.stream);
        }
    }
}

impl RequestBody for StreamBody {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Abort>>> {
        self.stream.poll_data(cx).map_err(Abort::from)
    }

    fn is_end(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn release(&mut self, bytes: usize) -> Result<(), Abort> {
        Ok(self.stream.flow_control().release_capacity(bytes)?)
    }

    fn pause(&mut self, withheld_bytes: usize, admitted_bytes: usize) -> usize {
        self.backlog.set(withheld_bytes, admitted_bytes)
    }
}

impl StreamResponder {
    pub(super) fn new(
        head: SendResponse<Bytes>,
        omits_body: bool,
        splitter: Rc<RefCell<Splitter>>,
    ) -> StreamResponder {
        StreamResponder { head, body: None, omits_body, splitter, messages: None }
    }

    fn body(&mut self) -> &mut SendStream<Bytes> {
        self.body.as_mut().expect("the head comes first")
    }
}

impl Responder for StreamResponder {
    type Body = StreamBody;

    fn frame_each_message(&mut self) {
        let stream = self.head.stream_id().as_u32();
        self.messages = Some(Box::new(MessageSender::new(Rc::clone(&self.splitter), stream)));
    }

    fn begin(&mut self, head: Response<()>, is_end: bool) -> Result<(), Abort> {
        self.body = Some(self.head.send_response(head, is_end)?);
        Ok(())
    }

    fn admits(&mut self, bytes: usize) -> bool {
        self.body().reserve_capacity(bytes);
        self.body().capacity() >= bytes
    }

    fn poll_send(&mut self, chunk: &mut Bytes, cx: &mut Context<'_>) -> Poll<Result<(), Abort>> {
        let body = self.body.as_mut().expect("the head comes first");
        if let Some(messages) = &mut self.messages {
            return messages.poll_send(body, chunk, cx);
        }

        let room_bytes = ready!(poll_capacity(body, chunk.len(), cx))?;
        Poll::Ready(Ok(body.send_data(chunk.split_to(room_bytes), false)?))
    }

    fn end(mut self, last: Bytes, trailers: Option<HeaderMap>) -> Result<(), Abort> {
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
