//! Reads a range of keys with the semantics of etcd's `Range`: it selects the keys at a revision, then filters, sorts and limits them.
//!
//! Filtering, sorting and limiting are in `found.rs`. A large range is read incrementally ([`Store::read_on`]), and its results are taken in batches ([`Reading::take`]), so that the executor can do other work in between.

use super::count::Counting;
use super::found::{Found, MAX_NUMBERS_BYTES};
use super::order::Key;
use super::page_counts::{Goal, Rest};
use super::{Reader, Store, StoreError, Version};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::types::Revision;

/// The maximum size of a range response, as in etcd. gRPC clients accept no larger message.
pub const MAX_RANGE_BYTES: usize = i32::MAX as usize;

/// The state of a range request that is being read incrementally.
#[derive(Debug)]
pub struct Reading {
    pub(super) request: RangeRequest,
    /// Keys are returned as they were at this revision.
    revision: Revision,
    /// The revision of the store when the read began.
    begun_at: Revision,
    /// The first key that was not visited, if the read has paused.
    next: Option<Vec<u8>>,
    /// For a read in descending order, the smallest key visited so far.
    visited_from: Option<Vec<u8>>,
    pub(super) found: Found,
    count: usize,
    /// Counts the keys beyond the limit, for the response's `count`. Set only while that is in progress.
    counting: Option<Box<Counting>>,
    /// True if the read is not part of a logged transaction, and sees a complete revision. Only such a read may use the cache of page counts, or skip the chunks that its revision filters exclude.
    is_unlogged: bool,
    /// True if more keys match than the limit allows.
    more: bool,
    /// The id of the pin that keeps the read's versions from being freed while it is paused.
    pin: Option<u64>,
}

/// Converts etcd's `range_end` to an exclusive upper bound. A single zero byte means that there is none.
pub(super) fn upper_bound(range_end: &[u8]) -> Option<&[u8]> {
    (range_end != [0]).then_some(range_end)
}

/// Returns whether `key` is in an etcd key range. An empty `range_end` selects only the key `start`.
pub(super) fn contains(start: &[u8], range_end: &[u8], key: &[u8]) -> bool {
    match range_end {
        [] => key == start,
        end => start <= key && upper_bound(end).is_none_or(|end| key < end),
    }
}

/// Returns whether the request asks for a range in descending key order, which can be served by reading the index backwards.
fn is_backwards(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key
        && request.sort_order() == SortOrder::Descend
        && !request.range_end.is_empty()
        && !request.count_only
}

impl Store {
    /// Begins to read a range. Continue it with [`read_on`](Store::read_on).
    ///
    /// # Errors
    /// When the revision is compacted or does not exist yet.
    pub fn read(&self, request: RangeRequest) -> Result<Reading, StoreError> {
        self.read_as_of(request, self.revision)
    }

    /// Begins to read a range as if the store's current revision were `present`.
    pub(super) fn read_as_of(
        &self,
        request: RangeRequest,
        present: Revision,
    ) -> Result<Reading, StoreError> {
        let reading = Reading::new(request, present);
        if reading.revision > present {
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

    /// Continues a read for about `max_work`. Returns true once all keys are visited, and the results can be taken. A read that is abandoned earlier must be [ended](Store::give_up), to release its pin.
    ///
    /// The read restarts if its pin was cancelled, or a snapshot has replaced the store.
    ///
    /// # Errors
    /// When the request names a revision that was compacted in the meantime, or the keys and values alone exceed [`MAX_RANGE_BYTES`].
    pub fn read_on(&mut self, reading: &mut Reading, max_work: usize) -> Result<bool, StoreError> {
        if reading.pin.is_some_and(|pin| !self.retention.pins.contains_key(&pin)) {
            if self.is_loading || !reading.discard(max_work) {
                return Ok(false);
            }
            *reading = self.read(reading.request.clone())?;
        }

        let is_complete = self.collect(reading, max_work);
        if is_complete != Ok(false) {
            self.give_up(reading);
        } else if reading.pin.is_none() {
            reading.pin = Some(self.pin(reading.revision, Reader::Client));
        }
        is_complete
    }

    /// Like [`read_on`](Store::read_on), for a read whose versions the caller already [holds](Store::hold). Such a read takes no pin, so it need not be ended.
    ///
    /// # Errors
    /// When the keys and values alone exceed [`MAX_RANGE_BYTES`].
    pub fn collect(&self, reading: &mut Reading, max_work: usize) -> Result<bool, StoreError> {
        let until = self.work.after(max_work);
        reading.is_unlogged = !self.is_loading;
        let is_complete = if is_backwards(&reading.request) {
            self.visit_backwards(reading, until)
        } else {
            self.visit(reading, until, usize::MAX, true)
        };
        if is_complete {
            reading.finish();
        }

        // With a limit, smaller versions may still displace the current results, so their size is only known at the end.
        let is_certain = is_complete || reading.request.limit <= 0;
        if is_certain && reading.found.payload_bytes() > MAX_RANGE_BYTES {
            return Err(StoreError::LargeResponse);
        }
        Ok(is_complete)
    }

    /// Ends a read, and releases its pin so that its versions can be freed.
    pub fn give_up(&mut self, reading: &mut Reading) {
        if let Some(pin) = reading.pin.take() {
            self.retention.unpin(pin);
        }
    }

    /// Returns the version that `key` had at `revision`, or `None` if the key did not exist then.
    pub(super) fn get_at(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        self.at(self.newest.get(key)?, revision)
    }

    /// Visits more keys in ascending order, until the work meter reaches `until`. Returns true when the read is done, or the response exceeds `max_bytes`. If `counts` is true, the keys beyond the limit are counted too.
    pub(super) fn visit(
        &self,
        reading: &mut Reading,
        until: u64,
        max_bytes: usize,
        counts: bool,
    ) -> bool {
        if reading.counting.is_some() {
            return self.continue_count(reading, until);
        }

        let put_from = reading.put_from();
        let Reading { request, revision, next, found, count, .. } = reading;
        let mut add = |found: &mut Found, version| {
            *count += 1;
            found.add(version, request, &self.work);
        };

        if request.range_end.is_empty() {
            self.work.charge(1);
            self.get_at(&request.key, *revision).inspect(|version| add(found, *version));
            return true;
        }

        let start = next.take();
        let end = upper_bound(&request.range_end);
        let start = start.as_deref().unwrap_or(&request.key);
        let keys = self.order().range_put_from(start, end, *revision, put_from);
        let mut uncounted = None;
        let paused = self.work.walk(keys, until, |newest| {
            if found.is_full(request) {
                uncounted = counts.then(|| Key::from(newest.key()));
                return false;
            }
            self.at(newest, *revision).inspect(|version| add(found, *version));
            found.encoded_bytes <= max_bytes
        });
        *next = paused.map(|newest| newest.key().to_vec());

        if put_from > Revision(0) && next.is_none() {
            // Chunks without recent puts were skipped, but the response's `count` must include their keys. Count the whole range from the start.
            *count = 0;
            uncounted = Some(Key::from(&request.key[..]));
        }
        let Some(reached) = uncounted else { return next.is_none() };

        let rest = Rest { revision: *revision, goal: Goal::End(end.map(Key::from)), reached };
        self.begin_count(reading, rest, until)
    }

    /// Visits more keys in descending order up to the limit, and then counts the remaining keys. Returns true when that is done. A logged transaction must use [`visit`](Store::visit) instead, because its charge is defined by that order and is part of the log format.
    fn visit_backwards(&self, reading: &mut Reading, until: u64) -> bool {
        if reading.counting.is_some() {
            return self.continue_count(reading, until);
        }
        let Reading { request, revision, visited_from, found, count, .. } = reading;
        let revision = *revision;

        let visited = visited_from.take();
        let end = visited.as_deref().or(upper_bound(&request.range_end));
        let keys = self.order().range_backwards(&request.key, end, revision);
        let mut least = None;
        let paused = self.work.walk(keys, until, |newest| {
            least = Some(newest.key());
            if let Some(version) = self.at(newest, revision) {
                *count += 1;
                found.add_last(version, request);
            }
            found.len() < found.most
        });
        *visited_from = least.map(<[u8]>::to_vec);
        let Some(reached) = least.filter(|_| found.len() == found.most).map(Key::from) else {
            return paused.is_none();
        };

        let rest = Rest { revision, goal: Goal::Start(Key::from(&request.key[..])), reached };
        self.begin_count(reading, rest, until)
    }

    /// Begins to count the keys beyond the limit. Returns true if the count completes before the work meter reaches `until`.
    fn begin_count(&self, reading: &mut Reading, rest: Rest, until: u64) -> bool {
        let counting = if reading.is_unlogged {
            self.count_rest(rest, reading.request.revision <= 0)
        } else {
            Counting::new(rest.bounds(), rest.revision)
        };
        reading.counting = Some(Box::new(counting));
        self.continue_count(reading, until)
    }

    fn continue_count(&self, reading: &mut Reading, until: u64) -> bool {
        let counting = reading.counting.as_mut().expect("the count has begun");
        let Some(count) = self.count_on(counting, until) else { return false };
        reading.count += count;
        reading.counting = None;
        true
    }
}

impl Reading {
    /// Creates a read. The caller must have checked that the requested revision is readable.
    #[must_use]
    pub fn new(request: RangeRequest, present: Revision) -> Reading {
        let revision = match request.revision {
            ..=0 => present,
            revision => Revision(revision.cast_unsigned()),
        };
        Reading {
            revision,
            begun_at: present,
            next: None,
            visited_from: None,
            found: Found::new(&request),
            count: 0,
            counting: None,
            is_unlogged: false,
            more: false,
            pin: None,
            request,
        }
    }

    /// Returns a revision such that the request's filters exclude every key that was last put before it. A read outside the log skips chunks that have only such keys, so a client that polls for recent changes does not pay for all keys. Returns 0 for a logged read.
    fn put_from(&self) -> Revision {
        let least = self.request.min_mod_revision.max(self.request.min_create_revision);
        Revision(if self.is_unlogged { least.max(0).cast_unsigned() } else { 0 })
    }

    /// Discards all progress, and restarts the read with a different limit.
    pub(super) fn restart(&mut self, limit: i64) {
        let request = RangeRequest { limit, ..std::mem::take(&mut self.request) };
        *self = Reading::new(request, self.begun_at);
    }

    /// Returns the whole response. The read must be complete.
    #[cfg(test)]
    pub(crate) fn response(&mut self) -> RangeResponse {
        let kvs = super::messages(&self.take(usize::MAX), !self.request.keys_only);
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
    pub fn found(&self) -> usize {
        self.found.len()
    }

    /// Returns an upper bound on the encoded size of the response.
    #[must_use]
    pub fn max_encoded_bytes(&self) -> usize {
        self.found.encoded_bytes + MAX_NUMBERS_BYTES
    }

    /// Takes the next results, until their encoded size reaches `max_bytes`. Returns an empty list once all are taken.
    pub fn take(&mut self, max_bytes: usize) -> Vec<Version> {
        self.found.take(max_bytes, &self.request)
    }

    /// Frees up to about `max_keys` of the results. Returns true if none are left.
    pub fn discard(&mut self, max_keys: usize) -> bool {
        self.take(max_keys.saturating_mul(MAX_NUMBERS_BYTES));
        self.found() == 0
    }

    /// Returns the response without its keys. The header's revision is set to the store's revision when the read began.
    #[must_use]
    pub fn summary(&self, header: ResponseHeader) -> RangeResponse {
        let header = Some(ResponseHeader { revision: self.begun_at.0.cast_signed(), ..header });
        RangeResponse { header, kvs: Vec::new(), more: self.more, count: self.count as i64 }
    }

    /// Completes the read after all keys are visited: applies the limit, and sets `more`.
    pub(super) fn finish(&mut self) {
        debug_assert!(self.counting.is_none(), "the count must be complete");
        self.more = self.found.cut(&self.request);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::store::steps;
    use crate::types::{Command, Format};

    fn key(number: usize) -> Bytes {
        format!("{number:06}").into()
    }

    fn filled(keys: usize) -> Store {
        let mut store = Store::new(1, false, 128);
        store.apply(&Command::Upgrade(Format::LATEST));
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
            let mut reading = store.read(request).expect("the present can be read");
            let before = steps::total();
            assert_eq!(store.read_on(&mut reading, usize::MAX), Ok(true));
            (steps::total() - before, reading.response())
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
        fn a_range_that_is_read_backwards_beside_writes_equals_the_sorted_one(
            reads in proptest::collection::vec((any_request(), prop_oneof![0usize..9, 0usize..999]), 100),
        ) {
            let mut store = filled(2_000);
            for number in (500..1_400).chain((0..2_000).step_by(7)) {
                store.apply(&Command::Delete { key: key(number) });
            }
            let mut changed = (0..).map(|turn| key(turn * 37 % 2_100));

            for (request, max_work) in reads {
                let mut sorted = store.read(request.clone()).expect("the revision is kept");
                prop_assert!(store.visit(&mut sorted, u64::MAX, usize::MAX, true));
                sorted.finish();

                let mut reading = store.read(request.clone()).expect("the revision is kept");
                while !store.read_on(&mut reading, max_work).expect("it is small") {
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
