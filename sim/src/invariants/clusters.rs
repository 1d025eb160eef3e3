//! Tracks the clusters of a run, and checks against split brain: each bootstrap or restore results
//! in only one cluster that acknowledges writes.
//!
//! A server that lost its disk never bootstraps a second cluster while the first is reachable, even
//! if its settings allow a bootstrap. A data directory that has belonged to a cluster never
//! bootstraps another one, alone or with others, whatever is reachable.
//!
//! ```text
//!   bootstrap ──> cluster A ── backup ──> restore ──> copy 1, copy 2, copy 3 ──> cluster B
//!                     └─────── the log of one member ──> forced recovery ──> cluster C
//! ```
//!
//! Each cluster, and each restored copy, has its own [`ClusterRecords`]. If a cluster starts from a
//! snapshot, its model is rebuilt from the log entries of the source cluster, never from the
//! snapshot under test. Only the bumped first revision is taken from the snapshot, and it must not
//! be below any revision that a cluster had used before.

use super::responses::ResponseChecker;
use super::state_machine::StateMachineChecker;
use super::voter_floor::VoterFloorChecker;
use super::{ClusterRecords, CoverageCounters, InvariantChecker};
use crate::model::StoreModel;
use crate::violation::CheckedProperty;
use mokv::storage::ServerIdentity;
use mokv::store::Store;
use mokv::types::{
    ClusterId, Entry, HardState, Index, NodeId, PredecessorLog, Revision, SnapshotMeta, Term,
};

/// Revisions at or above this value can only result from the revision bump of a restore or a forced
/// recovery.
const MIN_BUMPED_REVISION: i64 = 1_000_000_000;

/// Identifies a data directory by the number of its host, and by how many directories that host has
/// lost before.
pub(crate) type DirectoryId = (usize, u32);

/// A point in the history of a cluster: the index of the cluster's [`ClusterRecords`], and the
/// index and term of the last log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClusterPoint {
    pub(super) cluster: usize,
    pub(crate) index: Index,
    pub(super) term: Term,
}

/// Returns the pseudo cluster id under which a restored copy is tracked. It differs from `cluster`,
/// because the cluster that is bootstrapped from the copy may take that id.
pub(crate) fn id_of_copy(cluster: ClusterId) -> ClusterId {
    ClusterId(!cluster.0)
}

/// How a cluster was created: by a bootstrap, a restore or a forced recovery.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterOrigin {
    /// The state of an earlier cluster from which this cluster starts. `None` for a bootstrap,
    /// which starts empty.
    pub(super) source: Option<ClusterPoint>,
    model: StoreModel,
    /// The lower bound for the cluster's first revision, if the revision must be bumped.
    min_first_revision: Option<Revision>,
    /// The number of members that the restore was intended for. 0 disables the check that a
    /// majority of them took part.
    members: usize,
    /// Whether this is a restore that no operator supervises.
    is_unattended: bool,
    /// The first cluster of this origin that acknowledged a write. A second one would be a split
    /// brain.
    acknowledging_cluster: Option<ClusterId>,
}

impl InvariantChecker {
    /// Records that the operator is about to bootstrap a new cluster.
    pub(crate) fn expect_bootstrap(&mut self) {
        self.requested_origin = self.add_origin(None);
        self.active_cluster = self.add_records(None, self.requested_origin);
    }

    /// Records that the operator is about to restore `source` for a cluster of `members` members.
    /// Returns the index of the new [`ClusterOrigin`].
    pub(crate) fn expect_restore(&mut self, source: ClusterPoint, members: usize) -> usize {
        self.requested_origin = self.add_origin(Some(source));
        self.origins[self.requested_origin].members = members;
        self.origins[self.requested_origin].is_unattended = self.is_unattended;
        self.requested_origin
    }

    /// Like `expect_restore`, for a restore that must bump the revision.
    pub(crate) fn expect_bumped_restore(&mut self, source: ClusterPoint, members: usize) -> usize {
        let origin = self.expect_restore(source, members);
        self.origins[origin].min_first_revision = Some(self.highest_revision());
        origin
    }

    /// Returns the highest revision that any cluster has used, which a revision bump must exceed.
    /// With clock skew, revisions after an earlier bump are ignored, because bumps are derived from
    /// the wall clock.
    pub(crate) fn highest_revision(&self) -> Revision {
        let used = (0..self.clusters.len()).map(|at| self.records(at).responses.model.revision());
        let comparable =
            used.filter(|revision| !self.has_clock_skew || *revision < MIN_BUMPED_REVISION);
        Revision(comparable.max().unwrap_or(0).cast_unsigned())
    }

    /// Allows the restore `origin` to form a cluster with any number of members, instead of a
    /// majority.
    #[cfg(test)]
    pub(crate) fn expect_no_majority(&mut self, origin: usize) {
        self.origins[origin].members = 0;
    }

    /// Records that the restored server `id` has chosen the id of its new cluster.
    pub(crate) fn on_cluster_chosen(&mut self, id: NodeId, cluster: ClusterId) {
        if self.find(cluster).is_none() {
            self.register_cluster(id, cluster, self.records(self.cluster_index_of(id)).origin);
        }
    }

    /// Returns the index of the most recent [`ClusterOrigin`]: the last bootstrap, restore or
    /// forced recovery.
    pub(crate) fn newest_origin(&self) -> usize {
        self.origins.len() - 1
    }

    /// Returns the index of the [`ClusterOrigin`] of the cluster that server `id` belongs to.
    pub(crate) fn origin_of(&self, id: NodeId) -> usize {
        self.records(self.cluster_index_of(id)).origin
    }

    /// Returns whether the cluster of server `id` was created by the operator's last restore, and
    /// that restore was unattended.
    pub(crate) fn is_of_last_restore(&self, id: NodeId) -> bool {
        self.origin_of(id) == self.requested_origin
            && self.origins[self.requested_origin].is_unattended
    }

    /// Returns the index of the [`ClusterOrigin`] of the cluster that the clients use.
    pub(crate) fn active_origin(&self) -> usize {
        self.active_records().origin
    }

    /// Returns whether server `id` is in the cluster that the clients use.
    pub(crate) fn is_in_active_cluster(&self, id: NodeId) -> bool {
        self.cluster_index_of(id) == self.active_cluster
    }

    /// Switches the clients to the cluster that was created by `origin`. Returns false, and changes
    /// nothing, if no such cluster has committed an entry yet.
    pub(crate) fn activate_cluster(&mut self, origin: usize) -> bool {
        // A cluster that starts from a snapshot has that snapshot as its entry 1.
        let first = u64::from(self.origins[origin].source.is_some());
        let is_candidate = |records: &ClusterRecords| {
            records.origin == origin && records.state_machine.last().0 > first
        };
        let found = (0..self.clusters.len()).rfind(|number| is_candidate(self.records(*number)));
        self.active_cluster = found.unwrap_or(self.active_cluster);
        found.is_some()
    }

    /// Returns the number of committed entries in all clusters.
    pub(crate) fn total_committed_count(&self) -> u64 {
        (0..self.clusters.len()).map(|number| self.records(number).state_machine.last().0).sum()
    }

    /// Returns a copy of the records of the cluster that the clients use.
    pub(crate) fn clone_records(&self) -> ClusterRecords {
        self.active_records().clone()
    }

    /// Records that all data directories were rolled back to the time at which
    /// [`Self::clone_records`] returned `copy`.
    pub(crate) fn roll_back(&mut self, copy: ClusterRecords) {
        self.clusters.push(copy);
        self.active_cluster = self.clusters.len() - 1;
    }

    /// Returns whether any server has entered the cluster that the clients use.
    pub(crate) fn has_cluster(&self) -> bool {
        self.active_records().id.is_some()
    }

    /// Checks the state that a server recovered from its disk at startup. `restore` is the index of
    /// the [`ClusterOrigin`] of the last restore on the server's host.
    pub(crate) fn on_start(
        &mut self,
        ServerIdentity { node: id, cluster }: ServerIdentity,
        (hard_state, snapshot, entries): (HardState, &SnapshotMeta, &[Entry]),
        restore: Option<usize>,
    ) {
        self.joined.extend(cluster.map(|_| id));
        let cluster_index = match cluster {
            None => self.active_cluster,
            Some(cluster) => self.find(cluster).unwrap_or_else(|| {
                let origin = match snapshot.index {
                    Index(0) => self.bootstrap_origin(),
                    _ => self
                        .snapshot_origin(&snapshot.configuration.member_list.predecessors, restore),
                };
                self.register_cluster(id, cluster, origin)
            }),
        };
        self.assign_server(id, cluster_index, (hard_state, snapshot, entries));
    }

    /// Checks the store that server `id` has loaded from its cluster's initial snapshot against the
    /// state that was restored or recovered.
    pub(crate) fn on_initial_snapshot_loaded(
        &mut self,
        id: NodeId,
        snapshot: &SnapshotMeta,
        store: &Store,
    ) {
        self.select(self.cluster_index_of(id));
        if self.origins[self.current.origin].source.is_none() {
            return;
        }

        let compacted = store.compacted();
        if self.current.first_compacted.is_none() {
            self.current.first_compacted = Some(compacted);
            self.check_bump(id, store.revision());
            self.current.responses.model.keep_from(compacted.0.cast_signed());
            let own = &mut self.current;
            let first = &snapshot.configuration;
            own.first_voters = first.voters.len();
            // Only initialize these checks. They cannot fail, because no configuration precedes
            // this one.
            let _ = own.voter_floor.check_commit(snapshot.index, first, &self.removable);
            let _ = (
                own.removed.check_commit(first),
                own.member_list.check_commit(first, &mut CoverageCounters::default()),
            );
        }

        if self.current.first_compacted != Some(compacted)
            || !self.initial_model(&self.current).matches_store(store)
        {
            let detail = format!("{id} begins with another state than was restored or forced");
            self.report(CheckedProperty::Restore, detail);
        }
    }

    /// Checks that the selected cluster's bumped `first` revision reuses no earlier revision, and
    /// advances its model to that revision.
    fn check_bump(&mut self, id: NodeId, first: Revision) {
        let ClusterOrigin { model, min_first_revision: Some(min), .. } =
            &self.origins[self.current.origin]
        else {
            return;
        };
        let min = Revision(model.revision().cast_unsigned()).next().max(*min);
        if first < min {
            let detail =
                format!("{id} continues at revision {first}, but {min} may have been used");
            self.report(CheckedProperty::FreshRevisions, detail);
        }
        self.current.bumped_to = Some(first);
        self.current.responses.model.bump_to(first);
    }

    /// Returns the model of the store in the cluster's initial snapshot.
    fn initial_model(&self, records: &ClusterRecords) -> StoreModel {
        let mut model = self.origins[records.origin].model.clone();
        records.bumped_to.inspect(|first| model.bump_to(*first));
        model.keep_from(records.first_compacted.unwrap_or_default().0.cast_signed());
        model
    }

    /// Records that server `id` bootstraps a cluster with `entry` as its first entry. Checks that
    /// its data directory has never belonged to a cluster.
    pub(crate) fn on_bootstrap(&mut self, id: NodeId, hard_state: HardState, entry: Entry) {
        if self
            .directories
            .get(&id)
            .is_some_and(|directory| self.used_directories.contains(directory))
        {
            let detail = format!("{id} founds a cluster in a directory that has had one");
            self.report(CheckedProperty::OneCluster, detail);
        }
        self.bootstrapping.insert(id, (hard_state, entry));
    }

    /// Returns whether server `id` has ever belonged to a cluster, and so may have data.
    pub(crate) fn has_joined(&self, id: NodeId) -> bool {
        self.joined.contains(&id)
    }

    /// Records the data directory of server `id`.
    pub(crate) fn record_directory(&mut self, id: NodeId, directory: DirectoryId) {
        self.directories.insert(id, directory);
    }

    /// Allows `directory` to bootstrap again. Called when its server has abandoned a cluster from
    /// which it never received any data.
    pub(crate) fn mark_directory_unused(&mut self, directory: DirectoryId) {
        self.used_directories.remove(&directory);
    }

    /// Records that server `id` joined `cluster`. Returns true if the server was tracked under
    /// another cluster until now; the caller must then register its open calls again.
    pub(crate) fn on_join(&mut self, id: NodeId, cluster: ClusterId) -> bool {
        self.joined.insert(id);
        self.used_directories.extend(self.directories.get(&id));
        let cluster_index = self.find(cluster).unwrap_or_else(|| {
            let origin = self.bootstrap_origin();
            self.register_cluster(id, cluster, origin)
        });

        let has_moved = cluster_index != self.cluster_index_of(id);
        if has_moved {
            self.assign_server(
                id,
                cluster_index,
                (HardState::default(), &SnapshotMeta::default(), &[]),
            );
            self.current.durability.on_repaired(id);
        }

        // On joining, the server drops the gossip members of other clusters. It may later receive
        // older updates about them, from before they had a cluster, which is not a regression.
        self.current.monotonic.reset_gossip_view(id);

        if let Some((hard_state, entry)) = self.bootstrapping.remove(&id) {
            let entries = std::slice::from_ref(&entry);
            self.current.durability.on_bootstrap(id, hard_state, &entry);
            self.current.configurations.reset(id, &SnapshotMeta::default(), entries);
            let matching = self.current.log_matching.check_write(None, entries);
            self.report_if_err(CheckedProperty::LogMatching, matching);
        }
        has_moved
    }

    /// Checks the selected cluster when it acknowledges a write. No other cluster of the same
    /// origin may have done so. A restored cluster must also have started with a majority of its
    /// intended members as voters, so that no write depends on a single disk.
    pub(super) fn on_write_acknowledged(&mut self) {
        let Some(cluster) = self.current.id else { return };
        let first = *self.origins[self.current.origin].acknowledging_cluster.get_or_insert(cluster);
        if first != cluster {
            let detail = format!("{first} and {cluster} of one restore both acknowledge writes");
            self.report(CheckedProperty::OneCluster, detail);
        }

        let voters = self.current.first_voters;
        let members = self.origins[self.current.origin].members;
        if members > 0 && voters <= members / 2 {
            let detail =
                format!("{cluster} acknowledges writes with {voters} of {members} members");
            self.report(CheckedProperty::OneCluster, detail);
        }
    }

    /// Returns the records of the cluster that the clients use.
    pub(super) fn active_records(&self) -> &ClusterRecords {
        self.records(self.active_cluster)
    }

    pub(super) fn records(&self, number: usize) -> &ClusterRecords {
        if number == self.selected { &self.current } else { &self.clusters[number] }
    }

    /// Returns the index of the [`ClusterRecords`] under which server `id` is tracked. A server
    /// without a cluster counts towards the cluster that the clients use.
    pub(super) fn cluster_index_of(&self, id: NodeId) -> usize {
        self.cluster_indexes.get(&id).copied().unwrap_or(self.active_cluster)
    }

    /// Moves the records of cluster `number` into `current`, on which the checks operate.
    pub(super) fn select(&mut self, number: usize) {
        if number != self.selected {
            std::mem::swap(&mut self.current, &mut self.clusters[self.selected]);
            std::mem::swap(&mut self.current, &mut self.clusters[number]);
            self.selected = number;
        }
    }

    /// Returns the index of a cluster's [`ClusterRecords`]. After a rollback several have the same
    /// id, and the latest is returned.
    pub(super) fn find(&self, cluster: ClusterId) -> Option<usize> {
        (0..self.clusters.len()).rfind(|number| self.records(*number).id == Some(cluster))
    }

    /// Tracks server `id` under the cluster with index `cluster_index`, and checks the state that
    /// the server starts with.
    fn assign_server(
        &mut self,
        id: NodeId,
        cluster_index: usize,
        (hard_state, snapshot, entries): (HardState, &SnapshotMeta, &[Entry]),
    ) {
        self.cluster_indexes.insert(id, cluster_index);
        self.select(cluster_index);
        self.current.last_summaries.remove(&id);

        let recovered = self.current.durability.check_recovery(id, hard_state, snapshot, entries);
        // Skip the durability check during a bootstrap: a crash may undo it, because no other
        // server has seen the new cluster yet.
        if !self.bootstrapping.contains_key(&id) {
            self.report_if_err(CheckedProperty::Durability, recovered);
        }

        self.current.monotonic.on_restart(id);
        self.current.locks.on_restart(id);
        self.current.configurations.reset(id, snapshot, entries);
        let matching = self.current.log_matching.check_write(Some(snapshot.term), entries);
        self.report_if_err(CheckedProperty::LogMatching, matching);
    }

    /// Returns the index of the [`ClusterOrigin`] for a newly seen cluster that starts empty. In an
    /// unattended run servers may bootstrap on their own, so each such cluster gets a new one.
    fn bootstrap_origin(&mut self) -> usize {
        if !self.is_unattended {
            return self.requested_origin;
        }
        let origin = self.add_origin(None);
        self.add_records(None, origin);
        origin
    }

    /// Returns the index of the [`ClusterOrigin`] for a newly seen cluster that starts from a
    /// snapshot: a restore if it has no `predecessors`, and otherwise a forced recovery. The direct
    /// predecessor may never have run, so the last known one is the source.
    fn snapshot_origin(
        &mut self,
        predecessors: &[PredecessorLog],
        restore: Option<usize>,
    ) -> usize {
        let restore = restore.unwrap_or(self.requested_origin);
        if predecessors.is_empty() {
            return restore;
        }

        let known = predecessors.iter().rev().find_map(|predecessor| {
            let cluster = self.find(ClusterId(predecessor.cluster))?;
            Some((
                NodeId(predecessor.node),
                ClusterPoint {
                    cluster,
                    index: Index(predecessor.index),
                    term: Term(predecessor.term),
                },
            ))
        });
        known.inspect(|(id, point)| self.check_forced(*id, *point));
        let origin =
            self.add_origin(known.map(|(_, point)| point).or(self.origins[restore].source));
        let used = known.and_then(|(id, _)| self.used_before_force.get(&id).copied());
        self.origins[origin].min_first_revision = Some(used.unwrap_or_default());
        origin
    }

    /// Registers `cluster`, which server `id` is the first to report, and returns the index of its
    /// [`ClusterRecords`]. Checks that a bootstrap results in only one cluster id.
    pub(super) fn register_cluster(
        &mut self,
        id: NodeId,
        cluster: ClusterId,
        origin: usize,
    ) -> usize {
        if self.origins[origin].source.is_some() {
            return self.add_records(Some(cluster), origin);
        }

        let number =
            (0..self.clusters.len()).find(|candidate| self.records(*candidate).origin == origin);
        self.select(number.expect("a founding has its records"));
        let known = *self.current.id.get_or_insert(cluster);
        if known != cluster {
            let detail = format!("{id} joined {cluster}, but another server joined {known}");
            self.report(CheckedProperty::OneCluster, detail);
        }
        self.selected
    }

    /// Adds a [`ClusterOrigin`] whose model is the state at `source`, and returns its index.
    pub(super) fn add_origin(&mut self, source: Option<ClusterPoint>) -> usize {
        let model =
            source.map_or_else(StoreModel::default, |ClusterPoint { cluster, index, term }| {
                let records = self.records(cluster);
                let mut model = self.initial_model(records);
                model.replay(&records.log_matching.up_to(index, term));
                model
            });

        // If no server ever loaded the source cluster's initial snapshot, its required revision
        // bump carries over to this cluster.
        let unloaded = source
            .map(|point| self.records(point.cluster))
            .filter(|records| records.bumped_to.is_none());
        let min_first_revision =
            unloaded.and_then(|records| self.origins[records.origin].min_first_revision);
        self.origins.push(ClusterOrigin {
            source,
            model,
            min_first_revision,
            ..ClusterOrigin::default()
        });
        self.origins.len() - 1
    }

    /// Adds the [`ClusterRecords`] of a new cluster, and returns their index.
    fn add_records(&mut self, id: Option<ClusterId>, origin: usize) -> usize {
        let ClusterOrigin { source, model, .. } = &self.origins[origin];
        self.clusters.push(ClusterRecords {
            id,
            origin,
            state_machine: source.map_or_default(|_| StateMachineChecker::after_snapshot()),
            voter_floor: VoterFloorChecker::new(self.min_voters),
            responses: ResponseChecker::new(model.clone()),
            ..ClusterRecords::default()
        });
        self.clusters.len() - 1
    }
}
