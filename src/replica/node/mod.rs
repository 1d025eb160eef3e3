//! Defines [`Replica`], which owns the components of a server and runs them in order. This module
//! and its submodules have the logic that spans several components.
//!
//! The driver passes inputs to the replica, calls [`Replica::tick`] when a timer is due, and then
//! calls [`Replica::advance`]. It takes the results from [`Replica::poll`] and
//! [`Replica::poll_response`].
//!
//! *Housekeeping* is the periodic work of all components other than Raft and gossip. To *trim* the
//! store is to free the memory of compacted history, in small steps. A *restored* server has data
//! from a backup, and runs no Raft until it has a cluster.

/// Builds the [`ReplicaContext`](super::context::ReplicaContext) of a replica. A macro borrows only
/// the fields that it uses, so the caller can borrow a component at the same time.
macro_rules! context {
    ($replica:ident) => {
        &mut context!(new $replica)
    };
    (&$replica:ident) => {
        &context!(new $replica)
    };
    (new $replica:ident) => {
        $crate::replica::context::ReplicaContext {
            config: &$replica.config,
            leadership: &$replica.leadership,
            raft: &mut $replica.raft,
            peers: &$replica.peers,
            output: &mut $replica.output,
        }
    };
}

mod data;
mod gossip;
mod input;
mod listing;
mod membership;
mod put_backpressure;
mod requests;
mod serving;
mod status;

use super::action::{ReplicaAction, ReplicaEvent, ReplicaResponse};
use super::apply::StoreApplier;
use super::capacity::CapacityMonitor;
use super::config::ReplicaConfig;
use super::context::LeadershipView;
use super::disk::ReplicaPersistence;
use super::latency::LatencyMonitor;
use super::lifecycle::membership::ClusterMembership;
use super::log::PersistRequest;
use super::output::ReplicaOutput;
use super::peers::PeerTable;
use super::requests::PendingRequests;
use crate::gossip::Gossip;
use crate::raft::{self, Raft, Ready};
use crate::storage::DurableStorage;
use crate::types::{Index, LogSpace, NodeId};

/// The interval of the housekeeping, which runs all timers that belong neither to Raft nor to
/// gossip.
const HOUSEKEEPING_INTERVAL_MS: u64 = 25;
/// The housekeeping interval of an idle server. It is longer because wake-ups are most of an idle
/// server's CPU use.
const IDLE_INTERVAL_MS: u64 = 200;

/// One server as a state machine. See the [module](super).
#[derive(Debug)]
pub struct Replica<R> {
    id: NodeId,
    config: ReplicaConfig,
    raft: Raft,
    gossip: Gossip,
    membership: ClusterMembership,
    leadership: LeadershipView,
    peers: PeerTable,
    requests: PendingRequests<R>,
    applier: StoreApplier<R>,
    persistence: ReplicaPersistence,
    capacity: CapacityMonitor,
    put_backpressure: put_backpressure::PutBackpressure,
    latency: LatencyMonitor,
    /// The time of the last housekeeping, and the applied index at that time.
    last_housekeeping: Option<(u64, Index)>,
    output: ReplicaOutput<R>,
}

impl<R> Replica<R> {
    /// Returns a replica with the recovered state, or a new one. If there is a snapshot, the store
    /// is empty until it is loaded: see [`Replica::is_loading`].
    #[must_use]
    pub fn new(
        config: ReplicaConfig,
        storage: DurableStorage,
        recovered: raft::RecoveredRaftState,
        now_ms: u64,
    ) -> Replica<R> {
        let id = config.raft.id;
        let requests = PendingRequests::new(config.raft.seed, recovered.hard_state.term, now_ms);
        let applier = StoreApplier::new(&config, recovered.snapshot.clone(), now_ms);
        let mut raft = Raft::new(config.raft.clone(), recovered, now_ms);
        let replica = Replica {
            id,
            membership: ClusterMembership::new(&config, storage.acceptor(), &mut raft, now_ms),
            raft,
            gossip: Gossip::new(config.to_gossip(), now_ms),
            requests,
            applier,
            leadership: LeadershipView::new(id),
            peers: PeerTable::new(id, config.initial_peer_info()),
            persistence: ReplicaPersistence::new(storage, config.tuning.snapshots, id, now_ms),
            capacity: CapacityMonitor::new(&config),
            put_backpressure: put_backpressure::PutBackpressure::default(),
            latency: LatencyMonitor::default(),
            last_housekeeping: None,
            output: ReplicaOutput::new(config.tuning.traces),
            config,
        };
        replica.start()
    }

    /// Begins the recovery of the store: loads the snapshot, if there is one, and prepares the
    /// replay of the log.
    fn start(mut self) -> Replica<R> {
        self.applier.begin_replay(&self.raft, &self.config);
        if self.applier.applied().index > Index(0) {
            self.load_snapshot(self.applier.applied().index);
        }
        self.requests.update_format(self.store().format());
        self
    }

    /// Returns the time by which [`tick`](Replica::tick) must be called.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        let raft_ms = if self.is_restored() { u64::MAX } else { self.raft.next_deadline_ms() };
        let consensus_ms = raft_ms.min(self.gossip.next_deadline_ms());
        let work_ms = self.persistence.deadline_ms().min(self.applier.deadline_ms());
        let trim_ms = if self.applier.is_trimming() { self.trim_at_ms() } else { u64::MAX };
        let requests_ms = self.requests.deadline_ms(self.latency.now_ms());
        consensus_ms.min(self.housekeeping_ms()).min(trim_ms).min(work_ms).min(requests_ms)
    }

    /// Returns the time at which `run_housekeeping` next runs the periodic work, such as expiring
    /// requests and leases. The interval is longer on an idle server, to save CPU.
    fn housekeeping_ms(&self) -> u64 {
        let Some((at_ms, applied)) = self.last_housekeeping else { return 0 };
        // A server that was restored from a backup hashes its store, to compare it with the other
        // restored servers. Each run of the periodic work hashes one small part, so run that every
        // millisecond until the hash is complete.
        if self.membership.join_state.is_hashing() {
            return at_ms + 1;
        }

        let is_idle = applied == self.applier.applied().index
            && self.is_serving()
            && self.storage().is_end_marked()
            && self.requests.is_empty()
            && self.store().lease_count() == 0
            && self.membership.leave_tracker.leaving().is_empty()
            && !self.is_memory_low()
            && self.storage().log_space() == LogSpace::Enough;
        at_ms + if is_idle { IDLE_INTERVAL_MS } else { HOUSEKEEPING_INTERVAL_MS }
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now_ms: u64) {
        self.detect_pause(now_ms);
        self.membership.fencing.tick(&mut self.raft, now_ms);
        if !self.is_restored() {
            self.raft.tick(now_ms);
        }
        self.gossip.tick(now_ms);

        self.continue_snapshot(now_ms);
        self.applier.continue_hashing(context!(self), now_ms);

        if now_ms >= self.housekeeping_ms() {
            self.last_housekeeping = Some((now_ms, self.applier.applied().index));
            self.run_housekeeping(now_ms);
        }
    }

    /// Runs the periodic work of all components. The order of the steps matters.
    fn run_housekeeping(&mut self, now_ms: u64) {
        // Update the timeouts first, because all later steps use them.
        self.adjust_timing(now_ms);

        // Reject the waiting requests of a server that cannot serve before expiring them. Clients
        // retry a rejected request at another member.
        self.update_serving_state(now_ms);
        let is_electing = self.is_electing(now_ms);
        self.requests.expire(is_electing, self.is_stopping(), context!(self), now_ms);

        self.membership.join_state.hash_copy(self.applier.store_mut(), &self.config);
        self.with_membership(now_ms, ClusterMembership::advance);
        self.announce_wants_leadership();
        self.announce_rejected_joiners();

        // Drop the records of peers that this server neither dials nor sees in gossip. This comes
        // after `ClusterMembership::advance`, which updates the set of peers to dial.
        self.peers.forget_unknown_peers(|id| self.gossip.member(id).is_some());
        self.peers.forget_outdated(now_ms);
        let configuration = self.raft.configuration();
        self.peers.poll_reports(configuration, &mut self.output, now_ms);
        self.peers.report_skews(configuration, &mut self.output);
        self.peers.report_blocked_udp(&mut self.gossip, &mut self.output, now_ms);

        // Update the free space first. The choice of a successor, compactions, lease ticks and
        // alarms all depend on it.
        self.reclaim_space(now_ms);
        self.transfer_if_disk_is_bottleneck(now_ms);
        let log_space = self.storage().log_space();
        self.applier.maintain(
            log_space,
            &self.capacity,
            &mut self.requests,
            context!(self),
            now_ms,
        );
        let has_space = !self.cluster_log_space().lacks(LogSpace::DeletesOnly);
        self.applier.tick_leases(has_space, &mut self.requests, context!(self), now_ms);
        self.capacity.report_alarms(self.applier.store(), log_space, context!(self), now_ms);

        // Start a snapshot last, because a compaction, a shortage of disk space or a corrupt file
        // found above can make one due.
        self.check_for_corruption(now_ms);
        self.persistence.resume(&mut self.output, now_ms);
        self.start_snapshot_if_due(now_ms);
    }

    /// Detects that the process was paused, and excludes that time from the timeouts of requests
    /// and of Raft. Returns whether there was a pause.
    fn detect_pause(&mut self, now_ms: u64) -> bool {
        let Some(paused_ms) = self.latency.record_call(now_ms) else { return false };
        self.requests.postpone(paused_ms);
        self.raft.on_process_pause(paused_ms, now_ms);
        true
    }

    /// Adapts the timeouts of Raft and gossip to the measured latencies, and logs when a disk or
    /// link becomes slow or recovers.
    fn adjust_timing(&mut self, now_ms: u64) {
        // Elections never wait for a non-voter, so their timeout ignores its round trip. The
        // timeouts of gossip probes and links include it.
        let slowest_without_non_voters =
            self.gossip.round_trips().filter(|(_, id)| !self.is_non_voter(*id)).max();
        let slowest_of_all = self.gossip.round_trips().max();
        self.raft
            .timing_mut()
            .set_round_trip(slowest_without_non_voters.map_or(0, |(took_ms, _)| took_ms));
        self.raft
            .timing_mut()
            .set_any_peer_round_trip(slowest_of_all.map_or(0, |(took_ms, _)| took_ms));

        self.gossip.set_timing(self.raft.timing());
        if let Some((took_ms, peer)) = slowest_without_non_voters {
            self.latency.record_link_latency(took_ms, peer, now_ms);
        }
        self.latency.report(&mut self.output, now_ms);
    }

    /// Processes the inputs since the last call. Returns whether it must be called again, once the
    /// actions are executed.
    pub fn advance(&mut self, now_ms: u64) -> bool {
        self.detect_pause(now_ms);
        if now_ms >= self.trim_at_ms() {
            self.applier.trim(now_ms);
        }

        // Apply first, because Raft returns more committed entries only while the queue of
        // unapplied entries has space.
        self.apply_backlog(now_ms);
        self.start_snapshot_if_due(now_ms);
        self.drain_gossip(now_ms);

        // Process the results of ReadIndex requests to the former leader before handling a leader
        // change. Otherwise they would count as proof that this server has caught up with the new
        // leader.
        self.process_readies(now_ms);
        self.update_leadership(now_ms);
        self.requests.update_format(self.store().format());
        self.serve_reads();

        // Propose or forward the queued writes, and start the waiting reads. They wait for the end
        // of the log replay at startup: if that has dropped old revisions to save memory, the
        // matching compaction must enter the log first.
        if !self.is_loading() {
            self.applier.end_replay(context!(self));
        }
        if !self.applier.is_replaying() {
            let committed_index = self.applier.last_enqueued();
            self.requests.start_writes(committed_index, context!(self), now_ms);
            self.requests.start_reads(&self.leadership, &mut self.raft, now_ms);
        }
        self.requests.report_lazy_commit(self.applier.store(), context!(self), now_ms);
        self.announce_put_pause();

        // Send new entries to the followers before evicting them from memory.
        let has_more = self.process_readies(now_ms);
        self.evict_entries();
        self.latency.expect_call(self.housekeeping_ms().max(now_ms));

        // Run the log writer last, so that all `Ready`s of this call share one disk write.
        let has_log_progress = self.continue_log(now_ms);
        self.persistence.write_mark_if_due(self.is_stopping(), &mut self.output, now_ms);
        has_log_progress || has_more
    }

    /// Returns the time of the next step of freeing compacted history.
    fn trim_at_ms(&self) -> u64 {
        self.applier
            .trim_at_ms(|| self.is_memory_low() || self.storage().log_space() < LogSpace::Enough)
    }

    /// Returns the next action to execute. Skips the messages that a peer with too old a release
    /// must not get.
    pub fn poll(&mut self) -> Option<ReplicaAction> {
        std::iter::from_fn(|| self.output.next_action()).find(|action| self.peers.allows(action))
    }

    /// Returns the next response to client requests. Returns none once this server is fenced,
    /// because a forced recovery has replaced its cluster.
    pub fn poll_response(&mut self) -> Option<ReplicaResponse<R>> {
        self.output.next_response().filter(|_| !self.membership.fencing.is_fenced())
    }

    /// Processes Raft's `Ready`s until there are no more, or the output queue is full. Returns true
    /// if it stopped because the queue is full.
    fn process_readies(&mut self, now_ms: u64) -> bool {
        while !self.output.is_full() {
            self.raft.set_apply_limit(self.apply_limit());
            let Some(ready) = self.raft.ready() else { return false };
            self.process_ready(ready, now_ms);
        }
        true
    }

    /// Converts one `Ready` of Raft into actions: sends the messages that need no sync, queues the
    /// writes of the log, and applies committed entries.
    fn process_ready(&mut self, ready: Ready, now_ms: u64) {
        let must_sync = ready.must_sync();
        self.output.send_raft(ready.send_now);

        let Ready { number, hard_state, entries, snapshot_writes, .. } = ready;
        let persist = PersistRequest { number, hard_state, entries, snapshot_writes };
        self.persistence.persist(persist, must_sync, ready.send_after_persist, &mut self.output);

        for entry in ready.committed {
            self.applier.enqueue(entry, &mut self.requests, &mut self.output);
        }
        self.apply_backlog(now_ms);

        for read in ready.read_states {
            self.requests.round_ended(read, now_ms);
        }
        for read in ready.log_reads {
            self.persistence.read_entries(read, context!(self), now_ms);
        }
        for request in ready.snapshot_reads {
            self.read_chunk(request);
        }

        if let Some(reason) = ready.step_down {
            self.event(ReplicaEvent::SteppedDown(reason));
        }
        self.serve_reads();
    }

    /// Handles a new term or leader.
    fn update_leadership(&mut self, now_ms: u64) {
        let before = self.leadership;
        let (term, leader) = self.raft.leadership();
        if before.epoch() != (term, leader) {
            self.leadership = LeadershipView { term, leader, since_ms: now_ms, ..before };
            if before.is_local() {
                // This server no longer leads. Reject the writes that followers have forwarded, so
                // that they resend them to the next leader, and queue those of its own clients
                // again.
                self.readmit_queued(now_ms);
            }
            self.requests.leader_changed(&before, term, now_ms);
            self.event(ReplicaEvent::LeaderChanged { term: term.0, leader });
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leadership.is_local()
    }

    /// Returns whether this server is shutting down, or was removed from its cluster.
    fn is_stopping(&self) -> bool {
        self.membership.leave_tracker.is_stopping()
    }

    /// Queues an event for the server's diagnostic log.
    pub fn event(&mut self, event: ReplicaEvent) {
        self.output.event(event);
    }
}
