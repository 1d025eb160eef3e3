//! Holds the entries that were read from the disk for one reader: a follower, or this server's store.

use std::collections::VecDeque;

use crate::types::{Entry, Index};

/// The rest of the last read, and whether another one is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Fetched {
    entries: VecDeque<Entry>,
    is_reading: bool,
}

impl Fetched {
    /// Returns the entries from `index` on, if the first one is here. Drops all that are of no use.
    pub(super) fn from(&mut self, index: Index) -> impl Iterator<Item = &Entry> {
        while self.entries.pop_front_if(|entry| entry.index() != index).is_some() {}
        self.entries.iter()
    }

    /// Returns true if the entry at `index` must be read now. [`fill`](Fetched::fill) must follow.
    pub(super) fn begin_read(&mut self, index: Index) -> bool {
        let is_missing = self.from(index).next().is_none();
        is_missing && !std::mem::replace(&mut self.is_reading, true)
    }

    /// Ends the read.
    pub(super) fn fill(&mut self, entries: Vec<Entry>) {
        *self = Fetched { entries: entries.into(), is_reading: false };
    }

    /// Drops the entries.
    pub(super) fn clear(&mut self) {
        self.entries = VecDeque::new();
    }
}

/// Returns the first of `entries`, and as many further ones as fit in `max_bytes` with it.
pub(super) fn bounded<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    max_bytes: usize,
) -> Vec<Entry> {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += entry.len_bytes();
        is_first || bytes <= max_bytes
    };
    entries.take_while(fits).cloned().collect()
}
