//! Checks requests before they are logged. What passes has an outcome on every state of the store.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::StoreError;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::types::{Format, MAX_KEY_BYTES, MAX_TXN_BYTES, MAX_VALUE_BYTES};

/// An end of a range that is beyond every key.
static BEYOND: [u8; MAX_KEY_BYTES + 1] = [u8::MAX; MAX_KEY_BYTES + 1];

/// The limits of a transaction. A member checks its own settings when it admits one. Apply checks
/// only those [of the format](TxnLimits::of), so members with different settings stay the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnLimits {
    /// Its encoded size.
    pub bytes: usize,
    /// The operations or compares in one of its lists.
    pub operations: usize,
}

impl TxnLimits {
    /// The defaults of etcd.
    pub const DEFAULT: TxnLimits = TxnLimits { bytes: 3 << 19, operations: 128 };
    /// The most that a setting can allow.
    pub const CEILING: TxnLimits = TxnLimits { bytes: MAX_TXN_BYTES, operations: 1 << 16 };

    /// Returns the limits of the log.
    #[must_use]
    pub fn of(format: Format) -> TxnLimits {
        if format < Format::LARGE { TxnLimits::DEFAULT } else { TxnLimits::CEILING }
    }

    /// Returns the most operations and compares of a transaction and those in it.
    #[must_use]
    pub fn all_operations(self) -> usize {
        (8 * self.operations).clamp(1024, TxnLimits::CEILING.operations)
    }

    /// Returns the largest request of any call, before and after decompression. It leaves space for
    /// fields of later versions.
    #[must_use]
    pub const fn message_bytes(self) -> usize {
        let least = 2 * (MAX_KEY_BYTES + MAX_VALUE_BYTES);
        let padded = self.bytes + (512 << 10);
        if padded > least { padded } else { least }
    }
}

/// Checks a transaction and those in it. Returns the [work](super::Store::work) of the check.
///
/// # Errors
/// When a key or an option is invalid, or the transaction writes a key twice.
pub fn check_txn(request: &TxnRequest, limits: TxnLimits) -> Result<usize, StoreError> {
    let mut left = limits.all_operations();
    check_operations(request, limits.operations, &mut left)?;

    // Most transactions have one write, which conflicts with none. They need no sets of keys.
    let writes = count_writes(request);
    if writes > 1 {
        Written::by_txn(request, Format::LATEST)?;
    }
    Ok((limits.all_operations() - left + writes) / 4)
}

/// Returns whether a [checked](check_txn) transaction may delete a key that it has put, which needs
/// [`Format::PUT_THEN_DELETE`].
#[must_use]
pub fn deletes_own_put(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(|operation| matches!(operation.request, Some(Request::RequestTxn(_))))
        && Written::by_txn(request, Format::FIRST).is_err()
}

/// Returns the number of puts and deletes in all branches of a transaction.
fn count_writes(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let counts = operations.map(|operation| match &operation.request {
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => 1,
        Some(Request::RequestTxn(txn)) => count_writes(txn),
        Some(Request::RequestRange(_)) | None => 0,
    });
    counts.sum()
}

/// Checks a read.
///
/// # Errors
/// When the key or the order is invalid.
pub fn check_range(request: &RangeRequest) -> Result<(), StoreError> {
    check_start(&request.key)?;
    let is_known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(StoreError::InvalidSort) }
}

/// Returns the length of the longest key at which a range of a transaction begins.
pub(super) fn longest_start(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let starts = operations.map(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => range.key.len(),
        Some(Request::RequestDeleteRange(delete)) => delete.key.len(),
        Some(Request::RequestTxn(txn)) => longest_start(txn),
        Some(Request::RequestPut(_)) | None => 0,
    });
    starts.chain(request.compare.iter().map(|compare| compare.key.len())).max().unwrap_or(0)
}

/// Checks the start of a range. It may be longer than any key: the next page of a list begins at
/// the last key and a zero byte.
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
    Ok(())
}

fn check_operations(request: &TxnRequest, most: usize, left: &mut usize) -> Result<(), StoreError> {
    let TxnRequest { compare, success, failure } = request;
    for count in [compare.len(), success.len(), failure.len()] {
        *left = left.checked_sub(count).ok_or(StoreError::TooManyOperations)?;
        if count > most {
            return Err(StoreError::TooManyOperations);
        }
    }
    compare.iter().try_for_each(|compare| check_start(&compare.key))?;
    for RequestOp { request } in success.iter().chain(failure) {
        match request.as_ref().ok_or(StoreError::KeyNotFound)? {
            Request::RequestRange(range) => check_range(range)?,
            Request::RequestPut(put) => check_put(put)?,
            Request::RequestDeleteRange(delete) => check_start(&delete.key)?,
            Request::RequestTxn(txn) => check_operations(txn, most, left)?,
        }
    }
    Ok(())
}

/// Returns the first key after the range of a delete.
fn end_of(DeleteRangeRequest { key, range_end, .. }: &DeleteRangeRequest) -> Bytes {
    match **range_end {
        [] => [key, &[0][..]].concat().into(),
        [0] => Bytes::from_static(&BEYOND),
        _ => range_end.clone(),
    }
}

/// The ranges that a transaction has deleted so far. It must put no key in them.
#[derive(Default)]
pub struct Deleted(Written);

impl Deleted {
    /// Adds the next delete. Returns the parts of its range that no earlier one covers, in ascending order.
    pub fn add(&mut self, delete: &DeleteRangeRequest) -> Vec<RangeRequest> {
        let mut next = &delete.key;
        let end = end_of(delete);
        let mut gaps = Vec::new();
        let before = self.0.deletes.range::<Bytes, _>(..next).next_back();
        let within = self.0.deletes.range::<Bytes, _>(next..).take_while(|(it, _)| **it < end);
        for (start, after) in before.into_iter().chain(within).chain([(&end, &end)]) {
            if next < start {
                let key = next.clone();
                let range_end = start.clone();
                gaps.push(RangeRequest { key, range_end, ..RangeRequest::default() });
            }
            next = next.max(after);
        }
        self.0.delete(delete.key.clone(), end);
        gaps
    }
}

/// The keys that operations write.
#[derive(Default)]
struct Written {
    puts: BTreeSet<Bytes>,
    /// The starts and ends of ranges, of which none touches another.
    deletes: BTreeMap<Bytes, Bytes>,
}

impl Written {
    /// Returns what a transaction may write. Only one of its lists is executed, so both may write
    /// the same key.
    fn by_txn(request: &TxnRequest, format: Format) -> Result<Written, StoreError> {
        let mut written = Written::by_all(&request.success, format)?;
        written.add(Written::by_all(&request.failure, format)?);
        Ok(written)
    }

    /// Returns what a list may write. As in etcd, a key has one write, except that an inner transaction may delete what
    /// an earlier inner one has put.
    fn by_all(operations: &[RequestOp], format: Format) -> Result<Written, StoreError> {
        let mut all = Written::default();
        let mut own = Written::default();
        let has_inner =
            operations.iter().any(|it| matches!(it.request, Some(Request::RequestTxn(_))));
        for RequestOp { request } in operations {
            let is_new = match request {
                Some(Request::RequestPut(PutRequest { key, .. })) => {
                    own.puts.extend(has_inner.then(|| key.clone()));
                    !all.deletes(key) && all.puts.insert(key.clone())
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let key = &delete.key;
                    let end = end_of(delete);
                    all.delete(key.clone(), end.clone());
                    !all.puts_within(key, &end)
                }
                Some(Request::RequestTxn(txn)) => {
                    let next = Written::by_txn(txn, format)?;
                    let kept = if format < Format::PUT_THEN_DELETE { &all } else { &own };
                    let is_new = !next
                        .puts
                        .iter()
                        .any(|key| all.puts.contains(key) || all.deletes(key))
                        && !next.deletes.iter().any(|(start, end)| kept.puts_within(start, end));
                    all.add(next);
                    is_new
                }
                Some(Request::RequestRange(_)) | None => true,
            };
            if !is_new {
                return Err(StoreError::DuplicateKey);
            }
        }
        Ok(all)
    }

    fn add(&mut self, other: Written) {
        self.puts.extend(other.puts);
        other.deletes.into_iter().for_each(|(start, end)| self.delete(start, end));
    }

    fn delete(&mut self, mut start: Bytes, mut end: Bytes) {
        while start < end {
            let before = self.deletes.range::<Bytes, _>(..=&end).next_back();
            let Some((first, last)) = before.filter(|(_, last)| **last >= start) else {
                return drop(self.deletes.insert(start, end));
            };
            let first = first.clone();
            end = end.max(last.clone());
            self.deletes.remove(&first);
            start = start.min(first);
        }
    }

    fn deletes(&self, key: &Bytes) -> bool {
        self.deletes.range::<Bytes, _>(..=key).next_back().is_some_and(|(_, end)| key < end)
    }

    fn puts_within(&self, start: &Bytes, end: &Bytes) -> bool {
        self.puts.range::<Bytes, _>(start..).next().is_some_and(|put| put < end)
    }
}
