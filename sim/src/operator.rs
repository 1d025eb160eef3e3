//! A simulated operator who loses a cluster and recovers it, while the nemesis and the clients keep running.
//!
//! ```text
//!   a healthy cluster ── a procedure, under all faults ── the faults end ── remedies ── one cluster serves
//!                        (`procedures`)                                     (`remedies`)
//! ```
//!
//! A procedure, such as a restore, may be left half done or have its steps in the wrong order. Afterwards all machines run. The operator then applies only the remedies that the servers report, and wipes the members of the clusters that were replaced. A run may end with a procedure after which no operator helps (`unattended`).
//!
//! A cluster is identified by its *origin*: the number of the bootstrap, restore or forced recovery that created it.

mod migration;
mod procedures;
mod remedies;
mod unattended;

use std::collections::BTreeMap;

use crate::nemesis::Nemesis;
use crate::plan::{Plan, Procedure};
use crate::violation::Violation;
use crate::world::{Backup, World};
use mokv::prng::Prng;

/// The interval at which the operator polls the state of the servers, in µs.
const LOOK_US: u64 = 250_000;
/// The upper limit for the mean time between two faults during a procedure, in ms. A procedure takes only some seconds, so rarer faults would mostly miss it.
const FAULT_INTERVAL_MS: u64 = 2_000;
/// The longest delay before a process starts after the operator has started it, in µs.
const START_US: u64 = 2_000_000;

/// The state of the simulated operator during one procedure.
pub(crate) struct Operator<'a> {
    world: &'a mut World,
    prng: Prng,
    nemesis: Option<Nemesis>,
    /// Identifies the cluster that must serve in the end, by the number of the bootstrap, restore or forced recovery that created it.
    wanted: usize,
    /// The number of the latest bootstrap, restore or forced recovery that the operator has observed.
    newest: usize,
    /// A backup from before the procedure, which is restored if no machine has any data left.
    backup: Option<Backup>,
    /// For each serving process, by machine and process id, the time from which every starting server must be able to discover it.
    known_us: BTreeMap<(usize, u32), u64>,
}

/// Runs the procedures of the plan, each on a healthy cluster.
pub(crate) fn act(world: &mut World) -> Result<(), Violation> {
    for procedure in world.plan.procedures.clone() {
        world.say(|| format!("=== the operator begins: {procedure:?}"));
        let machines = world.hosts.len();
        world.hosts.iter_mut().for_each(|host| host.listed = machines);

        // All other procedures may make any machine an initial member of a new cluster, which a non-voter cannot be.
        if !matches!(
            procedure,
            Procedure::Force
                | Procedure::Recover
                | Procedure::ForceByMistake
                | Procedure::RollBack
                | Procedure::Rehearsal
        ) {
            world.hosts.iter_mut().for_each(|host| host.is_non_voter = false);
        }

        let mut operator = Operator::new(world);
        // The unattended procedures are the last variants of the enum.
        if procedure >= Procedure::UnattendedFound {
            return operator.leave_unattended(procedure);
        }

        operator.begin_faults();
        operator.carry_out(procedure)?;
        operator.recover()?;
    }
    Ok(())
}

impl Operator<'_> {
    /// Creates an operator whose target is the cluster that the clients use, and saves a backup of that cluster from its leader.
    pub(crate) fn new(world: &mut World) -> Operator<'_> {
        let wanted = world.watch.followed_genesis();
        let newest = world.watch.newest_genesis();
        let backup = world.leader().and_then(|leader| world.save(leader));
        Operator {
            prng: Prng::new(world.prng.next_u64()),
            world,
            nemesis: None,
            wanted,
            newest,
            backup,
            known_us: BTreeMap::new(),
        }
    }

    fn begin_faults(&mut self) {
        let plan = &self.world.plan;
        let fault_interval_ms = plan.fault_interval_ms.min(FAULT_INTERVAL_MS);
        let plan = Plan { seed: self.prng.next_u64(), fault_interval_ms, ..plan.clone() };
        self.nemesis = Some(Nemesis::new(&plan, self.world.now_us));
        self.world.resume_faults();
    }

    /// Runs the simulation for a random time of at most `most_us`.
    fn pause(&mut self, most_us: u64) -> Result<(), Violation> {
        let duration_us = self.prng.below(most_us);
        self.wait(duration_us, |_| false).map(drop)
    }

    /// Runs the simulation, and the nemesis if there is one, until `holds` returns true. Returns false if that takes longer than `limit_us`.
    fn wait(&mut self, limit_us: u64, holds: impl Fn(&World) -> bool) -> Result<bool, Violation> {
        let end_us = self.world.now_us + limit_us;
        while !holds(self.world) {
            if self.world.now_us >= end_us {
                return Ok(false);
            }
            let fault_us = self.nemesis.as_ref().map_or(u64::MAX, Nemesis::next_us);
            self.world.run_until(fault_us.min(end_us).min(self.world.now_us + LOOK_US))?;
            self.look();
            self.nemesis.iter_mut().for_each(|nemesis| nemesis.act(self.world));
        }
        Ok(true)
    }

    /// Makes the newest cluster the operator's target, and switches the clients to it once it has committed an entry. From then on the nemesis may destroy data again, unless a restored machine has yet to join.
    fn look(&mut self) {
        let World { watch, hosts, is_fragile, .. } = &mut *self.world;
        let latest = watch.newest_genesis();
        if latest != self.newest {
            self.newest = latest;
            self.wanted = latest;
            *is_fragile = true;
        }

        let is_new = watch.followed_genesis() != self.wanted;
        if watch.follow(self.wanted) && is_new && !watch.is_unattended {
            *is_fragile = hosts.iter().any(|host| host.owes_restore);
        }
    }

    /// Returns the ids of the machines that have not left the cluster, in a random order.
    fn machines(&mut self) -> Vec<usize> {
        let present = self.world.hosts.iter().filter(|host| !host.is_retired);
        let mut machines = Vec::from_iter(present.map(|host| host.number));
        self.prng.shuffle(&mut machines);
        machines
    }

    fn one_in(&mut self, odds: u64) -> bool {
        self.prng.below(odds) == 0
    }

    /// Kills a machine's process or cuts its power, and keeps it down until the operator starts it.
    fn stop(&mut self, at: usize) {
        self.world.kept_down.insert(at);
        if self.one_in(2) { self.world.kill(at) } else { self.world.lose_power(at) }
    }

    /// Starts a machine's process after a short random delay.
    fn start(&mut self, at: usize) {
        self.world.kept_down.remove(&at);
        self.world.hosts[at].is_retired = false;
        self.world.start_in(at, self.prng.below(START_US));
    }

    /// Stops a machine and deletes its data, so that its next start is that of a new server.
    fn empty(&mut self, at: usize) {
        self.stop(at);
        if self.one_in(2) {
            self.world.empty(at, "member");
        }
        if !self.world.hosts[at].disk.paths().is_empty() || self.world.hosts[at].identity.is_some()
        {
            self.world.wipe(at);
        }
        self.world.hosts[at].is_forced = false;
    }
}
