//! Restores a backup into a data directory: locks the directory, runs `startup::restore`, and sets
//! the owner of the new files.

use std::fs;
use std::path::PathBuf;

use crate::backup::{self, ProgressFn, RestoreTarget};
use crate::replica::lifecycle::startup::{self, DataDirFiles, GUARD, MemberDir, find_member_dir};
use crate::runtime::private;
use crate::server::data_dir::{self, LOCK_FILE, StdFiles, source};
use crate::server::error::{ServeError, cannot_open};
use crate::server::host::machine::random_u64;
use crate::server::settings::ServerSettings;
use crate::storage::ServerIdentity;

/// Restores a backup into an empty data directory. All servers that are restored from the same
/// backup form one cluster, which other servers can join. `target` has the member's memory limit,
/// and the amount by which to raise the revision.
///
/// # Errors
/// When the data directory has data or cannot be written, or the backup exceeds the limits of
/// `target`. A failed restore leaves no files behind.
pub fn restore(
    settings: &ServerSettings,
    backup: backup::VerifiedBackup,
    target: &RestoreTarget,
    progress: impl ProgressFn,
) -> Result<ServerIdentity, ServeError> {
    let dir = &std::path::absolute(&settings.data_dir)?;
    let mut files = StdFiles::new(settings);
    let backup = source::select(backup, target, progress)?;

    // Record what exists before the restore, to clean up after a failure and to set the owner of
    // the new files.
    let new_dirs: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    // The restore may also create the guard file that keeps etcd from starting, and any directory
    // above it.
    let guard = dir.join(GUARD);
    let missing: Vec<_> = guard.ancestors().take_while(|path| !path.exists()).collect();
    let owner = dir.ancestors().find_map(|dir| dir.metadata().ok());
    let member_dir = find_member_dir(&files, MemberDir::DataDir).map_err(cannot_open)?;
    let path = files.path(member_dir.relative_path());
    let names_before = files.list(member_dir.relative_path()).unwrap_or_default();

    let _lock = data_dir::lock(&settings.data_dir, &path)?;
    let restored =
        startup::restore(&mut files, &settings.effective().start_options(), backup, random_u64());
    if restored.is_err() && !names_before.iter().any(|name| name == LOCK_FILE) {
        // Errors of the cleanup are ignored, because the restore's error is the one to report.
        let _ = fs::remove_file(path.join(LOCK_FILE));
        for new_dir in &new_dirs {
            let _ = fs::remove_dir(new_dir);
        }
    }
    let (identity, _) = restored?;

    // If root runs the restore, the new files get the owner of the enclosing directory, so that the
    // server's user can open them.
    if let Some(owner) = owner {
        let is_new = |name: &String| {
            !names_before.contains(name) || name == LOCK_FILE || startup::is_own_file(name)
        };
        let names = files.list(member_dir.relative_path())?.into_iter().filter(is_new);
        let created_paths = missing.iter().filter(|path| path.exists()).map(PathBuf::from);
        private::chown_like(
            &owner,
            names.map(|file_name| path.join(file_name)).chain(created_paths),
        )?;
    }
    Ok(identity)
}
