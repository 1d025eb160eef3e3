//! An operator who loses a cluster and recovers it, while the nemesis and the clients go on.
//!
//! ```text
//!   a healthy cluster ── a procedure, under all faults ── the faults end ── remedies ── one cluster serves
//!                        (`procedures`)                                     (`remedies`)
//! ```
//!
//! A procedure leaves things half done, or does them in the wrong order. Afterwards all machines run, and
//! the operator does only what the servers say, besides retiring the clusters that it has replaced.
//! A run may end with a procedure that gets no such help (`unattended`).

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

/// The interval at which the operator looks at the servers, in µs.
const LOOK_US: u64 = 250_000;
/// The longest mean time between two faults, in ms. A procedure takes some seconds.
const FAULT_INTERVAL_MS: u64 = 2_000;
/// The longest delay of a start, in µs.
const START_US: u64 = 2_000_000;

/// The operator, during one procedure.
pub(crate) struct Operator<'a> {
    world: &'a mut World,
    prng: Prng,
    nemesis: Option<Nemesis>,
    /// The genesis of the cluster that is to serve.
    wanted: usize,
    /// The newest genesis that the operator has noticed.
    newest: usize,
    /// The backup for the case that no data is left.
    backup: Option<Backup>,
    /// The time from which each serving process must be known to all, by machine and process.
    known_us: BTreeMap<(usize, u32), u64>,
}

/// Runs the procedures of the plan, each on a healthy cluster.
pub(crate) fn act(world: &mut World) -> Result<(), Violation> {
    for procedure in world.plan.procedures.clone() {
        world.say(|| format!("=== the operator begins: {procedure:?}"));
        let machines = world.hosts.len();
        world.hosts.iter_mut().for_each(|host| host.listed = machines);
        // These give any machine a part in the ballots of a new cluster.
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
    /// Creates an operator who wants the cluster that the clients use, and has a backup of it.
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

    /// Lets at most this time pass.
    fn pause(&mut self, most_us: u64) -> Result<(), Violation> {
        let duration_us = self.prng.below(most_us);
        self.wait(duration_us, |_| false).map(drop)
    }

    /// Waits until a condition holds. Returns false after `limit_us`.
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

    /// Turns to a new cluster once it commits. It may then lose disks too, unless a restored copy is left.
    fn look(&mut self) {
        let World { watch, hosts, is_fragile, .. } = &mut *self.world;
        if std::mem::replace(&mut self.newest, watch.newest_genesis()) != self.newest {
            self.wanted = self.newest;
            *is_fragile = true;
        }
        let is_new = watch.followed_genesis() != self.wanted;
        if watch.follow(self.wanted) && is_new && !watch.is_unattended {
            *is_fragile = hosts.iter().any(|host| host.owes_restore);
        }
    }

    /// Returns the machines that have not left, in a random order.
    fn machines(&mut self) -> Vec<usize> {
        let present = self.world.hosts.iter().filter(|host| !host.is_retired);
        let mut machines = Vec::from_iter(present.map(|host| host.number));
        self.prng.shuffle(&mut machines);
        machines
    }

    fn one_in(&mut self, odds: u64) -> bool {
        self.prng.below(odds) == 0
    }

    /// Kills a process or cuts its power, and keeps it down.
    fn stop(&mut self, at: usize) {
        self.world.kept_down.insert(at);
        if self.one_in(2) { self.world.kill(at) } else { self.world.lose_power(at) }
    }

    /// Starts a process soon.
    fn start(&mut self, at: usize) {
        self.world.kept_down.remove(&at);
        self.world.hosts[at].is_retired = false;
        self.world.start_in(at, self.prng.below(START_US));
    }

    /// Replaces the server of a machine by an empty one, which is down.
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
