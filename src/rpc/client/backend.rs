//! Connects client connections to the service: passes the inputs of calls to the service, and routes its outputs back to the right connection.
//!
//! ```text
//!   connection ── ServiceBackend::send(CallId, CallInput) ──> service, on this executor or another one
//!       ^                                                                 |
//!       +── OutputInbox <── OutputRouter::deliver(CallId, CallOutput) ────+
//! ```
//!
//! Outputs that arrive before the connection's task runs again wake it only once, and are sent to the client together.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use crate::service::{CallId, Envelope, Input, Output, Permit};

/// The interface through which the connections of one executor reach the service.
pub trait Backend: 'static {
    /// Passes an input of a call to the service. Never blocks. The service may deliver outputs before this function returns, or later.
    fn send(&self, call: CallId, input: Input);

    /// Returns the router of this executor.
    fn router(&self) -> &Router;

    /// Closes a call, so that its remaining outputs are discarded. If the service has not ended the call yet, sends it [`Input::Close`] if the client got the last response, and [`Input::Cancel`] otherwise.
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

        // The call is closed, but the service still expects an input: the first `Close` may have overtaken a call that was forwarded by way of a shard. So send another `Close`.
        //
        // Sending it can re-enter this function for thousands of similar outputs. Only the outermost invocation sends, so that the recursion cannot overflow the stack.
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

/// Maps each call of one executor to its connection, until the service has ended the call.
pub struct Router {
    executor: u16,
    /// The generation of the next call. It distinguishes calls that reuse a slot of `routes`.
    generation: Cell<u32>,
    routes: RefCell<slab::Slab<Destination>>,
    /// The closed calls that need another [`Input::Close`].
    to_close: RefCell<Vec<CallId>>,
    /// True while an invocation of [`Backend::deliver`] is sending `to_close`. Nested invocations then only add to that list.
    is_closing: Cell<bool>,
}

/// The destination of one call's outputs, and the resources that the call holds until the service ends it.
struct Destination {
    generation: u32,
    inbox: Rc<Inbox>,
    /// The number that identifies the call within its connection, or `None` once the call is closed.
    token: Option<u64>,
    /// The budget for the request's memory. It is held here because the service keeps the request even after the client has disconnected.
    _request_bytes: Option<Permit>,
    /// The last reference to the request. The connection's executor thus frees the request, and the service spends no time on that.
    _envelope: Option<Arc<Envelope>>,
}

/// The outputs of the service that one connection has not processed yet. There are at most three per call.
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

    /// Registers a call, so that its outputs go to `inbox` under `token`. Returns the id by which the service refers to the call.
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

    /// Discards all future outputs of a call. Returns true if the call was still open, in which case the caller must notify the service.
    pub(super) fn close(&self, call: CallId) -> bool {
        let mut routes = self.routes.borrow_mut();
        let route =
            routes.get_mut(call.slot as usize).filter(|it| it.generation == call.generation);
        route.is_some_and(|route| route.token.take().is_some())
    }

    /// Queues an output in the inbox of its call, or discards it if the call is closed. Returns false if the call is closed and the output does not end it: the service then waits for an input that the connection will not send.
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
        // Each route holds one reference to the inbox, and the connection holds one more.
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

    /// A backend that delivers all queued outputs after each input, as the real drivers do.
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
