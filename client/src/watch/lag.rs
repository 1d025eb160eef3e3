//! Notices a watch that an old etcd is about to move past a compaction.
//!
//! etcd cancels a compacted watch through the queue of its stream. If that queue is full, releases before 3.4.31
//! and 3.5.13 instead continue the watch at the present revision, and nothing in the stream shows the gap.
//!
//! But the 128 responses of the full queue still arrive before the gap, and their revisions are compacted by then.
//! So the client regularly reads at the revision that it has just received, and leaves the stream if two reads in
//! a row fail. The next stream then reports the compaction. A single failure is normal when the latest revision
//! is compacted while a response is in flight.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::proto::etcdserverpb::RangeRequest;
use crate::reason::Reason;
use crate::request::{Try, connect_etcd};

/// The number of responses with events from one read to the next. Two reads fall within any full queue, although
/// it may also hold a few other responses.
pub(super) const CHECK_INTERVAL: u32 = 60;

/// The checks of one stream.
#[derive(Default)]
pub(super) struct Lag {
    unchecked_responses: u32,
    was_compacted: bool,
}

impl Lag {
    /// Counts a response whose events end with `revision`. Returns false if the stream may have a gap ahead, or
    /// the member does not answer within `limit`.
    pub(super) async fn is_safe(
        &mut self,
        member: &Try,
        key: &Bytes,
        revision: u64,
        limit: Duration,
    ) -> bool {
        self.unchecked_responses = (self.unchecked_responses + 1) % CHECK_INTERVAL;
        if self.unchecked_responses > 0 {
            return true;
        }

        let read = RangeRequest::new(key.clone()).at_revision(revision).count_only();
        let mut client = connect_etcd(member.channel.clone());
        let is_compacted = match timeout(limit, client.range(member.stream_request(read))).await {
            Ok(Ok(_)) => false,
            Ok(Err(status)) if Reason::of(&status) == Some(Reason::Compacted) => true,
            Ok(Err(_)) | Err(_) => return false,
        };
        let was_compacted = std::mem::replace(&mut self.was_compacted, is_compacted);
        !(was_compacted && is_compacted)
    }
}
