//! Runs copies of data directories on extra machines, beside their originals.
//!
//! A copy has the node id and cluster id of its original, but its own history from then on. So the
//! copies are checked by a second invariant checker, which is valid as long as no link connects a
//! copy with an original.

use super::{SimWorld, WorldEvent};
use crate::disk::DiskPlan;
use crate::invariants::CoveragePoint;
use crate::violation::CheckedProperty;

impl SimWorld {
    /// Copies the data directories of `originals`, which may be running, to new machines. Returns
    /// the ids of the new machines, which are down.
    pub(crate) fn clone_hosts(&mut self, originals: &[usize]) -> Vec<usize> {
        assert!(
            self.invariants_of_copies.replace(self.invariants.clone().into()).is_none(),
            "copies are made once"
        );
        let clone = |from: &usize| {
            let image = self.hosts[*from].disk.to_image();
            let identity = self.hosts[*from].node_id;
            let host_id = self.create_host();
            let host = &mut self.hosts[host_id];
            host.disk.set_plan(DiskPlan::default());
            host.disk.write_image(&image);
            host.copy_of = Some(*from);
            host.node_id = identity;
            host.initial_cluster_size = 0;
            self.invariants.counts.add(CoveragePoint::CopiedDirectory);
            host_id
        };
        originals.iter().map(clone).collect()
    }

    /// Reports a violation if a machine dials across the boundary between the copies and the
    /// originals.
    pub(super) fn check_link(&mut self, from: usize, to: usize) {
        if self.hosts[from].copy_of.is_some() != self.hosts[to].copy_of.is_some() {
            let detail = format!("n{} dials n{}, and only one of them is a copy", from + 1, to + 1);
            self.report(CheckedProperty::Membership, detail);
        }
    }

    pub(super) fn is_event_of_copy(&self, event: &WorldEvent) -> bool {
        matches!(
            event,
            WorldEvent::Iteration { host, .. }
            | WorldEvent::IterationDone { host, .. }
            | WorldEvent::Arrive { host, .. }
            | WorldEvent::Start { host }
            | WorldEvent::AdvanceStartup { host, .. } if self.hosts[*host].copy_of.is_some()
        )
    }

    /// Handles an event of a copy, with the copies' invariant checker swapped in.
    pub(super) fn handle_event_of_copy(&mut self, event: WorldEvent) {
        let mut invariants = self.invariants_of_copies.take().expect("the copies have a watch");
        std::mem::swap(&mut self.invariants, &mut invariants);
        self.handle_event(event);
        std::mem::swap(&mut self.invariants, &mut invariants);
        invariants
            .violation()
            .inspect(|violation| self.report(violation.property, violation.detail.clone()));
        self.invariants_of_copies = Some(invariants);
    }
}
