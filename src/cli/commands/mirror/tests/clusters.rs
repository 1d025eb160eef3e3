//! Models the source and the target of a mirror as two in-memory stores.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_client::etcdserverpb::compare::{CompareResult, TargetUnion};
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::response_op::Response;
use mokv_client::etcdserverpb::{RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
use mokv_client::mvccpb::event::EventType;
use mokv_client::{Compare, Error, Event, KeyValue, PutRequest, TxnRequest};

pub(super) const CHECKPOINT_KEY: &[u8] = b"mokv/mirrors/";

pub(super) type ModelKeys = BTreeMap<Bytes, KeyValue>;

/// A put, or the delete of a key.
pub(super) enum ModelWrite {
    Put(PutRequest),
    Delete(Bytes),
}

/// Applies a write at `revision`, and returns its event.
fn apply(keys: &mut ModelKeys, write: ModelWrite, revision: u64) -> Option<Event> {
    let mod_revision = revision.cast_signed();
    let (kind, pair) = match write {
        ModelWrite::Delete(key) => {
            keys.remove(&key)?;
            (EventType::Delete, KeyValue { key, mod_revision, ..KeyValue::default() })
        }
        ModelWrite::Put(PutRequest { key, value, lease, version, .. }) => {
            let old = keys.get(&key);
            let create_revision = old.map_or(mod_revision, |old| old.create_revision);
            let version = version.unwrap_or(old.map_or(1, |old| old.version + 1));
            let pair = KeyValue { key, value, lease, create_revision, mod_revision, version };
            keys.insert(pair.key.clone(), pair.clone());
            (EventType::Put, pair)
        }
    };
    Some(Event { r#type: kind.into(), kv: Some(pair), prev_kv: None })
}

#[derive(Default)]
pub(super) struct ModelSource {
    pub(super) revision: u64,
    pub(super) compacted: u64,
    pub(super) keys: ModelKeys,
    pub(super) leases: BTreeSet<i64>,
    pub(super) log: Vec<Event>,
}

impl ModelSource {
    /// Makes writes at one revision.
    pub(super) fn write(&mut self, writes: Vec<ModelWrite>) {
        self.revision += 1;
        for write in writes {
            self.log.extend(apply(&mut self.keys, write, self.revision));
        }
    }

    pub(super) fn keys_at(&self, revision: u64) -> ModelKeys {
        let mut keys = ModelKeys::new();
        for event in self.log.iter().take_while(|event| event.revision() <= revision) {
            let pair = event.kv.clone().unwrap();
            if event.is_delete() {
                keys.remove(&pair.key)
            } else {
                keys.insert(pair.key.clone(), pair)
            };
        }
        keys
    }
}

#[derive(Clone, Default)]
pub(super) struct ModelTarget {
    pub(super) revision: u64,
    pub(super) keys: ModelKeys,
    /// The times at which the leases expire.
    pub(super) leases: BTreeMap<i64, u64>,
    /// The keys that a moved program has put or deleted, or that the operator has kept, and that
    /// the mirror has not written since. Each has the source's revision at that time.
    pub(super) foreign_keys: BTreeMap<Bytes, u64>,
    /// The revision of each key's last put by a moved program, unless a start has adopted the key.
    pub(super) foreign_puts: BTreeMap<Bytes, u64>,
    /// The keys without a lease that a moved program has deleted. The source never deletes them.
    pub(super) deleted_keys: BTreeSet<Bytes>,
    /// The keys that have expired since their last put, with their leases.
    pub(super) expired_keys: BTreeMap<Bytes, i64>,
    /// The revision of each key's last delete, and the lease that it had.
    pub(super) deletes: BTreeMap<Bytes, (u64, i64)>,
    /// The revisions that have put the checkpoint.
    pub(super) checkpoint_revisions: BTreeSet<u64>,
    pub(super) compacted: u64,
    pub(super) max_writes: usize,
    /// The maximum number of keys.
    pub(super) quota: usize,
    /// If true, the compares of all keys but the checkpoint hold.
    pub(super) ignores_guards: bool,
    /// A key of a moved program that the mirror has changed.
    pub(super) overwritten_key: Option<Bytes>,
}

impl ModelTarget {
    /// Makes the write of a moved program.
    pub(super) fn write_foreign(&mut self, write: ModelWrite, source_revision: u64) {
        self.revision += 1;
        if let Some(event) = self.apply(write) {
            let key = Bytes::copy_from_slice(event.key());
            self.foreign_keys.entry(key.clone()).or_insert(source_revision);
            if event.is_delete() {
                self.deleted_keys.insert(key);
            } else {
                self.foreign_puts.insert(key, self.revision);
            }
        }
    }

    /// Ends the leases that are due. A moved program's claim to a key ends with its lease.
    pub(super) fn expire(&mut self, now_ms: u64) {
        if self.leases.extract_if(.., |_, end_ms| *end_ms <= now_ms).count() > 0 {
            self.revision += 1;
            let expired = self
                .keys
                .values()
                .filter(|pair| pair.lease != 0 && !self.leases.contains_key(&pair.lease));
            for KeyValue { key, lease, .. } in Vec::from_iter(expired.cloned()) {
                self.apply(ModelWrite::Delete(key.clone()));
                self.foreign_keys.remove(&key);
                self.expired_keys.insert(key, lease);
            }
        }
    }

    /// Applies a write at the current revision, and records it in the history.
    fn apply(&mut self, write: ModelWrite) -> Option<Event> {
        match &write {
            ModelWrite::Put(put) if put.key == CHECKPOINT_KEY => {
                self.checkpoint_revisions.insert(self.revision);
            }
            ModelWrite::Delete(key) if let Some(pair) = self.keys.get(key) => {
                self.deletes.insert(key.clone(), (self.revision, pair.lease));
            }
            _ => {}
        }
        apply(&mut self.keys, write, self.revision)
    }

    /// Returns the lease that a key had before its last delete, if the history has that.
    pub(super) fn last_lease(&self, key: &[u8]) -> Option<i64> {
        self.deletes
            .get(key)
            .filter(|(revision, _)| *revision > self.compacted)
            .map(|(_, lease)| *lease)
    }

    /// Returns whether the history shows that `revision` has put the checkpoint.
    pub(super) fn is_own(&self, revision: u64) -> bool {
        revision >= self.compacted && self.checkpoint_revisions.contains(&revision)
    }

    /// Executes a transaction of the mirror.
    pub(super) fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Error> {
        let mut writes = Vec::new();
        let response = self.evaluate(request, &mut writes);
        self.check(&writes)?;

        self.revision += u64::from(!writes.is_empty());
        for write in writes {
            let (ModelWrite::Put(PutRequest { key, .. }) | ModelWrite::Delete(key)) = &write;
            let is_foreign = self
                .keys
                .get(key)
                .is_some_and(|pair| self.foreign_puts.get(key) == Some(&pair.revision()));
            if is_foreign || self.deleted_keys.contains(key) {
                self.overwritten_key = Some(key.clone());
            }
            self.foreign_keys.remove(key);
            self.expired_keys.remove(key);
            self.apply(write);
        }
        let header =
            ResponseHeader { revision: self.revision.cast_signed(), ..ResponseHeader::default() };
        Ok(TxnResponse { header: Some(header), ..response })
    }

    fn check(&self, writes: &[ModelWrite]) -> Result<(), Error> {
        if writes.len() > self.max_writes {
            let message = "a:1: etcdserver: too many operations in txn request".to_owned();
            return Err(Error::Invalid { message });
        }

        let mut key_count = self.keys.len();
        for write in writes {
            match write {
                ModelWrite::Put(put) if put.lease != 0 && !self.leases.contains_key(&put.lease) => {
                    return Err(Error::NotFound);
                }
                ModelWrite::Put(put) => key_count += usize::from(!self.keys.contains_key(&put.key)),
                ModelWrite::Delete(key) => key_count -= usize::from(self.keys.contains_key(key)),
            }
        }
        (key_count <= self.quota.max(self.keys.len())).ok_or_else(|| Error::Other {
            code: "RESOURCE_EXHAUSTED".to_owned(),
            message: "a:1: prefix quota exceeded".to_owned(),
        })
    }

    /// Evaluates the compares of a transaction, and collects the writes that it would make.
    fn evaluate(&self, request: TxnRequest, writes: &mut Vec<ModelWrite>) -> TxnResponse {
        let succeeded = request.compare.iter().all(|compare| self.holds(compare));
        let mut responses = Vec::new();
        for operation in if succeeded { request.success } else { request.failure } {
            match operation.request.unwrap() {
                Request::RequestPut(put) => writes.push(ModelWrite::Put(put)),
                Request::RequestDeleteRange(delete) => writes.push(ModelWrite::Delete(delete.key)),
                Request::RequestTxn(inner) => {
                    responses.push(Response::ResponseTxn(self.evaluate(inner, writes)))
                }
                Request::RequestRange(range) => {
                    let kvs = Vec::from_iter(self.keys.get(&range.key).cloned());
                    responses.push(Response::ResponseRange(RangeResponse {
                        kvs,
                        ..RangeResponse::default()
                    }));
                }
                other => unreachable!("a mirror sends no {other:?}"),
            }
        }
        let responses =
            responses.into_iter().map(|response| ResponseOp { response: Some(response) });
        TxnResponse { header: None, succeeded, responses: responses.collect() }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let pair = self.keys.get(&compare.key).cloned().unwrap_or_default();
        let ordering = match compare.target_union.as_ref().unwrap() {
            TargetUnion::ModRevision(_) if self.ignores_guards => return true,
            TargetUnion::ModRevision(revision) => pair.mod_revision.cmp(revision),
            TargetUnion::Version(version) => pair.version.cmp(version),
            TargetUnion::Value(value) => pair.value.cmp(value),
            other => unreachable!("a mirror compares no {other:?}"),
        };
        match compare.result() {
            CompareResult::Equal => ordering.is_eq(),
            CompareResult::Greater => ordering.is_gt(),
            CompareResult::Less => ordering.is_lt(),
            CompareResult::NotEqual => ordering.is_ne(),
        }
    }
}

/// Removes the compares and the put of the checkpoint from a transaction.
pub(super) fn without_checkpoint(mut request: TxnRequest) -> TxnRequest {
    request.compare.retain(|compare| compare.key != CHECKPOINT_KEY);
    request.success.retain_mut(|operation| match operation.request.as_mut().unwrap() {
        Request::RequestPut(put) => put.key != CHECKPOINT_KEY,
        Request::RequestTxn(inner) => {
            *inner = without_checkpoint(std::mem::take(inner));
            true
        }
        _ => true,
    });
    request
}
