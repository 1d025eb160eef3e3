//! Accepts client requests, proposes writes, starts read rounds, expires requests.

pub(super) mod delegate;
pub(super) mod forwarding;
pub(super) mod reads;
pub(super) mod serving;
pub(super) mod window;
pub(super) mod writes;

use bytes::Bytes;

use crate::gossip::State;
use crate::raft::MAX_UNSETTLED_BYTES;
use crate::replica::Replica;
use crate::replica::action::Failure;
use crate::replica::capacity::room::needed_room;
use crate::replica::message::{PeerMessage, Place};
use crate::replica::node::departure::Departure;
use crate::store::is_known_in;
use crate::types::{Command, Commands, Format, LogRoom, NodeId};
use writes::{Batch, Class, Proposed, Waiter};

/// The further time for which a request waits while the cluster works, but is behind.
const MAX_BACKLOG_MS: u64 = 55_000;
/// The longest election on the slowest disks and links.
const MAX_ELECTION_MS: u64 = 20_000;
/// The part of Raft's limit for unsettled bytes that only renewals and ticks may use.
const RENEWAL_RESERVE_BYTES: usize = 8 << 20;
/// The number under which Raft reports the result of a read round. Only one runs at a time.
const READ_ROUND: u64 = 0;

impl<R> Replica<R> {
    /// Handles a client's write.
    pub fn request_write(&mut self, reply: R, command: Command, now_ms: u64) {
        if let Some(leader) = self.delegate_for(&command) {
            let (id, command) = self.writes.delegate(leader, reply, &command, now_ms);
            return self.send(leader, PeerMessage::Delegate { id, command });
        }
        let is_known = self.upkeep.is_founding || is_known_in(self.store.format(), &command);
        let is_old = || (!is_known).then_some(Failure::NotUpgraded);
        let needed = || needed_room(&self.store, &command);
        match self.refuses_write(command.is_renewal(), needed, now_ms).or_else(is_old) {
            Some(failure) => self.fail_all(vec![reply], failure),
            None => self.writes.push(Waiter::Local(reply), &command, now_ms),
        }
    }

    /// Handles a client's linearizable read. [`Answer::Serve`](crate::replica::Answer::Serve) answers it.
    pub fn request_read(&mut self, reply: R, now_ms: u64) {
        match self.refuses_request(self.reads.is_full()) {
            Some(failure) => self.fail_all(vec![reply], failure),
            None => self.reads.push(reply, now_ms),
        }
    }

    /// Proposes the queued writes, or forwards them to the leader.
    pub(crate) fn start_writes(&mut self, now_ms: u64) {
        self.writes.notice_commit(self.delivered(), now_ms);
        self.propose_renewals(false, now_ms);
        let is_upkeep = |batch: &Batch<R>| matches!(batch.waiters[..], [Waiter::Upkeep]);
        while self.raft.accepts_proposals()
            && self.raft.unsettled_bytes() < MAX_UNSETTLED_BYTES - RENEWAL_RESERVE_BYTES
            && (!self.upkeep.is_founding || self.writes.queue.front().is_some_and(is_upkeep))
            && let Some(batch) = self.writes.next_to_propose()
        {
            self.propose(batch, now_ms);
        }
        self.forward_writes(now_ms);
    }

    /// Proposes all queued renewals, or those that are due. Returns false if Raft refused some.
    pub(crate) fn propose_renewals(&mut self, takes_all: bool, now_ms: u64) -> bool {
        let mut is_accepted = true;
        while self.raft.accepts_proposals()
            && !self.upkeep.is_founding
            && let Some(batch) = self.writes.next_renewals(takes_all, now_ms)
        {
            is_accepted &= self.propose(batch, now_ms);
        }
        is_accepted
    }

    /// Returns false if the batch has failed.
    fn propose(
        &mut self,
        Batch { builder, mut waiters, since_ms, class, copied_bytes, .. }: Batch<R>,
        now_ms: u64,
    ) -> bool {
        let (term, len_bytes) = (self.raft.leadership().0, builder.len_bytes());
        let Ok(index) = self.raft.propose(builder) else {
            // The leader accepts proposals, so too many bytes are uncommitted.
            self.fail(waiters, Failure::Overloaded);
            return false;
        };
        let place = Place { index, term, position: 0 };
        self.tell_places(&mut waiters, place);
        self.writes.appended(
            Proposed { place, len_bytes, waiters, since_ms, class, copied_bytes },
            now_ms,
        );
        true
    }

    /// Starts a ReadIndex round, if one is needed.
    pub(crate) fn start_reads(&mut self, now_ms: u64) {
        if self.leadership.leader.is_some()
            && self.reads.begin_round(self.is_current() && !self.is_uninformed(now_ms))
            && self.raft.read_index(READ_ROUND, now_ms).is_err()
        {
            self.reads.round_ended(None);
        }
    }

    /// Tells the leader whether entries and commit notices may wait, if that has changed. Watchers need them at once.
    pub(crate) fn report_patience(&mut self) {
        let is_patient = self.store.format() >= Format::METERED && !self.store.is_watched();
        if is_patient != (self.patient_in == Some(self.leadership))
            && let Some(leader) = self.leadership.leader.filter(|it| self.connected.contains(it))
        {
            self.patient_in = is_patient.then_some(self.leadership);
            self.send(leader, PeerMessage::Patient(is_patient));
        }
    }

    /// Admits the queued writes of this server's clients again, and refuses those of others.
    pub(crate) fn request_queued_again(&mut self, now_ms: u64) {
        for batch in self.writes.take_queued() {
            self.request_again(batch, Failure::NoLeader, now_ms);
        }
    }

    /// Admits the writes of this server's clients in a batch again, one by one. Those of others get
    /// `failure`.
    pub(crate) fn request_again(&mut self, batch: Batch<R>, failure: Failure, now_ms: u64) {
        let mut commands = Commands::decode(Bytes::copy_from_slice(batch.builder.body()));
        for waiter in batch.waiters {
            let command = commands.nth(waiter.count() as usize - 1).expect("each has a command");
            if let Waiter::Local(reply) = waiter {
                self.request_write(reply, command.expect("this server encoded it"), now_ms);
            } else {
                self.fail(vec![waiter], failure);
            }
        }
    }

    /// Fails the requests that have waited too long. They wait for as long as the cluster shows signs
    /// of life, and the service ends their calls at their deadlines.
    pub(crate) fn expire_requests(&mut self, now_ms: u64) {
        let timing = *self.raft.timing();
        let (leader, since_ms) = (self.leadership.leader, self.upkeep.led_since_ms);
        let is_reachable = |leader| leader == self.id || self.connected.contains(&leader);
        let is_led = leader.is_some_and(is_reachable);
        if is_led && !self.raft.is_stalled_for(timing.election_ms()) || self.is_electing(now_ms) {
            self.served_at_ms = now_ms;
        }
        let cutoff_ms = now_ms.saturating_sub(timing.call_ms());
        let is_handed_over = now_ms >= since_ms + timing.reply_ms() * 2 / 3;
        self.is_handing_over &= !is_handed_over;
        let unanswered = self.writes.give_up_forwarded(|to, batch| {
            batch.class == Class::Renewals && batch.since_ms < cutoff_ms
                || is_handed_over && Some(to) != leader
        });
        self.fail(unanswered, Failure::OutcomeUnknown);
        let is_stopping = self.departure != Departure::Staying;
        if is_stopping && leader.is_none() && now_ms >= since_ms + timing.settle_ms() {
            self.give_up_writes();
        }
        let is_stranded = self.served_at_ms < cutoff_ms;
        if is_stranded || is_led {
            // The service repeats an overloaded write only if its client still waits.
            let failure = if is_stranded { Failure::NoLeader } else { Failure::Overloaded };
            let not_done = self.writes.expire_queued(cutoff_ms);
            self.fail(not_done, failure);
        }
        let cutoff_ms = cutoff_ms.saturating_sub(if is_stranded { 0 } else { MAX_BACKLOG_MS });
        let unknown = self.writes.expire_in_flight(cutoff_ms);
        self.fail(unknown, Failure::OutcomeUnknown);
        let reads = self.reads.expire(cutoff_ms);
        self.fail_all(reads, Failure::NoLeader);
    }

    /// Returns whether a living majority has begun to elect a leader. Its disks may be slower than any that
    /// this server has measured.
    #[must_use]
    pub fn is_electing(&self, now_ms: u64) -> bool {
        let (led_term, lost_ms) = self.last_led;
        let voters = &self.raft.configuration().voters;
        let is_alive = |id: &&NodeId| {
            let state = self.gossip.member(**id).map(|member| member.state);
            **id == self.id || self.connected.contains(id) && state == Some(State::Alive)
        };
        self.leadership.leader.is_none()
            && self.leadership.term > led_term
            && now_ms < lost_ms + MAX_ELECTION_MS
            && voters.iter().filter(is_alive).count() > voters.len() / 2
    }

    /// Fails all reads, and the writes that were neither proposed nor forwarded.
    pub(crate) fn fail_waiting(&mut self, failure: Failure) {
        let writes =
            self.writes.take_queued().into_iter().flat_map(|batch| batch.waiters).collect();
        self.fail(writes, failure);
        let reads = self.reads.expire(u64::MAX);
        self.fail_all(reads, failure);
    }

    /// Drops the writes that were neither proposed nor forwarded, and returns their reply handles.
    #[cfg(test)]
    pub(crate) fn drop_queued_writes(&mut self) -> Vec<R> {
        let waiters = self.writes.take_queued().into_iter().flat_map(|batch| batch.waiters);
        waiters
            .filter_map(|it| if let Waiter::Local(reply) = it { Some(reply) } else { None })
            .collect()
    }

    /// Returns the failure with which a new write is refused, if any.
    pub(crate) fn refuses_write(
        &self,
        is_renewal: bool,
        needed: impl Fn() -> LogRoom,
        now_ms: u64,
    ) -> Option<Failure> {
        let is_full = || self.is_full_for(LogRoom::Short) && self.is_full_for(needed());
        let lacks_memory = || self.lacks_memory(now_ms) && needed() >= LogRoom::Short;
        self.refuses_request(self.writes.is_full(is_renewal))
            .or_else(|| is_full().then_some(Failure::DiskFull))
            .or_else(|| lacks_memory().then_some(Failure::MemoryFull))
    }

    /// Returns the failure with which a new request is refused, if any.
    pub(crate) fn refuses_request(&self, is_overloaded: bool) -> Option<Failure> {
        if self.departure != Departure::Staying {
            Some(Failure::ShuttingDown)
        } else if let Some(reason) = self.sends_away() {
            Some(reason.failure())
        } else {
            is_overloaded.then_some(Failure::Overloaded)
        }
    }
}
