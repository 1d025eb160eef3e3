//! The commands with which the simulated operator saves, restores, copies and deletes the data
//! directory of a machine.

use std::io::Cursor;

use bytes::Bytes;

use super::SimWorld;
use crate::disk::{DirImage, FaultAtlas, LogTip, RestoredBackup};
use crate::invariants::{ClusterPoint, ClusterRecords, CoveragePoint};
use mokv::backup::{self, BackupFormat, RestoreTarget};
use mokv::replica::lifecycle::startup::{self, MemberDir, RebuiltStore};
use mokv::storage::{DurableStorage, FileName, SalvageExtent, read_intact_parts, salvage};
use mokv::types::{Entry, Index, MemberEntry, NodeId, RevisionBump};

/// A backup file, and the position in its cluster's log at which it was taken.
#[derive(Clone, Debug)]
pub(crate) struct SimBackup {
    file: Bytes,
    source: ClusterPoint,
}

/// One restore of a backup, on any number of machines.
#[derive(Clone, Debug)]
pub(crate) struct SimRestore {
    backup: SimBackup,
    target: RestoreTarget,
    /// The value of `--bump-revision` for `mokv snapshot restore` or `etcdutl`.
    min_bump: u64,
    /// Identifies the cluster that this restore creates, by its number among the run's bootstraps,
    /// restores and forced recoveries.
    pub(crate) cluster_origin: usize,
    /// The machines in the `--initial-cluster` of `etcdutl`. Empty for `mokv snapshot restore`.
    initial_cluster: Vec<usize>,
}

/// Copies of the data directories of all machines at one point in time, with the simulator's
/// records of that time.
#[derive(Debug)]
pub(crate) struct ClusterImage {
    /// The files of each machine, and the node id that they contain.
    hosts: Vec<(DirImage, Option<NodeId>)>,
    records: ClusterRecords,
    atlas: FaultAtlas,
}

impl SimBackup {
    /// Returns the index of the last log entry in the backup.
    pub(crate) fn index(&self) -> Index {
        self.source.index
    }

    fn new(mut state: RebuiltStore, source: ClusterPoint) -> SimBackup {
        let mut file = Vec::new();
        backup::save(&mut state.store, state.cluster, state.meta, BackupFormat::Mokv, &mut file)
            .expect("a vector grows");
        SimBackup { file: file.into(), source }
    }
}

impl SimRestore {
    /// Returns the same restore for a member that has too little memory to keep the history.
    pub(crate) fn without_history(&self) -> SimRestore {
        SimRestore { target: RestoreTarget { memory_bytes: 0, ..self.target }, ..self.clone() }
    }

    fn restore_in_memory(
        &self,
        unix_ms: u64,
        listed: usize,
        others: Vec<MemberEntry>,
    ) -> RestoredBackup {
        let target = RestoreTarget {
            bump: RevisionBump { min_increase: self.min_bump, unix_ms },
            ..self.target
        };
        let file = Cursor::new(self.backup.file.clone());
        let quiet = |_, _, _| {};
        let backup =
            backup::VerifiedBackup::open(file, backup::EtcdHashCheck::Require, usize::MAX, &quiet)
                .expect("it is intact");
        let origin = backup.origin(&target);
        let parts = backup.restore(&target, quiet).and_then(|(_, parts)| parts.collect());
        let parts = parts.expect("a backup of mökv is never refused");
        RestoredBackup { parts, origin, member_count: listed, others, etcd_id: 0, urls: Vec::new() }
    }
}

impl SimWorld {
    /// Saves the data of a machine, as `mokv snapshot save --data-dir` does. Returns `None` if the
    /// machine has no data, or its data is corrupt.
    pub(crate) fn save_backup(&self, host_id: usize) -> Option<SimBackup> {
        let files = self.hosts[host_id].disk.files();
        let recovered = DurableStorage::open(files, self.plan.segment_bytes).ok()??;
        let state = RebuiltStore::from_files(files, &recovered, 1).ok()?;
        let (index, term) = recovered.entries.last().unwrap_or((state.meta.index, state.meta.term));
        let source = self.invariants.point(LogTip { cluster: state.cluster, index, term })?;
        (index > Index(0)).then(|| SimBackup::new(state, source))
    }

    /// Saves the last intact state in a folder that may be corrupt, as
    /// `mokv snapshot save --salvage` does.
    pub(crate) fn salvage(&self, host_id: usize, dir: &str) -> Option<SimBackup> {
        let disk = &self.hosts[host_id].disk;
        let files = disk.folder(dir);
        let cluster = disk.log_tip(dir)?.cluster;
        let salvaged = salvage(&files, SalvageExtent::Consistent)
            .ok()
            .filter(|state| state.last() > Index(0))?;
        let mut state = RebuiltStore::new(cluster, 1);
        if salvaged.snapshot.index > Index(0) {
            read_intact_parts(&files, FileName::Snapshot(salvaged.snapshot.index), |part| {
                state.load(part)
            });
            state.store.finish_load();
        }

        salvaged.entries.iter().try_for_each(|entry| state.apply(entry)).ok()?;
        let term = salvaged.entries.last().map_or(salvaged.snapshot.term, Entry::term);
        let source = self.invariants.point(LogTip { cluster, index: salvaged.last(), term })?;
        Some(SimBackup::new(state, source))
    }

    /// Prepares a restore, and announces it to the invariant checker. `listed` has the machines in
    /// the `--initial-cluster` of `etcdutl`. If it is empty, the restore is by
    /// `mokv snapshot restore`, which also bumps the revision.
    pub(crate) fn prepare_restore(&mut self, backup: SimBackup, listed: &[usize]) -> SimRestore {
        let members = if listed.is_empty() { self.plan.bootstrap_expect() } else { listed.len() };
        let cluster_origin = if listed.is_empty() {
            self.invariants.expect_bumped_restore(backup.source, members)
        } else {
            self.invariants.expect_restore(backup.source, members)
        };
        let target = RestoreTarget::unlimited(BackupFormat::Mokv);
        let listed = listed.to_vec();
        let min_bump = if listed.is_empty() { RevisionBump::DEFAULT_MIN_INCREASE } else { 0 };
        SimRestore { backup, target, min_bump, cluster_origin, initial_cluster: listed }
    }

    /// Prepares an `etcdutl snapshot restore --bump-revision`. Each server raises the bumped
    /// revision further, according to its own wall clock.
    #[cfg(test)]
    pub(crate) fn prepare_bumped_restore(
        &mut self,
        backup: SimBackup,
        listed: &[usize],
    ) -> SimRestore {
        let cluster_origin = self.invariants.expect_bumped_restore(backup.source, listed.len());
        let target = RestoreTarget::unlimited(BackupFormat::Mokv);
        let listed = listed.to_vec();
        SimRestore {
            backup,
            target,
            min_bump: RevisionBump::DEFAULT_MIN_INCREASE,
            cluster_origin,
            initial_cluster: listed,
        }
    }

    /// Prepares a `mokv snapshot restore --bump-revision=0`, which keeps the revision and the
    /// history.
    #[cfg(test)]
    pub(crate) fn prepare_restore_with_history(&mut self, backup: SimBackup) -> SimRestore {
        let cluster_origin =
            self.invariants.expect_restore(backup.source, self.plan.bootstrap_expect());
        let target = RestoreTarget::unlimited(BackupFormat::Mokv);
        SimRestore { backup, target, min_bump: 0, cluster_origin, initial_cluster: Vec::new() }
    }

    /// Runs `mokv snapshot restore`, which may fail or crash. Returns whether it has succeeded.
    pub(crate) fn restore(&mut self, host_id: usize, restore: &SimRestore) -> bool {
        let backup = restore
            .restore_in_memory(self.hosts[host_id].clock.wall_ms(self.now_us), 0, Vec::new())
            .open();
        let seed = self.prng.next_u64();
        let options = self.hosts[host_id].start_options(&self.plan);
        self.hosts[host_id].restore_origin = Some(restore.cluster_origin);
        let result =
            self.with_data_dir(host_id, |dir| startup::restore(dir, &options, backup, seed));
        self.log(|| format!("n{} is restored: {result:?}", host_id + 1));

        let is_done = result.is_some_and(|outcome| outcome.is_ok());
        if is_done {
            self.invariants.counts.add(CoveragePoint::RestoredCopy);
            self.hosts[host_id].has_pending_restore = true;
        }
        is_done
    }

    /// Replaces the folder `member` of a machine by the files that `etcdutl snapshot restore`
    /// writes.
    pub(crate) fn restore_as_etcdutl(&mut self, host_id: usize, restore: &SimRestore) {
        self.delete_data(host_id, "member");
        self.add_etcdutl_files(host_id, restore, "member");
    }

    /// Writes the files of `etcdutl snapshot restore` into the folder `dir` of a machine.
    pub(crate) fn add_etcdutl_files(&mut self, host_id: usize, restore: &SimRestore, dir: &str) {
        self.log(|| format!("n{} has the files of etcdutl in {dir}", host_id + 1));
        let saved = self.etcd_database_for(host_id, restore);
        let host = &mut self.hosts[host_id];
        host.disk.restore_as_etcdutl(dir, saved);
        host.restore_origin = Some(restore.cluster_origin);
        host.has_pending_restore = true;
        host.start_error = None;
    }

    /// Returns the contents of the etcd database that `restore` gives to one machine, with the
    /// other machines as its members.
    pub(super) fn etcd_database_for(&self, host_id: usize, restore: &SimRestore) -> RestoredBackup {
        let entry = |other: &usize| MemberEntry {
            id: *other as u64 + 1,
            ..self.hosts[*other].member_entry()
        };
        let others =
            restore.initial_cluster.iter().filter(|other| **other != host_id).map(entry).collect();
        restore.restore_in_memory(
            self.hosts[host_id].clock.wall_ms(self.now_us),
            restore.initial_cluster.len(),
            others,
        )
    }

    /// Deletes everything in the data directory except the folder `member`, which holds the
    /// restore.
    pub(crate) fn keep_only_restore(&mut self, host_id: usize) {
        let host = &mut self.hosts[host_id];
        for path in host.disk.paths().iter().filter(|path| !path.starts_with("member")) {
            host.disk.delete(path);
        }
        host.start_error = None;
    }

    /// Gives a machine an empty disk. The cluster may then remove its old node id from the voters.
    pub(crate) fn wipe(&mut self, host_id: usize) {
        self.counters.wipes += 1;
        self.delete_data(host_id, "");
    }

    /// Deletes the contents of a machine's data directory if `path` is empty, or else the folder
    /// `path`, which is `member`.
    pub(crate) fn delete_data(&mut self, host_id: usize, path: &str) {
        self.log(|| format!("n{}: rm -rf DATA/{path}", host_id + 1));
        let host = &mut self.hosts[host_id];
        assert!(host.is_down(), "a volume is taken from a machine that is down");
        host.disk.delete(path);
        host.start_error = None;

        if path.is_empty() || host.disk.member_dir() == MemberDir::EtcdSubdir {
            host.lost_disk_count += 1;
            host.has_pending_restore = false;
            host.unresolved_until_us = 0;
            // An emptied machine loses its permission to bootstrap, because it would create a
            // second cluster while the others are unreachable. Only unattended procedures leave the
            // flags unchanged.
            host.may_bootstrap &= !self.invariants.has_cluster() || self.invariants.is_unattended;
            if !path.is_empty() {
                self.invariants.counts.add(CoveragePoint::EmptiedMember);
            }
            self.forget_server(host_id);
        }
    }

    /// Lifts the fence of a member whose cluster was replaced, so that it can start again. The
    /// command may fail or crash.
    pub(crate) fn resume(&mut self, host_id: usize) {
        let member_dir = self.hosts[host_id].disk.member_dir();
        if let Some(Ok(true)) = self.with_data_dir(host_id, |dir| startup::resume(dir, member_dir))
        {
            self.invariants.counts.add(CoveragePoint::Resumed);
        }
        self.hosts[host_id].start_error = None;
    }

    /// Copies the data directories of all machines. Their servers may be running, but their data
    /// must not be corrupt.
    pub(crate) fn copy_all(&self) -> ClusterImage {
        let hosts = self.hosts.iter().map(|host| (host.disk.to_image(), host.node_id)).collect();
        ClusterImage { hosts, records: self.invariants.clone_records(), atlas: self.atlas.clone() }
    }

    /// Deletes the data of all machines, and puts the copies back. If a machine keeps its data in
    /// the folder `member`, only that folder is deleted, as kubeadm does.
    pub(crate) fn roll_back(&mut self, copies: ClusterImage) {
        for host_id in 0..self.hosts.len() {
            let is_in_member = self.hosts[host_id].disk.member_dir() == MemberDir::EtcdSubdir;
            self.delete_data(host_id, if is_in_member { "member" } else { "" });
        }
        for (host, (image, identity)) in self.hosts.iter_mut().zip(copies.hosts) {
            host.disk.write_image(&image);
            host.node_id = identity;
            host.is_retired = false;
            self.invariants.counts.add(CoveragePoint::CopiedDirectory);
        }
        self.invariants.roll_back(copies.records);
        self.atlas = copies.atlas;
    }

    /// Records that the node id on a machine's disk will never run again, because its data is gone.
    pub(super) fn forget_server(&mut self, host_id: usize) {
        self.hosts[host_id].expected_recovery = None;
        if let Some(id) = self.hosts[host_id].node_id.take() {
            self.invariants.on_disk_lost(id);
            self.atlas.mark_faulty(id);
        }
    }
}
