//! Learns the progress of a watch on an old etcd from further watches of a compacted revision, on the same stream.
//!
//! etcd serves the watches that are behind in rounds. A round first cancels the compacted ones, and then sends
//! the next events of the others, all through one queue. So a watch has caught up if it gets no event between
//! two such cancellations. A round takes at most 512 watches, so this can end early on an etcd that has more
//! of them behind.

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};

/// A revision that counts as compacted on every etcd. One that was never compacted has -1 as its compaction.
const ALWAYS_COMPACTED: i64 = -2;

/// The watches that follow one history.
pub(super) struct Sentinel {
    key: Bytes,
    /// The watch of the history.
    watch_id: i64,
    /// The header of a read before that watch.
    header: ResponseHeader,
    /// No event has followed the last cancellation.
    is_quiet: bool,
}

impl Sentinel {
    pub(super) fn new(key: Bytes, watch_id: i64, header: ResponseHeader) -> Sentinel {
        Sentinel { key, watch_id, header, is_quiet: false }
    }

    pub(super) fn request(&self) -> WatchRequest {
        let watch = WatchCreateRequest {
            start_revision: ALWAYS_COMPACTED,
            ..WatchCreateRequest::new(self.key.clone())
        };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }
    }

    /// Returns the response that a later release would have sent, if any.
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
