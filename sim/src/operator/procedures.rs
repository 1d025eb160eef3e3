//! The recovery procedures of the manual and of etcd's tools, as the simulated operator runs them,
//! including typical operator errors.

use super::{POLL_US, SimOperator};
use crate::disk::DiskCorruptionKind;
use crate::invariants::CoveragePoint;
use crate::plan::{BootstrapMode, OperatorProcedure};
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::{SimRestore, SimWorld};

/// The longest pause between two steps of a procedure, in µs.
const MAX_STEP_PAUSE_US: u64 = 3_000_000;
/// The longest wait for the result of a step, in µs. After that the operator continues without the
/// result.
const RESULT_TIMEOUT_US: u64 = 10_000_000;
/// The most attempts of a restore. Each attempt may fail because of a crash or a full disk.
const RESTORE_TRIES: u32 = 100;

impl SimOperator<'_> {
    pub(super) fn run_procedure(
        &mut self,
        procedure: OperatorProcedure,
    ) -> Result<(), PropertyViolation> {
        match procedure {
            OperatorProcedure::Found => self.bootstrap_anew(),
            OperatorProcedure::Restore => self.restore()?,
            OperatorProcedure::Force => self.force()?,
            OperatorProcedure::Recover => self.recover_by_command()?,
            OperatorProcedure::ForceByMistake => return self.force_by_mistake(),
            OperatorProcedure::RollBack => self.roll_back()?,
            _ => unreachable!("{procedure:?} is unattended"),
        }
        self.pause(2 * MAX_STEP_PAUSE_US)
    }

    /// Wipes all machines, and starts them with their initial settings so that they bootstrap a new
    /// cluster.
    fn bootstrap_anew(&mut self) {
        self.world.is_replacing_cluster = true;
        self.world.invariants.expect_bootstrap();
        for host_id in 0..self.world.hosts.len() {
            self.stop(host_id);
            self.world.wipe(host_id);
            self.world.hosts[host_id].may_bootstrap = self.world.plan.may_bootstrap(host_id);
            self.start(host_id);
        }
    }

    /// Saves a backup, and later restores it on one, some or all machines. Some machines are
    /// powered off during the restore, and return with their old data.
    fn restore(&mut self) -> Result<(), PropertyViolation> {
        self.pause(MAX_STEP_PAUSE_US)?;
        let saved =
            self.shuffled_hosts().into_iter().find_map(|host_id| self.world.save_backup(host_id));
        let Some(backup) = saved.or(self.backup.clone()) else { return Ok(()) };
        self.pause(MAX_STEP_PAUSE_US)?;

        self.world.is_replacing_cluster = true;
        let machines = self.shuffled_hosts();
        machines.iter().for_each(|host_id| self.stop(*host_id));
        let (present, lost) =
            machines.split_at(1 + self.prng.below(machines.len() as u64) as usize);
        let (present, lost) =
            if self.one_in(2) { (&machines[..], &[][..]) } else { (present, lost) };

        let is_etcdutl = self.one_in(2) || self.world.plan.is_managed() && self.one_in(2);
        let listed = [&present[..1], present, &machines, &machines][self.prng.below(4) as usize];
        let listed = if is_etcdutl { listed } else { &[] };

        // Several machines get the backup only if the servers are given the number of members.
        // Without it, restored servers agree on one cluster only while they can reach each other.
        let max_copies = match self.world.plan.bootstrap_mode {
            _ if is_etcdutl => listed.len().min(present.len()),
            BootstrapMode::Together => present.len(),
            BootstrapMode::One | BootstrapMode::Majority => 1,
        };
        let copies = if self.one_in(2) {
            max_copies
        } else {
            1 + self.prng.below(max_copies as u64) as usize
        };

        let restore = self.world.prepare_restore(backup, listed);
        present[copies..].iter().for_each(|host_id| self.stop_and_wipe(*host_id));
        for host_id in &present[..copies] {
            let restore = if self.one_in(3) { restore.without_history() } else { restore.clone() };
            if is_etcdutl {
                self.restore_with_etcdutl(*host_id, &restore)?
            } else {
                self.restore_with_mokv(*host_id, &restore)?
            }
        }

        self.start_in_any_order(present, lost)
    }

    /// Replaces a machine's data by the files that `etcdutl snapshot restore` writes. Sometimes the
    /// old server runs once more before that.
    fn restore_with_etcdutl(
        &mut self,
        host_id: usize,
        restore: &SimRestore,
    ) -> Result<(), PropertyViolation> {
        if self.one_in(8) {
            self.world.kept_down.remove(&host_id);
            self.world.start(host_id);
            self.pause(MAX_STEP_PAUSE_US / 4)?;
            self.stop(host_id);
        } else if self.one_in(3) {
            self.stop_and_wipe(host_id);
        }
        self.world.hosts[host_id].is_forced = false;
        self.world.restore_as_etcdutl(host_id, restore);
        Ok(())
    }

    /// Runs `mokv snapshot restore` in an empty directory, until it succeeds.
    pub(super) fn restore_with_mokv(
        &mut self,
        host_id: usize,
        restore: &SimRestore,
    ) -> Result<(), PropertyViolation> {
        self.stop_and_wipe(host_id);
        for _ in 0..RESTORE_TRIES {
            if self.world.restore(host_id, restore) {
                return Ok(());
            }

            self.pause(MAX_STEP_PAUSE_US / 4)?;
            // A failed restore can simply be repeated, unless it has already written the identity
            // file.
            if self.world.hosts[host_id].disk.paths().iter().any(|path| path.ends_with("identity"))
            {
                self.stop_and_wipe(host_id);
            }
        }

        let detail = format!("no restore succeeds on n{}", host_id + 1);
        Err(PropertyViolation { property: CheckedProperty::Restore, detail })
    }

    /// Starts the `new` machines. The `old` machines, which still have their old data, start before
    /// them, among them, or only after the faults have ended.
    fn start_in_any_order(
        &mut self,
        new: &[usize],
        old: &[usize],
    ) -> Result<(), PropertyViolation> {
        let mut order = [new, old].concat();
        match self.prng.below(3) {
            0 => order.reverse(),
            1 => self.prng.shuffle(&mut order),
            _ => order.truncate(new.len()),
        }
        for host_id in order {
            self.start(host_id);
            if old.contains(&host_id) {
                self.world.invariants.counts.add(CoveragePoint::ReturnedMachine);
            }
            self.pause(MAX_STEP_PAUSE_US / 3)?;
        }
        Ok(())
    }

    /// Simulates the loss of all machines but one, and starts the survivor with
    /// `force-new-cluster`. Sometimes the survivor is forced twice.
    fn force(&mut self) -> Result<(), PropertyViolation> {
        self.pause(MAX_STEP_PAUSE_US)?;
        let mut machines = self.shuffled_hosts();
        let has_data = |world: &SimWorld, host_id: usize| world.save_backup(host_id).is_some();
        let Some(position) = machines.iter().position(|host_id| has_data(self.world, *host_id))
        else {
            return Ok(());
        };

        let mut survivor = machines.swap_remove(position);
        if self.one_in(4) {
            self.begin_healing(survivor)?;
        }

        // Some of the other machines are replaced by empty ones. The rest keep their old data, and
        // may return.
        self.world.is_replacing_cluster = true;
        machines.iter().for_each(|host_id| self.stop(*host_id));
        let (replaced, lost) =
            machines.split_at(self.prng.below(machines.len() as u64 + 1) as usize);
        replaced.iter().for_each(|host_id| self.stop_and_wipe(*host_id));

        if self.one_in(3) {
            let early = if self.one_in(3) { lost } else { &[] };
            self.start_in_any_order(replaced, early)?;
            self.pause(MAX_STEP_PAUSE_US)?;
        }

        self.stop(survivor);
        let mut lost = lost.to_vec();
        // Sometimes the data is forced on another machine, but only if the flag is sure to take
        // effect. A copy that ignored the flag would run beside its original with the same id.
        let host = &self.world.hosts[survivor];
        let is_copyable = host.expected_recovery.is_none()
            && has_data(self.world, survivor)
            && !host.disk.paths().iter().any(|path| path.ends_with("forced"));
        if let Some(other) = replaced.first().filter(|_| is_copyable && self.one_in(4)) {
            self.copy_data_dir(survivor, *other);
            lost.push(std::mem::replace(&mut survivor, *other));
        }

        if self.force_on(survivor)? && self.one_in(3) {
            self.world.hosts[survivor].is_forced = false;
            self.restart(survivor)?;
            self.force_on(survivor)?;
        }
        self.start_in_any_order(replaced, &lost)
    }

    /// Stops some machines, and tries `mokv recover` on each of the others until it succeeds. A
    /// majority may be left, in which case the command must not act.
    fn recover_by_command(&mut self) -> Result<(), PropertyViolation> {
        self.pause(MAX_STEP_PAUSE_US)?;
        self.world.is_replacing_cluster = true;
        let mut machines = self.shuffled_hosts();
        machines.sort_by_key(|host_id| self.world.save_backup(*host_id).is_none());
        let count = 1 + self.prng.below(machines.len().div_ceil(2) as u64) as usize;
        let (survivors, gone) = machines.split_at(count);
        gone.iter().for_each(|host_id| self.stop(*host_id));

        let (replaced, lost) = gone.split_at(self.prng.below(gone.len() as u64 + 1) as usize);
        replaced.iter().for_each(|host_id| self.stop_and_wipe(*host_id));
        if self.one_in(3) {
            self.start_in_any_order(replaced, &[])?;
        }
        if self.one_in(3) {
            survivors.iter().try_for_each(|host_id| self.restart(*host_id))?;
        }

        for host_id in survivors {
            if self.recover_on(*host_id)? {
                break;
            }
        }

        for host_id in survivors.iter().chain(lost) {
            if self.world.hosts[*host_id].is_down() && self.one_in(2) {
                self.world.rejoin(*host_id);
            }
        }

        self.start_in_any_order(&[survivors, replaced].concat(), lost)
    }

    /// Runs `mokv recover` on a machine, and confirms any plan that it proposes. Returns whether a
    /// new cluster was created before the timeout.
    fn recover_on(&mut self, host_id: usize) -> Result<bool, PropertyViolation> {
        let newest = self.world.invariants.newest_origin();
        for _ in 0..RESULT_TIMEOUT_US / POLL_US {
            match self.world.plan_recovery(host_id) {
                None => _ = self.wait(POLL_US, |_| false)?,
                Some(Err(_)) => break,
                Some(Ok(plan)) => {
                    self.world.order_recovery(host_id, &plan);
                    self.wait(2 * RESULT_TIMEOUT_US, |world| {
                        world.hosts[host_id].recovery_outcome.is_some()
                    })?;
                    self.pause(MAX_STEP_PAUSE_US)?;
                    break;
                }
            }
        }
        Ok(self.world.invariants.newest_origin() != newest)
    }

    /// Corrupts the log of a member, and waits until the member has quarantined its files to heal.
    fn begin_healing(&mut self, host_id: usize) -> Result<(), PropertyViolation> {
        self.world.refresh_atlas();
        if !self.world.may_lose_data(host_id) {
            return Ok(());
        }
        let old = self.world.hosts[host_id].node_id;
        self.world.corrupt(host_id, DiskCorruptionKind::LostEnd);
        self.world.start(host_id);
        if self.wait(RESULT_TIMEOUT_US, |world| world.hosts[host_id].node_id != old)? {
            self.world.invariants.counts.add(CoveragePoint::ForceWhileHealing);
        }
        Ok(())
    }

    /// Copies a data directory to another machine, so that `force-new-cluster` can be run there.
    pub(super) fn copy_data_dir(&mut self, from: usize, to: usize) {
        let image = self.world.hosts[from].disk.to_image();
        let restore = self.world.hosts[from].restore_origin;
        self.world.hosts[from]
            .node_id
            .into_iter()
            .for_each(|id| self.world.invariants.on_directory_copied(id));
        self.stop(to);
        self.world.wipe(to);
        self.world.hosts[to].disk.write_image(&image);
        self.world.hosts[to].restore_origin = restore;
        self.world.invariants.counts.add(CoveragePoint::CopiedDirectory);
    }

    /// Restarts a server with `force-new-cluster`. Returns whether it created a new cluster before
    /// the timeout.
    pub(super) fn force_on(&mut self, host_id: usize) -> Result<bool, PropertyViolation> {
        let newest = self.world.invariants.newest_origin();
        self.world.hosts[host_id].is_forced = true;
        self.restart(host_id)?;
        Ok(self.world.invariants.newest_origin() != newest)
    }

    /// Restarts a server, and waits until it runs or its start has failed.
    fn restart(&mut self, host_id: usize) -> Result<(), PropertyViolation> {
        self.stop(host_id);
        self.world.hosts[host_id].start_error = None;
        self.start(host_id);
        let has_finished_start = |world: &SimWorld| {
            world.hosts[host_id].server().is_some() || world.hosts[host_id].start_error.is_some()
        };
        self.wait(RESULT_TIMEOUT_US, has_finished_start).map(drop)
    }

    /// Cuts a member off from a working cluster, and forces a new cluster on it by mistake. The
    /// original cluster remains the operator's target.
    fn force_by_mistake(&mut self) -> Result<(), PropertyViolation> {
        let host_id = self.shuffled_hosts()[0];
        let old = self.target_origin;
        self.world.is_replacing_cluster = true;

        let others = (0..self.world.hosts.len()).filter(|other| *other != host_id);
        let paths = Vec::from_iter(others.flat_map(|other| [(host_id, other), (other, host_id)]));
        paths.iter().for_each(|path| self.world.network.block(*path));
        self.force_on(host_id)?;
        paths.iter().for_each(|path| self.world.network.unblock(*path));
        self.pause(MAX_STEP_PAUSE_US)?;

        self.end_faults()?;
        self.target_origin = old;
        Ok(())
    }

    /// Copies all data directories while their servers run, and later puts the copies back, as
    /// kubeadm's rollback does.
    fn roll_back(&mut self) -> Result<(), PropertyViolation> {
        let copies = self.world.copy_all();
        self.pause(3 * MAX_STEP_PAUSE_US)?;
        self.world.is_replacing_cluster = true;
        self.nemesis.iter_mut().for_each(|nemesis| nemesis.end_all(self.world));
        (0..self.world.hosts.len()).for_each(|host_id| self.stop(host_id));
        self.world.roll_back(copies);
        let machines = self.shuffled_hosts();
        self.start_in_any_order(&machines, &[])
    }
}
