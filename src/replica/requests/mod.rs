//! Tracks client requests from their admission to their response: proposes writes, starts ReadIndex
//! rounds, and expires both.
//!
//! A request waits for as long as the cluster is likely to complete it. While this server has a
//! leader and a working disk, that is up to a minute. Once it has lacked either for the call
//! timeout (`types/timing.rs`), it fails all waiting requests, so that their clients can try
//! another member. An election among a live majority does not count towards that timeout, because
//! slow disks can make it take longer. `serving` and `majority` detect the cases in which requests
//! are rejected at once.
//!
//! Writes are collected into *batches*, which the leader proposes and a follower forwards to the
//! leader. A *waiter* is the requester of a write: a client, a follower, or this server itself. A
//! *renewal* is a write that keeps leases alive. A follower that allows *lazy commit* lets the
//! leader delay its entries and commit notifications.

mod delegate;
mod forwarding;
mod majority;
mod reads;
mod serving;
mod writes;

use std::collections::VecDeque;

pub(crate) use writes::{RenewalSelection, WriteBatch, WriteWaiter};

use super::context::{LeaderEpoch, LeadershipView, ReplicaContext};
use super::failure::{NotReadyReason, RequestFailure};
use super::flow::{BatchClass, BatchRoute, FlowControl};
use super::message::{BatchPosition, PeerMessage};
use super::output::ReplicaOutput;
use crate::raft::{Raft, ReadState};
use crate::store::{ApplyOutcome, Store};
use crate::types::{
    AdaptiveTiming, Command, EncodedTxn, Entry, Index, NodeId, StoreFormat, Term, UserId,
};
use forwarding::ForwardingState;
use reads::PendingReads;
use serving::ServingState;
use writes::{PendingWrites, PositionNotice, ProposedBatch};

/// The extra time for which a request waits while the cluster works but has a backlog. Together
/// with the shortest call timeout, 5 s, this makes a minute.
const MAX_BACKLOG_MS: u64 = 55_000;
/// The longest election on the slowest disks and links. This long after the loss of its leader, a
/// server stops treating an election as progress, whether it votes or not. Without that limit,
/// elections that keep failing would hold every call until its deadline.
const MAX_ELECTION_MS: u64 = 20_000;
/// For this long after a stale read, a follower has the leader send entries and commit
/// notifications without delay.
const STALE_READER_MS: u64 = 10_000;

/// The requests that this server has admitted and not yet responded to.
#[derive(Debug)]
pub(crate) struct PendingRequests<R> {
    writes: PendingWrites<R>,
    reads: PendingReads<R>,
    forwarding: ForwardingState,
    serving: ServingState,
    /// Set while the store's data format is below [`StoreFormat::OLDEST_SERVED`]. Requests then
    /// wait for the leader to log an upgrade, because that format would ignore leases and users.
    awaits_upgrade: bool,
    /// Set while a maintenance command of this server (a compaction or an upgrade) is queued or in
    /// flight.
    has_maintenance_command: bool,
    /// The term and leader under which this replica last caught up, by applying the index that a
    /// ReadIndex round returned.
    caught_up_in: Option<LeaderEpoch>,
    /// The last time when this server had a reachable leader and a working disk, or an election was
    /// in progress. Once that is longer ago than the call timeout, waiting requests fail, so that
    /// their clients can try another member.
    served_at_ms: u64,
    /// The last term with a known leader, and the time when that leader was lost.
    last_leader_loss: (Term, u64),
    /// Set for a short time after this server has lost leadership, while followers may still be
    /// forwarding writes to it. A graceful shutdown waits meanwhile, so that those writes get a
    /// response.
    is_handing_over: bool,
    /// The term and leader under which this follower has allowed the leader to delay commit
    /// notifications, if it currently does.
    lazy_commit_in: Option<LeaderEpoch>,
    /// The time until which this follower expects more stale (serializable) reads. Until then, it
    /// asks the leader not to delay commit notifications, so that those reads see recent writes.
    stale_readers_until_ms: u64,
}

impl<R> PendingRequests<R> {
    /// Returns the state of a process that begins in `term`. `seed` must be random in each process.
    pub(crate) fn new(seed: u64, term: Term, now_ms: u64) -> PendingRequests<R> {
        PendingRequests {
            writes: PendingWrites::new(seed),
            reads: PendingReads::default(),
            forwarding: ForwardingState::default(),
            serving: ServingState::default(),
            awaits_upgrade: false,
            has_maintenance_command: false,
            caught_up_in: None,
            served_at_ms: now_ms,
            last_leader_loss: (term, now_ms),
            is_handing_over: false,
            lazy_commit_in: None,
            stale_readers_until_ms: 0,
        }
    }

    /// Returns whether no request is queued or in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.reads.is_empty()
    }

    /// Returns whether a graceful shutdown would leave no request unanswered: none is queued or in
    /// flight, and this server has not led so recently that followers may still forward writes to
    /// it.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_empty() && !self.is_handing_over
    }

    /// Returns the time after `now_ms` at which a batch of writes or reads that waits for more to
    /// join it may start.
    pub(crate) fn deadline_ms(&self, now_ms: u64) -> u64 {
        self.writes.flow.deadline_ms(now_ms).min(self.reads.deadline_ms(now_ms))
    }

    /// Returns the size of the writes that are not committed.
    pub(crate) fn len_bytes(&self) -> usize {
        self.writes.len_bytes()
    }

    /// Returns an upper bound on the bytes of existing values that the uncommitted writes will copy
    /// (puts with `ignore_value`). Those bytes need memory, but are not part of the writes' size.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.writes.copied_bytes()
    }

    /// Returns the size of the writes in the queue of `class`.
    pub(crate) fn queued_bytes(&self, class: BatchClass) -> usize {
        self.writes.queued_bytes(class)
    }

    pub(crate) fn flow(&self) -> &FlowControl {
        &self.writes.flow
    }

    /// Returns whether this server has lacked a leader or a working disk for longer than the call
    /// timeout.
    pub(crate) fn is_unavailable(&self, timing: &AdaptiveTiming, now_ms: u64) -> bool {
        now_ms > self.served_at_ms + timing.call_ms()
    }

    /// Returns whether this replica has caught up with the current leader.
    pub(crate) fn is_caught_up_with_leader(&self, leadership: &LeadershipView) -> bool {
        self.caught_up_in == Some(leadership.epoch())
    }

    /// Returns whether this replica has caught up with any leader, and is not installing a
    /// snapshot.
    pub(crate) fn has_caught_up(&self, raft: &Raft) -> bool {
        self.caught_up_in.is_some() && !raft.is_installing()
    }

    pub(crate) fn awaits_upgrade(&self) -> bool {
        self.awaits_upgrade
    }

    /// Records the store's data format. While that is older than `StoreFormat::OLDEST_SERVED`,
    /// requests wait for an upgrade, because such a store would ignore leases and users.
    pub(crate) fn update_format(&mut self, format: StoreFormat) {
        self.awaits_upgrade = format < StoreFormat::OLDEST_SERVED;
    }

    pub(crate) fn has_maintenance_command(&self) -> bool {
        self.has_maintenance_command
    }

    /// Queues a maintenance command of this server, such as a compaction, ahead of all other
    /// writes.
    pub(crate) fn write_maintenance(&mut self, command: &Command, now_ms: u64) {
        self.has_maintenance_command = true;
        self.writes.push_first(command, now_ms);
    }

    /// Queues the admitted write of a client.
    pub(crate) fn write(&mut self, reply: R, command: &Command, now_ms: u64) {
        self.writes.push(WriteWaiter::Local(reply), command, now_ms);
    }

    /// Queues the admitted, already encoded transaction of a client.
    pub(crate) fn write_txn(&mut self, reply: R, txn: EncodedTxn<'_>, now_ms: u64) {
        self.writes.push_txn(WriteWaiter::Local(reply), txn, now_ms);
    }

    /// Queues the admitted, already encoded commands of one user, with one reply handle for each.
    pub(crate) fn write_group(
        &mut self,
        replies: Vec<R>,
        user: Option<UserId>,
        commands: &[u8],
        now_ms: u64,
    ) {
        self.writes.push_group(replies, user, commands, now_ms);
    }

    /// Queues the linearizable read of a client, or fails it if too many reads are pending.
    pub(crate) fn read(&mut self, reply: R, output: &mut ReplicaOutput<R>, now_ms: u64) {
        match self.reads.is_full() {
            true => output.fail(vec![reply], RequestFailure::Overloaded),
            false => self.reads.push(reply, now_ms),
        }
    }

    /// Proposes the queued writes, or forwards them to the leader. The entries up to
    /// `committed_index` are committed.
    pub(crate) fn start_writes(
        &mut self,
        committed_index: Index,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        self.writes.flow.uncommitted.arrived(committed_index.0, now_ms);
        self.propose_renewals(RenewalSelection::Due, cx, now_ms);

        let is_maintenance =
            |batch: &WriteBatch<R>| matches!(batch.waiters[..], [WriteWaiter::Maintenance]);
        while cx.raft.accepts_proposals()
            && (!self.awaits_upgrade || self.writes.queue.front().is_some_and(is_maintenance))
            && let Some(batch) = self.writes.next_batch(BatchRoute::Log, now_ms)
        {
            self.propose(batch, cx, now_ms);
        }
        self.forward_writes(cx, now_ms);
    }

    /// Proposes the queued batches of lease renewals: all of them, or only those that need not wait
    /// for more renewals, depending on `selection`. Returns true if none is left in the queue and
    /// Raft has rejected none.
    pub(crate) fn propose_renewals(
        &mut self,
        selection: RenewalSelection,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) -> bool {
        let mut is_accepted = true;
        while cx.raft.accepts_proposals()
            && !self.awaits_upgrade
            && let Some(batch) = self.writes.next_renewals(BatchRoute::Log, selection, now_ms)
        {
            is_accepted &= self.propose(batch, cx, now_ms);
        }
        is_accepted && self.writes.queued_bytes(BatchClass::Renewals) == 0
    }

    /// Appends a batch to the leader's log. If Raft rejects the batch, fails its requests and
    /// returns false.
    fn propose(
        &mut self,
        WriteBatch { builder, mut waiters, since_ms, class, copied_bytes, .. }: WriteBatch<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) -> bool {
        debug_assert_eq!(
            waiters.iter().map(WriteWaiter::count).sum::<u32>(),
            builder.count(),
            "each command of a batch has one waiter"
        );

        let term = cx.raft.leadership().0;
        let len_bytes = builder.len_bytes();
        let Ok(index) = cx.raft.propose(builder) else {
            // Raft's limit for the unwritten log is reached. Flow control keeps ordinary writes
            // below that limit, so the cause is lease renewals, or the entries of an earlier
            // leader.
            self.fail(waiters, RequestFailure::Overloaded, cx.output);
            return false;
        };

        let batch_position = BatchPosition { index, term, command_offset: 0 };
        forwarding::notify_positions(&mut waiters, batch_position, cx);
        self.writes.appended(
            ProposedBatch {
                batch_position,
                len_bytes,
                waiters,
                since_ms,
                sent_ms: now_ms,
                class,
                copied_bytes,
            },
            now_ms,
        );
        true
    }

    /// Matches the next committed entry with the pending writes, and fails those that it shows can
    /// never be committed.
    ///
    /// Returns the requesters of the entry's commands, each with the position of its first command
    /// in the entry. The second result is an upper bound on the bytes of existing values that those
    /// commands will copy (puts with `ignore_value`).
    pub(crate) fn committed(
        &mut self,
        entry: &Entry,
        output: &mut ReplicaOutput<R>,
    ) -> (VecDeque<(u32, WriteWaiter<R>)>, usize) {
        let mut dropped = self.writes.match_proposals(entry);
        dropped.extend(self.writes.take_dropped(entry.index(), entry.term()));
        self.fail(dropped, RequestFailure::ProposalDropped, output);

        let uncommitted_bytes = self.writes.copied_bytes();
        let waiters = self.writes.take_committed(entry.index(), entry.term()).collect();
        (waiters, uncommitted_bytes - self.writes.copied_bytes())
    }

    /// Handles the result of an applied command for its requester. For a client of this server,
    /// returns its reply handle and the result. A follower that has delegated the command is sent
    /// the result. A follower that has forwarded it applies the entry itself, and needs nothing.
    pub(crate) fn applied(
        &mut self,
        waiter: WriteWaiter<R>,
        applied: ApplyOutcome,
        output: &mut ReplicaOutput<R>,
    ) -> Option<(R, ApplyOutcome)> {
        match waiter {
            WriteWaiter::Local(reply) => return Some((reply, applied)),
            WriteWaiter::Delegated { from, id } => {
                self.send_delegate_result(from, id, applied, output)
            }
            WriteWaiter::Maintenance => self.has_maintenance_command = false,
            WriteWaiter::Forwarded { .. } => {}
        }
        None
    }

    /// Starts a ReadIndex round, if one is needed.
    pub(crate) fn start_reads(
        &mut self,
        leadership: &LeadershipView,
        raft: &mut Raft,
        now_ms: u64,
    ) {
        if leadership.leader.is_none() {
            return;
        }

        let is_current = self.is_caught_up_with_leader(leadership)
            && !self.needs_commit_check(leadership, raft, now_ms);
        if let Some(round) = self.reads.begin_round(is_current, now_ms)
            && raft.read_index(round, now_ms).is_err()
        {
            self.reads.round_ended(round, None);
        }
    }

    /// Handles the result of a ReadIndex round, which was either confirmed or lost.
    pub(crate) fn round_ended(&mut self, read: ReadState, now_ms: u64) {
        self.reads.round_ended(read.context, read.result.ok());
        if let Ok(index) = read.result {
            self.serving.confirmed(index, now_ms);
        }
    }

    /// Returns whether a ReadIndex round is confirmed at an index of at most `applied`, so that its
    /// reads can be served.
    pub(crate) fn has_due_reads(&self, applied: Index) -> bool {
        self.reads.has_ready(applied)
    }

    /// Serves the reads whose index is at most `applied`.
    pub(crate) fn serve_reads(&mut self, applied: Index, cx: &mut ReplicaContext<'_, R>) {
        // Serve no read while a snapshot from the leader is being installed, because the store is
        // then incomplete.
        if !cx.raft.is_installing()
            && !self.awaits_upgrade
            && let Some(replies) = self.reads.take_ready(applied)
        {
            self.caught_up_in = Some(cx.leadership.epoch());
            cx.output.serve(replies);
        }
    }

    /// Records that a client has read the store without a ReadIndex round.
    pub(crate) fn note_stale_read(&mut self, now_ms: u64) {
        self.stale_readers_until_ms = now_ms + STALE_READER_MS;
    }

    /// Notifies the leader whether it may delay entries and commit notifications for this follower,
    /// if that has changed.
    pub(crate) fn report_lazy_commit(
        &mut self,
        store: &Store,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        // Watchers and stale reads on this follower see a write only once it has learned of the
        // commit. So while it has any, the leader must not delay its entries or commit
        // notifications.
        let is_observed = store.is_watched() || now_ms < self.stale_readers_until_ms;
        let allows_lazy_commit = !is_observed && !self.awaits_upgrade;

        if allows_lazy_commit != (self.lazy_commit_in == Some(cx.leadership.epoch()))
            && let Some(leader) = cx.leadership.connected_leader(cx.peers)
        {
            self.lazy_commit_in = allows_lazy_commit.then_some(cx.leadership.epoch());
            cx.output.send(leader, PeerMessage::LazyCommit(allows_lazy_commit));
        }
    }

    /// Handles a new `term`, or a new leader.
    pub(crate) fn leader_changed(&mut self, before: &LeadershipView, term: Term, now_ms: u64) {
        self.is_handing_over |= before.is_local();
        if before.term != term {
            self.serving.term_changed();
            self.writes.term_changed();
        }
        self.reads.leader_changed();
        self.writes.flow.leader_changed();
        self.forwarding = ForwardingState::default();
        if before.leader.is_some() {
            self.last_leader_loss = (before.term, now_ms);
        }
    }

    /// Handles a broken link to or from `peer`.
    pub(crate) fn messages_lost(
        &mut self,
        peer: NodeId,
        leadership: &LeadershipView,
        output: &mut ReplicaOutput<R>,
    ) {
        self.lazy_commit_in.take_if(|(_, leader)| *leader == Some(peer));
        self.forwards_lost(peer, leadership, output);
    }

    /// Extends all timeouts by `by_ms`, the duration of a pause of the process.
    pub(crate) fn postpone(&mut self, by_ms: u64) {
        self.served_at_ms += by_ms;
        self.serving.postpone(by_ms);
    }

    /// Returns whether an election has begun since the last leader was lost, and may still succeed.
    /// A voter sees that from its higher term. A non-voter receives no vote requests, so its term
    /// does not rise, and it assumes an election whenever it has no leader. For both, the election
    /// stops counting after `MAX_ELECTION_MS`.
    pub(crate) fn awaits_election(
        &self,
        leadership: &LeadershipView,
        is_non_voter: bool,
        now_ms: u64,
    ) -> bool {
        let (led_term, lost_ms) = self.last_leader_loss;
        leadership.leader.is_none()
            && (leadership.term > led_term || is_non_voter)
            && now_ms < lost_ms + MAX_ELECTION_MS
    }

    /// Fails the requests that have waited too long. While the cluster has a leader or is electing
    /// one, requests may wait much longer; the service ends their calls at the clients' deadlines.
    pub(crate) fn expire(
        &mut self,
        is_electing: bool,
        is_stopping: bool,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let timing = *cx.raft.timing();
        let leader = cx.leadership.leader;
        let since_ms = cx.leadership.since_ms;

        let is_reachable = |leader| leader == cx.leadership.local || cx.peers.is_connected(leader);
        let has_reachable_leader = leader.is_some_and(is_reachable);
        if has_reachable_leader && !cx.raft.is_stalled_for(timing.election_ms()) || is_electing {
            self.served_at_ms = now_ms;
        }
        self.writes.update_overdue(now_ms.saturating_sub(2 * timing.settle_ms()));

        self.expire_forwarded(cx, now_ms);
        if is_stopping && leader.is_none() && now_ms >= since_ms + timing.settle_ms() {
            self.fail_writes_in_flight(cx.output);
        }

        let is_unavailable = self.is_unavailable(&timing, now_ms);
        let overdue_ms = now_ms.saturating_sub(timing.call_ms());
        if is_unavailable || has_reachable_leader {
            // `Overloaded` returns a write to the service, which retries it only if its client is
            // still waiting.
            let failure =
                if is_unavailable { RequestFailure::NoLeader } else { RequestFailure::Overloaded };
            let not_done = self.writes.expire_queued(overdue_ms);
            self.fail(not_done, failure, cx.output);
        }

        // A cluster that is still available may just be working off a backlog, so requests in
        // flight get extra time.
        let backlog_ms = if is_unavailable { 0 } else { MAX_BACKLOG_MS };
        self.expire_started(overdue_ms.saturating_sub(backlog_ms), cx.output);
    }

    /// Fails forwarded writes with an unknown outcome if they need a response from the leader, and
    /// none is expected any more. That applies to lease renewals that are older than the call
    /// timeout, and to writes that were sent to a former leader, once it has had time to respond.
    fn expire_forwarded(&mut self, cx: &mut ReplicaContext<'_, R>, now_ms: u64) {
        let timing = cx.raft.timing();
        let leadership = cx.leadership;
        let overdue_ms = now_ms.saturating_sub(timing.call_ms());
        let is_handed_over = now_ms >= leadership.since_ms + timing.reply_ms() * 2 / 3;
        self.is_handing_over &= !is_handed_over;

        let unanswered = self.writes.give_up_forwarded(|to, batch| {
            batch.class == BatchClass::Renewals && batch.since_ms < overdue_ms
                || is_handed_over && Some(to) != leadership.leader
        });
        self.fail(unanswered, RequestFailure::OutcomeUnknown, cx.output);
    }

    /// Fails the reads and the in-flight writes that arrived before `cutoff_ms`.
    fn expire_started(&mut self, cutoff_ms: u64, output: &mut ReplicaOutput<R>) {
        let unknown = self.writes.expire_in_flight(cutoff_ms);
        self.fail(unknown, RequestFailure::OutcomeUnknown, output);
        output.fail(self.reads.expire(cutoff_ms), RequestFailure::NoLeader);
    }

    /// Fails the writes in flight. Their outcome stays unknown.
    pub(crate) fn fail_writes_in_flight(&mut self, output: &mut ReplicaOutput<R>) {
        let lost = self.writes.give_up();
        self.fail(lost, RequestFailure::OutcomeUnknown, output);
    }

    /// Takes all batches that were neither proposed nor forwarded.
    pub(crate) fn take_queued(&mut self) -> Vec<WriteBatch<R>> {
        self.writes.take_queued()
    }

    /// Fails all reads, and the writes that were neither proposed nor forwarded.
    pub(crate) fn fail_waiting(&mut self, failure: RequestFailure, output: &mut ReplicaOutput<R>) {
        for replies in self.take_waiting(failure, output) {
            output.fail(replies, failure);
        }
    }

    /// Rejects all reads, and the writes that were neither proposed nor forwarded, so that their
    /// clients try another member.
    pub(crate) fn reject_waiting(&mut self, reason: NotReadyReason, output: &mut ReplicaOutput<R>) {
        for replies in self.take_waiting(reason.failure(), output) {
            output.reject(replies, reason);
        }
    }

    /// Takes the reply handles of the queued client writes (the first list) and of all reads (the
    /// second). The queued writes of other requesters get `failure`.
    fn take_waiting(
        &mut self,
        failure: RequestFailure,
        output: &mut ReplicaOutput<R>,
    ) -> [Vec<R>; 2] {
        let writes =
            self.writes.take_queued().into_iter().flat_map(|batch| batch.waiters).collect();
        [self.fail_non_clients(writes, failure, output), self.reads.expire(u64::MAX)]
    }

    /// Fails the commands of `waiters` with `failure`.
    pub(crate) fn fail(
        &mut self,
        waiters: Vec<WriteWaiter<R>>,
        failure: RequestFailure,
        output: &mut ReplicaOutput<R>,
    ) {
        let replies = self.fail_non_clients(waiters, failure, output);
        output.fail(replies, failure);
    }

    /// Fails the waiters that are not clients of this server, and returns the reply handles of
    /// those that are.
    fn fail_non_clients(
        &mut self,
        waiters: Vec<WriteWaiter<R>>,
        failure: RequestFailure,
        output: &mut ReplicaOutput<R>,
    ) -> Vec<R> {
        let mut replies: Vec<R> = Vec::new();
        for waiter in waiters {
            match waiter {
                WriteWaiter::Local(reply) => replies.push(reply),
                // The follower needs no message, because it finds the outcome in its own log.
                WriteWaiter::Forwarded { position_notice: PositionNotice::Known, .. } => {}
                WriteWaiter::Forwarded { from, id, .. } | WriteWaiter::Delegated { from, id } => {
                    // `ProposalDropped` is not part of the peer protocol. Send `NoLeader` instead,
                    // which also means that the batch had no effect, and makes the follower resend
                    // it.
                    let failure = if failure == RequestFailure::ProposalDropped {
                        RequestFailure::NoLeader
                    } else {
                        failure
                    };
                    output.send(from, PeerMessage::ForwardReply { id, failure });
                }
                WriteWaiter::Maintenance => self.has_maintenance_command = false,
            }
        }
        replies
    }
}
