//! The state of one open call, in each of its stages. `calls.rs` moves it between them.

use std::task::Waker;
use std::time::Instant;

use super::body::Body;
use super::exchange::Responder;
use super::route::CallOptions;
use super::streaming::Streaming;
use crate::service::{CallId, Page};

/// The state common to all open calls.
pub(super) struct Call {
    pub(super) token: u64,
    pub(super) options: CallOptions,
    pub(super) began: Instant,
    pub(super) deadline: Option<Instant>,
    /// `None` until the service has the request.
    pub(super) id: Option<CallId>,
    /// The health page whose check the service has.
    pub(super) page: Option<Box<Page>>,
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
