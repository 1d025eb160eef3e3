//! Answers the questions of the service and the driver about a replica.
//!
//! No answer reports a store that is being recovered. The commit index is not on disk, so a restarted
//! member names a revision only once it has caught up with a leader.

use bytes::Bytes;

use super::Replica;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::replica::apply::Finishing;
use crate::replica::capacity::{Pressure, Rooms, Usage};
use crate::replica::message::{Condition, PeerMessage};
use crate::replica::report::{MemberProgress, Report};
use crate::replica::status::{Alarms, Contents, Role, Slowness, Status};
use crate::storage::Storage;
use crate::store::{Store, StoreReads, Version};
use crate::types::{Format, Lease, NodeId, QuotaState, Timing};
use crate::{gossip, raft};

/// The size of the unapplied writes that cannot change the cost of a transaction by much.
const FEW_PENDING_BYTES: usize = 16 << 10;

impl<R> Replica<R> {
    /// Returns the current state of this replica.
    #[must_use]
    pub fn status(&self) -> Status {
        let raft = self.raft.status();
        let leader = raft.leader.and_then(|leader| raft.configuration.members.get(&leader));
        Status {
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
            contents: self.has_caught_up().then(|| Contents {
                revision: self.store().revision(),
                compacted: self.store().compacted(),
                keys: self.store().len() as u64,
                payload_bytes: self.store().payload_bytes() as u64,
                leases: self.store().leases().len() as u64,
            }),
            unready: self.unready(),
            slowness: self.slowness(),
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

    /// Returns the store. While it is being loaded from a snapshot, it holds a part of that.
    #[must_use]
    pub fn store(&self) -> &Store {
        self.applier.store()
    }

    /// Returns the store, to read ranges and views of it.
    pub fn reader(&mut self) -> StoreReads<'_> {
        self.applier.reader().into()
    }

    /// Returns the store to tests and to the simulator, which change it outside the log.
    pub fn tamper_with_store(&mut self) -> &mut Store {
        self.applier.reader()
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
    pub fn storage(&self) -> &Storage {
        self.persistence.storage()
    }

    /// Returns the gossip state machine.
    #[must_use]
    pub fn gossip(&self) -> &gossip::Gossip {
        &self.gossip
    }

    /// Returns whether this replica has caught up with the current leader.
    pub(super) fn is_current(&self) -> bool {
        self.requests.is_current(&self.leadership)
    }

    /// Returns whether this replica has caught up with a leader since it started, and is not
    /// replacing its store with a snapshot. Otherwise the store may miss entries of its own log,
    /// and cannot serve even a stale read. A restored copy has no log.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.requests.has_caught_up(&self.raft) && self.store().is_ordered()
            || self.is_outnumbered()
    }

    fn role(&self, raft: &raft::Status<'_>) -> Role {
        if self.membership.departures.has_left() {
            return Role::Removed;
        } else if self.is_outnumbered() {
            return Role::Restored;
        }
        if self.cluster().is_none() || !raft.configuration.contains(self.id) {
            return Role::Joining;
        }
        match raft.role {
            raft::RoleName::Leader => Role::Leader,
            raft::RoleName::Follower => Role::Follower,
            raft::RoleName::PreCandidate | raft::RoleName::Candidate => Role::Candidate,
            raft::RoleName::Learner if self.is_non_voter(self.id) => Role::NonVoter,
            raft::RoleName::Learner => Role::Learner,
        }
    }

    /// Returns whether the store is being loaded from a snapshot. At startup, only
    /// [`FileRead`](crate::replica::Input::FileRead) may be passed until that is done.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.persistence.is_loading()
    }

    /// Returns whether the alarm `CORRUPT` is raised.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        self.applier.is_corrupt()
    }

    /// Returns the present timeouts.
    #[must_use]
    pub fn timing(&self) -> &Timing {
        self.raft.timing()
    }

    /// Returns the parts of this server that are slow.
    #[must_use]
    pub fn slowness(&self) -> Slowness {
        self.pace.slowness()
    }

    /// Returns a positive id for a new lease or claim. Each process counts up from a random number.
    pub fn choose_id(&mut self) -> i64 {
        self.applier.choose_id(self.config.raft.seed)
    }

    /// Returns the time until a lease of the store expires, which is less than its TTL.
    #[must_use]
    pub fn lease_left_ms(&self, lease: Lease) -> u64 {
        self.applier.lease_left_ms(lease)
    }
}

/// The format of the store.
impl<R> Replica<R> {
    /// Takes the next step to finish the upgrade. The caller repeats this for as long as it waits.
    pub fn finish_upgrade(&mut self, now_ms: u64) -> Finishing {
        self.applier.finish_upgrade(&mut self.requests, context!(self), now_ms)
    }

    /// Returns the format that a program must know to open this server's data directory.
    #[must_use]
    pub fn stored_format(&self) -> Format {
        self.store().format().max(self.storage().log_format().unwrap_or(Format::FIRST))
    }

    /// Returns the latest format that this server knows.
    #[must_use]
    pub fn latest_format(&self) -> Format {
        self.config.tuning.latest_format
    }

    /// Returns the other members, and whether the link to each is up.
    pub fn links(&self) -> impl Iterator<Item = (NodeId, bool)> {
        let members = self.peers.other_members(self.raft.configuration());
        members.map(|id| (id, self.peers.is_connected(id)))
    }

    /// Returns the names of the servers whose release is too old for this one. Once this server is a member, only
    /// other members count.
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

    /// Returns the latest format to which the log may have an upgrade.
    pub(super) fn reachable_format(&self) -> Format {
        self.stored_format().max(self.applier.proposed_format()).max(Format::AUTOMATIC)
    }
}

/// The room in memory and on disk.
impl<R> Replica<R> {
    pub(super) fn usage(&self) -> Usage {
        Usage::of(self.store(), &self.raft, self.is_loading())
    }

    pub(super) fn pressure(&self) -> Pressure {
        self.capacity.pressure(self.usage())
    }

    pub(super) fn rooms(&self) -> Rooms<'_> {
        Rooms::new(self.storage().log_room(), &self.leadership, &self.raft, &self.peers)
    }

    /// Returns the memory that keys, history and the log need.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.usage().own_bytes()
    }

    /// Returns the memory that counts against the limit, without the history, which gives way to new values.
    #[must_use]
    pub fn occupied_memory_bytes(&self) -> usize {
        self.capacity.occupied_bytes(self.store(), self.usage())
    }

    /// Returns the memory at which new values are refused.
    #[must_use]
    pub fn max_memory_bytes(&self) -> usize {
        self.config.max_memory_bytes
    }

    /// Returns whether the memory has no room for new values in this moment.
    pub(super) fn lacks_memory(&self, now_ms: u64) -> bool {
        self.capacity.lacks_memory(self.store(), self.usage(), self.pending_bytes(), now_ms)
    }

    /// Returns the size of the writes that are admitted and not applied, with a part of the values that they may copy.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        let copied_bytes = self.requests.copied_bytes() + self.applier.copied_bytes();
        Usage::pending_bytes(self.requests.len_bytes() + self.applier.len_bytes(), copied_bytes)
    }

    /// Returns whether a write waits to be proposed or forwarded.
    #[must_use]
    pub fn has_queued_writes(&self) -> bool {
        self.requests.queued_bytes(false) + self.requests.queued_bytes(true) > 0
    }

    /// Returns whether so many writes are not applied that a new one may find much more data.
    #[must_use]
    pub fn is_store_behind(&self) -> bool {
        self.applier.is_full() || self.pending_bytes() > FEW_PENDING_BYTES
    }

    /// Returns whether committed entries wait for the store.
    #[must_use]
    pub fn is_applying(&self) -> bool {
        self.applier.has_backlog()
    }

    /// Returns whether the memory is near its limit.
    #[must_use]
    pub fn is_memory_scarce(&self) -> bool {
        self.pressure() >= Pressure::Scarce
    }

    /// Returns whether the memory is at its limit.
    #[must_use]
    pub fn is_memory_full(&self) -> bool {
        self.pressure() >= Pressure::Full
    }

    /// Returns whether a call may take this much memory beside the budgets.
    #[must_use]
    pub fn has_memory_for(&self, bytes: usize) -> bool {
        self.capacity.has_memory_for(bytes, self.usage())
    }

    /// Returns whether this server's disk has free space, but no inode for a new file.
    #[must_use]
    pub fn lacks_inodes(&self) -> bool {
        self.persistence.disk_use().lacks_inodes
    }

    /// Returns whether over 3/4 of the memory limit is in use, beside the history. From 7/8 on, new values may be refused.
    #[must_use]
    pub fn is_store_nearly_full(&self) -> bool {
        self.capacity.is_nearly_exhausted(self.store(), self.usage())
    }

    /// Returns the quota, or the memory limit if that is lower.
    #[must_use]
    pub fn quota_bytes(&self) -> usize {
        self.config.quota_bytes().unwrap_or(usize::MAX).min(self.config.max_memory_bytes)
    }

    /// Returns whether the quota applies.
    #[must_use]
    pub fn quota_state(&self) -> QuotaState {
        self.capacity.quota_state()
    }

    /// Returns whether the store is above an enforced quota, once it has grown by `added_bytes`.
    #[must_use]
    pub fn exceeds_quota(&self, added_bytes: usize) -> bool {
        self.capacity.exceeds_quota(self.store(), added_bytes)
    }

    /// Returns why new values that are sent to this member are refused.
    #[must_use]
    pub fn alarms(&self) -> Alarms {
        self.capacity.alarms(self.store(), &self.rooms())
    }
}

/// The state of all members.
impl<R> Replica<R> {
    /// Returns the progress of all members, or `None` until the leader has answered.
    pub fn member_progress(&mut self, now_ms: u64) -> Option<Vec<MemberProgress>> {
        if self.is_leader() {
            return Some(self.peers.led_progress(&self.raft, now_ms));
        }
        self.peers.ask_for_progress(self.leadership.leader, &mut self.output, now_ms)
    }

    /// Asks the other members for their reports, unless that was just done.
    pub fn ask_for_reports(&mut self, now_ms: u64) {
        self.peers.ask_for_reports(self.raft.configuration(), &mut self.output, now_ms);
    }

    /// Returns whether all members that can answer have done so since the question at `asked_ms`.
    #[must_use]
    pub fn has_reports(&self, asked_ms: u64) -> bool {
        self.peers.has_reports(self.raft.configuration(), asked_ms)
    }

    /// Returns the report of a member, or `None` if it has not answered recently.
    #[must_use]
    pub fn report_of(&self, id: NodeId, now_ms: u64) -> Option<Report> {
        if id == self.id { Some(self.report()) } else { self.peers.report_of(id, now_ms) }
    }

    /// Returns the condition that came with a member's last report. It is empty if none did.
    #[must_use]
    pub fn condition_of(&self, id: NodeId) -> Condition {
        if id != self.id {
            return self.peers.condition_of(id).unwrap_or_default();
        }
        let slowness = self.slowness();
        let disk = self.persistence.disk_use();
        Condition {
            slow_disk_ms: slowness.disk_ms.unwrap_or(0),
            slow_link_ms: slowness.link.map_or(0, |(took_ms, _)| took_ms),
            slow_peer: slowness.link.map(|(_, peer)| peer.0),
            is_corrupt: self.is_corrupt(),
            unready: self.unready().map(|reason| reason as u32),
            data_bytes: disk.data_bytes,
            disk_bytes: disk.disk_bytes,
            free_disk_bytes: disk.free_bytes,
            certificate_warnings: self.peers.own_certificates,
            ..Condition::default()
        }
    }

    /// Returns the ids and names of the members that tell their time, and the least ms by which each clock
    /// is ahead of this server's; negative if it is behind.
    pub fn clock_skews(&self) -> impl Iterator<Item = (NodeId, &str, i64)> {
        let members = self.raft.configuration().members.iter();
        members.filter_map(|(id, it)| Some((*id, it.name.as_str(), self.peers.skew_ms(*id)?)))
    }

    /// Asks all members to count their clients' calls, and for their last counts.
    pub fn ask_for_usage(&mut self, now_ms: u64) {
        self.peers.ask_for_usage(self.raft.configuration(), &mut self.output, now_ms);
    }

    /// Returns whether all members that can answer have done so since the question at `asked_ms`.
    #[must_use]
    pub fn has_usages(&self, asked_ms: u64) -> bool {
        self.peers.has_usages(self.raft.configuration(), asked_ms)
    }

    /// Returns the last count of a member, or `None` if it has not answered recently.
    #[must_use]
    pub fn usage_of(&self, id: NodeId, now_ms: u64) -> Option<Bytes> {
        self.peers.usage_of(id, now_ms)
    }

    /// Returns whether a member has recently asked this one to count.
    #[must_use]
    pub fn is_usage_wanted(&self, now_ms: u64) -> bool {
        self.peers.is_usage_wanted(now_ms)
    }

    /// Sets this member's count.
    pub fn set_usage(&mut self, report: Bytes) {
        self.peers.set_usage(report);
    }

    pub(super) fn report_asked(&mut self, from: NodeId, now_ms: u64) {
        let condition = Box::new(self.peers.stamp(self.condition_of(self.id), from, now_ms));
        self.output.send(from, PeerMessage::Condition(condition));
        self.output.send(from, PeerMessage::Report(Box::new(self.report())));
    }

    fn report(&self) -> Report {
        let role = self.status().role;
        Report {
            role: if role.is_learner() { Role::Learner } else { role },
            alarms: self.alarms(),
            applied: self.applier.applied().index,
            memory_bytes: self.capacity.process_bytes(self.usage()) as u64,
            max_memory_bytes: self.config.max_memory_bytes as u64,
            traffic: self.pace.traffic().clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}
