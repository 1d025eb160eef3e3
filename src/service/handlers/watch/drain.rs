//! Sends progress responses before a member ends a watch stream, so that idle watches can resume on
//! another member.
//!
//! This final phase of a stream is its *drain*. A client resumes a watch after the last revision
//! that it has received. If the watched keys have not changed for long, that revision is compacted.
//! The next member then ends the watch, unless it can prove that the watch has missed nothing
//! (`resuming.rs`). That member keeps only a summary of compacted deletes, which may be too coarse
//! for the proof.
//!
//! So before this member ends a stream, each watch with that risk gets a progress response. The
//! response has the watch's own id, because the Node.js library fails on the id -1. Other watches
//! get none, because some programs read the first event of each response without checking that
//! there is one.
//!
//! 1. The stream waits until the *scan*, which wakes watchers for new events, has reached the
//!    revision at which the drain began.
//! 2. It marks and wakes the watchers that are at risk.
//! 3. It stops advancing its *horizon*, the last revision that its watchers may read.
//! 4. It ends once the watchers have read up to the horizon.
//!
//! A marked watcher reads like any other watcher. So it gets its unsent events first, and a
//! progress response never skips an event.

use super::WatchStream;
use crate::service::context::HandlerContext;
use crate::service::error::Error;
use crate::types::Revision;

/// The state of a watch stream that this member is about to end, for example in a shutdown. Idle
/// watches first get a progress response, so that they resume on another member at a revision that
/// is not compacted.
pub(super) struct WatchDrain {
    /// The error with which the watch stream ends after its final progress responses, such as
    /// `ShuttingDown`.
    cause: Error,
    /// The store's revision when the drain began.
    revision: Revision,
    /// The first revision at which a watch can safely resume on another member. Earlier revisions
    /// may be compacted by then.
    first_safe: Revision,
    /// The id of the next watch to examine. A watch gets a final progress response if its client
    /// would otherwise resume it before `first_safe`, at a revision that may be compacted. `None`
    /// once all are examined.
    next_watch_id: Option<i64>,
}

impl WatchStream {
    /// Prepares to end the watch stream with `cause`, after sending progress responses to the
    /// watches that would otherwise resume at a compacted revision. Returns false if no watch can
    /// need one, so that the stream can end at once.
    pub(super) fn start_drain(&mut self, cause: &Error, cx: &HandlerContext<'_>) -> bool {
        let first_safe = cx.replica.first_resumable_revision(cx.now_ms);
        if self.slots.is_empty() || first_safe <= Revision(1) || !cx.replica.has_caught_up() {
            return false;
        }

        // Drop a pending progress request. The client repeats its unanswered requests on the next
        // member.
        self.progress_requested_at = None;
        self.drain = Some(Box::new(WatchDrain {
            cause: cause.clone(),
            revision: cx.replica.store().revision(),
            first_safe,
            next_watch_id: Some(i64::MIN),
        }));
        true
    }

    /// Examines the next watches of a stream that is about to end. Schedules a progress response
    /// for each that its client would otherwise resume at a revision that may be compacted.
    ///
    /// Returns true if earlier calls have already examined all watches. The caller must then stop
    /// advancing `horizon`, the last revision that watchers may send. Otherwise a watch with
    /// constant writes would keep the stream open.
    pub(super) fn continue_drain(&mut self, cx: &mut HandlerContext<'_>) -> bool {
        let drain = self.drain.as_deref().expect("the stream is parting");
        let WatchDrain { revision, next_watch_id, .. } = *drain;
        if next_watch_id.is_none() {
            return true;
        }

        // Wait until the scan has reached `revision`, at which the drain began, so that the final
        // progress responses name a recent revision. A stream without watches must not wait,
        // because the scan advances only while there are watchers.
        if cx.watchers.scanned() < revision && !self.slots.is_empty() {
            return false;
        }

        let (page, next) = self.page(next_watch_id, cx);
        for (_, slot) in page {
            let state = &mut cx.watchers[slot].state;
            if self.is_at_risk(state.resumes_at) {
                state.needs_progress = true;
                cx.watchers.wake(slot);
            }
        }
        self.drain.as_mut().expect("the stream is parting").next_watch_id = next;
        false
    }

    /// Returns whether this stream is about to end, and a watch that its client resumes at
    /// `resumes_at` could find that revision compacted. Such a watch needs a progress response with
    /// a newer revision.
    pub(super) fn is_at_risk(&self, resumes_at: Revision) -> bool {
        self.drain.as_ref().is_some_and(|drain| resumes_at < drain.first_safe)
    }

    /// Returns the error with which the stream ends, once all its responses are sent.
    pub(super) fn drain_result(&self) -> Option<&Error> {
        let drain = self.drain.as_ref()?;
        let is_done =
            drain.next_watch_id.is_none() && self.ready.is_empty() && self.pending.0.is_empty();
        is_done.then_some(&drain.cause)
    }
}
