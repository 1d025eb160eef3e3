//! Reads the events of a stream's ready watchers into responses.
//!
//! A *watcher* is the state of one watch. It is *ready* while it may have unread events up to the
//! stream's *horizon*, the last revision that the stream may send. After reading them, it is
//! *parked* until its next event. A stream runs in *time slices*, and its *work budget* limits the
//! keys and bytes that one slice handles. A stream *drains* when it sends its last responses before
//! this member ends it.
//!
//! The events of one revision form one message, whose length is sent first. So a large revision is
//! read twice: once to measure it, and once to send it as fast as the client reads.

use super::compacted::ID_BYTES;
use super::{RESPONSE_OVERHEAD_BYTES, WatchStream, memory_bytes, response};
use crate::proto::etcdserverpb::WatchResponse;
use crate::service::context::HandlerContext;
use crate::service::error::Error;
use crate::service::response::{EncodeResponse, WatchChunk};
use crate::service::watchers::{WatchState, WatcherSlot};
use crate::store::{EventCursor, StoreError, WorkBudget};

/// The assumed size of events in JSON, as a multiple of their size in protobuf. The real factor is
/// lower for large values, and higher for deletes.
const JSON_SIZE_FACTOR: usize = 2;
/// The largest message that gRPC's libraries accept.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize - RESPONSE_OVERHEAD_BYTES;

/// The progress of sending one revision that has too many events to read in one step. They are sent
/// in chunks for the watcher at the front of `WatchStream::ready`, and the stream sends nothing
/// else meanwhile.
pub(super) struct LargeRevision {
    cursor: EventCursor,
    /// The total encoded size of the watcher's events in this revision. It is measured in a first
    /// pass, because a gRPC message begins with its length.
    len_bytes: usize,
    /// The bytes that are sent so far. `None` while the events are still being measured.
    sent_bytes: Option<usize>,
}

impl WatchStream {
    /// Reads the next unsent events of the watcher `slot` from the store, as far as `work_budget`
    /// allows, and appends a response with them to `pending`. If the watch was cancelled, frees the
    /// watcher instead.
    pub(super) fn read(
        &mut self,
        slot: WatcherSlot,
        work_budget: &mut WorkBudget,
        cx: &mut HandlerContext<'_>,
    ) {
        work_budget.spend(4, 0);
        if self.checking_from.is_some() {
            self.cancel_if_forbidden(slot, cx);
        }

        let WatchState { id, start, is_cancelled, needs_progress, .. } = cx.watchers[slot].state;
        if is_cancelled {
            self.resume_checks.remove(&slot);
            return self.free_memory(memory_bytes(&cx.watchers.remove(slot)) - ID_BYTES);
        }
        if self.resume_checks.contains_key(&slot) {
            return self.continue_resuming(slot, work_budget, cx);
        }

        let store = cx.replica.store();
        let mut cursor = EventCursor::at(cx.watchers.next_revision(slot));
        let Ok(events) =
            store.read_events(&cx.watchers[slot].filter, &mut cursor, self.horizon, work_budget)
        else {
            // The store no longer has the watcher's next revision, because the client was too slow
            // or a snapshot has replaced the store. End the watch as compacted, unless a check can
            // show that the lost revisions had no event for it.
            self.ready.push_front(slot);
            if !self.begin_resuming(slot, cursor.revision, cx) {
                self.end_as_compacted(id, cx.replica.store().first_event(), cx);
            }
            return;
        };

        if cursor.offset > 0 {
            // The limit on work for this step was reached in the middle of a revision, which must
            // be sent as one message. If no other response has used part of that limit, the
            // revision itself is too large, so send it in chunks. Otherwise try again in the next
            // step.
            let large = LargeRevision {
                cursor: EventCursor::at(cursor.revision),
                len_bytes: 0,
                sent_bytes: None,
            };
            self.large = self.pending.0.is_empty().then(|| Box::new(large));
            return self.ready.push_front(slot);
        }

        let reached = cursor.revision.prev();
        let mut must_read_again = false;
        let is_progress_due = needs_progress && reached == self.horizon && start <= reached;
        if !events.is_empty() || is_progress_due {
            let state = &mut cx.watchers[slot].state;
            match events.last() {
                Some(last) => state.record_events(last.version.revision()),
                None => {
                    state.was_active = false;
                    state.resumes_at = reached;
                }
            }

            // If the stream is about to end, its client will resume on another member after the
            // last event. That revision may be compacted by then. In that case the watcher reads
            // once more, to send a progress response with a newer revision.
            must_read_again = !events.is_empty() && self.is_at_risk(state.resumes_at);
            state.needs_progress = must_read_again;
            work_budget.spend(0, RESPONSE_OVERHEAD_BYTES);
            self.pending.0.push(WatchChunk::new(events).with_head(response(id, reached, cx), 0));
        }

        cx.watchers.advance(slot, cursor.revision);
        if reached < self.horizon || must_read_again {
            self.ready.push_back(slot)
        } else {
            cx.watchers.park_or_wake(slot)
        }
    }

    /// Does the next step for a revision that has too many events to read at once. A first pass
    /// measures them, because a message begins with its length. A second pass sends them as one
    /// message in chunks, or as etcd's watch fragments if the watch accepts those.
    pub(super) fn continue_large(
        &mut self,
        mut large: Box<LargeRevision>,
        work_budget: &mut WorkBudget,
        cx: &mut HandlerContext<'_>,
    ) -> Result<(), Error> {
        let slot = self.ready[0];
        let revision = large.cursor.revision;
        let watcher = &cx.watchers[slot];
        let part = match cx.replica.store().read_events(
            &watcher.filter,
            &mut large.cursor,
            revision,
            work_budget,
        ) {
            Ok(events) => WatchChunk::new(events),
            // The store has freed this revision, but no part of its message was sent yet, so the
            // stream can continue. The watcher's next `read` handles the loss like any compaction.
            Err(_) if large.sent_bytes.is_none() => return Ok(()),
            Err(_) => return Err(Error::ReadEnded),
        };

        // A message begins with its length, so the first pass over a large revision only adds up
        // the sizes of its events. At the end of the revision, rewind to send them.
        let Some(sent_bytes) = large.sent_bytes else {
            large.len_bytes += part.len_bytes();
            if large.cursor.revision > revision {
                large.cursor = EventCursor::at(revision);
                large.sent_bytes = Some(0);
            }
            self.large = Some(large);
            return Ok(());
        };

        // Second pass: send the events.
        let later_bytes = large.len_bytes - sent_bytes - part.len_bytes();
        let head = response(watcher.state.id, revision, cx);
        match part.len_bytes() {
            0 => {}
            _ if watcher.state.accepts_fragments
                && large.len_bytes > cx.shared.limits.txn.bytes =>
            {
                self.pending
                    .0
                    .push(part.with_head(WatchResponse { fragment: later_bytes > 0, ..head }, 0));
            }
            _ if large.len_bytes > MAX_MESSAGE_BYTES => {
                return Err(StoreError::LargeResponse.into());
            }
            _ if sent_bytes == 0 => {
                self.gathered_bytes =
                    if cx.state.copies_values { JSON_SIZE_FACTOR * large.len_bytes } else { 0 };
                self.pending.0.push(part.with_head(head, later_bytes));
            }
            _ => self.pending.0.push(part),
        }

        if later_bytes == 0 {
            if large.len_bytes > 0 {
                cx.watchers[slot].state.record_events(revision);
            }
            cx.watchers.advance(slot, revision.next());
            self.ready.rotate_left(1);
        } else {
            large.sent_bytes = Some(large.len_bytes - later_bytes);
            self.large = Some(large);
        }
        Ok(())
    }
}
