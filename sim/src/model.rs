//! A simple reference model of the store, against which the simulator checks the real store's responses.
//!
//! The model keeps every version for ever, has no index, and scans all keys for every request. It shares neither data structures nor code with the store, so it is unlikely to share its bugs.

mod access;
mod claims;
mod leases;
mod quotas;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mokv::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mokv::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::response_op::Response;
use mokv::proto::etcdserverpb::watch_create_request::FilterType;
use mokv::proto::etcdserverpb::{
    Compare, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use mokv::proto::mvccpb::event::EventType;
use mokv::proto::mvccpb::{Event, KeyValue};
use mokv::store::{Applied, Effect, Store, StoreError, Version};
use mokv::types::{Command, Entry, Lease, Revision};

use self::access::Versions;
pub(super) use self::access::{Need, Rights, user_of};
pub(super) use self::quotas::charge;

/// All keys and their history.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    revision: i64,
    compacted: i64,
    /// Whether the upgrade from the first store format, which kept no history, has been applied.
    is_upgraded: bool,
    /// The versions of each key, oldest first. A delete is recorded as a tombstone whose `version` is 0.
    keys: BTreeMap<Bytes, Vec<KeyValue>>,
    /// All versions, in the order of their writes.
    changes: Vec<KeyValue>,
    pub(super) leases: BTreeMap<i64, Lease>,
    /// The leases that have expired since the invariant checker last drained this list.
    pub(super) expired: Vec<i64>,
    claims: claims::Claims,
    pub(super) quotas: quotas::Quotas,
    versions: Versions,
    /// The commands that were rejected for lack of permission since the invariant checker last drained this list.
    pub(super) refused: Vec<Command>,
    /// The existing lock keys that withdrawals named, each with whether it was deleted. The invariant checker drains this list.
    pub(super) withdrawn: Vec<(KeyValue, bool)>,
}

impl Model {
    /// Returns the revision of the last change.
    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Drops the history before a revision, as a restore may.
    pub(super) fn keep_from(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
    }

    /// Raises the revision to `first` and drops the earlier history, as a restore or a forced recovery must. A watch may still start at `first`.
    pub(super) fn bump_to(&mut self, first: Revision) {
        self.revision = first.0.cast_signed();
        self.compacted = self.revision - 1;
    }

    /// Returns whether `store` has the same revision, the same current keys and values, and as many leases as this model.
    pub(super) fn is_in(&self, store: &Store) -> bool {
        let present = self.within(&[0], &[0], i64::MAX);
        let is_kept =
            |it: &KeyValue| store.get(&it.key).is_some_and(|kept| kept.value() == it.value);
        store.revision().0.cast_signed() == self.revision
            && (store.len(), store.leases().len()) == (present.len(), self.leases.len())
            && present.iter().all(is_kept)
    }

    /// Returns whether `versions` consist of exactly the model's keys at revision `first`, followed by its changes up to revision `last`.
    pub(super) fn is_shown_by(&self, versions: &[Version], first: i64, last: i64) -> bool {
        let keys = versions.iter().take_while(|it| it.revision().0.cast_signed() <= first);
        let changes = &versions[keys.clone().count()..];
        let mut kept: Vec<&Version> = Vec::new();
        for version in keys {
            if version.is_deleted() {
                // A transaction at `first` may have put the key, and then deleted it.
                kept.retain(|it| (it.key(), it.revision()) != (version.key(), version.revision()));
            } else {
                kept.push(version);
            }
        }
        kept.sort_by_key(|it| it.key());

        let found = kept.into_iter().chain(changes);
        let after = |at| self.changes.partition_point(|it| it.mod_revision <= at);
        let keys = self.within(&[0], &[0], first);
        let expected = keys.iter().chain(&self.changes[after(first)..after(last)]);
        let expected = expected.map(|it| (&it.key[..], &it.value[..], it.mod_revision));
        found.map(|it| (it.key(), it.value(), it.revision().0.cast_signed())).eq(expected)
    }

    /// Applies `entries` to rebuild an earlier state, and discards the events that the invariant checker would otherwise drain.
    pub(super) fn replay(&mut self, entries: &[&Entry]) {
        for command in entries.iter().flat_map(|entry| entry.commands().map_while(Result::ok)) {
            self.apply(&command);
        }
        (self.expired, self.refused, self.withdrawn) = Default::default();
    }

    /// Returns whether the store has been upgraded from its first format, and therefore keeps old versions.
    pub(super) fn is_upgraded(&self) -> bool {
        self.is_upgraded
    }

    /// Returns the first revision whose events every member must still have. A member may drop the events of the compacted revision itself if that revision contains no put.
    pub(super) fn first_sure_event(&self) -> i64 {
        let has_put =
            self.changes.iter().any(|it| it.mod_revision == self.compacted && it.version > 0);
        if has_put { self.compacted } else { self.compacted + 1 }
    }

    /// Returns the events of a watch up to revision `last`.
    pub(super) fn events(&self, watch: &WatchCreateRequest, last: i64) -> Vec<Event> {
        let event = |kv: &KeyValue| {
            let (kind, filter) = match kv.version {
                0 => (EventType::Delete, FilterType::Nodelete),
                _ => (EventType::Put, FilterType::Noput),
            };
            let is_wanted = is_inside(&kv.key, &watch.key, &watch.range_end)
                && watch.filters().all(|it| it != filter);
            is_wanted.then(|| {
                let prev_kv = self.get(&kv.key, kv.mod_revision - 1).filter(|_| watch.prev_kv);
                Event { r#type: kind.into(), kv: Some(kv.clone()), prev_kv: prev_kv.cloned() }
            })
        };
        let first = self.changes.partition_point(|it| it.mod_revision < watch.start_revision);
        self.changes[first..]
            .iter()
            .take_while(|it| it.mod_revision <= last)
            .filter_map(event)
            .collect()
    }

    /// Returns whether a transaction without writes could have this result at revision `at`.
    pub(super) fn may_read(
        &mut self,
        request: &TxnRequest,
        result: &Result<TxnResponse, StoreError>,
        at: i64,
    ) -> bool {
        let present = (self.revision, self.compacted);
        self.revision = at;
        if *result != Err(StoreError::Compacted) {
            // The member may lag behind the latest compactions, so a successful read of compacted history is valid too.
            self.compacted = 0;
        }
        let expected = self.execute(request, at);
        (self.revision, self.compacted) = present;
        expected == *result
    }

    /// Applies a command, and returns the expected result.
    pub(super) fn apply(&mut self, command: &Command) -> Applied {
        let result = match self.check_rights(command) {
            Ok(()) => self.execute_command(command),
            Err(refusal) => {
                self.refused.push(command.clone());
                Err(refusal.into())
            }
        };

        if !self.is_upgraded {
            self.compacted = self.revision;
        }
        Applied { revision: Revision(self.revision.cast_unsigned()), result }
    }

    fn execute_command(&mut self, command: &Command) -> Result<Effect, StoreError> {
        match command {
            Command::By(_, command) => self.execute_command(command),
            // The result of an auth change is never checked, so any value will do.
            Command::Auth(change) => {
                self.change_rights(change);
                Ok(Effect::Unchanged)
            }
            Command::Lease(command) => self.apply_lease(command),
            Command::Set { key, value } | Command::SetBy { key, value, .. } => {
                self.quotas.note(key, Some(value));
                self.check_quotas(self.revision)
                    .inspect_err(|_| _ = self.quotas.refused.insert(value.clone()))?;
                self.revision += 1;
                self.put(&PutRequest {
                    key: key.clone(),
                    value: value.clone(),
                    ..PutRequest::default()
                });
                Ok(Effect::Changed)
            }
            Command::Delete { key } => {
                let has_value = self.get(key, i64::MAX).is_some();
                if has_value || !self.is_upgraded {
                    self.revision += 1;
                }
                self.delete(key);
                Ok(if has_value || !self.is_upgraded { Effect::Changed } else { Effect::Unchanged })
            }
            Command::Txn(request) => {
                self.claims.yield_to(request);
                self.txn(request).map(|it| Effect::Txn(Box::new(it)))
            }
            Command::Quota(quota) => Ok(self.set_quota(quota)),
            Command::Batch(_) => Ok(Effect::Unchanged),
            Command::Claim(claim) => self.claim(claim),
            Command::Withdraw(withdrawal) => Ok(self.withdraw(withdrawal)),
            Command::Compact(Revision(at)) => self.compact(at.cast_signed()),
            Command::Upgrade(_) => {
                if !self.is_upgraded {
                    self.revision += 1;
                    self.compacted = if self.revision == 1 { 0 } else { self.revision };
                }
                self.is_upgraded = true;
                Ok(Effect::Unchanged)
            }
        }
    }

    /// Checks the response to a range that was read when the store had revision `at`.
    pub(super) fn check_range(
        &self,
        request: &RangeRequest,
        response: &Result<RangeResponse, StoreError>,
        at: i64,
    ) -> Result<(), String> {
        let is_right = match response {
            Ok(response) => *response == self.range(request, at),
            Err(StoreError::FutureRevision) => request.revision > at,
            Err(StoreError::Compacted) => (1..self.compacted).contains(&request.revision),
            Err(_) => false,
        };
        if is_right {
            return Ok(());
        }
        let expected = self.range(request, at);
        Err(format!("{request:?} at revision {at} returned {response:?}, not {expected:?}"))
    }

    fn compact(&mut self, at: i64) -> Result<Effect, StoreError> {
        if at <= self.compacted {
            return Err(StoreError::Compacted);
        }
        if at > self.revision {
            return Err(StoreError::FutureRevision);
        }
        self.compacted = at;
        Ok(Effect::Unchanged)
    }

    /// Returns the version of `key` at revision `at`, or `None` if the key did not exist then.
    pub(super) fn get(&self, key: &[u8], at: i64) -> Option<&KeyValue> {
        let versions = self.keys.get(key)?;
        versions.iter().rfind(|version| version.mod_revision <= at).filter(|it| it.version > 0)
    }

    fn put(&mut self, request: &PutRequest) -> Option<KeyValue> {
        let PutRequest { key, value, lease, ignore_value, ignore_lease, .. } = request;
        let before = self.get(key, i64::MAX).cloned();
        let kept = before.clone().filter(|_| self.is_upgraded).unwrap_or_default();
        let after = KeyValue {
            key: key.clone(),
            create_revision: if kept.version > 0 { kept.create_revision } else { self.revision },
            mod_revision: self.revision,
            version: kept.version + 1,
            value: if *ignore_value { kept.value } else { value.clone() },
            lease: if *ignore_lease { kept.lease } else { *lease },
        };
        self.record(after);
        before
    }

    fn delete(&mut self, key: &Bytes) {
        if self.get(key, i64::MAX).is_some() {
            self.record(KeyValue {
                key: key.clone(),
                mod_revision: self.revision,
                ..KeyValue::default()
            });
        }
    }

    fn record(&mut self, version: KeyValue) {
        self.claims.end(&version.key);
        self.keys.entry(version.key.clone()).or_default().push(version.clone());
        self.changes.push(version);
    }

    /// Returns the keys in the range from `start` to `end` that existed at revision `at`. The bounds follow etcd's convention.
    pub(super) fn within(&self, start: &[u8], end: &[u8], at: i64) -> Vec<KeyValue> {
        let keys = self.keys.keys().filter(|key| is_inside(key, start, end));
        keys.filter_map(|key| self.get(key, at)).cloned().collect()
    }

    fn range(&self, request: &RangeRequest, at: i64) -> RangeResponse {
        let read_at = if request.revision > 0 { request.revision } else { at };
        let mut kvs = self.within(&request.key, &request.range_end, read_at);
        let count = kvs.len() as i64;

        let most = |most: i64| if most == 0 { i64::MAX } else { most };
        let has_filters = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ] != [0; 4];
        kvs.retain(|it| {
            (request.min_mod_revision..=most(request.max_mod_revision)).contains(&it.mod_revision)
                && (request.min_create_revision..=most(request.max_create_revision))
                    .contains(&it.create_revision)
        });

        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        if request.sort_order() == SortOrder::None && !has_filters {
            // Like etcd: without a sort order or filters, it fetches only `limit + 1` keys, and sorts just those.
            kvs.truncate(limit.saturating_add(1));
        }
        let rank = |it: &KeyValue| match request.sort_target() {
            SortTarget::Key => (0, it.key.clone()),
            SortTarget::Version => (it.version, Bytes::new()),
            SortTarget::Create => (it.create_revision, Bytes::new()),
            SortTarget::Mod => (it.mod_revision, Bytes::new()),
            SortTarget::Value => (0, it.value.clone()),
        };
        match request.sort_order() {
            SortOrder::None | SortOrder::Ascend => kvs.sort_by_key(rank),
            SortOrder::Descend => kvs.sort_by_key(|it| Reverse(rank(it))),
        }

        let more = !request.count_only && kvs.len() > limit;
        kvs.truncate(if request.count_only { 0 } else { limit });
        if request.keys_only {
            kvs.iter_mut().for_each(|it| it.value = Bytes::new());
        }
        RangeResponse { header: header(at), kvs, more, count }
    }

    /// Executes a transaction, and rolls its changes back if it fails or exceeds a quota.
    fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, StoreError> {
        let before = self.revision;
        let changes = self.changes.len();
        let response = self.execute(request, before);
        let fits = self.check_quotas(before);
        let response = response.and_then(|response| fits.map(|()| response));
        if response.is_err() {
            self.revision = before;
            for undone in self.changes.drain(changes..) {
                self.keys.entry(undone.key).or_default().pop();
            }
        }
        response
    }

    /// Executes a transaction that began at revision `before`.
    fn execute(&mut self, request: &TxnRequest, before: i64) -> Result<TxnResponse, StoreError> {
        let next = before + 1;
        let succeeded = request.compare.iter().all(|compare| self.holds(compare, before));
        let operations = if succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::new();
        for operation in operations {
            let response = match operation.request.as_ref().ok_or(StoreError::KeyNotFound)? {
                Request::RequestRange(range) if range.revision > before => {
                    return Err(StoreError::FutureRevision);
                }
                Request::RequestRange(range)
                    if range.revision > 0 && range.revision < self.compacted =>
                {
                    return Err(StoreError::Compacted);
                }
                Request::RequestRange(range) => {
                    Response::ResponseRange(self.range(range, self.revision))
                }
                Request::RequestPut(put) => {
                    let needs_value = put.ignore_value || put.ignore_lease;
                    if put.lease != 0 && !self.leases.contains_key(&put.lease) {
                        return Err(StoreError::LeaseNotFound);
                    }
                    if needs_value && self.get(&put.key, before).is_none() {
                        return Err(StoreError::KeyNotFound);
                    }
                    if !put.ignore_value {
                        self.quotas.note(&put.key, Some(&put.value));
                    }
                    self.revision = next;
                    let prev_kv = self.put(put).filter(|_| put.prev_kv);
                    Response::ResponsePut(PutResponse { header: header(next), prev_kv })
                }
                Request::RequestDeleteRange(delete) => {
                    let gone = self.within(&delete.key, &delete.range_end, i64::MAX);
                    if delete.range_end.is_empty() {
                        self.quotas.note(&delete.key, None);
                    }
                    if !gone.is_empty() {
                        self.revision = next;
                    }
                    gone.iter().for_each(|it| self.delete(&it.key));
                    Response::ResponseDeleteRange(DeleteRangeResponse {
                        header: header(self.revision),
                        deleted: gone.len() as i64,
                        prev_kvs: if delete.prev_kv { gone } else { Vec::new() },
                    })
                }
                Request::RequestTxn(txn) => Response::ResponseTxn(self.execute(txn, before)?),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(0), succeeded, responses })
    }

    /// Evaluates `compare` against the keys at revision `at`.
    fn holds(&self, compare: &Compare, at: i64) -> bool {
        let found = self.within(&compare.key, &compare.range_end, at);
        if found.is_empty() {
            return compare.target() != CompareTarget::Value
                && matches(compare, &KeyValue::default());
        }
        found.iter().all(|it| matches(compare, it))
    }
}

fn is_inside(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}

fn matches(compare: &Compare, found: &KeyValue) -> bool {
    let order = match compare.target_union.as_ref().expect("each compare has a value") {
        TargetUnion::Version(expected) => found.version.cmp(expected),
        TargetUnion::CreateRevision(expected) => found.create_revision.cmp(expected),
        TargetUnion::ModRevision(expected) => found.mod_revision.cmp(expected),
        TargetUnion::Lease(expected) => found.lease.cmp(expected),
        TargetUnion::Value(expected) => found.value.cmp(expected),
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}

/// Returns a response header with only the revision set.
pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}
