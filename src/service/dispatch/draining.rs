//! Ends calls that their clients must continue on another member, for example during a shutdown.
//! This is called *draining* a call.
//!
//! A watch stream may first have to send final responses (`handlers/watch/drain.rs`). It gets a
//! short grace period for them, so that a client that does not read delays neither the shutdown nor
//! its own failover.

use std::collections::BTreeMap;

use super::ClientService;
use crate::service::call::{CallWait, ServiceCall};
use crate::service::context::{CallId, HandlerContext};
use crate::service::error::Error;

/// The time that streams get for their last responses.
const GRACE_MS: u64 = 1_000;

/// The watch streams that this member is ending, for example in a shutdown, and that may first send
/// final progress responses. Those let their clients resume on another member at a recent revision.
#[derive(Default)]
pub(super) struct DrainingStreams {
    /// The error with which each draining stream will end.
    causes: BTreeMap<CallId, Error>,
    /// The end of the grace period. All streams share it, because one cause drains them all at
    /// about the same time.
    ends_ms: u64,
}

impl DrainingStreams {
    /// Returns the time at which the remaining streams are ended.
    pub(super) fn deadline_ms(&self) -> u64 {
        if self.causes.is_empty() { u64::MAX } else { self.ends_ms }
    }

    /// Forgets a stream that has ended.
    pub(super) fn remove(&mut self, id: CallId) {
        self.causes.remove(&id);
    }
}

impl ClientService {
    /// Ends a call with the error `cause`, so that its client moves to another member. A watch
    /// stream may first send final progress responses, for up to `GRACE_MS`.
    pub(super) fn drain_call(&mut self, id: CallId, cause: Error, now_ms: u64) {
        let ServiceCall { stream, state, is_closed, .. } = self.calls.expect_mut(id);
        if *is_closed || self.draining.causes.contains_key(&id) {
            return;
        }

        let ClientService { replica, watchers, shared, .. } = self;
        let cx =
            &HandlerContext { replica, watchers, shared, id, state, has_time_slice: false, now_ms };
        if !stream.as_mut().is_some_and(|stream| stream.begin_drain(&cause, cx)) {
            return self.end(id, Err(cause), now_ms);
        }

        if self.draining.causes.is_empty() {
            self.draining.ends_ms = now_ms + GRACE_MS;
        }
        self.draining.causes.insert(id, cause);
        self.wake(id, CallWait::Idle, now_ms);
    }

    /// Ends the streams that are still draining when the grace period is over.
    pub(super) fn end_overdue_streams(&mut self, now_ms: u64) {
        if now_ms < self.draining.deadline_ms() {
            return;
        }
        for (id, cause) in std::mem::take(&mut self.draining.causes) {
            if !self.calls.expect_mut(id).is_closed {
                self.end(id, Err(cause), now_ms);
            }
        }
    }
}
