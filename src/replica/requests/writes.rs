//! Collects writes into batches, and tracks each batch until its outcome is known.
//!
//! ```text
//!   push ──> queue of batches ──┬─ leader:   propose ──> proposed ──> committed | lost
//!                               └─ follower: forward ──> forwarded ─> committed | lost
//! ```
//!
//! Writes that arrive while earlier batches are in flight form the next batch, for about a
//! millisecond at most ([`FlowControl`]). So batches are small when the store is idle and large
//! when it is busy. A batch with an unknown outcome is never sent again: its writes fail as
//! [`RequestFailure::OutcomeUnknown`](crate::replica::RequestFailure::OutcomeUnknown). A change of
//! the leader alone leaves no outcome unknown, because the committed entries show whether a batch
//! was committed (`forwarding`).
//!
//! The last batch of a queue is *open* while more writes can join it, and *closed* once it is too
//! large or too old. A *waiter* is the requester of some commands of a batch: a client, a follower,
//! or this server itself. A *renewal* is a write that keeps leases alive. Renewals have a queue of
//! their own, which goes first. [`FlowControl`] decides when a batch leaves.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::replica::flow::{BatchClass, BatchRoute, FlowControl};
use crate::replica::message::BatchPosition;
use crate::store::max_copied_bytes;
use crate::types::{
    BatchId, Command, CommandError, CommandIter, EncodedTxn, Entry, EntryBuilder, EntryKind, Index,
    NodeId, Term, UserId, command_sizes, has_upgrade, inspect_commands,
};

/// The largest batch. A command that is larger has a batch of its own.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// A batch takes no more writes once it has this many commands. It may exceed the number, because
/// commands that arrive together are added together.
const MAX_BATCH_COMMANDS: u32 = 16 << 10;
/// A batch takes no more writes from this age on. Its commands time out together, so they must have
/// arrived at about the same time.
const MAX_BATCH_AGE_MS: u64 = 100;

/// The requester of consecutive commands in a batch.
#[derive(Debug)]
pub(crate) enum WriteWaiter<R> {
    /// A client of this server, with one command.
    Local(R),
    /// A follower, with `count` commands that it forwarded.
    Forwarded {
        /// The follower.
        from: NodeId,
        /// The follower's number for its batch.
        id: u64,
        /// The number of commands.
        count: u32,
        /// How the follower learns the position of its commands in the log.
        position_notice: PositionNotice,
    },
    /// A follower with a full log, which has delegated one command and waits for the result.
    Delegated {
        /// The follower.
        from: NodeId,
        /// The follower's number for the command.
        id: u64,
    },
    /// This server itself, with one maintenance command: a compaction or an upgrade.
    Maintenance,
}

/// Says how a follower learns the position of its forwarded commands in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PositionNotice {
    /// The leader must send the position in a message, and has not done so yet.
    Unsent,
    /// The follower will find the position itself, because the commands are preceded in the log by
    /// the id of its batch. They are still queued, and not appended yet.
    ByBatchId,
    /// The commands are appended. The follower has their position or will find it, and responds to
    /// its clients itself.
    Known,
}

impl<R> WriteWaiter<R> {
    /// Returns the number of commands that belong to this requester.
    pub(super) fn count(&self) -> u32 {
        match self {
            WriteWaiter::Local(_) | WriteWaiter::Delegated { .. } | WriteWaiter::Maintenance => 1,
            WriteWaiter::Forwarded { count, .. } => *count,
        }
    }
}

/// Selects the queued lease renewals to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalSelection {
    /// Only the batches that are due. The last one may wait for more renewals to join it.
    Due,
    /// All batches, including one that more renewals could still join.
    All,
}

/// Commands that are proposed or forwarded together.
#[derive(Debug)]
pub(crate) struct WriteBatch<R> {
    pub(super) builder: EntryBuilder,
    /// The requesters, in the order of their commands. Their command counts add up to the
    /// builder's.
    pub(super) waiters: Vec<WriteWaiter<R>>,
    /// The time when the first command arrived.
    pub(super) since_ms: u64,
    /// The time when the batch was last forwarded.
    sent_ms: u64,
    pub(super) class: BatchClass,
    /// An [upper bound](max_copied_bytes) on the bytes that the commands copy from existing values.
    /// If a batch is split, its last part keeps the whole amount.
    pub(super) copied_bytes: usize,
    /// The only term in which the leader may append the batch, if it was forwarded as a
    /// [`ForwardedProposal`](crate::replica::message::ForwardedProposal).
    pub(super) term: Option<Term>,
}

impl<R> WriteBatch<R> {
    fn of(waiter: WriteWaiter<R>, command: &Command, since_ms: u64) -> WriteBatch<R> {
        let mut builder = EntryBuilder::new(EntryKind::Commands, command.len_bytes());
        builder.push(command);
        let copied_bytes = command.txn().map_or(0, max_copied_bytes);
        let waiters = vec![waiter];
        let class = BatchClass::Writes;
        WriteBatch {
            builder,
            waiters,
            since_ms,
            sent_ms: since_ms,
            class,
            copied_bytes,
            term: None,
        }
    }

    /// Returns a copy of the batch's encoded commands.
    pub(crate) fn commands(&self) -> Bytes {
        Bytes::copy_from_slice(self.builder.body())
    }

    pub(crate) fn into_waiters(self) -> Vec<WriteWaiter<R>> {
        self.waiters
    }

    /// Decodes the batch, and returns each requester with one command, so that the writes of this
    /// server's clients can be resubmitted one by one. A client has exactly one command. For a
    /// follower that has forwarded several, only the last is returned.
    pub(crate) fn into_commands(
        self,
    ) -> impl Iterator<Item = (WriteWaiter<R>, Result<Command, CommandError>)> {
        let mut commands = CommandIter::decode(self.commands());
        self.waiters.into_iter().map(move |waiter| {
            let command = commands.nth(waiter.count() as usize - 1).expect("each has a command");
            (waiter, command)
        })
    }

    /// Converts a forwarded batch into one that waits to be committed, now that its position in the
    /// log is known. The encoded commands are dropped, because the log has them.
    pub(super) fn into_proposed(self, batch_position: BatchPosition) -> ProposedBatch<R> {
        let WriteBatch { builder, waiters, since_ms, sent_ms, class, copied_bytes, .. } = self;
        ProposedBatch {
            batch_position,
            len_bytes: builder.len_bytes(),
            waiters,
            since_ms,
            sent_ms,
            class,
            copied_bytes,
        }
    }

    /// Splits off the first commands, up to `max_bytes`. The commands of one requester stay
    /// together, and those of the first are always taken. Returns `None` if that would be the whole
    /// batch.
    fn split_front(&mut self, max_bytes: usize) -> Option<WriteBatch<R>> {
        let body = Some(self.builder.body()).filter(|body| body.len() > max_bytes)?;

        let mut sizes = command_sizes(body);
        let mut taken = 0;
        let mut count = 0;
        let mut len_bytes = 0;
        for waiter in &self.waiters {
            let more_bytes: usize = sizes.by_ref().take(waiter.count() as usize).sum();
            if taken > 0 && len_bytes + more_bytes > max_bytes {
                break;
            }
            taken += 1;
            count += waiter.count();
            len_bytes += more_bytes;
        }
        drop(sizes);

        let rest = Some(&body[len_bytes..]).filter(|rest| !rest.is_empty())?;
        debug_assert!(taken < self.waiters.len(), "the remaining commands have a waiter");
        let parts = [(&body[..len_bytes], count), (rest, self.builder.count() - count)];
        let [builder, rest] = parts.map(|(commands, count)| {
            let mut builder = EntryBuilder::new(EntryKind::Commands, commands.len());
            builder.push_encoded(commands, count);
            builder
        });

        self.builder = rest;
        let waiters = self.waiters.drain(..taken).collect();
        Some(WriteBatch { builder, waiters, class: BatchClass::Part, copied_bytes: 0, ..*self })
    }
}

/// A batch whose position in the log is known. Either this server has proposed it, or the leader
/// has.
#[derive(Debug)]
pub(super) struct ProposedBatch<R> {
    pub(super) batch_position: BatchPosition,
    pub(super) len_bytes: usize,
    pub(super) waiters: Vec<WriteWaiter<R>>,
    pub(super) since_ms: u64,
    pub(super) sent_ms: u64,
    pub(super) class: BatchClass,
    pub(super) copied_bytes: usize,
}

/// All writes that this server has accepted and not yet responded to.
#[derive(Debug)]
pub(super) struct PendingWrites<R> {
    /// The batches of writes that are neither proposed nor forwarded yet, oldest first. New writes
    /// join the last batch, unless that is too large or too old.
    pub(super) queue: VecDeque<WriteBatch<R>>,
    /// Like `queue`, for the commands that renew leases.
    renewals: VecDeque<WriteBatch<R>>,
    /// The uncommitted batches whose position in the log is known, in ascending order of position.
    proposed: Vec<ProposedBatch<R>>,
    /// The forwarded batches whose position in the log is not known yet, by receiving leader and
    /// batch number.
    pub(super) forwarded: BTreeMap<(NodeId, u64), WriteBatch<R>>,
    /// The id of the next forwarded batch.
    next_id: BatchId,
    pub(super) flow: FlowControl,
    /// The size of the last batch that left the queue. The buffer of a new batch is preallocated
    /// according to it.
    last_bytes: usize,
    /// The send time of a forwarded batch whose writes were failed before the leader acknowledged
    /// it. It remains as evidence that writes do not reach the leader, until the leader
    /// acknowledges any batch.
    given_up_ms: Option<u64>,
}

impl<R> PendingWrites<R> {
    /// Returns an empty set of writes. `origin` identifies this process in the ids of its forwarded
    /// batches, and must be random. The leader may still answer or commit a batch from before a
    /// restart, which must not be mistaken for a batch of this process.
    pub(super) fn new(origin: u64) -> PendingWrites<R> {
        PendingWrites {
            queue: VecDeque::new(),
            proposed: Vec::new(),
            forwarded: BTreeMap::new(),
            next_id: BatchId { origin, number: origin >> 1 },
            renewals: VecDeque::new(),
            flow: FlowControl::new(),
            last_bytes: 0,
            given_up_ms: None,
        }
    }

    /// Returns the size of the writes in the queue of `class`.
    pub(super) fn queued_bytes(&self, class: BatchClass) -> usize {
        queued_bytes(if class == BatchClass::Renewals { &self.renewals } else { &self.queue })
    }

    /// Returns the size of all writes.
    pub(super) fn len_bytes(&self) -> usize {
        queued_bytes(&self.queue) + queued_bytes(&self.renewals) + self.in_flight_bytes()
    }

    fn in_flight_bytes(&self) -> usize {
        let forwarded = self.forwarded.values().map(|batch| batch.builder.len_bytes());
        let proposed = self.proposed.iter().map(|proposed| proposed.len_bytes);
        forwarded.chain(proposed).sum()
    }

    /// Returns an upper bound on the bytes of existing values that the pending writes will copy
    /// (puts with `ignore_value`). Those bytes need memory, but are not part of the writes' size.
    pub(super) fn copied_bytes(&self) -> usize {
        let batches = self.queue.iter().chain(self.forwarded.values());
        let proposed = self.proposed.iter().map(|proposed| proposed.copied_bytes);
        batches.map(|batch| batch.copied_bytes).chain(proposed).sum()
    }

    /// Queues a compaction or a format upgrade that this server has initiated, ahead of the writes
    /// of clients.
    pub(super) fn push_first(&mut self, command: &Command, now_ms: u64) {
        let since_ms = self.queue.front().map_or(now_ms, |first| first.since_ms);
        self.queue.push_front(WriteBatch::of(WriteWaiter::Maintenance, command, since_ms));
    }

    /// Adds a command to the last batch of its queue, or to a new batch if that is full or too old.
    /// Lease renewals have their own queue.
    pub(super) fn push(&mut self, waiter: WriteWaiter<R>, command: &Command, now_ms: u64) {
        let class = if command.is_renewal() { BatchClass::Renewals } else { BatchClass::Writes };
        let batch = self.open_batch(class, command.len_bytes(), now_ms);
        batch.builder.push(command);
        batch.copied_bytes += command.txn().map_or(0, max_copied_bytes);
        batch.waiters.push(waiter);
    }

    /// Adds the encoded transaction of a client.
    pub(super) fn push_txn(&mut self, waiter: WriteWaiter<R>, txn: EncodedTxn<'_>, now_ms: u64) {
        let batch = self.open_batch(BatchClass::Writes, txn.len_bytes(), now_ms);
        batch.builder.push_txn(txn);
        batch.copied_bytes += max_copied_bytes(txn.request);
        batch.waiters.push(waiter);
    }

    /// Adds already encoded commands, one for each reply handle. They are executed on behalf of
    /// `user`.
    pub(super) fn push_group(
        &mut self,
        replies: Vec<R>,
        user: Option<UserId>,
        commands: &[u8],
        now_ms: u64,
    ) {
        let user_bytes = user.map_or(0, |user| replies.len() * size_of_val(&user));
        let batch = self.open_batch(BatchClass::Writes, commands.len() + user_bytes, now_ms);
        match user {
            Some(user) => batch.builder.push_encoded_with_user(user, commands),
            None => batch.builder.push_encoded(commands, replies.len() as u32),
        }
        batch.waiters.extend(replies.into_iter().map(WriteWaiter::Local));
    }

    /// Adds a batch that a follower has forwarded. If `origin`, the id of the follower's process,
    /// is given, a command with the batch's id precedes the batch, so that the follower can find it
    /// in the log.
    pub(super) fn push_forwarded(
        &mut self,
        from: NodeId,
        id: u64,
        origin: Option<u64>,
        commands: &Bytes,
        now_ms: u64,
    ) -> Result<(), CommandError> {
        // Validate the commands before calling `open_batch`, which may add a batch to the queue.
        // Otherwise malformed commands would leave an empty batch there.
        let mut copied_bytes = 0;
        let mut count = inspect_commands(commands, |txn| copied_bytes += max_copied_bytes(txn))?;
        if count == 0 && origin.is_none() {
            return Err(CommandError::Short);
        } else if has_upgrade(commands) {
            return Err(CommandError::Upgrade);
        }

        let class = BatchClass::of_forwarded(origin, commands);
        let batch = self.open_batch(class, commands.len(), now_ms);
        if let Some(origin) = origin {
            batch.builder.push(&Command::Batch(BatchId { origin, number: id }));
        }
        batch.builder.push_encoded(commands, count);
        batch.copied_bytes += copied_bytes;

        if origin.is_some() {
            // Count the `Command::Batch` that was added above, because it takes a position in the
            // entry like any other command.
            count += 1;
        }
        let position_notice = origin.map_or(PositionNotice::Unsent, |_| PositionNotice::ByBatchId);
        batch.waiters.push(WriteWaiter::Forwarded { from, id, count, position_notice });
        Ok(())
    }

    /// Puts a batch that the leader has rejected back into its queue, which is ordered by age.
    pub(super) fn push_rejected(&mut self, batch: WriteBatch<R>) {
        let queue =
            if batch.class == BatchClass::Renewals { &mut self.renewals } else { &mut self.queue };
        let insert_at = queue.partition_point(|queued| queued.since_ms <= batch.since_ms);
        queue.insert(insert_at, batch);
    }

    /// Takes all batches that were neither proposed nor forwarded.
    pub(super) fn take_queued(&mut self) -> Vec<WriteBatch<R>> {
        self.renewals.drain(..).chain(self.queue.drain(..)).collect()
    }

    /// Takes the next batch of renewals, unless it must wait.
    pub(super) fn next_renewals(
        &mut self,
        route: BatchRoute,
        selection: RenewalSelection,
        now_ms: u64,
    ) -> Option<WriteBatch<R>> {
        let is_old = now_ms >= self.renewals.front()?.since_ms + MAX_BATCH_AGE_MS;
        let is_closed = selection == RenewalSelection::All || is_old || self.renewals.len() > 1;
        let in_flight = self.in_flight(BatchClass::Renewals);

        let is_due = self.flow.admit_renewals(route, in_flight, is_closed, now_ms);
        self.renewals.pop_front_if(|_| is_due)
    }

    /// Takes the next batch of writes other than renewals, or its first part, unless it must wait.
    pub(super) fn next_batch(&mut self, route: BatchRoute, now_ms: u64) -> Option<WriteBatch<R>> {
        // Return `None` if the queue is empty. New writes join only the last batch, so the first
        // batch can no longer grow if there is another behind it.
        let is_closed = self.queue.len().checked_sub(1)? > 0;
        let in_flight = self.in_flight(BatchClass::Writes);

        // Flow control counts the bytes of a batch as in flight until it is committed or
        // acknowledged, which a failed batch never is. So reset each count when no such batch is
        // left, or it would limit later writes forever.
        if self.proposed.is_empty() {
            self.flow.uncommitted.clear();
        }
        if self.forwarded.is_empty() {
            self.flow.unreceived.clear();
        }

        let max_bytes = self.flow.batch_bytes(route, in_flight, is_closed, now_ms)?;
        self.take_first(max_bytes)
    }

    /// Takes the first batch of the queue, or its first part if it exceeds `max_bytes`.
    fn take_first(&mut self, max_bytes: usize) -> Option<WriteBatch<R>> {
        let batch =
            self.queue.front_mut()?.split_front(max_bytes).or_else(|| self.queue.pop_front())?;
        self.last_bytes = batch.builder.len_bytes();
        Some(batch)
    }

    /// Tells flow control whether any batch in flight was sent before `cutoff_ms`. If so, the
    /// cluster may have a fault, and later writes stay queued, where they can fail without an
    /// unknown outcome.
    pub(super) fn update_overdue(&mut self, cutoff_ms: u64) {
        let forwarded = self.forwarded.values().map(|batch| batch.sent_ms);
        let proposed = self.proposed.iter().map(|proposed| proposed.sent_ms);
        self.flow.set_overdue(forwarded.chain(proposed).any(|sent_ms| sent_ms < cutoff_ms));
    }

    /// Returns the number of batches of a class that are proposed or forwarded.
    fn in_flight(&self, class: BatchClass) -> usize {
        let forwarded = self.forwarded.values().map(|batch| batch.class);
        let proposed = self.proposed.iter().map(|proposed| proposed.class);
        forwarded.chain(proposed).filter(|other| *other == class).count()
    }

    /// Tracks a batch that this leader has appended to its log until it is committed, and counts it
    /// against the limit on uncommitted bytes.
    pub(super) fn appended(&mut self, proposed: ProposedBatch<R>, now_ms: u64) {
        let ProposedBatch { batch_position, len_bytes, waiters, .. } = &proposed;
        self.flow.uncommitted.sent(batch_position.index.0, *len_bytes, waiters.len() > 1, now_ms);
        self.insert_proposed(proposed);
    }

    /// Records that a leader has received a forwarded batch.
    pub(super) fn received(&mut self, from: NodeId, id: u64, now_ms: u64) {
        self.given_up_ms = None;
        if self.forwarded.contains_key(&(from, id)) {
            self.flow.unreceived.arrived(id, now_ms);
        }
    }

    /// Returns the send time of the oldest forwarded batch whose receipt the leader has not
    /// acknowledged.
    fn unreceived_since_ms(&self) -> Option<u64> {
        self.flow.unreceived.oldest_ms().filter(|_| !self.forwarded.is_empty())
    }

    /// Returns the send time of a forwarded batch whose receipt the leader has not acknowledged, to
    /// detect a link that drops writes. Unlike
    /// [`unreceived_since_ms`](PendingWrites::unreceived_since_ms), this also reports, once, a
    /// batch whose writes have already been failed.
    pub(super) fn take_undelivered_ms(&mut self) -> Option<u64> {
        self.given_up_ms.take().or(self.unreceived_since_ms())
    }

    /// Forgets that a forwarded batch never reached the leader of an earlier term, because that
    /// says nothing about the link to the new leader.
    pub(super) fn term_changed(&mut self) {
        self.given_up_ms = None;
    }

    /// Adds a batch to those that wait for their log entry to be committed, keeping them in log
    /// order.
    pub(super) fn insert_proposed(&mut self, batch: ProposedBatch<R>) {
        let position =
            self.proposed.partition_point(|other| other.batch_position <= batch.batch_position);
        self.proposed.insert(position, batch);
    }

    /// Removes and returns the forwarded batch that a response from `from` refers to.
    pub(super) fn take_forwarded(&mut self, from: NodeId, id: u64) -> Option<WriteBatch<R>> {
        self.forwarded.remove(&(from, id))
    }

    /// Records a batch that is being forwarded to the leader. Returns its id and its encoded
    /// commands.
    pub(super) fn forward(
        &mut self,
        to: NodeId,
        batch: WriteBatch<R>,
        now_ms: u64,
    ) -> (BatchId, Bytes) {
        let len_bytes = batch.builder.len_bytes();
        let is_divisible = batch.waiters.len() > 1;
        self.flow.unreceived.sent(self.next_id.number, len_bytes, is_divisible, now_ms);
        self.record_forwarded(to, WriteBatch { sent_ms: now_ms, ..batch })
    }

    /// Records a command that is being delegated to the leader. Returns its number and its
    /// encoding.
    pub(super) fn delegate(
        &mut self,
        to: NodeId,
        reply: R,
        command: &Command,
        now_ms: u64,
    ) -> (u64, Bytes) {
        let (id, command) =
            self.record_forwarded(to, WriteBatch::of(WriteWaiter::Local(reply), command, now_ms));
        (id.number, command)
    }

    /// Allocates the id for the next forwarded batch.
    pub(super) fn next_batch_id(&mut self) -> BatchId {
        let next = BatchId { number: self.next_id.number + 1, ..self.next_id };
        std::mem::replace(&mut self.next_id, next)
    }

    /// Assigns the next id to a batch, and tracks the batch as forwarded to `to`. Returns the id
    /// and the encoded commands.
    fn record_forwarded(&mut self, to: NodeId, batch: WriteBatch<R>) -> (BatchId, Bytes) {
        let id = self.next_batch_id();
        let commands = batch.commands();
        self.forwarded.insert((to, id.number), batch);
        (id, commands)
    }

    /// Searches a committed entry for the ids of the batches that this process has forwarded, and
    /// records their positions, so that their clients get the results when the entry is applied.
    ///
    /// Returns the requesters of the forwarded batches that can now never be committed. The leader
    /// appends a batch only in the term in which it was sent, and only in order. So those are the
    /// batches of an earlier term, and those sent before one that is in this entry.
    pub(super) fn match_proposals(&mut self, entry: &Entry) -> Vec<WriteWaiter<R>> {
        let index = entry.index();
        let term = entry.term();
        let origin = self.next_id.origin;
        let mut last_logged_number = 0;
        if self.forwarded.is_empty() {
            return Vec::new();
        }

        for (id, position) in entry.commands().batches().filter(|(id, _)| id.origin == origin) {
            last_logged_number = id.number;
            let has_this_id = |(_, number): &(NodeId, u64), batch: &mut WriteBatch<R>| {
                *number == id.number && batch.term.is_some()
            };
            let named = self.forwarded.extract_if(.., has_this_id).next();
            if let Some((_, batch)) = named {
                self.insert_proposed(batch.into_proposed(BatchPosition {
                    index,
                    command_offset: position,
                    term,
                }));
            }
        }

        let is_lost = |(_, number): &(NodeId, u64), batch: &mut WriteBatch<R>| {
            batch.term.is_some_and(|own| own < term || *number < last_logged_number)
        };
        self.forwarded.extract_if(.., is_lost).flat_map(|(_, batch)| batch.waiters).collect()
    }

    /// Takes the waiters of the proposed batches that can never be committed, now that the entry at
    /// `index` is committed with `term`.
    pub(super) fn take_dropped(&mut self, index: Index, term: Term) -> Vec<WriteWaiter<R>> {
        let is_dropped = |ProposedBatch { batch_position, .. }: &mut ProposedBatch<R>| {
            batch_position.term < term
                || batch_position.index == index && batch_position.term != term
        };
        self.proposed.extract_if(.., is_dropped).flat_map(|proposed| proposed.waiters).collect()
    }

    /// Takes the waiters of the committed entry at `index`, each with the position of its first
    /// command in the entry.
    pub(super) fn take_committed(
        &mut self,
        index: Index,
        term: Term,
    ) -> impl Iterator<Item = (u32, WriteWaiter<R>)> + use<R> {
        let is_later = |proposed: &ProposedBatch<R>| proposed.batch_position.index > index;
        let after = self.proposed.iter().position(is_later).unwrap_or(self.proposed.len());
        let batches: Vec<ProposedBatch<R>> = self.proposed.drain(..after).collect();
        batches.into_iter().flat_map(move |ProposedBatch { batch_position, waiters, .. }| {
            assert!(batch_position.index == index, "an entry was committed twice or out of order");
            assert!(batch_position.term == term, "superseded batches are taken first");
            let mut next = batch_position.command_offset;
            waiters.into_iter().map(move |waiter| {
                let at = next;
                next += waiter.count();
                (at, waiter)
            })
        })
    }

    /// Stops tracking all proposed and forwarded writes, and returns their requesters. The writes
    /// may still be committed, so the caller must fail them with an unknown outcome.
    pub(super) fn give_up(&mut self) -> Vec<WriteWaiter<R>> {
        self.given_up_ms = self.given_up_ms.or(self.unreceived_since_ms());
        let proposed = self.proposed.drain(..).flat_map(|proposed| proposed.waiters);
        let forwarded = std::mem::take(&mut self.forwarded).into_values();
        proposed.chain(forwarded.flat_map(|batch| batch.waiters)).collect()
    }

    /// Stops tracking the forwarded batches for which `is_lost` returns true, and returns their
    /// requesters. This affects only batches that depend on a response from the leader, such as
    /// lease renewals. Ordinary writes stay, because the follower learns their outcome from the
    /// log.
    pub(super) fn give_up_forwarded(
        &mut self,
        is_lost: impl Fn(NodeId, &WriteBatch<R>) -> bool,
    ) -> Vec<WriteWaiter<R>> {
        let is_lost = |(to, _): &(NodeId, u64), batch: &mut WriteBatch<R>| {
            batch.term.is_none() && is_lost(*to, batch)
        };
        let lost = self.forwarded.extract_if(.., is_lost);
        lost.flat_map(|(_, batch)| batch.waiters).collect()
    }

    /// Takes the waiters of the batches that have been queued since before `cutoff_ms`, and were
    /// neither proposed nor forwarded.
    pub(super) fn expire_queued(&mut self, cutoff_ms: u64) -> Vec<WriteWaiter<R>> {
        let mut not_done = Vec::new();
        for queue in [&mut self.renewals, &mut self.queue] {
            while let Some(batch) = queue.pop_front_if(|batch| batch.since_ms < cutoff_ms) {
                not_done.extend(batch.waiters);
            }
        }
        not_done
    }

    /// Takes the waiters of the batches in flight whose first command arrived before `cutoff_ms`.
    pub(super) fn expire_in_flight(&mut self, cutoff_ms: u64) -> Vec<WriteWaiter<R>> {
        let mut unknown = Vec::new();
        for proposed in self.proposed.iter_mut().filter(|entry| entry.since_ms < cutoff_ms) {
            unknown.append(&mut proposed.waiters);
        }
        let late = self.forwarded.extract_if(.., |_, batch| batch.since_ms < cutoff_ms);
        unknown.extend(late.flat_map(|(_, batch)| batch.waiters));
        unknown
    }

    /// Returns whether no write is queued or in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
            && self.renewals.is_empty()
            && self.proposed.is_empty()
            && self.forwarded.is_empty()
    }

    /// Returns the batch to which `len_bytes` of new commands are added. That is the last batch in
    /// the queue of `class`, or a new one if the last would get too large, has too many commands,
    /// or is too old.
    fn open_batch(
        &mut self,
        class: BatchClass,
        len_bytes: usize,
        now_ms: u64,
    ) -> &mut WriteBatch<R> {
        let is_renewal = class == BatchClass::Renewals;

        // Preallocate a quarter more than the last batch had. Under load, batches have similar
        // sizes, and growing the buffer copies its commands again. Without the margin, every other
        // batch would have to grow.
        let is_busy = !is_renewal && self.proposed.len() + self.forwarded.len() > 0;
        let expected_bytes =
            if is_busy { (self.last_bytes / 4 * 5).min(MAX_BATCH_BYTES) } else { 0 };

        let queue = if is_renewal { &mut self.renewals } else { &mut self.queue };

        let is_open = |batch: &WriteBatch<R>| {
            batch.builder.len_bytes() + len_bytes <= MAX_BATCH_BYTES
                && batch.builder.count() < MAX_BATCH_COMMANDS
                && now_ms.saturating_sub(batch.since_ms) < MAX_BATCH_AGE_MS
        };
        if !queue.back().is_some_and(is_open) {
            let builder = EntryBuilder::new(EntryKind::Commands, expected_bytes.max(128));
            queue.push_back(WriteBatch {
                builder,
                waiters: Vec::new(),
                since_ms: now_ms,
                sent_ms: now_ms,
                class,
                copied_bytes: 0,
                term: None,
            });
        }
        queue.back_mut().expect("the queue has an open batch")
    }
}

fn queued_bytes<R>(queue: &VecDeque<WriteBatch<R>>) -> usize {
    queue.iter().map(|batch| batch.builder.len_bytes()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaseCommand, UserId};

    const LOG: BatchRoute = BatchRoute::Log;

    fn set(key: &str, value_bytes: usize) -> Command {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        Command::Set { key: Bytes::copy_from_slice(key.as_bytes()), value }
    }

    fn tickets(waiters: &[WriteWaiter<u64>]) -> Vec<u64> {
        let ticket = |waiter: &WriteWaiter<u64>| match waiter {
            WriteWaiter::Local(ticket) => *ticket,
            WriteWaiter::Forwarded { id, .. } | WriteWaiter::Delegated { id, .. } => 1000 + id,
            WriteWaiter::Maintenance => 0,
        };
        waiters.iter().map(ticket).collect()
    }

    fn propose(
        writes: &mut PendingWrites<u64>,
        index: u64,
        position: u32,
        waiters: Vec<WriteWaiter<u64>>,
    ) {
        let batch_position =
            BatchPosition { index: Index(index), command_offset: position, term: Term(1) };
        writes.insert_proposed(ProposedBatch {
            batch_position,
            waiters,
            since_ms: 0,
            sent_ms: 0,
            len_bytes: 0,
            class: BatchClass::Writes,
            copied_bytes: 0,
        });
    }

    fn forward(writes: &mut PendingWrites<u64>) -> (u64, Bytes) {
        let batch = writes.next_batch(BatchRoute::Link, 0).expect("a batch");
        let (id, commands) = writes.forward(NodeId(1), batch, 0);
        (id.number, commands)
    }

    fn renewal() -> Command {
        Command::Lease(LeaseCommand::Renew(vec![7])).with_user(UserId(3))
    }

    /// Commits the entry at `index`, and returns the command position and the ticket of each of its
    /// waiters.
    fn committed(writes: &mut PendingWrites<u64>, index: u64) -> Vec<(u32, u64)> {
        let committed = writes.take_committed(Index(index), Term(1));
        committed.map(|(at, waiter)| (at, tickets(&[waiter])[0])).collect()
    }

    #[test]
    fn an_entry_may_have_several_batches_of_a_follower_and_commands_of_others() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        propose(&mut writes, 7, 2, vec![WriteWaiter::Local(1), WriteWaiter::Local(2)]);
        propose(&mut writes, 7, 9, vec![WriteWaiter::Local(3)]);
        propose(&mut writes, 8, 0, vec![WriteWaiter::Local(4)]);

        assert_eq!(committed(&mut writes, 6), []);
        assert_eq!(committed(&mut writes, 7), [(2, 1), (3, 2), (9, 3)]);
        assert_eq!(committed(&mut writes, 8), [(0, 4)]);
    }

    #[test]
    fn an_entry_of_a_later_term_drops_the_batches_from_its_index_on() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        for index in 7..10 {
            propose(&mut writes, index, 0, vec![WriteWaiter::Local(index)]);
        }
        assert!(writes.take_dropped(Index(7), Term(1)).is_empty());
        assert_eq!(committed(&mut writes, 7), [(0, 7)]);
        assert_eq!(tickets(&writes.take_dropped(Index(8), Term(2))), [8, 9]);
    }

    #[test]
    fn the_log_shows_the_outcome_of_each_proposal() {
        let (mut follower, mut leader): (PendingWrites<u64>, PendingWrites<u64>) =
            (PendingWrites::new(9), PendingWrites::new(0));
        for ticket in 1..=3 {
            let batch = WriteBatch::of(WriteWaiter::Local(ticket), &set("a", 1), 0);
            let (id, commands) =
                follower.forward(NodeId(1), WriteBatch { term: Some(Term(1)), ..batch }, 0);
            // Only the second proposal reaches the log. For each one, the log also has a batch with
            // the same number from an earlier process, which must not match.
            for origin in [Some(8), (ticket == 2).then_some(id.origin)].into_iter().flatten() {
                let pushed =
                    leader.push_forwarded(NodeId(2), id.number, Some(origin), &commands, 0);
                pushed.expect("a valid batch");
            }
        }
        let entry = leader.next_batch(LOG, 0).expect("one batch").builder.seal(Index(7), Term(1));
        assert_eq!(tickets(&follower.match_proposals(&entry)), [1]);
        assert_eq!(committed(&mut follower, 7), [(5, 2)]);
        assert!(follower.match_proposals(&Entry::noop(Index(8), Term(1))).is_empty());
        assert_eq!(tickets(&follower.match_proposals(&Entry::noop(Index(9), Term(2)))), [3]);
    }

    #[test]
    fn queued_commands_form_one_batch_in_the_order_of_arrival() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        for ticket in 1..=3 {
            writes.push(WriteWaiter::Local(ticket), &set("a", 1), 10);
        }
        let batch = writes.next_batch(LOG, 0).expect("three commands wait");
        assert_eq!(batch.builder.count(), 3);
        assert_eq!(tickets(&batch.waiters), [1, 2, 3]);
        assert!(writes.next_batch(LOG, 0).is_none(), "nothing is left");
    }

    #[test]
    fn a_batch_closes_when_it_is_large_enough() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        writes.push(WriteWaiter::Local(1), &set("a", MAX_BATCH_BYTES), 0);
        writes.push(WriteWaiter::Local(2), &set("b", 1), 0);
        assert_eq!(tickets(&writes.next_batch(LOG, 0).expect("first").waiters), [1]);
        assert_eq!(tickets(&writes.next_batch(LOG, 0).expect("second").waiters), [2]);
    }

    #[test]
    fn forwarded_batches_never_add_up_to_a_larger_one() {
        let (mut follower, mut leader): (PendingWrites<u64>, PendingWrites<u64>) =
            (PendingWrites::new(0), PendingWrites::new(0));
        follower.push(WriteWaiter::Local(1), &set("a", MAX_BATCH_BYTES / 2), 0);
        let (id, commands) = forward(&mut follower);
        for from in 1..=3 {
            leader.push_forwarded(NodeId(from), id, None, &commands, 0).expect("a valid batch");
        }
        let batches = std::iter::from_fn(|| leader.next_batch(LOG, 0));
        assert!(batches.map(|batch| batch.builder.count()).eq([1, 1, 1]));
    }

    #[test]
    fn rejected_batches_keep_their_order() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        for ticket in 1..=3 {
            writes.push(WriteWaiter::Local(ticket), &set("a", MAX_BATCH_BYTES), ticket);
        }
        for id in 0..2 {
            assert_eq!(forward(&mut writes).0, id);
            writes.received(NodeId(1), id, 0);
        }
        for (_, batch) in std::mem::take(&mut writes.forwarded) {
            writes.push_rejected(batch);
        }
        let batches = std::iter::from_fn(|| writes.next_batch(LOG, 0));
        assert!(batches.flat_map(|batch| tickets(&batch.waiters)).eq([1, 2, 3]));
    }

    #[test]
    fn a_full_batch_does_not_wait_for_those_in_flight_but_one_that_may_grow_does() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        for index in 1..=3 {
            propose(&mut writes, index, 0, vec![WriteWaiter::Local(index)]);
        }
        writes.push(WriteWaiter::Local(98), &set("a", MAX_BATCH_BYTES), 0);
        writes.push(WriteWaiter::Local(99), &set("a", 1), 0);
        assert!(writes.next_batch(LOG, 0).is_some(), "the first batch is full");
        for index in 1..=2 {
            assert!(writes.next_batch(LOG, 0).is_none(), "the second one may grow");
            committed(&mut writes, index);
        }
        assert!(writes.next_batch(LOG, 0).is_some());
    }

    #[test]
    fn more_batches_follow_by_time_unless_one_is_overdue() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        for index in 1..=2 {
            propose(&mut writes, index, 0, vec![WriteWaiter::Local(index)]);
        }
        writes.push(WriteWaiter::Local(98), &set("a", 1), 0);
        assert!(writes.next_batch(LOG, 0).is_none());
        assert_eq!(writes.flow.deadline_ms(0), 2);
        assert!(writes.next_batch(LOG, 2).is_some());

        writes.push(WriteWaiter::Local(99), &set("a", 1), 1_000);
        writes.update_overdue(1);
        assert!(writes.next_batch(LOG, 1_000).is_none());
    }

    #[test]
    fn renewals_pass_a_full_queue_and_a_full_window_on_the_follower_and_the_leader() {
        let (mut follower, mut leader): (PendingWrites<u64>, PendingWrites<u64>) =
            (PendingWrites::new(0), PendingWrites::new(0));
        for writes in [&mut follower, &mut leader] {
            (0..64).for_each(|_| writes.push(WriteWaiter::Local(0), &set("a", 1 << 20), 0));
            assert_eq!(writes.queued_bytes(BatchClass::Renewals), 0);
        }
        forward(&mut follower);
        follower.push(WriteWaiter::Local(1), &renewal(), 0);
        assert!(follower.next_batch(BatchRoute::Link, 0).is_none(), "the link is busy");
        let batch = follower
            .next_renewals(BatchRoute::Link, RenewalSelection::Due, 0)
            .expect("it does not wait");
        let (id, commands) = follower.forward(NodeId(1), batch, 0);
        leader.push_forwarded(NodeId(2), id.number, None, &commands, 0).expect("a valid batch");
        assert_eq!(
            tickets(
                &leader.next_renewals(LOG, RenewalSelection::Due, 0).expect("it is first").waiters
            ),
            [1001]
        );
    }

    #[test]
    fn renewals_wait_for_earlier_ones_only_briefly_and_never_beyond_a_tick() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        for _ in 0..2 {
            writes.push(WriteWaiter::Local(0), &renewal(), 0);
            let batch = writes
                .next_renewals(BatchRoute::Link, RenewalSelection::Due, 0)
                .expect("few are in flight");
            writes.forward(NodeId(1), batch, 0);
        }
        for (selection, now_ms) in
            [(RenewalSelection::All, 0), (RenewalSelection::Due, MAX_BATCH_AGE_MS)]
        {
            writes.push(WriteWaiter::Local(0), &renewal(), 0);
            assert!(writes.next_renewals(BatchRoute::Link, RenewalSelection::Due, 0).is_none());
            assert!(writes.next_renewals(BatchRoute::Link, selection, now_ms).is_some());
        }
    }

    #[test]
    fn a_batch_is_cut_between_its_waiters() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        let commands = [set("a", 100), set("b", 100), set("c", 100), set("d", 100)];
        let mut all = EntryBuilder::new(EntryKind::Commands, 0);
        commands.iter().for_each(|command| all.push(command));
        let size = commands[0].len_bytes();
        writes.push(WriteWaiter::Local(1), &commands[0], 0);
        let forwarded = Bytes::copy_from_slice(&all.body()[size..3 * size]);
        writes.push_forwarded(NodeId(2), 2, None, &forwarded, 0).expect("a valid batch");
        writes.push(WriteWaiter::Local(3), &commands[3], 0);
        let parts: Vec<_> = std::iter::from_fn(|| writes.take_first(2 * size)).collect();
        assert!(parts.iter().map(|part| tickets(&part.waiters)).eq([[1], [1002], [3]]));
        assert!(parts.iter().map(|part| part.builder.count()).eq([1, 2, 1]));
        assert!(parts.iter().flat_map(|part| part.builder.body()).eq(all.body()));
    }

    #[test]
    fn an_expired_command_does_not_expire_later_ones() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        writes.push(WriteWaiter::Local(1), &set("a", 1), 0);
        writes.push(WriteWaiter::Local(2), &set("b", 1), 4_999);
        assert_eq!(tickets(&writes.expire_queued(1)), [1]);
        assert_eq!(tickets(&writes.expire_queued(5_000)), [2]);
    }

    #[test]
    fn a_malformed_forwarded_batch_leaves_the_queue_empty() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        for commands in [&b""[..], b"garbage"] {
            let refused =
                writes.push_forwarded(NodeId(7), 1, None, &Bytes::from_static(commands), 0);
            refused.expect_err("it has no command");
            assert!(writes.is_empty());
            assert!(writes.expire_queued(10).is_empty());
        }
    }

    #[test]
    fn writes_in_flight_are_given_up_and_queued_ones_are_not() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        writes.push(WriteWaiter::Local(1), &set("a", 1), 0);
        forward(&mut writes);
        writes.push(WriteWaiter::Local(2), &set("b", 1), 0);
        assert_eq!(tickets(&writes.give_up()), [1]);
        assert_eq!(tickets(&writes.next_batch(LOG, 0).expect("it was queued").waiters), [2]);
        assert!(writes.is_empty());
    }

    #[test]
    fn expired_writes_are_separated_by_whether_they_were_forwarded() {
        let mut writes: PendingWrites<u64> = PendingWrites::new(0);
        writes.push(WriteWaiter::Local(1), &set("a", 1), 0);
        forward(&mut writes);
        writes.push(WriteWaiter::Local(2), &set("b", 1), 5);
        let not_done = writes.expire_queued(6);
        let unknown = writes.expire_in_flight(6);
        assert_eq!((tickets(&not_done), tickets(&unknown)), (vec![2], vec![1]));
        assert!(writes.is_empty());
    }
}
