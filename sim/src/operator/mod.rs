//! A simulated operator who loses a cluster and recovers it, while the nemesis and the clients keep
//! running.
//!
//! ```text
//!   a healthy cluster ── a procedure, under all faults ── the faults end ── remedies ── one cluster serves
//!                        (`procedures`)                                     (`remedies`)
//! ```
//!
//! A procedure, such as a restore, may be left half done or have its steps in the wrong order.
//! Afterwards all machines run. The operator then applies only the remedies that the servers
//! report, and wipes the members of the clusters that were replaced. A run may end with a procedure
//! after which no operator helps (`unattended`).
//!
//! A cluster is identified by its *origin*: the number of the bootstrap, restore or forced recovery
//! that created it.

mod migration;
mod procedures;
mod remedies;
mod unattended;

use std::collections::BTreeMap;

use crate::nemesis::Nemesis;
use crate::plan::{OperatorProcedure, RunPlan};
use crate::violation::PropertyViolation;
use crate::world::{SimBackup, SimWorld};
use mokv::prng::Prng;

/// The interval at which the operator polls the state of the servers, in µs.
const POLL_US: u64 = 250_000;
/// The upper limit for the mean time between two faults during a procedure, in ms. A procedure
/// takes only some seconds, so rarer faults would mostly miss it.
const MAX_FAULT_INTERVAL_MS: u64 = 2_000;
/// The longest delay before a process starts after the operator has started it, in µs.
const MAX_START_DELAY_US: u64 = 2_000_000;

/// The state of the simulated operator during one procedure.
pub(crate) struct SimOperator<'a> {
    world: &'a mut SimWorld,
    prng: Prng,
    nemesis: Option<Nemesis>,
    /// Identifies the cluster that must serve in the end, by the number of the bootstrap, restore
    /// or forced recovery that created it.
    target_origin: usize,
    /// The number of the latest bootstrap, restore or forced recovery that the operator has
    /// observed.
    newest_origin: usize,
    /// A backup from before the procedure, which is restored if no machine has any data left.
    backup: Option<SimBackup>,
    /// For each serving process, by machine and process id, the time from which every starting
    /// server must be able to discover it.
    discoverable_at_us: BTreeMap<(usize, u32), u64>,
}

/// Runs the procedures of the plan, each on a healthy cluster.
pub(crate) fn run_procedures(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    for procedure in world.plan.procedures.clone() {
        world.log(|| format!("=== the operator begins: {procedure:?}"));
        let machine_count = world.hosts.len();
        world.hosts.iter_mut().for_each(|host| host.initial_cluster_size = machine_count);

        // All other procedures may make any machine an initial member of a new cluster, which a
        // non-voter cannot be.
        if !matches!(
            procedure,
            OperatorProcedure::Force
                | OperatorProcedure::Recover
                | OperatorProcedure::ForceByMistake
                | OperatorProcedure::RollBack
                | OperatorProcedure::Rehearsal
        ) {
            world.hosts.iter_mut().for_each(|host| host.is_non_voter = false);
        }

        let mut operator = SimOperator::new(world);
        // The unattended procedures are the last variants of the enum.
        if procedure >= OperatorProcedure::UnattendedFound {
            return operator.run_unattended(procedure);
        }

        operator.begin_faults();
        operator.run_procedure(procedure)?;
        operator.recover()?;
    }
    Ok(())
}

impl SimOperator<'_> {
    /// Creates an operator whose target is the cluster that the clients use, and saves a backup of
    /// that cluster from its leader.
    pub(crate) fn new(world: &mut SimWorld) -> SimOperator<'_> {
        let target_origin = world.invariants.active_origin();
        let newest_origin = world.invariants.newest_origin();
        let backup = world.leader().and_then(|leader| world.save_backup(leader));
        SimOperator {
            prng: Prng::new(world.prng.next_u64()),
            world,
            nemesis: None,
            target_origin,
            newest_origin,
            backup,
            discoverable_at_us: BTreeMap::new(),
        }
    }

    fn begin_faults(&mut self) {
        let plan = &self.world.plan;
        let fault_interval_ms = plan.fault_interval_ms.min(MAX_FAULT_INTERVAL_MS);
        let plan = RunPlan { seed: self.prng.next_u64(), fault_interval_ms, ..plan.clone() };
        self.nemesis = Some(Nemesis::new(&plan, self.world.now_us));
        self.world.resume_faults();
    }

    /// Runs the simulation for a random time of at most `max_us`.
    fn pause(&mut self, max_us: u64) -> Result<(), PropertyViolation> {
        let duration_us = self.prng.below(max_us);
        self.wait(duration_us, |_| false).map(drop)
    }

    /// Runs the simulation, and the nemesis if there is one, until `condition` returns true.
    /// Returns false if that takes longer than `limit_us`.
    fn wait(
        &mut self,
        limit_us: u64,
        condition: impl Fn(&SimWorld) -> bool,
    ) -> Result<bool, PropertyViolation> {
        let end_us = self.world.now_us + limit_us;
        while !condition(self.world) {
            if self.world.now_us >= end_us {
                return Ok(false);
            }
            let fault_us = self.nemesis.as_ref().map_or(u64::MAX, Nemesis::next_us);
            self.world.run_until(fault_us.min(end_us).min(self.world.now_us + POLL_US))?;
            self.follow_newest_cluster();
            self.nemesis.iter_mut().for_each(|nemesis| nemesis.act(self.world));
        }
        Ok(true)
    }

    /// Makes the newest cluster the operator's target, and switches the clients to it once it has
    /// committed an entry. From then on the nemesis may destroy data again, unless a restored
    /// machine has yet to join.
    fn follow_newest_cluster(&mut self) {
        let SimWorld { invariants, hosts, is_replacing_cluster: is_fragile, .. } = &mut *self.world;
        let latest = invariants.newest_origin();
        if latest != self.newest_origin {
            self.newest_origin = latest;
            self.target_origin = latest;
            *is_fragile = true;
        }

        let is_new = invariants.active_origin() != self.target_origin;
        if invariants.activate_cluster(self.target_origin) && is_new && !invariants.is_unattended {
            *is_fragile = hosts.iter().any(|host| host.has_pending_restore);
        }
    }

    /// Returns the ids of the machines that have not left the cluster, in a random order.
    fn shuffled_hosts(&mut self) -> Vec<usize> {
        let present = self.world.hosts.iter().filter(|host| !host.is_retired);
        let mut machines = Vec::from_iter(present.map(|host| host.id));
        self.prng.shuffle(&mut machines);
        machines
    }

    fn one_in(&mut self, odds: u64) -> bool {
        self.prng.below(odds) == 0
    }

    /// Kills a machine's process or cuts its power, and keeps it down until the operator starts it.
    fn stop(&mut self, host_id: usize) {
        self.world.kept_down.insert(host_id);
        if self.one_in(2) { self.world.kill(host_id) } else { self.world.lose_power(host_id) }
    }

    /// Starts a machine's process after a short random delay.
    fn start(&mut self, host_id: usize) {
        self.world.kept_down.remove(&host_id);
        self.world.hosts[host_id].is_retired = false;
        self.world.start_in(host_id, self.prng.below(MAX_START_DELAY_US));
    }

    /// Stops a machine and deletes its data, so that its next start is that of a new server.
    fn stop_and_wipe(&mut self, host_id: usize) {
        self.stop(host_id);
        if self.one_in(2) {
            self.world.delete_data(host_id, "member");
        }
        if !self.world.hosts[host_id].disk.paths().is_empty()
            || self.world.hosts[host_id].node_id.is_some()
        {
            self.world.wipe(host_id);
        }
        self.world.hosts[host_id].is_forced = false;
    }
}
