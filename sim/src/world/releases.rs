//! Chooses the release that each process runs, to simulate an operator who upgrades, rolls back and
//! finalizes.
//!
//! With [`FaultKind::Upgrade`], servers of [`OLD_FORMAT`] bootstrap the cluster. Until the faults
//! end, each later start may run either release, except that a disk in the new format always gets
//! the new release.

use super::SimWorld;
use crate::plan::{FaultKind, OLD_FORMAT};
use crate::server::ProcessInput;
use crate::violation::CheckedProperty;
use mokv::storage::{DiskReader, FileName, SNAPSHOT_VERSION, WAL_VERSION, file_versions};
use mokv::types::StoreFormat;

/// During a rollout, one start in this many runs the previous release.
const ROLLBACK_ONE_IN: u64 = 3;

/// The stage of a rolling upgrade, which determines whether a rollback must be possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RolloutStage {
    /// The upgrade cannot have been finalized, so the previous release must be able to open every
    /// disk.
    Reversible,
    /// An operator has requested to finalize the upgrade, or the leader may finalize it by itself.
    MayFinalize,
    /// The rollout is over: only the new release is started.
    Complete,
}

impl SimWorld {
    /// Chooses the release of a process that is about to start.
    pub(super) fn choose_release(&mut self, host_id: usize) {
        let is_old = self.plan.has(FaultKind::Upgrade)
            && self.rollout < RolloutStage::Complete
            && self.check_rollback(host_id)
            && (self.invariants.upgrade_revision().is_none()
                || self.prng.below(ROLLBACK_ONE_IN) == 0);
        let host = &mut self.hosts[host_id];
        host.latest_format =
            host.pinned_format.unwrap_or(if is_old { OLD_FORMAT } else { StoreFormat::LATEST });
    }

    /// Returns whether the previous release can open a machine's disk. Reports a violation if it
    /// cannot, although the upgrade cannot have been finalized.
    pub(crate) fn check_rollback(&mut self, host_id: usize) -> bool {
        let is_readable = is_readable_by(OLD_FORMAT, self.hosts[host_id].disk.files());
        if !is_readable && self.rollout == RolloutStage::Reversible {
            let detail = format!("n{} cannot go back, and no upgrade was finished", host_id + 1);
            self.report(CheckedProperty::Recovery, detail);
        }
        is_readable
    }

    /// Asks a server to finalize the upgrade. The request is not retried.
    pub(crate) fn finalize_upgrade(&mut self, host_id: usize) {
        self.rollout = self.rollout.max(RolloutStage::MayFinalize);
        self.send_input(host_id, ProcessInput::FinalizeUpgrade);
    }

    /// Returns whether the run has an upgrade, and the last process of a machine was started with
    /// the previous release.
    pub(crate) fn has_previous_release(&self, host_id: usize) -> bool {
        self.plan.has(FaultKind::Upgrade) && self.hosts[host_id].latest_format < StoreFormat::LATEST
    }
}

/// Returns whether the release whose latest format is `format` can open a disk. From format 3 on,
/// each new format raises the file versions of both the log and the snapshots by one.
fn is_readable_by(format: StoreFormat, disk: &impl DiskReader) -> bool {
    let later_formats = u32::from(StoreFormat::LATEST.0 - format.0);
    let is_known = |(file, version)| match file {
        FileName::Segment(_) => version <= WAL_VERSION - later_formats,
        _ => version <= SNAPSHOT_VERSION - later_formats,
    };
    file_versions(disk).unwrap_or_default().into_iter().all(is_known)
}
