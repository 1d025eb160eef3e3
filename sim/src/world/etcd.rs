//! A model of the etcd cluster that is migrated in place: the files of its members, and the entries
//! that a majority commits.
//!
//! ```text
//!   entry    0        1        2                  3        4
//!            writes   freeze   thaw, and writes   freeze   ...
//! ```
//!
//! The data after each even entry is a backup of an earlier cluster of the run. etcd does not
//! respond to servers of mökv, so a machine that runs etcd counts as down.

use std::collections::BTreeSet;

use super::{SimBackup, SimRestore, SimWorld};
use crate::disk::RestoredBackup;
use crate::violation::{CheckedProperty, PropertyViolation};
use mokv::replica::lifecycle::startup::GUARD;

/// A simulated etcd cluster with one member on each machine.
#[derive(Debug)]
pub(crate) struct SimEtcd {
    /// The machines that currently run etcd.
    pub(crate) running: BTreeSet<usize>,
    /// True if, at some time, etcd ran on less than a majority of the machines.
    pub(crate) has_lost_majority: bool,
    /// The number of the last committed entry. Odd entries freeze etcd, and even entries thaw it.
    committed: u8,
    /// The data of etcd after each even entry, oldest first.
    states: Vec<SimRestore>,
}

impl SimEtcd {
    /// Replaces the servers on all machines by members of etcd that hold `data`.
    pub(crate) fn new(world: &mut SimWorld, data: SimBackup) -> SimEtcd {
        let all = Vec::from_iter(0..world.hosts.len());
        let states = vec![world.prepare_restore(data, &all)];
        let etcd = SimEtcd {
            running: all.iter().copied().collect(),
            has_lost_majority: false,
            committed: 0,
            states,
        };
        for host_id in all {
            world.kept_down.insert(host_id);
            world.kill(host_id);
            world.wipe(host_id);
            etcd.commit_database(world, host_id);
        }
        etcd
    }

    /// Returns the number that identifies a cluster created from the latest data of this etcd, with
    /// all its writes.
    pub(crate) fn latest_cluster_origin(&self) -> usize {
        self.states[self.states.len() - 1].cluster_origin
    }

    /// Simulates `mokv migrate freeze`. Only the members in `quorum` get the alarm that freezes
    /// etcd.
    pub(crate) fn freeze(&mut self, world: &mut SimWorld, quorum: &[usize]) {
        world.log(|| format!("etcd is frozen on the machines {quorum:?}"));
        self.commit(world, quorum);
        quorum.iter().for_each(|host_id| self.commit_database(world, *host_id));
    }

    /// Lifts the freeze alarm, and acknowledges the writes that lead to `data`. Only the logs of
    /// the members in `quorum` get that entry.
    pub(crate) fn thaw(&mut self, world: &mut SimWorld, quorum: &[usize], data: SimBackup) {
        world.log(|| format!("etcd is thawed on the machines {quorum:?}"));
        self.commit(world, quorum);
        self.states.push(world.prepare_restore(data, &Vec::from_iter(0..world.hosts.len())));
    }

    /// Lets an etcd member catch up with the last committed entry, and write it to its database.
    pub(crate) fn commit_database(&self, world: &mut SimWorld, host_id: usize) {
        let saved = world.etcd_database_for(host_id, &self.states[self.states.len() - 1]);
        let origin = saved.origin ^ u64::from(self.committed);
        let etcd_id = host_id as u64 + 1;
        let host = &mut world.hosts[host_id];
        let urls = vec![host.peer_url()];
        host.disk
            .write_etcd_database(self.committed, RestoredBackup { origin, etcd_id, urls, ..saved });
        host.restore_origin = Some(self.latest_cluster_origin());
    }

    /// Stops the server of a machine, and starts etcd there. Returns false if etcd would fail to
    /// start, because mökv has put its guard file into the directory.
    pub(crate) fn start(&mut self, world: &mut SimWorld, host_id: usize) -> bool {
        world.log(|| format!("n{} has the program of etcd again", host_id + 1));
        world.kept_down.insert(host_id);
        world.kill(host_id);
        let disk = &mut world.hosts[host_id].disk;
        let starts = !disk.paths().iter().any(|path| path == GUARD);
        if starts {
            disk.append_etcd_log(None);
            self.running.insert(host_id);
        }
        starts
    }

    /// Checks that no cluster of mökv has committed an entry on top of an outdated state of etcd.
    pub(crate) fn check(&self, world: &mut SimWorld) -> Result<(), PropertyViolation> {
        let outdated = self.states[0].cluster_origin..=world.invariants.newest_origin();
        if outdated
            .filter(|origin| *origin != self.latest_cluster_origin())
            .any(|origin| world.invariants.activate_cluster(origin))
        {
            let detail = "a cluster lacks writes that etcd has acknowledged".to_owned();
            return Err(PropertyViolation { property: CheckedProperty::Restore, detail });
        }
        Ok(())
    }

    fn commit(&mut self, world: &mut SimWorld, quorum: &[usize]) {
        let votes = quorum.iter().filter(|host_id| self.running.contains(host_id)).count();
        assert!(votes == quorum.len() && votes > world.hosts.len() / 2, "a majority runs etcd");
        self.committed += 1;
        quorum
            .iter()
            .for_each(|host_id| world.hosts[*host_id].disk.append_etcd_log(Some(self.committed)));
    }
}
