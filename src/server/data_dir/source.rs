//! Opens the input of a restore: a backup file, or the database that etcd or `etcdutl` has left in
//! the data directory.

use std::fs::{File, TryLockError};
use std::path::Path;

use super::etcd;
use crate::backup::{
    self, BackupFormat, EtcdHashCheck, ProgressFn, RestoreTarget, StoredCluster, kind_of,
};
use crate::replica::MAX_MEMBERS;
use crate::replica::lifecycle::startup::{DATABASE, RestoreInput};
use crate::server::error::ServeError;
use crate::server::host::machine;
use crate::server::progress;

pub(in crate::server) const NOT_A_FILE: &str = "this is not a regular file; name one";

/// Opens and verifies a backup, or a database of etcd.
pub(in crate::server) fn open(
    path: &Path,
    hash_check: EtcdHashCheck,
    progress: &impl ProgressFn,
) -> Result<backup::VerifiedBackup, ServeError> {
    // Check the type first, because opening a pipe would block until it has a writer.
    if !path.metadata()?.is_file() {
        return Err(NOT_A_FILE.into());
    }
    let mut file = File::open(path)?;
    // A running etcd holds a lock on its database and overwrites its pages, so the file cannot be
    // read consistently.
    if kind_of(&mut file) == BackupFormat::Etcd
        && let Err(TryLockError::WouldBlock) = file.try_lock_shared()
    {
        return Err("etcd is using this file; stop it, or use `etcdctl snapshot save`".into());
    }
    Ok(backup::VerifiedBackup::open(file, hash_check, machine::memory_limit_bytes(0), progress)?)
}

/// Reads the etcd database in `dir` for an import. It must come from `etcdutl snapshot restore`, or
/// from an etcd whose writes `mokv migrate freeze` has stopped. `max_memory_bytes` is the member's
/// memory limit, which limits how many old revisions are kept.
pub(super) fn import(
    dir: &Path,
    wal_dir: Option<&Path>,
    max_memory_bytes: usize,
) -> Result<RestoreInput, ServeError> {
    let path = dir.join(DATABASE);
    // `open` locks the database, which keeps etcd from starting during the import.
    let verified = open(&path, EtcdHashCheck::WarnOnly, &log_progress)?;
    let cluster = StoredCluster::read(File::open(&path)?)?;
    if cluster.members.len() > MAX_MEMBERS {
        return Err(
            format!("it names more than {MAX_MEMBERS} members; restore it for fewer").into()
        );
    }

    let memory_bytes = machine::memory_limit_bytes(max_memory_bytes);
    let mut target = RestoreTarget { memory_bytes, ..RestoreTarget::unlimited(BackupFormat::Mokv) };
    let (own_id, etcd_id, origin) = if let Some(own_id) = etcd::restored_member_id(dir, wal_dir) {
        // `origin` is a hash of the backup and of `target.bump`, the amount by which the import
        // raises the revision. Only members with equal hashes form a cluster. Compute it before
        // setting `bump`, which depends on each member's clock and could make the hashes differ.
        let origin = verified.origin(&target);
        target.bump = verified.bump_after_etcdutl(machine::unix_ms());
        (own_id, 0, origin)
    } else {
        let frozen = etcd::read_member(dir, wal_dir)?.filter(|member| member.is_frozen);
        let own_id = frozen.ok_or(backup::BackupError::FileChanged)?.id;
        (own_id, own_id, verified.frozen_origin(&cluster))
    };

    let listed = cluster.voters();
    let others = etcd::reservations(&cluster, own_id);
    Ok(RestoreInput { origin, listed, others, etcd_id, ..select(verified, &target, log_progress)? })
}

fn log_progress(stage: &'static str, bytes: u64, total_bytes: u64) {
    if progress::should_log() {
        tracing::info!(stage, bytes, total_bytes, "importing the data of etcd");
    }
}

/// Converts a verified `backup` into the data that a restore writes to a new data directory.
/// `target` decides what is left out, such as old revisions that do not fit into the member's
/// memory limit.
pub(in crate::server) fn select(
    backup: backup::VerifiedBackup,
    target: &RestoreTarget,
    progress: impl ProgressFn,
) -> Result<RestoreInput, ServeError> {
    let origin = backup.origin(target);
    let bytes = backup.summary.bytes;
    let parts = Box::new(backup.restore(target, progress)?.1.map(|part| Ok(part?)));
    Ok(RestoreInput { parts, origin, bytes, listed: 0, others: Vec::new(), etcd_id: 0 })
}
