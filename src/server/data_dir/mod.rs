//! Runs `replica::startup` on a real directory and network: before a replica runs, and when it ends.

mod announcer;
mod etcd;
mod files;
mod lock;
pub(super) mod quota;
mod restart;
pub(super) mod source;
mod start;

use std::path::Path;

pub(super) use announcer::Announcer;
pub(super) use files::StdFiles;
pub use files::{LOCK_FILE, home_of};
pub(super) use lock::{Lock, LockError, lock, lock_to_read};
pub(super) use restart::{
    Damage, inherited_connections, inherited_recovery, inherited_rejoin, restart,
    restart_to_recover, restart_to_rejoin,
};
pub(super) use start::{NotStarted, start};

use super::error::{ServeError, cannot_open};
use super::settings::Settings;
use crate::replica::startup::{self, DATABASE, Directory, Home, OUTDATED_DATABASE};

/// Names the copies that earlier servers have quarantined, with their sizes, if there are any.
pub(super) fn describe_quarantine(files: &StdFiles, home: Home) -> Option<String> {
    let describe = |(path, bytes): (String, u64)| {
        format!("{} has {} MiB", files.path(&path).display(), bytes.div_ceil(1 << 20))
    };
    let copies = Vec::from_iter(startup::quarantined(files, home).ok()?.into_iter().map(describe));
    (!copies.is_empty()).then(|| format!("{}; delete what you no longer need", copies.join(", ")))
}

/// Returns whether `dir` has a file that a server would recover, or may have one that cannot be read.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    Directory::read(&StdFiles::at(dir), Home::Top).map_or(dir.is_dir(), |state| state.has_data)
}

/// Returns whether a server of `dir` has quarantined its files.
#[must_use]
pub fn was_member(dir: &Path) -> bool {
    Directory::read(&StdFiles::at(dir), Home::Top).is_ok_and(|state| state.is_former_member)
}

/// Returns whether a forced cluster has fenced the member of `dir`.
pub(super) fn is_superseded(dir: &Path) -> bool {
    Directory::read(&StdFiles::at(dir), Home::Top).is_ok_and(|state| state.is_superseded())
}

/// Returns whether a server with these settings needs no list of members to find its cluster.
#[must_use]
pub fn knows_members(settings: &Settings) -> bool {
    let state = Directory::read(&StdFiles::new(settings), Home::Top);
    state.map_or(settings.data_dir.is_dir(), |state| state.knows_members())
}

/// Returns whether etcd or `etcdutl` has made the data directory.
#[must_use]
pub fn is_from_etcd(settings: &Settings) -> bool {
    [DATABASE, OUTDATED_DATABASE].iter().any(|name| settings.data_dir.join(name).exists())
}

/// Lets a member start again that a forced cluster has stopped. Returns false if `dir` has none.
///
/// # Errors
/// When `dir` has no member, a server uses it, or it cannot be written.
pub fn resume(dir: &Path) -> Result<bool, ServeError> {
    let mut files = StdFiles::at(dir);
    let _lock = lock_to_read(dir)?;
    let state = Directory::read(&files, Home::Top).map_err(cannot_open)?;
    if !state.has_data {
        return Err("this is not the data directory of a member".into());
    }
    Ok(startup::resume(&mut files, state.home).map_err(cannot_open)?)
}
