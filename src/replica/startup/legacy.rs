//! Judges a data directory in which release 0.3.0 may have run last, before the [table](super::table) does.
//!
//! That release ignores files of etcd that are older than its last start, and records nothing about them. So the
//! times of files count here, and a copy needs `cp -a`. That release also forces a cluster by way of a backup, which a crash may leave.
//!
//! Under etcd's flags, that release keeps a member's files in `DATA_DIR`. Deleting `member` does not empty such a member,
//! and kubeadm cannot roll it back. So `mokv doctor` advises moving the files to `member/mokv`.

use super::files::EtcdFiles;
use super::refusal::Refusal;
use super::state::{DirState, Directory, Staged};
use super::table::{Conversion, Intent, Step};

/// Returns the step that precedes those of the table, if the directory needs one.
pub(super) fn step(dir: &Directory, intent: &Intent) -> Option<Step> {
    if dir.staged != Staged::Nothing || dir.is_misplaced {
        return None;
    }

    match (&dir.state, dir.etcd) {
        (DirState::RestoredByEtcdutl, Some(etcd)) => judge_restore(dir, etcd, intent),
        _ => dir.has_interrupted_force().then_some(Step::Convert(Conversion::FinishForce)),
    }
}

/// Judges a restore of `etcdutl` that no member has taken over. Returns `None` if it replaces any other data.
fn judge_restore(dir: &Directory, etcd: EtcdFiles, intent: &Intent) -> Option<Step> {
    let is_upgraded = dir.traces.is_upgraded;
    if !dir.has_data_at_top || is_upgraded && (etcd.is_newer || !etcd.may_be_ignored) {
        None
    } else if !is_upgraded && !etcd.is_newer {
        Some(Step::Convert(Conversion::IgnoreRestore))
    } else {
        // A copy may have changed the times, or a rollback may have ignored the restore.
        Some(Step::Refuse(Refusal::ambiguous_restore(&intent.data_dir)))
    }
}
