//! Tracks client requests from their admission to their response: proposes writes, starts ReadIndex rounds, and expires both.
//!
//! A request waits for as long as the cluster is likely to complete it. While this server has a leader and a working disk, that is up to a minute. Once it has lacked either for the call timeout (`types/timing.rs`), it fails all waiting requests, so that their clients can try another member. An election among a live majority does not count towards that timeout, because slow disks can make it take longer. `serving` and `majority` detect the cases in which requests are rejected at once.

mod delegate;
mod forwarding;
mod majority;
mod reads;
mod serving;
mod writes;

use std::collections::VecDeque;

pub(crate) use writes::{Batch, Waiter};

use super::context::{Context, Epoch, Leadership};
use super::failure::{Failure, Unready};
use super::flow::{Flow, Route};
use super::message::{PeerMessage, Place};
use super::output::Output;
use crate::raft::{Raft, ReadState};
use crate::store::{Applied, Store};
use crate::types::{Command, EncodedTxn, Entry, Format, Index, NodeId, Term, Timing, UserId};
use forwarding::Forwarding;
use reads::Reads;
use serving::Serving;
use writes::{Class, Placement, Proposed, Writes};

/// The extra time for which a request waits while the cluster works but has a backlog. Together with the shortest call timeout, 5 s, this makes a minute.
const MAX_BACKLOG_MS: u64 = 55_000;
/// The longest election on the slowest disks and links. This long after the loss of its leader, a server
/// stops treating an election as progress, whether it votes or not. Without that limit, elections that
/// keep failing would hold every call until its deadline.
const MAX_ELECTION_MS: u64 = 20_000;
/// For this long after a stale read, a follower has the leader send entries and commit notifications without delay.
const STALE_READER_MS: u64 = 10_000;

/// The requests that this server has admitted and not yet responded to.
#[derive(Debug)]
pub(crate) struct Requests<R> {
    writes: Writes<R>,
    reads: Reads<R>,
    forwarding: Forwarding,
    serving: Serving,
    /// Set while requests wait for an upgrade, because the format of the store is below [`Format::SERVED`].
    awaits_upgrade: bool,
    /// Set while a maintenance command of this server (a compaction or an upgrade) is queued or in flight.
    has_own_command: bool,
    /// The term and leader under which this replica last caught up, by applying the index that a ReadIndex round returned.
    caught_up_in: Option<Epoch>,
    /// The last time when this replica had a leader and a working disk, or saw an election.
    served_at_ms: u64,
    /// The last term with a known leader, and the time when that leader was lost.
    last_led: (Term, u64),
    /// Set for a short time after this server has stopped leading, while forwarded writes may still be on their way to it.
    is_handing_over: bool,
    /// The term and leader for which this follower has allowed lazy commit notifications, if it currently does.
    patient_in: Option<Epoch>,
    /// The time until which more stale reads are expected.
    stale_readers_until_ms: u64,
}

impl<R> Requests<R> {
    /// Returns the state of a process that begins in `term`. `seed` must be random in each process.
    pub(crate) fn new(seed: u64, term: Term, now_ms: u64) -> Requests<R> {
        Requests {
            writes: Writes::new(seed),
            reads: Reads::default(),
            forwarding: Forwarding::default(),
            serving: Serving::default(),
            awaits_upgrade: false,
            has_own_command: false,
            caught_up_in: None,
            served_at_ms: now_ms,
            last_led: (term, now_ms),
            is_handing_over: false,
            patient_in: None,
            stale_readers_until_ms: 0,
        }
    }

    /// Returns whether no request is queued or in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.reads.is_empty()
    }

    /// Returns whether no request is queued or in flight, and no follower may be about to forward one.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_empty() && !self.is_handing_over
    }

    /// Returns the time after `now_ms` at which queued requests may start.
    pub(crate) fn deadline_ms(&self, now_ms: u64) -> u64 {
        self.writes.flow.deadline_ms(now_ms).min(self.reads.deadline_ms(now_ms))
    }

    /// Returns the size of the writes that are not committed.
    pub(crate) fn len_bytes(&self) -> usize {
        self.writes.len_bytes()
    }

    /// Returns an upper bound on the bytes that the uncommitted writes copy from existing values.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.writes.copied_bytes()
    }

    /// Returns the size of the queued lease renewals if `of_renewals` is set, and otherwise of the other queued writes.
    pub(crate) fn queued_bytes(&self, of_renewals: bool) -> usize {
        self.writes.queued_bytes(of_renewals)
    }

    pub(crate) fn flow(&self) -> &Flow {
        &self.writes.flow
    }

    /// Returns whether this server has lacked a leader or a working disk for longer than the call timeout.
    pub(crate) fn is_stranded(&self, timing: &Timing, now_ms: u64) -> bool {
        now_ms > self.served_at_ms + timing.call_ms()
    }

    /// Returns whether this replica has caught up with the current leader.
    pub(crate) fn is_current(&self, leadership: &Leadership) -> bool {
        self.caught_up_in == Some(leadership.epoch())
    }

    /// Returns whether this replica has caught up with any leader, and is not installing a snapshot.
    pub(crate) fn has_caught_up(&self, raft: &Raft) -> bool {
        self.caught_up_in.is_some() && !raft.is_installing()
    }

    pub(crate) fn awaits_upgrade(&self) -> bool {
        self.awaits_upgrade
    }

    /// Holds all requests back while the store's `format` is too old for them.
    pub(crate) fn notice_format(&mut self, format: Format) {
        self.awaits_upgrade = format < Format::SERVED;
    }

    pub(crate) fn has_own_command(&self) -> bool {
        self.has_own_command
    }

    /// Queues a maintenance command of this server, such as a compaction, ahead of all other writes.
    pub(crate) fn write_own(&mut self, command: &Command, now_ms: u64) {
        self.has_own_command = true;
        self.writes.push_first(command, now_ms);
    }

    /// Queues the admitted write of a client.
    pub(crate) fn write(&mut self, reply: R, command: &Command, now_ms: u64) {
        self.writes.push(Waiter::Local(reply), command, now_ms);
    }

    /// Queues the admitted, already encoded transaction of a client.
    pub(crate) fn write_txn(&mut self, reply: R, txn: EncodedTxn<'_>, now_ms: u64) {
        self.writes.push_txn(Waiter::Local(reply), txn, now_ms);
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
    pub(crate) fn read(&mut self, reply: R, output: &mut Output<R>, now_ms: u64) {
        match self.reads.is_full() {
            true => output.fail(vec![reply], Failure::Overloaded),
            false => self.reads.push(reply, now_ms),
        }
    }

    /// Proposes the queued writes, or forwards them to the leader. The entries up to `delivered` are committed.
    pub(crate) fn start_writes(&mut self, delivered: Index, cx: &mut Context<'_, R>, now_ms: u64) {
        self.writes.flow.uncommitted.arrived(delivered.0, now_ms);
        self.propose_renewals(false, cx, now_ms);

        let is_upkeep = |batch: &Batch<R>| matches!(batch.waiters[..], [Waiter::Upkeep]);
        while cx.raft.accepts_proposals()
            && (!self.awaits_upgrade || self.writes.queue.front().is_some_and(is_upkeep))
            && let Some(batch) = self.writes.next_batch(Route::Log, now_ms)
        {
            self.propose(batch, cx, now_ms);
        }
        self.forward_writes(cx, now_ms);
    }

    /// Proposes the queued lease renewals: all if `takes_all` is set, and otherwise those that are due. Returns whether all renewals are now in the log.
    pub(crate) fn propose_renewals(
        &mut self,
        takes_all: bool,
        cx: &mut Context<'_, R>,
        now_ms: u64,
    ) -> bool {
        let mut is_accepted = true;
        while cx.raft.accepts_proposals()
            && !self.awaits_upgrade
            && let Some(batch) = self.writes.next_renewals(Route::Log, takes_all, now_ms)
        {
            is_accepted &= self.propose(batch, cx, now_ms);
        }
        is_accepted && self.writes.queued_bytes(true) == 0
    }

    /// Appends a batch to the leader's log. If Raft rejects the batch, fails its requests and returns false.
    fn propose(
        &mut self,
        Batch { builder, mut waiters, since_ms, class, copied_bytes, .. }: Batch<R>,
        cx: &mut Context<'_, R>,
        now_ms: u64,
    ) -> bool {
        debug_assert_eq!(
            waiters.iter().map(Waiter::count).sum::<u32>(),
            builder.count(),
            "each command of a batch has one waiter"
        );

        let term = cx.raft.leadership().0;
        let len_bytes = builder.len_bytes();
        let Ok(index) = cx.raft.propose(builder) else {
            // Raft's limit for the unwritten log is reached. The window keeps ordinary writes below it, so the cause is renewals, or the entries of an earlier leader.
            self.fail(waiters, Failure::Overloaded, cx.output);
            return false;
        };

        let place = Place { index, term, position: 0 };
        forwarding::tell_places(&mut waiters, place, cx);
        self.writes.appended(
            Proposed { place, len_bytes, waiters, since_ms, sent_ms: now_ms, class, copied_bytes },
            now_ms,
        );
        true
    }

    /// Handles the next committed entry, and fails the writes that can no longer be committed.
    ///
    /// Returns the waiters of the entry, each with the position of its first command, and an upper bound on the bytes that their commands copy from existing values.
    pub(crate) fn committed(
        &mut self,
        entry: &Entry,
        output: &mut Output<R>,
    ) -> (VecDeque<(u32, Waiter<R>)>, usize) {
        let mut superseded = self.writes.find_proposals(entry);
        superseded.extend(self.writes.superseded(entry.index(), entry.term()));
        self.fail(superseded, Failure::Superseded, output);

        let uncommitted_bytes = self.writes.copied_bytes();
        let waiters = self.writes.committed(entry.index(), entry.term()).collect();
        (waiters, uncommitted_bytes - self.writes.copied_bytes())
    }

    /// Passes the result of a waiter's first command to that waiter. For a client of this server, returns its reply handle and the result instead.
    pub(crate) fn applied(
        &mut self,
        waiter: Waiter<R>,
        applied: Applied,
        output: &mut Output<R>,
    ) -> Option<(R, Applied)> {
        match waiter {
            Waiter::Local(reply) => return Some((reply, applied)),
            Waiter::Delegated { from, id } => self.send_outcome(from, id, applied, output),
            Waiter::Upkeep => self.has_own_command = false,
            Waiter::Forwarded { .. } => {}
        }
        None
    }

    /// Starts a ReadIndex round, if one is needed.
    pub(crate) fn start_reads(&mut self, leadership: &Leadership, raft: &mut Raft, now_ms: u64) {
        if leadership.leader.is_none() {
            return;
        }

        let is_current =
            self.is_current(leadership) && !self.is_uninformed(leadership, raft, now_ms);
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

    /// Returns whether a ReadIndex round is confirmed at an index of at most `applied`, so that its reads can be served.
    pub(crate) fn has_due_reads(&self, applied: Index) -> bool {
        self.reads.has_ready(applied)
    }

    /// Serves the reads whose index is at most `applied`.
    pub(crate) fn serve_reads(&mut self, applied: Index, cx: &mut Context<'_, R>) {
        // While a snapshot is being installed, the store holds only a part of it.
        if !cx.raft.is_installing()
            && !self.awaits_upgrade
            && let Some(replies) = self.reads.ready(applied)
        {
            self.caught_up_in = Some(cx.leadership.epoch());
            cx.output.serve(replies);
        }
    }

    /// Records that a client has read the store without a ReadIndex round.
    pub(crate) fn note_stale_read(&mut self, now_ms: u64) {
        self.stale_readers_until_ms = now_ms + STALE_READER_MS;
    }

    /// Notifies the leader whether it may delay entries and commit notifications for this follower, if that has changed.
    pub(crate) fn report_patience(&mut self, store: &Store, cx: &mut Context<'_, R>, now_ms: u64) {
        // Watchers and stale reads see a write only once the leader has sent it, so a follower that has them allows no delay.
        let is_observed = store.is_watched() || now_ms < self.stale_readers_until_ms;
        let is_patient = !is_observed && !self.awaits_upgrade;

        if is_patient != (self.patient_in == Some(cx.leadership.epoch()))
            && let Some(leader) = cx.leadership.connected_leader(cx.peers)
        {
            self.patient_in = is_patient.then_some(cx.leadership.epoch());
            cx.output.send(leader, PeerMessage::Patient(is_patient));
        }
    }

    /// Handles a new `term`, or a new leader.
    pub(crate) fn leader_changed(&mut self, before: &Leadership, term: Term, now_ms: u64) {
        self.is_handing_over |= before.is_local();
        if before.term != term {
            self.serving.term_changed();
            self.writes.term_changed();
        }
        self.reads.leader_changed();
        self.writes.flow.leader_changed();
        self.forwarding = Forwarding::default();
        if before.leader.is_some() {
            self.last_led = (before.term, now_ms);
        }
    }

    /// Handles a broken link to or from `peer`.
    pub(crate) fn messages_lost(
        &mut self,
        peer: NodeId,
        leadership: &Leadership,
        output: &mut Output<R>,
    ) {
        self.patient_in.take_if(|(_, leader)| *leader == Some(peer));
        self.forwards_lost(peer, leadership, output);
    }

    /// Extends all timeouts by `by_ms`, the duration of a pause of the process.
    pub(crate) fn postpone(&mut self, by_ms: u64) {
        self.served_at_ms += by_ms;
        self.serving.postpone(by_ms);
    }

    /// Returns whether an election has begun since the last leader, and may still succeed.
    /// A non-voter receives no vote requests, so its term does not rise during an election. It assumes that
    /// an election is running whenever it has no leader. `MAX_ELECTION_MS` ends the wait of both kinds.
    pub(crate) fn awaits_election(
        &self,
        leadership: &Leadership,
        is_non_voter: bool,
        now_ms: u64,
    ) -> bool {
        let (led_term, lost_ms) = self.last_led;
        leadership.leader.is_none()
            && (leadership.term > led_term || is_non_voter)
            && now_ms < lost_ms + MAX_ELECTION_MS
    }

    /// Fails the requests that have waited too long. While the cluster has a leader or is electing one, requests may wait much longer; the service ends their calls at the clients' deadlines.
    pub(crate) fn expire(
        &mut self,
        is_electing: bool,
        is_stopping: bool,
        cx: &mut Context<'_, R>,
        now_ms: u64,
    ) {
        let timing = *cx.raft.timing();
        let leader = cx.leadership.leader;
        let since_ms = cx.leadership.since_ms;

        let is_reachable = |leader| leader == cx.leadership.local || cx.peers.is_connected(leader);
        let is_led = leader.is_some_and(is_reachable);
        if is_led && !cx.raft.is_stalled_for(timing.election_ms()) || is_electing {
            self.served_at_ms = now_ms;
        }
        self.writes.notice_overdue(now_ms.saturating_sub(2 * timing.settle_ms()));

        self.expire_forwarded(cx, now_ms);
        if is_stopping && leader.is_none() && now_ms >= since_ms + timing.settle_ms() {
            self.give_up_writes(cx.output);
        }

        let is_stranded = self.is_stranded(&timing, now_ms);
        let overdue_ms = now_ms.saturating_sub(timing.call_ms());
        if is_stranded || is_led {
            // `Overloaded` returns a write to the service, which retries it only if its client is still waiting.
            let failure = if is_stranded { Failure::NoLeader } else { Failure::Overloaded };
            let not_done = self.writes.expire_queued(overdue_ms);
            self.fail(not_done, failure, cx.output);
        }

        // A cluster that is still available may just be working off a backlog, so requests in flight get extra time.
        let backlog_ms = if is_stranded { 0 } else { MAX_BACKLOG_MS };
        self.expire_started(overdue_ms.saturating_sub(backlog_ms), cx.output);
    }

    /// Fails the forwarded requests whose response is no longer expected: overdue renewals, and those that a former leader has had enough time to respond to.
    fn expire_forwarded(&mut self, cx: &mut Context<'_, R>, now_ms: u64) {
        let timing = cx.raft.timing();
        let leadership = cx.leadership;
        let overdue_ms = now_ms.saturating_sub(timing.call_ms());
        let is_handed_over = now_ms >= leadership.since_ms + timing.reply_ms() * 2 / 3;
        self.is_handing_over &= !is_handed_over;

        let unanswered = self.writes.give_up_forwarded(|to, batch| {
            batch.class == Class::Renewals && batch.since_ms < overdue_ms
                || is_handed_over && Some(to) != leadership.leader
        });
        self.fail(unanswered, Failure::OutcomeUnknown, cx.output);
    }

    /// Fails the reads and the in-flight writes that arrived before `cutoff_ms`.
    fn expire_started(&mut self, cutoff_ms: u64, output: &mut Output<R>) {
        let unknown = self.writes.expire_in_flight(cutoff_ms);
        self.fail(unknown, Failure::OutcomeUnknown, output);
        output.fail(self.reads.expire(cutoff_ms), Failure::NoLeader);
    }

    /// Fails the writes in flight. Their outcome stays unknown.
    pub(crate) fn give_up_writes(&mut self, output: &mut Output<R>) {
        let lost = self.writes.give_up();
        self.fail(lost, Failure::OutcomeUnknown, output);
    }

    /// Takes all batches that were neither proposed nor forwarded.
    pub(crate) fn take_queued(&mut self) -> Vec<Batch<R>> {
        self.writes.take_queued()
    }

    /// Fails all reads, and the writes that were neither proposed nor forwarded.
    pub(crate) fn fail_waiting(&mut self, failure: Failure, output: &mut Output<R>) {
        for replies in self.take_waiting(failure, output) {
            output.fail(replies, failure);
        }
    }

    /// Rejects all reads, and the writes that were neither proposed nor forwarded, so that their clients try another member.
    pub(crate) fn send_waiting_away(&mut self, reason: Unready, output: &mut Output<R>) {
        for replies in self.take_waiting(reason.failure(), output) {
            output.send_away(replies, reason);
        }
    }

    /// Takes the reply handles of the queued client writes and of all reads. Other queued writes get `failure`.
    fn take_waiting(&mut self, failure: Failure, output: &mut Output<R>) -> [Vec<R>; 2] {
        let writes =
            self.writes.take_queued().into_iter().flat_map(|batch| batch.waiters).collect();
        [self.fail_others(writes, failure, output), self.reads.expire(u64::MAX)]
    }

    /// Fails the commands of `waiters` with `failure`.
    pub(crate) fn fail(
        &mut self,
        waiters: Vec<Waiter<R>>,
        failure: Failure,
        output: &mut Output<R>,
    ) {
        let replies = self.fail_others(waiters, failure, output);
        output.fail(replies, failure);
    }

    /// Fails the waiters that are not clients of this server, and returns the reply handles of those that are.
    fn fail_others(
        &mut self,
        waiters: Vec<Waiter<R>>,
        failure: Failure,
        output: &mut Output<R>,
    ) -> Vec<R> {
        let mut replies: Vec<R> = Vec::new();
        for waiter in waiters {
            match waiter {
                Waiter::Local(reply) => replies.push(reply),
                // The follower needs no message, because it finds the outcome in its own log.
                Waiter::Forwarded { placement: Placement::Known, .. } => {}
                Waiter::Forwarded { from, id, .. } | Waiter::Delegated { from, id } => {
                    // This failure is never sent to peers. `NoLeader` makes the follower resend the batch.
                    let failure =
                        if failure == Failure::Superseded { Failure::NoLeader } else { failure };
                    output.send(from, PeerMessage::ForwardReply { id, failure });
                }
                Waiter::Upkeep => self.has_own_command = false,
            }
        }
        replies
    }
}
