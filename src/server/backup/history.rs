//! Compacts a backup while it is restored, so that the newest history that fits is kept.
//!
//! ```text
//!   first pass    measures the history, and so finds the first revision F that is kept
//!   second pass   up to F: finds the version of each key that is present at F
//!   third pass    returns those, and all changes from F on
//! ```
//!
//! No value stays in memory. A store takes the versions from before F for present keys and never trims
//! them, so earlier deletes and overwritten versions must not reach it.

use std::collections::HashMap;

use crate::proto::mvccpb::KeyValue;
use crate::server::ServeError;
use crate::storage::SnapshotPart;
use crate::store::{StateHash, Version};
use crate::types::{MAX_KEY_BYTES, MAX_TXN_BYTES};

/// The memory of a key in a survey, beside its bytes, while the table grows.
const SURVEYED_KEY_BYTES: usize = 160;
/// The memory of a key in the indexes of a store.
const INDEXED_KEY_BYTES: usize = 24;
/// The memory of a version in a store's history, beside its own.
const EVENT_BYTES: usize = 24;
/// The size of the history is known to this many bytes.
const MARK_BYTES: usize = 16 << 10;

/// A file whose parts can be read several times.
pub(super) trait PartReader {
    /// Begins again with the header.
    fn rewind(&mut self) -> Result<(), ServeError>;

    /// Returns the next part, or `None` after the footer.
    fn next_part(&mut self) -> Result<Option<SnapshotPart>, ServeError>;

    /// Returns the number of bytes that this pass has read.
    fn read_bytes(&self) -> u64;
}

/// Replays the versions of a backup without their values.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) keys: HashMap<Box<[u8]>, Present>,
    /// The memory of that table.
    pub(super) table_bytes: usize,
    pub(super) versions: u64,
    /// The greatest revision so far.
    pub(super) revision: u64,
    /// A hash of all versions.
    pub(super) hash: StateHash,
    /// The first revision that may be kept: earlier ones are compacted, or have a version beyond the limits.
    first: u64,
    history_bytes: usize,
    /// Some revisions, and the history up to each.
    marks: Vec<(u64, usize)>,
}

/// The present version of a key.
pub(super) struct Present {
    position: u64,
    pub(super) lease: i64,
    pub(super) value_bytes: u32,
    /// The memory in a store, or 0 if the version is beyond the limits.
    pub(super) memory_bytes: u32,
}

impl Survey {
    pub(super) fn new(compacted: u64) -> Survey {
        Survey { first: compacted, revision: compacted, ..Survey::default() }
    }

    /// Surveys the versions of a file up to a revision.
    pub(super) fn of(
        file: &mut impl PartReader,
        compacted: u64,
        last: u64,
    ) -> Result<Survey, ServeError> {
        let mut survey = Survey::new(compacted);
        file.rewind()?;
        while let Some(part) = file.next_part()? {
            let SnapshotPart::Items(items) = part else { continue };
            for item in items {
                if item.mod_revision.cast_unsigned() > last {
                    return Ok(survey);
                }
                survey.add(&item);
            }
        }
        Ok(survey)
    }

    /// Adds the next version.
    pub(super) fn add(&mut self, item: &KeyValue) {
        let revision = item.mod_revision.cast_unsigned();
        if revision > self.revision {
            if self.history_bytes >= self.marks.last().map_or(0, |mark| mark.1) + MARK_BYTES {
                self.marks.push((self.revision, self.history_bytes));
            }
            self.revision = revision;
        }
        let version = fits(item).then(|| Version::from(item));
        let memory_bytes = version.as_ref().map_or(0, Version::memory_bytes);
        self.hash = self.hash.plus(version.iter().map(Version::state_hash).sum());
        self.versions += 1;
        let (position, value_bytes) = (self.versions, item.value.len() as u32);
        let present =
            Present { position, lease: item.lease, value_bytes, memory_bytes: memory_bytes as u32 };
        let (is_delete, key_bytes) = (item.version == 0, item.key.len() + SURVEYED_KEY_BYTES);
        let old = match is_delete {
            true => self.keys.remove(&item.key[..]),
            false => self.keys.insert(item.key[..].into(), present),
        };
        self.table_bytes += if is_delete { 0 } else { key_bytes };
        self.table_bytes -= old.as_ref().map_or(0, |_| key_bytes);
        if old.as_ref().is_some_and(|old| old.memory_bytes == 0) || is_delete && version.is_none() {
            self.first = self.first.max(revision);
        } else if revision > self.first {
            let replaced_bytes = old.map_or(0, |old| old.memory_bytes as usize);
            self.history_bytes +=
                EVENT_BYTES + replaced_bytes + if is_delete { memory_bytes } else { 0 };
        }
    }

    /// Returns the memory that the present keys need in a store.
    pub(super) fn present_bytes(&self) -> usize {
        self.keys.values().map(|present| present.memory_bytes as usize + INDEXED_KEY_BYTES).sum()
    }

    /// Returns the least memory limit of a member with these keys.
    pub(super) fn needed_bytes(&self) -> usize {
        self.present_bytes().div_ceil(7) * 8
    }

    /// Returns the first revision from which on keys and history take [their share](share) of the memory.
    pub(super) fn first_kept(&self, limit_bytes: usize) -> u64 {
        let excess = self
            .history_bytes
            .saturating_sub(share(limit_bytes).saturating_sub(self.present_bytes()));
        let mark =
            [(0, 0)].iter().chain(&self.marks).find(|(_, bytes)| *bytes >= excess).map(|it| it.0);
        mark.unwrap_or(self.revision).max(self.first)
    }
}

/// Returns the part of a memory limit that keys and history may take together.
pub(super) fn share(limit_bytes: usize) -> usize {
    limit_bytes / 4 * 3
}

/// Returns the most memory that a version needs in a store.
pub(super) fn stored_bytes(item: &KeyValue) -> usize {
    (item.key.len() + item.value.len() + 64) * 5 / 4 + INDEXED_KEY_BYTES + EVENT_BYTES
}

fn fits(item: &KeyValue) -> bool {
    item.key.len() <= MAX_KEY_BYTES && item.value.len() <= MAX_TXN_BYTES
}

/// Changes the parts of a backup, in their order.
pub(super) struct Compaction {
    /// The first revision that is kept, and the last one.
    kept: (u64, u64),
    /// The positions of the versions that are present at the first one and have not come yet, last first.
    present: Vec<u64>,
    position: u64,
}

impl Compaction {
    /// Plans a store that can be read from the revision `first` to `last`, which may exceed that of the file.
    pub(super) fn plan(
        file: &mut impl PartReader,
        first: u64,
        last: u64,
    ) -> Result<Compaction, ServeError> {
        let keys = Survey::of(file, 0, first)?.keys;
        let mut present: Vec<_> = keys.into_values().map(|present| present.position).collect();
        present.sort_unstable_by(|one, other| other.cmp(one));
        Ok(Compaction { kept: (first, last), present, position: 0 })
    }

    pub(super) fn apply(&mut self, part: &mut SnapshotPart) -> Result<(), ServeError> {
        let ((first, last), mut is_as_planned) = (self.kept, true);
        match part {
            SnapshotPart::Header { meta, compacted, .. } => {
                meta.revision.0 = last;
                // The first format is always compacted to its revision.
                compacted.iter_mut().for_each(|compacted| compacted.revision.0 = first);
            }
            SnapshotPart::Items(items) => items.retain(|item| {
                self.position += 1;
                let revision = item.mod_revision.cast_unsigned();
                let is_present = self.present.pop_if(|next| *next == self.position).is_some();
                is_as_planned &=
                    revision <= last && (fits(item) || revision <= first && !is_present);
                (is_present || revision >= first) && fits(item)
            }),
            SnapshotPart::Footer => is_as_planned = self.present.is_empty(),
            SnapshotPart::Leases(_) | SnapshotPart::Auth(_) | SnapshotPart::Claims(_) => {}
        }
        if is_as_planned {
            Ok(())
        } else {
            Err("the file changed while it was read; stop the program that writes it".into())
        }
    }
}
