//! Handles the client's requests on a watch stream, which create and cancel watches and ask for
//! progress.
//!
//! A *watcher* is the state of one watch. The stream's *horizon* is the last revision that its
//! watchers may read, and its *work budget* limits what it does before other calls run. A watch
//! *ends as compacted* if the store does not have the events that it needs.

use super::compacted::ID_BYTES;
use super::permissions::check_permission;
use super::{NEVER, NO_WATCH, RESPONSE_OVERHEAD_BYTES, WatchStream, memory_bytes, response};
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use crate::service::context::HandlerContext;
use crate::service::error::OverloadCause;
use crate::service::watchers::WatchState;
use crate::store::{EventFilter, Store, StoreError, WorkBudget};
use crate::types::Revision;

/// No member lags this many revisions behind its cluster. A watch that starts further ahead
/// indicates that the store was replaced by an earlier state, such as a backup.
const MAX_LAG: u64 = 1_000_000_000;
/// No store ever reaches this revision. A client that starts a watch here or later deliberately
/// asks for no events.
const UNREACHABLE: Revision = Revision(1 << 53);

impl WatchStream {
    /// Handles the client's queued create, cancel and progress requests in order, until
    /// `work_budget` is spent and other calls must run. Also stops at a progress request, because
    /// later requests wait for its response.
    pub(super) fn handle_requests(
        &mut self,
        work_budget: &mut WorkBudget,
        cx: &mut HandlerContext<'_>,
    ) {
        while !work_budget.is_spent() && self.progress_requested_at.is_none() {
            let revision = cx.replica.store().revision();
            match self.requests.pop_front() {
                Some(RequestUnion::CreateRequest(request)) => {
                    if let Err(cancel_reason) = self.create(&request, cx) {
                        let rejection = response(NO_WATCH, revision, cx);
                        self.send(WatchResponse {
                            created: true,
                            canceled: true,
                            cancel_reason,
                            ..rejection
                        });
                    }
                }
                Some(RequestUnion::CancelRequest(request)) => {
                    self.cancel(request.watch_id, String::new(), cx)
                }
                Some(RequestUnion::ProgressRequest(_)) => {
                    self.progress_requested_at = Some(revision)
                }
                None => return self.requests.shrink_to_fit(),
            }
            work_budget.spend(4, RESPONSE_OVERHEAD_BYTES);
        }
    }

    /// Creates a watch, or returns the reason for rejecting it.
    fn create(
        &mut self,
        request: &WatchCreateRequest,
        cx: &mut HandlerContext<'_>,
    ) -> Result<(), String> {
        let store = cx.replica.store();
        let start = u64::try_from(request.start_revision)
            .map(Revision)
            .map_err(|_| StoreError::Compacted.to_string())?;
        let filter = EventFilter {
            key: if request.key.is_empty() { [0].into() } else { request.key[..].into() },
            range_end: request.range_end[..].into(),
            omits_puts: request.filters().any(|filter| filter == FilterType::Noput),
            omits_deletes: request.filters().any(|filter| filter == FilterType::Nodelete),
            previous_after: request.prev_kv.then_some(store.compacted()),
        };
        check_permission(&filter, cx)?;
        if !matches!(*filter.range_end, [] | [0]) && filter.key >= filter.range_end {
            return Err("mvcc: watcher range is empty".into());
        }

        let id = match request.watch_id {
            0 => self.choose_id(),
            id if !self.slots.contains_key(&id) => id,
            _ => return Err("mvcc: duplicate watch ID provided on the WatchStream".into()),
        };
        if !self.reserve_memory(memory_bytes(&filter)) {
            cx.shared.rejected_watches.borrow_mut().push((filter, OverloadCause::Watches.into()));
            return Err("too many watches; cancel some, or raise max-memory-bytes".into());
        }

        let next = if start == Revision(0) { store.revision().next() } else { start };
        let is_compacted = next < store.first_event();
        let is_lost = is_rolled_back(store, &filter, start);
        let takes_fragments = request.fragment;
        let takes_progress = request.progress_notify;

        let slot = cx.watchers.add(
            cx.id,
            filter,
            if is_compacted || is_lost { NEVER } else { next },
            store.revision(),
        );
        let resumes_at = if start > Revision(0) { start } else { store.revision() };
        cx.watchers[slot].state = WatchState {
            id,
            start,
            resumes_at,
            accepts_fragments: takes_fragments,
            wants_progress: takes_progress,
            ..WatchState::default()
        };

        self.slots.insert(id, slot);
        self.peak_watch_count = self.peak_watch_count.max(self.slots.len());
        // Unlike in etcd, a client may reuse the id of a watch that ended as compacted without
        // cancelling it first.
        if self.compacted_ids.remove(&id) {
            self.free_memory(ID_BYTES);
        }
        self.future_starts.extend((start > self.horizon).then_some((start, id)));
        self.send(WatchResponse { created: true, ..response(id, store.revision(), cx) });

        // A watch that starts at a compacted revision may still continue, if the store can prove
        // that the compacted revisions had no event for it. Start that check. If it is impossible,
        // or if the start revision was lost in a restore, end the watch as compacted.
        if is_compacted && self.begin_resuming(slot, start, cx) {
            cx.watchers.wake(slot);
        } else if is_compacted || is_lost {
            self.schedule_expiry(slot, cx);
        }
        Ok(())
    }

    /// Returns the next unused watch id. Skips the ids of watches that ended as compacted, because
    /// the client may still cancel those.
    fn choose_id(&mut self) -> i64 {
        let mut id = self.next_id;
        let mut open = self.slots.range(id..).map(|(id, _)| *id).peekable();
        let mut compacted = self.compacted_ids.range(id..).copied().peekable();
        while open.next_if_eq(&id).or_else(|| compacted.next_if_eq(&id)).is_some() {
            id += 1;
        }
        self.next_id = id + 1;
        id
    }

    /// Ends a watch, and frees its id. As in etcd, an unknown id gets no response.
    pub(super) fn cancel(&mut self, id: i64, cancel_reason: String, cx: &mut HandlerContext<'_>) {
        if self.remove(id, cx).is_none() && !self.compacted_ids.remove(&id) {
            return;
        }
        self.free_memory(ID_BYTES);

        let head = response(id, cx.replica.store().revision(), cx);
        self.send(WatchResponse { canceled: true, cancel_reason, ..head });
    }
}

/// Returns whether a watch starts so far beyond the store's revision that the data must have been
/// replaced by an earlier state, such as a backup. Such a watch would never get an event, so it is
/// ended as compacted, which makes its client read the keys again.
///
/// Returns false if the store has no key in the watched range. The cluster may then have lost its
/// data by accident, and a client that read the keys again would discard its cached ones.
fn is_rolled_back(store: &Store, filter: &EventFilter, start: Revision) -> bool {
    start.0 > store.revision().0 + MAX_LAG && start < UNREACHABLE && store.has_key_in(filter)
}
