//! Lets a watch continue from a compacted revision if the store can prove that it has missed no
//! event (`store/read/watch_resume.rs`). Otherwise the watch ends as compacted.
//!
//! A *watcher* is the state of one watch. The check can be long, so it runs in steps, in turn with
//! the stream's other watchers that have events to read. Its watcher stays in their queue, `ready`,
//! meanwhile. So until the check is done, the watch gets no progress response. Its stream also
//! responds to no progress request, and is not handed to another executor. If this member is about
//! to end the stream, the stream's last responses are not complete until then (`drain.rs`).
//!
//! In this file, a watch *expires* when it is ended as compacted after a short delay.

use super::{NEVER, RESPONSE_OVERHEAD_BYTES, WatchStream, response};
use crate::service::context::HandlerContext;
use crate::service::response::WatchChunk;
use crate::service::watchers::WatcherSlot;
use crate::store::{ResumeOutcome, StoreEvent, StoreEvents, WorkBudget};
use crate::types::Revision;

/// As in etcd, watches that start at a compacted revision are ended only at this interval. The
/// delay paces clients that retry immediately.
const EXPIRY_INTERVAL_MS: u64 = 100;

impl WatchStream {
    /// Begins to check whether the compacted revisions from `start` on had an event for the watcher
    /// `slot`. If they had none, the watch can continue despite the compaction. Returns false if no
    /// check is begun, and the watch must end as compacted.
    pub(super) fn begin_resuming(
        &mut self,
        slot: WatcherSlot,
        start: Revision,
        cx: &HandlerContext<'_>,
    ) -> bool {
        let Some(check) = cx.replica.store().begin_resume_check(start) else { return false };

        // Never continue a watch of mökv's own client past a compaction. That client rereads old
        // revisions to detect a restored cluster, and needs the compaction error to learn which are
        // still readable.
        if cx.state.checks_lineage {
            return false;
        }
        self.resume_checks.insert(slot, check);
        true
    }

    /// Continues to check whether the compacted revisions had an event for the watcher `slot`. Once
    /// that is known, lets the watcher continue after them if it has missed nothing, and otherwise
    /// schedules it to end as compacted.
    pub(super) fn continue_resuming(
        &mut self,
        slot: WatcherSlot,
        work_budget: &mut WorkBudget,
        cx: &mut HandlerContext<'_>,
    ) {
        let check = self.resume_checks.get_mut(&slot).expect("the watcher is being checked");
        let outcome =
            cx.replica.store().advance_resume_check(check, &cx.watchers[slot].filter, work_budget);
        self.ready.push_back(slot);
        let Some(outcome) = outcome else { return };
        self.resume_checks.remove(&slot);

        match outcome {
            ResumeOutcome::At { next, put: None } => cx.watchers.advance(slot, next),
            // The watch can continue, but must first get a put at its start revision, which the
            // store still has. Send it, unless it lies beyond `horizon`, the last revision that the
            // stream may send now.
            ResumeOutcome::At { next, put: Some(version) }
                if version.revision() <= self.horizon =>
            {
                let state = &mut cx.watchers[slot].state;
                state.record_events(version.revision());
                let head = response(state.id, version.revision(), cx);

                let event = StoreEvent { version, previous: None };
                work_budget.spend(0, RESPONSE_OVERHEAD_BYTES + event.max_bytes());
                self.pending
                    .0
                    .push(WatchChunk::new(StoreEvents::from_iter([event])).with_head(head, 0));
                cx.watchers.advance(slot, next);
            }
            ResumeOutcome::At { .. } | ResumeOutcome::Missed => {
                cx.watchers.advance(slot, NEVER);
                self.schedule_expiry(slot, cx);
            }
        }
    }

    /// Schedules a watch to end as compacted at the next multiple of `EXPIRY_INTERVAL_MS`. The
    /// delay slows down clients that retry at once. The watcher's next revision must be [`NEVER`],
    /// so that it gets no events meanwhile.
    pub(super) fn schedule_expiry(&mut self, slot: WatcherSlot, cx: &mut HandlerContext<'_>) {
        if self.expiring.is_empty() {
            self.expire_at_ms = (cx.now_ms + 1).next_multiple_of(EXPIRY_INTERVAL_MS);
        }
        let state = &mut cx.watchers[slot].state;
        state.wants_progress = false;
        self.expiring.insert(state.id);
    }

    /// Ends as compacted the watches in `expiring`, whose events are no longer in the store, once
    /// their short delay is over.
    ///
    /// A pending progress request cuts the delay short. If its response came first, the client
    /// could resume those watches at the revision in that response, and would never notice the lost
    /// events.
    pub(super) fn end_expired(
        &mut self,
        work_budget: &mut WorkBudget,
        cx: &mut HandlerContext<'_>,
    ) {
        while (cx.now_ms >= self.expire_at_ms || self.progress_requested_at.is_some())
            && !work_budget.is_spent()
            && let Some(id) = self.expiring.pop_first()
        {
            // Report at least revision 1, because clients take 0 to mean no compaction. A store
            // that was rolled back may never have been compacted.
            let first = cx.replica.store().first_event().max(Revision(1));
            self.end_as_compacted(id, first, cx);
            work_budget.spend(4, RESPONSE_OVERHEAD_BYTES);
        }
    }
}
