//! Scans a backup to measure its live keys, its history, and the memory that both need in a store.
//! A restore is planned from these statistics.
//!
//! A scan replays the versions without keeping their values, so it needs memory only for the name
//! of each *live key*, one that exists at the last revision. A version is *oversized* if etcd
//! accepted it, but it exceeds mökv's limits for a key or a value.

use std::collections::BTreeMap;

use hashbrown::HashTable;

use super::error::BackupError;
use super::limits::{OversizedKeys, fits_limits, hash};
use super::source::PartReader;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::store::{LEASE_BYTES, StateHash, Version};
use crate::types::{Lease, LeaseKind, StoreFormat};

/// The memory that a key takes in [`LiveKeys`], not counting its name. It includes the extra space
/// while the table grows.
const SCANNED_KEY_BYTES: usize = 160;
/// The memory of a key in the indexes of a store.
const INDEXED_KEY_BYTES: usize = 24;
/// The memory that a store's history needs for each version, in addition to the version itself.
const EVENT_BYTES: usize = 24;
/// The minimum growth of the history between two samples in `VersionStats::checkpoints`, and so the
/// precision with which a restore trims the history.
const CHECKPOINT_BYTES: usize = 16 << 10;

/// The results of scanning a backup, from which its restore is planned.
#[derive(Default)]
pub(super) struct BackupScan {
    /// The store format of the file, or `None` for a file of etcd.
    pub(super) format: Option<StoreFormat>,
    /// True if the source is a backup from an archive, plus the later changes from that archive's
    /// log.
    pub(super) is_replayed: bool,
    /// True if a replayed put has created a key lease, or has set the version of its key.
    pub(super) has_extended_puts: bool,
    pub(super) is_auth_enabled: bool,
    /// The reason why mökv's store cannot hold the users and roles, if it cannot.
    pub(super) auth_limit_error: Option<String>,
    /// The oldest revision that can be read from the source.
    pub(super) compacted: u64,
    /// The last revision of the source.
    pub(super) revision: u64,
    /// The revision to which an earlier restore raised the store without a change, if this is a
    /// file of etcd that records such a bump.
    pub(super) bumped_to: Option<u64>,
    /// True if `etcdutl` has bumped the file's revision, and no etcd has run on it since.
    pub(super) is_newly_bumped: bool,
    pub(super) has_quotas: bool,
    pub(super) stats: VersionStats,
}

/// Statistics over all versions in a backup.
#[derive(Default)]
pub(super) struct VersionStats {
    /// The number of live keys, or `None` if the statistics are only an
    /// [estimate](VersionStats::estimate).
    pub(super) key_count: Option<usize>,
    pub(super) version_count: u64,
    /// The sum of the hashes of all versions that a store can hold.
    pub(super) hash: StateHash,
    /// The number of leases that do not belong to a key. An estimate leaves it at 0.
    pub(super) ordinary_lease_count: usize,
    /// The memory of the live keys and the leases in a store.
    pub(super) live_bytes: usize,
    pub(super) max_value_bytes: usize,
    pub(super) oversized: OversizedKeys,
    /// The oldest revision that a store can keep. Earlier revisions are compacted, or need a
    /// version beyond mökv's size limits that was later overwritten or deleted.
    first_revision: u64,
    /// The greatest revision that was scanned so far.
    last_revision: u64,
    /// The memory that the history after `first_revision` needs in a store, in addition to the live
    /// keys.
    history_bytes: usize,
    /// The memory of the key leases that lose their key at each revision that is not scanned yet.
    /// It is part of the history from that revision on.
    orphan_bytes: BTreeMap<u64, usize>,
    /// Samples of a revision and the value of `history_bytes` after it. They show how much memory a
    /// compaction to that revision saves.
    checkpoints: Vec<(u64, usize)>,
}

impl VersionStats {
    /// Scans a whole source. Fails if the table of live keys exceeds `max_table_bytes`. Calls
    /// `progress` with the number of bytes read so far.
    pub(super) fn measure(
        source: &mut dyn PartReader,
        compacted: u64,
        max_table_bytes: usize,
        progress: impl Fn(u64),
    ) -> Result<(VersionStats, LiveKeys), BackupError> {
        let mut stats = VersionStats {
            first_revision: compacted,
            last_revision: compacted,
            ..VersionStats::default()
        };
        let mut keys = LiveKeys::default();

        source.rewind()?;
        while let Some(part) = source.next_part()? {
            match part {
                SnapshotPart::Items(items) => {
                    for item in &items {
                        stats.add(item, &mut keys);
                    }
                }
                SnapshotPart::Leases(part) => {
                    stats.add_leases(&part);
                    keys.lease_ids.extend(part.iter().map(|lease| lease.id));
                }
                _ => {}
            }

            if keys.table_bytes > max_table_bytes {
                return Err(BackupError::beyond_memory("keys", max_table_bytes));
            }
            progress(source.read_bytes());
        }

        keys.lease_ids.sort_unstable();
        stats.key_count = Some(keys.table.len());
        stats.live_bytes +=
            keys.iter().map(|key| key.memory_bytes + INDEXED_KEY_BYTES).sum::<usize>();
        Ok((stats, keys))
    }

    /// Adds a version as if it were a live key. This gives an upper bound for the memory of keys
    /// and history, without a table of keys.
    pub(super) fn estimate(&mut self, item: &KeyValue) {
        let allocated_bytes = (item.key.len() + item.value.len() + 64) * 5 / 4;
        self.live_bytes += allocated_bytes + INDEXED_KEY_BYTES + EVENT_BYTES;
    }

    /// Adds an upper bound for the memory of `count` leases of any kind.
    pub(super) fn estimate_leases(&mut self, count: usize) {
        self.live_bytes += count * LEASE_BYTES;
    }

    /// Adds leases to the statistics. Orphaned ones must precede the versions.
    pub(super) fn add_leases(&mut self, leases: &[Lease]) {
        for lease in leases {
            match lease.kind {
                LeaseKind::Ordinary => {
                    self.ordinary_lease_count += 1;
                    self.live_bytes += LEASE_BYTES;
                }
                LeaseKind::Key => self.live_bytes += LEASE_BYTES,
                LeaseKind::Orphaned { revision, .. } => {
                    *self.orphan_bytes.entry(revision.0).or_default() += LEASE_BYTES;
                }
            }
        }
    }

    /// Adds the next version to the statistics, and applies it to `keys`.
    fn add(&mut self, item: &KeyValue, keys: &mut LiveKeys) {
        let revision = item.mod_revision.cast_unsigned();

        // At the start of a new revision, sample the size of the history if it has grown enough
        // since the last sample.
        if revision > self.last_revision {
            let sampled_bytes = self.checkpoints.last().map_or(0, |&(_, bytes)| bytes);
            if self.history_bytes >= sampled_bytes + CHECKPOINT_BYTES {
                self.checkpoints.push((self.last_revision, self.history_bytes));
            }
            self.last_revision = revision;
            self.history_bytes += self.orphan_bytes.remove(&revision).unwrap_or(0);
        }

        // Measure the version as a store would hold it. A version beyond mökv's size limits cannot
        // be stored, so it has no size and no hash.
        let version = fits_limits(item).then(|| Version::from(item));
        let memory_bytes = version.as_ref().map_or(0, Version::memory_bytes);
        let state_hash = version.iter().map(Version::state_hash).sum();

        // Update the totals over all versions.
        self.hash = self.hash.plus(state_hash);
        self.version_count += 1;
        self.max_value_bytes = self.max_value_bytes.max(item.value.len());
        self.oversized.add(item);

        let is_delete = item.version == 0;
        let replaced_bytes = keys.add(item, memory_bytes, state_hash);

        // A store cannot hold an oversized version, so the history can only begin once that version
        // is gone.
        let replaces_oversized = replaced_bytes == Some(0);
        let deletes_oversized_key = is_delete && version.is_none();
        if replaces_oversized || deletes_oversized_key {
            self.first_revision = self.first_revision.max(revision);
        } else if revision > self.first_revision {
            // The history keeps the event, the replaced version and, for a delete, the tombstone. A
            // put's own memory is counted later: as a live key, or when it is replaced.
            let tombstone_bytes = if is_delete { memory_bytes } else { 0 };
            self.history_bytes += EVENT_BYTES + tombstone_bytes + replaced_bytes.unwrap_or(0);
        }
    }

    /// Returns the oldest revision that a store can keep if its live keys and its history must fit
    /// into `max_bytes` together.
    pub(super) fn first_revision_within(&self, max_bytes: usize) -> u64 {
        let excess = self.history_bytes.saturating_sub(max_bytes.saturating_sub(self.live_bytes));

        // Find the first sampled revision at which a compaction frees the excess. If there is none,
        // keep no history.
        let checkpoint =
            [(0, 0)].iter().chain(&self.checkpoints).find(|(_, bytes)| *bytes >= excess);
        checkpoint.map_or(self.last_revision, |&(revision, _)| revision).max(self.first_revision)
    }
}

/// The keys that exist after the versions that were scanned so far.
#[derive(Default)]
pub(super) struct LiveKeys {
    table: HashTable<LiveKey>,
    table_bytes: usize,
    version_count: u64,
    /// The ids of the source's leases, sorted.
    pub(super) lease_ids: Vec<i64>,
}

pub(super) struct LiveKey {
    pub(super) key: Box<[u8]>,
    /// The ordinal of the key's current version among all versions in the backup, starting at 1. A
    /// later pass over the backup recognizes the version by it, without comparing keys.
    pub(super) position: u64,
    pub(super) lease: i64,
    pub(super) state_hash: StateHash,
    /// The memory that the version takes in a store, or 0 if it is oversized.
    memory_bytes: usize,
}

impl LiveKeys {
    /// Returns the keys that exist at `revision`, by reading the source up to there.
    pub(super) fn at(source: &mut dyn PartReader, revision: u64) -> Result<LiveKeys, BackupError> {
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

    /// Applies the next put or delete. Returns the memory of the version that it replaces, or
    /// `None` if the key did not exist.
    fn add(
        &mut self,
        item: &KeyValue,
        memory_bytes: usize,
        state_hash: StateHash,
    ) -> Option<usize> {
        let hashed = hash(&item.key);
        let entry_bytes = item.key.len() + SCANNED_KEY_BYTES;

        // Remove the previous version, and keep its allocated name for reuse.
        let old = self.table.find_entry(hashed, |live| *live.key == *item.key).ok();
        let (key, old_bytes) = old
            .map(|entry| entry.remove().0)
            .map(|removed| (removed.key, removed.memory_bytes))
            .unzip();
        if key.is_some() {
            self.table_bytes -= entry_bytes;
        }

        self.version_count += 1;

        if item.version != 0 {
            let key = key.unwrap_or_else(|| item.key[..].into());
            let new = LiveKey {
                key,
                position: self.version_count,
                lease: item.lease,
                state_hash,
                memory_bytes,
            };
            self.table.insert_unique(hashed, new, |live| hash(&live.key));
            self.table_bytes += entry_bytes;
        }
        old_bytes
    }

    /// Returns the keys in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &LiveKey> + Clone {
        self.table.iter()
    }

    /// Returns true if a key is attached to a lease that the source does not contain.
    pub(super) fn has_missing_lease(&self, key: &LiveKey) -> bool {
        key.lease != 0 && self.lease_ids.binary_search(&key.lease).is_err()
    }
}
