//! Estimates the cost of a transaction, so that admission control can limit it before it is
//! proposed.
//!
//! Writes ahead of it in the log may change the result of its compares, so both branches are
//! counted.
//!
//! There is a second limit when the transaction is applied. It is *charged* for the keys that it
//! visits, by a formula that depends only on replicated state (`planner.rs`), and is rejected if
//! the charge is too high. That formula cannot change within a released log format, so work that it
//! overlooks is limited here instead ([`Store::check_uncharged_work`]).
//!
//! The estimate has a cost of its own, which it measures on the *work meter*, the store's running
//! count of visited keys.
//!
//! A put with `ignore_value` copies a value that is not in the log, and whose size is unknown until
//! the put is applied. It is therefore counted as the largest possible value. As a result, a member
//! has only about 30 such puts in flight, and fewer near its memory limit. Additional ones wait for
//! memory, as other puts do.

use bytes::Bytes;

use super::compare::expected_value;
use super::numbers::MAX_DECIMAL_LEN;
use super::planner::{MAX_COMPARED_BYTES, MAX_TXN_VISITS, can_widen, max_overlap, range_of};
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::range_request::SortTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use crate::store::read::range::{RangeCounting, upper_bound};
use crate::store::read::range_results::max_encoded_bytes;
use crate::store::work_meter::VISIT_BYTES;
use crate::store::{Store, StoreError, Version};
use crate::types::{MAX_TXN_BYTES, StoreFormat};

/// The maximum number of bytes that a transaction may read.
const MAX_READ_BYTES: usize = MAX_TXN_VISITS * VISIT_BYTES;
/// The maximum number of tombstones (deleted keys that are still in the index) that a transaction
/// may step over in reads at past revisions. It bounds how long the transaction delays other
/// writes. The range with the most tombstones is exempt, because stepping over them once costs less
/// than deleting them did.
const MAX_SKIPPED_TOMBSTONES: usize = 4 * MAX_TXN_VISITS;

/// The estimated cost of a transaction on the current data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxnCost {
    /// The number of keys that the transaction visits. A large value counts as several keys.
    pub keys: usize,
    /// The size of the response.
    pub bytes: usize,
    /// True if the transaction visits ranges, so its cost grows if keys are added before it is
    /// applied.
    pub has_ranges: bool,
}

impl TxnCost {
    /// The highest cost that a transaction is allowed to have.
    pub const MAX: TxnCost =
        TxnCost { keys: MAX_TXN_VISITS, bytes: MAX_READ_BYTES, has_ranges: true };
}

struct CostEstimator<'a> {
    store: &'a Store,
    /// The value of the store's work counter at which estimating gives up, so that the estimate
    /// itself cannot block the thread for long.
    work_limit: u64,
    sum: TxnCost,
    /// The total size of the transaction's puts so far. Its later reads may return them.
    put_bytes: usize,
    /// The key and the range end of each of the transaction's deletes so far.
    deletes: Vec<(Bytes, Bytes)>,
}

impl Store {
    /// Estimates the cost of a transaction. Returns `None` if the cost is near or above the limit
    /// for one transaction, or if estimating takes more than `max_work`.
    #[must_use]
    pub fn estimate_cost(&self, request: &TxnRequest, max_work: usize) -> Option<TxnCost> {
        let work_before = self.work();
        let work_limit = self.work.after(max_work);
        let sum = TxnCost::default();
        let deletes = Vec::new();
        let mut estimator = CostEstimator { store: self, work_limit, sum, put_bytes: 0, deletes };
        estimator.add_txn(request)?;

        let TxnCost { keys, bytes, has_ranges } = estimator.sum;
        let keys = keys + ((self.work() - work_before) as usize).max(bytes / VISIT_BYTES);
        (keys <= MAX_TXN_VISITS).then_some(TxnCost { keys, bytes, has_ranges })
    }

    /// Rejects a transaction before it is proposed if it would do too much work of a kind that
    /// members do not count when they apply it. That work is stepping over deleted keys in reads at
    /// past revisions and, in log formats before `METERED_SORTS`, sorting by value. This check
    /// itself visits up to [`MAX_TXN_VISITS`] keys.
    ///
    /// # Errors
    /// When the transaction would delay the writes of all members for too long.
    pub fn check_uncharged_work(&self, request: &TxnRequest) -> Result<(), StoreError> {
        let work_limit = self.work.after(MAX_TXN_VISITS);
        let mut skipped = 0;
        let mut max_skipped = 0;
        let mut compared_bytes = 0;

        for range in range_reads(request) {
            if range.revision > 0 {
                let start = &range.key;
                let end = upper_bound(&range.range_end);
                let deleted = self.sorted_index().count_with_tombstones(start, end, &self.work)
                    - self.count_live(start, end);
                skipped += deleted;
                max_skipped = max_skipped.max(deleted);
            }

            if range.sort_target() == SortTarget::Value
                && self.format < StoreFormat::METERED_SORTS
                && let Ok(mut reading) = self.begin_read(self.clamp_revision(range))
            {
                reading.results.is_unsorted = true;
                self.visit_range(&mut reading, work_limit, usize::MAX, RangeCounting::UpToLimit);
                compared_bytes += reading.results.compared_bytes;
            }

            if skipped - max_skipped > MAX_SKIPPED_TOMBSTONES
                || compared_bytes > MAX_COMPARED_BYTES
                || self.work() >= work_limit
            {
                return Err(StoreError::LargeTxn);
            }
        }
        Ok(())
    }

    /// Returns `range` with a future revision replaced by the current one. The requested revision
    /// may exist by the time the transaction is applied, so the read must still be estimated.
    fn clamp_revision(&self, range: &RangeRequest) -> RangeRequest {
        RangeRequest {
            revision: range.revision.min(self.revision.0.cast_signed()),
            ..range.clone()
        }
    }

    /// Returns the number of keys that a transaction would delete now, if it consists of a single
    /// delete without compares. Returns 0 for any other transaction.
    #[must_use]
    pub fn plain_delete_key_count(&self, request: &TxnRequest) -> usize {
        let ([], [RequestOp { request: Some(Request::RequestDeleteRange(delete)) }]) =
            (&request.compare[..], &request.success[..])
        else {
            return 0;
        };
        match &delete.range_end[..] {
            [] => usize::from(self.get(&delete.key).is_some()),
            end => self.count_live(&delete.key, upper_bound(end)),
        }
    }
}

impl CostEstimator<'_> {
    /// Adds the cost of the compares and of both branches to `sum`. Returns `None` if estimating
    /// has taken more work than `work_limit` allows.
    fn add_txn(&mut self, request: &TxnRequest) -> Option<()> {
        for compare in &request.compare {
            if compare.range_end.is_empty() {
                self.sum.keys += usize::from(compare.target() == CompareTarget::Value);
                continue;
            }
            self.sum.has_ranges = true;
            let keys = self.store.count_live(&compare.key, upper_bound(&compare.range_end));
            self.sum.keys += keys * (1 + expected_value(compare).len() / VISIT_BYTES);
            self.check_work_limit()?;
        }

        for operation in request.success.iter().chain(&request.failure) {
            match &operation.request {
                Some(Request::RequestRange(range)) => {
                    self.sum.bytes += self.put_bytes;
                    self.add_read(range)?;
                }
                Some(Request::RequestPut(put)) if put.prev_kv || put.ignore_value => {
                    self.store.work.charge(1);
                    let read_bytes = self.store.get(&put.key).map_or(0, Version::payload_bytes);
                    self.sum.bytes += read_bytes;
                    self.put_bytes += read_bytes.max(put.key.len() + put.value.len());
                }
                Some(Request::RequestPut(put)) => self.put_bytes += put.key.len() + put.value.len(),
                Some(Request::RequestAdd(add)) => self.put_bytes += add.key.len() + MAX_DECIMAL_LEN,
                Some(Request::RequestDeleteRange(delete)) => {
                    if delete.prev_kv {
                        self.add_read(&range_of(delete))?;
                    }
                    self.deletes.push((delete.key.clone(), delete.range_end.clone()));
                }
                Some(Request::RequestTxn(txn)) => self.add_txn(txn)?,
                Some(Request::RequestRenew(_)) | None => {}
            }
            self.check_work_limit()?;
        }
        Some(())
    }

    /// Adds the keys that a read visits, and the size of its response, to `sum`. Returns `None` if
    /// estimating has taken more work than `work_limit` allows.
    fn add_read(&mut self, range: &RangeRequest) -> Option<()> {
        if range.range_end.is_empty() && range.revision <= 0 {
            // Every Kubernetes update contains such a single-key read, so this path avoids
            // allocating.
            self.store.work.charge(1);
            let found = self.store.get(&range.key).filter(|_| !range.count_only);
            self.sum.bytes += found.map_or(0, |version| max_encoded_bytes(version, range));
            return Some(());
        }

        // A read at a compacted revision fails when it is applied, so it costs nothing.
        let Ok(mut reading) = self.store.begin_read(self.store.clamp_revision(range)) else {
            return Some(());
        };
        let is_range = !range.range_end.is_empty();
        self.sum.has_ranges |= is_range;
        if is_range && range.revision > 0 {
            // At a past revision, the transaction is charged for all keys that the range may have
            // had, regardless of the request's limit.
            let end = upper_bound(&range.range_end);
            self.sum.keys +=
                self.store.sorted_index().count_with_tombstones(&range.key, end, &self.store.work);
        }

        // Earlier deletes may remove keys from the range, so the read may have to go beyond its
        // limit.
        if can_widen(range) {
            for delete in &self.deletes {
                self.sum.keys += max_overlap(range, delete, self.store);
                self.store.work.charge(1);
                self.check_work_limit()?;
            }
        }

        let is_complete = self.store.visit_range(
            &mut reading,
            self.work_limit,
            MAX_READ_BYTES,
            RangeCounting::All,
        );
        self.sum.bytes += reading.results.encoded_bytes;
        is_complete.then_some(())
    }

    /// Returns `None` if estimating has taken more work than `work_limit` allows, so that the
    /// caller can give up with `?`.
    fn check_work_limit(&self) -> Option<()> {
        (self.store.work() <= self.work_limit).then_some(())
    }
}

/// Returns all multi-key reads in both branches of a transaction, including nested transactions.
fn range_reads(request: &TxnRequest) -> Vec<&RangeRequest> {
    let operations = request.success.iter().chain(&request.failure);
    let ranges = operations.flat_map(|operation| match &operation.request {
        Some(Request::RequestRange(range)) if !range.range_end.is_empty() => vec![range],
        Some(Request::RequestTxn(txn)) => range_reads(txn),
        _ => Vec::new(),
    });
    ranges.collect()
}

/// Returns an upper bound on the bytes that a transaction's puts with `ignore_value` copy from
/// existing values. The bound does not look at the stored values, because they may grow before the
/// transaction is applied.
#[must_use]
pub fn max_copied_bytes(request: &TxnRequest) -> usize {
    (max_ignore_value_puts(request) * MAX_TXN_BYTES).min(MAX_READ_BYTES)
}

/// Returns the maximum number of puts with `ignore_value` that a transaction can execute, over all
/// choices of branches.
fn max_ignore_value_puts(request: &TxnRequest) -> usize {
    let per_branch = [&request.success, &request.failure].map(|operations| {
        let counts = operations.iter().map(|operation| match &operation.request {
            Some(Request::RequestPut(put)) => usize::from(put.ignore_value),
            Some(Request::RequestTxn(txn)) => max_ignore_value_puts(txn),
            _ => 0,
        });
        counts.sum::<usize>()
    });
    per_branch[0].max(per_branch[1])
}
