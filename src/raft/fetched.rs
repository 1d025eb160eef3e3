//! Buffers log entries that were read back from the disk, until they are sent to a follower or
//! applied on this server.

use std::collections::VecDeque;

use crate::types::{Entry, Index};

/// A buffer of log entries that were read back from the disk and still wait to be sent to a
/// follower or applied. It also records whether a read is in progress, so that only one runs at a
/// time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct FetchedEntries {
    entries: VecDeque<Entry>,
    is_reading: bool,
}

impl FetchedEntries {
    /// Returns the buffered log entries from `index` on, and drops the earlier ones, which the
    /// caller no longer needs. If the entry at `index` is not buffered, empties the buffer and
    /// returns nothing; the caller must then read from the disk again.
    pub(super) fn entries_from(&mut self, index: Index) -> impl Iterator<Item = &Entry> {
        while self.entries.pop_front_if(|entry| entry.index() != index).is_some() {}
        self.entries.iter()
    }

    /// Marks a read as in progress and returns true, unless the entry at `index` is buffered or a
    /// read is already in progress. After true, the caller must read from `index` and call
    /// [`finish_read`](FetchedEntries::finish_read).
    pub(super) fn begin_read(&mut self, index: Index) -> bool {
        let is_missing = self.entries_from(index).next().is_none();
        if !is_missing || self.is_reading {
            return false;
        }

        self.is_reading = true;
        true
    }

    /// Ends the read in progress, and replaces the buffer with the entries that it returned.
    pub(super) fn finish_read(&mut self, entries: Vec<Entry>) {
        *self = FetchedEntries { entries: entries.into(), is_reading: false };
    }

    /// Drops the buffered entries and frees their memory. A read in progress is not affected.
    pub(super) fn clear(&mut self) {
        self.entries = VecDeque::new();
    }
}

/// Returns the longest prefix of `entries` that fits in `max_bytes`. The first entry is always
/// included, even if it is larger.
pub(super) fn take_up_to_bytes<'a>(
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
