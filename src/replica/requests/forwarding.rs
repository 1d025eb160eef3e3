//! Passes the writes of a follower's clients to the leader, so that their outcome is known.
//!
//! ```text
//!   follower ── Propose(term, name, commands) ──> leader: logs the name, then the commands
//!
//!   the follower then finds in the committed log    so the batch
//!     the name                                        is applied here
//!     a later name of its own, or a later term        can never be committed, and is sent again
//! ```
//!
//! That holds because the leader proposes a batch only in its term, and the batches of one origin in
//! rising order. No answer is needed, so neither a broken link nor the leader's death leaves an outcome
//! unknown; only a snapshot in place of those entries does. If a batch may be lost, the follower sends an
//! empty one after it.
//!
//! Renewals of leases overtake other batches, and may be applied twice. They go as `Forward`: the leader
//! answers with their place, and a lost answer leaves the outcome unknown.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Requests;
use super::writes::{Batch, Class, Placement, Waiter};
use crate::replica::context::{Context, Leadership};
use crate::replica::failure::Failure;
use crate::replica::flow::Route;
use crate::replica::message::{PeerMessage, Place, Proposal, Receipt};
use crate::replica::output::Output;
use crate::types::{BatchId, Index, NodeId};

/// The most origins that a leader remembers: many processes of each member.
const MAX_ORIGINS: usize = 256;
/// The pause between two empty batches doubles at most this often.
const MAX_DOUBLINGS: u32 = 5;

/// The state of forwarding under one leader.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    /// The time at which proposals without an outcome may be lost.
    overdue_at_ms: u64,
    /// The number of empty batches that the leader has queued since the last other one. Each doubles the
    /// pause, so that they do not fill the queue of a slow disk.
    doublings: u32,
    /// As the leader: the last proposal of each origin, the most recent first.
    last_received: VecDeque<BatchId>,
}

impl Forwarding {
    /// Records a proposal. Returns false if it is repeated, or a later one has passed it.
    fn is_next(&mut self, id: BatchId) -> bool {
        let known = self.last_received.iter().position(|last| last.origin == id.origin);
        if known.is_some_and(|at| self.last_received[at].number >= id.number) {
            return false;
        }
        self.last_received.remove(known.unwrap_or(MAX_ORIGINS - 1));
        self.last_received.push_front(id);
        true
    }
}

/// The follower's side.
impl<R> Requests<R> {
    /// Forwards the queued writes, if the leader can be reached.
    pub(super) fn forward_writes(&mut self, cx: &mut Context<'_, R>, now_ms: u64) {
        let Some(leader) = cx.leadership.connected_leader(cx.peers) else {
            return;
        };
        if cx.raft.awaits_snapshot() {
            // It would leave the outcome of all writes in flight unknown.
            return;
        }
        let term = cx.leadership.term;
        while !self.awaits_upgrade
            && let Some(mut batch) = self.next_to_forward(now_ms)
        {
            let is_named = batch.class != Class::Renewals;
            batch.term = is_named.then_some(term);
            let (id, commands) = self.writes.forward(leader, batch, now_ms);
            match is_named {
                true => self.send_proposal(leader, id, commands, cx, now_ms),
                false => cx.output.send(leader, PeerMessage::Forward { id: id.number, commands }),
            }
        }
        if now_ms >= self.forwarding.overdue_at_ms
            && self.writes.forwarded.values().any(|batch| batch.term == Some(term))
        {
            let id = self.writes.take_name();
            self.send_proposal(leader, id, Bytes::new(), cx, now_ms);
        }
    }

    fn next_to_forward(&mut self, now_ms: u64) -> Option<Batch<R>> {
        let renewals = self.writes.next_renewals(Route::Link, false, now_ms);
        renewals.or_else(|| self.writes.next_batch(Route::Link, now_ms))
    }

    fn send_proposal(
        &mut self,
        leader: NodeId,
        id: BatchId,
        commands: Bytes,
        cx: &mut Context<'_, R>,
        now_ms: u64,
    ) {
        if !commands.is_empty() {
            self.forwarding.doublings = 0;
        }
        let pause_ms = (2 * cx.raft.timing().settle_ms()) << self.forwarding.doublings;
        self.forwarding.overdue_at_ms = now_ms + pause_ms;
        let term = cx.leadership.term.0;
        let BatchId { origin, number } = id;
        cx.output.send(leader, PeerMessage::Propose(Proposal { term, origin, number, commands }));
    }

    /// Gives up the batches that wait for an answer of `peer`, and checks on the proposals.
    pub(super) fn forwards_lost(
        &mut self,
        peer: NodeId,
        leadership: &Leadership,
        output: &mut Output<R>,
    ) {
        if leadership.leader == Some(peer) {
            self.forwarding.overdue_at_ms = 0;
        }
        let lost = self.writes.give_up_forwarded(|to, _| to == peer);
        self.fail(lost, Failure::OutcomeUnknown, output);
    }

    /// Handles the leader's receipt for a proposal.
    pub(crate) fn proposal_queued(&mut self, from: NodeId, receipt: Receipt, now_ms: u64) {
        let Receipt { number: id, share_bytes } = receipt;
        self.writes.flow.granted(share_bytes);

        self.writes.received(from, id, now_ms);
        if self.writes.forwarded.contains_key(&(from, id)) {
            self.writes.flow.accepted(false);
        } else {
            self.forwarding.doublings = MAX_DOUBLINGS.min(self.forwarding.doublings + 1);
        }
    }

    /// Handles the place of a forwarded batch in the log. The entries up to `delivered` have found their waiters.
    pub(crate) fn forward_placed(
        &mut self,
        (from, id): (NodeId, u64),
        place: Place,
        delivered: Index,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        let Some(batch) = self.take_answered(from, id, now_ms) else { return };
        if place.index <= delivered {
            return self.fail(batch.waiters, Failure::OutcomeUnknown, output);
        }
        self.writes.proposed(batch.at(place));
    }

    fn take_answered(&mut self, from: NodeId, id: u64, now_ms: u64) -> Option<Batch<R>> {
        self.writes.received(from, id, now_ms);
        let batch = self.writes.answered(from, id)?;
        self.writes.flow.accepted(batch.class == Class::Renewals);
        Some(batch)
    }

    /// Handles the refusal of a forwarded batch. Returns the batch if the leader has no disk space or no
    /// memory for it, or holds values back.
    pub(crate) fn forward_refused(
        &mut self,
        from: NodeId,
        id: u64,
        failure: Failure,
        cx: &mut Context<'_, R>,
        now_ms: u64,
    ) -> Option<Batch<R>> {
        let batch = self.take_answered(from, id, now_ms)?;
        match failure {
            Failure::DiskFull | Failure::MemoryFull => return Some(batch),
            Failure::Overloaded if cx.peers.holds_values(from) => return Some(batch),
            Failure::OutcomeUnknown => self.fail(batch.waiters, failure, cx.output),
            _ => {
                if cx.leadership.leader == Some(from) {
                    self.writes.flow.refused(batch.class == Class::Renewals, now_ms);
                }
                // It was not proposed, so it may be sent again.
                self.writes.push_refused(batch);
            }
        }
        None
    }
}

/// The leader's side.
impl<R> Requests<R> {
    /// Returns whether this server may log a proposal. A follower of another term learns the outcome from the log.
    pub(crate) fn takes_proposal(&mut self, proposal: &Proposal, leadership: &Leadership) -> bool {
        let Proposal { term, origin, number, .. } = *proposal;
        leadership.is_local()
            && leadership.term.0 == term
            && self.forwarding.is_next(BatchId { origin, number })
    }

    /// Queues an admitted batch of writes that a follower forwarded.
    pub(crate) fn write_forwarded(
        &mut self,
        (from, id): (NodeId, u64),
        origin: Option<u64>,
        commands: &Bytes,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        let queued_bytes = self.writes.queued_bytes(false);
        let share_bytes = Some(self.writes.flow.uncommitted.share_bytes(queued_bytes) as u32);
        if let Err(error) = self.writes.push_forwarded(from, id, origin, commands, now_ms) {
            output.refuse_message(from, &error, now_ms);
        } else if origin.is_some() {
            // The follower must not take the wait in this queue for a slow link.
            output.send(from, PeerMessage::Received(Receipt { number: id, share_bytes }));
        }
    }
}

/// Tells followers the places of their unnamed batches in a new entry.
pub(super) fn tell_places<R>(waiters: &mut [Waiter<R>], mut place: Place, cx: &mut Context<'_, R>) {
    for waiter in waiters {
        let count = waiter.count();
        if let Waiter::Forwarded { from, id, placement, .. } = waiter {
            cx.raft.await_commit(*from, place.index);
            if std::mem::replace(placement, Placement::Known) == Placement::Untold {
                cx.output.send(*from, PeerMessage::Placed { id: *id, place });
            }
        }
        place.position += count;
    }
}
