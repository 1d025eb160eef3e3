//! Decides what a restore or a conversion keeps. The data comes from a file of mökv, a file of
//! etcd, or an archive, whose log of changes is *replayed* on top of such a file.
//!
//! | | data of mökv | data of etcd |
//! |---|---|---|
//! | keys beyond the memory limit | a warning, because only a running server can delete them | rejected |
//! | store format | that of the file, unless a replayed log needs a later one | the latest |
//!
//! As much recent history is kept as fits into memory. None of mökv's limits applies if the target
//! is a file for etcd. A restore may *bump* the revision, which raises it without a change so that
//! clients never see it go back; that drops all history. The *store format* is the version of the
//! features that the data may use.

use super::error::BackupError;
use super::scan::BackupScan;
use super::source::BackupFormat;
use crate::types::{Lease, LeaseKind, Revision, RevisionBump, StoreFormat};

/// The destination of a restore or a conversion: a member, or a file.
#[derive(Clone, Copy, Debug)]
pub struct RestoreTarget {
    /// The program that will read the data.
    pub kind: BackupFormat,
    /// The memory limit of a member of mökv.
    pub memory_bytes: usize,
    /// The amount by which the restore raises the revision, so that clients never see it go back.
    pub bump: RevisionBump,
    /// True to leave out the keys that mökv cannot hold, instead of rejecting the backup.
    pub skips_oversized: bool,
}

impl RestoreTarget {
    /// Returns a target without a memory limit, such as a file.
    #[must_use]
    pub fn unlimited(kind: BackupFormat) -> RestoreTarget {
        RestoreTarget {
            kind,
            memory_bytes: usize::MAX,
            bump: RevisionBump::NONE,
            skips_oversized: false,
        }
    }

    /// Returns the memory that keys and history may take together.
    pub(super) fn data_budget_bytes(&self) -> usize {
        self.memory_bytes / 4 * 3
    }
}

/// The decisions for one restore: which revisions and keys it keeps, and in which store format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// Warnings for the user.
    pub warnings: Vec<String>,
    /// The oldest revision that can be read after the restore.
    pub(super) first_revision: u64,
    /// The revision of the store after the restore, including any bump.
    pub(super) last_revision: u64,
    pub(super) format: StoreFormat,
    /// The number of live keys, for sizing the store's table, if the scan has counted them.
    pub(super) key_count: Option<usize>,
    /// True if the source may have versions from before `first_revision` that must be left out.
    pub(super) compacts: bool,
    /// True if keys beyond mökv's limits are kept, which only a file for etcd can do.
    pub(super) keeps_oversized: bool,
    /// True if the claims (the records of the calls that wait for a lock) are dropped. That is
    /// needed after replaying an archive's log, which does not record them.
    pub(super) drops_claims: bool,
}

impl RestorePlan {
    /// Returns whether the restore keeps a lease. A key lease that has lost its key is part of the
    /// history, and is dropped with it, as by a compaction.
    pub(super) fn keeps_lease(&self, lease: &Lease) -> bool {
        match lease.kind {
            LeaseKind::Orphaned { revision, .. } => revision.0 > self.first_revision,
            LeaseKind::Ordinary | LeaseKind::Key => true,
        }
    }
}

/// Plans a restore. Fails if the target cannot hold the data.
pub(super) fn plan(scan: &BackupScan, target: &RestoreTarget) -> Result<RestorePlan, BackupError> {
    let BackupScan { compacted, revision, ref stats, .. } = *scan;
    let Revision(last) = target.bump.apply(Revision(revision))?;
    let warnings = match target.kind {
        BackupFormat::Mokv => check_limits(scan, target)?,
        BackupFormat::Etcd if scan.has_quotas => {
            vec!["etcd has no quotas of prefixes, so its file lacks them".to_owned()]
        }
        BackupFormat::Etcd => Vec::new(),
    };

    let first = match target.kind {
        // A bump (a rise of the revision without a change) drops all history.
        _ if last > revision => last,
        BackupFormat::Etcd => compacted,
        // Keep as much history as fits into memory. If keys that are too large for mökv are left
        // out, also drop the history before their last write, or an earlier, smaller value of such
        // a key would become its current one.
        BackupFormat::Mokv => stats
            .first_revision_within(target.data_budget_bytes())
            .max(stats.oversized.last_revision()),
    };

    // A restore can bump the revision, which raises it without a write and drops all history. This
    // restore may do so, or the etcd file may come from one that did and have no earlier history.
    // In both cases, set the compacted revision as mökv does after any bump: just below the bumped
    // revision.
    let first = first.max(compacted);
    let is_bumped = last > revision || scan.bumped_to == Some(first);
    Ok(RestorePlan {
        warnings,
        first_revision: if is_bumped {
            RevisionBump::compacted_at(Revision(first)).0
        } else {
            first
        },
        last_revision: last,
        format: store_format(scan),
        key_count: stats.key_count,
        // etcd removes compacted versions in the background, so its file may still contain some.
        compacts: first > compacted || scan.format.is_none(),
        keeps_oversized: target.kind == BackupFormat::Etcd,
        drops_claims: scan.is_replayed,
    })
}

/// Checks the data against mökv's limits. Returns warnings for what can still be restored, and an
/// error otherwise.
fn check_limits(scan: &BackupScan, target: &RestoreTarget) -> Result<Vec<String>, BackupError> {
    let is_from_etcd = scan.format.is_none();
    let mut warnings = Vec::new();
    let reject = |why: String| Err(BackupError::Limit(why));

    if let Some(cause) = &scan.auth_limit_error {
        return reject(format!("{cause}; change this in etcd, and save a new snapshot"));
    }

    if is_from_etcd && scan.stats.ordinary_lease_count > Lease::MAX_COUNT {
        return reject(format!(
            "the file is too large: it has more than {} leases; revoke some in etcd",
            Lease::MAX_COUNT
        ));
    }

    if let Some((example, count)) = scan.stats.oversized.example() {
        let cause = format!("{example} (keys beyond the limits: {count})");
        if !target.skips_oversized {
            return reject(format!(
                "{cause}; change or delete them in etcd, or restore with --skip-oversized-keys"
            ));
        }
        warnings.push(format!("{cause}; they are skipped, with all history before their writes"));
    }

    let needed_bytes = min_memory_bytes(scan);
    if needed_bytes > target.memory_bytes {
        let cause = format!(
            "keys need a memory limit of at least {} MiB, and this member has {} MiB",
            needed_bytes.div_ceil(1 << 20),
            target.memory_bytes >> 20
        );
        if is_from_etcd {
            return reject(format!(
                "the file is too large: its {cause}; raise --max-memory-bytes, or delete keys in etcd"
            ));
        }
        warnings.push(format!(
            "the {cause}; it loads all of them, and refuses puts until you delete keys or raise \
             --max-memory-bytes"
        ));
    }
    Ok(warnings)
}

/// Returns the lowest memory limit under which a member holds the live keys and the leases.
pub(super) fn min_memory_bytes(scan: &BackupScan) -> usize {
    scan.stats.live_bytes.div_ceil(7) * 8
}

/// Returns a recommended memory limit if the keys need `min_bytes`. It leaves space for requests,
/// for history, and for twice as many keys.
#[must_use]
pub fn recommended_memory_bytes(min_bytes: usize) -> usize {
    (2 * min_bytes + (64 << 20)).next_multiple_of(96 << 20)
}

/// Returns the store format of the restored data. A restore never finalizes an upgrade, because
/// that would prevent a rollback.
fn store_format(scan: &BackupScan) -> StoreFormat {
    match scan.format {
        // The archived cluster has finalized its upgrade, perhaps only after the base backup.
        Some(base) if scan.has_extended_puts => base.max(StoreFormat::EXTENDED_TXNS),
        // The data is an archived backup plus later changes. In between, the leader may have
        // upgraded the cluster's store format automatically, so use at least the format that such
        // an upgrade reaches.
        Some(base) if scan.is_replayed => base.max(StoreFormat::AUTOMATIC),
        Some(base) => base,
        None => StoreFormat::LATEST,
    }
}
