//! An observer that records every call, so that each test can check that every call ended.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use super::super::{CallEnd, CallObserver};
use crate::service::Method;

#[derive(Default)]
pub(super) struct RecordingObserver {
    began: Cell<usize>,
    rejected: Cell<usize>,
    connections: Cell<i64>,
    ends: RefCell<Vec<(Method, CallEnd)>>,
}

/// The calls that a [`RecordingObserver`] has recorded.
pub(crate) struct RecordedCalls {
    pub(crate) rejected: usize,
    pub(crate) ends: Vec<(Method, CallEnd)>,
}

impl CallObserver for RecordingObserver {
    fn connections_changed(&self, change: i64) {
        self.connections.update(|open| open + change);
    }

    fn call_began(&self, _: Method) {
        self.began.update(|count| count + 1);
    }

    fn call_ended(&self, method: Method, end: CallEnd, _took: Duration) {
        self.ends.borrow_mut().push((method, end));
    }

    fn call_rejected(&self) {
        self.rejected.update(|count| count + 1);
    }
}

impl RecordingObserver {
    /// Checks, after the server has stopped, that every call and connection has ended.
    pub(super) fn close(&self) -> RecordedCalls {
        let ends = self.ends.take();
        assert_eq!(ends.len(), self.began.get(), "each call that began ends once");
        assert_eq!(self.connections.get(), 0, "a stopped server has no connections");
        RecordedCalls { rejected: self.rejected.get(), ends }
    }
}
