//! One chunk of the sorted index: up to a few hundred adjacent keys, with flags that mark the
//! tombstones.
//!
//! The index holds the newest version of every key. For a deleted key that is a *tombstone*; all
//! other keys are *live*. Versions are stored behind pointers, so the flags let a reader count or
//! skip tombstones without a cache miss for each.

use std::ops::Range;

use super::{GROWTH_KEYS, MAX_CHUNK_KEYS, SmallKey};
use crate::store::Version;
use crate::store::index::key_hints::KeyHints;
use crate::types::Revision;

/// A run of adjacent keys in the sorted index, as their newest versions in key order.
#[derive(Debug, Default)]
pub(super) struct IndexChunk {
    pub(super) versions: Vec<Version>,
    /// The number of versions that are not tombstones.
    pub(super) live: usize,
    /// True at the position of each tombstone. It may be shorter than `versions`; missing entries
    /// mean false.
    pub(super) deleted: Vec<bool>,
    /// No key in the chunk was created or deleted after this revision, so `live` is valid for it
    /// and for all later revisions.
    pub(super) live_since: Revision,
    /// No key in the chunk was put after this revision.
    pub(super) last_put: Revision,
    pub(super) hints: KeyHints,
    /// The number of the section (a run of chunks) whose totals include this chunk.
    pub(super) section: usize,
}

impl IndexChunk {
    /// Creates a chunk from sorted versions, each paired with its tombstone flag. No version may be
    /// later than `revision`.
    pub(super) fn new(
        versions: impl Iterator<Item = (Version, bool)>,
        revision: Revision,
        section: usize,
    ) -> IndexChunk {
        let (versions, deleted): (Vec<_>, Vec<_>) = versions.unzip();
        let live = deleted.iter().filter(|is_deleted| !**is_deleted).count();
        let deleted = if live < versions.len() { deleted } else { Vec::new() };

        let live_since = revision;
        let last_put = revision;
        let hints = KeyHints::default();
        IndexChunk { versions, live, deleted, live_since, last_put, hints, section }
    }

    /// Moves the upper half of the versions to a new chunk, and returns that chunk with its lower
    /// bound. If the last key was just appended to the end of the index, only that key moves, so
    /// that ascending inserts leave full chunks.
    pub(super) fn split(&mut self, is_appended: bool) -> (SmallKey, IndexChunk) {
        let count = self.versions.len();
        debug_assert!(count >= 2, "both halves need a key");
        let middle = if is_appended { count - 1 } else { count / 2 };
        let live = self.count_live(middle..count);
        self.live -= live;

        let versions = self.versions.split_off(middle);
        self.versions.shrink_to(middle.next_multiple_of(GROWTH_KEYS));
        let hints = self.hints.split(&self.versions, &versions);
        let deleted = self.deleted.split_off(middle.min(self.deleted.len()));

        let IndexChunk { live_since, last_put, section, .. } = *self;
        let bound = SmallKey::from(versions[0].key());
        (bound, IndexChunk { versions, live, deleted, live_since, last_put, hints, section })
    }

    /// Moves all versions of the following chunk, `upper`, to the end of this one.
    pub(super) fn append(&mut self, upper: IndexChunk) {
        if !upper.deleted.is_empty() {
            self.deleted.resize(self.versions.len(), false);
            self.deleted.extend(upper.deleted);
        }
        self.versions.reserve_exact(upper.versions.len());
        self.versions.extend(upper.versions);
        assert!(self.versions.len() <= MAX_CHUNK_KEYS, "each position has a place");

        self.live += upper.live;
        self.live_since = self.live_since.max(upper.live_since);
        self.last_put = self.last_put.max(upper.last_put);
        self.hints = KeyHints::default();
    }

    /// Sets the tombstone flag at `position`.
    pub(super) fn set_deleted(&mut self, position: usize, is_deleted: bool) {
        if position >= self.deleted.len() {
            self.deleted.resize(self.versions.len(), false);
        }
        self.deleted[position] = is_deleted;
    }

    /// Returns the versions at the positions in `part`, for a read at `revision`. Tombstones are
    /// skipped if no key of the chunk was created or deleted after `revision`, because those keys
    /// did not exist then either. The chunk's last version is never skipped: a reader can only
    /// yield at a returned version, and could otherwise block the thread on millions of tombstones.
    pub(super) fn versions_in(
        &self,
        part: Range<usize>,
        revision: Revision,
    ) -> impl DoubleEndedIterator<Item = &Version> {
        let last = self.versions.len().saturating_sub(1);
        let flags_are_valid = self.live_since <= revision;
        let skipped =
            if flags_are_valid { &self.deleted[..last.min(self.deleted.len())] } else { &[] };
        let first =
            if flags_are_valid && self.live == 0 { part.start.max(last) } else { part.start };
        (first..part.end).filter(|at| skipped.get(*at) != Some(&true)).map(|at| &self.versions[at])
    }

    /// Returns the positions of the keys in `start..end`.
    pub(super) fn between(&self, start: &[u8], end: Option<&[u8]>) -> Range<usize> {
        let first = self.lower_bound(start);
        first..end.map_or(self.versions.len(), |end| self.lower_bound(end).max(first))
    }

    /// Counts the live keys at the positions in `part`.
    pub(super) fn count_live(&self, part: Range<usize>) -> usize {
        if part.len() == self.versions.len() {
            return self.live;
        }
        let marks = self.deleted.iter().take(part.end).skip(part.start);
        part.len() - marks.filter(|is_deleted| **is_deleted).count()
    }

    /// Returns the position of the first key at or after `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        self.versions.partition_point(|version| version.key() < key)
    }

    /// Returns the position of the first key at or after `key`, searching from position `from`. The
    /// search is exponential, so it loads few keys if the result is close.
    pub(super) fn lower_bound_near(&self, from: usize, key: &[u8]) -> usize {
        let later = &self.versions[from..];
        let is_before = |version: &Version| version.key() < key;
        let mut step = 1;
        while later.get(step - 1).is_some_and(is_before) {
            step *= 2;
        }

        let candidates = &later[step / 2..later.len().min(step - 1)];
        from + step / 2 + candidates.partition_point(is_before)
    }

    /// Returns the position of `key`, or as an error the position at which it would be inserted.
    pub(super) fn position(&self, key: &[u8]) -> Result<usize, usize> {
        self.versions.binary_search_by(|version| version.key().cmp(key))
    }
}
