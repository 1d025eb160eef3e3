//! The recovery procedures of the manual and of etcd's tools, as the simulated operator runs them, including typical operator errors.

use super::{LOOK_US, Operator};
use crate::disk::Lie;
use crate::invariants::Seen;
use crate::plan::{Founding, Procedure};
use crate::violation::{Property, Violation};
use crate::world::{Restore, World};

/// The longest pause between two steps of a procedure, in µs.
const STEP_US: u64 = 3_000_000;
/// The longest wait for the result of a step, in µs. After that the operator continues without the result.
const RESULT_US: u64 = 10_000_000;
/// The most attempts of a restore. Each attempt may fail because of a crash or a full disk.
const RESTORE_TRIES: u32 = 100;

impl Operator<'_> {
    pub(super) fn carry_out(&mut self, procedure: Procedure) -> Result<(), Violation> {
        match procedure {
            Procedure::Found => self.found(),
            Procedure::Restore => self.restore()?,
            Procedure::Force => self.force()?,
            Procedure::Recover => self.recover_by_command()?,
            Procedure::ForceByMistake => return self.force_by_mistake(),
            Procedure::RollBack => self.roll_back()?,
            _ => unreachable!("{procedure:?} is unattended"),
        }
        self.pause(2 * STEP_US)
    }

    /// Wipes all machines, and starts them with their initial settings so that they bootstrap a new cluster.
    fn found(&mut self) {
        self.world.is_fragile = true;
        self.world.watch.expect_founding();
        for at in 0..self.world.hosts.len() {
            self.stop(at);
            self.world.wipe(at);
            self.world.hosts[at].may_bootstrap = self.world.plan.is_founder(at);
            self.start(at);
        }
    }

    /// Saves a backup, and later restores it on one, some or all machines. Some machines are powered off during the restore, and return with their old data.
    fn restore(&mut self) -> Result<(), Violation> {
        self.pause(STEP_US)?;
        let saved = self.machines().into_iter().find_map(|at| self.world.save(at));
        let Some(backup) = saved.or(self.backup.clone()) else { return Ok(()) };
        self.pause(STEP_US)?;

        self.world.is_fragile = true;
        let machines = self.machines();
        machines.iter().for_each(|at| self.stop(*at));
        let (present, lost) =
            machines.split_at(1 + self.prng.below(machines.len() as u64) as usize);
        let (present, lost) =
            if self.one_in(2) { (&machines[..], &[][..]) } else { (present, lost) };

        let is_etcdutl = self.one_in(2) || self.world.plan.is_managed() && self.one_in(2);
        let listed = [&present[..1], present, &machines, &machines][self.prng.below(4) as usize];
        let listed = if is_etcdutl { listed } else { &[] };

        // Several machines get the backup only if the servers are given the number of members. Without it, restored servers agree on one cluster only while they can reach each other.
        let most = match self.world.plan.founding {
            _ if is_etcdutl => listed.len().min(present.len()),
            Founding::Together => present.len(),
            Founding::One | Founding::Majority => 1,
        };
        let copies = if self.one_in(2) { most } else { 1 + self.prng.below(most as u64) as usize };

        let restore = self.world.order_restore(backup, listed);
        present[copies..].iter().for_each(|at| self.empty(*at));
        for at in &present[..copies] {
            let restore = if self.one_in(3) { restore.without_history() } else { restore.clone() };
            if is_etcdutl {
                self.use_etcdutl(*at, &restore)?
            } else {
                self.use_mokv(*at, &restore)?
            }
        }

        self.start_in_any_order(present, lost)
    }

    /// Replaces a machine's data by the files that `etcdutl snapshot restore` writes. Sometimes the old server runs once more before that.
    fn use_etcdutl(&mut self, at: usize, restore: &Restore) -> Result<(), Violation> {
        if self.one_in(8) {
            self.world.kept_down.remove(&at);
            self.world.start(at);
            self.pause(STEP_US / 4)?;
            self.stop(at);
        } else if self.one_in(3) {
            self.empty(at);
        }
        self.world.hosts[at].is_forced = false;
        self.world.restore_as_etcdutl(at, restore);
        Ok(())
    }

    /// Runs `mokv snapshot restore` in an empty directory, until it succeeds.
    pub(super) fn use_mokv(&mut self, at: usize, restore: &Restore) -> Result<(), Violation> {
        self.empty(at);
        for _ in 0..RESTORE_TRIES {
            if self.world.restore(at, restore) {
                return Ok(());
            }

            self.pause(STEP_US / 4)?;
            // A failed restore can simply be repeated, unless it has already written the identity file.
            if self.world.hosts[at].disk.paths().iter().any(|path| path.ends_with("identity")) {
                self.empty(at);
            }
        }

        let detail = format!("no restore succeeds on n{}", at + 1);
        Err(Violation { property: Property::Restore, detail })
    }

    /// Starts the `new` machines. The `old` machines, which still have their old data, start before them, among them, or only after the faults have ended.
    fn start_in_any_order(&mut self, new: &[usize], old: &[usize]) -> Result<(), Violation> {
        let mut order = [new, old].concat();
        match self.prng.below(3) {
            0 => order.reverse(),
            1 => self.prng.shuffle(&mut order),
            _ => order.truncate(new.len()),
        }
        for at in order {
            self.start(at);
            if old.contains(&at) {
                self.world.watch.counts.add(Seen::ReturnedMachine);
            }
            self.pause(STEP_US / 3)?;
        }
        Ok(())
    }

    /// Simulates the loss of all machines but one, and starts the survivor with `force-new-cluster`. Sometimes the survivor is forced twice.
    fn force(&mut self) -> Result<(), Violation> {
        self.pause(STEP_US)?;
        let mut machines = self.machines();
        let has_data = |world: &World, at: usize| world.save(at).is_some();
        let Some(place) = machines.iter().position(|at| has_data(self.world, *at)) else {
            return Ok(());
        };

        let mut survivor = machines.swap_remove(place);
        if self.one_in(4) {
            self.begin_healing(survivor)?;
        }

        // Some of the other machines are replaced by empty ones. The rest keep their old data, and may return.
        self.world.is_fragile = true;
        machines.iter().for_each(|at| self.stop(*at));
        let (replaced, lost) =
            machines.split_at(self.prng.below(machines.len() as u64 + 1) as usize);
        replaced.iter().for_each(|at| self.empty(*at));

        if self.one_in(3) {
            let early = if self.one_in(3) { lost } else { &[] };
            self.start_in_any_order(replaced, early)?;
            self.pause(STEP_US)?;
        }

        self.stop(survivor);
        let mut lost = lost.to_vec();
        // Sometimes the data is forced on another machine, but only if the flag is sure to take effect. A copy that ignored the flag would run beside its original with the same id.
        let host = &self.world.hosts[survivor];
        let is_plain = host.lied.is_none()
            && has_data(self.world, survivor)
            && !host.disk.paths().iter().any(|path| path.ends_with("forced"));
        if let Some(other) = replaced.first().filter(|_| is_plain && self.one_in(4)) {
            self.move_data(survivor, *other);
            lost.push(std::mem::replace(&mut survivor, *other));
        }

        if self.force_on(survivor)? && self.one_in(3) {
            self.world.hosts[survivor].is_forced = false;
            self.restart(survivor)?;
            self.force_on(survivor)?;
        }
        self.start_in_any_order(replaced, &lost)
    }

    /// Stops some machines, and tries `mokv recover` on each of the others until it succeeds. A majority may be left, in which case the command must not act.
    fn recover_by_command(&mut self) -> Result<(), Violation> {
        self.pause(STEP_US)?;
        self.world.is_fragile = true;
        let mut machines = self.machines();
        machines.sort_by_key(|at| self.world.save(*at).is_none());
        let count = 1 + self.prng.below(machines.len().div_ceil(2) as u64) as usize;
        let (survivors, gone) = machines.split_at(count);
        gone.iter().for_each(|at| self.stop(*at));

        let (replaced, lost) = gone.split_at(self.prng.below(gone.len() as u64 + 1) as usize);
        replaced.iter().for_each(|at| self.empty(*at));
        if self.one_in(3) {
            self.start_in_any_order(replaced, &[])?;
        }
        if self.one_in(3) {
            survivors.iter().try_for_each(|at| self.restart(*at))?;
        }

        for at in survivors {
            if self.recover_on(*at)? {
                break;
            }
        }

        for at in survivors.iter().chain(lost) {
            if self.world.hosts[*at].is_down() && self.one_in(2) {
                self.world.rejoin(*at);
            }
        }

        self.start_in_any_order(&[survivors, replaced].concat(), lost)
    }

    /// Runs `mokv recover` on a machine, and confirms any plan that it proposes. Returns whether a new cluster was created before the timeout.
    fn recover_on(&mut self, at: usize) -> Result<bool, Violation> {
        let newest = self.world.watch.newest_genesis();
        for _ in 0..RESULT_US / LOOK_US {
            match self.world.plan_recovery(at) {
                None => _ = self.wait(LOOK_US, |_| false)?,
                Some(Err(_)) => break,
                Some(Ok(plan)) => {
                    self.world.order_recovery(at, &plan);
                    self.wait(2 * RESULT_US, |world| world.hosts[at].outcome.is_some())?;
                    self.pause(STEP_US)?;
                    break;
                }
            }
        }
        Ok(self.world.watch.newest_genesis() != newest)
    }

    /// Corrupts the log of a member, and waits until the member has quarantined its files to heal.
    fn begin_healing(&mut self, at: usize) -> Result<(), Violation> {
        self.world.note_replaced();
        if !self.world.may_damage(at) {
            return Ok(());
        }
        let old = self.world.hosts[at].identity;
        self.world.corrupt(at, Lie::LostEnd);
        self.world.start(at);
        if self.wait(RESULT_US, |world| world.hosts[at].identity != old)? {
            self.world.watch.counts.add(Seen::ForceWhileHealing);
        }
        Ok(())
    }

    /// Copies a data directory to another machine, so that `force-new-cluster` can be run there.
    pub(super) fn move_data(&mut self, from: usize, to: usize) {
        let image = self.world.hosts[from].disk.copy();
        let restore = self.world.hosts[from].restore;
        self.world.hosts[from].identity.into_iter().for_each(|id| self.world.watch.copies(id));
        self.stop(to);
        self.world.wipe(to);
        self.world.hosts[to].disk.paste(&image);
        self.world.hosts[to].restore = restore;
        self.world.watch.counts.add(Seen::CopiedDirectory);
    }

    /// Restarts a server with `force-new-cluster`. Returns whether it created a new cluster before the timeout.
    pub(super) fn force_on(&mut self, at: usize) -> Result<bool, Violation> {
        let newest = self.world.watch.newest_genesis();
        self.world.hosts[at].is_forced = true;
        self.restart(at)?;
        Ok(self.world.watch.newest_genesis() != newest)
    }

    /// Restarts a server, and waits until it runs or its start has failed.
    fn restart(&mut self, at: usize) -> Result<(), Violation> {
        self.stop(at);
        self.world.hosts[at].refusal = None;
        self.start(at);
        let is_over =
            |world: &World| world.hosts[at].server().is_some() || world.hosts[at].refusal.is_some();
        self.wait(RESULT_US, is_over).map(drop)
    }

    /// Cuts a member off from a working cluster, and forces a new cluster on it by mistake. The original cluster remains the operator's target.
    fn force_by_mistake(&mut self) -> Result<(), Violation> {
        let at = self.machines()[0];
        let old = self.wanted;
        self.world.is_fragile = true;

        let others = (0..self.world.hosts.len()).filter(|other| *other != at);
        let paths = Vec::from_iter(others.flat_map(|other| [(at, other), (other, at)]));
        paths.iter().for_each(|path| self.world.network.block(*path));
        self.force_on(at)?;
        paths.iter().for_each(|path| self.world.network.unblock(*path));
        self.pause(STEP_US)?;

        self.end_faults()?;
        self.wanted = old;
        Ok(())
    }

    /// Copies all data directories while their servers run, and later puts the copies back, as kubeadm's rollback does.
    fn roll_back(&mut self) -> Result<(), Violation> {
        let copies = self.world.copy_all();
        self.pause(3 * STEP_US)?;
        self.world.is_fragile = true;
        self.nemesis.iter_mut().for_each(|nemesis| nemesis.end_all(self.world));
        (0..self.world.hosts.len()).for_each(|at| self.stop(at));
        self.world.roll_back(copies);
        let machines = self.machines();
        self.start_in_any_order(&machines, &[])
    }
}
