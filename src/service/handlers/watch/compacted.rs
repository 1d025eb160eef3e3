//! Ends watches as compacted, and keeps their ids until the client cancels them. A watch *ends as
//! compacted* if the events that it needs are no longer in the store.
//!
//! In etcd, such a watch exists until the client cancels it, and the cancellation gets a response.
//! The Node.js library etcd3 waits for that response.
//!
//! Some clients never cancel, so the number of kept ids is bounded. A stream keeps as many ids as
//! it has ever had watches at once, because restoring a backup ends all of them together. Each id
//! retains [`ID_BYTES`] of the memory that its watch had reserved, and is evicted if a new watch
//! would not fit otherwise. The lowest id is evicted first, which for nearly all clients is the
//! oldest.

use super::{WatchStream, response};
use crate::proto::etcdserverpb::WatchResponse;
use crate::service::context::HandlerContext;
use crate::types::Revision;

/// The memory that is counted for remembering a watch id. It stays reserved after a watch has ended
/// as compacted, because the id is kept to answer the client's cancel request.
pub(super) const ID_BYTES: usize = 32;
/// The ids of watches that ended as compacted are kept to answer later cancel requests. A stream
/// keeps as many as it has ever had watches at once, but may always keep this many.
const MIN_KEPT_IDS: usize = 64;

impl WatchStream {
    /// Ends a watch that needs events from before revision `first`.
    pub(super) fn end_as_compacted(
        &mut self,
        id: i64,
        first: Revision,
        cx: &mut HandlerContext<'_>,
    ) {
        let Some(slot) = self.remove(id, cx) else { return };
        cx.watchers.compacted_count += 1;
        cx.shared.compacted_watches.borrow_mut().push(cx.watchers[slot].filter.clone());

        if self.compacted_ids.len() >= self.peak_watch_count.max(MIN_KEPT_IDS) {
            self.compacted_ids.pop_first();
            self.free_memory(ID_BYTES);
        }
        self.compacted_ids.insert(id);

        // As in etcd, this response has no revision.
        let compact_revision = first.0.cast_signed();
        self.send(WatchResponse {
            canceled: true,
            compact_revision,
            ..response(id, Revision(0), cx)
        });
    }

    /// Reserves `bytes` of the memory budget for a new watch. If the budget is exhausted, frees
    /// memory by forgetting ids of watches that ended as compacted, which are kept only to answer
    /// cancel requests. Returns false if that is not enough.
    pub(super) fn reserve_memory(&mut self, bytes: usize) -> bool {
        let wanted_bytes = self.memory.amount() + bytes;
        if self.memory.resize(wanted_bytes) {
            return true;
        }

        let ids = bytes.div_ceil(ID_BYTES);
        if ids > self.compacted_ids.len() {
            return false;
        }
        for _ in 0..ids {
            self.compacted_ids.pop_first();
        }
        self.memory.resize(wanted_bytes - ids * ID_BYTES)
    }

    pub(super) fn free_memory(&mut self, bytes: usize) {
        let fits = self.memory.resize(self.memory.amount() - bytes);
        assert!(fits, "a permit can always shrink");
    }
}
