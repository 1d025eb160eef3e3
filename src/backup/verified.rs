//! Verifies a backup in either format, and restores it in three steps: scan the contents, plan what
//! to keep, and select those parts.
//!
//! A backup is read as a sequence of *parts*: a header, batches of key versions, leases, users, and
//! a footer. In an archive, it is a *base backup*, on which the log of later changes is *replayed*.
//! A restore may *bump* the revision, which raises it without a change so that clients never see it
//! go back.

use std::collections::BTreeMap;
use std::io::{Read, Seek};

use super::error::BackupError;
use super::limits::display_key;
use super::plan::{RestorePlan, RestoreTarget, min_memory_bytes, plan};
use super::replay::{BackupReplay, EventSource};
use super::scan::{BackupScan, VersionStats};
use super::select::{SnapshotParts, select};
use super::source::{
    BackupFormat, BackupInspection, BackupSummary, EtcdContents, EtcdHashCheck, PartReader,
    ProgressFn,
};
use super::{etcd, native};
use crate::prng::Prng;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::store::StateHash;
use crate::types::{Revision, RevisionBump};

/// A backup whose checksums were verified, and which can be read again for a restore.
pub struct VerifiedBackup {
    /// The backup's revision, size and cluster id, as they are shown to the user.
    pub summary: BackupSummary,
    /// Warnings about the data, for the user.
    pub warnings: Vec<String>,
    /// A hash of the contents.
    hash: u64,
    /// A hash of the current state without the history. Members of one etcd cluster agree on it
    /// even if their compactions have progressed differently.
    live_hash: u64,
    source: Box<dyn PartReader + Send>,
    scan: BackupScan,
    /// The memory limit for the table of keys during a scan. It is unlimited for a backup of mökv,
    /// which is never rejected for its size.
    max_table_bytes: usize,
}

impl VerifiedBackup {
    /// Reads and verifies a whole file. For a file of etcd, `max_memory_bytes` limits the memory,
    /// and `hash_check` decides whether a missing or wrong SHA-256 is an error.
    ///
    /// # Errors
    /// When the file is corrupt, incomplete or not a backup, or needs more memory.
    pub fn open(
        mut file: impl Read + Seek + Send + 'static,
        hash_check: EtcdHashCheck,
        max_memory_bytes: usize,
        progress: &impl ProgressFn,
    ) -> Result<VerifiedBackup, BackupError> {
        if kind_of(&mut file) == BackupFormat::Etcd {
            let reader =
                etcd::EtcdSnapshotReader::open(file, hash_check, max_memory_bytes, progress)?;
            return VerifiedBackup::from_etcd(reader, max_memory_bytes, progress);
        }

        let mut source = Box::new(native::NativeBackupReader::open(file)?);
        let (summary, hash, scan) = source.verify(|done, all| progress("verifying", done, all))?;
        let warnings = Vec::new();
        let max_table_bytes = usize::MAX;
        Ok(VerifiedBackup {
            summary,
            warnings,
            hash,
            live_hash: hash,
            source,
            scan,
            max_table_bytes,
        })
    }

    /// Reads the history of an opened etcd file, and computes its statistics and hashes.
    fn from_etcd(
        (mut reader, metadata): (
            etcd::EtcdSnapshotReader<impl Read + Seek + Send + 'static>,
            etcd::EtcdMetadata,
        ),
        max_table_bytes: usize,
        progress: &impl ProgressFn,
    ) -> Result<VerifiedBackup, BackupError> {
        let etcd::EtcdMetadata {
            contents,
            mut warnings,
            bytes,
            compaction,
            auth_revision,
            auth_limit_error,
        } = metadata;
        let compacted = compaction.revision();
        let progress = |done| progress("reading", done, bytes);
        let (stats, keys) =
            VersionStats::measure(&mut reader, compacted, max_table_bytes, progress)?;

        let orphans = keys.iter().filter(|live| keys.has_missing_lease(live)).map(|live| &live.key);
        warnings.extend(orphans.clone().min().map(|key| {
            format!(
                "key {} has a lease that does not exist, so it never expires, as in etcd (such keys: {})",
                display_key(key),
                orphans.count()
            )
        }));

        let revision = reader.revision();
        let versions = stats.version_count;

        // Hash the contents rather than the file, whose bytes differ after each restore by
        // `etcdutl`.
        let numbers = [revision, compacted, auth_revision, contents.leases];
        let hash = numbers.iter().fold(stats.hash.0, |hash, number| hash.rotate_left(16) ^ number);

        // Include whether access control is on, because enabling it does not raise the auth
        // revision.
        let numbers = numbers.into_iter().chain([contents.auth_enabled.into()]);
        let numbers = numbers.chain(keys.lease_ids.iter().map(|id| id.cast_unsigned()));
        let live_hash =
            numbers.fold(keys.iter().map(|live| live.state_hash).sum::<StateHash>().0, mix);

        let etcd = Some(EtcdContents { keys: keys.iter().count() as u64, ..contents });
        let summary = BackupSummary { revision, versions, bytes, cluster: "etcd".to_owned(), etcd };
        let scan = BackupScan {
            is_auth_enabled: contents.auth_enabled,
            auth_limit_error,
            compacted,
            revision,
            bumped_to: reader.bumped_to(),
            is_newly_bumped: revision == compacted
                && compaction.is_bump_pending(reader.bumped_to()),
            stats,
            ..BackupScan::default()
        };
        let source = Box::new(reader);
        Ok(VerifiedBackup { summary, warnings, hash, live_hash, source, scan, max_table_bytes })
    }

    /// Returns the state of an archive at `revision`. That revision is either in the history of
    /// this base backup, or is reached by applying `changes`. `ttls` has the known TTLs of the
    /// leases in the log.
    ///
    /// # Errors
    /// When the revision is compacted, a file cannot be read, or the keys need too much memory.
    pub fn replay(
        self,
        changes: impl EventSource,
        revision: u64,
        ttls: &BTreeMap<i64, u64>,
        progress: &impl ProgressFn,
    ) -> Result<VerifiedBackup, BackupError> {
        if revision < self.compacted() {
            return Err(BackupError::Compacted(revision));
        }

        let bytes = self.summary.bytes + changes.position().1;
        let kind = if self.scan.format.is_some() { BackupFormat::Mokv } else { BackupFormat::Etcd };
        let mut source = Box::new(BackupReplay::new(self.source, kind, changes, revision));
        let progress = |done| progress("replaying", done, bytes);
        let (mut stats, keys) = VersionStats::measure(
            &mut *source,
            self.scan.compacted,
            self.max_table_bytes,
            progress,
        )?;

        // A backup has only the leases that existed at its last revision. If an earlier revision is
        // restored, any key's lease may be missing, so check the leases of all keys and not only of
        // those that the log wrote.
        let base_versions =
            if revision < self.summary.revision { 0 } else { self.summary.versions };
        let replayed = source.first_pass.take().expect("this was the first pass");
        let has_extended_puts = replayed.has_extended_puts;
        source.leases = replayed.finish(&keys, base_versions, ttls);
        stats.add_leases(&source.leases);

        let keys = keys.iter().count() as u64;
        let leases = source.leases.len() as u64;
        let etcd = self.summary.etcd.map(|contents| EtcdContents { keys, leases, ..contents });
        Ok(VerifiedBackup {
            summary: BackupSummary {
                revision,
                versions: stats.version_count,
                bytes,
                etcd,
                ..self.summary
            },
            hash: self.hash ^ stats.hash.0,
            source,
            scan: BackupScan { is_replayed: true, has_extended_puts, revision, stats, ..self.scan },
            ..self
        })
    }

    /// Returns an id that is equal on all members that restore this backup and raise the revision
    /// by the same minimum. Only members with equal ids form a cluster together. It is never 0.
    ///
    /// The id does not depend on the clock, because members that are restored at different times
    /// must still form one cluster.
    #[must_use]
    pub fn origin(&self, target: &RestoreTarget) -> u64 {
        self.hash.wrapping_add(target.bump.min_increase).max(1)
    }

    /// Returns an id that is equal for the databases of one etcd cluster after
    /// `mokv migrate freeze` has stopped its writes, if they have the same keys, leases, users and
    /// members. It is never 0, and differs from the id that [`origin`](Self::origin) returns.
    #[must_use]
    pub fn frozen_origin(&self, cluster: &etcd::StoredCluster) -> u64 {
        let members =
            cluster.members.iter().flat_map(|member| [member.id, member.is_learner.into()]);
        members.fold(self.live_hash, mix).max(1)
    }

    /// Returns the oldest revision that can be read from the backup.
    #[must_use]
    pub fn compacted(&self) -> u64 {
        self.scan.compacted
    }

    /// Returns how far to raise the revision when mökv starts on a data directory that
    /// `etcdutl snapshot restore` has written. `unix_ms` is the wall clock.
    ///
    /// An operator who passed `--bump-revision` to `etcdutl` wants the revision to exceed all that
    /// clients have seen. But mökv's own restores and recoveries derive the revision from the
    /// clock, and the usual bump of a billion stays far below such a revision. So the revision is
    /// raised according to the clock here too. If `etcdutl` made no bump, the revision and the
    /// history are kept.
    #[must_use]
    pub fn bump_after_etcdutl(&self, unix_ms: u64) -> RevisionBump {
        if !self.scan.is_newly_bumped {
            return RevisionBump::NONE;
        }
        RevisionBump::to_clock(Revision(self.scan.revision), unix_ms)
    }

    /// Returns whether access control is on in the backup.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.scan.is_auth_enabled
    }

    /// Returns the lowest memory limit under which a member holds the live keys and the leases.
    #[must_use]
    pub fn min_memory_bytes(&self) -> usize {
        min_memory_bytes(&self.scan)
    }

    /// Returns what a restore would keep.
    ///
    /// # Errors
    /// When the target cannot hold the data, or the file cannot be read again.
    pub fn plan(&mut self, target: &RestoreTarget) -> Result<RestorePlan, BackupError> {
        let BackupScan { stats, compacted, .. } = &mut self.scan;
        // If `key_count` is unset, the memory that the data needs was only estimated from above.
        // Measure it exactly only if that estimate exceeds the budget, because measuring takes
        // another pass over the file and a table of all keys.
        if stats.key_count.is_none() && stats.live_bytes > target.data_budget_bytes() {
            *stats =
                VersionStats::measure(&mut *self.source, *compacted, self.max_table_bytes, |_| {})?
                    .0;
        }
        plan(&self.scan, target)
    }

    /// Returns the plan for a target, and the parts that it keeps.
    ///
    /// # Errors
    /// As for [`plan`](VerifiedBackup::plan).
    pub fn restore(
        mut self,
        target: &RestoreTarget,
        progress: impl ProgressFn,
    ) -> Result<(RestorePlan, SnapshotParts), BackupError> {
        let plan = self.plan(target)?;
        let bytes = self.summary.bytes;
        let progress = move |done| progress("restoring", done, bytes);
        Ok((plan.clone(), select(self.source, plan, progress)?))
    }

    /// Returns all versions, those of each key in the order of their revisions. Version 0 is a
    /// delete.
    ///
    /// # Errors
    /// When the file cannot be read again.
    pub fn versions(
        &mut self,
        progress: impl ProgressFn,
    ) -> Result<impl Iterator<Item = Result<KeyValue, BackupError>>, BackupError> {
        Ok(self.parts(progress)?.flat_map(|part| match part {
            Ok(SnapshotPart::Items(items)) => items.into_iter().map(Ok).collect(),
            Ok(_) => Vec::new(),
            Err(error) => vec![Err(error)],
        }))
    }

    /// Begins a pass over all parts.
    pub(super) fn parts(
        &mut self,
        progress: impl ProgressFn,
    ) -> Result<impl Iterator<Item = Result<SnapshotPart, BackupError>>, BackupError> {
        self.source.rewind()?;
        Ok(std::iter::from_fn(move || {
            progress("reading", self.source.read_bytes(), self.summary.bytes);
            self.source.next_part().transpose()
        }))
    }
}

fn mix(hash: u64, number: u64) -> u64 {
    Prng::new(hash ^ number).next_u64()
}

/// Verifies a backup without a table of its keys.
///
/// # Errors
/// When the file is corrupt, incomplete or not a backup.
pub fn inspect(mut file: impl Read + Seek) -> Result<BackupInspection, BackupError> {
    if kind_of(&mut file) == BackupFormat::Etcd {
        return etcd::inspect(file);
    }
    let (_, _, BackupScan { revision, compacted, .. }) =
        native::NativeBackupReader::open(file)?.verify(|_, _| {})?;
    Ok(BackupInspection { revision, compacted, kind: BackupFormat::Mokv, oversized: None })
}

/// Returns the format that a file has, if it is a backup.
pub fn kind_of(file: &mut (impl Read + Seek)) -> BackupFormat {
    if etcd::bolt::is_bolt(file) { BackupFormat::Etcd } else { BackupFormat::Mokv }
}
