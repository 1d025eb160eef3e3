//! The state of one open call, in each of its stages. `calls.rs` moves it between them.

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

/// The state common to all open calls.
pub(super) struct Call {
    pub(super) token: u64,
    pub(super) options: CallOptions,
    pub(super) source: Arc<Source>,
    pub(super) began: Instant,
    pub(super) deadline: Option<Instant>,
    /// `None` until the service has the request.
    pub(super) id: Option<CallId>,
    /// The health page whose check the service has.
    pub(super) page: Option<Box<Page>>,
}

impl Call {
    /// Returns the head for the service, once a request of this size is read.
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
            // A page has waited for its earlier checks.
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

/// A call whose response takes several turns.
pub(super) struct Sending<R: Responder> {
    pub(super) call: Call,
    pub(super) streaming: Streaming<R>,
    pub(super) waker: Waker,
}

impl<R: Responder> Sending<R> {
    pub(super) fn requests(&mut self) -> &mut Body<R::Body> {
        self.streaming.requests.as_mut().expect("it is a two-way stream")
    }
}
