//! Reads the data of a restored member: a backup, or the files of etcd in its data directory.

use std::fs::{File, TryLockError};
use std::path::Path;

use super::etcd;
use crate::backup::{self, Kind, Progress, StoredCluster, Target, kind_of};
use crate::replica::MAX_MEMBERS;
use crate::replica::startup::{Backup, DATABASE};
use crate::server::error::ServeError;
use crate::server::host::machine;
use crate::server::progress;

pub(in crate::server) const NOT_A_FILE: &str = "this is not a regular file; name one";

/// Opens and verifies a backup, or a database of etcd.
pub(in crate::server) fn open(
    path: &Path,
    skips_hash: bool,
    progress: &impl Progress,
) -> Result<backup::Backup, ServeError> {
    // Opening a pipe would wait for a writer.
    if !path.metadata()?.is_file() {
        return Err(NOT_A_FILE.into());
    }
    let mut file = File::open(path)?;
    // etcd locks its database, and overwrites its pages while it runs.
    if kind_of(&mut file) == Kind::Etcd
        && let Err(TryLockError::WouldBlock) = file.try_lock_shared()
    {
        return Err("etcd is using this file; stop it, or use `etcdctl snapshot save`".into());
    }
    Ok(backup::Backup::open(file, skips_hash, machine::memory_limit_bytes(0), progress)?)
}

/// Reads what `etcdutl` has restored in `dir`, or a frozen etcd has left there, for a member with this setting of its memory.
pub(super) fn import(
    dir: &Path,
    wal_dir: Option<&Path>,
    max_memory_bytes: usize,
) -> Result<Backup, ServeError> {
    let path = dir.join(DATABASE);
    // The lock of this file keeps etcd from starting.
    let verified = open(&path, true, &log_progress)?;
    let cluster = StoredCluster::read(File::open(&path)?)?;
    if cluster.members.len() > MAX_MEMBERS {
        return Err(
            format!("it names more than {MAX_MEMBERS} members; restore it for fewer").into()
        );
    }
    let memory_bytes = machine::memory_limit_bytes(max_memory_bytes);
    let mut target = Target { memory_bytes, ..Target::unlimited(Kind::Mokv) };
    let (own, etcd_id, origin) = if let Some(own) = etcd::restored_for(dir, wal_dir) {
        // The members share their origin even if only some of their clocks raise the revision.
        let origin = verified.origin(&target);
        target.bump = verified.bump_after_etcdutl(machine::unix_ms());
        (own, 0, origin)
    } else {
        let frozen = etcd::member(dir, wal_dir)?.filter(|member| member.is_frozen);
        let own = frozen.ok_or(backup::Error::Changed)?.id;
        (own, own, verified.frozen_origin(&cluster))
    };
    let listed = cluster.voters();
    let others = etcd::reservations(&cluster, own);
    Ok(Backup { origin, listed, others, etcd_id, ..select(verified, &target, log_progress)? })
}

fn log_progress(stage: &'static str, bytes: u64, total_bytes: u64) {
    if progress::is_due() {
        tracing::info!(stage, bytes, total_bytes, "importing the data of etcd");
    }
}

/// Returns the parts of `backup` that `target` keeps.
pub(in crate::server) fn select(
    backup: backup::Backup,
    target: &Target,
    progress: impl Progress,
) -> Result<Backup, ServeError> {
    let origin = backup.origin(target);
    let bytes = backup.summary.bytes;
    let parts = Box::new(backup.restore(target, progress)?.1.map(|part| Ok(part?)));
    Ok(Backup { parts, origin, bytes, listed: 0, others: Vec::new(), etcd_id: 0 })
}
