//! Tracks the clusters of a run, and checks against split brain: each bootstrap or restore results in only one cluster that acknowledges writes.
//!
//! A server that lost its disk never bootstraps a second cluster while the first is reachable, even if its settings allow a bootstrap. A data directory that has belonged to a cluster never bootstraps another one, alone or with others, whatever is reachable.
//!
//! ```text
//!   bootstrap ──> cluster A ── backup ──> restore ──> copy 1, copy 2, copy 3 ──> cluster B
//!                     └─────── the log of one member ──> forced recovery ──> cluster C
//! ```
//!
//! Each cluster, and each restored copy, has its own [`Records`]. If a cluster starts from a snapshot, its model is rebuilt from the log entries of the source cluster, never from the snapshot under test. Only the bumped first revision is taken from the snapshot, and it must not be below any revision that a cluster had used before.

use super::answers::Answers;
use super::floor::Floor;
use super::state_machine::StateMachine;
use super::{Counts, Records, Watch};
use crate::model::Model;
use crate::violation::Property;
use mokv::storage::Identity;
use mokv::store::Store;
use mokv::types::{
    ClusterId, Entry, HardState, Index, NodeId, Predecessor, Revision, SnapshotMeta, Term,
};

/// Revisions at or above this value can only result from the revision bump of a restore or a forced recovery.
const BUMPED: i64 = 1_000_000_000;

/// Identifies a data directory by the number of its host, and by how many directories that host has lost before.
pub(crate) type Directory = (usize, u32);

/// A point in the history of a cluster: the index of the cluster's [`Records`], and the index and term of the last log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    pub(super) cluster: usize,
    pub(crate) index: Index,
    pub(super) term: Term,
}

/// Returns the pseudo cluster id under which a restored copy is tracked. It differs from `cluster`, because the cluster that is bootstrapped from the copy may take that id.
pub(crate) fn of_copy(cluster: ClusterId) -> ClusterId {
    ClusterId(!cluster.0)
}

/// How a cluster was created: by a bootstrap, a restore or a forced recovery.
#[derive(Clone, Debug, Default)]
pub(super) struct Genesis {
    /// The state of an earlier cluster from which this cluster starts. `None` for a bootstrap, which starts empty.
    pub(super) source: Option<Point>,
    model: Model,
    /// The lower bound for the cluster's first revision, if the revision must be bumped.
    min_bumped: Option<Revision>,
    /// The number of members that the restore was intended for. 0 disables the check that a majority of them took part.
    members: usize,
    /// Whether this is a restore that no operator supervises.
    is_unattended: bool,
    /// The first cluster of this origin that acknowledged a write. A second one would be a split brain.
    acknowledger: Option<ClusterId>,
}

impl Watch {
    /// Records that the operator is about to bootstrap a new cluster.
    pub(crate) fn expect_founding(&mut self) {
        self.ordered = self.begin(None);
        self.followed = self.add(None, self.ordered);
    }

    /// Records that the operator is about to restore `source` for a cluster of `members` members. `bumps` is true if the restore must bump the revision. Returns the index of the new [`Genesis`].
    pub(crate) fn expect_restore(&mut self, source: Point, members: usize, bumps: bool) -> usize {
        self.ordered = self.begin(Some(source));
        if bumps {
            self.geneses[self.ordered].min_bumped = Some(self.highest_revision());
        }
        self.geneses[self.ordered].members = members;
        self.geneses[self.ordered].is_unattended = self.is_unattended;
        self.ordered
    }

    /// Returns the highest revision that any cluster has used, which a revision bump must exceed. With clock skew, revisions after an earlier bump are ignored, because bumps are derived from the wall clock.
    pub(crate) fn highest_revision(&self) -> Revision {
        let used = (0..self.clusters.len()).map(|at| self.records(at).answers.model.revision());
        let ordered = used.filter(|revision| !self.has_wrong_clocks || *revision < BUMPED);
        Revision(ordered.max().unwrap_or(0).cast_unsigned())
    }

    /// Allows the restore `genesis` to form a cluster with any number of members, instead of a majority.
    #[cfg(test)]
    pub(crate) fn expect_no_majority(&mut self, genesis: usize) {
        self.geneses[genesis].members = 0;
    }

    /// Records that the restored server `id` has chosen the id of its new cluster.
    pub(crate) fn adopts(&mut self, id: NodeId, cluster: ClusterId) {
        if self.find(cluster).is_none() {
            self.discover(id, cluster, self.records(self.home_of(id)).genesis);
        }
    }

    /// Returns the index of the most recent [`Genesis`]: the last bootstrap, restore or forced recovery.
    pub(crate) fn newest_genesis(&self) -> usize {
        self.geneses.len() - 1
    }

    /// Returns the index of the [`Genesis`] of the cluster that server `id` belongs to.
    pub(crate) fn genesis_for(&self, id: NodeId) -> usize {
        self.records(self.home_of(id)).genesis
    }

    /// Returns whether the cluster of server `id` was created by the operator's last restore, and that restore was unattended.
    pub(crate) fn is_of_last_restore(&self, id: NodeId) -> bool {
        self.genesis_for(id) == self.ordered && self.geneses[self.ordered].is_unattended
    }

    /// Returns the index of the [`Genesis`] of the cluster that the clients use.
    pub(crate) fn followed_genesis(&self) -> usize {
        self.current().genesis
    }

    /// Returns whether server `id` is in the cluster that the clients use.
    pub(crate) fn is_followed(&self, id: NodeId) -> bool {
        self.home_of(id) == self.followed
    }

    /// Switches the clients to the cluster that was created by `genesis`. Returns false, and changes nothing, if no such cluster has committed an entry yet.
    pub(crate) fn follow(&mut self, genesis: usize) -> bool {
        // A cluster that starts from a snapshot has that snapshot as its entry 1.
        let first = u64::from(self.geneses[genesis].source.is_some());
        let is_meant = |it: &Records| it.genesis == genesis && it.state_machine.last().0 > first;
        let found = (0..self.clusters.len()).rfind(|number| is_meant(self.records(*number)));
        self.followed = found.unwrap_or(self.followed);
        found.is_some()
    }

    /// Returns the number of committed entries in all clusters.
    pub(crate) fn all_entries(&self) -> u64 {
        (0..self.clusters.len()).map(|number| self.records(number).state_machine.last().0).sum()
    }

    /// Returns a copy of the records of the cluster that the clients use.
    pub(crate) fn copy(&self) -> Records {
        self.current().clone()
    }

    /// Records that all data directories were rolled back to the time at which [`Self::copy`] returned `copy`.
    pub(crate) fn roll_back(&mut self, copy: Records) {
        self.clusters.push(copy);
        self.followed = self.clusters.len() - 1;
    }

    /// Returns whether any server has entered the cluster that the clients use.
    pub(crate) fn has_cluster(&self) -> bool {
        self.current().id.is_some()
    }

    /// Checks the state that a server recovered from its disk at startup. `restore` is the index of the [`Genesis`] of the last restore on the server's host.
    pub(crate) fn starts(
        &mut self,
        Identity { node: id, cluster }: Identity,
        (hard_state, snapshot, entries): (HardState, &SnapshotMeta, &[Entry]),
        restore: Option<usize>,
    ) {
        self.entered.extend(cluster.map(|_| id));
        let home = match cluster {
            None => self.followed,
            Some(cluster) => self.find(cluster).unwrap_or_else(|| {
                let genesis = match snapshot.index {
                    Index(0) => self.founding_genesis(),
                    _ => self.genesis_of(&snapshot.configuration.roster.predecessors, restore),
                };
                self.discover(id, cluster, genesis)
            }),
        };
        self.moves_in(id, home, (hard_state, snapshot, entries));
    }

    /// Checks the store that server `id` has loaded from its cluster's initial snapshot against the state that was restored or recovered.
    pub(crate) fn loads_first(&mut self, id: NodeId, snapshot: &SnapshotMeta, store: &Store) {
        self.select(self.home_of(id));
        if self.geneses[self.own.genesis].source.is_none() {
            return;
        }

        let compacted = store.compacted();
        if self.own.first_compacted.is_none() {
            self.own.first_compacted = Some(compacted);
            self.check_bump(id, store.revision());
            self.own.answers.model.keep_from(compacted.0.cast_signed());
            let own = &mut self.own;
            let first = &snapshot.configuration;
            own.first_voters = first.voters.len();
            // Only initialize these checks. They cannot fail, because no configuration precedes this one.
            let _ = own.floor.commits(snapshot.index, first, &self.may_go);
            let _ = (own.removed.commits(first), own.seats.commits(first, &mut Counts::default()));
        }

        if self.own.first_compacted != Some(compacted) || !self.first_model(&self.own).is_in(store)
        {
            let detail = format!("{id} begins with another state than was restored or forced");
            self.report(Property::Restore, detail);
        }
    }

    /// Checks that the selected cluster's bumped `first` revision reuses no earlier revision, and advances its model to that revision.
    fn check_bump(&mut self, id: NodeId, first: Revision) {
        let Genesis { model, min_bumped: Some(min), .. } = &self.geneses[self.own.genesis] else {
            return;
        };
        let min = Revision(model.revision().cast_unsigned()).next().max(*min);
        if first < min {
            let detail =
                format!("{id} continues at revision {first}, but {min} may have been used");
            self.report(Property::FreshRevisions, detail);
        }
        self.own.bumped_to = Some(first);
        self.own.answers.model.bump_to(first);
    }

    /// Returns the model of the store in the cluster's initial snapshot.
    fn first_model(&self, records: &Records) -> Model {
        let mut model = self.geneses[records.genesis].model.clone();
        records.bumped_to.inspect(|first| model.bump_to(*first));
        model.keep_from(records.first_compacted.unwrap_or_default().0.cast_signed());
        model
    }

    /// Records that server `id` bootstraps a cluster with `entry` as its first entry. Checks that its data directory has never belonged to a cluster.
    pub(crate) fn founds(&mut self, id: NodeId, hard_state: HardState, entry: Entry) {
        if self.directories.get(&id).is_some_and(|it| self.used.contains(it)) {
            let detail = format!("{id} founds a cluster in a directory that has had one");
            self.report(Property::OneCluster, detail);
        }
        self.founding.insert(id, (hard_state, entry));
    }

    /// Returns whether server `id` has ever belonged to a cluster, and so may have data.
    pub(crate) fn has_entered(&self, id: NodeId) -> bool {
        self.entered.contains(&id)
    }

    /// Records the data directory of server `id`.
    pub(crate) fn uses(&mut self, id: NodeId, directory: Directory) {
        self.directories.insert(id, directory);
    }

    /// Allows `directory` to bootstrap again. Called when its server has abandoned a cluster from which it never received any data.
    pub(crate) fn is_unused(&mut self, directory: Directory) {
        self.used.remove(&directory);
    }

    /// Records that server `id` joined `cluster`. Returns true if the server was tracked under another cluster until now; the caller must then register its open calls again.
    pub(crate) fn enters(&mut self, id: NodeId, cluster: ClusterId) -> bool {
        self.entered.insert(id);
        self.used.extend(self.directories.get(&id));
        let home = self.find(cluster).unwrap_or_else(|| {
            let genesis = self.founding_genesis();
            self.discover(id, cluster, genesis)
        });

        let has_moved = home != self.home_of(id);
        if has_moved {
            self.moves_in(id, home, (HardState::default(), &SnapshotMeta::default(), &[]));
            self.own.durability.repaired(id);
        }

        // On joining, the server drops the gossip members of other clusters. It may later receive older updates about them, from before they had a cluster, which is not a regression.
        self.own.monotonic.forgets_members(id);

        if let Some((hard_state, entry)) = self.founding.remove(&id) {
            let entries = std::slice::from_ref(&entry);
            self.own.durability.founds(id, hard_state, &entry);
            self.own.configurations.starts(id, &SnapshotMeta::default(), entries);
            let matching = self.own.log_matching.writes(None, entries);
            self.hold(Property::LogMatching, matching);
        }
        has_moved
    }

    /// Checks the selected cluster when it acknowledges a write. No other cluster of the same origin may have done so. A restored cluster must also have started with a majority of its intended members as voters, so that no write depends on a single disk.
    pub(super) fn acknowledges(&mut self) {
        let Some(cluster) = self.own.id else { return };
        let first = *self.geneses[self.own.genesis].acknowledger.get_or_insert(cluster);
        if first != cluster {
            let detail = format!("{first} and {cluster} of one restore both acknowledge writes");
            self.report(Property::OneCluster, detail);
        }

        let voters = self.own.first_voters;
        let members = self.geneses[self.own.genesis].members;
        if members > 0 && voters <= members / 2 {
            let detail =
                format!("{cluster} acknowledges writes with {voters} of {members} members");
            self.report(Property::OneCluster, detail);
        }
    }

    /// Returns the records of the cluster that the clients use.
    pub(super) fn current(&self) -> &Records {
        self.records(self.followed)
    }

    pub(super) fn records(&self, number: usize) -> &Records {
        if number == self.selected { &self.own } else { &self.clusters[number] }
    }

    /// Returns the index of the [`Records`] under which server `id` is tracked. A server without a cluster counts towards the cluster that the clients use.
    pub(super) fn home_of(&self, id: NodeId) -> usize {
        self.homes.get(&id).copied().unwrap_or(self.followed)
    }

    /// Moves the records of cluster `number` into `own`, on which the checks operate.
    pub(super) fn select(&mut self, number: usize) {
        if number != self.selected {
            std::mem::swap(&mut self.own, &mut self.clusters[self.selected]);
            std::mem::swap(&mut self.own, &mut self.clusters[number]);
            self.selected = number;
        }
    }

    /// Returns the index of a cluster's [`Records`]. After a rollback several have the same id, and the latest is returned.
    pub(super) fn find(&self, cluster: ClusterId) -> Option<usize> {
        (0..self.clusters.len()).rfind(|number| self.records(*number).id == Some(cluster))
    }

    /// Tracks server `id` under the cluster with index `home`, and checks the state that the server starts with.
    fn moves_in(
        &mut self,
        id: NodeId,
        home: usize,
        (hard_state, snapshot, entries): (HardState, &SnapshotMeta, &[Entry]),
    ) {
        self.homes.insert(id, home);
        self.select(home);
        self.own.seen.remove(&id);

        let kept = self.own.durability.recovers(id, hard_state, snapshot, entries);
        // Skip the durability check during a bootstrap: a crash may undo it, because no other server has seen the new cluster yet.
        if !self.founding.contains_key(&id) {
            self.hold(Property::Durability, kept);
        }

        self.own.monotonic.restarts(id);
        self.own.locks.restarts(id);
        self.own.configurations.starts(id, snapshot, entries);
        let matching = self.own.log_matching.writes(Some(snapshot.term), entries);
        self.hold(Property::LogMatching, matching);
    }

    /// Returns the index of the [`Genesis`] for a newly seen cluster that starts empty. In an unattended run servers may bootstrap on their own, so each such cluster gets a new one.
    fn founding_genesis(&mut self) -> usize {
        if !self.is_unattended {
            return self.ordered;
        }
        let genesis = self.begin(None);
        self.add(None, genesis);
        genesis
    }

    /// Returns the index of the [`Genesis`] for a newly seen cluster that starts from a snapshot: a restore if it has no `predecessors`, and otherwise a forced recovery. The direct predecessor may never have run, so the last known one is the source.
    fn genesis_of(&mut self, predecessors: &[Predecessor], restore: Option<usize>) -> usize {
        let restore = restore.unwrap_or(self.ordered);
        if predecessors.is_empty() {
            return restore;
        }

        let known = predecessors.iter().rev().find_map(|it| {
            let cluster = self.find(ClusterId(it.cluster))?;
            Some((NodeId(it.node), Point { cluster, index: Index(it.index), term: Term(it.term) }))
        });
        known.inspect(|(id, point)| self.check_forced(*id, *point));
        let genesis = self.begin(known.map(|(_, point)| point).or(self.geneses[restore].source));
        let used = known.and_then(|(id, _)| self.used_before_force.get(&id).copied());
        self.geneses[genesis].min_bumped = Some(used.unwrap_or_default());
        genesis
    }

    /// Registers `cluster`, which server `id` is the first to report, and returns the index of its [`Records`]. Checks that a bootstrap results in only one cluster id.
    pub(super) fn discover(&mut self, id: NodeId, cluster: ClusterId, genesis: usize) -> usize {
        if self.geneses[genesis].source.is_some() {
            return self.add(Some(cluster), genesis);
        }

        let number = (0..self.clusters.len()).find(|it| self.records(*it).genesis == genesis);
        self.select(number.expect("a founding has its records"));
        let known = *self.own.id.get_or_insert(cluster);
        if known != cluster {
            let detail = format!("{id} joined {cluster}, but another server joined {known}");
            self.report(Property::OneCluster, detail);
        }
        self.selected
    }

    /// Adds a [`Genesis`] whose model is the state at `source`, and returns its index.
    pub(super) fn begin(&mut self, source: Option<Point>) -> usize {
        let model = source.map_or_else(Model::default, |Point { cluster, index, term }| {
            let records = self.records(cluster);
            let mut model = self.first_model(records);
            model.replay(&records.log_matching.up_to(index, term));
            model
        });

        // If no server ever loaded the source cluster's initial snapshot, its required revision bump carries over to this cluster.
        let unloaded =
            source.map(|it| self.records(it.cluster)).filter(|it| it.bumped_to.is_none());
        let min_bumped = unloaded.and_then(|records| self.geneses[records.genesis].min_bumped);
        self.geneses.push(Genesis { source, model, min_bumped, ..Genesis::default() });
        self.geneses.len() - 1
    }

    /// Adds the [`Records`] of a new cluster, and returns their index.
    fn add(&mut self, id: Option<ClusterId>, genesis: usize) -> usize {
        let Genesis { source, model, .. } = &self.geneses[genesis];
        self.clusters.push(Records {
            id,
            genesis,
            state_machine: source.map_or_default(|_| StateMachine::after_snapshot()),
            floor: Floor::new(self.spares),
            answers: Answers::new(model.clone()),
            ..Records::default()
        });
        self.clusters.len() - 1
    }
}
