//! The commands with which the simulated operator saves, restores, copies and deletes the data directory of a machine.

use std::io::Cursor;

use bytes::Bytes;

use super::World;
use crate::disk::{Atlas, Holding, Image, Saved};
use crate::invariants::{Point, Records, Seen};
use mokv::backup::{self, Kind, Target};
use mokv::replica::startup::{self, Home, Rebuilt};
use mokv::storage::{FileName, Storage, read_intact_parts, salvage};
use mokv::types::{Bump, Entry, Index, NodeId, Seat};

/// A backup file, and the position in its cluster's log at which it was taken.
#[derive(Clone, Debug)]
pub(crate) struct Backup {
    file: Bytes,
    source: Point,
}

/// One restore of a backup, on any number of machines.
#[derive(Clone, Debug)]
pub(crate) struct Restore {
    backup: Backup,
    target: Target,
    /// The value of `--bump-revision` for `mokv snapshot restore` or `etcdutl`.
    least_bump: u64,
    /// Identifies the cluster that this restore creates, by its number among the run's bootstraps, restores and forced recoveries.
    pub(crate) genesis: usize,
    /// The machines in the `--initial-cluster` of `etcdutl`. Empty for `mokv snapshot restore`.
    listed: Vec<usize>,
}

/// Copies of the data directories of all machines at one point in time, with the simulator's records of that time.
#[derive(Debug)]
pub(crate) struct Copies {
    /// The files of each machine, and the node id that they contain.
    hosts: Vec<(Image, Option<NodeId>)>,
    records: Records,
    atlas: Atlas,
}

impl Backup {
    /// Returns the index of the last log entry in the backup.
    pub(crate) fn index(&self) -> Index {
        self.source.index
    }

    fn new(mut state: Rebuilt, source: Point) -> Backup {
        let mut file = Vec::new();
        backup::save(&mut state.store, state.cluster, state.meta, Kind::Mokv, &mut file)
            .expect("a vector grows");
        Backup { file: file.into(), source }
    }
}

impl Restore {
    /// Returns the same restore for a member that has too little memory to keep the history.
    pub(crate) fn without_history(&self) -> Restore {
        Restore { target: Target { memory_bytes: 0, ..self.target }, ..self.clone() }
    }

    fn saved(&self, unix_ms: u64, listed: usize, others: Vec<Seat>) -> Saved {
        let target = Target { bump: Bump { least: self.least_bump, unix_ms }, ..self.target };
        let file = Cursor::new(self.backup.file.clone());
        let quiet = |_, _, _| {};
        let backup = backup::Backup::open(file, false, usize::MAX, &quiet).expect("it is intact");
        let origin = backup.origin(&target);
        let parts = backup.restore(&target, quiet).and_then(|(_, parts)| parts.collect());
        let parts = parts.expect("a backup of mökv is never refused");
        Saved { parts, origin, listed, others, etcd_id: 0, urls: Vec::new() }
    }
}

impl World {
    /// Saves the data of a machine, as `mokv snapshot save --data-dir` does. Returns `None` if the machine has no data, or its data is corrupt.
    pub(crate) fn save(&self, at: usize) -> Option<Backup> {
        let files = self.hosts[at].disk.files();
        let found = Storage::open(files, self.plan.segment_bytes).ok()??;
        let state = Rebuilt::of(files, &found, 1).ok()?;
        let (index, term) = found.entries.last().unwrap_or((state.meta.index, state.meta.term));
        let source = self.watch.point(Holding { cluster: state.cluster, index, term })?;
        (index > Index(0)).then(|| Backup::new(state, source))
    }

    /// Saves the last intact state in a folder that may be corrupt, as `mokv snapshot save --salvage` does.
    pub(crate) fn salvage(&self, at: usize, dir: &str) -> Option<Backup> {
        let disk = &self.hosts[at].disk;
        let files = disk.folder(dir);
        let cluster = disk.holding(dir)?.cluster;
        let found = salvage(&files, false).ok().filter(|it| it.last() > Index(0))?;
        let mut state = Rebuilt::new(cluster, 1);
        if found.snapshot.index > Index(0) {
            read_intact_parts(&files, FileName::Snapshot(found.snapshot.index), |it| {
                state.load(it)
            });
            state.store.loaded();
        }

        found.entries.iter().try_for_each(|entry| state.apply(entry)).ok()?;
        let term = found.entries.last().map_or(found.snapshot.term, Entry::term);
        let source = self.watch.point(Holding { cluster, index: found.last(), term })?;
        Some(Backup::new(state, source))
    }

    /// Prepares a restore, and announces it to the invariant checker. `listed` has the machines in the `--initial-cluster` of `etcdutl`. If it is empty, the restore is by `mokv snapshot restore`, which also bumps the revision.
    pub(crate) fn order_restore(&mut self, backup: Backup, listed: &[usize]) -> Restore {
        let members = if listed.is_empty() { self.plan.expected() } else { listed.len() };
        let genesis = self.watch.expect_restore(backup.source, members, listed.is_empty());
        let target = Target::unlimited(Kind::Mokv);
        let listed = listed.to_vec();
        let least_bump = if listed.is_empty() { Bump::DEFAULT_LEAST } else { 0 };
        Restore { backup, target, least_bump, genesis, listed }
    }

    /// Prepares an `etcdutl snapshot restore --bump-revision`. Each server raises the bumped revision further, according to its own wall clock.
    #[cfg(test)]
    pub(crate) fn order_bumped_restore(&mut self, backup: Backup, listed: &[usize]) -> Restore {
        let genesis = self.watch.expect_restore(backup.source, listed.len(), true);
        let target = Target::unlimited(Kind::Mokv);
        let listed = listed.to_vec();
        Restore { backup, target, least_bump: Bump::DEFAULT_LEAST, genesis, listed }
    }

    /// Prepares a `mokv snapshot restore --bump-revision=0`, which keeps the revision and the history.
    #[cfg(test)]
    pub(crate) fn order_restore_with_history(&mut self, backup: Backup) -> Restore {
        let genesis = self.watch.expect_restore(backup.source, self.plan.expected(), false);
        let target = Target::unlimited(Kind::Mokv);
        Restore { backup, target, least_bump: 0, genesis, listed: Vec::new() }
    }

    /// Runs `mokv snapshot restore`, which may fail or crash. Returns whether it has succeeded.
    pub(crate) fn restore(&mut self, at: usize, restore: &Restore) -> bool {
        let backup = restore.saved(self.hosts[at].clock.wall_ms(self.now_us), 0, Vec::new()).open();
        let seed = self.prng.next_u64();
        let intent = self.hosts[at].intent(&self.plan);
        self.hosts[at].restore = Some(restore.genesis);
        let result = self.in_dir(at, |dir| startup::restore(dir, &intent, backup, seed));
        self.say(|| format!("n{} is restored: {result:?}", at + 1));

        let is_done = result.is_some_and(|it| it.is_ok());
        if is_done {
            self.watch.counts.add(Seen::RestoredCopy);
            self.hosts[at].owes_restore = true;
        }
        is_done
    }

    /// Replaces the folder `member` of a machine by the files that `etcdutl snapshot restore` writes.
    pub(crate) fn restore_as_etcdutl(&mut self, at: usize, restore: &Restore) {
        self.empty(at, "member");
        self.add_etcdutl_files(at, restore, "member");
    }

    /// Writes the files of `etcdutl snapshot restore` into the folder `dir` of a machine.
    pub(crate) fn add_etcdutl_files(&mut self, at: usize, restore: &Restore, dir: &str) {
        self.say(|| format!("n{} has the files of etcdutl in {dir}", at + 1));
        let saved = self.listed_for(at, restore);
        let host = &mut self.hosts[at];
        host.disk.restore_as_etcdutl(dir, saved);
        host.restore = Some(restore.genesis);
        host.owes_restore = true;
        host.refusal = None;
    }

    /// Returns the contents of the etcd database that `restore` gives to one machine, with the other machines as its members.
    pub(super) fn listed_for(&self, at: usize, restore: &Restore) -> Saved {
        let seat = |other: &usize| Seat { id: *other as u64 + 1, ..self.hosts[*other].seat() };
        let others = restore.listed.iter().filter(|other| **other != at).map(seat).collect();
        restore.saved(self.hosts[at].clock.wall_ms(self.now_us), restore.listed.len(), others)
    }

    /// Deletes everything in the data directory except the folder `member`, which holds the restore.
    pub(crate) fn keep_only_restore(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        for path in host.disk.paths().iter().filter(|path| !path.starts_with("member")) {
            host.disk.delete(path);
        }
        host.refusal = None;
    }

    /// Gives a machine an empty disk. The cluster may then remove its old node id from the voters.
    pub(crate) fn wipe(&mut self, at: usize) {
        self.tally.wipes += 1;
        self.empty(at, "");
    }

    /// Deletes the contents of a machine's data directory if `path` is empty, or else the folder `path`, which is `member`.
    pub(crate) fn empty(&mut self, at: usize, path: &str) {
        self.say(|| format!("n{}: rm -rf DATA/{path}", at + 1));
        let host = &mut self.hosts[at];
        assert!(host.is_down(), "a volume is taken from a machine that is down");
        host.disk.delete(path);
        host.refusal = None;

        if path.is_empty() || host.disk.home() == Home::Member {
            host.lost_disks += 1;
            host.owes_restore = false;
            host.unresolved_until_us = 0;
            // An emptied machine loses its permission to bootstrap, because it would create a second cluster while the others are unreachable. Only unattended procedures leave the flags unchanged.
            host.may_bootstrap &= !self.watch.has_cluster() || self.watch.is_unattended;
            if !path.is_empty() {
                self.watch.counts.add(Seen::EmptiedMember);
            }
            self.forget_server(at);
        }
    }

    /// Lifts the fence of a member whose cluster was replaced, so that it can start again. The command may fail or crash.
    pub(crate) fn resume(&mut self, at: usize) {
        let home = self.hosts[at].disk.home();
        if let Some(Ok(true)) = self.in_dir(at, |dir| startup::resume(dir, home)) {
            self.watch.counts.add(Seen::Resumed);
        }
        self.hosts[at].refusal = None;
    }

    /// Copies the data directories of all machines. Their servers may be running, but their data must not be corrupt.
    pub(crate) fn copy_all(&self) -> Copies {
        let hosts = self.hosts.iter().map(|host| (host.disk.copy(), host.identity)).collect();
        Copies { hosts, records: self.watch.copy(), atlas: self.atlas.clone() }
    }

    /// Deletes the data of all machines, and puts the copies back. If a machine keeps its data in the folder `member`, only that folder is deleted, as kubeadm does.
    pub(crate) fn roll_back(&mut self, copies: Copies) {
        for at in 0..self.hosts.len() {
            let is_in_member = self.hosts[at].disk.home() == Home::Member;
            self.empty(at, if is_in_member { "member" } else { "" });
        }
        for (host, (image, identity)) in self.hosts.iter_mut().zip(copies.hosts) {
            host.disk.paste(&image);
            host.identity = identity;
            host.is_retired = false;
            self.watch.counts.add(Seen::CopiedDirectory);
        }
        self.watch.roll_back(copies.records);
        self.atlas = copies.atlas;
    }

    /// Records that the node id on a machine's disk will never run again, because its data is gone.
    pub(super) fn forget_server(&mut self, at: usize) {
        self.hosts[at].lied = None;
        if let Some(id) = self.hosts[at].identity.take() {
            self.watch.is_gone(id);
            self.atlas.damaged(id);
        }
    }
}
