//! Detects that a watch has caught up, on old releases of etcd whose progress responses are
//! unreliable.
//!
//! The client creates *sentinel* watches on the same stream. They start at a compacted revision, so
//! etcd cancels each of them.
//!
//! etcd serves the watches that are behind in rounds. A round first cancels the compacted watches,
//! and then sends the next events of the others, all through one queue. So a watch has caught up if
//! it gets no event between the cancellations of two sentinels. A round takes at most 512 watches,
//! so this method can report the end too early if etcd has more watches that are behind.

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};

/// A start revision that every etcd treats as compacted. An etcd that was never compacted has -1 as
/// its compacted revision.
const ALWAYS_COMPACTED: i64 = -2;

/// Creates sentinel watches for one history, and derives its progress from their cancellations.
pub(super) struct ProgressSentinel {
    key: Bytes,
    /// The id of the history's own watch.
    watch_id: i64,
    /// The header of a linearizable read from before the watch was created. It becomes the header
    /// of the synthetic progress response.
    header: ResponseHeader,
    /// True if no event has arrived since the last sentinel was cancelled.
    is_quiet: bool,
}

impl ProgressSentinel {
    pub(super) fn new(key: Bytes, watch_id: i64, header: ResponseHeader) -> ProgressSentinel {
        ProgressSentinel { key, watch_id, header, is_quiet: false }
    }

    pub(super) fn request(&self) -> WatchRequest {
        let watch = WatchCreateRequest {
            start_revision: ALWAYS_COMPACTED,
            ..WatchCreateRequest::new(self.key.clone())
        };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }
    }

    /// Filters out the responses of the sentinel watches. Once two sentinels are cancelled with no
    /// event in between, returns a synthetic progress response, as a fixed etcd would have sent it.
    pub(super) fn translate(
        &mut self,
        response: WatchResponse,
        requests: &mpsc::Sender<WatchRequest>,
    ) -> Option<WatchResponse> {
        if response.compact_revision != 0 && response.watch_id != self.watch_id {
            if std::mem::replace(&mut self.is_quiet, true) {
                return Some(WatchResponse { header: Some(self.header), ..<_>::default() });
            }
            let _ = requests.try_send(self.request());
            return None;
        }

        self.is_quiet &= response.events.is_empty();
        (response.canceled || !response.events.is_empty()).then_some(response)
    }
}
