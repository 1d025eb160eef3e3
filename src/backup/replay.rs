//! Continues a *base backup* (a full backup in an archive) with the later revisions from the
//! archive's log. The result is read like a backup file, as a sequence of *snapshot parts*: a
//! header, leases, batches of key versions, and a footer.
//!
//! The events are appended to the backup's history as versions. The transactions are not executed
//! again, because a single revision can exceed every limit of a request, and can refer to a lease
//! that no longer exists.

use std::io::{self, Cursor};

use super::error::BackupError;
use super::replayed_leases::ReplayedLeases;
use super::source::{BackupFormat, LEASES_PER_PART, PartReader};
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::types::{Lease, Revision};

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
/// leases, the rest of the backup, the log's events, and the footer.
///
/// The leases precede the versions, but depend on them. So the first pass returns none.
pub(super) struct BackupReplay {
    base: Box<dyn PartReader + Send>,
    changes: Box<dyn EventSource>,
    /// The revision to restore. Later versions are left out.
    last_revision: u64,
    /// Collects what the first pass shows about the leases. The caller then takes it, and sets
    /// `leases` from it.
    pub(super) first_pass: Option<ReplayedLeases>,
    /// The leases at `last_revision`, which replace those of the backup.
    pub(super) leases: Vec<Lease>,
    stage: BackupReplayStage,
}

#[derive(Clone, Copy)]
enum BackupReplayStage {
    Header,
    /// Returns the chunk of the leases with this index.
    Leases(usize),
    Base,
    Log,
    End,
}

impl BackupReplay {
    /// Prepares the replay of `changes` on `base`, which is a file in the format `kind`.
    pub(super) fn new(
        base: Box<dyn PartReader + Send>,
        kind: BackupFormat,
        changes: impl EventSource,
        last_revision: u64,
    ) -> BackupReplay {
        BackupReplay {
            base,
            changes: Box::new(changes),
            last_revision,
            first_pass: Some(ReplayedLeases::new(kind, Revision(last_revision))),
            leases: Vec::new(),
            stage: BackupReplayStage::Header,
        }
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
                    Some(Leases(leases)) => {
                        if let Some(replayed) = &mut self.first_pass {
                            leases.iter().for_each(|lease| replayed.add_base_lease(lease));
                        }
                        (None, BackupReplayStage::Base)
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
                if let Some(replayed) = &mut self.first_pass {
                    items.iter().for_each(|item| replayed.add_version(item));
                }
            }
            if part.is_some() {
                return Ok(part);
            }
        }
    }
}
