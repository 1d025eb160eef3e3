//! Invariants of every run, checked at every step; one property per file.
//!
//! The simulator reports the actions of each server to the [`Watch`], which keeps its own records
//! of writes, leaders and commits. Where it can, the watch checks these records instead of what a
//! server reports about itself.

mod access;
mod answers;
mod completeness;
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
mod one_cluster;
mod overlap;
mod removed;
mod seats;
mod seen;
mod state_machine;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::history::{Call, Return};
use super::model::Model;
use super::server::Rpc;
use super::stranger::STRANGER;
use super::violation::{Property, Violation};
use super::workload::RequestId;
use access::Access;
use answers::Answers;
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
use mokv::service::{Error, Request};
use mokv::store::StateHash;
use mokv::types::{
    ClusterId, Configuration, Entry, EntryKind, Format, HardState, Index, NodeId, Revision,
    SnapshotMeta,
};
use monotonic::Monotonic;
use one_cluster::{Directory, OneCluster};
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
#[derive(Debug, Default)]
pub(super) struct Watch {
    violation: Option<Violation>,
    elections: Elections,
    monotonic: Monotonic,
    log_matching: LogMatching,
    state_machine: StateMachine,
    durability: Durability,
    configurations: Configurations,
    floor: Floor,
    one_cluster: OneCluster,
    answers: Answers,
    access: Access,
    locks: Locks,
    pub(super) counts: Counts,
    /// The number of snapshots that servers have installed.
    pub(super) installed: u64,
    lifetimes: Lifetimes,
    removed: Removed,
    seats: Seats,
    seen: BTreeMap<NodeId, Outline>,
    /// Every server that has ever started.
    existing: BTreeSet<NodeId>,
    /// Clusters that are being created: their first entry and its hard state.
    founding: BTreeMap<NodeId, (HardState, Entry)>,
}

impl Watch {
    /// Creates a watch. Dead voters may be removed while more than `spares` are left.
    pub(super) fn new(spares: Option<usize>) -> Watch {
        Watch { floor: Floor::new(spares), ..Watch::default() }
    }

    /// Returns the first violation.
    pub(super) fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Records a violation, unless there is one already.
    pub(super) fn report(&mut self, property: Property, detail: String) {
        self.violation.get_or_insert(Violation { property, detail });
    }

    /// Checks the state that server `id` recovered at its start.
    pub(super) fn starts(
        &mut self,
        id: NodeId,
        hard_state: HardState,
        snapshot: &SnapshotMeta,
        entries: &[Entry],
    ) {
        self.seen.remove(&id);
        self.existing.insert(id);
        let kept = self.durability.recovers(id, hard_state, snapshot, entries);
        // A crash may undo the creation of a cluster: no other server knows of it yet.
        if !self.founding.contains_key(&id) {
            self.hold(Property::Durability, kept);
        }
        self.monotonic.restarts(id);
        self.locks.restarts(id);
        self.configurations.starts(id, snapshot, entries);
    }

    /// Notes that the repairs of server `id` are durable, and that it begins to send messages.
    pub(super) fn runs(&mut self, id: NodeId) {
        self.founding.remove(&id);
        self.durability.repaired(id);
    }

    /// Checks server `id` after it has processed its inputs.
    pub(super) fn stepped<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        let raft = replica.raft();
        let outline = raft.outline();
        let before = self.seen.insert(id, outline);
        if before == Some(outline) {
            return;
        }
        let monotonic = self.monotonic.stepped(id, outline);
        self.hold(Property::Monotonicity, monotonic);
        let in_force = self.configurations.in_force(id, outline.configuration_index);
        self.hold(Property::OneChange, in_force);
        if outline.role != RoleName::Leader {
            return;
        }
        let term = outline.hard_state.term;
        let elected =
            before.is_none_or(|seen| seen.role != RoleName::Leader || seen.hard_state.term != term);
        if elected {
            let safe = self.elections.leads(id, term);
            self.hold(Property::ElectionSafety, safe);
            let complete = completeness::leads(&self.state_machine, id, term, raft);
            self.hold(Property::LeaderCompleteness, complete);
        }
        let votes = leader_votes::leads(id, outline, raft.configuration());
        self.hold(Property::QuorumOverlap, votes);
        let commit = self.monotonic.last_commit().max(self.state_machine.last());
        let one = one_change::leads(&self.configurations, id, commit);
        self.hold(Property::OneChange, one);
    }

    /// Checks a write of server `id` to its log when it is submitted.
    pub(super) fn persists<R>(&mut self, id: NodeId, persist: &Persist, replica: &Replica<R>) {
        let raft = replica.raft();
        if let Some(first) = persist.entries.first() {
            let before = raft.term_at(first.index().prev());
            let matching = self.log_matching.writes(before, &persist.entries);
            self.hold(Property::LogMatching, matching);
            self.configurations.truncates(id, first.index());
        }
        for entry in persist.entries.iter().filter(|e| e.kind() == EntryKind::Configuration) {
            let leads = raft.outline().role == RoleName::Leader;
            let commit_term = raft.term_at(raft.outline().commit);
            if leads {
                let after_commit = one_change::proposes(entry, commit_term);
                self.hold(Property::OneChange, after_commit);
            }
            let overlaps = self.configurations.appends(id, entry);
            self.hold(Property::QuorumOverlap, overlaps);
        }
        self.durability.hands_over(id, persist);
    }

    /// Notes that the writes of server `id` are durable up to this number.
    pub(super) fn persisted(&mut self, id: NodeId, number: ReadyNumber) {
        self.durability.persisted(id, number);
    }

    /// Notes that server `id` replaced its log and its store by a snapshot.
    pub(super) fn installs(&mut self, id: NodeId, meta: &SnapshotMeta) {
        self.installed += 1;
        self.durability.installs(id, meta.index);
        self.configurations.starts(id, meta, &[]);
    }

    /// Notes that server `id` creates a cluster with this first entry.
    pub(super) fn founds(&mut self, id: NodeId, hard_state: HardState, entry: Entry) {
        let is_first = self.one_cluster.founds(&entry);
        self.hold(Property::OneCluster, is_first);
        self.founding.insert(id, (hard_state, entry));
    }

    /// Notes the data directory of server `id`.
    pub(super) fn uses(&mut self, id: NodeId, directory: Directory) {
        self.one_cluster.uses(id, directory);
    }

    /// Returns whether a cluster exists.
    pub(super) fn has_cluster(&self) -> bool {
        self.one_cluster.exists()
    }

    /// Notes that server `id` joined `cluster`.
    pub(super) fn enters(&mut self, id: NodeId, cluster: ClusterId) {
        if let Some((hard_state, entry)) = self.founding.remove(&id) {
            self.durability.founds(id, hard_state, &entry);
            let entries = std::slice::from_ref(&entry);
            self.configurations.starts(id, &SnapshotMeta::default(), entries);
        }
        let same = self.one_cluster.enters(id, cluster);
        self.hold(Property::OneCluster, same);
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
                let durable = self.durability.acknowledges(id, *term, *match_index, held);
                durable.and_then(|()| self.durability.is_in(id, *term))
            }
            Message::VoteReply { term, granted: true } => self.durability.votes(id, *term, to),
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
        let (same, is_first) = self.state_machine.applies(id, term, entry);
        self.hold(Property::StateMachineSafety, same);
        if is_first {
            let once = self.answers.commits(entry);
            self.hold(Property::Answers, once);
            let refused = std::mem::take(&mut self.answers.model.refused);
            refused.iter().for_each(|_| self.counts.add(Seen::RefusedCommand));
            let named = self.access.commits(entry, &refused, &self.answers.model);
            self.hold(Property::Access, named);
            self.check_withdrawals();
            for lease in std::mem::take(&mut self.answers.model.expired) {
                let in_time = self.lifetimes.expires(lease, now_us);
                self.hold(Property::Leases, in_time);
            }
            let configuration = self.deciding_configuration(replica);
            let durable = self.durability.is_committed(entry.index(), stamp, &configuration);
            self.hold(Property::Durability, durable);
        }
        if entry.kind() == EntryKind::Configuration {
            let configuration = Configuration::decode(entry.body())
                .expect("an entry that was applied passed its checks");
            let fair = self.floor.commits(entry.index(), &configuration);
            self.hold(Property::VotersFloor, fair);
            if is_first {
                let gone = self.removed.commits(&configuration);
                self.hold(Property::Removal, gone);
                let seated = self.seats.commits(&configuration, &mut self.counts);
                self.hold(Property::Seats, seated);
            }
        }
    }

    fn check_withdrawals(&mut self) {
        let mut deleted = Vec::new();
        for (version, is_deleted) in std::mem::take(&mut self.answers.model.withdrawn) {
            self.counts.add(if is_deleted { Seen::WithdrawnKey } else { Seen::SparedKey });
            deleted.extend(is_deleted.then_some(version));
        }
        let kept = self.locks.commits(&deleted, &self.answers.model);
        self.hold(Property::Locks, kept);
    }

    /// Checks the hash of the store of server `id` after the entry at `index`.
    pub(super) fn reaches(&mut self, id: NodeId, index: Index, hash: StateHash) {
        let same = self.state_machine.reaches(id, index, hash);
        self.hold(Property::StateMachineSafety, same);
    }

    /// Checks that a member that server `id` learned of exists and belongs to this cluster, and
    /// that newer information replaces older.
    pub(super) fn hears(&mut self, id: NodeId, member: &Member, has_cluster: bool) {
        if member.id == STRANGER && has_cluster {
            let detail = format!("{id} knows a member of another cluster");
            self.report(Property::Membership, detail);
        }
        if member.id != STRANGER && !self.existing.contains(&member.id) {
            let detail = format!("{id} knows {}, which never existed", member.id);
            self.report(Property::Membership, detail);
        }
        let newer = self.monotonic.hears(id, member);
        self.hold(Property::Membership, newer);
    }

    /// Returns whether the cluster survives the loss of a disk. Before a majority of the first
    /// voters has the first entry, only its creator may have it, and nothing was acknowledged.
    pub(super) fn is_founded(&self) -> bool {
        self.entries() > 0
    }

    /// Notes that server `id` asked to leave, so it may lose its vote.
    pub(super) fn may_go(&mut self, id: NodeId) {
        self.floor.may_go(id);
    }

    /// Notes that a tool has asked for the promotion of the member with this id.
    pub(super) fn may_promote(&mut self, id: u64) {
        self.seats.may_promote(id);
    }

    /// Returns whether the removal of server `id` by a tool is committed.
    pub(super) fn is_expelled(&self, id: NodeId) -> bool {
        self.seats.is_expelled(id)
    }

    /// Notes that server `id` lost its disk, so no leader can have its log any more.
    pub(super) fn is_gone(&mut self, id: NodeId) {
        self.floor.may_go(id);
        self.configurations.forget(id);
    }

    /// Checks that a majority without server `id` has stored an entry since it asked to set its data
    /// aside. `committed` entries were committed then.
    pub(super) fn discards(&mut self, id: NodeId, committed: u64) {
        let last = self.state_machine.last_before(mokv::types::Term(u64::MAX));
        let is_held = last.is_some_and(|(index, stamp)| {
            let in_play = self.configurations_in_play();
            index.0 > committed && self.durability.is_held_without(id, index, stamp, &in_play)
        });
        if !is_held {
            self.report(Property::Healing, format!("{id} discards its data without a majority"));
        }
    }

    /// Notes that a server begins a turn.
    pub(super) fn begins_turn<R>(&mut self, replica: &Replica<R>) {
        let (version, known) = (replica.store().auth().version(), self.model().versions().len());
        self.access.turn_version = (version as usize).min(known - 1);
        if version as usize >= known {
            let detail = format!("change {version} of users and roles is made without the right");
            self.report(Property::Access, detail);
        }
    }

    /// Notes that a server received a request.
    pub(super) fn asks<R>(&mut self, id: RequestId, rpc: &Rpc, replica: &Replica<R>) {
        self.answers.asks(id, self.state_machine.last());
        let has_leader = replica.raft().leadership().1.is_some();
        self.access.opens(id, rpc, has_leader, &self.answers.model);
        self.locks.opens(id, &rpc.request, replica.store().format() >= Format::CLAIMED);
    }

    /// Notes that a server received a further message of a call.
    pub(super) fn continues(&mut self, id: RequestId, message: &Request) {
        self.access.continues(id, message);
    }

    /// Checks that the caller has the right to a response. See [`Access::responds`].
    pub(super) fn responds(
        &mut self,
        id: RequestId,
        rpc: &Rpc,
        messages: &[Bytes],
        is_whole: bool,
    ) {
        let Watch { access, answers, counts, .. } = self;
        let checked =
            access.responds((id, &rpc.request), messages, is_whole, &answers.model, counts);
        self.hold(Property::Access, checked);
    }

    /// Checks the grant of a lock when its client gets it.
    pub(super) fn grants(&mut self, id: RequestId, message: &Bytes) {
        let kept = self.locks.grants(id, message, &self.answers.model);
        self.hold(Property::Locks, kept);
    }

    /// Checks the locks when server `id` has no withdrawal left to log.
    pub(super) fn has_withdrawn(&mut self, id: NodeId) {
        let released = self.locks.has_withdrawn(id, &self.answers.model, &mut self.counts);
        self.hold(Property::Locks, released);
    }

    /// Checks the result with which server `member` ends a call.
    pub(super) fn ends(&mut self, member: NodeId, id: RequestId, result: &Result<(), Error>) {
        self.locks.ends(member, id);
        let checked = self.access.ends(id, result, &self.answers.model, &mut self.counts);
        self.hold(Property::Access, checked);
    }

    /// Checks that a replica may serve a linearizable read.
    pub(super) fn serves<R>(&mut self, request: RequestId, replica: &Replica<R>) {
        let is_current = self.answers.serves(request, replica.status().applied);
        self.hold(Property::Answers, is_current);
    }

    /// Checks the result of a call of the history, and returns its answer.
    pub(super) fn answers<R>(
        &mut self,
        id: RequestId,
        call: Call,
        request: &Request,
        result: Result<Vec<Bytes>, Error>,
        replica: &Replica<R>,
    ) -> Return {
        if result.is_ok() && matches!(call, Call::Get { .. } | Call::List | Call::Range) {
            self.serves(id, replica);
        }
        self.answers.answers(id, call, request, result).unwrap_or_else(|detail| {
            self.report(Property::Answers, format!("call {}: {detail}", id.0));
            Return::Unknown
        })
    }

    /// Notes that a client may rely on a lease until this time.
    pub(super) fn promises(&mut self, lease: i64, until_us: u64) {
        let in_time = self.lifetimes.promises(lease, until_us);
        self.hold(Property::Leases, in_time);
    }

    /// Returns the model, which has all committed commands.
    pub(super) fn model(&self) -> &Model {
        &self.answers.model
    }

    /// Returns the revisions that neither a call of the history nor the upgrade made.
    pub(super) fn unrecorded(&self) -> &[Revision] {
        &self.answers.unrecorded
    }

    /// Returns the revision of the cluster's upgrade, if there was one.
    pub(super) fn upgrade(&self) -> Option<Revision> {
        self.answers.upgrade
    }

    /// Returns the number of committed entries.
    pub(super) fn entries(&self) -> u64 {
        self.state_machine.last().0
    }

    /// Returns the last committed configuration and all later ones in any log. Any may be in force.
    pub(super) fn configurations_in_play(&self) -> Vec<Configuration> {
        self.configurations.since(self.floor.index())
    }

    /// Returns the configurations under which an entry may have been committed: a follower that
    /// learns of a commit may have a later one in its log than its leader used.
    fn deciding_configuration<R>(&self, replica: &Replica<R>) -> Vec<Configuration> {
        self.configurations.around(replica.raft().configuration())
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
