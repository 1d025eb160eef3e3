//! Admits or rejects requests: those of this server's clients, and the writes that followers forward.

use bytes::Bytes;

use super::Replica;
use crate::replica::capacity::{
    batch_grows, grows, needed_room, needed_room_of_batch, room_received,
};
use crate::replica::failure::{Failure, Unready};
use crate::replica::flow::{Backpressure, Conditions, REFUSED_PAUSE_MS, WriteKind};
use crate::replica::message::PeerMessage;
use crate::replica::requests::{Batch, Waiter};
use crate::types::{Command, EncodedTxn, LogRoom, NodeId, UserId, are_renewals};

impl<R> Replica<R> {
    /// Decides whether a client's write may be requested now. `admitted_bytes` is the size of the writes from the same service queue that still await their response. A write that would be rejected anyway never waits, so that its client gets the error at once.
    ///
    /// # Errors
    /// When the write must wait. The caller should try again after each call of [`advance`](Replica::advance).
    pub fn admit_write(
        &self,
        kind: WriteKind,
        admitted_bytes: usize,
        now_ms: u64,
    ) -> Result<(), Backpressure> {
        let is_refused = || {
            let needed = if kind == WriteKind::Value { LogRoom::Short } else { LogRoom::Deletes };
            self.sends_away().is_some() || self.refuses_write(|| needed, now_ms).is_some()
        };
        let mut conditions = self.conditions(kind, now_ms);
        conditions.lacks_memory |= self.capacity.nears_quota(self.store(), self.pending_bytes());

        match self.requests.flow().admit(kind, admitted_bytes, &conditions) {
            Err(_) if is_refused() => Ok(()),
            verdict => verdict,
        }
    }

    /// Returns the size of the outstanding writes of a kind at which more such writes must wait.
    #[must_use]
    pub fn share_bytes(&self, kind: WriteKind, now_ms: u64) -> usize {
        self.requests.flow().share_bytes(&self.conditions(kind, now_ms))
    }

    fn conditions(&self, kind: WriteKind, now_ms: u64) -> Conditions {
        Conditions {
            lacks_memory: self.lacks_memory(now_ms),
            awaits_snapshot: self.holds_values(),
            queued_bytes: self.requests.queued_bytes(kind == WriteKind::Renewal),
            is_leader: self.is_leader(),
            has_leader: self.leadership.leader.is_some(),
            is_stranded: self.requests.is_stranded(self.timing(), self.pace.now_ms()),
            round_trip_ms: self.timing().round_trip_ms(),
            max_share_bytes: self.config.tuning.max_share_bytes,
        }
    }

    /// Queues a client's write, or rejects it. The write should have been [admitted](Replica::admit_write); the caller must bound the number of those that were not.
    pub fn request_write(&mut self, reply: R, command: Command, now_ms: u64) {
        if let Some(leader) = self.delegate_for(&command) {
            return self.requests.delegate(leader, reply, &command, &mut self.output, now_ms);
        } else if let Some(reason) = self.sends_away() {
            return self.output.send_away(vec![reply], reason);
        }

        let needed = || needed_room(self.store(), &command);
        let over_quota = || {
            let store = self.store();
            let is_refused = self.capacity.lacks_quota(store, now_ms) && grows(store, &command);
            is_refused.then_some(Failure::MemoryFull)
        };

        match self.refuses_write(needed, now_ms).or_else(over_quota) {
            None => self.requests.write(reply, &command, now_ms),
            // Only this server's disk is full. It still accepts deletes, but the client should send puts to another member.
            Some(Failure::DiskFull) if self.capacity.is_full_alone(&self.rooms()) => {
                self.output.send_away(vec![reply], Unready::DiskFull);
            }
            Some(failure) => self.output.fail(vec![reply], failure),
        }
    }

    /// Like [`request_write`](Replica::request_write), for a transaction that is already encoded.
    pub fn request_txn(&mut self, reply: R, txn: EncodedTxn<'_>, now_ms: u64) {
        match self.takes_any_write(now_ms) {
            true => self.requests.write_txn(reply, txn, now_ms),
            false => self.request_write(reply, txn.to_command(), now_ms),
        }
    }

    /// Queues the already encoded commands of one user, with one reply handle for each. The server must [accept any write](Replica::takes_any_write). No command may renew a lease or copy an existing value.
    pub fn request_group(
        &mut self,
        replies: Vec<R>,
        user: Option<UserId>,
        commands: &[u8],
        now_ms: u64,
    ) {
        assert!(self.takes_any_write(now_ms), "only single writes are refused or delegated");
        self.requests.write_group(replies, user, commands, now_ms);
    }

    /// Returns whether this server would queue any write now, so that the caller need not inspect the command.
    #[must_use]
    pub fn takes_any_write(&self, now_ms: u64) -> bool {
        self.storage().log_room() >= LogRoom::Deletes
            && self.sends_away().is_none()
            && self.refuses_write(|| LogRoom::Short, now_ms).is_none()
            && !self.capacity.lacks_quota(self.store(), now_ms)
    }

    /// Handles a client's linearizable read. [`Answer::Serve`](crate::replica::Answer::Serve) signals when it may be served.
    pub fn request_read(&mut self, reply: R, now_ms: u64) {
        if self.is_stopping() {
            self.output.fail(vec![reply], Failure::ShuttingDown);
        } else if let Some(reason) = self.sends_away() {
            self.output.send_away(vec![reply], reason);
        } else {
            self.requests.read(reply, &mut self.output, now_ms);
        }
    }

    /// Records a client's stale read. For a while, this follower then asks the leader to send commit notifications at once, so that later stale reads see recent writes.
    pub fn note_stale_read(&mut self, now_ms: u64) {
        self.requests.note_stale_read(now_ms);
    }

    /// Returns the leader if this command is to be delegated to it, because this server's log has no space even for deletes.
    fn delegate_for(&self, command: &Command) -> Option<NodeId> {
        if self.storage().log_room() >= LogRoom::Deletes || self.is_stopping() {
            return None;
        }
        self.requests.delegate_for(command, self.store(), &self.leadership, &self.peers)
    }

    /// Returns the failure with which a new write must be rejected, if any. `needed` computes the log space that the write needs. The quota is not checked here.
    fn refuses_write(&self, needed: impl Fn() -> LogRoom, now_ms: u64) -> Option<Failure> {
        let rooms = self.rooms();
        if self.is_stopping() {
            Some(Failure::ShuttingDown)
        } else if rooms.lack(LogRoom::Short) && rooms.refuse(needed(), self.requests.len_bytes()) {
            Some(Failure::DiskFull)
        } else if self.capacity.has_memory_alarm(self.store(), &self.leadership)
            && self.lacks_memory(now_ms)
            && needed() >= LogRoom::Short
        {
            Some(Failure::MemoryFull)
        } else {
            None
        }
    }

    /// Returns the failure with which a follower's forwarded commands must be rejected, if any. Commands that would have to wait are rejected too, so that they wait at the follower.
    fn refuses_batch(&self, is_renewal: bool, commands: &Bytes, now_ms: u64) -> Option<Failure> {
        if !self.is_leader() {
            return Some(Failure::NoLeader);
        }

        let needed = || needed_room_of_batch(self.store(), commands);
        match self.refuses_write(needed, now_ms) {
            // Only this leader's disk is full, so it will transfer leadership. `NoLeader` makes the follower resend the batch until the next leader accepts it.
            Some(Failure::DiskFull) if self.capacity.is_full_alone(&self.rooms()) => {
                return Some(Failure::NoLeader);
            }
            Some(failure) => return Some(failure),
            None => {}
        }

        if self.exceeds_quota(self.pending_bytes()) && batch_grows(self.store(), commands) {
            return Some(Failure::MemoryFull);
        }

        // `needed` decodes the batch, so it is called only if puts would have to wait.
        let wait_of =
            |kind| self.requests.flow().admit(kind, 0, &self.conditions(kind, now_ms)).err();
        let reason = if is_renewal {
            wait_of(WriteKind::Renewal)
        } else {
            let of_values = wait_of(WriteKind::Value).filter(|_| needed() >= LogRoom::Short);
            wait_of(WriteKind::Delete).or(of_values)
        };
        reason.map(|it| {
            if it == Backpressure::Memory { Failure::MemoryFull } else { Failure::Overloaded }
        })
    }

    /// Queues a batch of writes that a follower forwarded, or rejects it.
    pub(super) fn forward_received(
        &mut self,
        from: NodeId,
        id: u64,
        origin: Option<u64>,
        commands: &Bytes,
        now_ms: u64,
    ) {
        match self.refuses_batch(origin.is_none() && are_renewals(commands), commands, now_ms) {
            Some(failure) => self.output.send(from, PeerMessage::ForwardReply { id, failure }),
            None => self.requests.write_forwarded(
                (from, id),
                origin,
                commands,
                &mut self.output,
                now_ms,
            ),
        }
    }

    /// Queues a command that a follower delegates, or rejects it.
    pub(super) fn delegate_received(&mut self, from: NodeId, id: u64, command: Bytes, now_ms: u64) {
        let failure = self.refuses_batch(false, &command, now_ms);
        self.requests.write_delegated((from, id), command, failure, &mut self.output, now_ms);
    }

    /// Handles the leader's rejection of a forwarded batch. A full leader may still accept those writes of the batch that need less space, so they are admitted again one by one.
    pub(super) fn forward_refused(&mut self, from: NodeId, id: u64, failure: Failure, now_ms: u64) {
        let refused = self.requests.forward_refused(from, id, failure, context!(self), now_ms);
        let Some(batch) = refused else { return };
        if failure == Failure::MemoryFull {
            let has_growth = batch_grows(self.store(), &batch.commands());
            self.capacity.leader_refused(has_growth, now_ms + REFUSED_PAUSE_MS);
        } else if failure == Failure::DiskFull {
            // The leader's log has less space than the batch needs. Record the next lower level.
            let room = match needed_room_of_batch(self.store(), &batch.commands()) {
                LogRoom::Reserved => {
                    return self.requests.fail(batch.into_waiters(), failure, &mut self.output);
                }
                LogRoom::Deletes => LogRoom::Reserved,
                LogRoom::Short | LogRoom::Enough => LogRoom::Deletes,
            };
            room_received(&mut self.peers, from, room, now_ms);
        }

        self.request_again(batch, failure, now_ms);
    }

    /// Admits the queued writes of this server's clients again, and rejects those that followers have forwarded.
    pub(super) fn request_queued_again(&mut self, now_ms: u64) {
        for batch in self.requests.take_queued() {
            self.request_again(batch, Failure::NoLeader, now_ms);
        }
    }

    /// Admits the writes of this server's clients in `batch` again, one by one. A write that must wait fails as overloaded, which returns it to the service's queue. The writes of other requesters get `failure`.
    fn request_again(&mut self, batch: Batch<R>, failure: Failure, now_ms: u64) {
        for (waiter, command) in batch.into_commands() {
            let Waiter::Local(reply) = waiter else {
                self.requests.fail(vec![waiter], failure, &mut self.output);
                continue;
            };

            let command = command.expect("this server encoded it");
            match self.admit_write(WriteKind::of(&command), 0, now_ms) {
                Ok(()) => self.request_write(reply, command, now_ms),
                Err(_) => self.output.fail(vec![reply], Failure::Overloaded),
            }
        }
    }

    /// Drops the writes that were neither proposed nor forwarded, and returns their reply handles.
    #[cfg(test)]
    pub(crate) fn drop_queued_writes(&mut self) -> Vec<R> {
        let waiters = self.requests.take_queued().into_iter().flat_map(Batch::into_waiters);
        waiters
            .filter_map(|it| if let Waiter::Local(reply) = it { Some(reply) } else { None })
            .collect()
    }
}
