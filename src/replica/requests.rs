//! Accepts client requests, proposes or forwards writes, starts read rounds, expires requests.

use bytes::Bytes;

use super::Replica;
use super::action::Failure;
use super::departure::Departure;
use super::message::{PeerMessage, Place};
use super::room::{needed_room, needed_room_of_batch};
use super::writes::{Batch, Class, MAX_FORWARDED, Proposed, Waiter};
use crate::raft::MAX_UNSETTLED_BYTES;
use crate::store::is_known_in;
use crate::types::{Command, Commands, Format, LogRoom, NodeId, Revision, are_renewals};

/// The time after which an unanswered request fails.
const REQUEST_TIMEOUT_MS: u64 = 5_000;
/// The pause of a follower after the leader refused a forwarded batch.
const REFUSED_PAUSE_MS: u64 = 50;
/// The time after a change of the leader in which the old one still answers forwarded writes.
const HANDOVER_MS: u64 = 200;
/// The time for which writes in the log wait for a new leader, whose entries show their outcome.
const ELECTION_WAIT_MS: u64 = 500;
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

    /// Handles a client's linearizable read. [`Action::Serve`](super::Action::Serve) answers it.
    pub fn request_read(&mut self, reply: R, now_ms: u64) {
        match self.refuses_request(self.reads.is_full()) {
            Some(failure) => self.fail_all(vec![reply], failure),
            None => self.reads.push(reply, now_ms),
        }
    }

    /// Proposes the queued writes, or forwards them to the leader.
    pub(super) fn start_writes(&mut self, now_ms: u64) {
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
        if let Some(leader) = self.leadership.leader
            && self.connected.contains(&leader)
            && !self.upkeep.is_founding
        {
            while let Some(batch) = self.next_to_forward(now_ms) {
                let (id, commands) = self.writes.forward(leader, batch, now_ms);
                self.send(leader, PeerMessage::Forward { id, commands });
            }
        }
    }

    fn next_to_forward(&mut self, now_ms: u64) -> Option<Batch<R>> {
        if now_ms >= self.writes.renew_after_ms
            && let Some(renewals) = self.writes.next_renewals(false, now_ms)
        {
            return Some(renewals);
        }
        // After a refusal, a single batch tests whether the leader accepts writes again.
        let max_forwarded = if self.forward_after_ms > 0 { 1 } else { MAX_FORWARDED };
        (now_ms >= self.forward_after_ms).then(|| self.writes.next_to_forward(max_forwarded))?
    }

    /// Proposes all queued renewals, or those that are due. Returns false if Raft refused some.
    pub(super) fn propose_renewals(&mut self, takes_all: bool, now_ms: u64) -> bool {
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
        Batch { builder, waiters, since_ms, class, copied_bytes }: Batch<R>,
        now_ms: u64,
    ) -> bool {
        let (term, len_bytes) = (self.raft.leadership().0, builder.len_bytes());
        let Ok(index) = self.raft.propose(builder) else {
            // The leader accepts proposals, so too many bytes are uncommitted.
            self.fail(waiters, Failure::Overloaded);
            return false;
        };
        let place = Place { index, term, position: 0 };
        let waiters = self.tell_places(waiters, place);
        self.writes.appended(
            Proposed { place, len_bytes, waiters, since_ms, class, copied_bytes },
            now_ms,
        );
        true
    }

    /// Tells followers the places of their commands in a new entry. Members of release 0.1 do not
    /// know that message, and get the first revision once the entry is committed.
    fn tell_places(&mut self, mut waiters: Vec<Waiter<R>>, mut place: Place) -> Vec<Waiter<R>> {
        for waiter in &mut waiters {
            let count = waiter.count();
            if let Waiter::Forwarded { from, id, is_placed, .. } = waiter {
                let known = self.upkeep.formats.get(from).copied().unwrap_or(Format::FIRST);
                let common = known.min(self.config.latest_format).max(self.store.format());
                *is_placed = common > Format::FIRST;
                if *is_placed {
                    self.raft.await_commit(*from, place.index);
                    self.send(*from, PeerMessage::Placed { id: *id, place });
                }
            }
            place.position += count;
        }
        waiters
    }

    /// Starts a ReadIndex round, if one is needed.
    pub(super) fn start_reads(&mut self, now_ms: u64) {
        if self.leadership.leader.is_some()
            && self.reads.begin_round(self.is_current())
            && self.raft.read_index(READ_ROUND, now_ms).is_err()
        {
            self.reads.round_ended(None);
        }
    }

    /// Tells the leader whether commit notices may wait, if that has changed. Watchers need them at once.
    pub(super) fn report_patience(&mut self) {
        let is_patient = self.store.format() >= Format::METERED && !self.store.is_watched();
        if is_patient != (self.patient_in == Some(self.leadership))
            && let Some(leader) = self.leadership.leader.filter(|it| self.connected.contains(it))
        {
            self.patient_in = is_patient.then_some(self.leadership);
            self.send(leader, PeerMessage::Patient(is_patient));
        }
    }

    /// Handles a batch of writes that a follower forwarded.
    pub(super) fn forward_received(
        &mut self,
        from: NodeId,
        id: u64,
        commands: &Bytes,
        now_ms: u64,
    ) {
        let (is_renewal, needed) =
            (are_renewals(commands), || needed_room_of_batch(&self.store, commands));
        let failure = match self.is_leader() {
            true => self.refuses_write(is_renewal, needed, now_ms),
            false => Some(Failure::NoLeader),
        };
        if let Some(failure) = failure {
            self.send(from, PeerMessage::ForwardReply { id, outcome: Err(failure) });
        } else if let Err(error) = self.writes.push_forwarded(from, id, commands, now_ms) {
            self.refuse_message(from, &error, now_ms);
        } else if !is_renewal
            && self.writes.queue.len() > 1
            && self.store.format() >= Format::CLAIMED
        {
            // The follower must not take the wait in this queue for a slow link.
            self.send(from, PeerMessage::Received(id));
        }
    }

    /// Handles the place of a forwarded batch in the log.
    pub(super) fn forward_placed(&mut self, from: NodeId, id: u64, place: Place, now_ms: u64) {
        let Some(Batch { builder, waiters, since_ms, class, copied_bytes }) =
            self.take_answered(from, id, now_ms)
        else {
            return;
        };
        if place.index <= self.delivered() {
            return self.fail(waiters, Failure::OutcomeUnknown);
        }
        self.writes.proposed(Proposed {
            place,
            len_bytes: builder.len_bytes(),
            waiters,
            since_ms,
            class,
            copied_bytes,
        });
    }

    fn take_answered(&mut self, from: NodeId, id: u64, now_ms: u64) -> Option<Batch<R>> {
        self.writes.received(from, id, now_ms);
        let batch = self.writes.answered(from, id)?;
        *self.pause_of(batch.class) = 0;
        Some(batch)
    }

    /// Returns the time before which no batch of a class is forwarded.
    fn pause_of(&mut self, class: Class) -> &mut u64 {
        match class {
            Class::Renewals => &mut self.writes.renew_after_ms,
            Class::Writes | Class::Part => &mut self.forward_after_ms,
        }
    }

    /// Handles the answer to a forwarded batch.
    pub(super) fn forward_answered(
        &mut self,
        from: NodeId,
        id: u64,
        outcome: Result<Revision, Failure>,
        now_ms: u64,
    ) {
        let Some(batch) = self.take_answered(from, id, now_ms) else { return };
        match outcome {
            Ok(first_revision) => self.answer_numbered(batch.waiters, first_revision),
            Err(Failure::DiskFull) => {
                // The leader may still accept the writes that need less room.
                let commands = Bytes::copy_from_slice(batch.builder.body());
                let room = match needed_room_of_batch(&self.store, &commands) {
                    LogRoom::Reserved => return self.fail(batch.waiters, Failure::DiskFull),
                    LogRoom::Deletes => LogRoom::Reserved,
                    LogRoom::Short | LogRoom::Enough => LogRoom::Deletes,
                };
                self.log_room_received(from, room, now_ms);
                self.request_again(batch, Failure::DiskFull, now_ms);
            }
            Err(Failure::OutcomeUnknown) => self.fail(batch.waiters, Failure::OutcomeUnknown),
            Err(Failure::MemoryFull) => {
                self.memory.leader_full_until_ms = now_ms + REFUSED_PAUSE_MS;
                self.request_again(batch, Failure::MemoryFull, now_ms);
            }
            Err(_) => {
                if self.leadership.leader == Some(from) {
                    *self.pause_of(batch.class) = now_ms + REFUSED_PAUSE_MS;
                }
                // It was not proposed, so it may be sent again.
                self.writes.push_refused(batch);
            }
        }
    }

    /// Admits the queued writes of this server's clients again, and refuses those of others.
    pub(super) fn request_queued_again(&mut self, now_ms: u64) {
        for batch in self.writes.take_queued() {
            self.request_again(batch, Failure::NoLeader, now_ms);
        }
    }

    /// Admits the writes of this server's clients in a batch again, one by one. Those of others get
    /// `failure`.
    fn request_again(&mut self, batch: Batch<R>, failure: Failure, now_ms: u64) {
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

    /// Fails the requests that have waited too long.
    pub(super) fn expire_requests(&mut self, now_ms: u64) {
        let (leader, since_ms) = (self.leadership.leader, self.upkeep.led_since_ms);
        if now_ms >= since_ms + HANDOVER_MS {
            self.is_handing_over = false;
            let unanswered = self.writes.give_up_forwarded(|to| Some(to) != leader);
            self.fail(unanswered, Failure::OutcomeUnknown);
        }
        if leader.is_none() && now_ms >= since_ms + ELECTION_WAIT_MS {
            self.give_up_writes();
        }
        let cutoff_ms = now_ms.saturating_sub(REQUEST_TIMEOUT_MS);
        let (not_done, unknown) = self.writes.expire(cutoff_ms);
        self.fail(not_done, Failure::NoLeader);
        self.fail(unknown, Failure::OutcomeUnknown);
        let reads = self.reads.expire(cutoff_ms);
        self.fail_all(reads, Failure::NoLeader);
    }

    /// Fails all reads, and the writes that were neither proposed nor forwarded.
    pub(super) fn fail_waiting(&mut self) {
        let writes =
            self.writes.take_queued().into_iter().flat_map(|batch| batch.waiters).collect();
        self.fail(writes, Failure::ShuttingDown);
        let reads = self.reads.expire(u64::MAX);
        self.fail_all(reads, Failure::ShuttingDown);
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
    pub(super) fn refuses_write(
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
    pub(super) fn refuses_request(&self, is_overloaded: bool) -> Option<Failure> {
        if self.departure != Departure::Staying {
            Some(Failure::ShuttingDown)
        } else if self.cluster.is_none() {
            Some(Failure::NotJoined)
        } else {
            is_overloaded.then_some(Failure::Overloaded)
        }
    }
}
