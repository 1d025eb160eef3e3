//! The interface to the service: passes inputs to it, and routes its outputs to their connections.
//!
//! ```text
//!   connection ── Backend::send(CallId, Input) ──> service, on this executor or another one
//!       ^                                             |
//!       +── Inbox <── Router::deliver(CallId, Output) +
//! ```
//!
//! All outputs that arrive before a connection's task runs again wake it once, and are sent together.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use crate::service::{CallId, Envelope, Input, Output, Permit};

/// The service, as the connections of one executor reach it.
pub trait Backend: 'static {
    /// Passes an event of a call on. Never blocks. Outputs come during this call or later.
    fn send(&self, call: CallId, input: Input);

    /// Returns the router of this executor.
    fn router(&self) -> &Router;

    /// Drops the further outputs of a call, and tells the service if that still has it.
    fn close(&self, call: Option<CallId>, is_sent: bool) {
        if let Some(id) = call.filter(|id| self.router().close(*id)) {
            self.send(id, if is_sent { Input::Close } else { Input::Cancel });
        }
    }

    /// Delivers an output of the service to its connection.
    fn deliver(&self, call: CallId, output: Output) {
        if !self.router().deliver(call, output) {
            // The first `Close` may have overtaken a call that came by way of a shard.
            self.send(call, Input::Close);
        }
    }
}

/// The calls of one executor that the service has not ended.
pub struct Router {
    executor: u16,
    generation: Cell<u32>,
    routes: RefCell<slab::Slab<Destination>>,
}

struct Destination {
    generation: u32,
    inbox: Rc<Inbox>,
    /// The number of the call in its connection, or `None` once the call is closed.
    token: Option<u64>,
    /// The memory of the request, which the service keeps even if its client is gone.
    _request_bytes: Option<Permit>,
    /// The last reference, so that the service spends no time on freeing the request.
    _envelope: Option<Arc<Envelope>>,
}

/// The outputs that wait for the next turn of one connection: at most three for each call.
pub(super) struct Inbox {
    waker: Waker,
    outputs: RefCell<VecDeque<(u64, Output)>>,
}

impl Router {
    /// Creates the router of an executor.
    #[must_use]
    pub fn new(executor: usize) -> Router {
        let executor = u16::try_from(executor).expect("the settings allow few executors");
        Router { executor, generation: Cell::new(0), routes: RefCell::default() }
    }

    pub(super) fn open(
        &self,
        inbox: &Rc<Inbox>,
        token: u64,
        envelope: Option<Arc<Envelope>>,
        request: Option<Permit>,
    ) -> CallId {
        let generation = self.generation.replace(self.generation.get().wrapping_add(1));
        let (inbox, token) = (Rc::clone(inbox), Some(token));
        let route =
            Destination { generation, inbox, token, _request_bytes: request, _envelope: envelope };
        let slot = self.routes.borrow_mut().insert(route) as u32;
        CallId { executor: self.executor, slot, generation }
    }

    /// Drops the further outputs of a call. Returns whether the service must be told.
    pub(super) fn close(&self, call: CallId) -> bool {
        let mut routes = self.routes.borrow_mut();
        let route =
            routes.get_mut(call.slot as usize).filter(|it| it.generation == call.generation);
        route.is_some_and(|route| route.token.take().is_some())
    }

    /// Returns false if the output expects an input, and the call is closed.
    fn deliver(&self, call: CallId, output: Output) -> bool {
        let mut routes = self.routes.borrow_mut();
        let Destination { generation, inbox, token, .. } = &routes[call.slot as usize];
        assert_eq!(*generation, call.generation, "a call ends once");
        let (is_open, is_end) = (token.is_some(), matches!(output, Output::End(_)));
        if let Some(token) = token {
            inbox.push(*token, output);
        }
        if is_end {
            routes.remove(call.slot as usize);
        }
        is_open || is_end
    }
}

impl Inbox {
    pub(super) fn new(waker: Waker) -> Rc<Inbox> {
        Rc::new(Inbox { waker, outputs: RefCell::default() })
    }

    /// Returns the number of calls that the service has not ended, including closed ones.
    pub(super) fn expected(self: &Rc<Self>) -> usize {
        // Each route holds the inbox, and so does the connection.
        Rc::strong_count(self) - 1
    }

    /// Takes the oldest output, with the token of its call.
    pub(super) fn pop(&self) -> Option<(u64, Output)> {
        self.outputs.borrow_mut().pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.outputs.borrow().is_empty()
    }

    fn push(&self, token: u64, output: Output) {
        if self.is_empty() {
            self.waker.wake_by_ref();
        }
        self.outputs.borrow_mut().push_back((token, output));
    }
}
