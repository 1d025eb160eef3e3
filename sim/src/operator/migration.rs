//! The operator's procedure for a migration in place from etcd: freeze etcd, then swap its program
//! for mökv on each machine. Afterwards only a process supervisor acts.
//!
//! ```text
//!   freeze a majority ──> swap some ──> swap the others ──> all serve one cluster, with etcd's last data
//!         ^                   │
//!         └─── thaw, write <──┴── start etcd again, on enough of them
//! ```
//!
//! Some members miss a freeze or a thaw, and servers with outdated data keep running. The flags of
//! a member name all other members, only the earlier ones as under kubeadm, or none. No write that
//! etcd has acknowledged may be lost.

use super::SimOperator;
use crate::invariants::CoveragePoint;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::{SimBackup, SimEtcd};

/// The machines on which the operator starts etcd again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RevertScope {
    AllMachines,
    RandomSubset,
}

impl SimOperator<'_> {
    pub(super) fn migrate(&mut self) -> Result<(), PropertyViolation> {
        let mut states = self.save_states()?.into_iter();
        let mut etcd = SimEtcd::new(self.world, states.next().expect("there is one"));

        // The seeds of each machine are all others, only the earlier ones, or none.
        let seed_style = self.prng.below(3) as usize;
        self.world.hosts.iter_mut().for_each(|host| {
            host.seed_hosts =
                [None, Some(host.id), Some(0)][seed_style].map(|count| Vec::from_iter(0..count))
        });

        if !self.one_in(4) {
            self.begin_faults();
        }

        let quorum = self.pick_quorum(&etcd);
        etcd.freeze(self.world, &quorum);

        // Each further backup stands for the writes of one aborted migration, in which etcd runs
        // again.
        for data in states {
            let count = 1 + self.prng.below(quorum.len() as u64) as usize;
            self.switch_to_mokv(&mut etcd, count)?;
            let scope =
                if self.one_in(2) { RevertScope::AllMachines } else { RevertScope::RandomSubset };
            if !self.revert_to_etcd(&mut etcd, scope)? {
                break;
            }
            self.thaw_and_freeze(&mut etcd, data)?;
        }

        self.switch_to_mokv(&mut etcd, usize::MAX)?;
        self.end_faults()?;
        let is_completed = true;
        let outcome = self.check_outcome(is_completed);
        etcd.check(self.world).and(outcome)?;
        self.wait_until_all_serve()?;
        self.world.invariants.counts.add(CoveragePoint::Migration);
        Ok(())
    }

    /// Saves one to three backups of the running cluster, each with later writes than the one
    /// before. They serve as the successive states of etcd.
    fn save_states(&mut self) -> Result<Vec<SimBackup>, PropertyViolation> {
        let mut states = Vec::new();
        for _ in 0..=self.prng.below(3) {
            let machines = self.shuffled_hosts();
            self.find_not_serving(&machines)?;
            let saved = machines.into_iter().filter_map(|host_id| self.world.save_backup(host_id));
            states.push(saved.max_by_key(SimBackup::index).expect("the cluster serves"));
        }
        Ok(states)
    }

    /// Picks machines that run etcd: either a bare majority of all machines, or all that run it.
    fn pick_quorum(&mut self, etcd: &SimEtcd) -> Vec<usize> {
        let mut quorum = self.shuffled_hosts();
        quorum.retain(|host_id| etcd.running.contains(host_id));
        if self.one_in(2) {
            quorum.truncate(self.world.hosts.len() / 2 + 1);
        }
        quorum
    }

    /// Starts mökv instead of etcd on up to `count` more machines, together or one by one.
    fn switch_to_mokv(
        &mut self,
        etcd: &mut SimEtcd,
        count: usize,
    ) -> Result<(), PropertyViolation> {
        let mut machines = self.shuffled_hosts();
        let at_once = self.one_in(3);
        machines.retain(|host_id| self.world.kept_down.contains(host_id));
        for host_id in machines.into_iter().take(count) {
            etcd.running.remove(&host_id);
            etcd.has_lost_majority |= etcd.running.len() <= self.world.hosts.len() / 2;
            self.start(host_id);
            if !at_once {
                self.idle()?;
            }
        }
        self.idle()?;
        if self.one_in(3) {
            self.reboot_some()?;
        }
        etcd.check(self.world)
    }

    /// Starts etcd again, on all machines or on a random subset. Returns whether a majority runs
    /// etcd afterwards.
    fn revert_to_etcd(
        &mut self,
        etcd: &mut SimEtcd,
        scope: RevertScope,
    ) -> Result<bool, PropertyViolation> {
        let mut all_start = true;
        for host_id in self.shuffled_hosts() {
            if !etcd.running.contains(&host_id)
                && (scope == RevertScope::AllMachines || self.one_in(2))
            {
                all_start &= etcd.start(self.world, host_id);
            }
        }

        if !etcd.has_lost_majority && !all_start {
            let detail = "etcd refuses a directory, and no majority was swapped".to_owned();
            return Err(PropertyViolation { property: CheckedProperty::Remedy, detail });
        }
        Ok(etcd.running.len() > self.world.hosts.len() / 2)
    }

    /// Thaws etcd, lets it acknowledge more writes, and freezes it again. Some members do not
    /// commit their database in between, so it still has the alarm of the earlier freeze.
    fn thaw_and_freeze(
        &mut self,
        etcd: &mut SimEtcd,
        data: SimBackup,
    ) -> Result<(), PropertyViolation> {
        let quorum = self.pick_quorum(etcd);
        etcd.thaw(self.world, &quorum, data);
        for host_id in quorum {
            if self.one_in(2) {
                etcd.commit_database(self.world, host_id);
            }
        }

        if self.one_in(3) {
            // The operator forgets to freeze etcd again and swaps all machines. No cluster may be
            // bootstrapped from that data.
            self.switch_to_mokv(etcd, usize::MAX)?;
            if !self.revert_to_etcd(etcd, RevertScope::AllMachines)? {
                let detail = "a cluster is founded after a thaw".to_owned();
                return Err(PropertyViolation { property: CheckedProperty::Restore, detail });
            }
        }

        let quorum = self.pick_quorum(etcd);
        etcd.freeze(self.world, &quorum);
        Ok(())
    }
}
