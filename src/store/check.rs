//! Checks requests before they are logged. What passes has an outcome on every state of the store.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::StoreError;
use super::meter::TESTED_KEYS;
use super::range::contains;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::types::{Command, Format, MAX_KEY_BYTES};

/// The most operations or compares in one list of a transaction.
const MAX_OPERATIONS: usize = 128;
/// The most operations and compares of a transaction and those in it. Each pair is compared.
pub const MAX_ALL_OPERATIONS: usize = 1024;

/// Checks a transaction and those in it. Returns the [work](super::Store::work) of the check.
///
/// # Errors
/// When a key or an option is invalid, or the transaction writes a key twice.
pub fn check_txn(request: &TxnRequest) -> Result<usize, StoreError> {
    let mut left = MAX_ALL_OPERATIONS;
    check_operations(request, &mut left)?;
    let Written { puts, deletes } = Written::by_txn(request)?;
    Ok((MAX_ALL_OPERATIONS - left) / 4 + puts.len() * deletes.len() / TESTED_KEYS)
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

/// Returns whether members of this format can apply a command that a client sent.
#[must_use]
pub fn is_known_in(format: Format, command: &Command) -> bool {
    match command {
        Command::Set { .. } | Command::Delete { .. } => true,
        Command::Txn(request) if format == Format::VERSIONED => {
            longest_start(request) <= MAX_KEY_BYTES
        }
        Command::Txn(_) | Command::Compact(_) | Command::Upgrade(_) => format > Format::FIRST,
        Command::Claim(_) | Command::Withdraw(_) | Command::Batch(_) => format >= Format::CLAIMED,
        Command::Lease(_) => format >= Format::LEASED,
        Command::Auth(_) | Command::By(..) | Command::SetBy { .. } => format >= Format::GUARDED,
    }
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

fn check_operations(request: &TxnRequest, left: &mut usize) -> Result<(), StoreError> {
    let TxnRequest { compare, success, failure } = request;
    for count in [compare.len(), success.len(), failure.len()] {
        *left = left.checked_sub(count).ok_or(StoreError::TooManyOperations)?;
        if count > MAX_OPERATIONS {
            return Err(StoreError::TooManyOperations);
        }
    }
    compare.iter().try_for_each(|compare| check_start(&compare.key))?;
    for RequestOp { request } in success.iter().chain(failure) {
        match request.as_ref().ok_or(StoreError::KeyNotFound)? {
            Request::RequestRange(range) => check_range(range)?,
            Request::RequestPut(put) => check_put(put)?,
            Request::RequestDeleteRange(delete) => check_start(&delete.key)?,
            Request::RequestTxn(txn) => check_operations(txn, left)?,
        }
    }
    Ok(())
}

/// The keys that operations write.
#[derive(Default)]
struct Written {
    puts: BTreeSet<Bytes>,
    /// The starts and ends of ranges.
    deletes: Vec<(Bytes, Bytes)>,
}

impl Written {
    /// Returns what a transaction may write. Only one of its lists is executed, so both may write
    /// the same key.
    fn by_txn(request: &TxnRequest) -> Result<Written, StoreError> {
        let mut written = Written::by_all(&request.success)?;
        written.add(Written::by_all(&request.failure)?);
        Ok(written)
    }

    fn by_all(operations: &[RequestOp]) -> Result<Written, StoreError> {
        let mut all = Written::default();
        for RequestOp { request } in operations {
            let is_new = match request {
                Some(Request::RequestPut(PutRequest { key, .. })) => {
                    !all.deletes(key) && all.puts.insert(key.clone())
                }
                Some(Request::RequestDeleteRange(DeleteRangeRequest {
                    key, range_end, ..
                })) => {
                    all.deletes.push((key.clone(), range_end.clone()));
                    !all.puts.iter().any(|put| contains(key, range_end, put))
                }
                Some(Request::RequestTxn(txn)) => {
                    let next = Written::by_txn(txn)?;
                    let is_new =
                        !next.puts.iter().any(|key| all.puts.contains(key) || all.deletes(key))
                            && !all.puts.iter().any(|key| next.deletes(key));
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

    fn add(&mut self, mut other: Written) {
        self.puts.append(&mut other.puts);
        self.deletes.append(&mut other.deletes);
    }

    fn deletes(&self, key: &[u8]) -> bool {
        self.deletes.iter().any(|(start, end)| contains(start, end, key))
    }
}
