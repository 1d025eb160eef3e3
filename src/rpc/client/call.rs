//! The state of one open call in each of its stages: receiving the request, waiting for the service, and sending the response. `calls.rs` moves calls between the stages.

use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use super::body::Body;
use super::codec::Codec;
use super::exchange::Responder;
use super::port::Remote;
use super::route::CallOptions;
use super::streaming::Streaming;
use crate::service::{CallId, Head, Page, Source};

/// The state that an open call has in every stage.
pub(super) struct Call {
    /// The number that identifies the call within its connection.
    pub(super) token: u64,
    pub(super) options: CallOptions,
    pub(super) source: Arc<Source>,
    pub(super) began: Instant,
    pub(super) deadline: Option<Instant>,
    /// The id by which the service refers to the call. `None` until the request is passed to the service.
    pub(super) id: Option<CallId>,
    /// If the call serves a health page: the page, while the service runs one of its checks.
    pub(super) page: Option<Box<Page>>,
}

impl Call {
    /// Builds the description of the caller and the call's options for the service, after a request of `request_bytes` has been read.
    pub(super) fn head(&self, remote: &Remote, request_bytes: usize, now: Instant) -> Head {
        let ms = |from: Instant, to: Instant| {
            if from == to { 0 } else { (to - from).as_millis() as u64 }
        };
        Head {
            client: remote.origin,
            access: remote.access,
            credential: self.options.credential.clone(),
            timeout_ms: self.deadline.map(|deadline| ms(now, deadline)),
            requires_leader: self.options.requires_leader,
            copies_values: self.options.codec == Codec::Json,
            is_pipelined: self.options.is_pipelined,
            backup_format: self.options.backup_format,
            source: Some(Arc::clone(&self.source)),
            request_bytes: request_bytes as u32,
            // For a health page, the time since the start was spent on earlier checks, not on receiving a request.
            request_ms: if self.page.is_some() { 0 } else { ms(self.began, now) as u32 },
        }
    }
}

/// A call whose request is incomplete, or waits for admission.
pub(super) struct Receiving<R: Responder> {
    pub(super) call: Call,
    pub(super) body: Body<R::Body>,
    pub(super) responder: R,
}

/// A call that waits for the first output of the service.
pub(super) struct Waiting<R> {
    pub(super) call: Call,
    pub(super) responder: R,
}

/// A call whose response cannot be sent at once: a stream, a large message, or a response to a slow client.
pub(super) struct Sending<R: Responder> {
    pub(super) call: Call,
    pub(super) streaming: Streaming<R>,
    /// Marks this call as ready to make progress, and wakes the connection.
    pub(super) waker: Waker,
}

impl<R: Responder> Sending<R> {
    /// Returns the reader of the client's messages. Panics unless the call is a bidirectional stream.
    pub(super) fn requests(&mut self) -> &mut Body<R::Body> {
        self.streaming.requests.as_mut().expect("it is a two-way stream")
    }
}
