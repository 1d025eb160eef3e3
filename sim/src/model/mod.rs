//! A simple reference model of the store, against which the simulator checks the real store's
//! responses.
//!
//! The model keeps every version for ever, has no index, and scans all keys for every request. It
//! shares neither data structures nor code with the store, so it is unlikely to share its bugs.

mod access;
mod claims;
mod key_leases;
mod leases;
mod numbers;
mod quotas;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mokv::proto::etcdserverpb::compare::{CompareResult, TargetUnion};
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
use mokv::store::{ApplyOutcome, CommandEffect, Store, StoreError, Version};
use mokv::types::{Command, Entry, Lease, Revision, StoreFormat};

use self::access::AuthVersions;
pub(super) use self::access::{AuthStateModel, NeededPermission, user_of};
pub(super) use self::leases::LeaseEvent;
pub(super) use self::numbers::number_of;
pub(super) use self::quotas::charge;

/// All keys and their history.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreModel {
    revision: i64,
    compacted: i64,
    /// True once a command has raised the store to a format with the extensions of transactions.
    pub(super) allows_extensions: bool,
    /// Whether the upgrade from the first store format, which kept no history, has been applied.
    is_upgraded: bool,
    /// The versions of each key, oldest first. A delete is recorded as a tombstone whose `version`
    /// is 0.
    keys: BTreeMap<Bytes, Vec<KeyValue>>,
    /// All versions, in the order of their writes.
    changes: Vec<KeyValue>,
    pub(super) leases: BTreeMap<i64, Lease>,
    /// The key for which each key lease was created.
    lease_keys: BTreeMap<i64, Bytes>,
    /// The changes of leases since the invariant checker last drained this list.
    pub(super) lease_events: Vec<LeaseEvent>,
    claims: claims::ClaimModel,
    pub(super) quotas: quotas::QuotaModel,
    auth_versions: AuthVersions,
    /// The commands that were rejected for lack of permission since the invariant checker last
    /// drained this list.
    pub(super) rejected: Vec<Command>,
    /// The existing lock keys that withdrawals named, each with whether it was deleted. The
    /// invariant checker drains this list.
    pub(super) withdrawn: Vec<(KeyValue, bool)>,
}

impl StoreModel {
    /// Returns the revision of the last change.
    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Drops the history before a revision with its orphaned leases, as a restore may.
    pub(super) fn keep_from(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
        self.drop_orphans();
    }

    /// Raises the revision to `first` and drops the earlier history, as a restore or a forced
    /// recovery must. A watch may still start at `first`.
    pub(super) fn bump_to(&mut self, first: Revision) {
        self.revision = first.0.cast_signed();
        self.compacted = self.revision - 1;
    }

    /// Returns whether `store` has the same revision, the same current keys and values, and as many
    /// leases as this model.
    pub(super) fn matches_store(&self, store: &Store) -> bool {
        let present = self.keys_in_range(&[0], &[0], i64::MAX);
        let is_kept =
            |kv: &KeyValue| store.get(&kv.key).is_some_and(|kept| kept.value() == kv.value);
        store.revision().0.cast_signed() == self.revision
            && (store.len(), store.lease_count()) == (present.len(), self.leases.len())
            && present.iter().all(is_kept)
    }

    /// Returns whether `versions` consist of exactly the model's keys at revision `first`, followed
    /// by its changes up to revision `last`.
    pub(super) fn matches_snapshot(&self, versions: &[Version], first: i64, last: i64) -> bool {
        let keys =
            versions.iter().take_while(|version| version.revision().0.cast_signed() <= first);
        let changes = &versions[keys.clone().count()..];
        let mut kept: Vec<&Version> = Vec::new();
        for version in keys {
            if version.is_deleted() {
                // A transaction at `first` may have put the key, and then deleted it.
                kept.retain(|earlier| {
                    (earlier.key(), earlier.revision()) != (version.key(), version.revision())
                });
            } else {
                kept.push(version);
            }
        }
        kept.sort_by_key(|version| version.key());

        let found = kept.into_iter().chain(changes);
        let after = |at| self.changes.partition_point(|kv| kv.mod_revision <= at);
        let keys = self.keys_in_range(&[0], &[0], first);
        let expected = keys.iter().chain(&self.changes[after(first)..after(last)]);
        let expected = expected.map(|kv| (&kv.key[..], &kv.value[..], kv.mod_revision));
        found
            .map(|version| (version.key(), version.value(), version.revision().0.cast_signed()))
            .eq(expected)
    }

    /// Applies `entries` to rebuild an earlier state, and discards the events that the invariant
    /// checker would otherwise drain.
    pub(super) fn replay(&mut self, entries: &[&Entry]) {
        for command in entries.iter().flat_map(|entry| entry.commands().map_while(Result::ok)) {
            self.apply(&command);
        }
        (self.lease_events, self.rejected, self.withdrawn) = Default::default();
    }

    /// Returns whether the store has been upgraded from its first format, and therefore keeps old
    /// versions.
    pub(super) fn is_upgraded(&self) -> bool {
        self.is_upgraded
    }

    /// Returns the first revision whose events every member must still have. A member may drop the
    /// events of the compacted revision itself if that revision contains no put.
    pub(super) fn first_retained_event(&self) -> i64 {
        let has_put =
            self.changes.iter().any(|kv| kv.mod_revision == self.compacted && kv.version > 0);
        if has_put { self.compacted } else { self.compacted + 1 }
    }

    /// Returns the events of a watch up to revision `last`.
    pub(super) fn events(&self, watch: &WatchCreateRequest, last: i64) -> Vec<Event> {
        let event = |kv: &KeyValue| {
            let (kind, filter) = match kv.version {
                0 => (EventType::Delete, FilterType::Nodelete),
                _ => (EventType::Put, FilterType::Noput),
            };
            let is_wanted = is_in_range(&kv.key, &watch.key, &watch.range_end)
                && watch.filters().all(|excluded| excluded != filter);
            is_wanted.then(|| {
                let prev_kv = self.get(&kv.key, kv.mod_revision - 1).filter(|_| watch.prev_kv);
                Event { r#type: kind.into(), kv: Some(kv.clone()), prev_kv: prev_kv.cloned() }
            })
        };
        let first = self.changes.partition_point(|kv| kv.mod_revision < watch.start_revision);
        self.changes[first..]
            .iter()
            .take_while(|kv| kv.mod_revision <= last)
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
            // The member may lag behind the latest compactions, so a successful read of compacted
            // history is valid too.
            self.compacted = 0;
        }
        let expected = self.execute(request, at);
        (self.revision, self.compacted) = present;

        // The store reports either the first error, or that of a number, depending on the size of
        // the transaction.
        expected == *result
            || self.check_numbers(request, at).is_err_and(|error| *result == Err(error))
    }

    /// Applies a command, and returns the expected result.
    pub(super) fn apply(&mut self, command: &Command) -> ApplyOutcome {
        let result = match self.check_permissions(command) {
            Ok(()) => self.execute_command(command),
            Err(error) => {
                self.rejected.push(command.clone());
                Err(error.into())
            }
        };

        if !self.is_upgraded {
            self.compacted = self.revision;
        }
        ApplyOutcome { revision: Revision(self.revision.cast_unsigned()), result }
    }

    fn execute_command(&mut self, command: &Command) -> Result<CommandEffect, StoreError> {
        match command {
            Command::AsUser(_, command) => self.execute_command(command),
            // The result of an auth change is never checked, so any value will do.
            Command::Auth(change) => {
                self.apply_auth_change(change);
                Ok(CommandEffect::Unchanged)
            }
            Command::Lease(command) => self.apply_lease(command),
            Command::Set { key, value } | Command::SetAsUser { key, value, .. } => {
                self.quotas.record_write(key, Some(value));
                self.check_quotas(self.revision)
                    .inspect_err(|_| _ = self.quotas.rejected.insert(value.clone()))?;
                self.revision += 1;
                self.put(&PutRequest {
                    key: key.clone(),
                    value: value.clone(),
                    ..PutRequest::default()
                });
                Ok(CommandEffect::Changed)
            }
            Command::Delete { key } => {
                let has_value = self.get(key, i64::MAX).is_some();
                if has_value || !self.is_upgraded {
                    self.revision += 1;
                }
                self.delete(key);
                Ok(if has_value || !self.is_upgraded {
                    CommandEffect::Changed
                } else {
                    CommandEffect::Unchanged
                })
            }
            Command::Txn(request) => {
                self.claims.clear_for_txn(request);
                self.txn(request).map(|response| CommandEffect::Txn(Box::new(response)))
            }
            Command::Quota(quota) => Ok(self.set_quota(quota)),
            Command::Batch(_) => Ok(CommandEffect::Unchanged),
            Command::Claim(claim) => self.claim(claim),
            Command::Withdraw(withdrawal) => Ok(self.withdraw(withdrawal)),
            Command::Compact(Revision(at)) => self.compact(at.cast_signed()),
            Command::Upgrade(format) => {
                self.allows_extensions |= *format >= StoreFormat::EXTENDED_TXNS;
                if !self.is_upgraded {
                    self.revision += 1;
                    self.compacted = if self.revision == 1 { 0 } else { self.revision };
                }
                self.is_upgraded = true;
                Ok(CommandEffect::Unchanged)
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
        let is_correct = match response {
            Ok(response) => *response == self.range(request, at),
            Err(StoreError::FutureRevision) => request.revision > at,
            Err(StoreError::Compacted) => (1..self.compacted).contains(&request.revision),
            Err(_) => false,
        };
        if is_correct {
            return Ok(());
        }
        let expected = self.range(request, at);
        Err(format!("{request:?} at revision {at} returned {response:?}, not {expected:?}"))
    }

    fn compact(&mut self, at: i64) -> Result<CommandEffect, StoreError> {
        if at <= self.compacted {
            return Err(StoreError::Compacted);
        }
        if at > self.revision {
            return Err(StoreError::FutureRevision);
        }
        self.keep_from(at);
        Ok(CommandEffect::Unchanged)
    }

    /// Returns the version of `key` at revision `at`, or `None` if the key did not exist then.
    pub(super) fn get(&self, key: &[u8], at: i64) -> Option<&KeyValue> {
        let versions = self.keys.get(key)?;
        versions.iter().rfind(|version| version.mod_revision <= at).filter(|kv| kv.version > 0)
    }

    fn put(&mut self, request: &PutRequest) -> Option<KeyValue> {
        let PutRequest { key, value, lease, ignore_value, ignore_lease, .. } = request;
        let before = self.get(key, i64::MAX).cloned();
        let kept = before.clone().filter(|_| self.is_upgraded).unwrap_or_default();
        let lease = match request.ttl {
            Some(ttl) => self.start_ttl(request, ttl, kept.lease),
            None if *ignore_lease => kept.lease,
            None => *lease,
        };
        let after = KeyValue {
            key: key.clone(),
            create_revision: if kept.version > 0 { kept.create_revision } else { self.revision },
            mod_revision: self.revision,
            version: request.version.unwrap_or(kept.version + 1),
            value: if *ignore_value { kept.value } else { value.clone() },
            lease,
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
        self.claims.clear(&version.key);
        self.move_key_between_leases(&version);
        self.keys.entry(version.key.clone()).or_default().push(version.clone());
        self.changes.push(version);
    }

    /// Returns the keys in the range from `start` to `end` that existed at revision `at`. The
    /// bounds follow etcd's convention.
    pub(super) fn keys_in_range(&self, start: &[u8], end: &[u8], at: i64) -> Vec<KeyValue> {
        let keys = self.keys.keys().filter(|key| is_in_range(key, start, end));
        keys.filter_map(|key| self.get(key, at)).cloned().collect()
    }

    fn range(&self, request: &RangeRequest, at: i64) -> RangeResponse {
        let read_at = if request.revision > 0 { request.revision } else { at };
        let mut kvs = self.keys_in_range(&request.key, &request.range_end, read_at);
        let count = kvs.len() as i64;

        let or_unlimited =
            |or_unlimited: i64| if or_unlimited == 0 { i64::MAX } else { or_unlimited };
        let has_filters = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ] != [0; 4];
        kvs.retain(|kv| {
            (request.min_mod_revision..=or_unlimited(request.max_mod_revision))
                .contains(&kv.mod_revision)
                && (request.min_create_revision..=or_unlimited(request.max_create_revision))
                    .contains(&kv.create_revision)
        });

        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        if request.sort_order() == SortOrder::None && !has_filters {
            // Like etcd: without a sort order or filters, it fetches only `limit + 1` keys, and
            // sorts just those.
            kvs.truncate(limit.saturating_add(1));
        }
        let rank = |kv: &KeyValue| match request.sort_target() {
            SortTarget::Key => (0, kv.key.clone()),
            SortTarget::Version => (kv.version, Bytes::new()),
            SortTarget::Create => (kv.create_revision, Bytes::new()),
            SortTarget::Mod => (kv.mod_revision, Bytes::new()),
            SortTarget::Value => (0, kv.value.clone()),
        };
        match request.sort_order() {
            SortOrder::None | SortOrder::Ascend => kvs.sort_by_key(rank),
            SortOrder::Descend => kvs.sort_by_key(|kv| Reverse(rank(kv))),
        }

        let more = !request.count_only && kvs.len() > limit;
        kvs.truncate(if request.count_only { 0 } else { limit });
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        RangeResponse { header: header(at), kvs, more, count }
    }

    /// Executes a transaction, and rolls its changes back if it fails or exceeds a quota.
    fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, StoreError> {
        let before = self.revision;
        let changes = self.changes.len();
        let leases = self.leases.clone();
        let lease_events = self.lease_events.len();

        let response =
            self.check_numbers(request, before).and_then(|()| self.execute(request, before));
        let fits = self.check_quotas(before);
        let response = response.and_then(|response| fits.map(|()| response));
        if response.is_err() {
            self.revision = before;
            self.leases = leases;
            self.lease_events.truncate(lease_events);
            for undone in self.changes.drain(changes..) {
                self.keys.entry(undone.key).or_default().pop();
            }
        }
        response
    }

    /// Executes a transaction that began at revision `before`.
    fn execute(&mut self, request: &TxnRequest, before: i64) -> Result<TxnResponse, StoreError> {
        let next = before + 1;
        let succeeded = self.evaluate_compares(request, before)?;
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
                        self.quotas.record_write(&put.key, Some(&put.value));
                    }
                    self.revision = next;
                    let prev_kv = self.put(put).filter(|_| put.prev_kv);
                    Response::ResponsePut(PutResponse { header: header(next), prev_kv })
                }
                Request::RequestDeleteRange(delete) => {
                    let deleted_kvs = self.keys_in_range(&delete.key, &delete.range_end, i64::MAX);
                    if delete.range_end.is_empty() {
                        self.quotas.record_write(&delete.key, None);
                    }
                    if !deleted_kvs.is_empty() {
                        self.revision = next;
                    }
                    deleted_kvs.iter().for_each(|kv| self.delete(&kv.key));
                    Response::ResponseDeleteRange(DeleteRangeResponse {
                        header: header(self.revision),
                        deleted: deleted_kvs.len() as i64,
                        prev_kvs: if delete.prev_kv { deleted_kvs } else { Vec::new() },
                    })
                }
                Request::RequestAdd(add) => Response::ResponseAdd(self.add(add, before)?),
                Request::RequestRenew(renew) => Response::ResponseRenew(self.renew_key(renew)),
                Request::RequestTxn(txn) => Response::ResponseTxn(self.execute(txn, before)?),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(0), succeeded, responses })
    }

    /// Evaluates the compares of a transaction against the keys at revision `at`, up to the first
    /// key for which one is false.
    fn evaluate_compares(&self, request: &TxnRequest, at: i64) -> Result<bool, StoreError> {
        for compare in &request.compare {
            let found = self.keys_in_range(&compare.key, &compare.range_end, at);
            let missing = found.is_empty().then_some(None);
            for kv in found.iter().map(Some).chain(missing) {
                if !matches(compare, kv)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

fn is_in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}

/// Evaluates a compare against one key, which is `None` if it is missing.
fn matches(compare: &Compare, kv: Option<&KeyValue>) -> Result<bool, StoreError> {
    let missing = KeyValue::default();
    let found = kv.unwrap_or(&missing);
    let order = match compare.target_union.as_ref().expect("each compare has a value") {
        TargetUnion::Version(expected) => found.version.cmp(expected),
        TargetUnion::CreateRevision(expected) => found.create_revision.cmp(expected),
        TargetUnion::ModRevision(expected) => found.mod_revision.cmp(expected),
        TargetUnion::Lease(expected) => found.lease.cmp(expected),
        TargetUnion::Value(_) if kv.is_none() => return Ok(false),
        TargetUnion::Value(expected) => found.value.cmp(expected),
        TargetUnion::Number(expected) => kv.map_or(Ok(0), number_of)?.cmp(expected),
    };
    Ok(match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    })
}

/// Returns a response header with only the revision set.
pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}
