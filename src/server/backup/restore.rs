//! Passes a backup, or the files of etcd in a data directory, to the code that writes a restored member.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use super::{directory, verify};
use crate::backup::{self, Kind, Progress, StoredCluster, Target};
use crate::replica::MAX_MEMBERS;
use crate::replica::startup::{self, Backup, DATABASE, Files, Home, find_home};
use crate::server::data_dir::{self, LOCK_FILE, StdFiles};
use crate::server::host::machine;
use crate::server::plan::random_u64;
use crate::server::{ServeError, Settings, cannot_open};
use crate::storage::{FileName, Identity};

/// Restores a backup in an empty data directory. The servers that are restored from one backup form one
/// cluster, which others can join.
///
/// # Errors
/// When the data directory has data or cannot be written, or the target cannot hold the backup.
/// Then nothing is left of the attempt.
pub fn restore(
    settings: &Settings,
    backup: backup::Backup,
    target: &Target,
    progress: impl Progress,
) -> Result<Identity, ServeError> {
    let (dir, mut files) = (&std::path::absolute(&settings.data_dir)?, StdFiles::new(settings));
    let backup = select(backup, target, progress)?;
    let new_dirs: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    let owner = dir.ancestors().find_map(|dir| dir.metadata().ok());
    let home = find_home(&files, Home::Top).map_err(cannot_open)?;
    let (path, before) = (files.path(home.dir()), files.list(home.dir()).unwrap_or_default());
    let _lock = data_dir::lock(&settings.data_dir, &path)?;
    let restored = startup::restore(&mut files, &data_dir::intent(settings), backup, random_u64());
    if restored.is_err() && !before.iter().any(|name| name == LOCK_FILE) {
        // The first error names the cause.
        let _ = fs::remove_file(path.join(LOCK_FILE));
        new_dirs.iter().for_each(|dir| _ = fs::remove_dir(dir));
    }
    let (identity, _) = restored?;
    // Root gives the files to the owner of the directory around them, who is the server's user.
    if let Some(owner) = owner.filter(|it| rustix::process::geteuid().is_root() && it.uid() != 0) {
        let is_new = |name: &String| {
            !before.contains(name) || name == LOCK_FILE || FileName::parse(name).is_some()
        };
        let names = files.list(home.dir())?.into_iter().filter(is_new);
        let mut paths = names.map(|it| path.join(it)).chain(new_dirs.iter().map(PathBuf::from));
        paths.try_for_each(|path| lchown(path, Some(owner.uid()), Some(owner.gid())))?;
    }
    Ok(identity)
}

/// Reads what `etcdutl` has restored in `dir`, or a frozen etcd has left there, for a member with this setting of its memory.
pub(in crate::server) fn import(
    dir: &Path,
    wal_dir: Option<&Path>,
    max_memory_bytes: usize,
) -> Result<Backup, ServeError> {
    let path = dir.join(DATABASE);
    // The lock of this file keeps etcd from starting.
    let verified = verify(&path, true, &|_, _, _| {})?;
    let cluster = StoredCluster::read(File::open(&path)?)?;
    if cluster.members.len() > MAX_MEMBERS {
        return Err(
            format!("it names more than {MAX_MEMBERS} members; restore it for fewer").into()
        );
    }
    let memory_bytes = machine::memory_limit_bytes(max_memory_bytes);
    let target = Target { memory_bytes, ..Target::unlimited(Kind::Mokv) };
    let (own, etcd_id, origin) = if let Some(own) = directory::restored_for(dir, wal_dir) {
        (own, 0, verified.origin(&target))
    } else {
        let frozen = directory::member(dir, wal_dir)?.filter(|member| member.is_frozen);
        let own = frozen.ok_or(backup::Error::Changed)?.id;
        (own, own, verified.frozen_origin(&cluster))
    };
    let listed = cluster.members.iter().filter(|member| !member.is_learner).count();
    let others = directory::reservations(&cluster, own);
    Ok(Backup { origin, listed, others, etcd_id, ..select(verified, &target, |_, _, _| {})? })
}

fn select(
    backup: backup::Backup,
    target: &Target,
    progress: impl Progress,
) -> Result<Backup, ServeError> {
    let (origin, bytes) = (backup.origin(target), backup.summary.bytes);
    let parts = Box::new(backup.restore(target, progress)?.1.map(|part| Ok(part?)));
    Ok(Backup { parts, origin, bytes, listed: 0, others: Vec::new(), etcd_id: 0 })
}
