//! Passes an HTTP/2 stream that is not gRPC to the gateway. With TLS, curl and Go choose HTTP/2.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{Method, Response};

use crate::rpc::http::{Gateway, Sink, Source};
use crate::rpc::port::Backend;
use crate::service::Error;

struct RequestBody {
    stream: RecvStream,
    len_bytes: Option<u64>,
}

struct Responder {
    respond: RefCell<SendResponse<Bytes>>,
    /// `None` before the head.
    body: RefCell<Option<SendStream<Bytes>>>,
    has_body: bool,
}

#[cold]
pub(super) fn hand_over<B: Backend>(
    gateway: &Rc<Gateway<B>>,
    head: &Parts,
    stream: RecvStream,
    respond: SendResponse<Bytes>,
) {
    // `h2` resets a stream whose body has another length.
    let stated = head.headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let len_bytes = if stream.is_end_stream() { Some(0) } else { stated };
    let has_body = head.method != Method::HEAD;
    let sink = Responder { respond: respond.into(), body: None.into(), has_body };
    gateway.open(head, Box::new(RequestBody { stream, len_bytes }), Rc::new(sink));
}

impl Source for RequestBody {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        let data = ready!(self.stream.poll_data(cx));
        let release =
            |data: Bytes| self.stream.flow_control().release_capacity(data.len()).map(|()| data);
        Poll::Ready(data.map(|data| data.and_then(release)))
            .map_err(|error| Error::MalformedMessage(error.to_string()))
    }

    fn len_bytes(&self) -> Option<u64> {
        self.len_bytes
    }
}

impl Sink for Responder {
    fn begin(&self, head: Response<()>) {
        self.body.replace(self.respond.borrow_mut().send_response(head, !self.has_body).ok());
    }

    fn send(&self, chunk: Bytes, is_last: bool) {
        if let Some(body) = self.body.borrow_mut().as_mut().filter(|_| self.has_body) {
            // `poll_cancelled` reports a client that is gone.
            let _ = body.send_data(chunk, is_last);
        }
    }

    fn abort(&self) {
        self.respond.borrow_mut().send_reset(Reason::INTERNAL_ERROR);
    }

    fn poll_cancelled(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.body.borrow_mut().as_mut() {
            Some(body) => body.poll_reset(cx).map(drop),
            None => self.respond.borrow_mut().poll_reset(cx).map(drop),
        }
    }
}
