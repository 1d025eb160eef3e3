//! Sends a response no faster than its client reads.
//!
//! Both HTTP libraries drop a buffer once they have written it to the connection. The writer waits
//! for that, and charges the buffer to the client until then.

use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Response, StatusCode};
use tokio::sync::oneshot;

use crate::runtime::wait::within;
use crate::service::{Api, Code, Error, Limits, Permit};

pub(super) const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// The longest message of an error, which may quote the request.
const MAX_ERROR_BYTES: usize = 1 << 10;
/// The bytes that a client must read within [`Limits::max_unread_ms`].
const MIN_READ_BYTES: usize = 64 << 10;

/// A response in either version of HTTP. Its methods do nothing once the client is gone.
pub(crate) trait Sink {
    /// Queues the head.
    fn begin(&self, head: Response<()>);

    /// Queues a chunk of the body.
    fn send(&self, chunk: Bytes, is_last: bool);

    /// Drops the queued chunks, and shows the client that the response is incomplete.
    fn abort(&self);

    /// Ready when the client has cancelled this request. Its connection may stay open.
    fn poll_cancelled(&self, cx: &mut Context<'_>) -> Poll<()>;
}

/// A small, complete response.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) content_type: &'static str,
    pub(super) body: String,
}

/// A part of a response body.
#[derive(Default)]
pub(super) struct Text {
    pub(super) json: String,
    /// The offsets at which messages end. Some clients expect one message in each chunk.
    pub(super) ends: Vec<usize>,
}

pub(super) struct Writer {
    sink: Rc<dyn Sink>,
    state: State,
    /// Covers the queued bytes.
    unsent: Permit,
    /// Completes when the last of them are written.
    written: Option<oneshot::Receiver<()>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    BeforeHead,
    InMessage,
    BetweenMessages,
    Ended,
}

/// A buffer that reports when it is dropped.
struct Tracked {
    text: String,
    _written: oneshot::Sender<()>,
}

impl Reply {
    pub(super) fn text(status: StatusCode, body: &str) -> Reply {
        Reply { status, content_type: TEXT, body: body.to_owned() }
    }

    pub(super) fn error(code: Code, message: &str) -> Reply {
        let message = &message[..message.floor_char_boundary(MAX_ERROR_BYTES)];
        Reply {
            status: StatusCode::from_u16(code.http_status()).expect("it has three digits"),
            content_type: JSON,
            body: serde_json::json!({ "code": code as u8, "message": message }).to_string(),
        }
    }
}

impl From<&Error> for Reply {
    fn from(error: &Error) -> Reply {
        let status = error.status(Api::Etcd);
        Reply::error(status.code, &status.message)
    }
}

impl Writer {
    pub(super) fn new(sink: Rc<dyn Sink>, unsent: Permit) -> Writer {
        Writer { sink, state: State::BeforeHead, unsent, written: None }
    }

    /// Queues a whole response.
    pub(super) fn reply(&mut self, Reply { status, content_type, body }: Reply) {
        self.begin(status, content_type, Some(body.len()));
        self.write(Text { json: body, ends: Vec::new() }, true);
    }

    /// Queues the head, unless that is done. Without `len_bytes`, HTTP/1.1 sends the body in chunks.
    pub(super) fn begin(
        &mut self,
        status: StatusCode,
        content_type: &'static str,
        len_bytes: Option<usize>,
    ) {
        if self.state != State::BeforeHead {
            return;
        }
        let mut head = Response::new(());
        *head.status_mut() = status;
        let headers = head.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.extend(len_bytes.map(|len| (CONTENT_LENGTH, HeaderValue::from(len))));
        if status == StatusCode::METHOD_NOT_ALLOWED {
            headers.insert(ALLOW, HeaderValue::from_static("GET"));
        }
        self.sink.begin(head);
        self.state = State::BetweenMessages;
    }

    /// Queues a part of the body.
    pub(super) fn write(&mut self, Text { json, ends }: Text, is_last: bool) {
        let len = json.len();
        self.state = match ends.last() {
            _ if is_last => State::Ended,
            _ if len == 0 => return,
            Some(end) if *end == len => State::BetweenMessages,
            _ => State::InMessage,
        };
        self.unsent.charge(self.unsent.amount() + len);
        let (sender, written) = oneshot::channel();
        self.written = Some(written);
        let bytes = Bytes::from_owner(Tracked { text: json, _written: sender });
        let mut start = 0;
        for end in ends.into_iter().filter(|end| *end < len).chain([len]) {
            self.sink.send(bytes.slice(start..end), is_last && end == len);
            start = end;
        }
    }

    /// Ends the response with an error. In a stream, that is its last message.
    pub(super) fn fail(&mut self, error: &Error, is_stream: bool) {
        let reply = Reply::from(error);
        match self.state {
            State::BeforeHead | State::BetweenMessages if is_stream => {
                self.begin(reply.status, JSON, None);
                let json = format!("{{\"error\":{}}}\n", reply.body);
                self.write(Text { json, ends: Vec::new() }, true);
            }
            State::BeforeHead => self.reply(reply),
            _ => self.abort(),
        }
    }

    /// Waits until the queued bytes are written. Aborts the response if that takes too long.
    pub(super) async fn flush(&mut self, limits: &Limits) -> Result<(), Error> {
        let Some(written) = self.written.take() else { return Ok(()) };
        let periods = 1 + (self.unsent.amount() / MIN_READ_BYTES) as u64;
        let limit_ms = limits.max_unread_stream_ms.min(limits.max_unread_ms * periods);
        if within(Duration::from_millis(limit_ms), written).await.is_none() {
            self.abort();
            return Err(Error::Unread);
        }
        self.unsent.charge(0);
        Ok(())
    }

    fn abort(&mut self) {
        self.sink.abort();
        (self.state, self.written) = (State::Ended, None);
    }
}

impl AsRef<[u8]> for Tracked {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}
