//! Admits or rejects requests: those of this server's clients, and the writes that followers
//! forward.
//!
//! A write first passes *admission*, which may make it wait in the service's queue, and is then
//! *requested*: queued for the log, or refused. A refused request either *fails*, or is *rejected*
//! so that its client tries another member. A follower whose log is full *delegates* a delete: the
//! leader executes it and returns the result.

use bytes::Bytes;

use super::Replica;
use crate::replica::capacity::{
    batch_grows_store, grows_store, log_space_received, needed_space, needed_space_of_batch,
};
use crate::replica::failure::{NotReadyReason, RequestFailure};
use crate::replica::flow::{
    AdmissionConditions, BackpressureReason, BatchClass, REJECTED_PAUSE_MS, WriteKind,
};
use crate::replica::message::PeerMessage;
use crate::replica::requests::{WriteBatch, WriteWaiter};
use crate::types::{Command, EncodedTxn, LogSpace, NodeId, UserId};

impl<R> Replica<R> {
    /// Decides whether a client's write may be passed to the replica now, or must wait in the gRPC
    /// service's queue. `admitted_bytes` is the size of the earlier writes from that queue that
    /// still await their response. A write that would be rejected anyway never waits, so that its
    /// client gets the error at once.
    ///
    /// # Errors
    /// When the write must wait. The caller should try again after each call of
    /// [`advance`](Replica::advance).
    pub fn admit_write(
        &self,
        kind: WriteKind,
        admitted_bytes: usize,
        now_ms: u64,
    ) -> Result<(), BackpressureReason> {
        let is_rejected = || {
            let needed =
                if kind == WriteKind::Value { LogSpace::Low } else { LogSpace::DeletesOnly };
            self.call_rejection().is_some() || self.write_rejection(|| needed, now_ms).is_some()
        };
        let mut conditions = self.conditions(kind, now_ms);
        conditions.lacks_memory |=
            self.capacity.must_await_pending_writes(self.store(), self.pending_bytes());

        match self.requests.flow().admit(kind, admitted_bytes, &conditions) {
            Err(_) if is_rejected() => Ok(()),
            decision => decision,
        }
    }

    /// Returns how many bytes of writes one of the gRPC service's queues may have outstanding in
    /// the replica. Beyond that, `admit_write` makes further writes wait, except lease renewals.
    #[must_use]
    pub fn share_bytes(&self, kind: WriteKind, now_ms: u64) -> usize {
        self.requests.flow().share_bytes(&self.conditions(kind, now_ms))
    }

    /// Collects the state on which flow control decides whether a write of this kind must wait.
    fn conditions(&self, kind: WriteKind, now_ms: u64) -> AdmissionConditions {
        let class =
            if kind == WriteKind::Renewal { BatchClass::Renewals } else { BatchClass::Writes };
        AdmissionConditions {
            lacks_memory: self.lacks_memory(now_ms),
            awaits_snapshot: self.pauses_puts(),
            queued_bytes: self.requests.queued_bytes(class),
            is_leader: self.is_leader(),
            has_leader: self.leadership.leader.is_some(),
            is_unavailable: self.requests.is_unavailable(self.timing(), self.latency.now_ms()),
            round_trip_ms: self.timing().round_trip_ms(),
            max_share_bytes: self.config.tuning.max_share_bytes,
        }
    }

    /// Queues a client's write, or rejects it. The write should have been
    /// [admitted](Replica::admit_write); the caller must bound the number of those that were not.
    pub fn request_write(&mut self, reply: R, command: Command, now_ms: u64) {
        if let Some(leader) = self.delegate_for(&command) {
            return self.requests.delegate(leader, reply, &command, &mut self.output, now_ms);
        } else if let Some(reason) = self.call_rejection() {
            return self.output.reject(vec![reply], reason);
        }

        let needed = || needed_space(self.store(), &command);
        let over_quota = || {
            let store = self.store();
            let is_rejected =
                self.capacity.rejects_growing_writes(store, now_ms) && grows_store(store, &command);
            is_rejected.then_some(RequestFailure::MemoryFull)
        };

        match self.write_rejection(needed, now_ms).or_else(over_quota) {
            None => self.requests.write(reply, &command, now_ms),
            // Only this server's disk is full. It still accepts deletes, but the client should send
            // puts to another member.
            Some(RequestFailure::DiskFull)
                if self.capacity.is_only_local_disk_full(&self.cluster_log_space()) =>
            {
                self.output.reject(vec![reply], NotReadyReason::DiskFull);
            }
            Some(failure) => self.output.fail(vec![reply], failure),
        }
    }

    /// Like [`request_write`](Replica::request_write), for a transaction that is already encoded.
    pub fn request_txn(&mut self, reply: R, txn: EncodedTxn<'_>, now_ms: u64) {
        match self.accepts_any_write(now_ms) {
            true => self.requests.write_txn(reply, txn, now_ms),
            false => self.request_write(reply, txn.to_command(), now_ms),
        }
    }

    /// Queues several already encoded client writes at once, with one reply handle for each. They
    /// are all executed as `user`. The commands are not inspected, so the server must [accept any
    /// write](Replica::accepts_any_write), and none of them may be a `LeaseCommand::Renew` or a put
    /// with `ignore_value`.
    pub fn request_group(
        &mut self,
        replies: Vec<R>,
        user: Option<UserId>,
        commands: &[u8],
        now_ms: u64,
    ) {
        assert!(self.accepts_any_write(now_ms), "only single writes are refused or delegated");
        self.requests.write_group(replies, user, commands, now_ms);
    }

    /// Returns whether this server would queue any write now, so that the caller need not inspect
    /// the command.
    #[must_use]
    pub fn accepts_any_write(&self, now_ms: u64) -> bool {
        self.storage().log_space() >= LogSpace::DeletesOnly
            && self.call_rejection().is_none()
            && self.write_rejection(|| LogSpace::Low, now_ms).is_none()
            && !self.capacity.rejects_growing_writes(self.store(), now_ms)
    }

    /// Handles a client's linearizable read.
    /// [`ReplicaResponse::Serve`](crate::replica::ReplicaResponse::Serve) signals when it may be
    /// served.
    pub fn request_read(&mut self, reply: R, now_ms: u64) {
        if self.is_stopping() {
            self.output.fail(vec![reply], RequestFailure::ShuttingDown);
        } else if let Some(reason) = self.call_rejection() {
            self.output.reject(vec![reply], reason);
        } else {
            self.requests.read(reply, &mut self.output, now_ms);
        }
    }

    /// Records a client's stale read. For a while, this follower then asks the leader to send
    /// commit notifications at once, so that later stale reads see recent writes.
    pub fn note_stale_read(&mut self, now_ms: u64) {
        self.requests.note_stale_read(now_ms);
    }

    /// Returns the leader if it should execute this command and send back the result, because this
    /// server's log has no space even for deletes.
    fn delegate_for(&self, command: &Command) -> Option<NodeId> {
        if self.storage().log_space() >= LogSpace::DeletesOnly || self.is_stopping() {
            return None;
        }
        self.requests.delegate_for(command, self.store(), &self.leadership, &self.peers)
    }

    /// Returns the failure with which a new write must be rejected, if any. `needed` computes the
    /// log space that the write needs. The quota is not checked here.
    fn write_rejection(
        &self,
        needed: impl Fn() -> LogSpace,
        now_ms: u64,
    ) -> Option<RequestFailure> {
        let cluster_space = self.cluster_log_space();
        if self.is_stopping() {
            Some(RequestFailure::ShuttingDown)
        } else if cluster_space.lacks(LogSpace::Low)
            && cluster_space.must_reject(needed(), self.requests.len_bytes())
        {
            Some(RequestFailure::DiskFull)
        } else if self.capacity.has_memory_alarm(self.store(), &self.leadership)
            && self.lacks_memory(now_ms)
            && needed() >= LogSpace::Low
        {
            Some(RequestFailure::MemoryFull)
        } else {
            None
        }
    }

    /// Returns the failure with which a follower's forwarded commands must be rejected, if any.
    /// Commands that would have to wait are rejected too, so that they wait at the follower.
    fn batch_rejection(
        &self,
        class: BatchClass,
        commands: &Bytes,
        now_ms: u64,
    ) -> Option<RequestFailure> {
        if !self.is_leader() {
            return Some(RequestFailure::NoLeader);
        }

        let needed = || needed_space_of_batch(self.store(), commands);
        match self.write_rejection(needed, now_ms) {
            // Only this leader's disk is full, so it will transfer leadership. `NoLeader` makes the
            // follower resend the batch until the next leader accepts it.
            Some(RequestFailure::DiskFull)
                if self.capacity.is_only_local_disk_full(&self.cluster_log_space()) =>
            {
                return Some(RequestFailure::NoLeader);
            }
            Some(failure) => return Some(failure),
            None => {}
        }

        if self.would_exceed_quota(self.pending_bytes())
            && batch_grows_store(self.store(), commands)
        {
            return Some(RequestFailure::MemoryFull);
        }

        // Reject the batch if flow control would make its writes wait. Finding out whether it has
        // puts requires decoding it (`needed`), so do that only if puts would have to wait.
        let backpressure_for =
            |kind| self.requests.flow().admit(kind, 0, &self.conditions(kind, now_ms)).err();
        let reason = if class == BatchClass::Renewals {
            backpressure_for(WriteKind::Renewal)
        } else {
            let put_backpressure =
                backpressure_for(WriteKind::Value).filter(|_| needed() >= LogSpace::Low);
            backpressure_for(WriteKind::Delete).or(put_backpressure)
        };
        reason.map(|backpressure| {
            if backpressure == BackpressureReason::Memory {
                RequestFailure::MemoryFull
            } else {
                RequestFailure::Overloaded
            }
        })
    }

    /// Queues a batch of writes that a follower forwarded, or rejects it. `id` is the follower's
    /// number for the batch. `origin` identifies the follower's process, and is `None` if the batch
    /// came as `Forward` instead of `Propose`.
    pub(super) fn forward_received(
        &mut self,
        from: NodeId,
        id: u64,
        origin: Option<u64>,
        commands: &Bytes,
        now_ms: u64,
    ) {
        match self.batch_rejection(BatchClass::of_forwarded(origin, commands), commands, now_ms) {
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

    /// Queues a command that a follower with a full log asks this leader to execute, or rejects it.
    pub(super) fn delegate_received(&mut self, from: NodeId, id: u64, command: Bytes, now_ms: u64) {
        let failure = self.batch_rejection(BatchClass::Writes, &command, now_ms);
        self.requests.write_delegated((from, id), command, failure, &mut self.output, now_ms);
    }

    /// Handles the leader's rejection of a forwarded batch. A full leader may still accept those
    /// writes of the batch that need less space, so they are admitted again one by one.
    pub(super) fn forward_rejected(
        &mut self,
        from: NodeId,
        id: u64,
        failure: RequestFailure,
        now_ms: u64,
    ) {
        let rejected = self.requests.forward_rejected(from, id, failure, context!(self), now_ms);
        let Some(batch) = rejected else { return };
        if failure == RequestFailure::MemoryFull {
            let has_growth = batch_grows_store(self.store(), &batch.commands());
            self.capacity.leader_rejected(has_growth, now_ms + REJECTED_PAUSE_MS);
        } else if failure == RequestFailure::DiskFull {
            // The rejection shows that the leader's log has less free space than this batch needs.
            // Record the `LogSpace` level just below that need for the leader, so that this
            // follower rejects such writes itself instead of forwarding them.
            let log_space = match needed_space_of_batch(self.store(), &batch.commands()) {
                LogSpace::ReserveOnly => {
                    return self.requests.fail(batch.into_waiters(), failure, &mut self.output);
                }
                LogSpace::DeletesOnly => LogSpace::ReserveOnly,
                LogSpace::Low | LogSpace::Enough => LogSpace::DeletesOnly,
            };
            log_space_received(&mut self.peers, from, log_space, now_ms);
        }

        self.readmit(batch, failure, now_ms);
    }

    /// Empties the write queue after this server has lost leadership. The writes of its own clients
    /// pass flow control again, to be forwarded to the next leader. Those that followers have
    /// forwarded fail with `NoLeader`, so that the followers resend them.
    pub(super) fn readmit_queued(&mut self, now_ms: u64) {
        for batch in self.requests.take_queued() {
            self.readmit(batch, RequestFailure::NoLeader, now_ms);
        }
    }

    /// Resubmits the writes in `batch` that came from this server's clients, one by one, with the
    /// checks for a new write. One that flow control would delay fails as `Overloaded`, which
    /// returns it to the gRPC service's queue. Followers' writes and this server's maintenance
    /// commands fail with `failure`.
    fn readmit(&mut self, batch: WriteBatch<R>, failure: RequestFailure, now_ms: u64) {
        for (waiter, command) in batch.into_commands() {
            let WriteWaiter::Local(reply) = waiter else {
                self.requests.fail(vec![waiter], failure, &mut self.output);
                continue;
            };

            let command = command.expect("this server encoded it");
            match self.admit_write(WriteKind::of(&command), 0, now_ms) {
                Ok(()) => self.request_write(reply, command, now_ms),
                Err(_) => self.output.fail(vec![reply], RequestFailure::Overloaded),
            }
        }
    }

    /// Drops the writes that were neither proposed nor forwarded, and returns their reply handles.
    #[cfg(test)]
    pub(crate) fn drop_queued_writes(&mut self) -> Vec<R> {
        let waiters = self.requests.take_queued().into_iter().flat_map(WriteBatch::into_waiters);
        waiters
            .filter_map(
                |waiter| if let WriteWaiter::Local(reply) = waiter { Some(reply) } else { None },
            )
            .collect()
    }
}
