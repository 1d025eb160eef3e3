//! Continues a backup with later revisions, which an archive has.
//!
//! The events become versions at the end of the history. No transaction is executed again: one revision
//! can exceed every limit of a request, and name a lease that is gone.

use std::collections::BTreeMap;

use super::history::{Compaction, PartReader, Survey};
use super::{Progress, Source, Summary, Verified, etcd, selected};
use crate::proto::mvccpb::KeyValue;
use crate::replica::startup::Parts;
use crate::server::ServeError;
use crate::service::Limits;
use crate::storage::SnapshotPart;
use crate::types::{Format, HistoryStart, Lease, MAX_KEY_BYTES, MAX_TXN_BYTES, Revision};

/// The most leases of one part.
const PART_LEASES: usize = 8 << 10;

/// The events that follow a backup. They can be read several times.
pub trait Changes: Send + 'static {
    /// Begins again with the first event.
    fn rewind(&mut self) -> Result<(), ServeError>;

    /// Returns the next events, or `None` after the last.
    fn next(&mut self) -> Result<Option<Vec<KeyValue>>, ServeError>;

    /// Returns the number of bytes that this pass has read, and their total.
    fn position(&self) -> (u64, u64);
}

/// The parts of a backup with the later events among them.
pub(super) struct Replay {
    base: Box<dyn PartReader + Send>,
    changes: Box<dyn Changes>,
    revision: u64,
    leases: Vec<Lease>,
    /// The number of leases that this pass has returned.
    passed_leases: usize,
    /// The first items or the footer of the base, while the leases are returned before them.
    held: Option<SnapshotPart>,
    is_finished: bool,
    survey: Survey,
}

impl Verified {
    /// Returns the backup at the later `revision`, which `changes` lead to. `ttls` has the time to live of
    /// the leases that they name, or 0. Each lease gets its whole time again.
    ///
    /// # Errors
    /// When a file cannot be read, or a present key exceeds a limit.
    pub fn replay(
        self,
        changes: impl Changes,
        revision: u64,
        ttls: &BTreeMap<i64, u64>,
        progress: &impl Progress,
    ) -> Result<Verified, ServeError> {
        let base: Box<dyn PartReader + Send> = match self.source {
            Source::Backup { file, .. } => file,
            Source::Etcd(mut import) => {
                import.survey = Survey::default();
                import
            }
            Source::Replay(replay) => replay,
        };
        let bytes = self.summary.bytes + changes.position().1;
        let mut replay = Replay {
            base,
            changes: Box::new(changes),
            revision,
            leases: Vec::new(),
            passed_leases: 0,
            held: None,
            is_finished: false,
            survey: Survey::default(),
        };
        replay.leases =
            replay.survey(ttls, |read_bytes| progress("replaying", read_bytes, bytes))?;
        let (keys, leases) = (replay.survey.keys.len() as u64, replay.leases.len() as u64);
        let etcd = self.summary.etcd.map(|it| etcd::Contents { keys, leases, ..it });
        let (versions, cluster) = (replay.survey.versions, self.summary.cluster);
        Ok(Verified {
            summary: Summary { revision, versions, bytes, cluster, etcd },
            origin: self.origin ^ replay.survey.hash.0,
            warnings: self.warnings,
            source: Source::Replay(Box::new(replay)),
        })
    }
}

impl Replay {
    /// Finds the present keys. Returns the leases of the base, and those that later keys have.
    fn survey(
        &mut self,
        later: &BTreeMap<i64, u64>,
        progress: impl Fn(u64),
    ) -> Result<Vec<Lease>, ServeError> {
        let mut ttls = BTreeMap::new();
        self.rewind()?;
        while let Some(part) = self.base.next_part()? {
            match part {
                SnapshotPart::Header { meta, compacted, .. } => {
                    self.survey = Survey::new(compacted.map_or(meta.revision, |it| it.revision).0);
                }
                SnapshotPart::Items(items) => items.iter().for_each(|it| self.survey.add(it)),
                SnapshotPart::Leases(part) => ttls.extend(part.iter().map(|it| (it.id, it.ttl_s))),
                SnapshotPart::Auth(_) | SnapshotPart::Claims(_) | SnapshotPart::Footer => {}
            }
            progress(self.read_bytes());
        }
        while let Some(items) = self.changes.next()? {
            items.iter().for_each(|it| self.survey.add(it));
            progress(self.read_bytes());
        }
        let keys = &self.survey.keys;
        if let Some(key) = keys.iter().filter(|it| it.1.memory_bytes == 0).map(|it| it.0).min() {
            return Err(format!(
                "key {} is too large: the limits are {MAX_KEY_BYTES} bytes for a key and \
                 {MAX_TXN_BYTES} for a value; restore a revision without it",
                etcd::shown(key)
            )
            .into());
        }
        for (id, ttl_s) in keys.values().filter_map(|it| later.get_key_value(&it.lease)) {
            let known = ttls.entry(*id).or_default();
            *known = if *ttl_s > 0 { *ttl_s } else { *known };
        }
        let [least, most] = [Limits::MIN_TTL_S, Limits::MAX_TTL_S].map(i64::cast_unsigned);
        let lease =
            |(id, ttl_s): (i64, u64)| Lease { id, ttl_s: ttl_s.clamp(least, most), left_ms: None };
        Ok(ttls.into_iter().filter(|it| it.0 != 0).map(lease).collect())
    }

    /// Returns the parts for a member with this memory limit, as [`Verified::select`] does.
    pub(super) fn select(
        mut self,
        limit_bytes: usize,
        bump: u64,
        progress: impl Fn(u64) + Send + 'static,
    ) -> Result<Parts, ServeError> {
        let needed_bytes = self.survey.needed_bytes();
        if needed_bytes > limit_bytes {
            return Err(format!(
                "the keys need a memory limit of at least {} MiB, and this member has {} MiB; raise \
                 --max-memory-bytes",
                needed_bytes.div_ceil(1 << 20),
                limit_bytes >> 20
            )
            .into());
        }
        let last = self.revision + bump;
        let first = if bump > 0 { last } else { self.survey.first_kept(limit_bytes) };
        self.survey = Survey::default();
        let compaction = Compaction::plan(&mut self, first, last)?;
        selected(self, Some(compaction), progress)
    }
}

impl PartReader for Replay {
    fn rewind(&mut self) -> Result<(), ServeError> {
        (self.passed_leases, self.held, self.is_finished) = (0, None, false);
        self.changes.rewind()?;
        self.base.rewind()
    }

    fn read_bytes(&self) -> u64 {
        self.base.read_bytes() + self.changes.position().0
    }

    fn next_part(&mut self) -> Result<Option<SnapshotPart>, ServeError> {
        while !self.is_finished {
            let part = self.held.take().map_or_else(|| self.base.next_part(), |it| Ok(Some(it)))?;
            let leases = self.leases[self.passed_leases..].chunks(PART_LEASES).next();
            return Ok(Some(match (part, leases) {
                (Some(SnapshotPart::Header { cluster, mut meta, compacted, keys }), _) => {
                    // The source may have finished an upgrade since the base.
                    let revision = compacted.map_or(meta.revision, |it| it.revision);
                    let compacted = Some(HistoryStart { format: Format::LATEST, revision });
                    meta.revision = Revision(self.revision);
                    SnapshotPart::Header { cluster, meta, compacted, keys }
                }
                // Events do not show claims. A lock's key without one stays until its lease ends.
                (Some(SnapshotPart::Leases(_) | SnapshotPart::Claims(_)), _) => continue,
                (part @ Some(SnapshotPart::Items(_) | SnapshotPart::Footer), Some(leases)) => {
                    (self.held, self.passed_leases) = (part, self.passed_leases + leases.len());
                    SnapshotPart::Leases(leases.to_vec())
                }
                (Some(part @ (SnapshotPart::Auth(_) | SnapshotPart::Items(_))), _) => part,
                (Some(SnapshotPart::Footer) | None, _) => {
                    let items = self.changes.next()?;
                    self.is_finished = items.is_none();
                    self.held = Some(SnapshotPart::Footer);
                    items.map_or(SnapshotPart::Footer, SnapshotPart::Items)
                }
            }));
        }
        // The base checks its hash here.
        self.base.next_part()
    }
}
