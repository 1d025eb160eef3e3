//! Detects that a cluster was rolled back to an earlier state but has kept its id. That happens
//! when it restarts from a copy of its data directories, or after a restore of etcd.
//!
//! Such a cluster is at a lower revision than the watch has already seen. If new writes have
//! overtaken that revision, the cluster's history lacks the last put or delete that the watch has
//! delivered. So a rollback goes undetected only if it has undone neither of these changes, or
//! their revisions are compacted.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use bytes::Bytes;
use tonic::{Code, Status};

use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::mvccpb::{Event, KeyValue};
use crate::reason::ErrorReason;
use crate::request::{CallAttempt, etcd_kv_client};

/// The longest value that is kept for the comparison. For a longer value, only the revisions are
/// compared.
const MAX_VALUE_BYTES: usize = 4 << 10;

/// The highest revision, the last put and the last delete that a watch has seen. A new stream is
/// checked against them.
#[derive(Default)]
pub(super) struct RollbackDetector {
    /// The highest revision that is known to exist.
    revision: Arc<AtomicI64>,
    last_put: Option<KeyValue>,
    last_delete: Option<KeyValue>,
}

impl RollbackDetector {
    /// Creates a detector for a caller that has listed keys at `revision`. `newest` is the most
    /// recently written of those keys.
    pub(super) fn of_list(revision: u64, newest: Option<&KeyValue>) -> RollbackDetector {
        let revision = Arc::new(revision.cast_signed().into());
        RollbackDetector { revision, last_put: newest.map(copy_for_comparison), last_delete: None }
    }

    /// Returns a shared handle to the highest known revision, which the watch's task keeps raising.
    pub(super) fn shared_revision(&self) -> Arc<AtomicI64> {
        Arc::clone(&self.revision)
    }

    pub(super) fn record_revision(&mut self, revision: i64) {
        self.revision.fetch_max(revision, Relaxed);
    }

    /// Records the last event of a revision.
    pub(super) fn record_event(&mut self, event: &Event) {
        let last = if event.is_delete() { &mut self.last_delete } else { &mut self.last_put };
        *last = event.kv.as_ref().map(copy_for_comparison);
    }

    /// Returns false if the history of `member` lacks something that the watch has seen. `revision`
    /// is the member's current revision, from a linearizable read.
    pub(super) async fn matches_history_of(
        &self,
        member: &CallAttempt,
        revision: i64,
    ) -> Result<bool, Status> {
        Ok(revision >= self.revision.load(Relaxed)
            && may_have_change(member, self.last_put.as_ref(), SeenChangeKind::Put).await?
            && may_have_change(member, self.last_delete.as_ref(), SeenChangeKind::Delete).await?)
    }
}

/// The kind of a change that a watch has delivered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SeenChangeKind {
    Put,
    Delete,
}

/// Reads the key of `change` at the revision of that change. Returns false if the result
/// contradicts it.
async fn may_have_change(
    member: &CallAttempt,
    change: Option<&KeyValue>,
    kind: SeenChangeKind,
) -> Result<bool, Status> {
    let Some(change) = change else { return Ok(true) };
    let read = RangeRequest::new(change.key.clone()).at_revision(change.revision());
    let read = member.request(RangeRequest { keys_only: change.value.is_empty(), ..read });
    match etcd_kv_client(member.channel.clone()).range(read).await {
        Ok(response) => Ok(response.get_ref().kvs.first().map(copy_for_comparison).as_ref()
            == (kind == SeenChangeKind::Put).then_some(change)),
        // The revision is compacted, so it cannot be checked. `etcd grpc-proxy` drops the code of
        // that error and keeps only its text.
        Err(status)
            if status.code() == Code::OutOfRange
                || ErrorReason::of(&status) == Some(ErrorReason::Compacted) =>
        {
            Ok(true)
        }
        Err(status) => Err(status),
    }
}

/// Copies the fields that the comparison needs. A shallow clone would keep the buffer of the whole
/// response in memory.
fn copy_for_comparison(pair: &KeyValue) -> KeyValue {
    let value = if pair.value.len() <= MAX_VALUE_BYTES { &pair.value[..] } else { &[] };
    let [key, value] = [&pair.key[..], value].map(Bytes::copy_from_slice);
    KeyValue { key, value, lease: 0, ..*pair }
}
