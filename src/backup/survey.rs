//! Measures a source: its live keys, its history, and the memory that they need in a store.
//!
//! A survey replays the versions without their values, so it needs memory for each live key.

use hashbrown::HashTable;

use super::error::Error;
use super::limits::{OversizedKeys, fits, hash};
use super::source::PartReader;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::store::{StateHash, Version};
use crate::types::Format;

/// The memory of a key in [`LiveKeys`], beside its bytes, while the table grows.
const SURVEYED_KEY_BYTES: usize = 160;
/// The memory of a key in the indexes of a store.
const INDEXED_KEY_BYTES: usize = 24;
/// The memory of a version in a store's history, beside its own.
const EVENT_BYTES: usize = 24;
/// The size of the history is known to this many bytes.
const MARK_BYTES: usize = 16 << 10;

/// The facts about a source from which a restore is planned.
#[derive(Default)]
pub(super) struct Survey {
    /// The store format of the file, or `None` for a file of etcd.
    pub(super) format: Option<Format>,
    /// The source is a point in time of an archive.
    pub(super) is_replayed: bool,
    pub(super) is_auth_enabled: bool,
    /// The reason why a store cannot hold the users and roles.
    pub(super) auth_excess: Option<String>,
    /// The first revision at which the source has all keys, and its last one.
    pub(super) compacted: u64,
    pub(super) revision: u64,
    /// The revision of the last bump, if a file of etcd shows one.
    pub(super) bumped_to: Option<u64>,
    /// `etcdutl` has just bumped the file: no etcd has served it since.
    pub(super) is_newly_bumped: bool,
    pub(super) leases: usize,
    pub(super) has_quotas: bool,
    pub(super) sizes: Sizes,
}

/// The measurements of all versions.
#[derive(Default)]
pub(super) struct Sizes {
    /// The number of live keys. An [estimate](Sizes::estimate) has none.
    pub(super) keys: Option<usize>,
    pub(super) versions: u64,
    pub(super) hash: StateHash,
    /// The memory of the live keys in a store.
    pub(super) live_bytes: usize,
    pub(super) max_value_bytes: usize,
    pub(super) oversized: OversizedKeys,
    /// The history begins here: earlier revisions are compacted, or have an oversized version that is no
    /// longer live.
    first: u64,
    /// The greatest revision so far.
    last: u64,
    history_bytes: usize,
    /// Some revisions, and the history up to each.
    marks: Vec<(u64, usize)>,
}

impl Sizes {
    /// Reads a whole source with a table of up to `max_table_bytes`. `progress` gets the bytes that were read.
    pub(super) fn measure(
        source: &mut dyn PartReader,
        compacted: u64,
        max_table_bytes: usize,
        progress: impl Fn(u64),
    ) -> Result<(Sizes, LiveKeys), Error> {
        let mut sizes = Sizes { first: compacted, last: compacted, ..Sizes::default() };
        let mut keys = LiveKeys::default();
        source.rewind()?;
        while let Some(part) = source.next_part()? {
            match part {
                SnapshotPart::Items(items) => items.iter().for_each(|it| sizes.add(it, &mut keys)),
                SnapshotPart::Leases(part) => keys.leases.extend(part.iter().map(|it| it.id)),
                _ => {}
            }
            if keys.table_bytes > max_table_bytes {
                return Err(Error::beyond_memory("keys", max_table_bytes));
            }
            progress(source.read_bytes());
        }
        keys.leases.sort_unstable();
        sizes.keys = Some(keys.table.len());
        sizes.live_bytes = keys.iter().map(|it| it.memory_bytes + INDEXED_KEY_BYTES).sum();
        Ok((sizes, keys))
    }

    /// Adds a version as if it were live. That gives an upper bound for keys and history, without a table.
    pub(super) fn estimate(&mut self, item: &KeyValue) {
        let allocated_bytes = (item.key.len() + item.value.len() + 64) * 5 / 4;
        self.live_bytes += allocated_bytes + INDEXED_KEY_BYTES + EVENT_BYTES;
    }

    fn add(&mut self, item: &KeyValue, keys: &mut LiveKeys) {
        let revision = item.mod_revision.cast_unsigned();
        if revision > self.last {
            if self.history_bytes >= self.marks.last().map_or(0, |mark| mark.1) + MARK_BYTES {
                self.marks.push((self.last, self.history_bytes));
            }
            self.last = revision;
        }
        let version = fits(item).then(|| Version::from(item));
        let memory_bytes = version.as_ref().map_or(0, Version::memory_bytes);
        let state = version.iter().map(Version::state_hash).sum();
        self.hash = self.hash.plus(state);
        self.versions += 1;
        self.max_value_bytes = self.max_value_bytes.max(item.value.len());
        self.oversized.add(item);
        let is_delete = item.version == 0;
        let replaced_bytes = keys.add(item, memory_bytes, state);
        if replaced_bytes == Some(0) || is_delete && version.is_none() {
            self.first = self.first.max(revision);
        } else if revision > self.first {
            let own_bytes = EVENT_BYTES + if is_delete { memory_bytes } else { 0 };
            self.history_bytes += own_bytes + replaced_bytes.unwrap_or(0);
        }
    }

    /// Returns the first revision from which on a store holds the history in `max_bytes`, beside the keys.
    pub(super) fn first_within(&self, max_bytes: usize) -> u64 {
        let excess = self.history_bytes.saturating_sub(max_bytes.saturating_sub(self.live_bytes));
        let mark = [(0, 0)].iter().chain(&self.marks).find(|(_, bytes)| *bytes >= excess);
        mark.map_or(self.last, |it| it.0).max(self.first)
    }
}

/// The keys that have a value after some versions.
#[derive(Default)]
pub(super) struct LiveKeys {
    table: HashTable<LiveKey>,
    table_bytes: usize,
    versions: u64,
    /// The ids of the source's leases, in order.
    pub(super) leases: Vec<i64>,
}

pub(super) struct LiveKey {
    pub(super) key: Box<[u8]>,
    /// The number of its version in the source, from 1.
    pub(super) position: u64,
    pub(super) lease: i64,
    pub(super) state: StateHash,
    /// The memory in a store, or 0 if the version is oversized.
    memory_bytes: usize,
}

impl LiveKeys {
    /// Reads a source up to a revision.
    pub(super) fn at(source: &mut dyn PartReader, revision: u64) -> Result<LiveKeys, Error> {
        let mut keys = LiveKeys::default();
        source.rewind()?;
        while let Some(part) = source.next_part()? {
            let SnapshotPart::Items(items) = part else { continue };
            for item in items {
                if item.mod_revision.cast_unsigned() > revision {
                    return Ok(keys);
                }
                keys.add(&item, 0, StateHash::default());
            }
        }
        Ok(keys)
    }

    /// Adds the next version. Returns the memory of the one that it replaces.
    fn add(&mut self, item: &KeyValue, memory_bytes: usize, state: StateHash) -> Option<usize> {
        let hashed = hash(&item.key);
        let entry_bytes = item.key.len() + SURVEYED_KEY_BYTES;
        let old = self.table.find_entry(hashed, |it| *it.key == *item.key).ok();
        let (key, old_bytes) =
            old.map(|it| it.remove().0).map(|it| (it.key, it.memory_bytes)).unzip();
        self.table_bytes -= if key.is_some() { entry_bytes } else { 0 };
        self.versions += 1;
        if item.version != 0 {
            let key = key.unwrap_or_else(|| item.key[..].into());
            let new =
                LiveKey { key, position: self.versions, lease: item.lease, state, memory_bytes };
            self.table.insert_unique(hashed, new, |it| hash(&it.key));
            self.table_bytes += entry_bytes;
        }
        old_bytes
    }

    /// Returns the keys in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &LiveKey> + Clone {
        self.table.iter()
    }

    /// Returns true if a key names a lease that the source lacks.
    pub(super) fn is_orphan(&self, key: &LiveKey) -> bool {
        key.lease != 0 && self.leases.binary_search(&key.lease).is_err()
    }
}
