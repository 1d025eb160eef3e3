//! Runs copies of data directories on extra machines, beside their originals.
//!
//! A copy has the node id and cluster id of its original, but its own history from then on. So the copies are checked by a second invariant checker, which is valid as long as no link connects a copy with an original.

use super::{Event, World};
use crate::disk::DiskPlan;
use crate::invariants::Seen;
use crate::violation::Property;

impl World {
    /// Copies the data directories of `originals`, which may be running, to new machines. Returns the ids of the new machines, which are down.
    pub(crate) fn clone_hosts(&mut self, originals: &[usize]) -> Vec<usize> {
        assert!(
            self.watch_of_copies.replace(self.watch.clone().into()).is_none(),
            "copies are made once"
        );
        let clone = |from: &usize| {
            let image = self.hosts[*from].disk.copy();
            let identity = self.hosts[*from].identity;
            let at = self.provide_host();
            let host = &mut self.hosts[at];
            host.disk.set_plan(DiskPlan::default());
            host.disk.paste(&image);
            host.copy_of = Some(*from);
            host.identity = identity;
            host.listed = 0;
            self.watch.counts.add(Seen::CopiedDirectory);
            at
        };
        originals.iter().map(clone).collect()
    }

    /// Reports a violation if a machine dials across the boundary between the copies and the originals.
    pub(super) fn check_link(&mut self, from: usize, to: usize) {
        if self.hosts[from].copy_of.is_some() != self.hosts[to].copy_of.is_some() {
            let detail = format!("n{} dials n{}, and only one of them is a copy", from + 1, to + 1);
            self.report(Property::Membership, detail);
        }
    }

    pub(super) fn is_of_copy(&self, event: &Event) -> bool {
        matches!(
            event,
            Event::Turn { host, .. }
            | Event::Worked { host, .. }
            | Event::Arrive { host, .. }
            | Event::Start { host }
            | Event::Advance { host, .. } if self.hosts[*host].copy_of.is_some()
        )
    }

    /// Handles an event of a copy, with the copies' invariant checker swapped in.
    pub(super) fn happen_to_copy(&mut self, event: Event) {
        let mut watch = self.watch_of_copies.take().expect("the copies have a watch");
        std::mem::swap(&mut self.watch, &mut watch);
        self.happen(event);
        std::mem::swap(&mut self.watch, &mut watch);
        watch.violation().inspect(|it| self.report(it.property, it.detail.clone()));
        self.watch_of_copies = Some(watch);
    }
}
