//! Handles a data directory in which release 0.3.0 may have run last. These rules apply before the
//! [general ones](super::table).
//!
//! That release ignores etcd files that are older than its last start, and records nothing about
//! them. So file modification times matter here, and a copy of the directory must preserve them
//! (`cp -a`). That release also performs a forced recovery through a backup file, which a crash may
//! leave behind.
//!
//! With etcd's flags, that release keeps a member's files directly in `DATA_DIR`. Deleting `member`
//! does not empty such a member, and kubeadm cannot roll it back. So `mokv doctor` advises moving
//! the files to `member/mokv`.

use super::directory::files::EtcdFiles;
use super::directory::state::{DataDirScan, DirState, StagingProgress};
use super::error::StartError;
use super::table::{LegacyConversion, StartOptions, StartStep};

/// Returns the startup step for a directory that mökv 0.3.0 has left with an unhandled `etcdutl`
/// restore or an interrupted forced recovery. Returns `None` if the normal startup rules apply.
pub(super) fn step(dir: &DataDirScan, options: &StartOptions) -> Option<StartStep> {
    if dir.staged != StagingProgress::Nothing || dir.is_misplaced {
        return None;
    }

    match (&dir.state, dir.etcd) {
        (DirState::RestoredByEtcdutl, Some(etcd)) => step_for_restore(dir, etcd, options),
        _ => {
            dir.has_interrupted_force().then_some(StartStep::Convert(LegacyConversion::FinishForce))
        }
    }
}

/// Decides what to do with a restore by `etcdutl` that has not been imported. Returns `None` if it
/// should be imported as usual, replacing any other data.
fn step_for_restore(
    dir: &DataDirScan,
    etcd: EtcdFiles,
    options: &StartOptions,
) -> Option<StartStep> {
    let is_upgraded = dir.legacy.is_upgraded;
    if !dir.has_data_at_top || is_upgraded && (etcd.is_newer || !etcd.may_be_ignored) {
        None
    } else if !is_upgraded && !etcd.is_newer {
        Some(StartStep::Convert(LegacyConversion::IgnoreRestore))
    } else {
        // The directory has both an `etcdutl` restore and a member's data, and it is unclear which
        // is newer. Copying the directory may have changed the modification times, or a rollback to
        // mökv 0.3.0 may have ignored the restore. Fail, so that the operator chooses.
        Some(StartStep::Fail(StartError::ambiguous_restore(&options.data_dir)))
    }
}
