//! Stores the log's entries in memory with little overhead beyond their records.
//!
//! ```text
//!  packs, oldest first                                               recent
//!  +--------+--------+-----+--------+  +--------+-----+--------+     +--------+ +--------+
//!  | record | record | ... | record |  | record | ... | record |     | record | | record |
//!  +--------+--------+-----+--------+  +--------+-----+--------+     +--------+ +--------+
//!   one buffer of exact size            one buffer                    own or shared buffers
//! ```
//!
//! A recent entry may be a slice that keeps a larger buffer allocated: a batch, a received message,
//! or a whole segment read by recovery. So recent entries are copied into packs regularly.

use std::collections::VecDeque;

use bytes::Bytes;

use super::message::Position;
use crate::types::{Entry, Index};

/// Recent entries are packed before they exceed either limit. A pack of slightly more than 64 KiB
/// would take 80 KiB of memory.
const MAX_RECENT: usize = 512;
const MAX_RECENT_BYTES: usize = 64 << 10;

/// Consecutive entries.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    packs: VecDeque<Pack>,
    packed_bytes: usize,
    /// The entries after the last pack.
    recent: Vec<Entry>,
    recent_bytes: usize,
}

/// Consecutive entries in one buffer; at least one.
#[derive(Clone, Debug)]
struct Pack {
    first: Index,
    records: Bytes,
    /// The end offset of each record in `records`.
    ends: Vec<u32>,
}

impl Entries {
    /// Returns the position of the last entry, or `None` if there are no entries.
    pub(super) fn last(&self) -> Option<Position> {
        self.recent.last().map(Position::from).or_else(|| {
            let pack = self.packs.back()?;
            pack.get(pack.ends.len() - 1).as_ref().map(Position::from)
        })
    }

    /// Returns the entries from `index` on.
    pub(super) fn from(&self, index: Index) -> impl Iterator<Item = Entry> {
        let after = move |first: Index| index.0.saturating_sub(first.0) as usize;
        let first_pack = self.packs.partition_point(|pack| pack.end() <= index);
        let packed = self.packs.range(first_pack..).flat_map(move |pack| {
            (after(pack.first)..pack.ends.len()).filter_map(|at| pack.get(at))
        });
        let first_recent = self.recent.first().map_or(0, |first| after(first.index()));
        packed.chain(self.recent.iter().skip(first_recent).cloned())
    }

    /// Returns the size of all records.
    pub(super) fn memory_bytes(&self) -> usize {
        self.packed_bytes + self.recent_bytes
    }

    /// Appends `entry`, which must follow the last one.
    pub(super) fn push(&mut self, entry: Entry) {
        let is_full = self.recent_bytes + entry.len_bytes() > MAX_RECENT_BYTES;
        if is_full || self.recent.len() >= MAX_RECENT {
            self.pack();
        }
        self.recent_bytes += entry.len_bytes();
        self.recent.push(entry);
    }

    /// Drops the entries from `from` on.
    pub(super) fn truncate(&mut self, from: Index) {
        while let Some(last) = self.recent.pop_if(|last| last.index() >= from) {
            self.recent_bytes -= last.len_bytes();
        }
        while let Some(pack) = self.packs.pop_back_if(|pack| pack.first >= from) {
            self.packed_bytes -= pack.records.len();
        }
        if let Some(pack) = self.packs.back_mut() {
            pack.ends.truncate((from.0 - pack.first.0) as usize);
        }
    }

    /// Drops entries before `first_kept`.
    pub(super) fn drop_before(&mut self, first_kept: Index) {
        while let Some(pack) = self.packs.pop_front_if(|pack| pack.end() <= first_kept) {
            self.packed_bytes -= pack.records.len();
        }
        if let Some(pack) = self.packs.front_mut().filter(|pack| pack.first < first_kept) {
            let dropped =
                pack.ends.drain(..(first_kept.0 - pack.first.0) as usize).next_back().unwrap_or(0);
            pack.ends.iter_mut().for_each(|end| *end -= dropped);
            pack.records = Bytes::copy_from_slice(&pack.records[dropped as usize..]);
            pack.first = first_kept;
            self.packed_bytes -= dropped as usize;
        }
        if self.packs.is_empty() {
            let dropped = self.recent.partition_point(|entry| entry.index() < first_kept);
            self.recent_bytes -= self.recent.drain(..dropped).map(|e| e.len_bytes()).sum::<usize>();
        }
    }

    /// Copies the recent entries into a pack.
    pub(super) fn pack(&mut self) {
        let Some(first) = self.recent.first().map(Entry::index) else { return };
        let mut records = Vec::with_capacity(self.recent_bytes);
        let mut ends = Vec::with_capacity(self.recent.len());
        for entry in self.recent.drain(..) {
            records.extend_from_slice(entry.record());
            ends.push(u32::try_from(records.len()).expect("a pack is bounded"));
        }
        self.recent_bytes = 0;
        self.packed_bytes += records.len();
        self.packs.push_back(Pack { first, records: records.into(), ends });
    }
}

impl Pack {
    /// Returns the index after the last entry.
    fn end(&self) -> Index {
        Index(self.first.0 + self.ends.len() as u64)
    }

    fn get(&self, at: usize) -> Option<Entry> {
        let end = *self.ends.get(at)? as usize;
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before] as usize);
        Some(Entry::from_copy(self.records.slice(start..end)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Command, EntryBuilder, EntryKind, Term};

    fn entry(index: u64, value_bytes: usize) -> Entry {
        let mut builder = EntryBuilder::new(EntryKind::Commands, 16 << 10);
        let value = Bytes::from(vec![index as u8; value_bytes]);
        builder.push(&Command::Set { key: Bytes::from_static(b"key"), value });
        builder.seal(Index(index), Term(1))
    }

    #[test]
    fn many_small_entries_take_little_more_than_their_records() {
        let mut entries = Entries::default();
        let mut record_bytes = 0;
        for index in 1..=20_000 {
            let entry = entry(index, 8);
            record_bytes += entry.len_bytes();
            entries.push(entry);
        }
        assert!(entries.recent.len() <= MAX_RECENT);
        let packed: usize = entries.packs.iter().map(|p| p.records.len() + 4 * p.ends.len()).sum();
        assert!(packed <= record_bytes * 11 / 10, "{packed} bytes for {record_bytes} of records");
    }

    proptest! {
        #[test]
        fn entries_match_a_plain_list(
            steps in proptest::collection::vec((0u8..4, 0u64..3000, 0usize..40_000), 1..30),
        ) {
            let (mut entries, mut first, mut next) = (Entries::default(), 1, 1);
            for (kind, count, value_bytes) in steps {
                match kind {
                    0 => {
                        next = (next - count.min(next - first)).max(first);
                        entries.truncate(Index(next));
                    }
                    1 => {
                        first = (first + count).min(next);
                        entries.drop_before(Index(first));
                    }
                    2 => {
                        entries.push(entry(next, value_bytes));
                        next += 1;
                    }
                    _ => {
                        (next..next + count).for_each(|index| entries.push(entry(index, 8)));
                        next += count;
                    }
                }
                let packed: usize = entries.packs.iter().map(|pack| pack.records.len()).sum();
                let recent: usize = entries.recent.iter().map(Entry::len_bytes).sum();
                prop_assert_eq!(entries.memory_bytes(), packed + recent);
                let last = entries.last().map(|last| last.index).filter(|last| last.0 >= first);
                prop_assert_eq!(last, (first < next).then(|| Index(next - 1)));
                for from in (first..next).step_by(997).chain([next]) {
                    let found = entries.from(Index(from)).map(|found| found.index().0);
                    prop_assert!(found.eq(from..next));
                }
            }
        }
    }
}
