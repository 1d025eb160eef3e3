//! Decides a transaction before any of it is executed: which operations run, and whether they may.
//!
//! ```text
//!   compare, in nested transactions too ──> meter and check the chosen operations ──> execute (`txn`)
//! ```
//!
//! Every member decides alike. The limits and the way of counting are therefore part of the format.

use std::cmp::Ordering;

use smallvec::SmallVec;

use super::range::{MAX_RESPONSE_BYTES, contains, upper_bound};
use super::{Store, StoreError, Version};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::types::Format;

/// The most keys that a transaction may read. They are read without a pause.
pub const MAX_TXN_VISITS: usize = 1 << 16;
/// Reading or copying this many bytes counts as visiting a key.
pub const VISIT_BYTES: usize = 512;

/// The bytes of a transaction's operations, at most.
#[derive(Default)]
struct Volume {
    /// Those that it reads.
    read: usize,
    /// Those that it puts. Its later operations may read them.
    put: usize,
}

/// The results of all compares.
#[derive(Debug)]
pub(super) struct Decision {
    pub(super) succeeded: bool,
    /// Those of the transactions in the list that will be executed.
    pub(super) inner: Vec<Decision>,
}

/// Counts the keys that a transaction visits.
#[derive(Default)]
struct Meter<'a> {
    visits: usize,
    max: usize,
    /// Counts all keys of a compared range, not only those up to the first mismatch.
    is_worst_case: bool,
    /// Also counts what would be visited if the compares had other results.
    has_both_branches: bool,
    /// The keys that earlier operations put, with their sizes.
    puts: SmallVec<[(&'a [u8], usize); 4]>,
    deletes: SmallVec<[&'a DeleteRangeRequest; 4]>,
}

impl Meter<'_> {
    /// Adds visits. Returns how many are left, or `None` beyond the limit.
    fn add(&mut self, visits: usize) -> Option<usize> {
        self.visits += visits;
        self.max.checked_sub(self.visits)
    }
}

impl Store {
    /// Returns the number of keys that a transaction would visit now, or `None` if there are more
    /// than `max`. Large values count as several keys, and single small ones as none. Formats whose
    /// apply has no limit need the worst case, because the compares may have other results by then.
    #[must_use]
    pub fn visited_keys(&self, request: &TxnRequest, max: usize) -> Option<usize> {
        self.meter(request, max, false)
    }

    /// Returns the same with the operations of both branches: earlier writes may change the result of
    /// the compares.
    #[must_use]
    pub fn possible_keys(&self, request: &TxnRequest, max: usize) -> Option<usize> {
        self.meter(request, max, true)
    }

    fn meter(&self, request: &TxnRequest, max: usize, has_both_branches: bool) -> Option<usize> {
        let is_worst_case = self.format < Format::METERED;
        let mut meter = Meter {
            max,
            is_worst_case,
            has_both_branches: has_both_branches || is_worst_case,
            ..Meter::default()
        };
        self.choose(request, &mut meter).map(|_| meter.visits)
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

    /// Decides a transaction. Also returns the number of keys that it visits.
    pub(super) fn decide(&self, request: &TxnRequest) -> (Result<Decision, StoreError>, usize) {
        let max = if self.format < Format::METERED { usize::MAX } else { MAX_TXN_VISITS };
        let mut meter = Meter { max, ..Meter::default() };
        let checked =
            self.choose(request, &mut meter).ok_or(StoreError::LargeTxn).and_then(|decision| {
                self.check_executed(request, &decision, &mut Volume::default())?;
                Ok(decision)
            });
        (checked, meter.visits.min(max))
    }

    /// Evaluates the compares, and meters the operations that they choose.
    fn choose<'a>(&self, request: &'a TxnRequest, meter: &mut Meter<'a>) -> Option<Decision> {
        let mut succeeded = true;
        for compare in &request.compare {
            if meter.is_worst_case && !compare.range_end.is_empty() {
                meter.add(1 + self.count(&compare.key, upper_bound(&compare.range_end)))?;
            } else {
                succeeded = succeeded && self.holds(compare, meter)?;
            }
        }
        let others = if meter.has_both_branches { operations(request, !succeeded) } else { &[] };
        let mut inner = Vec::new();
        for operation in operations(request, succeeded).iter().chain(others) {
            match &operation.request {
                Some(Request::RequestRange(range)) => self.meter_read(range.clone(), meter)?,
                Some(Request::RequestPut(put)) => {
                    let read = (put.prev_kv || put.ignore_value).then(|| self.get(&put.key));
                    let read_bytes = read.flatten().map_or(0, Version::payload_bytes);
                    meter.add(read_bytes / VISIT_BYTES)?;
                    meter.puts.push((&put.key, read_bytes.max(put.key.len() + put.value.len())));
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    // A delete can pause, so only the keys that it returns are limited.
                    if delete.prev_kv {
                        self.meter_read(range_of(delete), meter)?;
                    }
                    meter.deletes.push(delete);
                }
                Some(Request::RequestTxn(txn)) => inner.push(self.choose(txn, meter)?),
                None => {}
            }
        }
        Some(Decision { succeeded, inner })
    }

    /// Returns whether a compare holds for the key, or for all keys of the range.
    fn holds(&self, compare: &Compare, meter: &mut Meter<'_>) -> Option<bool> {
        let mut versions = self.live(&compare.key, &compare.range_end).peekable();
        if versions.peek().is_none() {
            // A missing value is not the empty one.
            return Some(compare.target() != CompareTarget::Value && matches(compare, None));
        }
        let visits = match &compare.target_union {
            _ if compare.range_end.is_empty() => 0,
            Some(TargetUnion::Value(expected)) => 1 + expected.len() / VISIT_BYTES,
            _ => 1,
        };
        for version in versions {
            meter.add(visits)?;
            if !matches(compare, Some(version)) {
                return Some(false);
            }
        }
        Some(true)
    }

    fn meter_read(&self, mut range: RangeRequest, meter: &mut Meter<'_>) -> Option<()> {
        let left = meter.add(usize::from(!range.range_end.is_empty()))?;
        let mut visits = 0;
        if !range.range_end.is_empty() {
            if range.limit > 0 {
                // The read passes over the keys that earlier operations delete.
                for delete in &meter.deletes {
                    range.limit = range.limit.saturating_add(self.overlap(&range, delete) as i64);
                }
                meter.add(meter.deletes.len())?;
            }
            visits = self.visits(&range, left);
            meter.add(visits)?;
        }
        let puts = meter.puts.iter().filter(|(key, _)| contains(&range.key, &range.range_end, key));
        let put_bytes: usize = puts.map(|(_, bytes)| bytes).sum();
        let max_bytes = left.saturating_add(1).saturating_mul(VISIT_BYTES);
        // A read of a revision that is not kept fails later.
        let read_bytes = self.measure(range, max_bytes).unwrap_or(0) + put_bytes;
        meter.add((read_bytes / VISIT_BYTES).saturating_sub(visits)).map(|_| ())
    }

    /// Returns how many keys of a range a delete removes, at most.
    fn overlap(&self, range: &RangeRequest, delete: &DeleteRangeRequest) -> usize {
        if delete.range_end.is_empty() {
            return 1;
        }
        let ends = [upper_bound(&range.range_end), upper_bound(&delete.range_end)];
        self.count((&range.key).max(&delete.key), ends.into_iter().flatten().min())
    }

    /// Checks the operations that will be executed. `volume` is that of the operations before.
    fn check_executed(
        &self,
        request: &TxnRequest,
        decision: &Decision,
        volume: &mut Volume,
    ) -> Result<(), StoreError> {
        let mut inner = decision.inner.iter();
        for operation in operations(request, decision.succeeded) {
            match &operation.request {
                Some(Request::RequestRange(range)) => {
                    volume.read += self.measure(range.clone(), MAX_RESPONSE_BYTES)? + volume.put;
                }
                Some(Request::RequestPut(put)) => {
                    if put.lease != 0 && self.lease(put.lease).is_none() {
                        return Err(StoreError::LeaseNotFound);
                    }
                    let present = self.get(&put.key);
                    if (put.ignore_value || put.ignore_lease) && present.is_none() {
                        return Err(StoreError::KeyNotFound);
                    }
                    let is_read = put.prev_kv || put.ignore_value;
                    let read = present.filter(|_| is_read).map_or(0, Version::payload_bytes);
                    volume.read += read;
                    volume.put += put.key.len() + put.value.len() + read;
                }
                Some(Request::RequestTxn(txn)) => {
                    let decision = inner.next().expect("each transaction is decided");
                    self.check_executed(txn, decision, volume)?;
                }
                Some(Request::RequestDeleteRange(delete)) if delete.prev_kv => {
                    volume.read += self.measure(range_of(delete), MAX_RESPONSE_BYTES)?;
                }
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
            if volume.read > MAX_RESPONSE_BYTES {
                return Err(StoreError::LargeResponse);
            }
        }
        Ok(())
    }
}

fn operations(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

fn range_of(delete: &DeleteRangeRequest) -> RangeRequest {
    let DeleteRangeRequest { key, range_end, .. } = delete.clone();
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

/// Compares a key with the expected value. A key without a value has 0 as its numbers.
fn matches(compare: &Compare, version: Option<&Version>) -> bool {
    let item = version.map(Version::item);
    let number = |of: fn(&super::Item<'_>) -> i64| item.as_ref().map_or(0, of);
    // An expected value of another kind than the target counts as 0 or empty.
    let expected = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(expected)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(expected)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(expected)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(expected))) => *expected,
        _ => 0,
    };
    let order = match compare.target() {
        CompareTarget::Version => number(|item| item.writes.cast_signed()).cmp(&expected),
        CompareTarget::Create => number(|item| item.created.0.cast_signed()).cmp(&expected),
        CompareTarget::Mod => number(|item| item.revision.0.cast_signed()).cmp(&expected),
        CompareTarget::Lease => number(|item| item.lease).cmp(&expected),
        CompareTarget::Value => {
            let expected = match &compare.target_union {
                Some(TargetUnion::Value(expected)) => &expected[..],
                _ => &[],
            };
            item.and_then(|item| item.value).unwrap_or_default().cmp(expected)
        }
    };
    match compare.result() {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    }
}
