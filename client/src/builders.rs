//! Builds the requests of etcd's API and of mökv's extensions to it, and reads their responses.
//!
//! The builders are methods of the generated protobuf messages, so a program can combine them with
//! direct access to the fields.

use std::time::Duration;

use bytes::Bytes;

use crate::keys::Keys;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse, WatchCreateRequest,
};
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};
use crate::proto::v1::{AddRequest, RenewRequest, RenewResponse};

/// Converts to the `i64` of etcd's messages, and saturates. A cast could wrap to a negative number,
/// which etcd reads as "no revision" or "no limit".
pub(crate) fn saturating_i64(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Converts a time to live to the seconds of a message, and rounds up.
pub(crate) fn whole_seconds(time: Duration) -> i64 {
    saturating_i64(time.as_secs().saturating_add(u64::from(time.subsec_nanos() > 0)))
}

impl RangeRequest {
    /// Returns a request for a linearizable read of the current values, sorted by key.
    ///
    /// ```
    /// use mokv_client::{Keys, RangeRequest, SortOrder, SortTarget};
    ///
    /// let newest_jobs = RangeRequest::new(Keys::prefix("jobs/"))
    ///     .sort(SortTarget::Create, SortOrder::Descend)
    ///     .limit(10);
    /// ```
    pub fn new(keys: impl Into<Keys>) -> RangeRequest {
        let Keys { key, range_end, .. } = keys.into();
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    /// Reads the keys as they were at `revision`. 0 means the current revision.
    #[must_use]
    pub fn at_revision(self, revision: u64) -> RangeRequest {
        RangeRequest { revision: saturating_i64(revision), ..self }
    }

    /// Reads at most this many keys. 0 means no limit.
    #[must_use]
    pub fn limit(self, keys: u64) -> RangeRequest {
        RangeRequest { limit: saturating_i64(keys), ..self }
    }

    /// Sorts the keys, before the limit applies.
    #[must_use]
    pub fn sort(self, target: SortTarget, order: SortOrder) -> RangeRequest {
        RangeRequest { sort_target: target.into(), sort_order: order.into(), ..self }
    }

    /// Omits the values from the response.
    #[must_use]
    pub fn keys_only(self) -> RangeRequest {
        RangeRequest { keys_only: true, ..self }
    }

    /// Only counts the keys.
    #[must_use]
    pub fn count_only(self) -> RangeRequest {
        RangeRequest { count_only: true, ..self }
    }

    /// Lets any member serve the read from its local state, which may be arbitrarily stale. The
    /// read needs no quorum.
    #[must_use]
    pub fn stale(self) -> RangeRequest {
        RangeRequest { serializable: true, ..self }
    }
}

impl PutRequest {
    /// Returns a write of one key, without a lease.
    pub fn new(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> PutRequest {
        let key = Bytes::copy_from_slice(key.as_ref());
        PutRequest { key, value: value.into(), ..PutRequest::default() }
    }

    /// Attaches the key to a lease, so that it is removed when the lease ends. 0 means no lease.
    #[must_use]
    pub fn lease(self, id: i64) -> PutRequest {
        PutRequest { lease: id, ..self }
    }

    /// Requests the previous key-value pair in the response.
    #[must_use]
    pub fn with_previous(self) -> PutRequest {
        PutRequest { prev_kv: true, ..self }
    }

    /// Removes the key after `ttl`, unless it is put again or renewed. `ttl` is rounded up to whole
    /// seconds, and must not be zero. The key gets a lease of its own, so the put must name none.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> PutRequest {
        PutRequest { ttl: Some(whole_seconds(ttl)), ..self }
    }

    /// Lets the key expire after `remaining` if it is not renewed, so that a copy expires with its
    /// original. A renewal restores the whole [TTL](PutRequest::with_ttl). `remaining` is rounded
    /// up to whole seconds, and must be neither zero nor longer than that TTL.
    #[must_use]
    pub fn with_remaining_ttl(self, remaining: Duration) -> PutRequest {
        PutRequest { remaining_ttl: Some(whole_seconds(remaining)), ..self }
    }

    /// Sets the key's version, from 1 to 2^62, instead of incrementing it.
    #[must_use]
    pub fn with_version(self, version: u64) -> PutRequest {
        PutRequest { version: Some(saturating_i64(version)), ..self }
    }

    /// Returns whether the put has an option that etcd's API lacks.
    pub(crate) fn has_extensions(&self) -> bool {
        self.ttl.is_some() || self.remaining_ttl.is_some() || self.version.is_some()
    }
}

impl AddRequest {
    /// Returns an operation that adds `amount` to the [number](crate::parse_number) in a key. A
    /// missing key counts as 0. Any other value, or an overflow, fails the whole transaction.
    ///
    /// ```
    /// use mokv_client::{AddRequest, Compare, TxnRequest};
    ///
    /// let transfer = TxnRequest::new()
    ///     .when(Compare::number("accounts/ann").greater_than(29))
    ///     .then(AddRequest::new("accounts/ann", -30))
    ///     .then(AddRequest::new("accounts/bob", 30));
    /// ```
    pub fn new(key: impl AsRef<[u8]>, amount: i64) -> AddRequest {
        AddRequest { key: Bytes::copy_from_slice(key.as_ref()), amount, ttl: None }
    }

    /// Gives the key a [TTL](PutRequest::with_ttl) if the add creates it. An existing key keeps its
    /// lease and its remaining time.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> AddRequest {
        AddRequest { ttl: Some(whole_seconds(ttl)), ..self }
    }
}

impl RenewRequest {
    /// Returns an operation that restarts the time to live of a key's lease. If the key is missing
    /// or has no lease, the [result](TxnResponse::renewals) says so, and the transaction continues.
    pub fn new(key: impl AsRef<[u8]>) -> RenewRequest {
        RenewRequest { key: Bytes::copy_from_slice(key.as_ref()) }
    }
}

impl DeleteRangeRequest {
    /// Returns a request that deletes `keys`. For an empty [prefix](Keys::prefix), the request has
    /// an empty key, which clients and servers reject. That prevents an accidental delete of all
    /// keys.
    pub fn new(keys: impl Into<Keys>) -> DeleteRangeRequest {
        let Keys { key, range_end, is_empty_prefix } = keys.into();
        let key = if is_empty_prefix { Bytes::new() } else { key };
        DeleteRangeRequest { key, range_end, prev_kv: false }
    }

    /// Requests the deleted key-value pairs in the response.
    #[must_use]
    pub fn with_previous(self) -> DeleteRangeRequest {
        DeleteRangeRequest { prev_kv: true, ..self }
    }
}

impl WatchCreateRequest {
    /// Returns a request that watches all changes of `keys` from now on.
    pub fn new(keys: impl Into<Keys>) -> WatchCreateRequest {
        let Keys { key, range_end, .. } = keys.into();
        WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() }
    }

    /// Starts the watch with the changes of `revision`. 0 means the revision after the current one.
    #[must_use]
    pub fn start_revision(self, revision: u64) -> WatchCreateRequest {
        WatchCreateRequest { start_revision: saturating_i64(revision), ..self }
    }

    /// Requests the previous key-value pair in each event.
    #[must_use]
    pub fn with_previous(self) -> WatchCreateRequest {
        WatchCreateRequest { prev_kv: true, ..self }
    }

    /// Filters out delete events.
    #[must_use]
    pub fn puts_only(self) -> WatchCreateRequest {
        WatchCreateRequest { filters: vec![FilterType::Nodelete.into()], ..self }
    }

    /// Filters out put events.
    #[must_use]
    pub fn deletes_only(self) -> WatchCreateRequest {
        WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..self }
    }
}

impl TxnRequest {
    /// Returns an empty transaction.
    ///
    /// ```
    /// use mokv_client::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
    ///
    /// let sale = TxnRequest::new()
    ///     .when(Compare::value("stock/7").equals("reserved"))
    ///     .when(Compare::absent("orders/7"))
    ///     .then(PutRequest::new("orders/7", "ann"))
    ///     .then(DeleteRangeRequest::new("stock/7"))
    ///     .otherwise(RangeRequest::new("orders/7"));
    /// ```
    #[must_use]
    pub fn new() -> TxnRequest {
        TxnRequest::default()
    }

    /// Adds a comparison.
    #[must_use]
    pub fn when(mut self, comparison: Compare) -> TxnRequest {
        self.compare.push(comparison);
        self
    }

    /// Adds a put, add, renewal, delete, read or transaction that runs if all comparisons are true.
    #[must_use]
    pub fn then(mut self, operation: impl Into<RequestOp>) -> TxnRequest {
        self.success.push(operation.into());
        self
    }

    /// Adds an operation that runs if a comparison is false.
    #[must_use]
    pub fn otherwise(mut self, operation: impl Into<RequestOp>) -> TxnRequest {
        self.failure.push(operation.into());
        self
    }

    /// Returns whether the transaction has a range delete with an empty start key. An empty prefix
    /// produces such a delete.
    pub(crate) fn deletes_empty_prefix(&self) -> bool {
        self.has_operation(|operation| match operation {
            Request::RequestDeleteRange(delete) => {
                delete.key.is_empty() && !delete.range_end.is_empty()
            }
            _ => false,
        })
    }

    /// Returns whether the transaction uses anything that etcd's API lacks.
    pub(crate) fn has_extensions(&self) -> bool {
        self.compares_numbers()
            || self.has_operation(|operation| match operation {
                Request::RequestAdd(_) | Request::RequestRenew(_) => true,
                Request::RequestPut(put) => put.has_extensions(),
                Request::RequestTxn(inner) => inner.compares_numbers(),
                Request::RequestRange(_) | Request::RequestDeleteRange(_) => false,
            })
    }

    /// Returns whether the transaction has a renewal, and changes no key.
    pub(crate) fn only_renews(&self) -> bool {
        let changes_keys = |operation: &Request| match operation {
            Request::RequestPut(_) | Request::RequestAdd(_) | Request::RequestDeleteRange(_) => {
                true
            }
            Request::RequestRange(_) | Request::RequestRenew(_) | Request::RequestTxn(_) => false,
        };
        self.has_operation(|operation| matches!(operation, Request::RequestRenew(_)))
            && !self.has_operation(changes_keys)
    }

    fn compares_numbers(&self) -> bool {
        self.compare.iter().any(|it| matches!(it.target_union, Some(TargetUnion::Number(_))))
    }

    /// Returns whether `is_match` holds for an operation of any branch, nested or not.
    fn has_operation(&self, is_match: fn(&Request) -> bool) -> bool {
        let operations = self.success.iter().chain(&self.failure);
        operations.filter_map(|operation| operation.request.as_ref()).any(|operation| {
            is_match(operation)
                || matches!(operation, Request::RequestTxn(inner) if inner.has_operation(is_match))
        })
    }
}

macro_rules! operations {
    ($($variant:ident($request:ty)),+) => {$(
        impl From<$request> for RequestOp {
            fn from(request: $request) -> RequestOp {
                RequestOp { request: Some(Request::$variant(request)) }
            }
        }
    )+};
}

operations!(
    RequestRange(RangeRequest),
    RequestPut(PutRequest),
    RequestAdd(AddRequest),
    RequestRenew(RenewRequest),
    RequestDeleteRange(DeleteRangeRequest),
    RequestTxn(TxnRequest)
);

/// The left side of a [`Compare`]. For a range, the comparison must hold for every key. For a
/// missing key, the revisions, the version, the lease and the number are 0, and every comparison of
/// the value is false.
#[derive(Clone, Debug)]
#[must_use]
pub struct Operand<T> {
    keys: Keys,
    target: CompareTarget,
    encode: fn(T) -> TargetUnion,
}

impl Compare {
    /// Compares the value, byte by byte.
    pub fn value<V: Into<Bytes>>(keys: impl Into<Keys>) -> Operand<V> {
        let encode = |value: V| TargetUnion::Value(value.into());
        Operand { keys: keys.into(), target: CompareTarget::Value, encode }
    }

    /// Compares the value as a [number](crate::parse_number). Any other value fails the whole
    /// transaction.
    pub fn number(keys: impl Into<Keys>) -> Operand<i64> {
        Operand { keys: keys.into(), target: CompareTarget::Value, encode: TargetUnion::Number }
    }

    /// Compares the revision of the last write.
    pub fn revision(keys: impl Into<Keys>) -> Operand<u64> {
        let encode = |revision| TargetUnion::ModRevision(saturating_i64(revision));
        Operand { keys: keys.into(), target: CompareTarget::Mod, encode }
    }

    /// Compares the revision of the write that created the key.
    pub fn create_revision(keys: impl Into<Keys>) -> Operand<u64> {
        let encode = |revision| TargetUnion::CreateRevision(saturating_i64(revision));
        Operand { keys: keys.into(), target: CompareTarget::Create, encode }
    }

    /// Compares the number of writes since the key was created.
    pub fn version(keys: impl Into<Keys>) -> Operand<u64> {
        let encode = |version| TargetUnion::Version(saturating_i64(version));
        Operand { keys: keys.into(), target: CompareTarget::Version, encode }
    }

    /// Compares the id of the lease.
    pub fn lease(keys: impl Into<Keys>) -> Operand<i64> {
        Operand { keys: keys.into(), target: CompareTarget::Lease, encode: TargetUnion::Lease }
    }

    /// Returns a comparison that is true if at least one of the keys exists.
    pub fn exists(keys: impl Into<Keys>) -> Compare {
        Compare::create_revision(keys).greater_than(0)
    }

    /// Returns a comparison that is true if none of the keys exists.
    pub fn absent(keys: impl Into<Keys>) -> Compare {
        Compare::create_revision(keys).equals(0)
    }
}

impl<T> Operand<T> {
    /// Returns the comparison `self == other`.
    pub fn equals(self, other: T) -> Compare {
        self.compare(CompareResult::Equal, other)
    }

    /// Returns the comparison `self != other`.
    pub fn differs_from(self, other: T) -> Compare {
        self.compare(CompareResult::NotEqual, other)
    }

    /// Returns the comparison `self < other`.
    pub fn less_than(self, other: T) -> Compare {
        self.compare(CompareResult::Less, other)
    }

    /// Returns the comparison `self > other`.
    pub fn greater_than(self, other: T) -> Compare {
        self.compare(CompareResult::Greater, other)
    }

    fn compare(self, result: CompareResult, other: T) -> Compare {
        Compare {
            result: result.into(),
            target: self.target.into(),
            key: self.keys.key,
            range_end: self.keys.range_end,
            target_union: Some((self.encode)(other)),
        }
    }
}

impl RangeResponse {
    /// Returns the revision of the store at the time of the read.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.header.unwrap_or_default().revision.cast_unsigned()
    }
}

impl TxnResponse {
    /// Returns the revision of the transaction's writes, or the store's current revision if it
    /// changed nothing.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.header.unwrap_or_default().revision.cast_unsigned()
    }

    /// Returns the keys that the transaction has read, in the order of its operations.
    pub fn pairs(&self) -> impl Iterator<Item = &KeyValue> {
        self.results().flat_map(|result| match result {
            Response::ResponseRange(range) => &range.kvs[..],
            _ => &[],
        })
    }

    /// Returns the new value of each key that the transaction has added to, in the order of its
    /// operations.
    pub fn sums(&self) -> impl Iterator<Item = i64> {
        self.results().filter_map(|result| match result {
            Response::ResponseAdd(add) => Some(add.sum),
            _ => None,
        })
    }

    /// Returns the results of the transaction's renewals, in the order of its operations.
    pub fn renewals(&self) -> impl Iterator<Item = &RenewResponse> {
        self.results().filter_map(|result| match result {
            Response::ResponseRenew(renewal) => Some(renewal),
            _ => None,
        })
    }

    /// Returns the number of keys that the transaction has removed.
    #[must_use]
    pub fn deleted(&self) -> u64 {
        let count = |result: &Response| match result {
            Response::ResponseDeleteRange(range) => range.deleted.cast_unsigned(),
            _ => 0,
        };
        self.results().map(count).sum()
    }

    /// Returns the responses of the nested transactions that ran, in order.
    pub fn inner(&self) -> impl Iterator<Item = &TxnResponse> {
        self.responses.iter().filter_map(|operation| match &operation.response {
            Some(Response::ResponseTxn(inner)) => Some(inner),
            _ => None,
        })
    }

    /// Copies this response's header into all nested transaction responses. mökv and etcd leave
    /// their headers empty, so `revision` would return 0 for them.
    pub(crate) fn copy_header_to_nested(&mut self) {
        for result in &mut self.responses {
            if let Some(Response::ResponseTxn(inner)) = &mut result.response {
                inner.header = self.header;
                inner.copy_header_to_nested();
            }
        }
    }

    /// Returns the results of all reads and writes, also of those in nested transactions.
    fn results(&self) -> Box<dyn Iterator<Item = &Response> + Send + '_> {
        Box::new(self.responses.iter().flat_map(|operation| match &operation.response {
            Some(Response::ResponseTxn(inner)) => inner.results(),
            result => Box::new(result.iter()),
        }))
    }
}

impl KeyValue {
    /// Returns the revision of the last write.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.mod_revision.cast_unsigned()
    }
}

impl Event {
    /// Returns whether the event has removed its key.
    #[must_use]
    pub fn is_delete(&self) -> bool {
        self.r#type() == EventType::Delete
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.kv.as_ref().map_or(&[], |pair| &pair.key)
    }

    /// Returns the new value, or `None` for a delete.
    #[must_use]
    pub fn value(&self) -> Option<&Bytes> {
        self.kv.as_ref().filter(|_| !self.is_delete()).map(|pair| &pair.value)
    }

    /// Returns the revision of the change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.kv.as_ref().map_or(0, KeyValue::revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns transactions that have `operation` in each branch, and in a nested transaction.
    fn placements(operation: impl Into<RequestOp>) -> [TxnRequest; 3] {
        let operation = operation.into();
        let otherwise = TxnRequest::new().otherwise(operation.clone());
        let nested = TxnRequest::new().then(TxnRequest::new().then(otherwise.clone()));
        [TxnRequest::new().then(operation), otherwise, nested]
    }

    #[test]
    fn each_extension_is_found_at_any_depth() {
        let put = || PutRequest::new("k", "v");
        let numeric = TxnRequest::new().when(Compare::number("k").equals(0));
        assert!(numeric.has_extensions());
        for extended in [
            placements(put().with_ttl(Duration::ZERO)),
            placements(put().with_remaining_ttl(SECOND)),
            placements(put().with_version(0)),
            placements(AddRequest::new("k", 0)),
            placements(RenewRequest::new("k")),
            placements(numeric),
        ] {
            assert!(extended.iter().all(TxnRequest::has_extensions), "{extended:?}");
        }

        let plain = TxnRequest::new()
            .when(Compare::value("k").equals("1"))
            .then(put().lease(7).with_previous())
            .then(DeleteRangeRequest::new("other"))
            .otherwise(RangeRequest::new("k"));
        assert!(!placements(plain).iter().any(TxnRequest::has_extensions));
    }

    #[test]
    fn a_renewal_is_safe_to_repeat_unless_its_transaction_writes() {
        let read = placements(RangeRequest::new("k"));
        assert!(!read.iter().any(TxnRequest::only_renews));

        let renews = |txn: TxnRequest| txn.then(RenewRequest::new("k")).only_renews();
        assert_eq!(read.map(renews), [true; 3]);
        assert_eq!(placements(PutRequest::new("k", "v")).map(renews), [false; 3]);
        assert_eq!(placements(AddRequest::new("k", 1)).map(renews), [false; 3]);
        assert_eq!(placements(DeleteRangeRequest::new("k")).map(renews), [false; 3]);
    }

    #[test]
    fn a_time_to_live_is_rounded_up_and_never_wraps() {
        let tiny = Duration::from_nanos(1);
        let times = [Duration::ZERO, tiny, SECOND, SECOND + tiny, Duration::MAX];
        assert_eq!(times.map(whole_seconds), [0, 1, 1, 2, i64::MAX]);
    }
}
