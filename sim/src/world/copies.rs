//! Runs copies of directories on further machines, beside their originals.
//!
//! A copy has the ids of its original, and a history of its own from then on. So the copies have a second
//! watch, which is sound for as long as no link connects the two sides.

use super::{Event, World};
use crate::disk::DiskPlan;
use crate::invariants::Seen;
use crate::violation::Property;

impl World {
    /// Copies the directories of machines that may run to new ones, and returns those. They are down.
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

    /// Checks a link that a machine wants.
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

    pub(super) fn happen_to_copy(&mut self, event: Event) {
        let mut watch = self.watch_of_copies.take().expect("the copies have a watch");
        std::mem::swap(&mut self.watch, &mut watch);
        self.happen(event);
        std::mem::swap(&mut self.watch, &mut watch);
        watch.violation().inspect(|it| self.report(it.property, it.detail.clone()));
        self.watch_of_copies = Some(watch);
    }
}
