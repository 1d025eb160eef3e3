//! The safety invariants that the simulator checks after every step of a run, with one property per file.
//!
//! The simulator reports the actions of each server to the [`Watch`], which keeps its own records of writes, leaders and commits. Where possible, the checks use these records instead of what a server reports about itself. A run can have several clusters, and each has its own records (see `clusters`).

mod access;
mod ahead;
mod answers;
mod calls;
mod clusters;
mod completeness;
mod copies;
mod durability;
mod election;
mod floor;
mod history;
mod leader_votes;
mod leases;
mod locks;
mod log_matching;
mod monotonic;
mod one_change;
mod overlap;
mod removed;
mod seats;
mod seen;
mod state_machine;

use std::collections::{BTreeMap, BTreeSet};

use super::model::Model;
use super::stranger::STRANGER;
use super::violation::{Property, Violation};
use access::Access;
use answers::Answers;
use clusters::{Directory, Genesis};
pub(crate) use clusters::{Point, of_copy};
use durability::Durability;
use election::Elections;
use floor::Floor;
use history::Configurations;
use leases::Lifetimes;
use locks::Locks;
use log_matching::LogMatching;
use mokv::gossip::Member;
use mokv::raft::{Message, Outline, ReadyNumber, RoleName};
use mokv::replica::{PeerMessage, Persist, Replica};
use mokv::store::StateHash;
use mokv::types::{
    ClusterId, Configuration, Entry, EntryKind, HardState, Index, NodeId, Revision, SnapshotMeta,
};
use monotonic::Monotonic;
use removed::Removed;
use seats::Seats;
pub use seen::{Counts, Seen};
use state_machine::StateMachine;

/// Identifies an entry for comparison: its term and its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    term: mokv::types::Term,
    crc: u32,
}

/// Observes all servers of a run and checks all invariants. Only the first violation is kept.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch {
    violation: Option<Violation>,
    /// If set, only a violation of the property with this name ends the run. Mutation testing uses this.
    pub(super) hunted: Option<String>,
    /// The first violation of a property other than `hunted`. It did not end the run.
    pub(super) passed: Option<Violation>,
    pub(super) counts: Counts,
    /// Whether no operator supervises the servers. Wiped machines then restart with unchanged flags, and may bootstrap a new cluster if they reach no member.
    pub(super) is_unattended: bool,
    /// The clusters whose data the operator has started with `force-new-cluster`.
    pub(super) forced: BTreeSet<ClusterId>,
    /// For each member on which a forced recovery was started, the highest revision that had been used at its first attempt.
    pub(super) used_before_force: BTreeMap<NodeId, Revision>,
    /// Whether the wall clocks may be skewed. Revision bumps are derived from them, and then need not increase.
    has_wrong_clocks: bool,
    /// The number of snapshots that servers have installed.
    pub(super) installed: u64,
    /// Dead voters may be removed as long as at least this many voters remain. `None` forbids their removal.
    spares: Option<usize>,
    /// The records of the cluster whose server is currently running, moved out of `clusters`.
    own: Records,
    /// The index in `clusters` from which `own` was taken.
    selected: usize,
    /// The records of all clusters. The element at `selected` is only a placeholder for `own`.
    clusters: Vec<Records>,
    /// The index of the cluster that the clients and the operator use.
    followed: usize,
    /// Every bootstrap, restore and forced recovery so far.
    geneses: Vec<Genesis>,
    /// The index in `geneses` of the last bootstrap or restore that the operator requested.
    ordered: usize,
    /// Maps every server that has ever started to the index of its cluster in `clusters`.
    homes: BTreeMap<NodeId, usize>,
    /// The servers that have ever belonged to a cluster.
    entered: BTreeSet<NodeId>,
    /// The servers whose removal from the voters is legitimate, because they asked to leave or lost their data.
    may_go: BTreeSet<NodeId>,
    /// The servers that have been configured as non-voters ever since they started with an empty disk.
    non_voters: BTreeSet<NodeId>,
    /// The servers that are bootstrapping a cluster, each with its initial hard state and first entry.
    founding: BTreeMap<NodeId, (HardState, Entry)>,
    /// The last durable index of each server at the time the operator copied its directory. The original server may append more entries afterwards.
    copied: BTreeMap<NodeId, Index>,
    /// The data directory of each server.
    directories: BTreeMap<NodeId, Directory>,
    /// The directories of all servers that have joined a cluster.
    used: BTreeSet<Directory>,
}

/// The state of all invariant checks for one cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    /// The cluster's id, once a server has joined it.
    id: Option<ClusterId>,
    /// The index of the [`Genesis`] that created the cluster.
    genesis: usize,
    /// The bumped revision of the cluster's initial snapshot. `None` if there was no bump, or no server has loaded the snapshot yet.
    bumped_to: Option<Revision>,
    /// The compacted revision of the cluster's initial snapshot, once a server has loaded it.
    first_compacted: Option<Revision>,
    /// The number of voters in the cluster's initial snapshot.
    first_voters: usize,
    elections: Elections,
    monotonic: Monotonic,
    log_matching: LogMatching,
    state_machine: StateMachine,
    durability: Durability,
    configurations: Configurations,
    floor: Floor,
    answers: Answers,
    access: Access,
    locks: Locks,
    lifetimes: Lifetimes,
    removed: Removed,
    seats: Seats,
    /// The Raft state of each server after its previous step.
    seen: BTreeMap<NodeId, Outline>,
    /// The last revision that each server could report to its clients.
    shown: BTreeMap<NodeId, Revision>,
}

impl Records {
    fn configurations_in_play(&self) -> Vec<Configuration> {
        self.configurations.since(self.floor.index())
    }
}

impl Watch {
    /// Creates the checker for a run. Dead voters may be removed as long as at least `spares` voters remain.
    pub(super) fn new(spares: Option<usize>, has_wrong_clocks: bool) -> Watch {
        let mut watch = Watch { spares, has_wrong_clocks, ..Watch::default() };
        watch.expect_founding();
        watch.own = std::mem::take(&mut watch.clusters[0]);
        watch
    }

    /// Returns the violation that ends the run.
    pub(super) fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Records a violation, unless there is one already.
    pub(super) fn report(&mut self, property: Property, detail: String) {
        let ends_run = self.hunted.as_ref().is_none_or(|name| name == property.name());
        let first = if ends_run { &mut self.violation } else { &mut self.passed };
        first.get_or_insert(Violation { property, detail });
    }

    /// Records that server `id` has made its repairs after recovery durable, and begins to send messages.
    pub(super) fn runs(&mut self, id: NodeId) {
        self.founding.remove(&id);
        self.select(self.home_of(id));
        self.own.durability.repaired(id);
    }

    /// Checks the Raft state of server `id` after it has processed its inputs.
    pub(super) fn stepped<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        let raft = replica.raft();
        let outline = raft.outline();
        let before = self.own.seen.insert(id, outline);
        if before == Some(outline) {
            return;
        }

        let monotonic = self.own.monotonic.stepped(id, outline);
        self.hold(Property::Monotonicity, monotonic);
        let in_force = self.own.configurations.in_force(id, outline.configuration_index);
        self.hold(Property::OneChange, in_force);

        if outline.role != RoleName::Leader {
            return;
        }

        let term = outline.hard_state.term;
        let elected =
            before.is_none_or(|seen| seen.role != RoleName::Leader || seen.hard_state.term != term);
        if elected {
            let safe = self.own.elections.leads(id, term);
            self.hold(Property::ElectionSafety, safe);
            let complete = completeness::leads(&self.own.state_machine, id, term, raft);
            self.hold(Property::LeaderCompleteness, complete);
        }

        let votes = leader_votes::leads(id, outline, raft.configuration());
        self.hold(Property::QuorumOverlap, votes);
        let commit = self.own.monotonic.last_commit().max(self.own.state_machine.last());
        let one = one_change::leads(&self.own.configurations, id, commit);
        self.hold(Property::OneChange, one);
    }

    /// Checks a log write of server `id` when it is submitted to the disk.
    pub(super) fn persists<R>(&mut self, id: NodeId, persist: &Persist, replica: &Replica<R>) {
        let raft = replica.raft();
        if let Some(first) = persist.entries.first() {
            let before = raft.term_at(first.index().prev());
            let matching = self.own.log_matching.writes(before, &persist.entries);
            self.hold(Property::LogMatching, matching);
            self.own.configurations.truncates(id, first.index());
        }

        for entry in persist.entries.iter().filter(|e| e.kind() == EntryKind::Configuration) {
            let leads = raft.outline().role == RoleName::Leader;
            let commit_term = raft.term_at(raft.outline().commit);
            if leads {
                let after_commit = one_change::proposes(entry, commit_term);
                self.hold(Property::OneChange, after_commit);
            }
            let overlaps = self.own.configurations.appends(id, entry);
            self.hold(Property::QuorumOverlap, overlaps);
        }

        self.own.durability.hands_over(id, persist);
    }

    /// Records that the log writes of server `id` are durable up to the `Ready` with this number.
    pub(super) fn persisted(&mut self, id: NodeId, number: ReadyNumber) {
        self.own.durability.persisted(id, number);
    }

    /// Records that server `id` replaced its log and its store by a snapshot.
    pub(super) fn installs(&mut self, id: NodeId, meta: &SnapshotMeta) {
        self.installed += 1;
        self.own.durability.installs(id, meta.index);
        self.own.configurations.starts(id, meta, &[]);
    }

    /// Checks that server `id` sends a vote or acknowledges entries only after they are durable.
    pub(super) fn sends<R>(
        &mut self,
        id: NodeId,
        to: NodeId,
        message: &PeerMessage,
        replica: &Replica<R>,
    ) {
        let PeerMessage::Raft(message) = message else { return };
        let kept = match message {
            Message::Appended { match_index, term } => {
                // An acknowledgement from an earlier term may refer to entries that have since been replaced, so compare the entry's term only for the current term.
                let is_current = *term == replica.raft().outline().hard_state.term;
                let held = replica.raft().term_at(*match_index).filter(|_| is_current);
                let durable = self.own.durability.acknowledges(id, *term, *match_index, held);
                durable.and_then(|()| self.own.durability.is_in(id, *term))
            }
            Message::VoteReply { term, granted: true } => self.own.durability.votes(id, *term, to),
            _ => Ok(()),
        };
        self.hold(Property::Durability, kept);
    }

    /// Checks an entry that server `id` applies.
    pub(super) fn applies<R>(
        &mut self,
        id: NodeId,
        entry: &Entry,
        replica: &Replica<R>,
        now_us: u64,
    ) {
        let stamp = Stamp::of(entry);
        let term = replica.raft().outline().hard_state.term;
        let (same, is_first) = self.own.state_machine.applies(id, term, entry);
        self.hold(Property::StateMachineSafety, same);
        self.check_own_copy(id, entry);

        if is_first {
            let once = self.own.answers.commits(entry);
            self.hold(Property::Answers, once);

            let refused = std::mem::take(&mut self.own.answers.model.refused);
            refused.iter().for_each(|_| self.counts.add(Seen::RefusedCommand));
            let named = self.own.access.commits(entry, &refused, &self.own.answers.model);
            self.hold(Property::Access, named);

            self.check_withdrawals();
            for lease in std::mem::take(&mut self.own.answers.model.expired) {
                let in_time = self.own.lifetimes.expires(lease, now_us);
                self.hold(Property::Leases, in_time);
            }

            // The follower that applies the entry may have another configuration than the leader used to commit it, so accept the adjacent configurations too.
            let configuration = self.own.configurations.around(replica.raft().configuration());
            let durable = self.own.durability.is_committed(entry.index(), stamp, &configuration);
            self.hold(Property::Durability, durable);
        }

        if entry.kind() == EntryKind::Configuration {
            let configuration = Configuration::decode(entry.body())
                .expect("an entry that was applied passed its checks");
            let fair = self.own.floor.commits(entry.index(), &configuration, &self.may_go);
            self.hold(Property::VotersFloor, fair);
            self.check_non_voters(&configuration);
            if is_first {
                let gone = self.own.removed.commits(&configuration);
                self.hold(Property::Removal, gone);
                let seated = self.own.seats.commits(&configuration, &mut self.counts);
                self.hold(Property::Seats, seated);
            }
        }
    }

    /// Records the `non-voter` setting of a starting server. One that starts empty as a non-voter must never vote. One that already has data may be a voter, and may then be demoted.
    pub(super) fn has_setting(&mut self, id: NodeId, is_non_voter: bool, is_empty: bool) {
        if !is_non_voter {
            self.non_voters.remove(&id);
        } else if is_empty {
            self.non_voters.insert(id);
            self.counts.add(Seen::NonVoter);
        } else {
            self.may_go(id);
        }
    }

    /// Checks that no non-voter is listed as a voter. Otherwise its disk would count towards the majority in the durability check.
    fn check_non_voters(&mut self, configuration: &Configuration) {
        if let Some(id) = self.non_voters.iter().find(|id| configuration.is_voter(**id)) {
            self.report(Property::Seats, format!("the non-voter {id} counts for the quorum"));
        }
    }

    fn check_withdrawals(&mut self) {
        let mut deleted = Vec::new();
        for (version, is_deleted) in std::mem::take(&mut self.own.answers.model.withdrawn) {
            self.counts.add(if is_deleted { Seen::WithdrawnKey } else { Seen::SparedKey });
            deleted.extend(is_deleted.then_some(version));
        }
        let kept = self.own.locks.commits(&deleted, &self.own.answers.model);
        self.hold(Property::Locks, kept);
    }

    /// Checks that the store of server `id` has the same hash after entry `index` as the store of any other server.
    pub(super) fn reaches(&mut self, id: NodeId, index: Index, hash: StateHash) {
        let same = self.own.state_machine.reaches(id, index, hash);
        self.hold(Property::StateMachineSafety, same);
    }

    /// Checks a gossip update that server `id` accepted: `member` must exist and belong to this cluster, and the update must not be older than the previous one.
    pub(super) fn hears(&mut self, id: NodeId, member: &Member, has_cluster: bool) {
        if member.id == STRANGER && has_cluster {
            let detail = format!("{id} knows a member of another cluster");
            self.report(Property::Membership, detail);
        }
        if member.id != STRANGER && !self.homes.contains_key(&member.id) {
            let detail = format!("{id} knows {}, which never existed", member.id);
            self.report(Property::Membership, detail);
        }
        let newer = self.own.monotonic.hears(id, member);
        self.hold(Property::Membership, newer);
    }

    /// Returns whether the cluster has committed an entry, and therefore survives the loss of a disk. Before that, only the server that created the cluster may have the first entry, and no write has been acknowledged.
    pub(super) fn is_founded(&self) -> bool {
        self.entries() > u64::from(self.geneses[self.current().genesis].source.is_some())
    }

    /// Allows server `id` to be removed from the voters, for example because it asked to leave.
    pub(super) fn may_go(&mut self, id: NodeId) {
        self.may_go.insert(id);
    }

    /// Allows the learner with member id `id` to become a voter, because its promotion was requested through the API.
    pub(super) fn may_promote(&mut self, id: u64) {
        self.select(self.followed);
        self.own.seats.may_promote(id);
    }

    /// Returns whether a removal of server `id` through etcd's member API is committed.
    pub(super) fn is_expelled(&self, id: NodeId) -> bool {
        self.records(self.home_of(id)).seats.is_expelled(id)
    }

    /// Records that server `id` lost its disk. The configurations in its log can then no longer take effect.
    pub(super) fn is_gone(&mut self, id: NodeId) {
        self.may_go(id);
        self.select(self.home_of(id));
        self.own.configurations.forget(id);
    }

    /// Returns the number of committed entries in the cluster of server `id`.
    pub(super) fn entries_for(&self, id: NodeId) -> u64 {
        self.records(self.home_of(id)).state_machine.last().0
    }

    /// Returns whether the cluster has committed more than `committed` entries, and a majority that excludes server `id` has the last one on disk.
    pub(super) fn has_advanced_without(&self, id: NodeId, committed: u64) -> bool {
        let own = self.records(self.home_of(id));
        let last = own.state_machine.last_before(mokv::types::Term(u64::MAX));
        last.is_some_and(|(index, stamp)| {
            let in_play = own.configurations_in_play();
            index.0 > committed && own.durability.is_held_without(id, index, stamp, &in_play)
        })
    }

    /// Records that a client may rely on `lease` until `until_us`, and checks that it has not expired earlier.
    pub(super) fn promises(&mut self, lease: i64, until_us: u64) {
        self.select(self.followed);
        let in_time = self.own.lifetimes.promises(lease, until_us);
        self.hold(Property::Leases, in_time);
    }

    /// Returns the model of the store, with all committed commands applied.
    pub(super) fn model(&self) -> &Model {
        &self.current().answers.model
    }

    /// Returns the revisions that neither an operation in the history nor the format upgrade accounts for.
    pub(super) fn unrecorded(&self) -> &[Revision] {
        &self.current().answers.unrecorded
    }

    /// Returns the revision of the cluster's upgrade, if there was one.
    pub(super) fn upgrade(&self) -> Option<Revision> {
        self.current().answers.upgrade
    }

    /// Returns the number of committed entries.
    pub(super) fn entries(&self) -> u64 {
        self.current().state_machine.last().0
    }

    /// Returns the configurations that may be in effect on some server: the last committed one, and all later ones in any log.
    pub(super) fn configurations_in_play(&self) -> Vec<Configuration> {
        self.current().configurations_in_play()
    }

    /// Reports a violation of `property` if `result` is an error.
    fn hold(&mut self, property: Property, result: Result<(), String>) {
        if let Err(detail) = result {
            self.report(property, detail);
        }
    }
}

impl Stamp {
    fn of(entry: &Entry) -> Stamp {
        let record = entry.record();
        let crc = record.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
        Stamp { term: entry.term(), crc }
    }
}
