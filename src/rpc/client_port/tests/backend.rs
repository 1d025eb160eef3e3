//! The backend for tests: a real service with one member. Special keys let a test delay or replace
//! its responses.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use super::super::{OutputRouter, ServiceBackend};
use crate::proto::api::{GetRequest, SetRequest};
use crate::proto::mvccpb::KeyValue;
use crate::runtime::{self, AsyncTimer};
use crate::service::testing::SoloCluster;
use crate::service::{
    CallId, CallInput, CallOutput, ClientLimits, Error, GetResponses, Request, Response,
};
use crate::store::Version;

/// Requests for this key are held back until a request for the key [`RELEASE`] arrives.
pub(super) const HELD: &str = "held";
/// A request for this key passes all held requests to the service.
pub(super) const RELEASE: &str = "release";
/// Setting this key makes the service drain.
pub(super) const DRAIN: &str = "drain";
/// While this key has a value, a `List` call never ends, and repeats that value in every chunk.
pub(super) const ENDLESS: &str = "endless";
/// While this key has a value, an endless `List` call fails after its first chunk, and a watch is
/// rejected.
pub(super) const BROKEN: &str = "broken";

/// Reading one of these keys returns a counter of the test backend, as decimal text.
pub(super) const HELD_CALLS: &str = "counter/held";
pub(super) const CHUNKS_SENT: &str = "counter/chunks";
pub(super) const CLOSED_CALLS: &str = "counter/closed";

pub(super) struct TestBackend {
    solo: RefCell<SoloCluster>,
    router: OutputRouter,
    held: RefCell<Vec<(CallId, CallInput)>>,
    endless_lists: RefCell<BTreeSet<CallId>>,
    chunks_sent: Cell<usize>,
    closed_calls: Cell<usize>,
}

impl ServiceBackend for TestBackend {
    fn send(&self, call: CallId, input: CallInput) {
        self.closed_calls.update(|count| {
            count + usize::from(matches!(input, CallInput::Close | CallInput::Cancel))
        });
        let request =
            if let CallInput::Open(envelope) = &input { Some(&envelope.request) } else { None };
        if matches!(request, Some(Request::List(()))) && self.get(ENDLESS).is_some() {
            self.endless_lists.borrow_mut().insert(call);
        }
        if self.endless_lists.borrow().contains(&call) {
            return self.deliver(call, self.list(&input));
        }
        if matches!(request, Some(Request::Watch(_))) && self.get(BROKEN).is_some() {
            return self.deliver(call, CallOutput::End(Err(Error::NoLeader)));
        }
        let key = match request {
            Some(Request::Get(GetRequest { key, .. }) | Request::Set(SetRequest { key, .. })) => {
                key
            }
            _ => "",
        };
        match key {
            HELD => return self.held.borrow_mut().push((call, input)),
            HELD_CALLS => return self.count(call, self.held.borrow().len()),
            CHUNKS_SENT => return self.count(call, self.chunks_sent.get()),
            CLOSED_CALLS => return self.count(call, self.closed_calls.get()),
            RELEASE => {
                self.held.take().into_iter().for_each(|(call, input)| self.pass(call, input))
            }
            DRAIN => self.solo.borrow_mut().service.drain(0),
            _ => {}
        }
        self.pass(call, input);
    }

    fn router(&self) -> &OutputRouter {
        &self.router
    }
}

impl TestBackend {
    pub(super) fn start(limits: ClientLimits) -> Rc<TestBackend> {
        let backend = Rc::new(TestBackend {
            solo: RefCell::new(SoloCluster::new(limits, 1 << 30).ready()),
            router: OutputRouter::new(0),
            held: RefCell::default(),
            endless_lists: RefCell::default(),
            chunks_sent: Cell::new(0),
            closed_calls: Cell::new(0),
        });
        let ticking = Rc::clone(&backend);
        runtime::spawn(async move {
            loop {
                AsyncTimer::new(Duration::from_millis(10)).await;
                ticking.run(10);
            }
        })
        .detach();
        backend
    }

    fn pass(&self, call: CallId, input: CallInput) {
        let now_ms = self.solo.borrow().now_ms;
        self.solo.borrow_mut().service.input(call, input, now_ms);
        self.run(0);
    }

    fn run(&self, elapsed_ms: u64) {
        let outputs = self.solo.borrow_mut().run(elapsed_ms);
        outputs.into_iter().for_each(|(call, output)| self.deliver(call, output));
    }

    fn get(&self, key: &str) -> Option<Version> {
        self.solo.borrow().service.replica().get(key.as_bytes()).cloned()
    }

    fn count(&self, call: CallId, count: usize) {
        let message =
            KeyValue { value: count.to_string().into(), version: 1, ..Default::default() };
        let response = Response::Get(GetResponses([Version::from(&message)].into()));
        self.deliver(call, CallOutput::End(Ok(Some(response))));
    }

    fn list(&self, input: &CallInput) -> CallOutput {
        match input {
            CallInput::Close | CallInput::Cancel => CallOutput::End(Ok(None)),
            CallInput::Credit if self.get(BROKEN).is_some() => {
                CallOutput::End(Err(Error::NoLeader))
            }
            _ => {
                self.chunks_sent.update(|count| count + 1);
                CallOutput::More(Response::List(GetResponses(
                    self.get(ENDLESS).into_iter().collect(),
                )))
            }
        }
    }
}
