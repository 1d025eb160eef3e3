//! The operator's procedure for a migration in place from etcd: freeze etcd, then swap its program for mökv on each machine. Afterwards only a process supervisor acts.
//!
//! ```text
//!   freeze a majority ──> swap some ──> swap the others ──> all serve one cluster, with etcd's last data
//!         ^                   │
//!         └─── thaw, write <──┴── start etcd again, on enough of them
//! ```
//!
//! Some members miss a freeze or a thaw, and servers with outdated data keep running. The flags of a member name all other members, only the earlier ones as under kubeadm, or none. No write that etcd has acknowledged may be lost.

use super::Operator;
use crate::invariants::Seen;
use crate::violation::{Property, Violation};
use crate::world::{Backup, Etcd};

impl Operator<'_> {
    pub(super) fn migrate(&mut self) -> Result<(), Violation> {
        let mut states = self.save_states()?.into_iter();
        let mut etcd = Etcd::new(self.world, states.next().expect("there is one"));

        // The seeds of each machine are all others, only the earlier ones, or none.
        let style = self.prng.below(3) as usize;
        self.world.hosts.iter_mut().for_each(|it| {
            it.seeded =
                [None, Some(it.number), Some(0)][style].map(|count| Vec::from_iter(0..count))
        });

        if !self.one_in(4) {
            self.begin_faults();
        }

        let quorum = self.quorum(&etcd);
        etcd.freeze(self.world, &quorum);

        // Each further backup stands for the writes of one aborted migration, in which etcd runs again.
        for data in states {
            let count = 1 + self.prng.below(quorum.len() as u64) as usize;
            self.swap(&mut etcd, count)?;
            let are_all = self.one_in(2);
            if !self.go_back(&mut etcd, are_all)? {
                break;
            }
            self.thaw_and_freeze(&mut etcd, data)?;
        }

        self.swap(&mut etcd, usize::MAX)?;
        self.end_faults()?;
        let judged = self.judge(true);
        etcd.check(self.world).and(judged)?;
        self.await_all()?;
        self.world.watch.counts.add(Seen::Migration);
        Ok(())
    }

    /// Saves one to three backups of the running cluster, each with later writes than the one before. They serve as the successive states of etcd.
    fn save_states(&mut self) -> Result<Vec<Backup>, Violation> {
        let mut states = Vec::new();
        for _ in 0..=self.prng.below(3) {
            let machines = self.machines();
            self.unserved(&machines)?;
            let saved = machines.into_iter().filter_map(|at| self.world.save(at));
            states.push(saved.max_by_key(Backup::index).expect("the cluster serves"));
        }
        Ok(states)
    }

    /// Picks machines that run etcd: either a bare majority of all machines, or all that run it.
    fn quorum(&mut self, etcd: &Etcd) -> Vec<usize> {
        let mut quorum = self.machines();
        quorum.retain(|at| etcd.running.contains(at));
        if self.one_in(2) {
            quorum.truncate(self.world.hosts.len() / 2 + 1);
        }
        quorum
    }

    /// Starts mökv instead of etcd on up to `count` more machines, together or one by one.
    fn swap(&mut self, etcd: &mut Etcd, count: usize) -> Result<(), Violation> {
        let mut machines = self.machines();
        let are_together = self.one_in(3);
        machines.retain(|at| self.world.kept_down.contains(at));
        for at in machines.into_iter().take(count) {
            etcd.running.remove(&at);
            etcd.had_no_majority |= etcd.running.len() <= self.world.hosts.len() / 2;
            self.start(at);
            if !are_together {
                self.idle()?;
            }
        }
        self.idle()?;
        if self.one_in(3) {
            self.reboot_some()?;
        }
        etcd.check(self.world)
    }

    /// Starts etcd again, on all machines or on a random subset. Returns whether a majority runs etcd afterwards.
    fn go_back(&mut self, etcd: &mut Etcd, are_all: bool) -> Result<bool, Violation> {
        let mut all_start = true;
        for at in self.machines() {
            if !etcd.running.contains(&at) && (are_all || self.one_in(2)) {
                all_start &= etcd.start(self.world, at);
            }
        }

        if !etcd.had_no_majority && !all_start {
            let detail = "etcd refuses a directory, and no majority was swapped".to_owned();
            return Err(Violation { property: Property::Remedy, detail });
        }
        Ok(etcd.running.len() > self.world.hosts.len() / 2)
    }

    /// Thaws etcd, lets it acknowledge more writes, and freezes it again. Some members do not commit their database in between, so it still has the alarm of the earlier freeze.
    fn thaw_and_freeze(&mut self, etcd: &mut Etcd, data: Backup) -> Result<(), Violation> {
        let quorum = self.quorum(etcd);
        etcd.thaw(self.world, &quorum, data);
        for at in quorum {
            if self.one_in(2) {
                etcd.store(self.world, at);
            }
        }

        if self.one_in(3) {
            // The operator forgets to freeze etcd again and swaps all machines. No cluster may be bootstrapped from that data.
            self.swap(etcd, usize::MAX)?;
            if !self.go_back(etcd, true)? {
                let detail = "a cluster is founded after a thaw".to_owned();
                return Err(Violation { property: Property::Restore, detail });
            }
        }

        let quorum = self.quorum(etcd);
        etcd.freeze(self.world, &quorum);
        Ok(())
    }
}
