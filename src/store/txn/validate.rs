//! Validates range and transaction requests before they are proposed.
//!
//! These checks do not depend on the stored data. A request that passes them has a defined outcome
//! on any state of the store.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::proto::mokv::v1::AddRequest;
use crate::store::StoreError;
use crate::types::{Lease, MAX_KEY_BYTES, MAX_TXN_BYTES, MAX_VALUE_BYTES, StoreFormat};

/// The highest version that a put may set. It leaves space for all later writes of the key.
const MAX_PUT_VERSION: i64 = 1 << 62;

/// An exclusive range end that sorts after every valid key.
static AFTER_ALL_KEYS: [u8; MAX_KEY_BYTES + 1] = [u8::MAX; MAX_KEY_BYTES + 1];

/// The size limits of a transaction.
///
/// A member checks its configured limits before it proposes a transaction. When a transaction is
/// applied, only the fixed limits [of the log format](TxnLimits::for_format) are checked, so that
/// members with different settings do not diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnLimits {
    /// The maximum encoded size.
    pub bytes: usize,
    /// The maximum length of each list: the compares, the success branch and the failure branch.
    pub operations: usize,
}

impl TxnLimits {
    /// etcd's default limits: 1.5 MiB per request, and 128 operations per list.
    pub const DEFAULT: TxnLimits = TxnLimits { bytes: 3 << 19, operations: 128 };
    /// The highest limits that can be configured.
    pub const CEILING: TxnLimits = TxnLimits { bytes: MAX_TXN_BYTES, operations: 1 << 16 };

    /// Returns the limits that all members enforce when they apply a transaction in `format`.
    #[must_use]
    pub fn for_format(format: StoreFormat) -> TxnLimits {
        if format < StoreFormat::LARGE_TXNS { TxnLimits::DEFAULT } else { TxnLimits::CEILING }
    }

    /// Returns the limit on the total number of operations and compares, including those of nested
    /// transactions.
    #[must_use]
    pub fn max_total_operations(self) -> usize {
        (8 * self.operations).clamp(1024, TxnLimits::CEILING.operations)
    }

    /// Returns the maximum size of a request message of any RPC, compressed or not. It leaves space
    /// for fields that later versions may add.
    #[must_use]
    pub const fn message_bytes(self) -> usize {
        let min_bytes = 2 * (MAX_KEY_BYTES + MAX_VALUE_BYTES);
        let padded = self.bytes + (512 << 10);
        if padded > min_bytes { padded } else { min_bytes }
    }
}

/// Validates a transaction, including nested ones. Returns the [work](crate::store::Store::work)
/// that the validation took, for the caller to add to the store's total.
///
/// # Errors
/// When a key or an option is invalid, or the transaction writes a key twice.
pub fn check_txn(request: &TxnRequest, limits: TxnLimits) -> Result<usize, StoreError> {
    let mut remaining = limits.max_total_operations();
    check_operations(request, limits.operations, &mut remaining)?;

    // A single write cannot conflict with another, so most transactions skip building the write
    // set.
    let writes = count_writes(request);
    if writes > 1 {
        WriteSet::of_txn(request, StoreFormat::LATEST)?;
    }
    // One unit of work is the cost of visiting one key. Validating an operation, or checking a
    // write for conflicts, counts as a quarter of that.
    Ok((limits.max_total_operations() - remaining + writes) / 4)
}

/// Returns whether a [validated](check_txn) transaction may delete a key that it has put earlier.
/// That is allowed only from [`StoreFormat::PUT_THEN_DELETE`] on.
#[must_use]
pub fn deletes_own_put(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(|operation| matches!(operation.request, Some(Request::RequestTxn(_))))
        && WriteSet::of_txn(request, StoreFormat::FIRST).is_err()
}

/// Returns the number of puts and deletes in all branches of a transaction.
fn count_writes(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let counts = operations.map(|operation| match &operation.request {
        Some(Request::RequestPut(_) | Request::RequestAdd(_) | Request::RequestDeleteRange(_)) => 1,
        Some(Request::RequestTxn(txn)) => count_writes(txn),
        Some(Request::RequestRange(_) | Request::RequestRenew(_)) | None => 0,
    });
    counts.sum()
}

/// Validates a range request.
///
/// # Errors
/// When the key is empty, or the sort order or target is unknown.
pub fn check_range(request: &RangeRequest) -> Result<(), StoreError> {
    check_start(&request.key)?;
    let is_known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(StoreError::InvalidSort) }
}

/// Returns the length of the longest start key among the compares, ranges and deletes of a
/// transaction.
pub(in crate::store) fn longest_start_key(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let starts = operations.map(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => range.key.len(),
        Some(Request::RequestDeleteRange(delete)) => delete.key.len(),
        Some(Request::RequestTxn(txn)) => longest_start_key(txn),
        Some(Request::RequestPut(_) | Request::RequestAdd(_) | Request::RequestRenew(_)) | None => {
            0
        }
    });
    starts.chain(request.compare.iter().map(|compare| compare.key.len())).max().unwrap_or(0)
}

/// Validates the start key of a range. Its length is not limited: clients request the next page of
/// a list from the last key plus a zero byte, which may exceed the maximum key length.
fn check_start(key: &[u8]) -> Result<(), StoreError> {
    if key.is_empty() { Err(StoreError::EmptyKey) } else { Ok(()) }
}

fn check_key(key: &[u8]) -> Result<(), StoreError> {
    match key.len() {
        0 => Err(StoreError::EmptyKey),
        1..=MAX_KEY_BYTES => Ok(()),
        long => Err(StoreError::LongKey(long)),
    }
}

fn check_put(request: &PutRequest) -> Result<(), StoreError> {
    check_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(StoreError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(StoreError::LeaseProvided);
    }
    if request.ttl.is_some() && (request.lease != 0 || request.ignore_lease) {
        return Err(StoreError::TtlWithLease);
    }
    if request.version.is_some_and(|version| !(1..=MAX_PUT_VERSION).contains(&version)) {
        return Err(StoreError::InvalidVersion);
    }
    check_ttl(request.ttl, Lease::MAX_TTL_S)?;
    check_ttl(request.remaining_ttl, request.ttl.unwrap_or(0))
}

fn check_ttl(ttl_s: Option<i64>, max_s: i64) -> Result<(), StoreError> {
    ttl_s.is_none_or(|ttl_s| (1..=max_s).contains(&ttl_s)).ok_or(StoreError::InvalidTtl)
}

/// Validates each operation, and the length of each list against `max_per_list`. `remaining` is the
/// number of operations and compares that the whole transaction may still have.
fn check_operations(
    request: &TxnRequest,
    max_per_list: usize,
    remaining: &mut usize,
) -> Result<(), StoreError> {
    let TxnRequest { compare, success, failure } = request;
    for count in [compare.len(), success.len(), failure.len()] {
        *remaining = remaining.checked_sub(count).ok_or(StoreError::TooManyOperations)?;
        if count > max_per_list {
            return Err(StoreError::TooManyOperations);
        }
    }

    compare.iter().try_for_each(|compare| check_start(&compare.key))?;
    for RequestOp { request } in success.iter().chain(failure) {
        match request.as_ref().ok_or(StoreError::KeyNotFound)? {
            Request::RequestRange(range) => check_range(range)?,
            Request::RequestPut(put) => check_put(put)?,
            Request::RequestAdd(add) => {
                check_key(&add.key).and(check_ttl(add.ttl, Lease::MAX_TTL_S))?
            }
            Request::RequestRenew(renew) => check_key(&renew.key)?,
            Request::RequestDeleteRange(delete) => check_start(&delete.key)?,
            Request::RequestTxn(txn) => check_operations(txn, max_per_list, remaining)?,
        }
    }
    Ok(())
}

/// Returns the exclusive end of the range that a delete covers.
fn exclusive_end(DeleteRangeRequest { key, range_end, .. }: &DeleteRangeRequest) -> Bytes {
    match **range_end {
        [] => [key, &[0][..]].concat().into(),
        [0] => Bytes::from_static(&AFTER_ALL_KEYS),
        _ => range_end.clone(),
    }
}

/// The key ranges that a transaction has deleted so far. The transaction must not put any key in
/// them.
#[derive(Default)]
pub struct TxnDeletes(WriteSet);

impl TxnDeletes {
    /// Records the next delete. Returns the parts of its range that no earlier delete covers, in
    /// ascending order.
    pub fn add(&mut self, delete: &DeleteRangeRequest) -> Vec<RangeRequest> {
        let mut next = &delete.key;
        let end = exclusive_end(delete);
        let mut gaps = Vec::new();

        let before = self.0.deletes.range::<Bytes, _>(..next).next_back();
        let within =
            self.0.deletes.range::<Bytes, _>(next..).take_while(|(start, _)| **start < end);
        // Walk the earlier deletes that may overlap this one, and collect the uncovered keys before
        // each. The added empty range at `end` makes the loop also collect those after the last
        // one.
        for (start, after) in before.into_iter().chain(within).chain([(&end, &end)]) {
            if next < start {
                let key = next.clone();
                let range_end = start.clone();
                gaps.push(RangeRequest { key, range_end, ..RangeRequest::default() });
            }
            next = next.max(after);
        }

        self.0.add_delete(delete.key.clone(), end);
        gaps
    }
}

/// The keys that the operations of a transaction put, and the ranges that they delete.
#[derive(Default)]
struct WriteSet {
    puts: BTreeSet<Bytes>,
    /// Maps the start of each deleted range to its exclusive end. Overlapping and adjacent ranges
    /// are merged.
    deletes: BTreeMap<Bytes, Bytes>,
}

impl WriteSet {
    /// Returns everything that a transaction may write. Only one branch is executed, so the two
    /// branches may write the same key.
    fn of_txn(request: &TxnRequest, format: StoreFormat) -> Result<WriteSet, StoreError> {
        let mut written = WriteSet::of_branch(&request.success, format)?;
        written.extend(WriteSet::of_branch(&request.failure, format)?);
        Ok(written)
    }

    /// Returns everything that one branch may write, or an error if it writes a key twice. As in
    /// etcd, there is one exception: a nested transaction may delete a key that an earlier nested
    /// transaction has put.
    fn of_branch(operations: &[RequestOp], format: StoreFormat) -> Result<WriteSet, StoreError> {
        let mut all = WriteSet::default();
        // The puts of this branch itself, without those of nested transactions. No nested
        // transaction may delete these keys.
        let mut direct = WriteSet::default();
        let has_nested = operations
            .iter()
            .any(|operation| matches!(operation.request, Some(Request::RequestTxn(_))));

        for RequestOp { request } in operations {
            let is_valid = match request {
                Some(
                    Request::RequestPut(PutRequest { key, .. })
                    | Request::RequestAdd(AddRequest { key, .. }),
                ) => {
                    direct.puts.extend(has_nested.then(|| key.clone()));
                    !all.is_deleted(key) && all.puts.insert(key.clone())
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let key = &delete.key;
                    let end = exclusive_end(delete);
                    all.add_delete(key.clone(), end.clone());
                    !all.has_put_in(key, &end)
                }
                Some(Request::RequestTxn(txn)) => {
                    let nested = WriteSet::of_txn(txn, format)?;
                    // Select the puts whose keys the nested transaction must not delete: those of
                    // this branch itself and, in store formats before `PUT_THEN_DELETE`, also those
                    // of earlier nested transactions.
                    let protected =
                        if format < StoreFormat::PUT_THEN_DELETE { &all } else { &direct };
                    let has_put_conflict =
                        nested.puts.iter().any(|key| all.puts.contains(key) || all.is_deleted(key));
                    let is_valid = !has_put_conflict
                        && !nested
                            .deletes
                            .iter()
                            .any(|(start, end)| protected.has_put_in(start, end));
                    all.extend(nested);
                    is_valid
                }
                Some(Request::RequestRange(_) | Request::RequestRenew(_)) | None => true,
            };
            if !is_valid {
                return Err(StoreError::DuplicateKey);
            }
        }

        Ok(all)
    }

    fn extend(&mut self, other: WriteSet) {
        self.puts.extend(other.puts);
        for (start, end) in other.deletes {
            self.add_delete(start, end);
        }
    }

    /// Adds a deleted range, and merges it with the ranges that it overlaps or touches.
    fn add_delete(&mut self, mut start: Bytes, mut end: Bytes) {
        while start < end {
            let before = self.deletes.range::<Bytes, _>(..=&end).next_back();
            let Some((first, last)) = before.filter(|(_, last)| **last >= start) else {
                self.deletes.insert(start, end);
                return;
            };
            let first = first.clone();
            end = end.max(last.clone());
            self.deletes.remove(&first);
            start = start.min(first);
        }
    }

    fn is_deleted(&self, key: &Bytes) -> bool {
        self.deletes.range::<Bytes, _>(..=key).next_back().is_some_and(|(_, end)| key < end)
    }

    fn has_put_in(&self, start: &Bytes, end: &Bytes) -> bool {
        self.puts.range::<Bytes, _>(start..).next().is_some_and(|put| put < end)
    }
}
