//! The replica's accessors for the service and the driver: its status, its store, its memory use,
//! and the reports of the other members.
//!
//! The status never exposes a store that is being recovered. The commit index is not on disk, so
//! the store of a restarted member may be behind what clients have seen. The member therefore
//! reports a revision only once it has *caught up*: it has asked a leader for the commit index, and
//! applied the log up to there.
//!
//! Members exchange three kinds of data, so that any one can show the whole cluster: a *report*
//! (role, alarms, memory and traffic), a *condition* (more status, sent with each report) and a
//! *usage report* (statistics of the clients' calls, for `mokv top`).

use bytes::Bytes;

use super::Replica;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::replica::apply::FinalizeStatus;
use crate::replica::capacity::{ClusterLogSpace, MemoryPressure, MemoryUsage};
use crate::replica::flow::BatchClass;
use crate::replica::message::{MemberCondition, PeerMessage};
use crate::replica::report::{MemberProgress, MemberStatusReport};
use crate::replica::status::{
    CapacityAlarms, ReplicaStatus, ServerRole, SlowComponents, StoreSummary,
};
use crate::storage::DurableStorage;
use crate::store::{Store, StoreReadHandle, Version};
use crate::types::{AdaptiveTiming, Lease, NodeId, QuotaState, StoreFormat};
use crate::{gossip, raft};

/// The size of unapplied writes up to which the cost of a new transaction can be estimated from the
/// current store. Larger writes may first add many keys to the ranges that the transaction visits.
const FEW_PENDING_BYTES: usize = 16 << 10;

impl<R> Replica<R> {
    /// Returns the current state of this replica.
    #[must_use]
    pub fn status(&self) -> ReplicaStatus {
        let raft = self.raft.status();
        let leader = raft.leader.and_then(|leader| raft.configuration.members.get(&leader));
        ReplicaStatus {
            name: self.gossip.name().to_owned(),
            id: self.id,
            cluster: self.cluster(),
            role: self.role(&raft),
            leader: raft.leader,
            leader_name: leader.map_or_default(|member| member.name.clone()),
            term: raft.term,
            commit: raft.commit,
            applied: self.applier.applied().index,
            last_index: raft.last_index,
            snapshot_index: raft.snapshot_index,
            store_summary: self.has_caught_up().then(|| StoreSummary {
                revision: self.store().revision(),
                compacted: self.store().compacted(),
                keys: self.store().len() as u64,
                payload_bytes: self.store().payload_bytes() as u64,
                leases: self.store().lease_count() as u64,
            }),
            not_ready_reason: self.not_ready_reason(),
            slow_components: self.slow_components(),
        }
    }

    /// Returns the Raft state machine.
    #[must_use]
    pub fn raft(&self) -> &raft::Raft {
        &self.raft
    }

    /// Returns the newest version of a key that has a value.
    ///
    /// # Panics
    /// While the store is being loaded from a snapshot.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Version> {
        assert!(!self.is_loading(), "the store holds a part of a snapshot");
        self.store().get(key)
    }

    /// Returns the store. While a snapshot is being loaded, the store holds only a part of the
    /// data.
    #[must_use]
    pub fn store(&self) -> &Store {
        self.applier.store()
    }

    /// Returns a handle for reading the store: ranges of keys, and paginated reads at one revision.
    pub fn reader(&mut self) -> StoreReadHandle<'_> {
        self.applier.store_mut().into()
    }

    /// Returns the store mutably, so that tests and the simulator can corrupt it outside the log.
    pub fn tamper_with_store(&mut self) -> &mut Store {
        self.applier.store_mut()
    }

    /// Returns the header of a response in etcd's API. Its revision may be sent only while this
    /// replica [has caught up](Replica::has_caught_up).
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster().map_or(0, |cluster| cluster.0),
            member_id: self.member_id(self.id),
            revision: self.store().revision().0.cast_signed(),
            raft_term: self.leadership.term.0,
        }
    }

    /// Returns the state of the files on disk.
    #[must_use]
    pub fn storage(&self) -> &DurableStorage {
        self.persistence.storage()
    }

    /// Returns the gossip state machine.
    #[must_use]
    pub fn gossip(&self) -> &gossip::Gossip {
        &self.gossip
    }

    /// Returns whether this replica has caught up with the current leader.
    pub(super) fn is_caught_up_with_leader(&self) -> bool {
        self.requests.is_caught_up_with_leader(&self.leadership)
    }

    /// Returns whether this replica has caught up with any leader since it started, and is not
    /// replacing its store with a snapshot. Otherwise the store may lack entries of its own log,
    /// and cannot serve even a stale read. Data that was restored from a backup has no log, so it
    /// counts as caught up once the server's wait for a majority has timed out.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.requests.has_caught_up(&self.raft) && self.store().has_sorted_index()
            || self.is_restored_without_majority()
    }

    fn role(&self, raft: &raft::RaftStatus<'_>) -> ServerRole {
        if self.membership.leave_tracker.has_left() {
            return ServerRole::Removed;
        } else if self.is_restored_without_majority() {
            return ServerRole::Restored;
        }
        if self.cluster().is_none() || !raft.configuration.contains(self.id) {
            return ServerRole::Joining;
        }
        match raft.role {
            raft::RoleName::Leader => ServerRole::Leader,
            raft::RoleName::Follower => ServerRole::Follower,
            raft::RoleName::PreCandidate | raft::RoleName::Candidate => ServerRole::Candidate,
            raft::RoleName::Learner if self.is_non_voter(self.id) => ServerRole::NonVoter,
            raft::RoleName::Learner => ServerRole::Learner,
        }
    }

    /// Returns whether the store is being loaded from a snapshot. At startup, the driver may pass
    /// no input but [`FileRead`](crate::replica::ReplicaInput::FileRead) until that is done.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.persistence.is_loading()
    }

    /// Returns whether the alarm `CORRUPT` is raised.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        self.applier.is_corrupt()
    }

    /// Returns the current timeouts, which adapt to the measured latencies.
    #[must_use]
    pub fn timing(&self) -> &AdaptiveTiming {
        self.raft.timing()
    }

    /// Returns whether this server's disk or one of its links is slow, with the measured latencies.
    #[must_use]
    pub fn slow_components(&self) -> SlowComponents {
        self.latency.slow_components()
    }

    /// Returns a new positive id for a lease, or for the record that ties a `Lock` or `Campaign`
    /// call to its key. Each process counts up from a random number, so that the ids of different
    /// members are unlikely to collide.
    pub fn generate_id(&mut self) -> i64 {
        self.applier.generate_id(self.config.raft.seed)
    }

    /// Returns the time until a lease of the store expires, in ms. The result is always less than
    /// the lease's TTL.
    #[must_use]
    pub fn lease_left_ms(&self, lease: Lease) -> u64 {
        self.applier.lease_left_ms(lease)
    }
}

/// The data format of the store, and the links and releases of the other servers.
impl<R> Replica<R> {
    /// Takes the next step to finalize a rolling upgrade, which raises the store to the latest
    /// format. The caller repeats the call for as long as it waits for the result.
    pub fn finalize_upgrade(&mut self, now_ms: u64) -> FinalizeStatus {
        self.applier.finalize_upgrade(&mut self.requests, context!(self), now_ms)
    }

    /// Returns the data format that a release must support to open this server's data directory.
    #[must_use]
    pub fn stored_format(&self) -> StoreFormat {
        self.store().format().max(self.storage().log_format().unwrap_or(StoreFormat::FIRST))
    }

    /// Returns the latest data format that this server supports.
    #[must_use]
    pub fn latest_format(&self) -> StoreFormat {
        self.config.tuning.latest_format
    }

    /// Returns the other members, and whether the link to each is up.
    pub fn links(&self) -> impl Iterator<Item = (NodeId, bool)> {
        let members = self.peers.other_members(self.raft.configuration());
        members.map(|id| (id, self.peers.is_connected(id)))
    }

    /// Returns the names of the servers whose release is too old for this one. Once this server is
    /// a member, only other members count.
    #[must_use]
    pub fn outdated_servers(&self) -> Vec<String> {
        let configuration = self.raft.configuration();
        let counts = |id: &NodeId| configuration.contains(*id) || !configuration.contains(self.id);
        let mut names =
            Vec::from_iter(self.peers.outdated().filter(counts).map(|id| self.name_of(id)));
        names.sort();
        names
    }

    /// Returns the name of a server, or its id if neither the log nor gossip has it.
    pub(super) fn name_of(&self, id: NodeId) -> String {
        let logged = self.raft.configuration().members.get(&id).map(|member| &member.name);
        let name = logged.or_else(|| Some(&self.gossip.member(id)?.name));
        name.cloned().unwrap_or_else(|| format!("the server {id}"))
    }

    /// Returns the newest data format that the store has, or may soon get from an upgrade that is
    /// already logged or proposed, or that needs no finalization. The leader derives from it which
    /// format a joining server must support.
    pub(super) fn highest_possible_format(&self) -> StoreFormat {
        self.stored_format().max(self.applier.proposed_format()).max(StoreFormat::AUTOMATIC)
    }
}

/// Memory and disk capacity.
impl<R> Replica<R> {
    pub(super) fn memory_usage(&self) -> MemoryUsage {
        MemoryUsage::of(self.store(), &self.raft).with_loading(self.is_loading())
    }

    pub(super) fn memory_pressure(&self) -> MemoryPressure {
        self.capacity.pressure(self.memory_usage())
    }

    pub(super) fn cluster_log_space(&self) -> ClusterLogSpace<'_> {
        ClusterLogSpace::new(self.storage().log_space(), &self.leadership, &self.raft, &self.peers)
    }

    /// Returns the memory that keys, history and the log need.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_usage().own_bytes()
    }

    /// Returns the memory that counts against the limit, excluding the history, which can be
    /// compacted to make space for puts.
    #[must_use]
    pub fn occupied_memory_bytes(&self) -> usize {
        self.capacity.occupied_bytes(self.store(), self.memory_usage())
    }

    /// Returns the memory limit, at which puts are rejected.
    #[must_use]
    pub fn max_memory_bytes(&self) -> usize {
        self.config.max_memory_bytes
    }

    /// Returns whether there is no memory for another put right now.
    pub(super) fn lacks_memory(&self, now_ms: u64) -> bool {
        self.capacity.lacks_memory(self.store(), self.memory_usage(), self.pending_bytes(), now_ms)
    }

    /// Returns the size with which the writes that are admitted but not applied count against the
    /// memory limit and the quota. That is their own size, plus a fraction of the existing values
    /// that they may copy (puts with `ignore_value`).
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        let copied_bytes = self.requests.copied_bytes() + self.applier.copied_bytes();
        MemoryUsage::pending_bytes(
            self.requests.len_bytes() + self.applier.len_bytes(),
            copied_bytes,
        )
    }

    /// Returns whether any write, including a lease renewal, waits to be proposed or forwarded to
    /// the leader.
    #[must_use]
    pub fn has_queued_writes(&self) -> bool {
        let write_bytes = self.requests.queued_bytes(BatchClass::Writes);
        let renewal_bytes = self.requests.queued_bytes(BatchClass::Renewals);
        write_bytes + renewal_bytes > 0
    }

    /// Returns whether many writes are not applied yet.
    ///
    /// The service estimates the cost of a new transaction from the current store. These writes are
    /// applied first, and may add many keys to the ranges that the transaction visits. The estimate
    /// may then be far too low, so the caller reserves a larger part of its key budget for such a
    /// transaction.
    #[must_use]
    pub fn is_store_behind(&self) -> bool {
        self.applier.is_full() || self.pending_bytes() > FEW_PENDING_BYTES
    }

    /// Returns whether committed entries are waiting to be applied to the store.
    #[must_use]
    pub fn is_applying(&self) -> bool {
        self.applier.has_backlog()
    }

    /// Returns whether over 7/8 of the memory limit is in use.
    #[must_use]
    pub fn is_memory_low(&self) -> bool {
        self.memory_pressure() >= MemoryPressure::NearLimit
    }

    /// Returns whether the used memory exceeds its limit, so that puts must wait.
    #[must_use]
    pub fn is_memory_full(&self) -> bool {
        self.memory_pressure() >= MemoryPressure::Full
    }

    /// Returns whether a call may make a one-off allocation of `bytes`, such as for sorting the
    /// keys of a backup. It may as long as the process exceeds its memory limit by at most 1/8.
    #[must_use]
    pub fn has_memory_for(&self, bytes: usize) -> bool {
        self.capacity.has_memory_for(bytes, self.memory_usage())
    }

    /// Returns whether this server's disk has free space, but no inode for a new file.
    #[must_use]
    pub fn lacks_inodes(&self) -> bool {
        self.persistence.disk_use().lacks_inodes
    }

    /// Returns whether over 3/4 of the memory limit is in use, excluding the history. From 7/8 on,
    /// puts may be rejected.
    #[must_use]
    pub fn is_store_nearly_full(&self) -> bool {
        self.capacity.is_nearly_exhausted(self.store(), self.memory_usage())
    }

    /// Returns the quota, or the memory limit if that is lower.
    #[must_use]
    pub fn quota_bytes(&self) -> usize {
        self.config.quota_bytes().unwrap_or(usize::MAX).min(self.config.max_memory_bytes)
    }

    /// Returns whether `quota-bytes` is enforced. A store that starts above the quota is exempt
    /// until it has been within it once. The state is unknown until the store has caught up and its
    /// size was checked.
    #[must_use]
    pub fn quota_state(&self) -> QuotaState {
        self.capacity.quota_state()
    }

    /// Returns whether the store would be above an enforced quota if it grew by `added_bytes`.
    #[must_use]
    pub fn would_exceed_quota(&self, added_bytes: usize) -> bool {
        self.capacity.would_exceed_quota(self.store(), added_bytes)
    }

    /// Returns the reasons why this member rejects puts.
    #[must_use]
    pub fn alarms(&self) -> CapacityAlarms {
        self.capacity.alarms(self.store(), &self.cluster_log_space())
    }
}

/// The state of all members.
impl<R> Replica<R> {
    /// Returns the replication progress of all members. A follower requests it from the leader, and
    /// returns `None` until the response has arrived.
    pub fn member_progress(&mut self, now_ms: u64) -> Option<Vec<MemberProgress>> {
        if self.is_leader() {
            return Some(self.peers.progress_as_leader(&self.raft, now_ms));
        }
        self.peers.request_progress(self.leadership.leader, &mut self.output, now_ms)
    }

    /// Asks the other members for their status reports, unless that was just done.
    pub fn request_reports(&mut self, now_ms: u64) {
        self.peers.request_reports(self.raft.configuration(), &mut self.output, now_ms);
    }

    /// Returns whether each connected member has sent a status report that is recent enough for a
    /// client that asked for the cluster's status at `requested_ms`.
    #[must_use]
    pub fn has_reports(&self, requested_ms: u64) -> bool {
        self.peers.has_reports(self.raft.configuration(), requested_ms)
    }

    /// Returns the status report of a member, or `None` if it has not responded recently.
    #[must_use]
    pub fn report_of(&self, id: NodeId, now_ms: u64) -> Option<MemberStatusReport> {
        if id == self.id { Some(self.report()) } else { self.peers.report_of(id, now_ms) }
    }

    /// Returns the additional status that came with a member's last report, or an empty one if
    /// there is none. For this server, returns its current state.
    #[must_use]
    pub fn condition_of(&self, id: NodeId) -> MemberCondition {
        if id != self.id {
            return self.peers.condition_of(id).unwrap_or_default();
        }

        let slow_components = self.slow_components();
        let disk = self.persistence.disk_use();
        MemberCondition {
            slow_disk_ms: slow_components.disk_ms.unwrap_or(0),
            slow_link_ms: slow_components.link.map_or(0, |(took_ms, _)| took_ms),
            slow_peer: slow_components.link.map(|(_, peer)| peer.0),
            is_corrupt: self.is_corrupt(),
            not_ready_reason: self.not_ready_reason().map(|reason| reason as u32),
            data_bytes: disk.data_bytes,
            disk_bytes: disk.disk_bytes,
            free_disk_bytes: disk.free_bytes,
            certificate_warnings: self.peers.own_certificates,
            ..MemberCondition::default()
        }
    }

    /// Returns the id, the name and the clock skew of each member that reports its time. The skew
    /// is a lower bound, in ms, on how far the member's clock is ahead of this server's; it is
    /// negative if the clock is behind.
    pub fn clock_skews(&self) -> impl Iterator<Item = (NodeId, &str, i64)> {
        let members = self.raft.configuration().members.iter();
        members
            .filter_map(|(id, member)| Some((*id, member.name.as_str(), self.peers.skew_ms(*id)?)))
    }

    /// Asks all members, including this one, to collect statistics of their clients' calls for
    /// `mokv top`, and to send the latest ones.
    pub fn request_usage(&mut self, now_ms: u64) {
        self.peers.request_usage(self.raft.configuration(), &mut self.output, now_ms);
    }

    /// Returns whether each connected member has sent the statistics of its clients' calls since,
    /// or shortly before, the client's request at `requested_ms`.
    #[must_use]
    pub fn has_usages(&self, requested_ms: u64) -> bool {
        self.peers.has_usages(self.raft.configuration(), requested_ms)
    }

    /// Returns the latest statistics of a member's client calls, in encoded form, or `None` if it
    /// has not responded recently.
    #[must_use]
    pub fn usage_of(&self, id: NodeId, now_ms: u64) -> Option<Bytes> {
        self.peers.usage_of(id, now_ms)
    }

    /// Returns whether this server should collect statistics of its clients' calls for `mokv top`.
    /// It does so only for a while after a member has asked for them.
    #[must_use]
    pub fn is_usage_wanted(&self, now_ms: u64) -> bool {
        self.peers.is_usage_wanted(now_ms)
    }

    /// Sets the encoded statistics of its clients' calls that this server sends to members that
    /// request it.
    pub fn set_usage(&mut self, report: Bytes) {
        self.peers.set_usage(report);
    }

    /// Sends this server's condition and its status report to the member `from`, which has asked
    /// for them.
    pub(super) fn send_report(&mut self, from: NodeId, now_ms: u64) {
        let condition =
            Box::new(self.peers.add_clock_times(self.condition_of(self.id), from, now_ms));
        self.output.send(from, PeerMessage::Condition(condition));
        self.output.send(from, PeerMessage::Report(Box::new(self.report())));
    }

    fn report(&self) -> MemberStatusReport {
        let role = self.status().role;
        MemberStatusReport {
            role: if role.is_learner() { ServerRole::Learner } else { role },
            alarms: self.alarms(),
            applied: self.applier.applied().index,
            memory_bytes: self.capacity.process_bytes(self.memory_usage()) as u64,
            max_memory_bytes: self.config.max_memory_bytes as u64,
            traffic: self.latency.traffic().clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}
