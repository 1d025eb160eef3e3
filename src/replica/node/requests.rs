//! Admits requests: those of this server's clients, and those that followers pass on.

use bytes::Bytes;

use super::Replica;
use crate::replica::capacity::{needed_room, needed_room_of_batch, room_received};
use crate::replica::failure::{Failure, Unready};
use crate::replica::message::PeerMessage;
use crate::replica::requests::{Batch, REFUSED_PAUSE_MS, Waiter};
use crate::store::is_known_in;
use crate::types::{Command, EncodedTxn, Format, LogRoom, NodeId, Revision, are_renewals};

impl<R> Replica<R> {
    /// Handles a client's write.
    pub fn request_write(&mut self, reply: R, command: Command, now_ms: u64) {
        if let Some(leader) = self.delegate_for(&command) {
            return self.requests.delegate(leader, reply, &command, &mut self.output, now_ms);
        } else if let Some(reason) = self.sends_away() {
            return self.output.send_away(vec![reply], reason);
        }
        let is_known =
            self.requests.awaits_upgrade() || is_known_in(self.store().format(), &command);
        let is_old = || (!is_known).then_some(Failure::NotUpgraded);
        let needed = || needed_room(self.store(), &command);
        match self.refuses_write(command.is_renewal(), needed, now_ms).or_else(is_old) {
            None => self.requests.write(reply, &command, now_ms),
            // This server still takes deletes, and the others take new values.
            Some(Failure::DiskFull) if self.capacity.is_full_alone(&self.rooms()) => {
                self.output.send_away(vec![reply], Unready::DiskFull);
            }
            Some(failure) => self.output.fail(vec![reply], failure),
        }
    }

    /// Does the same for a transaction that is encoded already.
    pub fn request_txn(&mut self, reply: R, txn: EncodedTxn<'_>, now_ms: u64) {
        let admits_any_write = self.store().format() == Format::LATEST
            && self.storage().log_room() >= LogRoom::Deletes
            && self.sends_away().is_none()
            && self.refuses_write(false, || LogRoom::Short, now_ms).is_none();

        match admits_any_write {
            true => self.requests.write_txn(reply, txn, now_ms),
            false => self.request_write(reply, txn.to_command(), now_ms),
        }
    }

    /// Returns the bytes of unanswered writes that keep the cluster busy. Further ones should wait where they can be
    /// dropped. Returns `None` while writes fail, so that their clients learn the cause.
    #[must_use]
    pub fn write_window_bytes(&self) -> Option<usize> {
        if self.is_stopping() || self.sends_away().is_some() {
            return None;
        }
        self.requests.window_bytes(self.is_leader(), self.timing(), self.pace.now_ms())
    }

    /// Handles a client's linearizable read. [`Answer::Serve`](crate::replica::Answer::Serve) answers it.
    pub fn request_read(&mut self, reply: R, now_ms: u64) {
        if self.is_stopping() {
            self.output.fail(vec![reply], Failure::ShuttingDown);
        } else if let Some(reason) = self.sends_away() {
            self.output.send_away(vec![reply], reason);
        } else {
            self.requests.read(reply, &mut self.output, now_ms);
        }
    }

    /// Notes a client's stale read, so that its next ones find the latest writes.
    pub fn note_stale_read(&mut self, now_ms: u64) {
        self.requests.note_stale_read(now_ms);
    }

    /// Returns the leader if it must answer this command.
    fn delegate_for(&self, command: &Command) -> Option<NodeId> {
        if self.storage().log_room() >= LogRoom::Deletes || self.is_stopping() {
            return None;
        }
        self.requests.delegate_for(command, self.store(), &self.leadership, &self.peers)
    }

    /// Returns the failure with which a new write is refused, if any.
    fn refuses_write(
        &self,
        is_renewal: bool,
        needed: impl Fn() -> LogRoom,
        now_ms: u64,
    ) -> Option<Failure> {
        let rooms = self.rooms();
        if self.is_stopping() {
            Some(Failure::ShuttingDown)
        } else if self.requests.is_overloaded(is_renewal) {
            Some(Failure::Overloaded)
        } else if rooms.lack(LogRoom::Short) && rooms.refuse(needed(), self.requests.len_bytes()) {
            Some(Failure::DiskFull)
        } else if self.lacks_memory(now_ms) && needed() >= LogRoom::Short {
            Some(Failure::MemoryFull)
        } else if self.holds_values() && needed() > LogRoom::Deletes {
            // The service, or the follower, repeats the write while its client waits.
            Some(Failure::Overloaded)
        } else {
            None
        }
    }

    /// Returns the same for the commands of a follower.
    fn refuses_batch(&self, is_renewal: bool, commands: &Bytes, now_ms: u64) -> Option<Failure> {
        let needed = || needed_room_of_batch(self.store(), commands);
        if !self.is_leader() {
            return Some(Failure::NoLeader);
        }
        self.refuses_write(is_renewal, needed, now_ms).map(|failure| match failure {
            // The follower sends the batch again, until the next leader takes it.
            Failure::DiskFull if self.capacity.is_full_alone(&self.rooms()) => Failure::NoLeader,
            failure => failure,
        })
    }

    /// Queues a batch of writes that a follower forwarded, or refuses it.
    pub(super) fn forward_received(
        &mut self,
        from: NodeId,
        id: u64,
        origin: Option<u64>,
        commands: &Bytes,
        now_ms: u64,
    ) {
        match self.refuses_batch(origin.is_none() && are_renewals(commands), commands, now_ms) {
            Some(failure) => {
                self.output.send(from, PeerMessage::ForwardReply { id, outcome: Err(failure) })
            }
            None => self.requests.write_forwarded(
                (from, id),
                origin,
                commands,
                &mut self.output,
                now_ms,
            ),
        }
    }

    /// Queues a command that a follower delegates, or refuses it.
    pub(super) fn delegate_received(&mut self, from: NodeId, id: u64, command: Bytes, now_ms: u64) {
        let failure = self.refuses_batch(false, &command, now_ms);
        self.requests.write_delegated((from, id), command, failure, &mut self.output, now_ms);
    }

    /// Handles the answer to a forwarded batch. A full leader may still accept those of its writes that
    /// need less room.
    pub(super) fn forward_answered(
        &mut self,
        from: NodeId,
        id: u64,
        outcome: Result<Revision, Failure>,
        now_ms: u64,
    ) {
        let refused = self.requests.forward_answered(from, id, outcome, context!(self), now_ms);
        let Some((batch, failure)) = refused else { return };
        if failure == Failure::MemoryFull {
            self.capacity.leader_lacks_memory(now_ms + REFUSED_PAUSE_MS);
        } else if failure == Failure::DiskFull {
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

    /// Decides whether requests wait for the first upgrade.
    pub(super) fn notice_first_upgrade(&mut self, now_ms: u64) {
        let awaits = self.applier.awaits_first_upgrade(context!(&self), now_ms);
        if self.requests.await_upgrade(awaits) && self.store().format() < Format::LATEST {
            // These were admitted without a check of the format.
            self.request_queued_again(now_ms);
        }
    }

    /// Admits the queued writes of this server's clients again, and refuses those of others.
    pub(super) fn request_queued_again(&mut self, now_ms: u64) {
        for batch in self.requests.take_queued() {
            self.request_again(batch, Failure::NoLeader, now_ms);
        }
    }

    /// Admits the writes of this server's clients in a batch again, one by one. Those of others get
    /// `failure`.
    fn request_again(&mut self, batch: Batch<R>, failure: Failure, now_ms: u64) {
        for (waiter, command) in batch.into_commands() {
            if let Waiter::Local(reply) = waiter {
                self.request_write(reply, command.expect("this server encoded it"), now_ms);
            } else {
                self.requests.fail(vec![waiter], failure, &mut self.output);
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
