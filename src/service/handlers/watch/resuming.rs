//! Lets a watch continue from a compacted revision if the store can prove that it has missed no event (`store/resume.rs`). Otherwise the watch ends as compacted.
//!
//! The check shares time slices with the other watchers of its stream, and its watcher stays in the ready queue meanwhile. So until the check is done, the watch gets no progress response. Its stream also responds to no progress request, is not offloaded, and does not finish draining.

use super::{NEVER, RESPONSE_BYTES, Watches, response};
use crate::service::context::Context;
use crate::service::response::WatchPart;
use crate::service::watchers::Slot;
use crate::store::{Allowance, Event, Events, Resumed};
use crate::types::Revision;

/// As in etcd, watches that start at a compacted revision are ended only at this interval. The delay paces clients that retry immediately.
const OVERTAKEN_INTERVAL_MS: u64 = 100;

impl Watches {
    /// Begins to check whether a watcher has missed events since the compacted revision `start`. Returns false if that cannot be checked, and the watch must end as compacted.
    pub(super) fn begin_resuming(&mut self, slot: Slot, start: Revision, cx: &Context<'_>) -> bool {
        let check = cx.replica.store().resumption(start).filter(|_| !cx.progress.checks_lineage);
        check.map(|check| self.resuming.insert(slot, check)).is_some()
    }

    /// Continues the check of a watcher that starts at a compacted revision. Once it is complete, resumes the watcher or schedules its end.
    pub(super) fn continue_resuming(
        &mut self,
        slot: Slot,
        allowance: &mut Allowance,
        cx: &mut Context<'_>,
    ) {
        let check = self.resuming.get_mut(&slot).expect("the watcher is being checked");
        let verdict = cx.replica.store().resume_on(check, &cx.watchers[slot].filter, allowance);
        self.ready.push_back(slot);
        let Some(verdict) = verdict else { return };
        self.resuming.remove(&slot);

        match verdict {
            Resumed::At { next, put: None } => cx.watchers.advance(slot, next),
            // The watch gets the put at its start revision as an event, unless that would take the watcher past the stream's horizon.
            Resumed::At { next, put: Some(version) } if version.revision() <= self.horizon => {
                let options = &mut cx.watchers[slot].options;
                options.sent_events(version.revision());
                let head = response(options.id, version.revision(), cx);

                let event = Event { version, previous: None };
                allowance.spend(0, RESPONSE_BYTES + event.max_bytes());
                self.out.0.push(WatchPart::new(Events::from_iter([event])).first(head, 0));
                cx.watchers.advance(slot, next);
            }
            Resumed::At { .. } | Resumed::Missed => {
                cx.watchers.advance(slot, NEVER);
                self.overtake(slot, cx);
            }
        }
    }

    /// Schedules a watch to end as compacted at the next interval. The watcher's next revision must be [`NEVER`], so that it gets no events until then.
    pub(super) fn overtake(&mut self, slot: Slot, cx: &mut Context<'_>) {
        if self.overtaken.is_empty() {
            self.overtaken_end_ms = (cx.now_ms + 1).next_multiple_of(OVERTAKEN_INTERVAL_MS);
        }
        let options = &mut cx.watchers[slot].options;
        options.takes_progress = false;
        self.overtaken.insert(options.id);
    }

    /// Ends the watches that are scheduled to end as compacted, if they are due.
    ///
    /// A pending progress request makes them due at once. If its response came first, their clients could resume after the lost events without noticing the gap.
    pub(super) fn cancel_overtaken(&mut self, allowance: &mut Allowance, cx: &mut Context<'_>) {
        while (cx.now_ms >= self.overtaken_end_ms || self.progress_asked.is_some())
            && !allowance.is_spent()
            && let Some(id) = self.overtaken.pop_first()
        {
            // Report at least revision 1, because clients take 0 to mean no compaction. A store that was rolled back may never have been compacted.
            let first = cx.replica.store().first_event().max(Revision(1));
            self.end_as_compacted(id, first, cx);
            allowance.spend(4, RESPONSE_BYTES);
        }
    }
}
