//! A model of the etcd cluster that is migrated in place: the files of its members, and the entries that a majority commits.
//!
//! ```text
//!   entry    0        1        2                  3        4
//!            writes   freeze   thaw, and writes   freeze   ...
//! ```
//!
//! The data after each even entry is a backup of an earlier cluster of the run. etcd does not respond to servers of mökv, so a machine that runs etcd counts as down.

use std::collections::BTreeSet;

use super::{Backup, Restore, World};
use crate::disk::Saved;
use crate::violation::{Property, Violation};
use mokv::replica::startup::GUARD;

/// A simulated etcd cluster with one member on each machine.
#[derive(Debug)]
pub(crate) struct Etcd {
    /// The machines that currently run etcd.
    pub(crate) running: BTreeSet<usize>,
    /// True if, at some time, etcd ran on less than a majority of the machines.
    pub(crate) had_no_majority: bool,
    /// The number of the last committed entry. Odd entries freeze etcd, and even entries thaw it.
    committed: u8,
    /// The data of etcd after each even entry, oldest first.
    states: Vec<Restore>,
}

impl Etcd {
    /// Replaces the servers on all machines by members of etcd that hold `data`.
    pub(crate) fn new(world: &mut World, data: Backup) -> Etcd {
        let all = Vec::from_iter(0..world.hosts.len());
        let states = vec![world.order_restore(data, &all)];
        let etcd = Etcd {
            running: all.iter().copied().collect(),
            had_no_majority: false,
            committed: 0,
            states,
        };
        for at in all {
            world.kept_down.insert(at);
            world.kill(at);
            world.wipe(at);
            etcd.store(world, at);
        }
        etcd
    }

    /// Returns the number that identifies a cluster created from the latest data of this etcd, with all its writes.
    pub(crate) fn genesis(&self) -> usize {
        self.states[self.states.len() - 1].genesis
    }

    /// Simulates `mokv migrate freeze`. Only the members in `quorum` get the alarm that freezes etcd.
    pub(crate) fn freeze(&mut self, world: &mut World, quorum: &[usize]) {
        world.say(|| format!("etcd is frozen on the machines {quorum:?}"));
        self.commit(world, quorum);
        quorum.iter().for_each(|at| self.store(world, *at));
    }

    /// Lifts the freeze alarm, and acknowledges the writes that lead to `data`. Only the logs of the members in `quorum` get that entry.
    pub(crate) fn thaw(&mut self, world: &mut World, quorum: &[usize], data: Backup) {
        world.say(|| format!("etcd is thawed on the machines {quorum:?}"));
        self.commit(world, quorum);
        self.states.push(world.order_restore(data, &Vec::from_iter(0..world.hosts.len())));
    }

    /// Lets an etcd member catch up with the last committed entry, and write it to its database.
    pub(crate) fn store(&self, world: &mut World, at: usize) {
        let saved = world.listed_for(at, &self.states[self.states.len() - 1]);
        let origin = saved.origin ^ u64::from(self.committed);
        let etcd_id = at as u64 + 1;
        let host = &mut world.hosts[at];
        let urls = vec![host.peer_url()];
        host.disk.store_as_etcd(self.committed, Saved { origin, etcd_id, urls, ..saved });
        host.restore = Some(self.genesis());
    }

    /// Stops the server of a machine, and starts etcd there. Returns false if etcd would fail to start, because mökv has put its guard file into the directory.
    pub(crate) fn start(&mut self, world: &mut World, at: usize) -> bool {
        world.say(|| format!("n{} has the program of etcd again", at + 1));
        world.kept_down.insert(at);
        world.kill(at);
        let disk = &mut world.hosts[at].disk;
        let starts = !disk.paths().iter().any(|path| path == GUARD);
        if starts {
            disk.log_as_etcd(None);
            self.running.insert(at);
        }
        starts
    }

    /// Checks that no cluster of mökv has committed an entry on top of an outdated state of etcd.
    pub(crate) fn check(&self, world: &mut World) -> Result<(), Violation> {
        let outdated = self.states[0].genesis..=world.watch.newest_genesis();
        if outdated.filter(|it| *it != self.genesis()).any(|it| world.watch.follow(it)) {
            let detail = "a cluster lacks writes that etcd has acknowledged".to_owned();
            return Err(Violation { property: Property::Restore, detail });
        }
        Ok(())
    }

    fn commit(&mut self, world: &mut World, quorum: &[usize]) {
        let votes = quorum.iter().filter(|at| self.running.contains(at)).count();
        assert!(votes == quorum.len() && votes > world.hosts.len() / 2, "a majority runs etcd");
        self.committed += 1;
        quorum.iter().for_each(|at| world.hosts[*at].disk.log_as_etcd(Some(self.committed)));
    }
}
