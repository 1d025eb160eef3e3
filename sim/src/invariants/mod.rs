//! The safety invariants that the simulator checks after every step of a run, with one property per
//! file.
//!
//! The simulator reports the actions of each server to the [`InvariantChecker`], which keeps its
//! own records of writes, leaders and commits. Where possible, the checks use these records instead
//! of what a server reports about itself. A run can have several clusters, and each has its own
//! records (see `clusters`).

mod access;
mod apply_ahead;
mod calls;
mod clusters;
mod completeness;
mod configurations;
mod coverage;
mod durability;
mod election;
mod last_copy;
mod leader_membership;
mod leases;
mod locks;
mod log_matching;
mod member_list;
mod monotonic;
mod one_change;
mod overlap;
mod removed;
mod responses;
mod state_machine;
mod voter_floor;

use std::collections::{BTreeMap, BTreeSet};

use super::foreign_peer::FOREIGN_PEER_ID;
use super::model::StoreModel;
use super::plan::{FaultKind, RunPlan};
use super::violation::{CheckedProperty, PropertyViolation};
use access::AccessChecker;
use clusters::{ClusterOrigin, DirectoryId};
pub(crate) use clusters::{ClusterPoint, id_of_copy};
use configurations::LoggedConfigurations;
pub use coverage::{CoverageCounters, CoveragePoint};
use durability::DurabilityChecker;
use election::ElectionChecker;
use leases::LeaseChecker;
use locks::LockChecker;
use log_matching::LogMatchingChecker;
use member_list::MemberListChecker;
use mokv::gossip::GossipMember;
use mokv::raft::{RaftMessage, RaftSummary, ReadyNumber, RoleName};
use mokv::replica::{PeerMessage, PersistRequest, Replica};
use mokv::store::StateHash;
use mokv::types::{
    ClusterId, Configuration, Entry, EntryKind, HardState, Index, NodeId, Revision, SnapshotMeta,
};
use monotonic::MonotonicityChecker;
use removed::RemovalChecker;
use responses::ResponseChecker;
use state_machine::StateMachineChecker;
use voter_floor::VoterFloorChecker;

/// Identifies an entry for comparison: its term and its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryStamp {
    term: mokv::types::Term,
    crc: u32,
}

/// Observes all servers of a run and checks all invariants. Only the first violation is kept.
#[derive(Clone, Debug, Default)]
pub(super) struct InvariantChecker {
    violation: Option<PropertyViolation>,
    /// If set, only a violation of the property with this name ends the run. Mutation testing uses
    /// this.
    pub(super) target_property: Option<String>,
    /// The first violation of a property other than `target_property`. It did not end the run.
    pub(super) other_violation: Option<PropertyViolation>,
    pub(super) counts: CoverageCounters,
    /// Whether no operator supervises the servers. Wiped machines then restart with unchanged
    /// flags, and may bootstrap a new cluster if they reach no member.
    pub(super) is_unattended: bool,
    /// The clusters whose data the operator has started with `force-new-cluster`.
    pub(super) forced: BTreeSet<ClusterId>,
    /// For each member on which a forced recovery was started, the highest revision that had been
    /// used at its first attempt.
    pub(super) used_before_force: BTreeMap<NodeId, Revision>,
    /// Whether the wall clocks may be skewed. Revision bumps are derived from them, and then need
    /// not increase.
    has_clock_skew: bool,
    /// True if monotonic clocks may run fast, which shortens leases in true time.
    has_clock_drift: bool,
    /// The number of snapshots that servers have installed.
    pub(super) snapshot_install_count: u64,
    /// Dead voters may be removed as long as at least this many voters remain. `None` forbids their
    /// removal.
    min_voters: Option<usize>,
    /// The records of the cluster whose server is currently running, moved out of `clusters`.
    current: ClusterRecords,
    /// The index in `clusters` from which `current` was taken.
    selected: usize,
    /// The records of all clusters. The element at `selected` is only a placeholder for `current`.
    clusters: Vec<ClusterRecords>,
    /// The index of the cluster that the clients and the operator use.
    active_cluster: usize,
    /// Every bootstrap, restore and forced recovery so far.
    origins: Vec<ClusterOrigin>,
    /// The index in `origins` of the last bootstrap or restore that the operator requested.
    requested_origin: usize,
    /// Maps every server that has ever started to the index of its cluster in `clusters`.
    cluster_indexes: BTreeMap<NodeId, usize>,
    /// The servers that have ever belonged to a cluster.
    joined: BTreeSet<NodeId>,
    /// The servers whose removal from the voters is legitimate, because they asked to leave or lost
    /// their data.
    removable: BTreeSet<NodeId>,
    /// The servers that have been configured as non-voters ever since they started with an empty
    /// disk.
    non_voters: BTreeSet<NodeId>,
    /// The servers that are bootstrapping a cluster, each with its initial hard state and first
    /// entry.
    bootstrapping: BTreeMap<NodeId, (HardState, Entry)>,
    /// The last durable index of each server at the time the operator copied its directory. The
    /// original server may append more entries afterwards.
    copied: BTreeMap<NodeId, Index>,
    /// The data directory of each server.
    directories: BTreeMap<NodeId, DirectoryId>,
    /// The directories of all servers that have joined a cluster.
    used_directories: BTreeSet<DirectoryId>,
}

/// The state of all invariant checks for one cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterRecords {
    /// The cluster's id, once a server has joined it.
    id: Option<ClusterId>,
    /// The index of the [`ClusterOrigin`] that created the cluster.
    origin: usize,
    /// The bumped revision of the cluster's initial snapshot. `None` if there was no bump, or no
    /// server has loaded the snapshot yet.
    bumped_to: Option<Revision>,
    /// The compacted revision of the cluster's initial snapshot, once a server has loaded it.
    first_compacted: Option<Revision>,
    /// The number of voters in the cluster's initial snapshot.
    first_voters: usize,
    elections: ElectionChecker,
    monotonic: MonotonicityChecker,
    log_matching: LogMatchingChecker,
    state_machine: StateMachineChecker,
    durability: DurabilityChecker,
    configurations: LoggedConfigurations,
    voter_floor: VoterFloorChecker,
    responses: ResponseChecker,
    access: AccessChecker,
    locks: LockChecker,
    leases: LeaseChecker,
    removed: RemovalChecker,
    member_list: MemberListChecker,
    /// The Raft state of each server after its previous step.
    last_summaries: BTreeMap<NodeId, RaftSummary>,
    /// The last revision that each server could report to its clients.
    visible_revisions: BTreeMap<NodeId, Revision>,
}

impl ClusterRecords {
    fn possible_configurations(&self) -> Vec<Configuration> {
        self.configurations.since(self.voter_floor.index())
    }
}

impl InvariantChecker {
    /// Creates the checker for a run.
    pub(super) fn new(plan: &RunPlan) -> InvariantChecker {
        let mut checker = InvariantChecker {
            min_voters: plan.voter_floor(),
            has_clock_skew: plan.has(FaultKind::Skew),
            has_clock_drift: plan.has(FaultKind::Drift),
            ..InvariantChecker::default()
        };
        checker.expect_bootstrap();
        checker.current = std::mem::take(&mut checker.clusters[0]);
        checker
    }

    /// Returns the violation that ends the run.
    pub(super) fn violation(&self) -> Option<&PropertyViolation> {
        self.violation.as_ref()
    }

    /// Records a violation, unless there is one already.
    pub(super) fn report(&mut self, property: CheckedProperty, detail: String) {
        let ends_run = self.target_property.as_ref().is_none_or(|name| name == property.name());
        let first = if ends_run { &mut self.violation } else { &mut self.other_violation };
        first.get_or_insert(PropertyViolation { property, detail });
    }

    /// Records that server `id` has made its repairs after recovery durable, and begins to send
    /// messages.
    pub(super) fn on_running(&mut self, id: NodeId) {
        self.bootstrapping.remove(&id);
        self.select(self.cluster_index_of(id));
        self.current.durability.on_repaired(id);
    }

    /// Checks the Raft state of server `id` after it has processed its inputs.
    pub(super) fn on_step<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        let raft = replica.raft();
        let summary = raft.summary();
        let before = self.current.last_summaries.insert(id, summary);
        if before == Some(summary) {
            return;
        }

        let monotonic = self.current.monotonic.check_step(id, summary);
        self.report_if_err(CheckedProperty::Monotonicity, monotonic);
        let in_force = self.current.configurations.check_in_force(id, summary.configuration_index);
        self.report_if_err(CheckedProperty::OneChange, in_force);

        if summary.role != RoleName::Leader {
            return;
        }

        let term = summary.hard_state.term;
        let elected = before.is_none_or(|previous| {
            previous.role != RoleName::Leader || previous.hard_state.term != term
        });
        if elected {
            let safe = self.current.elections.check_leader(id, term);
            self.report_if_err(CheckedProperty::ElectionSafety, safe);
            let complete = completeness::check_leader(&self.current.state_machine, id, term, raft);
            self.report_if_err(CheckedProperty::LeaderCompleteness, complete);
        }

        let membership_result = leader_membership::check_leader(id, summary, raft.configuration());
        self.report_if_err(CheckedProperty::QuorumOverlap, membership_result);
        let commit = self.current.monotonic.last_commit().max(self.current.state_machine.last());
        let one_change_result = one_change::check_leader(&self.current.configurations, id, commit);
        self.report_if_err(CheckedProperty::OneChange, one_change_result);
    }

    /// Checks a log write of server `id` when it is submitted to the disk.
    pub(super) fn on_persist_submitted<R>(
        &mut self,
        id: NodeId,
        persist: &PersistRequest,
        replica: &Replica<R>,
    ) {
        let raft = replica.raft();
        if let Some(first) = persist.entries.first() {
            let before = raft.term_at(first.index().prev());
            let matching = self.current.log_matching.check_write(before, &persist.entries);
            self.report_if_err(CheckedProperty::LogMatching, matching);
            self.current.configurations.truncate(id, first.index());
        }

        for entry in persist.entries.iter().filter(|e| e.kind() == EntryKind::Configuration) {
            let is_leader = raft.summary().role == RoleName::Leader;
            let commit_term = raft.term_at(raft.summary().commit);
            if is_leader {
                let after_commit = one_change::check_proposal(entry, commit_term);
                self.report_if_err(CheckedProperty::OneChange, after_commit);
            }
            let overlaps = self.current.configurations.append(id, entry);
            self.report_if_err(CheckedProperty::QuorumOverlap, overlaps);
        }

        self.current.durability.on_submitted(id, persist);
    }

    /// Records that the log writes of server `id` are durable up to the `Ready` with this number.
    pub(super) fn on_persisted(&mut self, id: NodeId, number: ReadyNumber) {
        self.current.durability.on_persisted(id, number);
    }

    /// Records that server `id` replaced its log and its store by a snapshot.
    pub(super) fn on_snapshot_installed(&mut self, id: NodeId, meta: &SnapshotMeta) {
        self.snapshot_install_count += 1;
        self.current.durability.on_snapshot_installed(id, meta.index);
        self.current.configurations.reset(id, meta, &[]);
    }

    /// Checks that server `id` sends a vote or acknowledges entries only after they are durable.
    pub(super) fn on_send<R>(
        &mut self,
        id: NodeId,
        to: NodeId,
        message: &PeerMessage,
        replica: &Replica<R>,
    ) {
        let PeerMessage::Raft(message) = message else { return };
        let checked = match message {
            RaftMessage::Appended { match_index, term } => {
                // An acknowledgement from an earlier term may refer to entries that have since been
                // replaced, so compare the entry's term only for the current term.
                let is_current = *term == replica.raft().summary().hard_state.term;
                let entry_term = replica.raft().term_at(*match_index).filter(|_| is_current);
                let durable =
                    self.current.durability.check_append_ack(id, *term, *match_index, entry_term);
                durable.and_then(|()| self.current.durability.check_term_is_durable(id, *term))
            }
            RaftMessage::VoteReply { term, granted: true } => {
                self.current.durability.check_vote_is_durable(id, *term, to)
            }
            _ => Ok(()),
        };
        self.report_if_err(CheckedProperty::Durability, checked);
    }

    /// Checks an entry that server `id` applies.
    pub(super) fn on_apply<R>(
        &mut self,
        id: NodeId,
        entry: &Entry,
        replica: &Replica<R>,
        now_us: u64,
    ) {
        let stamp = EntryStamp::of(entry);
        let term = replica.raft().summary().hard_state.term;
        let (same, is_first) = self.current.state_machine.check_apply(id, term, entry);
        self.report_if_err(CheckedProperty::StateMachineSafety, same);
        self.check_durable_before_apply(id, entry);

        if is_first {
            for command in entry.commands().map_while(Result::ok) {
                let responses_result = self.current.responses.on_commit(&command, &mut self.counts);
                self.report_if_err(CheckedProperty::Responses, responses_result);
                self.check_lease_events(&command, now_us);
            }

            let rejected = std::mem::take(&mut self.current.responses.model.rejected);
            rejected.iter().for_each(|_| self.counts.add(CoveragePoint::RejectedCommand));
            let access_result =
                self.current.access.check_entry(entry, &rejected, &self.current.responses.model);
            self.report_if_err(CheckedProperty::Access, access_result);

            self.check_withdrawals();

            // The follower that applies the entry may have another configuration than the leader
            // used to commit it, so accept the adjacent configurations too.
            let configuration = self.current.configurations.around(replica.raft().configuration());
            let durable =
                self.current.durability.check_commit(entry.index(), stamp, &configuration);
            self.report_if_err(CheckedProperty::Durability, durable);
        }

        if entry.kind() == EntryKind::Configuration {
            let configuration = Configuration::decode(entry.body())
                .expect("an entry that was applied passed its checks");
            let floor_result = self.current.voter_floor.check_commit(
                entry.index(),
                &configuration,
                &self.removable,
            );
            self.report_if_err(CheckedProperty::VotersFloor, floor_result);
            self.check_non_voters(&configuration);
            if is_first {
                let removal_result = self.current.removed.check_commit(&configuration);
                self.report_if_err(CheckedProperty::Removal, removal_result);
                let member_list_result =
                    self.current.member_list.check_commit(&configuration, &mut self.counts);
                self.report_if_err(CheckedProperty::ManagedMembers, member_list_result);
            }
        }
    }

    /// Records the `non-voter` setting of a starting server. One that starts empty as a non-voter
    /// must never vote. One that already has data may be a voter, and may then be demoted.
    pub(super) fn record_non_voter_setting(
        &mut self,
        id: NodeId,
        is_non_voter: bool,
        is_empty: bool,
    ) {
        if !is_non_voter {
            self.non_voters.remove(&id);
        } else if is_empty {
            self.non_voters.insert(id);
            self.counts.add(CoveragePoint::NonVoter);
        } else {
            self.allow_removal(id);
        }
    }

    /// Checks that no non-voter is listed as a voter. Otherwise its disk would count towards the
    /// majority in the durability check.
    fn check_non_voters(&mut self, configuration: &Configuration) {
        if let Some(id) = self.non_voters.iter().find(|id| configuration.is_voter(**id)) {
            self.report(
                CheckedProperty::ManagedMembers,
                format!("the non-voter {id} counts for the quorum"),
            );
        }
    }

    fn check_withdrawals(&mut self) {
        let mut deleted = Vec::new();
        for (version, is_deleted) in std::mem::take(&mut self.current.responses.model.withdrawn) {
            self.counts.add(if is_deleted {
                CoveragePoint::WithdrawnKey
            } else {
                CoveragePoint::KeyKeptAfterWithdrawal
            });
            deleted.extend(is_deleted.then_some(version));
        }
        let checked = self.current.locks.on_commit(&deleted, &self.current.responses.model);
        self.report_if_err(CheckedProperty::Locks, checked);
    }

    /// Checks that the store of server `id` has the same hash after entry `index` as the store of
    /// any other server.
    pub(super) fn check_state_hash(&mut self, id: NodeId, index: Index, hash: StateHash) {
        let same = self.current.state_machine.check_hash(id, index, hash);
        self.report_if_err(CheckedProperty::StateMachineSafety, same);
    }

    /// Checks a gossip update that server `id` accepted: `member` must exist and belong to this
    /// cluster, and the update must not be older than the previous one.
    pub(super) fn on_gossip_update(
        &mut self,
        id: NodeId,
        member: &GossipMember,
        has_cluster: bool,
    ) {
        if member.id == FOREIGN_PEER_ID && has_cluster {
            let detail = format!("{id} knows a member of another cluster");
            self.report(CheckedProperty::Membership, detail);
        }
        if member.id != FOREIGN_PEER_ID && !self.cluster_indexes.contains_key(&member.id) {
            let detail = format!("{id} knows {}, which never existed", member.id);
            self.report(CheckedProperty::Membership, detail);
        }
        let newer = self.current.monotonic.check_gossip_update(id, member);
        self.report_if_err(CheckedProperty::Membership, newer);
    }

    /// Returns whether the cluster has committed an entry, and therefore survives the loss of a
    /// disk. Before that, only the server that created the cluster may have the first entry, and no
    /// write has been acknowledged.
    pub(super) fn is_bootstrapped(&self) -> bool {
        self.committed_count()
            > u64::from(self.origins[self.active_records().origin].source.is_some())
    }

    /// Allows server `id` to be removed from the voters, for example because it asked to leave.
    pub(super) fn allow_removal(&mut self, id: NodeId) {
        self.removable.insert(id);
    }

    /// Allows the learner with member id `id` to become a voter, because its promotion was
    /// requested through the API.
    pub(super) fn allow_promotion(&mut self, id: u64) {
        self.select(self.active_cluster);
        self.current.member_list.allow_promotion(id);
    }

    /// Returns whether a removal of server `id` through etcd's member API is committed.
    pub(super) fn is_removed_by_api(&self, id: NodeId) -> bool {
        self.records(self.cluster_index_of(id)).member_list.is_removed_by_api(id)
    }

    /// Records that server `id` lost its disk. The configurations in its log can then no longer
    /// take effect.
    pub(super) fn on_disk_lost(&mut self, id: NodeId) {
        self.allow_removal(id);
        self.select(self.cluster_index_of(id));
        self.current.configurations.forget(id);
    }

    /// Returns the number of committed entries in the cluster of server `id`.
    pub(super) fn committed_count_of(&self, id: NodeId) -> u64 {
        self.records(self.cluster_index_of(id)).state_machine.last().0
    }

    /// Returns whether the cluster has committed more than `committed` entries, and a majority that
    /// excludes server `id` has the last one on disk.
    pub(super) fn has_advanced_without(&self, id: NodeId, committed: u64) -> bool {
        let current = self.records(self.cluster_index_of(id));
        let last = current.state_machine.last_before(mokv::types::Term(u64::MAX));
        last.is_some_and(|(index, stamp)| {
            let possible = current.possible_configurations();
            index.0 > committed && current.durability.is_held_without(id, index, stamp, &possible)
        })
    }

    /// Records that a client may rely on `lease` until `until_us`, and checks that it has not
    /// expired earlier.
    pub(super) fn on_lease_acknowledged(&mut self, lease: i64, until_us: u64) {
        self.select(self.active_cluster);
        let in_time = self.current.leases.on_renewed(lease, until_us);
        self.report_if_err(CheckedProperty::Leases, in_time);
    }

    /// Returns the model of the store, with all committed commands applied.
    pub(super) fn model(&self) -> &StoreModel {
        &self.active_records().responses.model
    }

    /// Returns the revisions that neither an operation in the history nor the format upgrade
    /// accounts for.
    pub(super) fn unrecorded_revisions(&self) -> &[Revision] {
        &self.active_records().responses.unrecorded_revisions
    }

    /// Returns the revision of the cluster's upgrade, if there was one.
    pub(super) fn upgrade_revision(&self) -> Option<Revision> {
        self.active_records().responses.upgrade_revision
    }

    /// Returns the number of committed entries.
    pub(super) fn committed_count(&self) -> u64 {
        self.active_records().state_machine.last().0
    }

    /// Returns the configurations that may be in effect on some server: the last committed one, and
    /// all later ones in any log.
    pub(super) fn possible_configurations(&self) -> Vec<Configuration> {
        self.active_records().possible_configurations()
    }

    /// Reports a violation of `property` if `result` is an error.
    fn report_if_err(&mut self, property: CheckedProperty, result: Result<(), String>) {
        if let Err(detail) = result {
            self.report(property, detail);
        }
    }
}

impl EntryStamp {
    fn of(entry: &Entry) -> EntryStamp {
        let record = entry.record();
        let crc = record.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
        EntryStamp { term: entry.term(), crc }
    }
}
