//! Collects the versions of a range response, in the order of its request.
//!
//! Each version is put in its place when it is found, because sorting millions at the end could not
//! pause.

use std::cmp::Ordering;
use std::collections::VecDeque;

use super::Version;
use super::meter::Meter;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::types::Revision;

/// The most bytes of an encoded key or header beside the key and its value: tags, lengths, revisions.
pub(super) const MAX_NUMBERS_BYTES: usize = 64;
/// The most versions of a block. An insert moves a quarter of them on average.
const BLOCK: usize = 512;
/// The initial capacity of the first block.
const FIRST_BLOCK: usize = 16;

/// The first versions of a response.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The most versions that are kept.
    pub(super) most: usize,
    /// None is empty.
    blocks: VecDeque<VecDeque<Ranked>>,
    len: usize,
    /// The most bytes that all versions need in the response, with those that were taken.
    pub(super) encoded_bytes: usize,
    /// The charge for a sort by value: each value counts once for each step of a binary search among
    /// the kept ones. This way of counting is a part of the format.
    pub(super) compared_bytes: usize,
    /// The versions stay in the order of their keys. Without a limit, the sizes above are the same.
    pub(super) is_unsorted: bool,
    /// The request has no filter, and the order of the keys.
    is_plain: bool,
}

/// A version with the number by which it is sorted, or with 0 if the target has bytes.
type Ranked = (u64, Version);

impl Found {
    pub(super) fn new(request: &RangeRequest) -> Found {
        // One more than the limit shows that there are more.
        let most = if request.count_only { 0 } else { limit(request).saturating_add(1) };
        Found { most, is_plain: is_by_key(request) && !has_filters(request), ..Found::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the size of the keys and values of the response, before any is taken.
    pub(super) fn payload_bytes(&self) -> usize {
        self.encoded_bytes - self.len * MAX_NUMBERS_BYTES
    }

    /// Returns whether no later key can be a part of the response.
    pub(super) fn is_full(&self, request: &RangeRequest) -> bool {
        self.len == self.most && (self.most == 0 || needs_first(request))
    }

    /// Adds a version with a later key than all others, if it passes the filters and is among the
    /// first ones.
    #[inline]
    pub(super) fn add(&mut self, version: &Version, request: &RangeRequest, meter: &Meter) {
        if !self.is_plain {
            self.insert(version, request, meter);
        } else if self.len < self.most {
            self.len += 1;
            self.encoded_bytes += max_encoded_bytes(version, request);
            self.append((0, version.clone()));
        }
    }

    /// Adds a version that follows all others in the response, if it passes the filters.
    pub(super) fn add_last(&mut self, version: &Version, request: &RangeRequest) {
        if passes(version, request) {
            self.len += 1;
            self.encoded_bytes += max_encoded_bytes(version, request);
            self.append((0, version.clone()));
        }
    }

    #[inline]
    fn append(&mut self, new: Ranked) {
        match self.blocks.back_mut() {
            Some(last) if last.len() < BLOCK => last.push_back(new),
            last => {
                // A range that has filled a block probably fills the next one.
                let keys = if last.is_some() { BLOCK } else { FIRST_BLOCK };
                let mut block = VecDeque::with_capacity(keys.min(self.most));
                block.push_back(new);
                self.blocks.push_back(block);
            }
        }
    }

    fn insert(&mut self, version: &Version, request: &RangeRequest, meter: &Meter) {
        if self.is_full(request) || !passes(version, request) {
            return;
        }
        if request.sort_target() == SortTarget::Value {
            self.compared_bytes += version.value_bytes() * (1 + (1 + self.len).ilog2() as usize);
        }
        let new = (rank(version, request), version.clone());
        let is_before = |old: &Ranked| order(old, &new, request, meter).is_le();
        let last = self.blocks.back().and_then(VecDeque::back);
        if self.is_unsorted || is_by_key(request) || last.is_none_or(is_before) {
            if self.len == self.most {
                return;
            }
            self.append(new);
        } else {
            meter.charge(self.len.ilog2() as usize / 4);
            let at = self.blocks.partition_point(|block| is_before(&block[0])).saturating_sub(1);
            let block = &mut self.blocks[at];
            block.insert(block.partition_point(is_before), new);
            if block.len() > BLOCK {
                let upper = block.split_off(BLOCK / 2);
                block.shrink_to(BLOCK);
                self.blocks.insert(at + 1, upper);
            }
        }
        self.len += 1;
        self.encoded_bytes += max_encoded_bytes(version, request);
        if self.len > self.most {
            self.remove_last(request);
        }
    }

    /// Removes the version beyond the limit. Returns whether there was one.
    pub(super) fn cut(&mut self, request: &RangeRequest) -> bool {
        let has_more = self.len > limit(request);
        if has_more {
            self.remove_last(request);
        }
        has_more
    }

    /// Takes versions from the front, until they need `max_bytes`.
    pub(super) fn take(&mut self, max_bytes: usize, request: &RangeRequest) -> Vec<Version> {
        let mut taken = Vec::with_capacity(self.len.min(max_bytes / MAX_NUMBERS_BYTES + 1));
        let mut bytes = 0;
        if self.encoded_bytes <= max_bytes {
            // All fit, so none needs to be loaded.
            for block in self.blocks.drain(..) {
                taken.extend(block.into_iter().map(|(_, version)| version));
            }
        }

        while bytes < max_bytes
            && let Some(block) = self.blocks.front_mut()
        {
            let is_last = |(_, version): &Ranked| {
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
        self.encoded_bytes -= max_encoded_bytes(&last.expect("one is too many").1, request);
    }
}

fn rank(version: &Version, request: &RangeRequest) -> u64 {
    match request.sort_target() {
        SortTarget::Version => version.item().writes,
        SortTarget::Create => version.item().created.0,
        SortTarget::Mod => version.revision().0,
        SortTarget::Key | SortTarget::Value => 0,
    }
}

/// Compares a version with one of a later key.
fn order(old: &Ranked, new: &Ranked, request: &RangeRequest, meter: &Meter) -> Ordering {
    let order = match request.sort_target() {
        SortTarget::Key => Ordering::Less,
        SortTarget::Value => meter.compare(old.1.value(), new.1.value()),
        SortTarget::Version | SortTarget::Create | SortTarget::Mod => old.0.cmp(&new.0),
    };
    if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
}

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
pub(super) fn needs_first(request: &RangeRequest) -> bool {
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
pub(super) fn max_encoded_bytes(version: &Version, request: &RangeRequest) -> usize {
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
