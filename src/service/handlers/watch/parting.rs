//! Lets quiet watches outlive their member.
//!
//! A client resumes a watch after the last revision that it was told. If its keys have been quiet for long, that
//! revision is compacted. The next member then ends the watch, unless it can prove that it has missed nothing
//! (`resuming.rs`), and its summary of deletes may be too coarse for that. So before this member ends a stream,
//! each such watch gets a progress response. It has the watch's own id, because Node's library fails on -1.
//! Other watches get none, since some programs take the first event of each response unchecked.
//!
//! ```text
//!   the scan reaches the store ──> marks and wakes the watchers at risk ──> they read up to a fixed horizon ──> end
//! ```
//!
//! A marked watcher reads as any other does. So it gets its unsent events first, and no response hides one.

use super::Watches;
use crate::service::context::Context;
use crate::service::error::Error;
use crate::types::Revision;

/// The state of a stream that is about to end.
pub(super) struct Parting {
    /// The error with which it ends.
    cause: Error,
    /// The revision of the store when the parting began.
    revision: Revision,
    /// A client cannot count on resuming before this revision.
    first_safe: Revision,
    /// The id of the next watch that may need a mark.
    marking_from: Option<i64>,
}

impl Watches {
    /// Begins to end the stream. Returns false if no watch can need a response first.
    pub(super) fn begin_parting(&mut self, cause: &Error, cx: &Context<'_>) -> bool {
        let first_safe = cx.replica.first_lasting_event(cx.now_ms);
        if self.slots.is_empty() || first_safe <= Revision(1) || !cx.replica.has_caught_up() {
            return false;
        }

        // The client sends its unanswered requests to the next member.
        self.progress_asked = None;
        self.parting = Some(Box::new(Parting {
            cause: cause.clone(),
            revision: cx.replica.store().revision(),
            first_safe,
            marking_from: Some(i64::MIN),
        }));
        true
    }

    /// Marks further watchers. Returns true if earlier turns have marked all. The horizon must then stay, or a
    /// busy watch would keep the stream open.
    pub(super) fn continue_parting(&mut self, cx: &mut Context<'_>) -> bool {
        let parting = self.parting.as_deref().expect("the stream is parting");
        let Parting { revision, marking_from, .. } = *parting;
        if marking_from.is_none() {
            return true;
        }

        // Events are scanned only while there are watchers, so a stream without any must not wait for that.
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

    /// Returns whether the stream is parting, and a watch that resumes at this revision needs a progress response.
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
