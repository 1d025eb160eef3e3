//! Verifies a backup in either format, and restores it in three steps: scan the contents, plan what to keep, and select those parts.

use std::collections::BTreeMap;
use std::io::{Read, Seek};

use super::error::Error;
use super::limits::shown;
use super::plan::{Plan, Target, min_memory_bytes, plan};
use super::replay::{Changes, Replay};
use super::select::{Parts, select};
use super::source::{Contents, Inspected, Kind, PartReader, Progress, Summary};
use super::survey::{Sizes, Survey};
use super::{etcd, native};
use crate::prng::Prng;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::store::StateHash;
use crate::types::{Bump, Revision};

/// A backup whose checksums were verified, and which can be read again for a restore.
pub struct Backup {
    /// The contents.
    pub summary: Summary,
    /// Warnings about the data, for the user.
    pub warnings: Vec<String>,
    /// A hash of the contents.
    hash: u64,
    /// A hash of the current state without the history. Members of one etcd cluster agree on it even if their compactions have progressed differently.
    live_hash: u64,
    source: Box<dyn PartReader + Send>,
    survey: Survey,
    /// The memory limit for the table of keys during a scan. It is unlimited for a backup of mökv, which is never rejected for its size.
    max_table_bytes: usize,
}

impl Backup {
    /// Reads and verifies a whole file. For a file of etcd, `max_memory_bytes` limits the memory, and `skips_hash` makes a missing or wrong SHA-256 a mere warning.
    ///
    /// # Errors
    /// When the file is corrupt, incomplete or not a backup, or needs more memory.
    pub fn open(
        mut file: impl Read + Seek + Send + 'static,
        skips_hash: bool,
        max_memory_bytes: usize,
        progress: &impl Progress,
    ) -> Result<Backup, Error> {
        if kind_of(&mut file) == Kind::Etcd {
            let reader = etcd::Reader::open(file, skips_hash, max_memory_bytes, progress)?;
            return Backup::of_etcd(reader, max_memory_bytes, progress);
        }

        let mut source = Box::new(native::Reader::open(file)?);
        let (summary, hash, survey) =
            source.verify(|done, all| progress("verifying", done, all))?;
        let warnings = Vec::new();
        let max_table_bytes = usize::MAX;
        Ok(Backup { summary, warnings, hash, live_hash: hash, source, survey, max_table_bytes })
    }

    fn of_etcd(
        (mut reader, head): (etcd::Reader<impl Read + Seek + Send + 'static>, etcd::Head),
        max_table_bytes: usize,
        progress: &impl Progress,
    ) -> Result<Backup, Error> {
        let etcd::Head { contents, mut warnings, bytes, compaction, auth_revision, auth_excess } =
            head;
        let compacted = compaction.revision();
        let progress = |done| progress("reading", done, bytes);
        let (sizes, keys) = Sizes::measure(&mut reader, compacted, max_table_bytes, progress)?;

        let orphans = keys.iter().filter(|it| keys.is_orphan(it)).map(|it| &it.key);
        warnings.extend(orphans.clone().min().map(|key| {
            format!(
                "key {} has a lease that does not exist, so it never expires, as in etcd (such keys: {})",
                shown(key),
                orphans.count()
            )
        }));

        let revision = reader.revision();
        let versions = sizes.versions;
        let leases = keys.leases.len();

        // Hash the contents rather than the file, whose bytes differ after each restore by `etcdutl`.
        let numbers = [revision, compacted, auth_revision, contents.leases];
        let hash = numbers.iter().fold(sizes.hash.0, |hash, it| hash.rotate_left(16) ^ it);

        // Include whether access control is on, because enabling it does not raise the auth revision.
        let numbers = numbers.into_iter().chain([contents.auth_enabled.into()]);
        let numbers = numbers.chain(keys.leases.iter().map(|id| id.cast_unsigned()));
        let live_hash = numbers.fold(keys.iter().map(|it| it.state).sum::<StateHash>().0, mix);

        let etcd = Some(Contents { keys: keys.iter().count() as u64, ..contents });
        let summary = Summary { revision, versions, bytes, cluster: "etcd".to_owned(), etcd };
        let survey = Survey {
            is_auth_enabled: contents.auth_enabled,
            auth_excess,
            compacted,
            revision,
            bumped_to: reader.bumped_to(),
            is_newly_bumped: revision == compacted && compaction.awaits(reader.bumped_to()),
            leases,
            sizes,
            ..Survey::default()
        };
        let source = Box::new(reader);
        Ok(Backup { summary, warnings, hash, live_hash, source, survey, max_table_bytes })
    }

    /// Returns the state of an archive at `revision`. That revision is either in the history of this base backup, or is reached by applying `changes`. `ttls` has the known TTLs of the leases in the log.
    ///
    /// # Errors
    /// When the revision is compacted, a file cannot be read, or the keys need too much memory.
    pub fn replay(
        self,
        changes: impl Changes,
        revision: u64,
        ttls: &BTreeMap<i64, u64>,
        progress: &impl Progress,
    ) -> Result<Backup, Error> {
        if revision < self.compacted() {
            return Err(Error::Compacted(revision));
        }

        let bytes = self.summary.bytes + changes.position().1;
        let mut source = Box::new(Replay::new(self.source, changes, revision));
        let progress = |done| progress("replaying", done, bytes);
        let (sizes, keys) =
            Sizes::measure(&mut *source, self.survey.compacted, self.max_table_bytes, progress)?;

        // The backup's leases are only valid for its last revision. For an earlier one, check the lease of every key.
        let covered = if revision < self.summary.revision { 0 } else { self.summary.versions };
        let leases = source.add_leases(&keys, covered, ttls);

        let keys = keys.iter().count() as u64;
        let etcd = self.summary.etcd.map(|it| Contents { keys, leases: leases as u64, ..it });
        Ok(Backup {
            summary: Summary { revision, versions: sizes.versions, bytes, etcd, ..self.summary },
            hash: self.hash ^ sizes.hash.0,
            source,
            survey: Survey { is_replayed: true, revision, leases, sizes, ..self.survey },
            ..self
        })
    }

    /// Returns an id that is equal on all members that restore this backup with the same minimum bump, so that only those form a cluster together. It is never 0.
    ///
    /// The id does not depend on the clock, because members that are restored at different times must still form one cluster.
    #[must_use]
    pub fn origin(&self, target: &Target) -> u64 {
        self.hash.wrapping_add(target.bump.least).max(1)
    }

    /// Returns an id that is equal for the frozen databases of one etcd cluster, if they have the same keys, leases, users and members. It is never 0, and differs from the id that [`origin`](Self::origin) returns.
    #[must_use]
    pub fn frozen_origin(&self, cluster: &etcd::StoredCluster) -> u64 {
        let members = cluster.members.iter().flat_map(|it| [it.id, it.is_learner.into()]);
        members.fold(self.live_hash, mix).max(1)
    }

    /// Returns the oldest revision that can be read from the backup.
    #[must_use]
    pub fn compacted(&self) -> u64 {
        self.survey.compacted
    }

    /// Returns the revision bump for a data directory that `etcdutl` has restored, given the wall clock `unix_ms`.
    ///
    /// An operator who passed a bump to `etcdutl` wants the revision to exceed all earlier ones. But the usual bump of a billion stays far below a revision that an earlier restore or recovery of mökv derived from the clock. So the revision is raised to the clock's. If `etcdutl` made no bump, the revision and the history are kept.
    #[must_use]
    pub fn bump_after_etcdutl(&self, unix_ms: u64) -> Bump {
        if !self.survey.is_newly_bumped {
            return Bump::NONE;
        }
        Bump::to_clock(Revision(self.survey.revision), unix_ms)
    }

    /// Returns whether access control is on in the backup.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.survey.is_auth_enabled
    }

    /// Returns the lowest memory limit under which a member holds the live keys.
    #[must_use]
    pub fn min_memory_bytes(&self) -> usize {
        min_memory_bytes(&self.survey)
    }

    /// Returns what a restore would keep.
    ///
    /// # Errors
    /// When the target cannot hold the data, or the file cannot be read again.
    pub fn plan(&mut self, target: &Target) -> Result<Plan, Error> {
        let Survey { sizes, compacted, .. } = &mut self.survey;
        // If even the estimated upper bound fits, exact sizes would give the same plan. That saves a pass and a table of all keys.
        if sizes.keys.is_none() && sizes.live_bytes > target.share_bytes() {
            *sizes = Sizes::measure(&mut *self.source, *compacted, self.max_table_bytes, |_| {})?.0;
        }
        plan(&self.survey, target)
    }

    /// Returns the plan for a target, and the parts that it keeps.
    ///
    /// # Errors
    /// As for [`plan`](Backup::plan).
    pub fn restore(
        mut self,
        target: &Target,
        progress: impl Progress,
    ) -> Result<(Plan, Parts), Error> {
        let plan = self.plan(target)?;
        let bytes = self.summary.bytes;
        let progress = move |done| progress("restoring", done, bytes);
        Ok((plan.clone(), select(self.source, plan, progress)?))
    }

    /// Returns all versions, those of each key in the order of their revisions. Version 0 is a delete.
    ///
    /// # Errors
    /// When the file cannot be read again.
    pub fn versions(
        &mut self,
        progress: impl Progress,
    ) -> Result<impl Iterator<Item = Result<KeyValue, Error>>, Error> {
        Ok(self.parts(progress)?.flat_map(|part| match part {
            Ok(SnapshotPart::Items(items)) => items.into_iter().map(Ok).collect(),
            Ok(_) => Vec::new(),
            Err(error) => vec![Err(error)],
        }))
    }

    /// Begins a pass over all parts.
    pub(super) fn parts(
        &mut self,
        progress: impl Progress,
    ) -> Result<impl Iterator<Item = Result<SnapshotPart, Error>>, Error> {
        self.source.rewind()?;
        Ok(std::iter::from_fn(move || {
            progress("reading", self.source.read_bytes(), self.summary.bytes);
            self.source.next_part().transpose()
        }))
    }

    /// Returns true if the state was replayed from an archive's log, which does not record lease renewals.
    pub(super) fn is_replayed(&self) -> bool {
        self.survey.is_replayed
    }
}

fn mix(hash: u64, number: u64) -> u64 {
    Prng::new(hash ^ number).next_u64()
}

/// Verifies a backup without a table of its keys.
///
/// # Errors
/// When the file is corrupt, incomplete or not a backup.
pub fn inspect(mut file: impl Read + Seek) -> Result<Inspected, Error> {
    if kind_of(&mut file) == Kind::Etcd {
        return etcd::inspect(file);
    }
    let Survey { revision, compacted, .. } = native::Reader::open(file)?.verify(|_, _| {})?.2;
    Ok(Inspected { revision, compacted, kind: Kind::Mokv, oversized: None })
}

/// Returns the format that a file has, if it is a backup.
pub fn kind_of(file: &mut (impl Read + Seek)) -> Kind {
    if etcd::bolt::is_bolt(file) { Kind::Etcd } else { Kind::Mokv }
}
