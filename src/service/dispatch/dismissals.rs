//! Ends calls that their clients must continue on another member, for example during a shutdown.
//!
//! A watch stream may first have to send final responses (`handlers/watch/parting.rs`). It gets a short grace period for them, so that a client that does not read delays neither the shutdown nor its own failover.

use std::collections::BTreeMap;

use super::Service;
use crate::service::call::{Call, Wait};
use crate::service::context::{CallId, Context};
use crate::service::error::Error;

/// The time that streams get for their last responses.
const GRACE_MS: u64 = 1_000;

/// The streams that are sending their last responses.
#[derive(Default)]
pub(super) struct Dismissals {
    /// The error with which each draining stream will end.
    causes: BTreeMap<CallId, Error>,
    /// The end of the grace period. All streams share it, because one cause drains them all at about the same time.
    ends_ms: u64,
}

impl Dismissals {
    /// Returns the time at which the remaining streams are ended.
    pub(super) fn deadline_ms(&self) -> u64 {
        if self.causes.is_empty() { u64::MAX } else { self.ends_ms }
    }

    /// Forgets a stream that has ended.
    pub(super) fn remove(&mut self, id: CallId) {
        self.causes.remove(&id);
    }
}

impl Service {
    /// Ends a call with `cause`, at once or after the last responses of its stream.
    pub(super) fn dismiss(&mut self, id: CallId, cause: Error, now_ms: u64) {
        let Call { stream, progress, is_closed, .. } = self.calls.open(id);
        if *is_closed || self.dismissals.causes.contains_key(&id) {
            return;
        }

        let Service { replica, watchers, shared, .. } = self;
        let cx = &Context { replica, watchers, shared, id, progress, has_turn: false, now_ms };
        if !stream.as_mut().is_some_and(|stream| stream.dismiss(&cause, cx)) {
            return self.end(id, Err(cause), now_ms);
        }

        if self.dismissals.causes.is_empty() {
            self.dismissals.ends_ms = now_ms + GRACE_MS;
        }
        self.dismissals.causes.insert(id, cause);
        self.wake(id, Wait::Idle, now_ms);
    }

    /// Ends the streams that are still draining when the grace period is over.
    pub(super) fn end_dismissed(&mut self, now_ms: u64) {
        if now_ms < self.dismissals.deadline_ms() {
            return;
        }
        for (id, cause) in std::mem::take(&mut self.dismissals.causes) {
            if !self.calls.open(id).is_closed {
                self.end(id, Err(cause), now_ms);
            }
        }
    }
}
