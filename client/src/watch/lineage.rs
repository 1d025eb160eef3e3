//! Notices a cluster that has gone back to an earlier state and kept its id, as after a return to a copy of
//! its directories, or a restore of etcd.
//!
//! Such a cluster is at a lower revision than the watch has seen. If new writes have overtaken that
//! revision, its history lacks the last changes that the watch has delivered. The return then goes
//! unnoticed only if it has undone none of these, or their revisions are compacted.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use bytes::Bytes;
use tonic::{Code, Status};

use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::mvccpb::{Event, KeyValue};
use crate::reason::Reason;
use crate::request::{Try, connect_etcd};

/// The longest value that is compared. Of a longer one, only the revisions are.
const MAX_VALUE_BYTES: usize = 4 << 10;

/// What a watch knows of its cluster's history.
#[derive(Default)]
pub(super) struct Lineage {
    /// The highest revision that is known to exist.
    revision: Arc<AtomicI64>,
    put: Option<KeyValue>,
    delete: Option<KeyValue>,
}

impl Lineage {
    pub(super) fn of_list(revision: u64, newest: Option<&KeyValue>) -> Lineage {
        let revision = Arc::new(revision.cast_signed().into());
        Lineage { revision, put: newest.map(excerpt), delete: None }
    }

    /// Returns the highest known revision, which goes on rising in the task of the watch.
    pub(super) fn reached(&self) -> Arc<AtomicI64> {
        Arc::clone(&self.revision)
    }

    pub(super) fn reach(&mut self, revision: i64) {
        self.revision.fetch_max(revision, Relaxed);
    }

    /// Notes the last event of a revision.
    pub(super) fn note(&mut self, event: &Event) {
        let last = if event.is_delete() { &mut self.delete } else { &mut self.put };
        *last = event.kv.as_ref().map(excerpt);
    }

    /// Returns false if `member`, which a linearizable read has found at `revision`, has another history.
    pub(super) async fn is_continued_by(
        &self,
        member: &Try,
        revision: i64,
    ) -> Result<bool, Status> {
        Ok(revision >= self.revision.load(Relaxed)
            && may_have(member, self.put.as_ref(), true).await?
            && may_have(member, self.delete.as_ref(), false).await?)
    }
}

/// Returns false if the key of a change had another state at that revision.
async fn may_have(member: &Try, change: Option<&KeyValue>, is_put: bool) -> Result<bool, Status> {
    let Some(change) = change else { return Ok(true) };
    let read = RangeRequest::new(change.key.clone()).at_revision(change.revision());
    let read = member.request(RangeRequest { keys_only: change.value.is_empty(), ..read });
    match connect_etcd(member.channel.clone()).range(read).await {
        Ok(found) => {
            Ok(found.get_ref().kvs.first().map(excerpt).as_ref() == is_put.then_some(change))
        }
        // The revision is compacted. `etcd grpc-proxy` keeps only the text of that error.
        Err(status)
            if status.code() == Code::OutOfRange
                || Reason::of(&status) == Some(Reason::Compacted) =>
        {
            Ok(true)
        }
        Err(status) => Err(status),
    }
}

/// Copies the compared fields, which would otherwise keep their whole response in memory.
fn excerpt(pair: &KeyValue) -> KeyValue {
    let value = if pair.value.len() <= MAX_VALUE_BYTES { &pair.value[..] } else { &[] };
    let [key, value] = [&pair.key[..], value].map(Bytes::copy_from_slice);
    KeyValue { key, value, lease: 0, ..*pair }
}
