//! An observer that records every call, so that each test can check that every call ended.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use super::super::{CallEnd, Observer};
use crate::service::Method;

#[derive(Default)]
pub(super) struct Census {
    began: Cell<usize>,
    refused: Cell<usize>,
    connections: Cell<i64>,
    ends: RefCell<Vec<(Method, CallEnd)>>,
}

/// The calls that a [`Census`] has recorded.
pub(crate) struct Records {
    pub(crate) refused: usize,
    pub(crate) ends: Vec<(Method, CallEnd)>,
}

impl Observer for Census {
    fn connections_changed(&self, change: i64) {
        self.connections.update(|open| open + change);
    }

    fn call_began(&self, _: Method) {
        self.began.update(|count| count + 1);
    }

    fn call_ended(&self, method: Method, end: CallEnd, _took: Duration) {
        self.ends.borrow_mut().push((method, end));
    }

    fn call_refused(&self) {
        self.refused.update(|count| count + 1);
    }
}

impl Census {
    /// Checks, after the server has stopped, that every call and connection has ended.
    pub(super) fn close(&self) -> Records {
        let ends = self.ends.take();
        assert_eq!(ends.len(), self.began.get(), "each call that began ends once");
        assert_eq!(self.connections.get(), 0, "a stopped server has no connections");
        Records { refused: self.refused.get(), ends }
    }
}
