//! Estimates what a transaction will cost, so that it can be admitted before it is logged.
//!
//! Earlier writes may change the result of the compares, so both branches count.

use super::compare::expected_value;
use super::decide::{MAX_TXN_VISITS, range_of};
use super::meter::VISIT_BYTES;
use super::range::upper_bound;
use super::{Store, Version};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use crate::types::MAX_TXN_BYTES;

/// The most bytes that a transaction may read.
const MAX_READ_BYTES: usize = MAX_TXN_VISITS * VISIT_BYTES;

/// The cost of a transaction on the present data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The keys that it visits. Large values count as several keys.
    pub keys: usize,
    /// The size of its response.
    pub bytes: usize,
}

impl Estimate {
    /// The cost of the largest transaction.
    pub const MOST: Estimate = Estimate { keys: MAX_TXN_VISITS, bytes: MAX_READ_BYTES };
}

struct Estimating<'a> {
    store: &'a Store,
    until: u64,
    sum: Estimate,
    /// The size of the puts so far. Later operations may read them.
    put_bytes: usize,
}

impl Store {
    /// Estimates the cost of a transaction. Returns `None` if it is near the limit of a transaction, or
    /// if the estimate itself takes more than `max_work`.
    #[must_use]
    pub fn estimate(&self, request: &TxnRequest, max_work: usize) -> Option<Estimate> {
        let (began, until) = (self.work(), self.work.after(max_work));
        let mut estimating =
            Estimating { store: self, until, sum: Estimate::default(), put_bytes: 0 };
        estimating.add_txn(request)?;
        let Estimate { keys, bytes } = estimating.sum;
        let keys = keys + ((self.work() - began) as usize).max(bytes / VISIT_BYTES);
        (keys <= MAX_TXN_VISITS).then_some(Estimate { keys, bytes })
    }

    /// Returns the number of keys that a transaction would delete now if it is a single delete
    /// without compares, and 0 otherwise.
    #[must_use]
    pub fn deleted_keys(&self, request: &TxnRequest) -> usize {
        let ([], [RequestOp { request: Some(Request::RequestDeleteRange(delete)) }]) =
            (&request.compare[..], &request.success[..])
        else {
            return 0;
        };
        match &delete.range_end[..] {
            [] => usize::from(self.get(&delete.key).is_some()),
            end => self.count(&delete.key, upper_bound(end)),
        }
    }
}

impl Estimating<'_> {
    fn add_txn(&mut self, request: &TxnRequest) -> Option<()> {
        for compare in request.compare.iter().filter(|compare| !compare.range_end.is_empty()) {
            let keys = self.store.count(&compare.key, upper_bound(&compare.range_end));
            self.sum.keys += keys * (1 + expected_value(compare).len() / VISIT_BYTES);
            self.has_time()?;
        }
        for operation in request.success.iter().chain(&request.failure) {
            match &operation.request {
                Some(Request::RequestRange(range)) => {
                    self.sum.bytes += self.put_bytes;
                    self.add_read(range.clone())?;
                }
                Some(Request::RequestPut(put)) if put.prev_kv || put.ignore_value => {
                    self.store.work.charge(1);
                    let read_bytes = self.store.get(&put.key).map_or(0, Version::payload_bytes);
                    self.sum.bytes += read_bytes;
                    self.put_bytes += read_bytes.max(put.key.len() + put.value.len());
                }
                Some(Request::RequestPut(put)) => self.put_bytes += put.key.len() + put.value.len(),
                Some(Request::RequestDeleteRange(delete)) if delete.prev_kv => {
                    self.add_read(range_of(delete))?;
                }
                Some(Request::RequestTxn(txn)) => self.add_txn(txn)?,
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
            self.has_time()?;
        }
        Some(())
    }

    fn add_read(&mut self, range: RangeRequest) -> Option<()> {
        // A read of a revision that is not kept fails later.
        let Ok(mut reading) = self.store.read(range) else { return Some(()) };
        let is_complete = self.store.visit(&mut reading, self.until, MAX_READ_BYTES, true);
        self.sum.bytes += reading.found.encoded_bytes;
        is_complete.then_some(())
    }

    fn has_time(&self) -> Option<()> {
        (self.store.work() <= self.until).then_some(())
    }
}

/// Returns the most bytes that a transaction copies from present values to new versions. The log does not
/// have these bytes, and the values may grow before it is applied, so no data is consulted.
#[must_use]
pub fn max_copied_bytes(request: &TxnRequest) -> usize {
    (kept_values(request) * MAX_TXN_BYTES).min(MAX_READ_BYTES)
}

/// Returns the most puts with `ignore_value` that a transaction executes.
fn kept_values(request: &TxnRequest) -> usize {
    let of_branch = [&request.success, &request.failure].map(|operations| {
        let counts = operations.iter().map(|operation| match &operation.request {
            Some(Request::RequestPut(put)) => usize::from(put.ignore_value),
            Some(Request::RequestTxn(txn)) => kept_values(txn),
            _ => 0,
        });
        counts.sum::<usize>()
    });
    of_branch[0].max(of_branch[1])
}
