//! Connects client connections to the service: passes the inputs of calls to the service, and
//! routes its outputs back to the right connection.
//!
//! The service is the layer that executes API calls. An input is a request or a notice such as a
//! cancellation; an output is a response or the end of the call. An executor is a thread that runs
//! connections.
//!
//! ```text
//!   connection ── ServiceBackend::send(CallId, CallInput) ──> service, on this executor or another one
//!       ^                                                                 |
//!       +── OutputInbox <── OutputRouter::deliver(CallId, CallOutput) ────+
//! ```
//!
//! Outputs that arrive before the connection's task runs again wake it only once, and are sent to
//! the client together.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use crate::service::{BudgetPermit, CallEnvelope, CallId, CallInput, CallOutput};

/// Says whether the client got the last response of a call that is being closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastResponse {
    /// The call's last response was sent to the client, so the call has ended normally.
    Sent,
    /// The call failed or was cancelled before its last response was sent.
    NotSent,
}

/// The interface through which the connections of one executor reach the service.
pub trait ServiceBackend: 'static {
    /// Passes an input of a call to the service. Never blocks. The service may deliver outputs
    /// before this function returns, or later.
    fn send(&self, call: CallId, input: CallInput);

    /// Returns this thread's table of open calls, which routes each response to the connection that
    /// made the call.
    fn router(&self) -> &OutputRouter;

    /// Detaches a call from its connection, so that further responses to it are discarded. If the
    /// service (the layer that executes calls) has not ended the call yet, tells it to: with
    /// [`CallInput::Close`] if the client got the last response, and with [`CallInput::Cancel`]
    /// otherwise.
    fn close(&self, call: Option<CallId>, last_response: LastResponse) {
        if let Some(id) = call.filter(|id| self.router().close(*id)) {
            let input = match last_response {
                LastResponse::Sent => CallInput::Close,
                LastResponse::NotSent => CallInput::Cancel,
            };
            self.send(id, input);
        }
    }

    /// Passes `output`, such as a response or the end of the call, to the connection that made
    /// `call`. Discards it if the connection has already closed the call.
    fn deliver(&self, call: CallId, output: CallOutput) {
        let router = self.router();
        if router.deliver(call, output) {
            return;
        }

        // The connection has closed this call, but the service, which executes it, still keeps it
        // open. That happens if the request took a detour through the thread that owns its key, so
        // that the `Close` reached the service first. Send another `Close`, or the call would never
        // end.
        //
        // Sending it can re-enter this function for thousands of other closed calls. Only the
        // outermost invocation sends, so that the recursion cannot overflow the stack.
        router.pending_closes.borrow_mut().push(call);
        if !router.is_sending_closes.replace(true) {
            let next = || router.pending_closes.borrow_mut().pop();
            while let Some(call) = next() {
                self.send(call, CallInput::Close);
            }
            router.is_sending_closes.set(false);
        }
    }
}

/// Maps each call of one executor to its connection, until the service has ended the call.
pub struct OutputRouter {
    executor: u16,
    /// A counter that gives each new call a different number, which becomes part of its id. Slots
    /// of `routes` are reused, so without it the id of an ended call could refer to a later one.
    next_generation: Cell<u32>,
    routes: RefCell<slab::Slab<OutputRoute>>,
    /// The closed calls that need another [`CallInput::Close`].
    pending_closes: RefCell<Vec<CallId>>,
    /// True while an invocation of [`ServiceBackend::deliver`] is sending `pending_closes`. Nested
    /// invocations then only add to that list.
    is_sending_closes: Cell<bool>,
}

/// The destination of one call's outputs, and the resources that the call holds until the service
/// ends it.
struct OutputRoute {
    generation: u32,
    inbox: Rc<OutputInbox>,
    /// The number that identifies the call within its connection, or `None` once the call is
    /// closed.
    token: Option<u64>,
    /// The budget for the request's memory. It is held here because the service keeps the request
    /// even after the client has disconnected.
    _request_bytes: Option<BudgetPermit>,
    /// Keeps the request alive until the call ends. The request is then freed on the connection's
    /// thread, which saves that work on the thread that executes calls.
    _envelope: Option<Arc<CallEnvelope>>,
}

/// The queue in which responses and other results of calls wait until their connection's task runs.
/// It holds at most three items per call.
pub(super) struct OutputInbox {
    waker: Waker,
    /// Each output, with the number that identifies its call within the connection.
    outputs: RefCell<VecDeque<(u64, CallOutput)>>,
}

impl OutputRouter {
    /// Creates the router of an executor.
    #[must_use]
    pub fn new(executor: usize) -> OutputRouter {
        let executor = u16::try_from(executor).expect("the settings allow few executors");
        OutputRouter {
            executor,
            next_generation: Cell::new(0),
            routes: RefCell::default(),
            pending_closes: RefCell::default(),
            is_sending_closes: Cell::new(false),
        }
    }

    /// Registers a call, so that its outputs go to `inbox` under `token`. Returns the id by which
    /// the service refers to the call.
    pub(super) fn open(
        &self,
        inbox: &Rc<OutputInbox>,
        token: u64,
        envelope: Option<Arc<CallEnvelope>>,
        request_permit: Option<BudgetPermit>,
    ) -> CallId {
        let generation = self.next_generation.replace(self.next_generation.get().wrapping_add(1));
        let inbox = Rc::clone(inbox);
        let token = Some(token);
        let route = OutputRoute {
            generation,
            inbox,
            token,
            _request_bytes: request_permit,
            _envelope: envelope,
        };
        let slot = self.routes.borrow_mut().insert(route) as u32;
        CallId { executor: self.executor, slot, generation }
    }

    /// Discards all future outputs of a call. Returns true if the call was still open, in which
    /// case the caller must notify the service.
    pub(super) fn close(&self, call: CallId) -> bool {
        let mut routes = self.routes.borrow_mut();
        let route =
            routes.get_mut(call.slot as usize).filter(|entry| entry.generation == call.generation);
        route.is_some_and(|route| route.token.take().is_some())
    }

    /// Queues `output`, such as a response, for the connection that made `call`, or discards it if
    /// the connection has closed the call. Returns false if it discarded an output that is not the
    /// call's last. The caller must then send `Close`, or the service would keep the call open
    /// forever.
    fn deliver(&self, call: CallId, output: CallOutput) -> bool {
        let mut routes = self.routes.borrow_mut();
        let OutputRoute { generation, inbox, token, .. } = &routes[call.slot as usize];
        assert_eq!(*generation, call.generation, "a call ends once");

        let is_open = token.is_some();
        let is_end = matches!(output, CallOutput::End(_));
        if let Some(token) = token {
            inbox.push(*token, output);
        }
        if is_end {
            routes.remove(call.slot as usize);
        }
        is_open || is_end
    }
}

impl OutputInbox {
    pub(super) fn new(waker: Waker) -> Rc<OutputInbox> {
        Rc::new(OutputInbox { waker, outputs: RefCell::default() })
    }

    /// Returns the number of calls that the service has not ended, including closed ones.
    pub(super) fn outstanding_calls(self: &Rc<Self>) -> usize {
        // Each unfinished call holds one `Rc` of this inbox in its `OutputRoute`. Subtract the one
        // that the connection itself holds.
        Rc::strong_count(self) - 1
    }

    /// Takes the oldest output, with the token of its call.
    pub(super) fn pop(&self) -> Option<(u64, CallOutput)> {
        self.outputs.borrow_mut().pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.outputs.borrow().is_empty()
    }

    fn push(&self, token: u64, output: CallOutput) {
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
    struct Queued(OutputRouter, RefCell<VecDeque<(CallId, CallOutput)>>);

    impl ServiceBackend for Queued {
        fn send(&self, call: CallId, _: CallInput) {
            self.1.borrow_mut().push_back((call, CallOutput::End(Ok(None))));
            let next = || self.1.borrow_mut().pop_front();
            while let Some((call, output)) = next() {
                self.deliver(call, output);
            }
        }

        fn router(&self) -> &OutputRouter {
            &self.0
        }
    }

    #[test]
    fn outputs_for_many_closed_calls_end_them_without_exhausting_the_stack() {
        let backend = Queued(OutputRouter::new(1), RefCell::default());
        let inbox = OutputInbox::new(Waker::noop().clone());
        let open = || backend.0.open(&inbox, 0, None, None);
        for call in (0..100_000).map(|_| open()) {
            backend.0.close(call);
            backend.1.borrow_mut().push_back((call, CallOutput::Receive));
        }

        backend.close(Some(open()), LastResponse::NotSent);
        assert_eq!(inbox.outstanding_calls(), 0);
    }
}
