//! Manages the data directory before a replica starts and after it ends: locks it, runs the startup
//! logic (`replica::startup`) on real files and sockets, and restarts the process.

mod announcer;
mod etcd;
mod files;
mod lock;
pub(super) mod quota;
mod restart;
pub(super) mod source;
mod start;

use std::path::Path;

pub(super) use announcer::RecoveryAnnouncer;
pub(super) use files::StdFiles;
pub use files::{LOCK_FILE, member_dir_of};
pub(super) use lock::{DataDirLock, DataDirLockError, lock, lock_to_read};
pub(super) use restart::{
    DetectedCorruption, inherited_connections, inherited_recovery, inherited_rejoin, restart,
    restart_to_recover, restart_to_rejoin,
};
pub(super) use start::{NotStarted, start};

use super::error::{ServeError, cannot_open};
use super::settings::ServerSettings;
use crate::replica::lifecycle::startup::{
    self, DATABASE, DataDirScan, MemberDir, OUTDATED_DATABASE,
};

/// Returns a message that lists the quarantine directories (data that earlier servers have set
/// aside) with their sizes, or `None` if there are none.
pub(super) fn describe_quarantine(files: &StdFiles, member_dir: MemberDir) -> Option<String> {
    let describe = |(path, bytes): (String, u64)| {
        format!("{} has {} MiB", files.path(&path).display(), bytes.div_ceil(1 << 20))
    };
    let copies =
        Vec::from_iter(startup::quarantined(files, member_dir).ok()?.into_iter().map(describe));
    (!copies.is_empty()).then(|| format!("{}; delete what you no longer need", copies.join(", ")))
}

/// Returns whether `dir` has data that a server would recover. A directory that cannot be read is
/// assumed to have some.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    DataDirScan::read(&StdFiles::at(dir), MemberDir::DataDir)
        .map_or(dir.is_dir(), |state| state.has_data)
}

/// Returns whether `dir` belonged to a member that has since moved its log and snapshots aside into
/// a subdirectory, as a member does when it is removed from its cluster.
#[must_use]
pub fn was_member(dir: &Path) -> bool {
    DataDirScan::read(&StdFiles::at(dir), MemberDir::DataDir)
        .is_ok_and(|state| state.is_former_member)
}

/// Returns whether the member in `dir` is fenced, which means that it must not start. A member is
/// fenced once it learns that an operator has replaced its cluster by forcing a new one from
/// another member's data.
pub(super) fn is_fenced(dir: &Path) -> bool {
    DataDirScan::read(&StdFiles::at(dir), MemberDir::DataDir).is_ok_and(|state| state.is_fenced())
}

/// Returns whether the data directory already identifies the server's cluster or its members. If
/// so, the server can start without an initial member list in its settings, such as
/// `--initial-cluster`.
#[must_use]
pub fn has_member_list(settings: &ServerSettings) -> bool {
    let state = DataDirScan::read(&StdFiles::new(settings), MemberDir::DataDir);
    state.map_or(settings.data_dir.is_dir(), |state| state.has_member_list())
}

/// Returns whether etcd or `etcdutl` has created the data directory.
#[must_use]
pub fn is_from_etcd(settings: &ServerSettings) -> bool {
    [DATABASE, OUTDATED_DATABASE].iter().any(|name| settings.data_dir.join(name).exists())
}

/// Lets the member in `dir` start again after it has stopped because an operator forced a new
/// cluster from another member's data. Removes the marker file that blocks its start, and returns
/// false if there is none.
///
/// # Errors
/// When `dir` has no member, a server uses it, or it cannot be written.
pub fn resume(dir: &Path) -> Result<bool, ServeError> {
    let mut files = StdFiles::at(dir);
    let _lock = lock_to_read(dir)?;
    let state = DataDirScan::read(&files, MemberDir::DataDir).map_err(cannot_open)?;
    if !state.has_data {
        return Err("this is not the data directory of a member".into());
    }
    Ok(startup::resume(&mut files, state.member_dir).map_err(cannot_open)?)
}
