//! Reads a range of keys with the semantics of etcd's `Range`: it selects the keys at a revision,
//! then filters, sorts and limits them.
//!
//! Filtering, sorting and limiting are in `range_results.rs`. A large range is read incrementally
//! ([`Store::advance_read`]), and its results are taken in batches ([`RangeRead::take`]), so that
//! the thread can do other work in between.
//!
//! - The *work meter* counts the keys that the store visits. A read *pauses* when it reaches
//!   `pause_at`, and continues at the next call.
//! - Writes and compactions continue while a read is paused. The read therefore takes a *pin*,
//!   which keeps the versions at its revision from being freed. A *hold* is a pin that the caller
//!   owns instead. The store may cancel either when memory is low.
//! - A read has two phases: it visits keys until it reaches its limit, and then only counts the
//!   rest, for the response's `count`.
//!
//! A client's read may use three shortcuts. It reads the sorted index backwards for a descending
//! order. It skips *chunks* (runs of adjacent keys in that index) whose keys are all too old for
//! its revision filters. And it reuses the count that an earlier page of the same paginated list
//! has cached. A read within a transaction in the log uses none of them: the cost that such a
//! transaction is *charged* decides whether it is rejected, so every member must compute it in the
//! same way.

use super::page_count_cache::{FixedBound, ListRemainder};
use super::range_count::RangeCounter;
use super::range_results::{MAX_OVERHEAD_BYTES, RangeResults};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::store::index::sorted_index::SmallKey;
use crate::store::{ReaderKind, Store, StoreError, Version};
use crate::types::Revision;

/// The maximum size of a range response, as in etcd. gRPC clients accept no larger message.
pub const MAX_RANGE_BYTES: usize = i32::MAX as usize;

/// The state of a range request that is being read incrementally.
#[derive(Debug)]
pub struct RangeRead {
    pub(in crate::store) request: RangeRequest,
    /// Keys are returned as they were at this revision.
    revision: Revision,
    /// The revision of the store when the read began.
    begun_at: Revision,
    /// The first key that was not visited, if the read has paused.
    next: Option<Vec<u8>>,
    /// For a read in descending order, the smallest key visited so far.
    lowest_visited: Option<Vec<u8>>,
    pub(in crate::store) results: RangeResults,
    count: usize,
    /// Counts the keys beyond the limit, for the response's `count`. Set only while that is in
    /// progress.
    counter: Option<Box<RangeCounter>>,
    /// True if the read may reuse key counts that earlier pages have cached, and may skip runs of
    /// keys that its revision filters exclude. It is false within a transaction in the Raft log,
    /// whose cost must be the same on all members. It is also false while a snapshot is loading,
    /// because counts of incomplete data must not be cached.
    may_use_shortcuts: bool,
    /// True if more keys match than the limit allows.
    more: bool,
    /// The id of the pin (the entry in the store's list of readers) that keeps the read's versions
    /// from being freed while it is paused.
    pin: Option<u64>,
}

/// Converts etcd's `range_end` to an exclusive upper bound. A single zero byte means that there is
/// none.
pub(in crate::store) fn upper_bound(range_end: &[u8]) -> Option<&[u8]> {
    (range_end != [0]).then_some(range_end)
}

/// Returns whether `key` is in an etcd key range. An empty `range_end` selects only the key
/// `start`.
pub(in crate::store) fn range_contains(start: &[u8], range_end: &[u8], key: &[u8]) -> bool {
    match range_end {
        [] => key == start,
        end => start <= key && upper_bound(end).is_none_or(|end| key < end),
    }
}

/// Returns whether the request asks for a range in descending key order, which can be served by
/// reading the index backwards.
fn is_backwards(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key
        && request.sort_order() == SortOrder::Descend
        && !request.range_end.is_empty()
        && !request.count_only
}

/// The keys that a read includes in its `count`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum RangeCounting {
    /// All keys of the range, also those beyond the limit.
    All,
    /// Only the keys that the read visits until it reaches its limit. This saves work for callers
    /// that need the size of the response, but not its `count`.
    UpToLimit,
}

impl Store {
    /// Begins to read a range. Continue it with [`advance_read`](Store::advance_read).
    ///
    /// # Errors
    /// When the revision is compacted or does not exist yet.
    pub fn begin_read(&self, request: RangeRequest) -> Result<RangeRead, StoreError> {
        self.read_as_of(request, self.revision)
    }

    /// Begins to read a range as if the store's current revision were `current`.
    pub(in crate::store) fn read_as_of(
        &self,
        request: RangeRequest,
        current: Revision,
    ) -> Result<RangeRead, StoreError> {
        let reading = RangeRead::new(request, current);
        if reading.revision > current {
            return Err(StoreError::FutureRevision);
        }
        if reading.request.revision > 0 {
            self.check_revision(reading.revision)?;
        }
        Ok(reading)
    }

    /// Returns an error if a client may not read at `revision`.
    pub(super) fn check_revision(&self, revision: Revision) -> Result<(), StoreError> {
        if revision > self.revision {
            return Err(StoreError::FutureRevision);
        }
        if revision < self.retention.compacted { Err(StoreError::Compacted) } else { Ok(()) }
    }

    /// Continues a read for about `max_work` visited keys. Returns true once all keys are visited,
    /// and the results can be taken.
    ///
    /// An unfinished read pins its revision, so that its versions are not freed. A caller that
    /// abandons it must [end](Store::end_read) it to release the pin. The read restarts if the
    /// store has cancelled the pin to free memory, or a snapshot has replaced the store.
    ///
    /// # Errors
    /// When the request names a revision that was compacted in the meantime, or the keys and values
    /// alone exceed [`MAX_RANGE_BYTES`].
    pub fn advance_read(
        &mut self,
        reading: &mut RangeRead,
        max_work: usize,
    ) -> Result<bool, StoreError> {
        if reading.pin.is_some_and(|pin| !self.retention.pins.contains_key(&pin)) {
            // The store has stopped keeping this read's revision, to free memory or to load a
            // snapshot, so the read must start again. First wait until no snapshot is loading, and
            // free the results so far in small steps.
            if self.is_loading || !reading.discard(max_work) {
                return Ok(false);
            }
            *reading = self.begin_read(reading.request.clone())?;
        }

        let is_complete = self.advance_held_read(reading, max_work);
        if is_complete != Ok(false) {
            self.end_read(reading);
        } else if reading.pin.is_none() {
            reading.pin = Some(self.pin(reading.revision, ReaderKind::Client));
        }
        is_complete
    }

    /// Like [`advance_read`](Store::advance_read), for a caller that already keeps the read's
    /// versions from being freed with [`hold`](Store::hold). Such a read takes no pin of its own,
    /// so it need not be ended.
    ///
    /// # Errors
    /// When the keys and values alone exceed [`MAX_RANGE_BYTES`].
    pub fn advance_held_read(
        &self,
        reading: &mut RangeRead,
        max_work: usize,
    ) -> Result<bool, StoreError> {
        let pause_at = self.work.after(max_work);
        // Only transactions in the Raft log are barred from using cached counts and skipping keys,
        // and this read is not in one. But while a snapshot is loading, the store has only some of
        // its keys, and their count must not be cached.
        reading.may_use_shortcuts = !self.is_loading;
        let is_complete = if is_backwards(&reading.request) {
            self.visit_backwards(reading, pause_at)
        } else {
            self.visit_range(reading, pause_at, usize::MAX, RangeCounting::All)
        };
        if is_complete {
            reading.finish();
        }

        // With a limit and a sort order, a key that is visited later may displace a result that has
        // a larger value. The response can thus still shrink, and its size is only certain at the
        // end.
        let is_certain = is_complete || reading.request.limit <= 0;
        if is_certain && reading.results.payload_bytes() > MAX_RANGE_BYTES {
            return Err(StoreError::LargeResponse);
        }
        Ok(is_complete)
    }

    /// Ends a read, and releases its pin so that its versions can be freed.
    pub fn end_read(&mut self, reading: &mut RangeRead) {
        if let Some(pin) = reading.pin.take() {
            self.retention.unpin(pin);
        }
    }

    /// Returns the version that `key` had at `revision`, or `None` if the key did not exist then.
    pub(in crate::store) fn get_at(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        self.version_at(self.newest.get(key)?, revision)
    }

    /// Visits more keys in ascending order, until the work meter reaches `pause_at`. Returns false
    /// if the read has paused and must be continued, and true if it has ended.
    ///
    /// A read also ends, incomplete, as soon as its response exceeds `max_bytes`. A caller that
    /// sets that limit detects this by comparing `results.encoded_bytes` with it.
    pub(in crate::store) fn visit_range(
        &self,
        reading: &mut RangeRead,
        pause_at: u64,
        max_bytes: usize,
        counting: RangeCounting,
    ) -> bool {
        if reading.counter.is_some() {
            return self.continue_count(reading, pause_at);
        }

        let min_put_revision = reading.min_put_revision();
        let RangeRead { request, revision, next, results, count, .. } = reading;
        let mut add = |results: &mut RangeResults, version| {
            *count += 1;
            results.add(version, request, &self.work);
        };

        if request.range_end.is_empty() {
            self.work.charge(1);
            if let Some(version) = self.get_at(&request.key, *revision) {
                add(results, version);
            }
            return true;
        }

        let start = next.take();
        let end = upper_bound(&request.range_end);
        let start = start.as_deref().unwrap_or(&request.key);
        let keys = self.sorted_index().range_put_since(start, end, *revision, min_put_revision);
        // The first key beyond the limit, if the keys from there on must still be counted.
        let mut uncounted = None;
        let paused = self.work.walk(keys, pause_at, |newest| {
            if results.is_full(request) {
                uncounted = (counting == RangeCounting::All).then(|| SmallKey::from(newest.key()));
                return false;
            }
            self.version_at(newest, *revision).inspect(|version| add(results, *version));
            results.encoded_bytes <= max_bytes
        });
        *next = paused.map(|newest| newest.key().to_vec());

        if min_put_revision > Revision(0) && next.is_none() {
            // The walk skipped runs of keys that are too old for the request's revision filters,
            // but the response's `count` must include them. Count the whole range from the start.
            *count = 0;
            uncounted = Some(SmallKey::from(&request.key[..]));
        }
        let Some(moving_bound) = uncounted else { return next.is_none() };

        let remainder = ListRemainder {
            revision: *revision,
            fixed_bound: FixedBound::End(end.map(SmallKey::from)),
            moving_bound,
        };
        self.begin_count(reading, remainder, pause_at)
    }

    /// Visits more keys in descending order up to the limit, and then counts the remaining keys.
    /// Returns true when that is done.
    ///
    /// A transaction in the log must use [`visit_range`](Store::visit_range) instead. Its cost
    /// decides whether it is rejected, and the log format defines that cost for a visit in
    /// ascending order.
    fn visit_backwards(&self, reading: &mut RangeRead, pause_at: u64) -> bool {
        if reading.counter.is_some() {
            return self.continue_count(reading, pause_at);
        }
        let RangeRead { request, revision, lowest_visited, results, count, .. } = reading;
        let revision = *revision;

        let visited = lowest_visited.take();
        let end = visited.as_deref().or(upper_bound(&request.range_end));
        let keys = self.sorted_index().range_backwards(&request.key, end, revision);
        let mut lowest = None;
        let paused = self.work.walk(keys, pause_at, |newest| {
            lowest = Some(newest.key());
            if let Some(version) = self.version_at(newest, revision) {
                *count += 1;
                results.add_last(version, request);
            }
            results.len() < results.max_len
        });
        *lowest_visited = lowest.map(<[u8]>::to_vec);
        let moving_bound = match lowest {
            Some(lowest) if results.len() == results.max_len => SmallKey::from(lowest),
            // The limit is not reached, so there are no keys beyond it to count.
            _ => return paused.is_none(),
        };

        let remainder = ListRemainder {
            revision,
            fixed_bound: FixedBound::Start(SmallKey::from(&request.key[..])),
            moving_bound,
        };
        self.begin_count(reading, remainder, pause_at)
    }

    /// Begins to count the keys beyond the limit. Returns true if the count completes before the
    /// work meter reaches `pause_at`.
    fn begin_count(
        &self,
        reading: &mut RangeRead,
        remainder: ListRemainder,
        pause_at: u64,
    ) -> bool {
        let counter = if reading.may_use_shortcuts {
            // A request without a revision is the first page of a listing, because a client sends
            // the first response's revision with all later pages. The counts of first pages are
            // cached separately.
            self.begin_remainder_count(remainder, reading.request.revision <= 0)
        } else {
            RangeCounter::new(remainder.bounds(), remainder.revision)
        };
        reading.counter = Some(Box::new(counter));
        self.continue_count(reading, pause_at)
    }

    fn continue_count(&self, reading: &mut RangeRead, pause_at: u64) -> bool {
        let counter = reading.counter.as_mut().expect("the count has begun");
        let Some(count) = self.advance_count(counter, pause_at) else { return false };
        reading.count += count;
        reading.counter = None;
        true
    }
}

impl RangeRead {
    /// Creates a read. The caller must have checked that the requested revision is readable.
    #[must_use]
    pub fn new(request: RangeRequest, current: Revision) -> RangeRead {
        let revision = match request.revision {
            ..=0 => current,
            revision => Revision(revision.cast_unsigned()),
        };
        RangeRead {
            revision,
            begun_at: current,
            next: None,
            lowest_visited: None,
            results: RangeResults::new(&request),
            count: 0,
            counter: None,
            may_use_shortcuts: false,
            more: false,
            pin: None,
            request,
        }
    }

    /// Returns a revision such that the request's filters exclude every key that was last put
    /// before it. The read skips the chunks of the sorted index that have only such keys, so a
    /// client that polls for recent changes does not pay for all keys. Returns 0, which skips
    /// nothing, if the read may not use shortcuts.
    fn min_put_revision(&self) -> Revision {
        let min_revision = self.request.min_mod_revision.max(self.request.min_create_revision);
        Revision(if self.may_use_shortcuts { min_revision.max(0).cast_unsigned() } else { 0 })
    }

    /// Discards all progress, and restarts the read with a different limit.
    pub(in crate::store) fn restart(&mut self, limit: i64) {
        let request = RangeRequest { limit, ..std::mem::take(&mut self.request) };
        *self = RangeRead::new(request, self.begun_at);
    }

    /// Returns the whole response. The read must be complete.
    #[cfg(test)]
    pub(crate) fn response(&mut self) -> RangeResponse {
        let kvs = crate::store::messages(
            &self.take(usize::MAX),
            crate::store::KeyValueContent::keys_only_if(self.request.keys_only),
        );
        RangeResponse { kvs, ..self.summary(ResponseHeader::default()) }
    }

    /// Returns the request.
    #[must_use]
    pub fn request(&self) -> &RangeRequest {
        &self.request
    }

    /// Returns the revision at which the keys are read.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the number of results that have not been taken yet.
    #[must_use]
    pub fn result_count(&self) -> usize {
        self.results.len()
    }

    /// Returns an upper bound on the encoded size of the response.
    #[must_use]
    pub fn max_encoded_bytes(&self) -> usize {
        self.results.encoded_bytes + MAX_OVERHEAD_BYTES
    }

    /// Takes the next results, until their encoded size reaches `max_bytes`. Returns an empty list
    /// once all are taken.
    pub fn take(&mut self, max_bytes: usize) -> Vec<Version> {
        self.results.take(max_bytes, &self.request)
    }

    /// Frees up to about `max_keys` of the results. Returns true if none are left.
    pub fn discard(&mut self, max_keys: usize) -> bool {
        self.take(max_keys.saturating_mul(MAX_OVERHEAD_BYTES));
        self.result_count() == 0
    }

    /// Returns the response without its keys. The header's revision is set to the store's revision
    /// when the read began.
    #[must_use]
    pub fn summary(&self, header: ResponseHeader) -> RangeResponse {
        let header = Some(ResponseHeader { revision: self.begun_at.0.cast_signed(), ..header });
        RangeResponse { header, kvs: Vec::new(), more: self.more, count: self.count as i64 }
    }

    /// Completes the read after all keys are visited: applies the limit, and sets `more`.
    pub(in crate::store) fn finish(&mut self) {
        debug_assert!(self.counter.is_none(), "the count must be complete");
        self.more = self.results.truncate_to_limit(&self.request);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::store::test_counters;
    use crate::types::{Command, StoreFormat};

    fn key(number: usize) -> Bytes {
        format!("{number:06}").into()
    }

    fn filled(keys: usize) -> Store {
        let mut store = Store::new(1, 128);
        store.apply(&Command::Upgrade(StoreFormat::LATEST));
        for number in 0..keys {
            store.apply(&Command::Set { key: key(number), value: Bytes::new() });
        }
        store
    }

    fn descending(start: usize, end: usize, limit: i64) -> RangeRequest {
        let sort_order = SortOrder::Descend.into();
        RangeRequest {
            key: key(start),
            range_end: key(end),
            limit,
            sort_order,
            ..Default::default()
        }
    }

    #[test]
    fn the_last_keys_of_a_range_cost_no_more_than_its_count() {
        const KEYS: usize = 50_000;
        let mut store = filled(KEYS);
        let mut read = |request| {
            let mut reading = store.begin_read(request).expect("the present can be read");
            let before = test_counters::total();
            assert_eq!(store.advance_read(&mut reading, usize::MAX), Ok(true));
            (test_counters::total() - before, reading.response())
        };

        let (count_steps, _) = read(RangeRequest { count_only: true, ..descending(0, KEYS, 0) });
        let (steps, response) = read(descending(0, KEYS, 10));
        assert!(steps < count_steps + 100, "{steps} steps, and {count_steps} for the count");
        assert!(response.kvs.iter().map(|kv| kv.key.clone()).eq((KEYS - 10..KEYS).rev().map(key)));
        assert_eq!((response.count, response.more), (KEYS as i64, true));
    }

    fn any_request() -> impl Strategy<Value = RangeRequest> {
        let bounds = (0usize..2_100, proptest::option::of(0usize..2_100));
        let limit = prop_oneof![0i64..4, 0i64..2_000];
        let revisions = (prop_oneof![Just(0), 1i64..3_000], prop_oneof![Just(0), 1i64..3_000]);
        (bounds, limit, revisions).prop_map(
            |((start, end), limit, (revision, max_mod_revision))| {
                let range_end = end.map_or(Bytes::from_static(&[0]), key);
                RangeRequest {
                    range_end,
                    revision,
                    max_mod_revision,
                    ..descending(start, 0, limit)
                }
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4))]

        #[test]
        fn a_range_read_backwards_during_writes_equals_the_sorted_range(
            reads in proptest::collection::vec((any_request(), prop_oneof![0usize..9, 0usize..999]), 100),
        ) {
            let mut store = filled(2_000);
            for number in (500..1_400).chain((0..2_000).step_by(7)) {
                store.apply(&Command::Delete { key: key(number) });
            }
            let mut changed = (0..).map(|round| key(round * 37 % 2_100));

            for (request, max_work) in reads {
                let mut sorted = store.begin_read(request.clone()).expect("the revision is kept");
                prop_assert!(store.visit_range(&mut sorted, u64::MAX, usize::MAX, RangeCounting::All));
                sorted.finish();

                let mut reading = store.begin_read(request.clone()).expect("the revision is kept");
                while !store.advance_read(&mut reading, max_work).expect("it is small") {
                    let key = changed.next().expect("it has no end");
                    store.apply(&match store.get(&key) {
                        Some(_) => Command::Delete { key },
                        None => Command::Set { key, value: Bytes::new() },
                    });
                }
                prop_assert_eq!(reading.max_encoded_bytes(), sorted.max_encoded_bytes());
                prop_assert!(reading.response() == sorted.response(), "{request:?}");
            }
        }
    }
}
