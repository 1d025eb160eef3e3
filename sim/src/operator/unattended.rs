//! Recovery procedures that the simulated operator begins and then leaves alone. Only a process
//! supervisor acts afterwards: it restarts each process that has exited, with unchanged flags.
//!
//! Each machine gets one step. The steps come in any order, seconds or minutes apart, and machines
//! reboot between them. In some runs the last steps are never executed.
//!
//! | check | property |
//! |---|---|
//! | a `force-new-cluster` flag that was rejected never forces a cluster later (`world/start.rs`) | `CheckedProperty::RejectedForce` |
//! | no server forgets a cluster whose data a machine still has (`world/start.rs`) | `CheckedProperty::OneCluster` |
//! | a member is fenced only by a cluster that was forced from the member's cluster (`invariants/last_copy.rs`) | `CheckedProperty::Fencing` |
//! | without faults, no cluster is bootstrapped or forced beside a cluster that serves | `CheckedProperty::OneCluster` |
//! | once all machines reach each other, one restore gives at most one cluster, and clusters that serve side by side report each other | `CheckedProperty::OneCluster` |
//! | a copy of a data directory has no link to an original member (`world/copies.rs`) | `CheckedProperty::Membership` |
//! | after all steps, a cluster serves, and every server without data of another cluster is in it | `CheckedProperty::Completion` |
//!
//! The last check exempts an empty server that cannot identify the cluster: two clusters respond to
//! it, or half of the voters have changed their address since it read its `--initial-cluster`. The
//! manual leaves both cases to the operator.

use std::collections::BTreeMap;

use super::{POLL_US, SimOperator};
use crate::host::SimHost;
use crate::invariants::CoveragePoint;
use crate::plan::OperatorProcedure;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::{SimRestore, SimWorld};
use mokv::types::{ClusterId, Configuration, MemberEntry, NodeId};

/// The upper limits for the pause between two steps, in µs. Each pause picks one element at random.
const MAX_GAPS_US: [u64; 8] =
    [100_000, 1_000_000, 1_000_000, 4_000_000, 4_000_000, 12_000_000, 12_000_000, 120_000_000];
/// The longest downtime in a reboot, in µs.
const MAX_REBOOT_US: u64 = 15_000_000;
/// The time after which every starting server must be able to discover a serving cluster, in µs.
const DISCOVERY_US: u64 = 8_000_000;
/// The time within which every start-up has decided whether to run or to fail, in µs.
const START_DECISION_US: u64 = 12_000_000;
/// The time within which the servers must settle once the faults have ended, in µs.
const SETTLE_TIMEOUT_US: u64 = 60_000_000;

/// What an unattended procedure does on one machine. Each step stops the machine first, and starts
/// it afterwards.
#[derive(Clone, Debug)]
enum UnattendedStep {
    /// Restarts the machine with its data unchanged.
    Return,
    Wipe,
    Force,
    /// Copies the data directory of this other machine, and starts the copy with
    /// `force-new-cluster`.
    ForceCopy(usize),
    /// Restores a backup: with `etcdutl` if the flag is true, and otherwise with
    /// `mokv snapshot restore`.
    Restore(SimRestore, bool),
}

impl SimOperator<'_> {
    pub(super) fn run_unattended(
        &mut self,
        procedure: OperatorProcedure,
    ) -> Result<(), PropertyViolation> {
        self.recover()?;
        self.world.is_replacing_cluster = true;
        self.world.invariants.is_unattended = true;

        // Sometimes no machine may bootstrap, as with etcd's `--initial-cluster-state existing`.
        let has_existing_state = procedure != OperatorProcedure::UnattendedFound && self.one_in(3);
        for host in &mut self.world.hosts {
            host.may_bootstrap = self.world.plan.may_bootstrap(host.id) && !has_existing_state;
        }

        let mut steps = match procedure {
            OperatorProcedure::Rehearsal => return self.rehearse(),
            OperatorProcedure::Migration => return self.migrate(),
            OperatorProcedure::UnattendedForce => self.plan_force()?,
            OperatorProcedure::UnattendedRestore => self.plan_restore(),
            _ => self
                .lose_majority()
                .into_iter()
                .map(|host_id| (host_id, UnattendedStep::Wipe))
                .collect(),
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

        for (host_id, step) in steps {
            self.run_step(host_id, step)?;
            self.idle()?;
            if self.one_in(3) {
                self.reboot_some()?;
            }
        }

        self.end_faults()?;
        self.check_outcome(is_completed)
    }

    /// Stops so many machines that the others cannot elect a leader. Returns all machines, stopped
    /// or not.
    fn lose_majority(&mut self) -> Vec<usize> {
        let machines = self.shuffled_hosts();
        let in_play = self.world.invariants.possible_configurations();
        let sizes = in_play.iter().map(|configuration| configuration.voters.len().div_ceil(2));
        let survivors = self.prng.below(sizes.min().unwrap_or(1) as u64) as usize;
        machines[survivors..].iter().for_each(|host_id| self.stop(*host_id));
        machines
    }

    /// Plans the steps that set `force-new-cluster` on one, some or all members. The cluster may be
    /// down or still working.
    fn plan_force(&mut self) -> Result<Vec<(usize, UnattendedStep)>, PropertyViolation> {
        let machines = self.shuffled_hosts();
        let random_count = 1 + self.prng.below(machines.len() as u64) as usize;
        let count = [1, 1, random_count, machines.len()][self.prng.below(4) as usize];
        let (forced, others) = machines.split_at(count);

        for host_id in forced {
            // Deletes the marker of an earlier forced recovery, because the flag has no effect
            // while that marker exists.
            self.stop(*host_id);
            let disk = &mut self.world.hosts[*host_id].disk;
            disk.paths()
                .iter()
                .filter(|path| path.ends_with("forced"))
                .for_each(|path| disk.delete(path));
            self.start(*host_id);
        }
        self.wait(SETTLE_TIMEOUT_US, |world| {
            world.hosts.iter().all(|host| serving_identity(host).is_some())
        })?;

        let mut steps =
            Vec::from_iter(forced.iter().map(|host_id| (*host_id, UnattendedStep::Force)));
        if self.one_in(3) {
            return Ok(steps);
        }

        machines.iter().for_each(|host_id| self.stop(*host_id));
        let returns = self.one_in(2);
        for host_id in others {
            steps.push((
                *host_id,
                if returns && self.one_in(2) {
                    UnattendedStep::Return
                } else {
                    UnattendedStep::Wipe
                },
            ));
        }

        if count == 1 && self.one_in(4) {
            steps[0].1 = UnattendedStep::Return;
            steps[1].1 = UnattendedStep::ForceCopy(forced[0]);
        }
        Ok(steps)
    }

    /// Plans the steps that restore a backup on one, some or all machines, and wipe the others.
    fn plan_restore(&mut self) -> Vec<(usize, UnattendedStep)> {
        let backup =
            self.shuffled_hosts().into_iter().find_map(|host_id| self.world.save_backup(host_id));
        let machines = self.lose_majority();
        let is_etcdutl = self.one_in(2);
        let listed = if is_etcdutl { &machines[..] } else { &[] };
        let restore = self.world.prepare_restore(backup.expect("the cluster serves"), listed);
        let random_count = 1 + self.prng.below(machines.len() as u64) as usize;
        let copies = if self.one_in(2) { machines.len() } else { random_count };
        let step = |(position, host_id)| match position < copies {
            true => (host_id, UnattendedStep::Restore(restore.clone(), is_etcdutl)),
            false => (host_id, UnattendedStep::Wipe),
        };
        self.shuffled_hosts().into_iter().enumerate().map(step).collect()
    }

    fn run_step(&mut self, host_id: usize, step: UnattendedStep) -> Result<(), PropertyViolation> {
        self.stop(host_id);
        match step {
            UnattendedStep::Return => {}
            UnattendedStep::Wipe => self.stop_and_wipe(host_id),
            UnattendedStep::Force => self.world.hosts[host_id].is_forced = true,
            UnattendedStep::ForceCopy(from) => {
                self.copy_data_dir(from, host_id);
                self.world.hosts[host_id].is_forced = true;
            }
            UnattendedStep::Restore(restore, true) => {
                self.world.restore_as_etcdutl(host_id, &restore)
            }
            UnattendedStep::Restore(restore, false) => self.restore_with_mokv(host_id, &restore)?,
        }
        self.start(host_id);
        Ok(())
    }

    /// Cuts the power of some or all running machines, which return one by one.
    pub(super) fn reboot_some(&mut self) -> Result<(), PropertyViolation> {
        let mut machines = self.shuffled_hosts();
        let reboots_all = self.one_in(3);
        machines.retain(|host_id| {
            !self.world.kept_down.contains(host_id) && (reboots_all || self.one_in(2))
        });
        for host_id in machines {
            self.world.lose_power(host_id);
            self.world.start_in(host_id, self.prng.below(MAX_REBOOT_US));
        }
        self.idle()
    }

    /// Runs the simulation for a random gap between two steps. Without faults, reports a violation
    /// if a new cluster is created beside a serving one that it could have discovered.
    pub(super) fn idle(&mut self) -> Result<(), PropertyViolation> {
        let max_us = MAX_GAPS_US[self.prng.below(MAX_GAPS_US.len() as u64) as usize];
        let end_us = self.world.now_us + self.prng.below(max_us);
        while self.world.now_us < end_us {
            let newest = self.newest_origin;
            self.wait(POLL_US, |_| false)?;

            let world = &*self.world;
            let discoverable_at_us =
                |host: &SimHost| self.discoverable_at_us.get(&(host.id, host.process_id)).copied();
            let serving = world.hosts.iter().filter(|host| serving_identity(host).is_some());
            let discoverable_from = |candidate| {
                discoverable_at_us(candidate).unwrap_or(world.deadline_us(DISCOVERY_US))
            };
            self.discoverable_at_us =
                serving.map(|host| ((host.id, host.process_id), discoverable_from(host))).collect();

            let is_discoverable =
                self.discoverable_at_us.values().any(|at_us| *at_us <= world.now_us);
            if self.newest_origin != newest && is_discoverable && self.nemesis.is_none() {
                let detail = "a cluster begins beside one that serves".to_owned();
                return Err(PropertyViolation { property: CheckedProperty::OneCluster, detail });
            }
        }
        Ok(())
    }

    /// Waits until the servers have settled, and checks the result of the procedure. `is_completed`
    /// is true if all of its steps were executed.
    pub(super) fn check_outcome(&mut self, is_completed: bool) -> Result<(), PropertyViolation> {
        self.wait(START_DECISION_US, |_| false)?;
        let end_us = self.world.deadline_us(SETTLE_TIMEOUT_US);
        while let Some(violation) = self.find_pending_violation(is_completed)? {
            if self.world.now_us >= end_us {
                return Err(violation);
            }
            self.wait(2 * POLL_US, |_| false)?;
        }
        self.world.invariants.counts.add(CoveragePoint::Unattended);
        Ok(())
    }

    /// Waits until every machine serves the target cluster, whatever data it had before.
    pub(super) fn wait_until_all_serve(&mut self) -> Result<(), PropertyViolation> {
        let machines = self.shuffled_hosts();
        let end_us = self.world.deadline_us(SETTLE_TIMEOUT_US);
        while let Some(detail) = self.find_not_serving(&machines)? {
            if self.world.now_us >= end_us {
                return Err(PropertyViolation { property: CheckedProperty::Completion, detail });
            }
            self.wait(2 * POLL_US, |_| false)?;
        }
        Ok(())
    }

    /// Returns the violation to report if the servers stay in their current state, or `None` if
    /// they have settled correctly.
    fn find_pending_violation(
        &mut self,
        is_completed: bool,
    ) -> Result<Option<PropertyViolation>, PropertyViolation> {
        let SimWorld { hosts, invariants, now_us, .. } = &mut *self.world;
        let clusters = BTreeMap::from_iter(hosts.iter().filter_map(serving_identity));
        let restored = clusters.values().filter(|id| invariants.is_of_last_restore(**id)).count();

        let reports_foreign_members = |host: &SimHost| {
            let now_ms = host.clock.monotonic_ms(*now_us);
            host.server()
                .is_some_and(|server| server.service.replica().foreign_members(now_ms).count() > 0)
        };
        let is_reported = hosts
            .iter()
            .filter(|host| serving_identity(host).is_some())
            .all(reports_foreign_members);

        if restored > 1 || clusters.len() > 1 && !is_reported {
            let detail = format!("{:?} serve, of one restore or without a report", clusters.keys());
            return Ok(Some(PropertyViolation { property: CheckedProperty::OneCluster, detail }));
        } else if !is_completed || clusters.len() > 1 {
            return Ok(None);
        }

        let incomplete =
            |detail| Some(PropertyViolation { property: CheckedProperty::Completion, detail });
        let Some((&cluster, &id)) = clusters.first_key_value() else {
            return Ok(incomplete("no cluster serves".to_owned()));
        };
        self.target_origin = invariants.origin_of(id);
        invariants.activate_cluster(self.target_origin);

        let has_other_cluster =
            |host: &SimHost| host.log_tip().is_some_and(|tip| tip.cluster != cluster);
        // If a server of another cluster runs, an empty server gets responses from both and cannot
        // choose, so it need not serve.
        let is_ambiguous =
            hosts.iter().any(|host| has_other_cluster(host) && host.server().is_some());
        let member =
            hosts.iter().find(|host| serving_identity(host).is_some()).and_then(SimHost::server);
        let configuration = member.expect("it serves").service.replica().raft().configuration();
        let must_serve = |host: &&SimHost| match host.log_tip() {
            Some(tip) => tip.cluster == cluster && host.start_error.is_none(),
            None => !is_ambiguous && !has_outdated_initial_cluster(host, configuration, hosts),
        };

        let required = Vec::from_iter(hosts.iter().filter(must_serve).map(|host| host.id));
        Ok(self.find_not_serving(&required)?.and_then(incomplete))
    }

    /// Rehearses a recovery: runs copies of some or all data directories on new machines, beside
    /// their originals. Originals and copies restart meanwhile.
    fn rehearse(&mut self) -> Result<(), PropertyViolation> {
        let mut originals = self.shuffled_hosts();
        originals.truncate(1 + self.prng.below(originals.len() as u64) as usize);
        let copies = self.world.clone_hosts(&originals);

        for _ in 0..2 {
            originals.retain(|_| self.one_in(2));
            originals.iter().for_each(|host_id| self.stop(*host_id));
            copies.iter().for_each(|host_id| self.start(*host_id));
            self.pause(START_DECISION_US)?;
            originals.iter().for_each(|host_id| self.start(*host_id));
            self.pause(START_DECISION_US)?;
            copies.iter().for_each(|host_id| self.stop(*host_id));
        }

        copies.iter().for_each(|host_id| self.world.hosts[*host_id].is_retired = true);
        self.wait_until_all_serve()?;
        self.world.invariants.counts.add(CoveragePoint::Unattended);
        Ok(())
    }
}

/// Returns whether at least half of the voters no longer have the addresses in the
/// `--initial-cluster` of `host`.
fn has_outdated_initial_cluster(
    host: &SimHost,
    configuration: &Configuration,
    hosts: &[SimHost],
) -> bool {
    let is_voter = |entry: &&MemberEntry| {
        configuration.voters.iter().any(|id| configuration.members[id].name == entry.name)
    };
    let has_moved = |entry: &&MemberEntry| {
        !entry.addrs().any(|addr| hosts.iter().any(|host| host.has_peer_addr(&addr)))
    };
    let moved = host.initial_cluster.iter().filter(is_voter).filter(has_moved).count();
    moved > 0 && 2 * moved >= configuration.voters.len()
}

/// Returns the cluster id and the node id of a machine's server, if that server is serving.
fn serving_identity(host: &SimHost) -> Option<(ClusterId, NodeId)> {
    let server = host.server().filter(|running| running.service.replica().is_serving())?;
    Some((server.cluster()?, server.id))
}
