//! Reads a range of keys, as etcd's `Range` does: first the range at a revision, then filters, then
//! sorting, then the limit.
//!
//! A large range is read in steps ([`Store::read_on`]), and so is its response
//! ([`Reading::take`]), so that the executor does other work in between.

use std::cmp::Ordering;
use std::collections::{BTreeSet, VecDeque};

use super::{Item, Reader, Store, StoreError, Version, messages};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::types::Revision;

/// The most bytes of a response.
pub(super) const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// The most bytes of an encoded key or header beside the key and its value: tags, lengths, revisions.
const MAX_NUMBERS_BYTES: usize = 64;
/// Counting the keys of a range takes as long as visiting one in so many.
const COUNTED_KEYS: usize = 1024;
/// Checking this many events takes about as long as visiting a key and encoding it.
const COUNTED_EVENTS: usize = 32;

/// A range that is being read.
#[derive(Debug)]
pub struct Reading {
    request: RangeRequest,
    /// Keys are returned as they were at this revision.
    revision: Revision,
    /// The revision of the store when the read began.
    begun_at: Revision,
    /// The first key that was not visited, if the read has paused.
    next: Option<Vec<u8>>,
    found: Found,
    count: usize,
    /// There are more than the limit.
    more: bool,
    /// Keeps the versions while the read pauses.
    pin: Option<u64>,
}

/// The first versions of a response. Each is put in its place when it is found, because sorting
/// millions at the end would take too long.
#[derive(Debug, Default)]
struct Found {
    /// The most versions that are kept.
    most: usize,
    /// In the order of their keys.
    by_key: VecDeque<Version>,
    /// In the order of the request, if that is another one.
    sorted: BTreeSet<Ranked>,
    /// The most bytes that they need in the response.
    encoded_bytes: usize,
}

/// A version in the order of a request.
#[derive(Debug)]
struct Ranked {
    version: Version,
    target: SortTarget,
    is_descending: bool,
    /// The number by which the version is sorted, or 0 if the target has bytes.
    number: u64,
}

/// Returns the end of a range, which has none if it is given as a zero byte.
pub(super) fn upper_bound(range_end: &[u8]) -> Option<&[u8]> {
    (range_end != [0]).then_some(range_end)
}

/// Returns whether a range has `key`. Without an end, it is one key.
pub(super) fn contains(start: &[u8], range_end: &[u8], key: &[u8]) -> bool {
    match range_end {
        [] => key == start,
        end => start <= key && upper_bound(end).is_none_or(|end| key < end),
    }
}

impl Store {
    /// Begins to read a range. Continue it with [`read_on`](Store::read_on).
    ///
    /// # Errors
    /// When the revision is not kept or does not exist yet.
    pub fn read(&self, request: RangeRequest) -> Result<Reading, StoreError> {
        if request.revision > 0 {
            self.check_revision(Revision(request.revision.cast_unsigned()))?;
        }
        Ok(Reading::new(request, self.revision))
    }

    /// Returns an error if a client may not read at `revision`.
    pub(super) fn check_revision(&self, revision: Revision) -> Result<(), StoreError> {
        if revision > self.revision {
            return Err(StoreError::FutureRevision);
        }
        if revision < self.compacted { Err(StoreError::Compacted) } else { Ok(()) }
    }

    /// Visits up to `max_keys` further keys. Returns true once all are visited, and the response can be
    /// taken. A read that is not continued to its end must be [given up](Store::give_up).
    /// The read starts over if its versions were freed or a snapshot replaced the store.
    ///
    /// # Errors
    /// When the request names a revision that was dropped meanwhile, or the response is too large.
    pub fn read_on(&mut self, reading: &mut Reading, max_keys: usize) -> Result<bool, StoreError> {
        if reading.pin.is_some_and(|pin| !self.pins.contains_key(&pin)) {
            if self.is_loading {
                return Ok(false);
            }
            *reading = self.read(reading.request.clone())?;
        }
        reading.next = self.visit(reading, max_keys, MAX_RESPONSE_BYTES);
        if reading.max_encoded_bytes() > MAX_RESPONSE_BYTES {
            self.give_up(reading);
            return Err(StoreError::LargeResponse);
        }
        if reading.next.is_some() {
            reading.pin.get_or_insert_with(|| self.pin(reading.revision, Reader::Client));
            return Ok(false);
        }
        self.give_up(reading);
        reading.finish();
        Ok(true)
    }

    /// Counts the versions of a complete read as history, until it is [given up](Store::give_up).
    /// Returns false once their memory is needed.
    pub fn hold(&mut self, reading: &mut Reading) -> bool {
        let pin = *reading.pin.get_or_insert_with(|| self.pin(reading.revision, Reader::Client));
        self.pins.contains_key(&pin)
    }

    /// Ends a read.
    pub fn give_up(&mut self, reading: &mut Reading) {
        if let Some(pin) = reading.pin.take() {
            self.unpin(pin);
        }
    }

    /// Returns how many keys a read of a range visits, or more than `max`. The number is the same on
    /// all members: it depends neither on chunks nor on versions that wait to be freed.
    pub(super) fn visits(&self, request: &RangeRequest, max: usize) -> usize {
        let Ok(reading) = self.read(request.clone()) else { return 0 };
        let (start, end) = (&request.key, upper_bound(&request.range_end));
        let all = self.count(start, end);
        let ends_early = request.count_only || needs_first(request) && !has_filters(request);
        let visits =
            all / COUNTED_KEYS + if ends_early { all.min(reading.found.most) } else { all };
        if reading.revision == self.revision {
            return visits;
        }
        // Each later event may have created or deleted a key of the range.
        let most = visits + self.events_after(reading.revision).len();
        let is_kept =
            |newest: &&Version| !newest.is_deleted() || newest.revision() > self.compacted;
        self.order.range(start, end).filter(is_kept).take(most.min(max.saturating_add(1))).count()
    }

    /// Reads a range at once, for a transaction that sees revision `present`. The revision of the
    /// request was checked.
    pub(super) fn range(&self, request: RangeRequest, present: Revision) -> RangeResponse {
        let mut reading = Reading::new(request, present);
        self.visit(&mut reading, usize::MAX, usize::MAX);
        reading.finish();
        reading.response()
    }

    /// Returns the size that a response would have at most, or more than `max_bytes`.
    pub(super) fn measure(
        &self,
        request: RangeRequest,
        max_bytes: usize,
    ) -> Result<usize, StoreError> {
        let mut reading = self.read(request)?;
        if reading.found.most > 0 {
            self.visit(&mut reading, usize::MAX, max_bytes);
        }
        Ok(reading.found.encoded_bytes)
    }

    /// Returns the number of keys from `start` on, and before `end`, that have a value.
    pub(super) fn count(&self, start: &[u8], end: Option<&[u8]>) -> usize {
        self.count_at((start, end), self.revision, usize::MAX).0
    }

    /// Counts the keys of a range that had a value at `revision`. If that takes longer than visiting
    /// `max_keys`, it counts the first ones, and also returns the key at which to continue.
    fn count_at(
        &self,
        range: (&[u8], Option<&[u8]>),
        revision: Revision,
        max_keys: usize,
    ) -> (usize, Option<&[u8]>) {
        let was_live = |newest: &Version| self.at(newest, revision).is_some();
        let later = self.events_after(revision);
        // Events of the first format do not tell whether they created their key.
        let has_events = self.history_start().is_some_and(|start| start.revision <= revision);
        let may_undo = has_events && later.len() / COUNTED_EVENTS <= max_keys;
        let max_keys = if may_undo { max_keys.min(later.len()) } else { max_keys };
        let counted = self.order.count(range, revision, was_live, max_keys);
        if counted.1.is_none() || !may_undo {
            return counted;
        }
        // The changes are spread over many chunks, so it is faster to undo them in the newest count.
        let (mut count, _) = self.order.count(range, Revision(u64::MAX), was_live, 0);
        let (start, end) = range;
        for Item { key, value, writes, .. } in later.rev().map(Version::item) {
            if writes <= 1 && start <= key && end.is_none_or(|end| key < end) {
                count = if value.is_some() { count - 1 } else { count + 1 };
            }
        }
        (count, None)
    }

    /// Returns all keys of a range that have a value, in their order.
    pub(super) fn live<'a>(
        &'a self,
        start: &'a [u8],
        range_end: &'a [u8],
    ) -> impl Iterator<Item = &'a Version> {
        let is_range = !range_end.is_empty();
        let range =
            is_range.then(|| self.order.range_at(start, upper_bound(range_end), self.revision));
        let range = range.into_iter().flatten().filter_map(|newest| self.at(newest, self.revision));
        let single = if is_range { None } else { self.get(start) };
        single.into_iter().chain(range)
    }

    /// Visits further keys. Returns the key at which to continue, or `None` at the end of the
    /// range.
    fn visit(&self, reading: &mut Reading, max_keys: usize, max_bytes: usize) -> Option<Vec<u8>> {
        let Reading { request, revision, next, found, count, .. } = reading;
        if request.range_end.is_empty() {
            let newest = self.newest.get(&request.key);
            if let Some(version) = newest.and_then(|newest| self.at(newest, *revision)) {
                *count = 1;
                found.add(version, request);
            }
            return None;
        }
        let (start, end) =
            (next.as_deref().unwrap_or(&request.key), upper_bound(&request.range_end));
        for (visited, newest) in self.order.range_at(start, end, *revision).enumerate() {
            if found.is_full(request) {
                let (rest, next) = self.count_at((newest.key(), end), *revision, max_keys);
                *count += rest;
                return next.map(<[u8]>::to_vec);
            }
            if visited == max_keys || found.encoded_bytes > max_bytes {
                return Some(newest.key().to_vec());
            }
            if let Some(version) = self.at(newest, *revision) {
                *count += 1;
                found.add(version, request);
            }
        }
        None
    }
}

impl Reading {
    fn new(request: RangeRequest, present: Revision) -> Reading {
        let revision = match request.revision {
            ..=0 => present,
            revision => Revision(revision.cast_unsigned()),
        };
        // One more than the limit shows that there are more.
        let most = if request.count_only { 0 } else { limit(&request).saturating_add(1) };
        Reading {
            revision,
            begun_at: present,
            next: None,
            found: Found { most, ..Found::default() },
            count: 0,
            more: false,
            pin: None,
            request,
        }
    }

    /// Returns the response. All keys have been visited.
    pub fn response(&mut self) -> RangeResponse {
        let kvs = messages(&self.take(usize::MAX), !self.request.keys_only);
        RangeResponse { kvs, ..self.summary(ResponseHeader::default()) }
    }

    /// Returns the revision at which the keys are read.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the number of versions that are found and not taken.
    #[must_use]
    pub fn found(&self) -> usize {
        self.found.len()
    }

    /// Returns the size that its encoded response has at most.
    #[must_use]
    pub fn max_encoded_bytes(&self) -> usize {
        self.found.encoded_bytes + MAX_NUMBERS_BYTES
    }

    /// Takes the next versions of the response, until they need `max_bytes`. None are left after
    /// the last one.
    pub fn take(&mut self, max_bytes: usize) -> Vec<Version> {
        self.found.take(max_bytes, &self.request)
    }

    /// Returns the response without its keys. `header` gets the revision of the read.
    #[must_use]
    pub fn summary(&self, header: ResponseHeader) -> RangeResponse {
        let header = Some(ResponseHeader { revision: self.begun_at.0.cast_signed(), ..header });
        RangeResponse { header, kvs: Vec::new(), more: self.more, count: self.count as i64 }
    }

    fn finish(&mut self) {
        self.more = self.found.len() > limit(&self.request);
        if self.more {
            self.found.remove_last(&self.request);
        }
    }
}

impl Found {
    fn len(&self) -> usize {
        self.by_key.len() + self.sorted.len()
    }

    /// Returns whether no later key can be a part of the response.
    fn is_full(&self, request: &RangeRequest) -> bool {
        self.len() == self.most && (self.most == 0 || needs_first(request))
    }

    /// Adds a version with a later key than all others, if it passes the filters and is among the
    /// first ones.
    fn add(&mut self, version: &Version, request: &RangeRequest) {
        if self.is_full(request) || !passes(version, request) {
            return;
        }
        self.encoded_bytes += max_encoded_bytes(version, request);
        if is_by_key(request) {
            self.by_key.push_back(version.clone());
        } else {
            self.sorted.insert(Ranked::new(version, request));
            if self.sorted.len() > self.most {
                self.remove_last(request);
            }
        }
    }

    fn remove_last(&mut self, request: &RangeRequest) {
        let last = self.sorted.pop_last().map(|ranked| ranked.version);
        let last = last.or_else(|| self.by_key.pop_back());
        self.encoded_bytes -= last.map_or(0, |last| max_encoded_bytes(&last, request));
    }

    /// Takes versions from the front, until they need `max_bytes`.
    fn take(&mut self, max_bytes: usize, request: &RangeRequest) -> Vec<Version> {
        let mut taken = Vec::with_capacity(self.len().min(max_bytes / MAX_NUMBERS_BYTES + 1));
        let mut bytes = 0;
        while bytes < max_bytes
            && let first = self.sorted.pop_first().map(|ranked| ranked.version)
            && let Some(version) = first.or_else(|| self.by_key.pop_front())
        {
            bytes += max_encoded_bytes(&version, request);
            taken.push(version);
        }
        taken
    }
}

impl Ranked {
    fn new(version: &Version, request: &RangeRequest) -> Ranked {
        let item = version.item();
        let number = match request.sort_target() {
            SortTarget::Version => item.writes,
            SortTarget::Create => item.created.0,
            SortTarget::Mod => item.revision.0,
            SortTarget::Key | SortTarget::Value => 0,
        };
        Ranked {
            version: version.clone(),
            target: request.sort_target(),
            is_descending: request.sort_order() == SortOrder::Descend,
            number,
        }
    }
}

impl Ord for Ranked {
    fn cmp(&self, other: &Ranked) -> Ordering {
        let by_key = || self.version.key().cmp(other.version.key());
        let order = match self.target {
            SortTarget::Key => by_key(),
            SortTarget::Value => self.version.value().cmp(other.version.value()),
            SortTarget::Version | SortTarget::Create | SortTarget::Mod => {
                self.number.cmp(&other.number)
            }
        };
        let order = if self.is_descending { order.reverse() } else { order };
        order.then_with(by_key)
    }
}

impl PartialOrd for Ranked {
    fn partial_cmp(&self, other: &Ranked) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Ranked {
    fn eq(&self, other: &Ranked) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Ranked {}

/// Returns the most keys of a response.
fn limit(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Returns whether the keys of a response are in ascending order.
#[must_use]
pub fn is_by_key(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

/// Returns whether the first keys of the range that pass the filters are enough, up to the limit.
/// Without an order, etcd sorts just these, unless there are filters.
fn needs_first(request: &RangeRequest) -> bool {
    is_by_key(request) || request.sort_order() == SortOrder::None && !has_filters(request)
}

/// Returns whether a request selects keys by their revisions.
#[must_use]
pub fn has_filters(request: &RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    bounds != [0; 4]
}

/// Returns the most bytes that a version needs in the response.
fn max_encoded_bytes(version: &Version, request: &RangeRequest) -> usize {
    let payload_bytes = match request.keys_only {
        true => version.key().len(),
        false => version.payload_bytes(),
    };
    payload_bytes + MAX_NUMBERS_BYTES
}

/// Returns whether a version has the revisions that the request asks for.
fn passes(version: &Version, request: &RangeRequest) -> bool {
    let is_within = |revision: Revision, least: i64, most: i64| {
        let revision = revision.0.cast_signed();
        revision >= least && (most == 0 || revision <= most)
    };
    !has_filters(request) || {
        let item = version.item();
        is_within(item.revision, request.min_mod_revision, request.max_mod_revision)
            && is_within(item.created, request.min_create_revision, request.max_create_revision)
    }
}
