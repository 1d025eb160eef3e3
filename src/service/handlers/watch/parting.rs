//! Sends progress responses before a member ends a watch stream, so that idle watches can resume on another member.
//!
//! A client resumes a watch after the last revision that it has received. If the watched keys have not changed for long, that revision is compacted. The next member then ends the watch, unless it can prove that the watch has missed nothing (`resuming.rs`), and its summary of deletes may be too coarse for that proof.
//!
//! So before this member ends a stream, each watch with that risk gets a progress response. The response has the watch's own id, because the Node.js library fails on -1. Other watches get none, because some programs read the first event of each response without checking that there is one.
//!
//! ```text
//!   the scan reaches the store ──> marks and wakes the watchers at risk ──> they read up to a fixed horizon ──> end
//! ```
//!
//! A marked watcher reads like any other watcher. So it gets its unsent events first, and a progress response never skips an event.

use super::Watches;
use crate::service::context::Context;
use crate::service::error::Error;
use crate::types::Revision;

/// The state of a watch stream that sends its final progress responses before it ends.
pub(super) struct Parting {
    /// The error with which the stream will end.
    cause: Error,
    /// The store's revision when the drain began.
    revision: Revision,
    /// The first revision at which a watch can safely resume on another member. Earlier revisions may be compacted by then.
    first_safe: Revision,
    /// The id of the next watch to check for the risk of not resuming. `None` once all are checked.
    marking_from: Option<i64>,
}

impl Watches {
    /// Begins to drain the stream. Returns false if no watch can need a progress response, so that the stream can end at once.
    pub(super) fn begin_parting(&mut self, cause: &Error, cx: &Context<'_>) -> bool {
        let first_safe = cx.replica.first_lasting_event(cx.now_ms);
        if self.slots.is_empty() || first_safe <= Revision(1) || !cx.replica.has_caught_up() {
            return false;
        }

        // Drop a pending progress request. The client repeats its unanswered requests on the next member.
        self.progress_asked = None;
        self.parting = Some(Box::new(Parting {
            cause: cause.clone(),
            revision: cx.replica.store().revision(),
            first_safe,
            marking_from: Some(i64::MIN),
        }));
        true
    }

    /// Marks the next watchers that need a progress response.
    ///
    /// Returns true if earlier time slices have already visited all watchers. The caller must then stop advancing the horizon, or a busy watch would keep the stream open.
    pub(super) fn continue_parting(&mut self, cx: &mut Context<'_>) -> bool {
        let parting = self.parting.as_deref().expect("the stream is parting");
        let Parting { revision, marking_from, .. } = *parting;
        if marking_from.is_none() {
            return true;
        }

        // Wait until the scan has reached the drain's revision. A stream without watches must not wait, because the scan runs only while there are watchers.
        if cx.watchers.scanned() < revision && !self.slots.is_empty() {
            return false;
        }

        let (page, next) = self.page(marking_from, cx);
        for (_, slot) in page {
            let options = &mut cx.watchers[slot].options;
            if self.is_at_risk(options.resumes_at) {
                options.owes_progress = true;
                cx.watchers.wake(slot);
            }
        }
        self.parting.as_mut().expect("the stream is parting").marking_from = next;
        false
    }

    /// Returns whether the stream is draining and `resumes_at` may soon be compacted, so that the watch needs a progress response.
    pub(super) fn is_at_risk(&self, resumes_at: Revision) -> bool {
        self.parting.as_ref().is_some_and(|parting| resumes_at < parting.first_safe)
    }

    /// Returns the error with which the stream ends, once all its responses are sent.
    pub(super) fn end_of_parting(&self) -> Option<&Error> {
        let parting = self.parting.as_ref()?;
        let is_done =
            parting.marking_from.is_none() && self.ready.is_empty() && self.out.0.is_empty();
        is_done.then_some(&parting.cause)
    }
}
