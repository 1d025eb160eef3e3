//! Recovery procedures that the simulated operator begins and then leaves alone. Only a process supervisor acts afterwards: it restarts each process that has exited, with unchanged flags.
//!
//! Each machine gets one step. The steps come in any order, seconds or minutes apart, and machines reboot between them. In some runs the last steps are never executed.
//!
//! | check | property |
//! |---|---|
//! | a `force-new-cluster` flag that was rejected never forces a cluster later (`world/start.rs`) | `Property::Verdict` |
//! | no server forgets a cluster whose data a machine still has (`world/start.rs`) | `Property::OneCluster` |
//! | a member is fenced only by a cluster that was forced from the member's cluster (`invariants/copies.rs`) | `Property::Succession` |
//! | without faults, no cluster is bootstrapped or forced beside a cluster that serves | `Property::OneCluster` |
//! | once all machines reach each other, one restore gives at most one cluster, and clusters that serve side by side report each other | `Property::OneCluster` |
//! | a copy of a data directory has no link to an original member (`world/copies.rs`) | `Property::Membership` |
//! | after all steps, a cluster serves, and every server without data of another cluster is in it | `Property::Completion` |
//!
//! The last check exempts an empty server that cannot identify the cluster: two clusters respond to it, or half of the voters have changed their address since it read its `--initial-cluster`. The manual leaves both cases to the operator.

use std::collections::BTreeMap;

use super::{LOOK_US, Operator};
use crate::host::Host;
use crate::invariants::Seen;
use crate::plan::Procedure;
use crate::violation::{Property, Violation};
use crate::world::{Restore, World};
use mokv::types::{ClusterId, Configuration, NodeId, Seat};

/// The upper limits for the pause between two steps, in µs. Each pause picks one element at random.
const GAPS_US: [u64; 8] =
    [100_000, 1_000_000, 1_000_000, 4_000_000, 4_000_000, 12_000_000, 12_000_000, 120_000_000];
/// The longest downtime in a reboot, in µs.
const REBOOT_US: u64 = 15_000_000;
/// The time after which every starting server must be able to discover a serving cluster, in µs.
const NOTICE_US: u64 = 8_000_000;
/// The time within which every start-up has decided whether to run or to fail, in µs.
const VERDICT_US: u64 = 12_000_000;
/// The time within which the servers must settle once the faults have ended, in µs.
const SETTLE_US: u64 = 60_000_000;

/// What an unattended procedure does on one machine. Each step stops the machine first, and starts it afterwards.
#[derive(Clone, Debug)]
enum Step {
    /// Restarts the machine with its data unchanged.
    Return,
    Wipe,
    Force,
    /// Copies the data directory of this other machine, and starts the copy with `force-new-cluster`.
    ForceCopy(usize),
    /// Restores a backup: with `etcdutl` if the flag is true, and otherwise with `mokv snapshot restore`.
    Restore(Restore, bool),
}

impl Operator<'_> {
    pub(super) fn leave_unattended(&mut self, procedure: Procedure) -> Result<(), Violation> {
        self.recover()?;
        self.world.is_fragile = true;
        self.world.watch.is_unattended = true;

        // Sometimes no machine may bootstrap, as with etcd's `--initial-cluster-state existing`.
        let is_existing = procedure != Procedure::UnattendedFound && self.one_in(3);
        for host in &mut self.world.hosts {
            host.may_bootstrap = self.world.plan.is_founder(host.number) && !is_existing;
        }

        let mut steps = match procedure {
            Procedure::Rehearsal => return self.rehearse(),
            Procedure::Migration => return self.migrate(),
            Procedure::UnattendedForce => self.plan_force()?,
            Procedure::UnattendedRestore => self.plan_restore(),
            _ => self.lose_majority().into_iter().map(|at| (at, Step::Wipe)).collect(),
        };

        self.prng.shuffle(&mut steps);
        let is_completed = !self.one_in(4);
        if !is_completed {
            steps.truncate(1 + self.prng.below(steps.len() as u64) as usize);
        }

        if self.one_in(2) {
            self.begin_faults();
        } else {
            self.world.workload.resume(self.world.plan.clients, self.world.now_us);
        }

        for (at, step) in steps {
            self.take(at, step)?;
            self.idle()?;
            if self.one_in(3) {
                self.reboot_some()?;
            }
        }

        self.end_faults()?;
        self.judge(is_completed)
    }

    /// Stops so many machines that the others cannot elect a leader. Returns all machines, stopped or not.
    fn lose_majority(&mut self) -> Vec<usize> {
        let machines = self.machines();
        let in_play = self.world.watch.configurations_in_play();
        let sizes = in_play.iter().map(|it| it.voters.len().div_ceil(2));
        let survivors = self.prng.below(sizes.min().unwrap_or(1) as u64) as usize;
        machines[survivors..].iter().for_each(|at| self.stop(*at));
        machines
    }

    /// Plans the steps that set `force-new-cluster` on one, some or all members. The cluster may be down or still working.
    fn plan_force(&mut self) -> Result<Vec<(usize, Step)>, Violation> {
        let machines = self.machines();
        let some = 1 + self.prng.below(machines.len() as u64) as usize;
        let count = [1, 1, some, machines.len()][self.prng.below(4) as usize];
        let (forced, others) = machines.split_at(count);

        for at in forced {
            // Deletes the marker of an earlier forced recovery, because the flag has no effect while that marker exists.
            self.stop(*at);
            let disk = &mut self.world.hosts[*at].disk;
            disk.paths().iter().filter(|it| it.ends_with("forced")).for_each(|it| disk.delete(it));
            self.start(*at);
        }
        self.wait(SETTLE_US, |world| world.hosts.iter().all(|host| served(host).is_some()))?;

        let mut steps = Vec::from_iter(forced.iter().map(|at| (*at, Step::Force)));
        if self.one_in(3) {
            return Ok(steps);
        }

        machines.iter().for_each(|at| self.stop(*at));
        let returns = self.one_in(2);
        for at in others {
            steps.push((*at, if returns && self.one_in(2) { Step::Return } else { Step::Wipe }));
        }

        if count == 1 && self.one_in(4) {
            steps[0].1 = Step::Return;
            steps[1].1 = Step::ForceCopy(forced[0]);
        }
        Ok(steps)
    }

    /// Plans the steps that restore a backup on one, some or all machines, and wipe the others.
    fn plan_restore(&mut self) -> Vec<(usize, Step)> {
        let backup = self.machines().into_iter().find_map(|at| self.world.save(at));
        let machines = self.lose_majority();
        let is_etcdutl = self.one_in(2);
        let listed = if is_etcdutl { &machines[..] } else { &[] };
        let restore = self.world.order_restore(backup.expect("the cluster serves"), listed);
        let some = 1 + self.prng.below(machines.len() as u64) as usize;
        let copies = if self.one_in(2) { machines.len() } else { some };
        let step = |(place, at)| match place < copies {
            true => (at, Step::Restore(restore.clone(), is_etcdutl)),
            false => (at, Step::Wipe),
        };
        self.machines().into_iter().enumerate().map(step).collect()
    }

    fn take(&mut self, at: usize, step: Step) -> Result<(), Violation> {
        self.stop(at);
        match step {
            Step::Return => {}
            Step::Wipe => self.empty(at),
            Step::Force => self.world.hosts[at].is_forced = true,
            Step::ForceCopy(from) => {
                self.move_data(from, at);
                self.world.hosts[at].is_forced = true;
            }
            Step::Restore(restore, true) => self.world.restore_as_etcdutl(at, &restore),
            Step::Restore(restore, false) => self.use_mokv(at, &restore)?,
        }
        self.start(at);
        Ok(())
    }

    /// Cuts the power of some or all running machines, which return one by one.
    pub(super) fn reboot_some(&mut self) -> Result<(), Violation> {
        let mut machines = self.machines();
        let are_all = self.one_in(3);
        machines.retain(|at| !self.world.kept_down.contains(at) && (are_all || self.one_in(2)));
        for at in machines {
            self.world.lose_power(at);
            self.world.start_in(at, self.prng.below(REBOOT_US));
        }
        self.idle()
    }

    /// Runs the simulation for a random gap between two steps. Without faults, reports a violation if a new cluster is created beside a serving one that it could have discovered.
    pub(super) fn idle(&mut self) -> Result<(), Violation> {
        let most_us = GAPS_US[self.prng.below(GAPS_US.len() as u64) as usize];
        let end_us = self.world.now_us + self.prng.below(most_us);
        while self.world.now_us < end_us {
            let newest = self.newest;
            self.wait(LOOK_US, |_| false)?;

            let world = &*self.world;
            let known_us = |host: &Host| self.known_us.get(&(host.number, host.life)).copied();
            let serving = world.hosts.iter().filter(|host| served(host).is_some());
            let since = |it| known_us(it).unwrap_or(world.deadline_us(NOTICE_US));
            self.known_us = serving.map(|host| ((host.number, host.life), since(host))).collect();

            let is_known = self.known_us.values().any(|at_us| *at_us <= world.now_us);
            if self.newest != newest && is_known && self.nemesis.is_none() {
                let detail = "a cluster begins beside one that serves".to_owned();
                return Err(Violation { property: Property::OneCluster, detail });
            }
        }
        Ok(())
    }

    /// Waits until the servers have settled, and checks the result of the procedure. `is_completed` is true if all of its steps were executed.
    pub(super) fn judge(&mut self, is_completed: bool) -> Result<(), Violation> {
        self.wait(VERDICT_US, |_| false)?;
        let end_us = self.world.deadline_us(SETTLE_US);
        while let Some(violation) = self.unsettled(is_completed)? {
            if self.world.now_us >= end_us {
                return Err(violation);
            }
            self.wait(2 * LOOK_US, |_| false)?;
        }
        self.world.watch.counts.add(Seen::Unattended);
        Ok(())
    }

    /// Waits until every machine serves the target cluster, whatever data it had before.
    pub(super) fn await_all(&mut self) -> Result<(), Violation> {
        let machines = self.machines();
        let end_us = self.world.deadline_us(SETTLE_US);
        while let Some(detail) = self.unserved(&machines)? {
            if self.world.now_us >= end_us {
                return Err(Violation { property: Property::Completion, detail });
            }
            self.wait(2 * LOOK_US, |_| false)?;
        }
        Ok(())
    }

    /// Returns the violation to report if the servers stay in their current state, or `None` if they have settled correctly.
    fn unsettled(&mut self, is_completed: bool) -> Result<Option<Violation>, Violation> {
        let World { hosts, watch, now_us, .. } = &mut *self.world;
        let clusters = BTreeMap::from_iter(hosts.iter().filter_map(served));
        let restored = clusters.values().filter(|id| watch.is_of_last_restore(**id)).count();

        let reports = |host: &Host| {
            let now_ms = host.clock.steady_ms(*now_us);
            host.server().is_some_and(|it| it.service.replica().neighbours(now_ms).count() > 0)
        };
        let is_reported = hosts.iter().filter(|host| served(host).is_some()).all(reports);

        if restored > 1 || clusters.len() > 1 && !is_reported {
            let detail = format!("{:?} serve, of one restore or without a report", clusters.keys());
            return Ok(Some(Violation { property: Property::OneCluster, detail }));
        } else if !is_completed || clusters.len() > 1 {
            return Ok(None);
        }

        let blocked = |detail| Some(Violation { property: Property::Completion, detail });
        let Some((&cluster, &id)) = clusters.first_key_value() else {
            return Ok(blocked("no cluster serves".to_owned()));
        };
        self.wanted = watch.genesis_for(id);
        watch.follow(self.wanted);

        let has_other = |host: &Host| host.holding().is_some_and(|it| it.cluster != cluster);
        // If a server of another cluster runs, an empty server gets responses from both and cannot choose, so it need not serve.
        let is_ambiguous = hosts.iter().any(|host| has_other(host) && host.server().is_some());
        let member = hosts.iter().find(|host| served(host).is_some()).and_then(Host::server);
        let configuration = member.expect("it serves").service.replica().raft().configuration();
        let is_due = |host: &&Host| match host.holding() {
            Some(held) => held.cluster == cluster && host.refusal.is_none(),
            None => !is_ambiguous && !has_outdated_list(host, configuration, hosts),
        };

        let due = Vec::from_iter(hosts.iter().filter(is_due).map(|host| host.number));
        Ok(self.unserved(&due)?.and_then(blocked))
    }

    /// Rehearses a recovery: runs copies of some or all data directories on new machines, beside their originals. Originals and copies restart meanwhile.
    fn rehearse(&mut self) -> Result<(), Violation> {
        let mut originals = self.machines();
        originals.truncate(1 + self.prng.below(originals.len() as u64) as usize);
        let copies = self.world.clone_hosts(&originals);

        for _ in 0..2 {
            originals.retain(|_| self.one_in(2));
            originals.iter().for_each(|at| self.stop(*at));
            copies.iter().for_each(|at| self.start(*at));
            self.pause(VERDICT_US)?;
            originals.iter().for_each(|at| self.start(*at));
            self.pause(VERDICT_US)?;
            copies.iter().for_each(|at| self.stop(*at));
        }

        copies.iter().for_each(|at| self.world.hosts[*at].is_retired = true);
        self.await_all()?;
        self.world.watch.counts.add(Seen::Unattended);
        Ok(())
    }
}

/// Returns whether at least half of the voters no longer have the addresses in the `--initial-cluster` of `host`.
fn has_outdated_list(host: &Host, configuration: &Configuration, hosts: &[Host]) -> bool {
    let is_voter = |seat: &&Seat| {
        configuration.voters.iter().any(|id| configuration.members[id].name == seat.name)
    };
    let has_moved =
        |seat: &&Seat| !seat.addrs().any(|addr| hosts.iter().any(|host| host.is_called(&addr)));
    let moved = host.list.iter().filter(is_voter).filter(has_moved).count();
    moved > 0 && 2 * moved >= configuration.voters.len()
}

/// Returns the cluster id and the node id of a machine's server, if that server is serving.
fn served(host: &Host) -> Option<(ClusterId, NodeId)> {
    let server = host.server().filter(|it| it.service.replica().is_serving())?;
    Some((server.cluster()?, server.id))
}
