//! One founding or restore gives one cluster that acknowledges writes. A server that lost its disk never
//! founds a second one while the first can be reached, even if it may bootstrap. A data directory that
//! has belonged to a cluster never founds another, alone or with others, whatever can be reached.
//!
//! ```text
//!   founding ──> cluster A ── backup ──> restore ──> copy 1, copy 2, copy 3 ──> cluster B
//!                    └─────── the log of one member ──> force ──> cluster C
//! ```
//!
//! Each cluster has its own [`Records`], and so has each restored copy. The model of one that begins with
//! a snapshot comes from the entries of its source, never from that snapshot. Only a bumped revision comes from there,
//! and must not be below any that a cluster had used before.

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

/// Only a bump reaches this revision.
const BUMPED: i64 = 1_000_000_000;

/// A data directory: the number of its machine, and how many directories that machine lost before.
pub(crate) type Directory = (usize, u32);

/// A state of a cluster: the number of its records, and the last entry of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    pub(super) cluster: usize,
    pub(crate) index: Index,
    pub(super) term: Term,
}

/// Returns the id under which a restored copy has its records. The cluster that it founds may take its own.
pub(crate) fn of_copy(cluster: ClusterId) -> ClusterId {
    ClusterId(!cluster.0)
}

/// A founding, a restore or a force.
#[derive(Clone, Debug, Default)]
pub(super) struct Genesis {
    /// The first state, unless that is empty.
    pub(super) source: Option<Point>,
    model: Model,
    /// The least first revision, if that must be bumped.
    min_bumped: Option<Revision>,
    /// The number of members that a restore is meant for, or 0.
    members: usize,
    is_unattended: bool,
    /// The cluster that has acknowledged a write.
    acknowledger: Option<ClusterId>,
}

impl Watch {
    /// Notes that the operator founds a new cluster.
    pub(crate) fn expect_founding(&mut self) {
        self.ordered = self.begin(None);
        self.followed = self.add(None, self.ordered);
    }

    /// Notes that the operator restores this state for so many members. Returns the genesis.
    pub(crate) fn expect_restore(&mut self, source: Point, members: usize, bumps: bool) -> usize {
        self.ordered = self.begin(Some(source));
        if bumps {
            self.geneses[self.ordered].min_bumped = Some(self.highest_revision());
        }
        self.geneses[self.ordered].members = members;
        self.geneses[self.ordered].is_unattended = self.is_unattended;
        self.ordered
    }

    /// Returns the highest revision that any cluster has used, as far as a bump must exceed it.
    pub(crate) fn highest_revision(&self) -> Revision {
        let used = (0..self.clusters.len()).map(|at| self.records(at).answers.model.revision());
        let ordered = used.filter(|revision| !self.has_wrong_clocks || *revision < BUMPED);
        Revision(ordered.max().unwrap_or(0).cast_unsigned())
    }

    /// Notes that the operator lets a restore begin with any number of members.
    #[cfg(test)]
    pub(crate) fn expect_no_majority(&mut self, genesis: usize) {
        self.geneses[genesis].members = 0;
    }

    /// Notes that the restored server `id` has chosen its cluster.
    pub(crate) fn adopts(&mut self, id: NodeId, cluster: ClusterId) {
        if self.find(cluster).is_none() {
            self.discover(id, cluster, self.records(self.home_of(id)).genesis);
        }
    }

    /// Returns the number of the last founding, restore or force.
    pub(crate) fn newest_genesis(&self) -> usize {
        self.geneses.len() - 1
    }

    /// Returns the genesis of the cluster of server `id`.
    pub(crate) fn genesis_for(&self, id: NodeId) -> usize {
        self.records(self.home_of(id)).genesis
    }

    /// Returns whether the cluster of server `id` has begun with an unattended restore.
    pub(crate) fn is_of_last_restore(&self, id: NodeId) -> bool {
        self.genesis_for(id) == self.ordered && self.geneses[self.ordered].is_unattended
    }

    /// Returns the genesis of the cluster that the clients use.
    pub(crate) fn followed_genesis(&self) -> usize {
        self.current().genesis
    }

    /// Returns whether server `id` is in the cluster that the clients use.
    pub(crate) fn is_followed(&self, id: NodeId) -> bool {
        self.home_of(id) == self.followed
    }

    /// Lets the clients use the cluster of a genesis. Returns false if none has committed an entry.
    pub(crate) fn follow(&mut self, genesis: usize) -> bool {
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

    /// Notes that all servers have the directories again that they had at this copy.
    pub(crate) fn roll_back(&mut self, copy: Records) {
        self.clusters.push(copy);
        self.followed = self.clusters.len() - 1;
    }

    /// Returns whether the cluster of the clients exists.
    pub(crate) fn has_cluster(&self) -> bool {
        self.current().id.is_some()
    }

    /// Checks the state that a server recovered at its start. `restore` is the genesis of the last restore
    /// on its machine.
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

    /// Checks the store that server `id` has loaded from the first snapshot of its cluster.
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
            // No configuration precedes this one.
            let _ = own.floor.commits(snapshot.index, first, &self.may_go);
            let _ = (own.removed.commits(first), own.seats.commits(first, &mut Counts::default()));
        }
        if self.own.first_compacted != Some(compacted) || !self.first_model(&self.own).is_in(store)
        {
            let detail = format!("{id} begins with another state than was restored or forced");
            self.report(Property::Restore, detail);
        }
    }

    /// Checks the first revision of the selected cluster, and lets its model continue there.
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

    /// Returns the model of a cluster's first snapshot.
    fn first_model(&self, records: &Records) -> Model {
        let mut model = self.geneses[records.genesis].model.clone();
        records.bumped_to.inspect(|first| model.bump_to(*first));
        model.keep_from(records.first_compacted.unwrap_or_default().0.cast_signed());
        model
    }

    /// Notes that server `id` founds a cluster with this first entry.
    pub(crate) fn founds(&mut self, id: NodeId, hard_state: HardState, entry: Entry) {
        if self.directories.get(&id).is_some_and(|it| self.used.contains(it)) {
            let detail = format!("{id} founds a cluster in a directory that has had one");
            self.report(Property::OneCluster, detail);
        }
        self.founding.insert(id, (hard_state, entry));
    }

    /// Returns whether server `id` has ever had a cluster, and so may have data.
    pub(crate) fn has_entered(&self, id: NodeId) -> bool {
        self.entered.contains(&id)
    }

    /// Notes the data directory of server `id`.
    pub(crate) fn uses(&mut self, id: NodeId, directory: Directory) {
        self.directories.insert(id, directory);
    }

    /// Notes that a directory has never had any data of the cluster that it has given up.
    pub(crate) fn is_unused(&mut self, directory: Directory) {
        self.used.remove(&directory);
    }

    /// Notes that server `id` joined `cluster`. Returns whether other records had its calls so far.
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
        // It drops the members of other clusters, and may hear of them again from before they had one.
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

    /// Checks the cluster that acknowledges a write. A restored one must have begun with a majority of its
    /// members as voters, so that no write depends on one disk.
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

    /// Returns the number of the records that have server `id`. One without a cluster is in any.
    pub(super) fn home_of(&self, id: NodeId) -> usize {
        self.homes.get(&id).copied().unwrap_or(self.followed)
    }

    pub(super) fn select(&mut self, number: usize) {
        if number != self.selected {
            std::mem::swap(&mut self.own, &mut self.clusters[self.selected]);
            std::mem::swap(&mut self.own, &mut self.clusters[number]);
            self.selected = number;
        }
    }

    /// Returns the number of a cluster's records. After a rollback, the later ones count.
    pub(super) fn find(&self, cluster: ClusterId) -> Option<usize> {
        (0..self.clusters.len()).rfind(|number| self.records(*number).id == Some(cluster))
    }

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
        // A crash may undo the creation of a cluster: no other server knows of it yet.
        if !self.founding.contains_key(&id) {
            self.hold(Property::Durability, kept);
        }
        self.own.monotonic.restarts(id);
        self.own.locks.restarts(id);
        self.own.configurations.starts(id, snapshot, entries);
        let matching = self.own.log_matching.writes(Some(snapshot.term), entries);
        self.hold(Property::LogMatching, matching);
    }

    /// Returns the genesis of an unknown cluster that begins empty.
    fn founding_genesis(&mut self) -> usize {
        if !self.is_unattended {
            return self.ordered;
        }
        let genesis = self.begin(None);
        self.add(None, genesis);
        genesis
    }

    /// Returns the genesis of an unknown cluster. The predecessor of a forced one may never have run.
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

    /// Returns the number of the records of a cluster that server `id` is the first to name.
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

    /// Adds a genesis, and returns its number.
    pub(super) fn begin(&mut self, source: Option<Point>) -> usize {
        let model = source.map_or_else(Model::default, |Point { cluster, index, term }| {
            let records = self.records(cluster);
            let mut model = self.first_model(records);
            model.replay(&records.log_matching.up_to(index, term));
            model
        });

        // A source that no server has loaded passes its bump on.
        let unloaded =
            source.map(|it| self.records(it.cluster)).filter(|it| it.bumped_to.is_none());
        let min_bumped = unloaded.and_then(|records| self.geneses[records.genesis].min_bumped);
        self.geneses.push(Genesis { source, model, min_bumped, ..Genesis::default() });
        self.geneses.len() - 1
    }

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
