//! Collects the results of a range request, and applies the request's filters, sort order and
//! limit.
//!
//! Each *version* (a key with its value at the read's revision) is inserted at its sorted position
//! as soon as it is found. One sort of millions of versions at the end could not be paused, and
//! would block the thread. Comparisons are counted on the *work meter*, which tells the read when
//! to pause.

use std::cmp::Ordering;
use std::collections::VecDeque;

use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::store::Version;
use crate::store::work_meter::WorkMeter;
use crate::types::Revision;

/// The maximum size of an encoded key-value pair or response header, excluding key and value: the
/// tags, lengths and revisions.
pub(super) const MAX_OVERHEAD_BYTES: usize = 64;
/// The maximum number of versions in one block of results. An insert moves a quarter of them on
/// average.
const BLOCK_LEN: usize = 512;
/// The initial capacity of the first block.
const FIRST_BLOCK_CAPACITY: usize = 16;

/// The versions found so far for a range response, in response order and cut off after the limit.
#[derive(Debug, Default)]
pub(in crate::store) struct RangeResults {
    /// The maximum number of versions to keep: one more than the request's limit, or 0 for
    /// `count_only`.
    pub(in crate::store) max_len: usize,
    /// The versions, split into blocks so that an insert moves few of them. No block is empty.
    blocks: VecDeque<VecDeque<RankedVersion>>,
    len: usize,
    /// An upper bound on the encoded size of all results, including those already taken.
    pub(in crate::store) encoded_bytes: usize,
    /// An estimate of the bytes compared in sorting by value: each value counts once per step of a
    /// binary search among the results so far. A transaction in the Raft log is rejected if this
    /// exceeds `MAX_COMPARED_BYTES`. All members must reject the same ones, so the formula cannot
    /// change without a new store format.
    pub(in crate::store) compared_bytes: usize,
    /// If true, the sort is skipped and the versions stay in key order. This is for callers that
    /// only need `encoded_bytes` and `compared_bytes`, which do not depend on the order if there is
    /// no limit.
    pub(in crate::store) is_unsorted: bool,
    /// True if the request has no revision filters and asks for ascending key order. Keys are
    /// visited in that order, so `add` can append each without filtering or sorting.
    is_plain: bool,
}

/// A version with its numeric sort key. The number is 0 when sorting by key or by value.
type RankedVersion = (u64, Version);

impl RangeResults {
    pub(in crate::store) fn new(request: &RangeRequest) -> RangeResults {
        // Keep one version beyond the limit, to detect whether the response must set `more`.
        let max_len = if request.count_only { 0 } else { limit(request).saturating_add(1) };
        RangeResults {
            max_len,
            is_plain: is_by_key(request) && !has_filters(request),
            ..RangeResults::default()
        }
    }

    pub(in crate::store) fn len(&self) -> usize {
        self.len
    }

    /// Returns the total size of the keys and values in the results. Only valid before any are
    /// taken.
    pub(in crate::store) fn payload_bytes(&self) -> usize {
        self.encoded_bytes - self.len * MAX_OVERHEAD_BYTES
    }

    /// Returns whether the results are final, so that the rest of the range need not be visited.
    pub(in crate::store) fn is_full(&self, request: &RangeRequest) -> bool {
        self.len == self.max_len && (self.max_len == 0 || stops_at_limit(request))
    }

    /// Adds a version if it passes the filters and sorts within the limit. Versions must be added
    /// in ascending key order.
    #[inline]
    pub(in crate::store) fn add(
        &mut self,
        version: &Version,
        request: &RangeRequest,
        meter: &WorkMeter,
    ) {
        if !self.is_plain {
            self.insert(version, request, meter);
        } else if self.len < self.max_len {
            self.len += 1;
            self.encoded_bytes += max_encoded_bytes(version, request);
            self.append((0, version.clone()));
        }
    }

    /// Appends a version if it passes the filters. The caller must supply versions in response
    /// order.
    pub(super) fn add_last(&mut self, version: &Version, request: &RangeRequest) {
        if passes_filters(version, request) {
            self.len += 1;
            self.encoded_bytes += max_encoded_bytes(version, request);
            self.append((0, version.clone()));
        }
    }

    #[inline]
    fn append(&mut self, new: RankedVersion) {
        match self.blocks.back_mut() {
            Some(last) if last.len() < BLOCK_LEN => last.push_back(new),
            last => {
                // A range that has filled one block will probably fill the next, so allocate its
                // full capacity.
                let keys = if last.is_some() { BLOCK_LEN } else { FIRST_BLOCK_CAPACITY };
                let mut block = VecDeque::with_capacity(keys.min(self.max_len));
                block.push_back(new);
                self.blocks.push_back(block);
            }
        }
    }

    /// Inserts a version at its sorted position, and drops the last result if there are then too
    /// many.
    fn insert(&mut self, version: &Version, request: &RangeRequest, meter: &WorkMeter) {
        if self.is_full(request) || !passes_filters(version, request) {
            return;
        }
        if request.sort_target() == SortTarget::Value {
            self.compared_bytes += version.value_bytes() * (1 + (1 + self.len).ilog2() as usize);
        }

        let new = (rank(version, request), version.clone());
        let is_before = |old: &RankedVersion| compare_ranked(old, &new, request, meter).is_le();
        let last = self.blocks.back().and_then(VecDeque::back);
        if self.is_unsorted || is_by_key(request) || last.is_none_or(is_before) {
            if self.len == self.max_len {
                return;
            }
            self.append(new);
        } else {
            meter.charge(self.len.ilog2() as usize / 4);
            let at = self.blocks.partition_point(|block| is_before(&block[0])).saturating_sub(1);
            let block = &mut self.blocks[at];
            block.insert(block.partition_point(is_before), new);
            if block.len() > BLOCK_LEN {
                let upper = block.split_off(BLOCK_LEN / 2);
                block.shrink_to(BLOCK_LEN);
                self.blocks.insert(at + 1, upper);
            }
        }

        self.len += 1;
        self.encoded_bytes += max_encoded_bytes(version, request);
        if self.len > self.max_len {
            self.remove_last(request);
        }
        debug_assert!(self.len <= self.max_len, "at most one version beyond the limit is kept");
    }

    /// Removes the extra version beyond the limit. Returns whether there was one, which is the
    /// response's `more` flag.
    pub(super) fn truncate_to_limit(&mut self, request: &RangeRequest) -> bool {
        let has_more = self.len > limit(request);
        if has_more {
            self.remove_last(request);
        }
        has_more
    }

    /// Removes and returns versions from the front, until their encoded size reaches `max_bytes`.
    pub(in crate::store) fn take(
        &mut self,
        max_bytes: usize,
        request: &RangeRequest,
    ) -> Vec<Version> {
        let mut taken = Vec::with_capacity(self.len.min(max_bytes / MAX_OVERHEAD_BYTES + 1));
        let mut bytes = 0;
        if self.encoded_bytes <= max_bytes {
            // Everything fits, so skip measuring each version, which would cost a cache miss.
            for block in self.blocks.drain(..) {
                taken.extend(block.into_iter().map(|(_, version)| version));
            }
        }

        while bytes < max_bytes
            && let Some(block) = self.blocks.front_mut()
        {
            let is_last = |(_, version): &RankedVersion| {
                bytes += max_encoded_bytes(version, request);
                bytes >= max_bytes
            };
            let count = block.iter().position(is_last).map_or(block.len(), |last| last + 1);
            taken.extend(block.drain(..count).map(|(_, version)| version));
            self.blocks.pop_front_if(|block| block.is_empty());
        }
        self.len -= taken.len();
        taken
    }

    fn remove_last(&mut self, request: &RangeRequest) {
        let last = self.blocks.back_mut().and_then(VecDeque::pop_back);
        self.blocks.pop_back_if(|block| block.is_empty());
        self.len -= 1;
        let (_, version) = last.expect("one is too many");
        self.encoded_bytes -= max_encoded_bytes(&version, request);
    }
}

/// Returns the number by which `version` is sorted, or 0 when sorting by key or by value.
fn rank(version: &Version, request: &RangeRequest) -> u64 {
    match request.sort_target() {
        SortTarget::Version => version.fields().writes,
        SortTarget::Create => version.fields().created.0,
        SortTarget::Mod => version.revision().0,
        SortTarget::Key | SortTarget::Value => 0,
    }
}

/// Compares two versions in the request's sort order. `new` must have a later key than `old`.
fn compare_ranked(
    (old_rank, old): &RankedVersion,
    (new_rank, new): &RankedVersion,
    request: &RangeRequest,
    meter: &WorkMeter,
) -> Ordering {
    let ordering = match request.sort_target() {
        SortTarget::Key => Ordering::Less,
        SortTarget::Value => meter.compare(old.value(), new.value()),
        SortTarget::Version | SortTarget::Create | SortTarget::Mod => old_rank.cmp(new_rank),
    };
    if request.sort_order() == SortOrder::Descend { ordering.reverse() } else { ordering }
}

/// Returns the request's limit, or `usize::MAX` if it has none.
fn limit(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Returns whether the request asks for its results in ascending key order.
#[must_use]
pub fn is_by_key(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

/// Returns whether the read can stop once it has enough matching keys for the limit. That holds in
/// ascending key order. It also holds without a sort order and filters, because etcd then applies
/// the limit before it sorts.
pub(in crate::store) fn stops_at_limit(request: &RangeRequest) -> bool {
    is_by_key(request) || request.sort_order() == SortOrder::None && !has_filters(request)
}

/// Returns whether a request filters keys by their create or mod revision.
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

/// Returns an upper bound on the encoded size of `version` in the response.
pub(in crate::store) fn max_encoded_bytes(version: &Version, request: &RangeRequest) -> usize {
    let payload_bytes = match request.keys_only {
        true => version.key().len(),
        false => version.payload_bytes(),
    };
    payload_bytes + MAX_OVERHEAD_BYTES
}

/// Returns whether `version` passes the request's filters on create and mod revision.
fn passes_filters(version: &Version, request: &RangeRequest) -> bool {
    let is_within = |revision: Revision, min: i64, max: i64| {
        let revision = revision.0.cast_signed();
        revision >= min && (max == 0 || revision <= max)
    };
    !has_filters(request) || {
        let item = version.fields();
        is_within(item.revision, request.min_mod_revision, request.max_mod_revision)
            && is_within(item.created, request.min_create_revision, request.max_create_revision)
    }
}
