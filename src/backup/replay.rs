//! Continues a *base backup* (a full backup in an archive) with the later revisions from the
//! archive's log. The result is read like a backup file, as a sequence of *snapshot parts*: a
//! header, leases, batches of key versions, and a footer.
//!
//! The events are appended to the backup's history as versions. The transactions are not executed
//! again, because a single revision can exceed every limit of a request, and can refer to a lease
//! that no longer exists.

use std::collections::BTreeMap;
use std::io::{self, Cursor};

use super::error::BackupError;
use super::scan::LiveKeys;
use super::source::{LEASES_PER_PART, PartReader};
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::types::Lease;

/// The events that follow a backup. They can be read several times.
pub trait EventSource: Send + 'static {
    /// Restarts at the first event.
    fn rewind(&mut self) -> io::Result<()>;

    /// Returns the next events, or `None` after the last.
    fn next(&mut self) -> io::Result<Option<Vec<KeyValue>>>;

    /// Returns the number of bytes that this pass has read, and their total.
    fn position(&self) -> (u64, u64);
}

impl EventSource for Cursor<Vec<KeyValue>> {
    fn rewind(&mut self) -> io::Result<()> {
        self.set_position(0);
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<Vec<KeyValue>>> {
        let events = (Cursor::position(self) == 0).then(|| self.get_ref().clone());
        self.set_position(1);
        Ok(events)
    }

    fn position(&self) -> (u64, u64) {
        (0, 0)
    }
}

/// Reads a base backup and the log after it as one sequence of snapshot parts: the header, the
/// log's leases, the rest of the backup, the log's events, and the footer.
pub(super) struct BackupReplay {
    base: Box<dyn PartReader + Send>,
    changes: Box<dyn EventSource>,
    /// The revision to restore. Later versions are left out.
    last_revision: u64,
    /// The leases of the keys that were written by the replayed log, sorted by id. Each replaces
    /// the backup's lease with the same id, because that id may have been granted again with
    /// another TTL.
    leases: Vec<Lease>,
    stage: BackupReplayStage,
}

#[derive(Clone, Copy)]
enum BackupReplayStage {
    Header,
    /// Returns the chunk of the log's leases with this index.
    Leases(usize),
    Base,
    Log,
    End,
}

impl BackupReplay {
    pub(super) fn new(
        base: Box<dyn PartReader + Send>,
        changes: impl EventSource,
        last_revision: u64,
    ) -> BackupReplay {
        BackupReplay {
            base,
            changes: Box::new(changes),
            last_revision,
            leases: Vec::new(),
            stage: BackupReplayStage::Header,
        }
    }

    /// Recreates the leases of the keys that the replayed log wrote, because the log records no
    /// lease grants. `ttls` has the TTLs that the archiver looked up. Keys whose current version is
    /// among the first `base_versions` are skipped, because the backup has their leases.
    ///
    /// Returns the total number of leases, including those of the backup.
    pub(super) fn add_leases(
        &mut self,
        keys: &LiveKeys,
        base_versions: u64,
        ttls: &BTreeMap<i64, u64>,
    ) -> usize {
        let [min_ttl_s, max_ttl_s] = [Lease::MIN_TTL_S, Lease::MAX_TTL_S].map(i64::cast_unsigned);
        let mut leases = BTreeMap::new();
        let mut count = keys.lease_ids.len();

        for key in keys.iter().filter(|key| key.lease != 0 && key.position > base_versions) {
            // Several keys can share a lease.
            if leases.contains_key(&key.lease) {
                continue;
            }

            // The archive's log has no TTL for a lease that had ended when the archiver looked it
            // up. Keep the backup's lease then. If the backup lacks it too, create it with the
            // minimum TTL, so that its keys expire soon.
            let logged_ttl_s = ttls.get(&key.lease).copied().unwrap_or(0);
            let is_in_base = !keys.has_missing_lease(key);
            if logged_ttl_s == 0 && is_in_base {
                continue;
            }

            let ttl_s = logged_ttl_s.clamp(min_ttl_s, max_ttl_s);
            leases.insert(key.lease, Lease::new(key.lease, ttl_s));
            if !is_in_base {
                count += 1;
            }
        }

        self.leases = leases.into_values().collect();
        count
    }
}

impl PartReader for BackupReplay {
    fn rewind(&mut self) -> Result<(), BackupError> {
        self.stage = BackupReplayStage::Header;
        self.changes.rewind()?;
        self.base.rewind()
    }

    fn read_bytes(&self) -> u64 {
        self.base.read_bytes() + self.changes.position().0
    }

    fn next_part(&mut self) -> Result<Option<SnapshotPart>, BackupError> {
        use SnapshotPart::{Footer, Items, Leases};
        loop {
            // A stage that has no part to return yields `None`, and the loop continues.
            let (mut part, next_stage) = match self.stage {
                BackupReplayStage::Header => (self.base.next_part()?, BackupReplayStage::Leases(0)),
                BackupReplayStage::Leases(number) => {
                    match self.leases.chunks(LEASES_PER_PART).nth(number) {
                        Some(leases) => {
                            (Some(Leases(leases.to_vec())), BackupReplayStage::Leases(number + 1))
                        }
                        None => (None, BackupReplayStage::Base),
                    }
                }
                BackupReplayStage::Base => match self.base.next_part()? {
                    Some(Leases(mut leases)) => {
                        // Drop the backup's leases that were already returned with a TTL from the
                        // archive's log, so that no id appears twice.
                        let find = |id| self.leases.binary_search_by_key(&id, |logged| logged.id);
                        leases.retain(|lease| find(lease.id).is_err());
                        (Some(Leases(leases)), BackupReplayStage::Base)
                    }
                    // The footer must follow the log's events. The backup is still read to its end,
                    // which verifies it.
                    Some(Footer) => (None, BackupReplayStage::Base),
                    Some(part) => (Some(part), BackupReplayStage::Base),
                    None => (None, BackupReplayStage::Log),
                },
                BackupReplayStage::Log => match self.changes.next()? {
                    Some(events) => (Some(Items(events)), BackupReplayStage::Log),
                    None => (Some(Footer), BackupReplayStage::End),
                },
                BackupReplayStage::End => return Ok(None),
            };
            self.stage = next_stage;

            if let Some(Items(items)) = &mut part {
                items.retain(|item| item.mod_revision.cast_unsigned() <= self.last_revision);
            }
            if part.is_some() {
                return Ok(part);
            }
        }
    }
}
