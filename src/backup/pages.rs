//! Lists the keys that a backup has at one revision, in their order and in bounded memory.
//!
//! The keys are returned in *pages*, each of which fits into a memory limit. A backup has its
//! versions in the order of their revisions, so each page takes a pass over all of it. A pass keeps
//! the lowest keys that fit, and the next one begins with the first key that did not.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::error::BackupError;
use super::leases::LeaseExpiry;
use super::source::ProgressFn;
use super::verified::VerifiedBackup;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;

/// The memory that a key takes in a page, not counting its name and its value.
const KEY_OVERHEAD_BYTES: usize = 320;

/// Lists the keys with a prefix at one revision of a backup, page by page.
pub struct BackupKeyPager<'a> {
    prefix: &'a [u8],
    revision: u64,
    max_page_bytes: usize,
    /// The key at which the next page of the listing begins. It is empty before the first page, and
    /// `None` after the last.
    start: Option<Bytes>,
}

/// A page of consecutive keys, with the remaining time of the backup's leases.
#[derive(Default)]
pub struct BackupKeyPage {
    /// The versions by key. Their own `key` field is left empty, to save a second reference to the
    /// name.
    keys: BTreeMap<Bytes, KeyValue>,
    bytes: usize,
    /// The lowest key that did not fit into this page.
    end: Option<Bytes>,
    /// All leases of the backup, sorted by id. They precede the keys, so a pass cannot know which
    /// of them the page needs.
    leases: Vec<LeaseExpiry>,
}

impl<'a> BackupKeyPager<'a> {
    /// Prepares a listing. `revision` must be readable in the backup. A page with a single key may
    /// exceed `max_page_bytes`.
    #[must_use]
    pub fn new(prefix: &'a [u8], revision: u64, max_page_bytes: usize) -> BackupKeyPager<'a> {
        BackupKeyPager { prefix, revision, max_page_bytes, start: Some(Bytes::new()) }
    }

    /// Reads the whole backup for the next page, which may be empty. Returns `None` after the last.
    ///
    /// # Errors
    /// When the file cannot be read again.
    pub fn next(
        &mut self,
        backup: &mut VerifiedBackup,
        progress: impl ProgressFn,
    ) -> Result<Option<BackupKeyPage>, BackupError> {
        let Some(start) = &self.start else { return Ok(None) };
        let is_wanted = |version: &&KeyValue| {
            version.key.starts_with(self.prefix)
                && version.key >= start
                && version.mod_revision.cast_unsigned() <= self.revision
        };

        let mut page = BackupKeyPage::default();
        for part in backup.parts(progress)? {
            match part? {
                SnapshotPart::Items(versions) => {
                    for version in versions.iter().filter(is_wanted) {
                        page.add(version, self.max_page_bytes);
                    }
                }
                SnapshotPart::Leases(leases) => {
                    page.leases.extend(leases.iter().map(LeaseExpiry::after_restore));
                }
                _ => {}
            }
        }

        page.leases.sort_unstable_by_key(|expiry| expiry.lease);
        self.start.clone_from(&page.end);
        Ok(Some(page))
    }
}

impl BackupKeyPage {
    /// Applies a put or a delete to the page, and then evicts the highest keys until the page fits
    /// into `max_bytes`.
    fn add(&mut self, version: &KeyValue, max_bytes: usize) {
        if self.end.as_ref().is_some_and(|end| version.key >= end) {
            return;
        }
        let bytes_of =
            |key: &Bytes, kept: &KeyValue| key.len() + kept.value.len() + KEY_OVERHEAD_BYTES;

        let replaced = if version.version == 0 {
            self.keys.remove(&version.key)
        } else {
            // Copy the bytes, because a slice would keep the buffer of its whole snapshot part
            // allocated.
            let [key, value] =
                [&version.key, &version.value].map(|bytes| Bytes::copy_from_slice(bytes));
            self.bytes += bytes_of(&key, version);
            self.keys.insert(key, KeyValue { key: Bytes::new(), value, ..*version })
        };
        self.bytes -= replaced.map_or(0, |replaced| bytes_of(&version.key, &replaced));

        while self.bytes > max_bytes
            && self.keys.len() > 1
            && let Some((key, kept)) = self.keys.pop_last()
        {
            self.bytes -= bytes_of(&key, &kept);
            self.end = Some(key);
        }
    }

    /// Returns the keys in order. A key with a lease comes with the expiry that a restore would
    /// give it, unless the lease had ended before the backup was made.
    pub fn into_keys(self) -> impl Iterator<Item = (KeyValue, Option<LeaseExpiry>)> {
        let BackupKeyPage { keys, leases, .. } = self;
        keys.into_iter().map(move |(key, version)| {
            let id = version.lease;
            let found = leases.binary_search_by_key(&id, |expiry| expiry.lease);
            let expiry = found.map_or(LeaseExpiry::ended(id), |index| leases[index]);
            (KeyValue { key, ..version }, (id != 0).then_some(expiry))
        })
    }
}
