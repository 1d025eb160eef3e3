//! Detects that a watch has fallen behind a compaction, on releases of etcd that would then
//! silently skip events.
//!
//! etcd cancels a compacted watch by queuing a response on its stream. If that queue is full,
//! releases before 3.4.31 and 3.5.13 instead continue the watch at the current revision, and
//! nothing in the stream shows the gap.
//!
//! But the 128 responses in the full queue still arrive before the gap, and their revisions are
//! compacted by then. So the client regularly reads at the revision that it has just received, and
//! abandons the stream if two reads in a row fail. The next stream then reports the compaction. A
//! single failure is normal: the latest revision can be compacted while its response is in flight.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::proto::etcdserverpb::RangeRequest;
use crate::reason::ErrorReason;
use crate::request::{CallAttempt, etcd_kv_client};

/// The number of responses with events between two checks. It is below half of etcd's queue of 128,
/// so that two checks fall within any full queue, even if that also holds a few responses without
/// events.
pub(super) const CHECK_INTERVAL: u32 = 60;

/// Checks periodically whether the revisions that one watch stream delivers are already compacted.
#[derive(Default)]
pub(super) struct CompactionLagCheck {
    unchecked_responses: u32,
    was_compacted: bool,
}

impl CompactionLagCheck {
    /// Counts a response whose events end at `revision`, and periodically checks whether that
    /// revision is compacted. Returns false if the stream may have a gap ahead, or the member does
    /// not respond within `limit`.
    pub(super) async fn check_after_response(
        &mut self,
        member: &CallAttempt,
        key: &Bytes,
        revision: u64,
        limit: Duration,
    ) -> bool {
        self.unchecked_responses = (self.unchecked_responses + 1) % CHECK_INTERVAL;
        if self.unchecked_responses > 0 {
            return true;
        }

        let read = RangeRequest::new(key.clone()).at_revision(revision).count_only();
        let mut client = etcd_kv_client(member.channel.clone());
        let is_compacted = match timeout(limit, client.range(member.stream_request(read))).await {
            Ok(Ok(_)) => false,
            Ok(Err(status)) if ErrorReason::of(&status) == Some(ErrorReason::Compacted) => true,
            Ok(Err(_)) | Err(_) => return false,
        };
        let was_compacted = std::mem::replace(&mut self.was_compacted, is_compacted);
        !(was_compacted && is_compacted)
    }
}
