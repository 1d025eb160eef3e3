//! Chooses the release of each process, as an operator does who upgrades, goes back and finishes.
//!
//! With [`Fault::Upgrade`], servers of [`OLD_FORMAT`] found the cluster, and each later start has either release, until
//! the faults end.
//! A disk in the new format gets the new release.

use super::World;
use crate::plan::{Fault, OLD_FORMAT};
use crate::server::Input;
use crate::violation::Property;
use mokv::storage::{Disk, FileName, SNAPSHOT_VERSION, WAL_VERSION, file_versions};
use mokv::types::Format;

/// One in so many starts of a rollout has the previous release.
const ROLLBACK_ONE_IN: u64 = 3;

/// The progress of an upgrade that can be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rollout {
    /// The previous release must open every disk.
    Open,
    /// An operator has asked for the finish, or the leader may finish by itself.
    MayFinish,
    /// Only the new release starts.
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

    /// Returns whether the previous release opens a disk. It must, until the upgrade may be finished.
    pub(crate) fn may_go_back(&mut self, at: usize) -> bool {
        let opens = opens_in(OLD_FORMAT, self.hosts[at].disk.files());
        if !opens && self.rollout == Rollout::Open {
            let detail = format!("n{} cannot go back, and no upgrade was finished", at + 1);
            self.report(Property::Recovery, detail);
        }
        opens
    }

    /// Asks a server once to finish the upgrade.
    pub(crate) fn finish_upgrade(&mut self, at: usize) {
        self.rollout = self.rollout.max(Rollout::MayFinish);
        self.tell(at, Input::FinishUpgrade);
    }

    /// Returns whether the process of a machine has the previous release, to which others can go back.
    pub(crate) fn has_previous_release(&self, at: usize) -> bool {
        self.plan.has(Fault::Upgrade) && self.hosts[at].latest_format < Format::LATEST
    }
}

/// Returns whether the release of a format, from 3 on, opens a disk. Each later format raises the versions of both files.
fn opens_in(format: Format, disk: &impl Disk) -> bool {
    let later_formats = u32::from(Format::LATEST.0 - format.0);
    let is_known = |(file, version)| match file {
        FileName::Segment(_) => version <= WAL_VERSION - later_formats,
        _ => version <= SNAPSHOT_VERSION - later_formats,
    };
    file_versions(disk).unwrap_or_default().into_iter().all(is_known)
}
