//! Invariants of every run, checked at every step; one property per file.
//!
//! The simulator reports the actions of each server to the [`Watch`], which keeps its own records
//! of writes, leaders and commits. Where it can, the watch checks these records instead of what a
//! server reports about itself. It keeps them for each cluster (`clusters`).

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

/// Checks all invariants. It keeps only the first violation.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch {
    violation: Option<Violation>,
    /// The name of the only property whose violation ends the run, if there is one.
    pub(super) hunted: Option<String>,
    /// The first violation that did not end the run.
    pub(super) passed: Option<Violation>,
    pub(super) counts: Counts,
    /// Emptied machines keep their flags. They found a cluster if they reach no member.
    pub(super) is_unattended: bool,
    /// The clusters whose data the operator has started with `force-new-cluster`.
    pub(super) forced: BTreeSet<ClusterId>,
    /// The highest revision that was used when each member was first forced.
    pub(super) used_before_force: BTreeMap<NodeId, Revision>,
    /// The wall clocks may be wrong, so they do not order the revisions that they give.
    has_wrong_clocks: bool,
    /// The number of snapshots that servers have installed.
    pub(super) installed: u64,
    /// Dead voters may be removed while more than this many are left.
    spares: Option<usize>,
    /// The records of the cluster whose server has its turn, and their number.
    own: Records,
    selected: usize,
    /// The records of all clusters. The selected place is empty.
    clusters: Vec<Records>,
    /// The number of the cluster that the clients and the operator use.
    followed: usize,
    /// The foundings, restores and forces so far.
    geneses: Vec<Genesis>,
    /// The last founding or restore that the operator has ordered.
    ordered: usize,
    /// Every server that has ever started, and the number of its records.
    homes: BTreeMap<NodeId, usize>,
    /// Those of them that have had a cluster.
    entered: BTreeSet<NodeId>,
    /// The servers that have asked to leave, or lost their data.
    may_go: BTreeSet<NodeId>,
    /// The servers that have been non-voters since they began empty.
    non_voters: BTreeSet<NodeId>,
    /// Clusters that are being created: their first entry and its hard state.
    founding: BTreeMap<NodeId, (HardState, Entry)>,
    /// The last durable entry of each server when the operator copied its directory. The original may go on.
    copied: BTreeMap<NodeId, Index>,
    /// The data directory of each server.
    directories: BTreeMap<NodeId, Directory>,
    /// The directories of all servers that have joined a cluster.
    used: BTreeSet<Directory>,
}

/// The records of one cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    /// Its id, once a server has entered it.
    id: Option<ClusterId>,
    /// The number of its genesis.
    genesis: usize,
    /// The revision of its first snapshot, if that has a bump, once a server has loaded it.
    bumped_to: Option<Revision>,
    /// The compacted revision of its first snapshot, once a server has loaded that.
    first_compacted: Option<Revision>,
    /// The number of voters in that snapshot.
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
    seen: BTreeMap<NodeId, Outline>,
    /// The last revision that each server could show to its clients.
    shown: BTreeMap<NodeId, Revision>,
}

impl Records {
    fn configurations_in_play(&self) -> Vec<Configuration> {
        self.configurations.since(self.floor.index())
    }
}

impl Watch {
    /// Creates a watch. Dead voters may be removed while more than `spares` are left.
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

    /// Notes that the repairs of server `id` are durable, and that it begins to send messages.
    pub(super) fn runs(&mut self, id: NodeId) {
        self.founding.remove(&id);
        self.select(self.home_of(id));
        self.own.durability.repaired(id);
    }

    /// Checks server `id` after it has processed its inputs.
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

    /// Checks a write of server `id` to its log when it is submitted.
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

    /// Notes that the writes of server `id` are durable up to this number.
    pub(super) fn persisted(&mut self, id: NodeId, number: ReadyNumber) {
        self.own.durability.persisted(id, number);
    }

    /// Notes that server `id` replaced its log and its store by a snapshot.
    pub(super) fn installs(&mut self, id: NodeId, meta: &SnapshotMeta) {
        self.installed += 1;
        self.own.durability.installs(id, meta.index);
        self.own.configurations.starts(id, meta, &[]);
    }

    /// Checks a message of server `id` to `to`.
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
                // The entries of an earlier term may have been replaced since.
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
            // A follower that learns of a commit may have a later configuration than its leader used.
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

    /// Notes the setting `non-voter` of a server that starts.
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

    /// Checks that no non-voter is among the voters, of which `durability` demands a majority for each commit.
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

    /// Checks the hash of the store of server `id` after the entry at `index`.
    pub(super) fn reaches(&mut self, id: NodeId, index: Index, hash: StateHash) {
        let same = self.own.state_machine.reaches(id, index, hash);
        self.hold(Property::StateMachineSafety, same);
    }

    /// Checks that a member that server `id` learned of exists and belongs to this cluster, and
    /// that newer information replaces older.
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

    /// Returns whether the cluster survives the loss of a disk. Before a majority of the first
    /// voters has the first entry, only its creator may have it, and nothing was acknowledged.
    pub(super) fn is_founded(&self) -> bool {
        self.entries() > u64::from(self.geneses[self.current().genesis].source.is_some())
    }

    /// Notes that server `id` asked to leave, so it may lose its vote.
    pub(super) fn may_go(&mut self, id: NodeId) {
        self.may_go.insert(id);
    }

    /// Notes that a tool has asked for the promotion of the member with this id.
    pub(super) fn may_promote(&mut self, id: u64) {
        self.select(self.followed);
        self.own.seats.may_promote(id);
    }

    /// Returns whether the removal of server `id` by a tool is committed.
    pub(super) fn is_expelled(&self, id: NodeId) -> bool {
        self.records(self.home_of(id)).seats.is_expelled(id)
    }

    /// Notes that server `id` lost its disk, so no leader can have its log any more.
    pub(super) fn is_gone(&mut self, id: NodeId) {
        self.may_go(id);
        self.select(self.home_of(id));
        self.own.configurations.forget(id);
    }

    /// Returns the number of committed entries in the cluster of server `id`.
    pub(super) fn entries_for(&self, id: NodeId) -> u64 {
        self.records(self.home_of(id)).state_machine.last().0
    }

    /// Returns whether a majority without server `id` holds an entry after the first `committed` ones.
    pub(super) fn has_advanced_without(&self, id: NodeId, committed: u64) -> bool {
        let own = self.records(self.home_of(id));
        let last = own.state_machine.last_before(mokv::types::Term(u64::MAX));
        last.is_some_and(|(index, stamp)| {
            let in_play = own.configurations_in_play();
            index.0 > committed && own.durability.is_held_without(id, index, stamp, &in_play)
        })
    }

    /// Notes that a client may rely on a lease until this time.
    pub(super) fn promises(&mut self, lease: i64, until_us: u64) {
        self.select(self.followed);
        let in_time = self.own.lifetimes.promises(lease, until_us);
        self.hold(Property::Leases, in_time);
    }

    /// Returns the model, which has all committed commands.
    pub(super) fn model(&self) -> &Model {
        &self.current().answers.model
    }

    /// Returns the revisions that neither a call of the history nor the upgrade made.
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

    /// Returns the last committed configuration and all later ones in any log. Any may be in force.
    pub(super) fn configurations_in_play(&self) -> Vec<Configuration> {
        self.current().configurations_in_play()
    }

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
