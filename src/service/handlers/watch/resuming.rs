//! Continues a watch from a compacted revision, if the store shows that it has missed nothing (`store/resume.rs`).
//! Otherwise the watch ends as compacted.
//!
//! The check takes turns with the other watchers of its stream. Its watcher stays ready meanwhile. So it gets no
//! progress response, and its stream answers no progress request, is not lent, and does not end a parting.

use super::{NEVER, RESPONSE_BYTES, Watches, response};
use crate::service::context::Context;
use crate::service::response::WatchPart;
use crate::service::watchers::Slot;
use crate::store::{Allowance, Event, Events, Resumed};
use crate::types::Revision;

/// As in etcd, watches from a compacted revision end at this interval. That paces clients which retry at once.
const OVERTAKEN_INTERVAL_MS: u64 = 100;

impl Watches {
    /// Begins to check a watcher that needs the events from `start` on. Returns false if it must end as compacted.
    pub(super) fn begin_resuming(&mut self, slot: Slot, start: Revision, cx: &Context<'_>) -> bool {
        let check = cx.replica.store().resumption(start).filter(|_| !cx.progress.checks_lineage);
        check.map(|check| self.resuming.insert(slot, check)).is_some()
    }

    /// Gives such a watcher its turn.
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
            // No watcher may pass the horizon.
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

    /// Lets a watcher end as compacted at the next interval. Its next revision must be [`NEVER`].
    pub(super) fn overtake(&mut self, slot: Slot, cx: &mut Context<'_>) {
        if self.overtaken.is_empty() {
            self.overtaken_end_ms = (cx.now_ms + 1).next_multiple_of(OVERTAKEN_INTERVAL_MS);
        }
        let options = &mut cx.watchers[slot].options;
        options.takes_progress = false;
        self.overtaken.insert(options.id);
    }

    /// Ends further watches from a compacted revision. The answer to a progress request would let their
    /// clients resume after the lost events, so they end before it.
    pub(super) fn cancel_overtaken(&mut self, allowance: &mut Allowance, cx: &mut Context<'_>) {
        while (cx.now_ms >= self.overtaken_end_ms || self.progress_asked.is_some())
            && !allowance.is_spent()
            && let Some(id) = self.overtaken.pop_first()
        {
            // A store that has gone back may never have been compacted, and clients take 0 for no compaction.
            let first = cx.replica.store().first_event().max(Revision(1));
            self.end_as_compacted(id, first, cx);
            allowance.spend(4, RESPONSE_BYTES);
        }
    }
}
