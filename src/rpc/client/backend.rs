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
        let router = self.router();
        if router.deliver(call, output) {
            return;
        }

        // The first `Close` may have overtaken a call that came by way of a shard. Sending another one may
        // deliver thousands of such outputs, so only the outermost call of this function sends any.
        router.to_close.borrow_mut().push(call);
        if !router.is_closing.replace(true) {
            let next = || router.to_close.borrow_mut().pop();
            while let Some(call) = next() {
                self.send(call, Input::Close);
            }
            router.is_closing.set(false);
        }
    }
}

/// The calls of one executor that the service has not ended.
pub struct Router {
    executor: u16,
    generation: Cell<u32>,
    routes: RefCell<slab::Slab<Destination>>,
    /// The closed calls that need another [`Input::Close`].
    to_close: RefCell<Vec<CallId>>,
    is_closing: Cell<bool>,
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
        Router {
            executor,
            generation: Cell::new(0),
            routes: RefCell::default(),
            to_close: RefCell::default(),
            is_closing: Cell::new(false),
        }
    }

    pub(super) fn open(
        &self,
        inbox: &Rc<Inbox>,
        token: u64,
        envelope: Option<Arc<Envelope>>,
        request: Option<Permit>,
    ) -> CallId {
        let generation = self.generation.replace(self.generation.get().wrapping_add(1));
        let inbox = Rc::clone(inbox);
        let token = Some(token);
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
        let is_open = token.is_some();
        let is_end = matches!(output, Output::End(_));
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Executes all queued outputs after each input, as the drivers do.
    struct Queued(Router, RefCell<VecDeque<(CallId, Output)>>);

    impl Backend for Queued {
        fn send(&self, call: CallId, _: Input) {
            self.1.borrow_mut().push_back((call, Output::End(Ok(None))));
            let next = || self.1.borrow_mut().pop_front();
            while let Some((call, output)) = next() {
                self.deliver(call, output);
            }
        }

        fn router(&self) -> &Router {
            &self.0
        }
    }

    #[test]
    fn outputs_for_many_closed_calls_end_them_without_exhausting_the_stack() {
        let backend = Queued(Router::new(1), RefCell::default());
        let inbox = Inbox::new(Waker::noop().clone());
        let open = || backend.0.open(&inbox, 0, None, None);
        for call in (0..100_000).map(|_| open()) {
            backend.0.close(call);
            backend.1.borrow_mut().push_back((call, Output::Receive));
        }

        backend.close(Some(open()), false);
        assert_eq!(inbox.expected(), 0);
    }
}
