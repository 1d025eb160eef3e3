//! Chooses the release that each process runs, to simulate an operator who upgrades, rolls back and finalizes.
//!
//! With [`Fault::Upgrade`], servers of [`OLD_FORMAT`] bootstrap the cluster. Until the faults end, each later start may run either release, except that a disk in the new format always gets the new release.

use super::World;
use crate::plan::{Fault, OLD_FORMAT};
use crate::server::Input;
use crate::violation::Property;
use mokv::storage::{Disk, FileName, SNAPSHOT_VERSION, WAL_VERSION, file_versions};
use mokv::types::Format;

/// During a rollout, one start in this many runs the previous release.
const ROLLBACK_ONE_IN: u64 = 3;

/// The stage of a rolling upgrade, which determines whether a rollback must be possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rollout {
    /// The upgrade cannot have been finalized, so the previous release must be able to open every disk.
    Open,
    /// An operator has requested to finalize the upgrade, or the leader may finalize it by itself.
    MayFinish,
    /// The rollout is over: only the new release is started.
    Over,
}

impl World {
    /// Chooses the release of a process that is about to start.
    pub(super) fn install(&mut self, at: usize) {
        let is_old = self.plan.has(Fault::Upgrade)
            && self.rollout < Rollout::Over
            && self.may_go_back(at)
            && (self.watch.upgrade().is_none() || self.prng.below(ROLLBACK_ONE_IN) == 0);
        let host = &mut self.hosts[at];
        host.latest_format =
            host.pinned_format.unwrap_or(if is_old { OLD_FORMAT } else { Format::LATEST });
    }

    /// Returns whether the previous release can open a machine's disk. Reports a violation if it cannot, although the upgrade cannot have been finalized.
    pub(crate) fn may_go_back(&mut self, at: usize) -> bool {
        let opens = opens_in(OLD_FORMAT, self.hosts[at].disk.files());
        if !opens && self.rollout == Rollout::Open {
            let detail = format!("n{} cannot go back, and no upgrade was finished", at + 1);
            self.report(Property::Recovery, detail);
        }
        opens
    }

    /// Asks a server to finalize the upgrade. The request is not retried.
    pub(crate) fn finish_upgrade(&mut self, at: usize) {
        self.rollout = self.rollout.max(Rollout::MayFinish);
        self.tell(at, Input::FinishUpgrade);
    }

    /// Returns whether the run has an upgrade, and the last process of a machine was started with the previous release.
    pub(crate) fn has_previous_release(&self, at: usize) -> bool {
        self.plan.has(Fault::Upgrade) && self.hosts[at].latest_format < Format::LATEST
    }
}

/// Returns whether the release whose latest format is `format` can open a disk. From format 3 on, each new format raises the file versions of both the log and the snapshots by one.
fn opens_in(format: Format, disk: &impl Disk) -> bool {
    let later_formats = u32::from(Format::LATEST.0 - format.0);
    let is_known = |(file, version)| match file {
        FileName::Segment(_) => version <= WAL_VERSION - later_formats,
        _ => version <= SNAPSHOT_VERSION - later_formats,
    };
    file_versions(disk).unwrap_or_default().into_iter().all(is_known)
}
