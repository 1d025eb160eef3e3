//! Collects writes into batches, and tracks each batch until its outcome is known.
//!
//! ```text
//!   push ──> queue of batches ──┬─ leader:   propose ──> proposed ──> committed | lost
//!                               └─ follower: forward ──> forwarded ─> committed | lost
//! ```
//!
//! Writes that arrive while earlier batches are in flight form the next batch, for about a millisecond at most ([`Flow`]). So batches are small when the store is idle and large when it is busy. A batch with an unknown outcome is never sent again: its writes fail as [`Failure::OutcomeUnknown`](crate::replica::Failure::OutcomeUnknown). A change of the leader alone leaves no outcome unknown, because the committed entries show whether a batch was committed (`forwarding`).
//!
//! Renewals of leases have a queue of their own, which goes first. [`Flow`] decides when a batch leaves.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::replica::flow::{Flow, Route};
use crate::replica::message::Place;
use crate::store::max_copied_bytes;
use crate::types::{
    BatchId, Command, CommandError, Commands, EncodedTxn, Entry, EntryBuilder, EntryKind, Index,
    NodeId, Term, UserId, are_renewals, command_sizes, has_upgrade, inspect_commands,
};

/// The largest batch. A command that is larger has a batch of its own.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// A batch closes at this number of commands. The last group or forwarded batch in it may exceed that.
const MAX_BATCH_COMMANDS: u32 = 16 << 10;
/// A batch closes at this age. Its commands time out together, so they must have arrived at about the same time.
const MAX_BATCH_AGE_MS: u64 = 100;

/// The requester of consecutive commands in a batch.
#[derive(Debug)]
pub(crate) enum Waiter<R> {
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
        placement: Placement,
    },
    /// A follower with a full log, which has delegated one command and waits for the result.
    Delegated {
        /// The follower.
        from: NodeId,
        /// The follower's number for the command.
        id: u64,
    },
    /// This server itself, with one maintenance command: a compaction or an upgrade.
    Upkeep,
}

/// Says how a follower learns the position of its forwarded commands in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The leader must send the position in a message, and has not done so yet.
    Untold,
    /// The commands begin with their batch id, which the follower will find in the log. They are not appended yet.
    Named,
    /// The commands are appended. The follower has their position or will find it, and responds to its clients itself.
    Known,
}

impl<R> Waiter<R> {
    /// Returns the number of its commands.
    pub(super) fn count(&self) -> u32 {
        match self {
            Waiter::Local(_) | Waiter::Delegated { .. } | Waiter::Upkeep => 1,
            Waiter::Forwarded { count, .. } => *count,
        }
    }
}

/// Selects the limit on batches in flight that a batch counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Writes,
    /// A part that was split off the front of a batch of writes. It counts against no limit, because only the last part of a split batch does.
    Part,
    Renewals,
}

/// Commands that are proposed or forwarded together.
#[derive(Debug)]
pub(crate) struct Batch<R> {
    pub(super) builder: EntryBuilder,
    /// The requesters, in the order of their commands. Their command counts add up to the builder's.
    pub(super) waiters: Vec<Waiter<R>>,
    /// The time when the first command arrived.
    pub(super) since_ms: u64,
    /// The time when the batch was last forwarded.
    sent_ms: u64,
    pub(super) class: Class,
    /// An [upper bound](max_copied_bytes) on the bytes that the commands copy from existing values. If a batch is split, its last part keeps the whole amount.
    pub(super) copied_bytes: usize,
    /// The term of its [`Proposal`](crate::replica::message::Proposal), if it was forwarded as one.
    pub(super) term: Option<Term>,
}

impl<R> Batch<R> {
    fn of(waiter: Waiter<R>, command: &Command, since_ms: u64) -> Batch<R> {
        let mut builder = EntryBuilder::new(EntryKind::Commands, command.len_bytes());
        builder.push(command);
        let copied_bytes = command.txn().map_or(0, max_copied_bytes);
        let waiters = vec![waiter];
        let class = Class::Writes;
        Batch { builder, waiters, since_ms, sent_ms: since_ms, class, copied_bytes, term: None }
    }

    /// Returns a copy of its encoded commands.
    pub(crate) fn commands(&self) -> Bytes {
        Bytes::copy_from_slice(self.builder.body())
    }

    pub(crate) fn into_waiters(self) -> Vec<Waiter<R>> {
        self.waiters
    }

    /// Returns each waiter with its last command. A client of this server has only one.
    pub(crate) fn into_commands(
        self,
    ) -> impl Iterator<Item = (Waiter<R>, Result<Command, CommandError>)> {
        let mut commands = Commands::decode(self.commands());
        self.waiters.into_iter().map(move |waiter| {
            let command = commands.nth(waiter.count() as usize - 1).expect("each has a command");
            (waiter, command)
        })
    }

    /// Converts the batch into one that is at `place` in the log.
    pub(super) fn at(self, place: Place) -> Proposed<R> {
        let Batch { builder, waiters, since_ms, sent_ms, class, copied_bytes, .. } = self;
        Proposed {
            place,
            len_bytes: builder.len_bytes(),
            waiters,
            since_ms,
            sent_ms,
            class,
            copied_bytes,
        }
    }

    /// Splits off the commands of as many leading waiters as fit into `max_bytes`, but at least one waiter. Returns `None` if that would be the whole batch.
    fn cut(&mut self, max_bytes: usize) -> Option<Batch<R>> {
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
        Some(Batch { builder, waiters, class: Class::Part, copied_bytes: 0, ..*self })
    }
}

/// A batch whose position in the log is known. Either this server has proposed it, or the leader has.
#[derive(Debug)]
pub(super) struct Proposed<R> {
    pub(super) place: Place,
    pub(super) len_bytes: usize,
    pub(super) waiters: Vec<Waiter<R>>,
    pub(super) since_ms: u64,
    pub(super) sent_ms: u64,
    pub(super) class: Class,
    pub(super) copied_bytes: usize,
}

/// All writes that this server has accepted and not yet responded to.
#[derive(Debug)]
pub(super) struct Writes<R> {
    /// The batches that are neither proposed nor forwarded yet. New writes join the last one, unless it is closed.
    pub(super) queue: VecDeque<Batch<R>>,
    /// Like `queue`, for the commands that renew leases.
    renewals: VecDeque<Batch<R>>,
    /// The uncommitted batches whose position in the log is known, in ascending order of position.
    proposed: Vec<Proposed<R>>,
    /// The forwarded batches whose position in the log is not known yet, by receiving leader and batch number.
    pub(super) forwarded: BTreeMap<(NodeId, u64), Batch<R>>,
    /// The id of the next forwarded batch.
    next: BatchId,
    pub(super) flow: Flow,
    /// The size of the last batch that left the queue.
    last_bytes: usize,
    /// The send time of a forwarded batch that was abandoned before the leader received it. It is cleared when the leader receives any batch.
    given_up_ms: Option<u64>,
}

impl<R> Writes<R> {
    /// Returns an empty queue. `origin` must be random in each process: the leader may still answer
    /// or commit a batch of an earlier process, which must match no batch of this one.
    pub(super) fn new(origin: u64) -> Writes<R> {
        Writes {
            queue: VecDeque::new(),
            proposed: Vec::new(),
            forwarded: BTreeMap::new(),
            next: BatchId { origin, number: origin >> 1 },
            renewals: VecDeque::new(),
            flow: Flow::new(),
            last_bytes: 0,
            given_up_ms: None,
        }
    }

    /// Returns the size of the queued lease renewals if `of_renewals` is set, and otherwise of the other queued writes.
    pub(super) fn queued_bytes(&self, of_renewals: bool) -> usize {
        queued_bytes(if of_renewals { &self.renewals } else { &self.queue })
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

    /// Returns an upper bound on the bytes that all pending writes copy from existing values.
    pub(super) fn copied_bytes(&self) -> usize {
        let batches = self.queue.iter().chain(self.forwarded.values());
        let proposed = self.proposed.iter().map(|proposed| proposed.copied_bytes);
        batches.map(|batch| batch.copied_bytes).chain(proposed).sum()
    }

    /// Queues a maintenance command of this server ahead of all other writes.
    pub(super) fn push_first(&mut self, command: &Command, now_ms: u64) {
        let since_ms = self.queue.front().map_or(now_ms, |first| first.since_ms);
        self.queue.push_front(Batch::of(Waiter::Upkeep, command, since_ms));
    }

    /// Adds a single command to the open batch of its queue.
    pub(super) fn push(&mut self, waiter: Waiter<R>, command: &Command, now_ms: u64) {
        let batch = self.open_batch(command.is_renewal(), command.len_bytes(), now_ms);
        batch.builder.push(command);
        batch.copied_bytes += command.txn().map_or(0, max_copied_bytes);
        batch.waiters.push(waiter);
    }

    /// Adds the encoded transaction of a client.
    pub(super) fn push_txn(&mut self, waiter: Waiter<R>, txn: EncodedTxn<'_>, now_ms: u64) {
        let batch = self.open_batch(false, txn.len_bytes(), now_ms);
        batch.builder.push_txn(txn);
        batch.copied_bytes += max_copied_bytes(txn.request);
        batch.waiters.push(waiter);
    }

    /// Adds already encoded commands, one for each reply handle. They are executed on behalf of `user`.
    pub(super) fn push_group(
        &mut self,
        replies: Vec<R>,
        user: Option<UserId>,
        commands: &[u8],
        now_ms: u64,
    ) {
        let user_bytes = user.map_or(0, |user| replies.len() * size_of_val(&user));
        let batch = self.open_batch(false, commands.len() + user_bytes, now_ms);
        match user {
            Some(user) => batch.builder.push_encoded_by(user, commands),
            None => batch.builder.push_encoded(commands, replies.len() as u32),
        }
        batch.waiters.extend(replies.into_iter().map(Waiter::Local));
    }

    /// Adds a batch that a follower has forwarded. If it has an `origin`, a command with its batch id precedes it.
    pub(super) fn push_forwarded(
        &mut self,
        from: NodeId,
        id: u64,
        origin: Option<u64>,
        commands: &Bytes,
        now_ms: u64,
    ) -> Result<(), CommandError> {
        // Validate first. Otherwise a malformed batch would open a new batch here, which would stay empty.
        let mut copied_bytes = 0;
        let mut count = inspect_commands(commands, |txn| copied_bytes += max_copied_bytes(txn))?;
        if count == 0 && origin.is_none() {
            return Err(CommandError::Short);
        } else if has_upgrade(commands) {
            return Err(CommandError::Upgrade);
        }

        let is_renewal = origin.is_none() && are_renewals(commands);
        let batch = self.open_batch(is_renewal, commands.len(), now_ms);
        if let Some(origin) = origin {
            batch.builder.push(&Command::Batch(BatchId { origin, number: id }));
        }
        batch.builder.push_encoded(commands, count);
        batch.copied_bytes += copied_bytes;

        if origin.is_some() {
            // The batch id is a command too.
            count += 1;
        }
        let placement = origin.map_or(Placement::Untold, |_| Placement::Named);
        batch.waiters.push(Waiter::Forwarded { from, id, count, placement });
        Ok(())
    }

    /// Puts a batch that the leader has rejected back into its queue, which is ordered by age.
    pub(super) fn push_refused(&mut self, batch: Batch<R>) {
        let queue =
            if batch.class == Class::Renewals { &mut self.renewals } else { &mut self.queue };
        let place = queue.partition_point(|queued| queued.since_ms <= batch.since_ms);
        queue.insert(place, batch);
    }

    /// Takes all batches that were neither proposed nor forwarded.
    pub(super) fn take_queued(&mut self) -> Vec<Batch<R>> {
        self.renewals.drain(..).chain(self.queue.drain(..)).collect()
    }

    /// Takes the next batch of renewals, unless it must wait. With `takes_all`, the open batch does not wait for more renewals to join it.
    pub(super) fn next_renewals(
        &mut self,
        route: Route,
        takes_all: bool,
        now_ms: u64,
    ) -> Option<Batch<R>> {
        let is_old = now_ms >= self.renewals.front()?.since_ms + MAX_BATCH_AGE_MS;
        let is_closed = takes_all || is_old || self.renewals.len() > 1;
        let in_flight = self.in_flight(Class::Renewals);

        let is_due = self.flow.admits_renewals(route, in_flight, is_closed, now_ms);
        self.renewals.pop_front_if(|_| is_due)
    }

    /// Takes the next batch of writes other than renewals, or its first part, unless it must wait.
    pub(super) fn next_batch(&mut self, route: Route, now_ms: u64) -> Option<Batch<R>> {
        let is_closed = self.queue.len().checked_sub(1)? > 0;
        let in_flight = self.in_flight(Class::Writes);

        // Failed batches are never acknowledged. So clear a window once nothing is in flight, or they would occupy it forever.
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
    fn take_first(&mut self, max_bytes: usize) -> Option<Batch<R>> {
        let batch = self.queue.front_mut()?.cut(max_bytes).or_else(|| self.queue.pop_front())?;
        self.last_bytes = batch.builder.len_bytes();
        Some(batch)
    }

    /// Marks the flow as overdue if any batch in flight was sent before `cutoff_ms`.
    pub(super) fn notice_overdue(&mut self, cutoff_ms: u64) {
        let forwarded = self.forwarded.values().map(|batch| batch.sent_ms);
        let proposed = self.proposed.iter().map(|proposed| proposed.sent_ms);
        self.flow.set_overdue(forwarded.chain(proposed).any(|sent_ms| sent_ms < cutoff_ms));
    }

    /// Returns the number of batches of a class that are proposed or forwarded.
    fn in_flight(&self, class: Class) -> usize {
        let forwarded = self.forwarded.values().map(|batch| batch.class);
        let proposed = self.proposed.iter().map(|proposed| proposed.class);
        forwarded.chain(proposed).filter(|other| *other == class).count()
    }

    /// Records an entry that this server has proposed.
    pub(super) fn appended(&mut self, proposed: Proposed<R>, now_ms: u64) {
        let Proposed { place, len_bytes, waiters, .. } = &proposed;
        self.flow.uncommitted.sent(place.index.0, *len_bytes, waiters.len() > 1, now_ms);
        self.proposed(proposed);
    }

    /// Records that a leader has received a forwarded batch.
    pub(super) fn received(&mut self, from: NodeId, id: u64, now_ms: u64) {
        self.given_up_ms = None;
        if self.forwarded.contains_key(&(from, id)) {
            self.flow.unreceived.arrived(id, now_ms);
        }
    }

    /// Returns the send time of the oldest forwarded batch that the leader has not received.
    fn unreceived_since_ms(&self) -> Option<u64> {
        self.flow.unreceived.oldest_ms().filter(|_| !self.forwarded.is_empty())
    }

    /// Like [`unreceived_since_ms`](Writes::unreceived_since_ms), but also counts abandoned batches, and then forgets those.
    pub(super) fn take_undelivered_ms(&mut self) -> Option<u64> {
        self.given_up_ms.take().or(self.unreceived_since_ms())
    }

    /// Forgets the batches that were abandoned under an earlier leader.
    pub(super) fn term_changed(&mut self) {
        self.given_up_ms = None;
    }

    /// Records a batch whose position in the log is known.
    pub(super) fn proposed(&mut self, proposed: Proposed<R>) {
        let position = self.proposed.partition_point(|other| other.place <= proposed.place);
        self.proposed.insert(position, proposed);
    }

    /// Removes and returns the forwarded batch that a response from `from` refers to.
    pub(super) fn answered(&mut self, from: NodeId, id: u64) -> Option<Batch<R>> {
        self.forwarded.remove(&(from, id))
    }

    /// Records a batch that is being forwarded to the leader. Returns its id and its encoded commands.
    pub(super) fn forward(&mut self, to: NodeId, batch: Batch<R>, now_ms: u64) -> (BatchId, Bytes) {
        let len_bytes = batch.builder.len_bytes();
        let is_divisible = batch.waiters.len() > 1;
        self.flow.unreceived.sent(self.next.number, len_bytes, is_divisible, now_ms);
        self.number(to, Batch { sent_ms: now_ms, ..batch })
    }

    /// Records a command that is being delegated to the leader. Returns its number and its encoding.
    pub(super) fn delegate(
        &mut self,
        to: NodeId,
        reply: R,
        command: &Command,
        now_ms: u64,
    ) -> (u64, Bytes) {
        let (id, command) = self.number(to, Batch::of(Waiter::Local(reply), command, now_ms));
        (id.number, command)
    }

    /// Allocates the id for the next forwarded batch.
    pub(super) fn take_name(&mut self) -> BatchId {
        let next = BatchId { number: self.next.number + 1, ..self.next };
        std::mem::replace(&mut self.next, next)
    }

    fn number(&mut self, to: NodeId, batch: Batch<R>) -> (BatchId, Bytes) {
        let id = self.take_name();
        let commands = batch.commands();
        self.forwarded.insert((to, id.number), batch);
        (id, commands)
    }

    /// Looks for the ids of this process's forwarded batches in a committed entry, and records their positions.
    ///
    /// Returns the waiters of the batches that can now never be committed: those of an earlier term, and those that a later batch has overtaken.
    pub(super) fn find_proposals(&mut self, entry: &Entry) -> Vec<Waiter<R>> {
        let index = entry.index();
        let term = entry.term();
        let origin = self.next.origin;
        let mut passed = 0;
        if self.forwarded.is_empty() {
            return Vec::new();
        }

        for (id, position) in entry.commands().batches().filter(|(id, _)| id.origin == origin) {
            passed = id.number;
            let is_named = |(_, number): &(NodeId, u64), batch: &mut Batch<R>| {
                *number == id.number && batch.term.is_some()
            };
            let named = self.forwarded.extract_if(.., is_named).next();
            if let Some((_, batch)) = named {
                self.proposed(batch.at(Place { index, position, term }));
            }
        }

        let is_lost = |(_, number): &(NodeId, u64), batch: &mut Batch<R>| {
            batch.term.is_some_and(|own| own < term || *number < passed)
        };
        self.forwarded.extract_if(.., is_lost).flat_map(|(_, batch)| batch.waiters).collect()
    }

    /// Takes the waiters of the proposed batches that can never be committed, now that the entry at `index` is committed with `term`.
    pub(super) fn superseded(&mut self, index: Index, term: Term) -> Vec<Waiter<R>> {
        let is_superseded = |Proposed { place, .. }: &mut Proposed<R>| {
            place.term < term || place.index == index && place.term != term
        };
        self.proposed.extract_if(.., is_superseded).flat_map(|proposed| proposed.waiters).collect()
    }

    /// Takes the waiters of the committed entry at `index`, each with the position of its first command in the entry.
    pub(super) fn committed(
        &mut self,
        index: Index,
        term: Term,
    ) -> impl Iterator<Item = (u32, Waiter<R>)> + use<R> {
        let is_later = |proposed: &Proposed<R>| proposed.place.index > index;
        let after = self.proposed.iter().position(is_later).unwrap_or(self.proposed.len());
        let batches: Vec<Proposed<R>> = self.proposed.drain(..after).collect();
        batches.into_iter().flat_map(move |Proposed { place, waiters, .. }| {
            assert!(place.index == index, "an entry was committed twice or out of order");
            assert!(place.term == term, "superseded batches are taken first");
            let mut next = place.position;
            waiters.into_iter().map(move |waiter| {
                let at = next;
                next += waiter.count();
                (at, waiter)
            })
        })
    }

    /// Takes the waiters of all writes in flight. Their outcome stays unknown.
    pub(super) fn give_up(&mut self) -> Vec<Waiter<R>> {
        self.given_up_ms = self.given_up_ms.or(self.unreceived_since_ms());
        let proposed = self.proposed.drain(..).flat_map(|proposed| proposed.waiters);
        let forwarded = std::mem::take(&mut self.forwarded).into_values();
        proposed.chain(forwarded.flat_map(|batch| batch.waiters)).collect()
    }

    /// Takes the waiters of the forwarded batches that need a response from their receiver, if `is_lost` returns true for them. Batches with an id in the log need no response, and stay.
    pub(super) fn give_up_forwarded(
        &mut self,
        is_lost: impl Fn(NodeId, &Batch<R>) -> bool,
    ) -> Vec<Waiter<R>> {
        let is_lost = |(to, _): &(NodeId, u64), batch: &mut Batch<R>| {
            batch.term.is_none() && is_lost(*to, batch)
        };
        let lost = self.forwarded.extract_if(.., is_lost);
        lost.flat_map(|(_, batch)| batch.waiters).collect()
    }

    /// Takes the waiters of the batches that have been queued since before `cutoff_ms`, and were neither proposed nor forwarded.
    pub(super) fn expire_queued(&mut self, cutoff_ms: u64) -> Vec<Waiter<R>> {
        let mut not_done = Vec::new();
        for queue in [&mut self.renewals, &mut self.queue] {
            while let Some(batch) = queue.pop_front_if(|batch| batch.since_ms < cutoff_ms) {
                not_done.extend(batch.waiters);
            }
        }
        not_done
    }

    /// Takes the waiters of the batches in flight whose first command arrived before `cutoff_ms`.
    pub(super) fn expire_in_flight(&mut self, cutoff_ms: u64) -> Vec<Waiter<R>> {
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

    /// Returns the last batch of a queue, or a new one if that is closed or has no space for `len_bytes` more.
    fn open_batch(&mut self, is_renewal: bool, len_bytes: usize, now_ms: u64) -> &mut Batch<R> {
        // Preallocate a quarter more than the last batch had. Under load, batches have similar sizes, and growing the buffer copies its commands again. Without the margin, every other batch would have to grow.
        let is_busy = !is_renewal && self.proposed.len() + self.forwarded.len() > 0;
        let expected_bytes =
            if is_busy { (self.last_bytes / 4 * 5).min(MAX_BATCH_BYTES) } else { 0 };

        let (queue, class) = match is_renewal {
            true => (&mut self.renewals, Class::Renewals),
            false => (&mut self.queue, Class::Writes),
        };

        let is_open = |batch: &Batch<R>| {
            batch.builder.len_bytes() + len_bytes <= MAX_BATCH_BYTES
                && batch.builder.count() < MAX_BATCH_COMMANDS
                && now_ms.saturating_sub(batch.since_ms) < MAX_BATCH_AGE_MS
        };
        if !queue.back().is_some_and(is_open) {
            let builder = EntryBuilder::new(EntryKind::Commands, expected_bytes.max(128));
            queue.push_back(Batch {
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

fn queued_bytes<R>(queue: &VecDeque<Batch<R>>) -> usize {
    queue.iter().map(|batch| batch.builder.len_bytes()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaseCommand, UserId};

    const LOG: Route = Route::Log;

    fn set(key: &str, value_bytes: usize) -> Command {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        Command::Set { key: Bytes::copy_from_slice(key.as_bytes()), value }
    }

    fn tickets(waiters: &[Waiter<u64>]) -> Vec<u64> {
        let ticket = |waiter: &Waiter<u64>| match waiter {
            Waiter::Local(ticket) => *ticket,
            Waiter::Forwarded { id, .. } | Waiter::Delegated { id, .. } => 1000 + id,
            Waiter::Upkeep => 0,
        };
        waiters.iter().map(ticket).collect()
    }

    fn propose(writes: &mut Writes<u64>, index: u64, position: u32, waiters: Vec<Waiter<u64>>) {
        let place = Place { index: Index(index), position, term: Term(1) };
        writes.proposed(Proposed {
            place,
            waiters,
            since_ms: 0,
            sent_ms: 0,
            len_bytes: 0,
            class: Class::Writes,
            copied_bytes: 0,
        });
    }

    fn forward(writes: &mut Writes<u64>) -> (u64, Bytes) {
        let batch = writes.next_batch(Route::Link, 0).expect("a batch");
        let (id, commands) = writes.forward(NodeId(1), batch, 0);
        (id.number, commands)
    }

    fn renewal() -> Command {
        Command::Lease(LeaseCommand::Renew(vec![7])).by(UserId(3))
    }

    /// Commits the entry at `index`, and returns the command position and the ticket of each of its waiters.
    fn committed(writes: &mut Writes<u64>, index: u64) -> Vec<(u32, u64)> {
        let committed = writes.committed(Index(index), Term(1));
        committed.map(|(at, waiter)| (at, tickets(&[waiter])[0])).collect()
    }

    #[test]
    fn an_entry_may_have_several_batches_of_a_follower_and_commands_of_others() {
        let mut writes: Writes<u64> = Writes::new(0);
        propose(&mut writes, 7, 2, vec![Waiter::Local(1), Waiter::Local(2)]);
        propose(&mut writes, 7, 9, vec![Waiter::Local(3)]);
        propose(&mut writes, 8, 0, vec![Waiter::Local(4)]);

        assert_eq!(committed(&mut writes, 6), []);
        assert_eq!(committed(&mut writes, 7), [(2, 1), (3, 2), (9, 3)]);
        assert_eq!(committed(&mut writes, 8), [(0, 4)]);
    }

    #[test]
    fn an_entry_of_a_later_term_supersedes_the_batches_from_its_index_on() {
        let mut writes: Writes<u64> = Writes::new(0);
        for index in 7..10 {
            propose(&mut writes, index, 0, vec![Waiter::Local(index)]);
        }
        assert!(writes.superseded(Index(7), Term(1)).is_empty());
        assert_eq!(committed(&mut writes, 7), [(0, 7)]);
        assert_eq!(tickets(&writes.superseded(Index(8), Term(2))), [8, 9]);
    }

    #[test]
    fn the_log_shows_the_outcome_of_each_proposal() {
        let (mut follower, mut leader): (Writes<u64>, Writes<u64>) =
            (Writes::new(9), Writes::new(0));
        for ticket in 1..=3 {
            let batch = Batch::of(Waiter::Local(ticket), &set("a", 1), 0);
            let (id, commands) =
                follower.forward(NodeId(1), Batch { term: Some(Term(1)), ..batch }, 0);
            // Only the second proposal reaches the log. For each one, the log also has a batch with the same number from an earlier process, which must not match.
            for origin in [Some(8), (ticket == 2).then_some(id.origin)].into_iter().flatten() {
                let pushed =
                    leader.push_forwarded(NodeId(2), id.number, Some(origin), &commands, 0);
                pushed.expect("a valid batch");
            }
        }
        let entry = leader.next_batch(LOG, 0).expect("one batch").builder.seal(Index(7), Term(1));
        assert_eq!(tickets(&follower.find_proposals(&entry)), [1]);
        assert_eq!(committed(&mut follower, 7), [(5, 2)]);
        assert!(follower.find_proposals(&Entry::noop(Index(8), Term(1))).is_empty());
        assert_eq!(tickets(&follower.find_proposals(&Entry::noop(Index(9), Term(2)))), [3]);
    }

    #[test]
    fn queued_commands_form_one_batch_in_the_order_of_arrival() {
        let mut writes: Writes<u64> = Writes::new(0);
        for ticket in 1..=3 {
            writes.push(Waiter::Local(ticket), &set("a", 1), 10);
        }
        let batch = writes.next_batch(LOG, 0).expect("three commands wait");
        assert_eq!(batch.builder.count(), 3);
        assert_eq!(tickets(&batch.waiters), [1, 2, 3]);
        assert!(writes.next_batch(LOG, 0).is_none(), "nothing is left");
    }

    #[test]
    fn a_batch_closes_when_it_is_large_enough() {
        let mut writes: Writes<u64> = Writes::new(0);
        writes.push(Waiter::Local(1), &set("a", MAX_BATCH_BYTES), 0);
        writes.push(Waiter::Local(2), &set("b", 1), 0);
        assert_eq!(tickets(&writes.next_batch(LOG, 0).expect("first").waiters), [1]);
        assert_eq!(tickets(&writes.next_batch(LOG, 0).expect("second").waiters), [2]);
    }

    #[test]
    fn forwarded_batches_never_add_up_to_a_larger_one() {
        let (mut follower, mut leader): (Writes<u64>, Writes<u64>) =
            (Writes::new(0), Writes::new(0));
        follower.push(Waiter::Local(1), &set("a", MAX_BATCH_BYTES / 2), 0);
        let (id, commands) = forward(&mut follower);
        for from in 1..=3 {
            leader.push_forwarded(NodeId(from), id, None, &commands, 0).expect("a valid batch");
        }
        let batches = std::iter::from_fn(|| leader.next_batch(LOG, 0));
        assert!(batches.map(|batch| batch.builder.count()).eq([1, 1, 1]));
    }

    #[test]
    fn refused_batches_keep_their_order() {
        let mut writes: Writes<u64> = Writes::new(0);
        for ticket in 1..=3 {
            writes.push(Waiter::Local(ticket), &set("a", MAX_BATCH_BYTES), ticket);
        }
        for id in 0..2 {
            assert_eq!(forward(&mut writes).0, id);
            writes.received(NodeId(1), id, 0);
        }
        for (_, batch) in std::mem::take(&mut writes.forwarded) {
            writes.push_refused(batch);
        }
        let batches = std::iter::from_fn(|| writes.next_batch(LOG, 0));
        assert!(batches.flat_map(|batch| tickets(&batch.waiters)).eq([1, 2, 3]));
    }

    #[test]
    fn a_full_batch_does_not_wait_for_those_in_flight_but_one_that_may_grow_does() {
        let mut writes: Writes<u64> = Writes::new(0);
        for index in 1..=3 {
            propose(&mut writes, index, 0, vec![Waiter::Local(index)]);
        }
        writes.push(Waiter::Local(98), &set("a", MAX_BATCH_BYTES), 0);
        writes.push(Waiter::Local(99), &set("a", 1), 0);
        assert!(writes.next_batch(LOG, 0).is_some(), "the first batch is full");
        for index in 1..=2 {
            assert!(writes.next_batch(LOG, 0).is_none(), "the second one may grow");
            committed(&mut writes, index);
        }
        assert!(writes.next_batch(LOG, 0).is_some());
    }

    #[test]
    fn further_batches_follow_by_time_unless_one_is_overdue() {
        let mut writes: Writes<u64> = Writes::new(0);
        for index in 1..=2 {
            propose(&mut writes, index, 0, vec![Waiter::Local(index)]);
        }
        writes.push(Waiter::Local(98), &set("a", 1), 0);
        assert!(writes.next_batch(LOG, 0).is_none());
        assert_eq!(writes.flow.deadline_ms(0), 2);
        assert!(writes.next_batch(LOG, 2).is_some());

        writes.push(Waiter::Local(99), &set("a", 1), 1_000);
        writes.notice_overdue(1);
        assert!(writes.next_batch(LOG, 1_000).is_none());
    }

    #[test]
    fn renewals_pass_a_full_queue_and_a_full_window_on_the_follower_and_the_leader() {
        let (mut follower, mut leader): (Writes<u64>, Writes<u64>) =
            (Writes::new(0), Writes::new(0));
        for writes in [&mut follower, &mut leader] {
            (0..64).for_each(|_| writes.push(Waiter::Local(0), &set("a", 1 << 20), 0));
            assert_eq!(writes.queued_bytes(true), 0);
        }
        forward(&mut follower);
        follower.push(Waiter::Local(1), &renewal(), 0);
        assert!(follower.next_batch(Route::Link, 0).is_none(), "the link is busy");
        let batch = follower.next_renewals(Route::Link, false, 0).expect("it does not wait");
        let (id, commands) = follower.forward(NodeId(1), batch, 0);
        leader.push_forwarded(NodeId(2), id.number, None, &commands, 0).expect("a valid batch");
        assert_eq!(
            tickets(&leader.next_renewals(LOG, false, 0).expect("it is first").waiters),
            [1001]
        );
    }

    #[test]
    fn renewals_wait_for_earlier_ones_only_briefly_and_never_beyond_a_tick() {
        let mut writes: Writes<u64> = Writes::new(0);
        for _ in 0..2 {
            writes.push(Waiter::Local(0), &renewal(), 0);
            let batch = writes.next_renewals(Route::Link, false, 0).expect("few are in flight");
            writes.forward(NodeId(1), batch, 0);
        }
        for (takes_all, now_ms) in [(true, 0), (false, MAX_BATCH_AGE_MS)] {
            writes.push(Waiter::Local(0), &renewal(), 0);
            assert!(writes.next_renewals(Route::Link, false, 0).is_none());
            assert!(writes.next_renewals(Route::Link, takes_all, now_ms).is_some());
        }
    }

    #[test]
    fn a_batch_is_cut_between_its_waiters() {
        let mut writes: Writes<u64> = Writes::new(0);
        let commands = [set("a", 100), set("b", 100), set("c", 100), set("d", 100)];
        let mut all = EntryBuilder::new(EntryKind::Commands, 0);
        commands.iter().for_each(|command| all.push(command));
        let size = commands[0].len_bytes();
        writes.push(Waiter::Local(1), &commands[0], 0);
        let forwarded = Bytes::copy_from_slice(&all.body()[size..3 * size]);
        writes.push_forwarded(NodeId(2), 2, None, &forwarded, 0).expect("a valid batch");
        writes.push(Waiter::Local(3), &commands[3], 0);
        let parts: Vec<_> = std::iter::from_fn(|| writes.take_first(2 * size)).collect();
        assert!(parts.iter().map(|part| tickets(&part.waiters)).eq([[1], [1002], [3]]));
        assert!(parts.iter().map(|part| part.builder.count()).eq([1, 2, 1]));
        assert!(parts.iter().flat_map(|part| part.builder.body()).eq(all.body()));
    }

    #[test]
    fn an_expired_command_does_not_expire_later_ones() {
        let mut writes: Writes<u64> = Writes::new(0);
        writes.push(Waiter::Local(1), &set("a", 1), 0);
        writes.push(Waiter::Local(2), &set("b", 1), 4_999);
        assert_eq!(tickets(&writes.expire_queued(1)), [1]);
        assert_eq!(tickets(&writes.expire_queued(5_000)), [2]);
    }

    #[test]
    fn a_malformed_forwarded_batch_leaves_the_queue_empty() {
        let mut writes: Writes<u64> = Writes::new(0);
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
        let mut writes: Writes<u64> = Writes::new(0);
        writes.push(Waiter::Local(1), &set("a", 1), 0);
        forward(&mut writes);
        writes.push(Waiter::Local(2), &set("b", 1), 0);
        assert_eq!(tickets(&writes.give_up()), [1]);
        assert_eq!(tickets(&writes.next_batch(LOG, 0).expect("it was queued").waiters), [2]);
        assert!(writes.is_empty());
    }

    #[test]
    fn expired_writes_are_separated_by_whether_they_were_forwarded() {
        let mut writes: Writes<u64> = Writes::new(0);
        writes.push(Waiter::Local(1), &set("a", 1), 0);
        forward(&mut writes);
        writes.push(Waiter::Local(2), &set("b", 1), 5);
        let not_done = writes.expire_queued(6);
        let unknown = writes.expire_in_flight(6);
        assert_eq!((tickets(&not_done), tickets(&unknown)), (vec![2], vec![1]));
        assert!(writes.is_empty());
    }
}
