//! Forwards the writes of a follower's clients to the leader, in a way that lets the follower
//! determine their outcome from the log.
//!
//! ```text
//!   follower ── Propose(term, batch id, commands) ──> leader: logs the batch id, then the commands
//!
//!   the follower then finds in the committed log    so the batch
//!     the batch id                                    is applied here
//!     a later id of its own, or a later term          can never be committed, and is sent again
//! ```
//!
//! A batch that is sent this way is a *proposal*. Its id consists of its *origin*, which identifies
//! the follower's process, and an ascending number. The leader acknowledges that it has queued a
//! proposal with a *receipt*, which says nothing about the outcome.
//!
//! The table holds because the leader appends a batch only in the term that the batch states, and
//! the batches of one origin only in ascending order. No response is needed, so neither a broken
//! link nor the leader's death leaves an outcome unknown. Only a snapshot that replaces those
//! entries does. If a batch may be lost, the follower sends an empty batch after it, whose id in
//! the log settles the outcome.
//!
//! Lease renewals overtake other batches, and may safely be applied twice. They are sent as
//! `Forward` instead: the leader responds with their position in the log, and a lost response
//! leaves the outcome unknown.

use std::collections::VecDeque;

use bytes::Bytes;

use super::PendingRequests;
use super::writes::{PositionNotice, RenewalSelection, WriteBatch, WriteWaiter};
use crate::replica::context::{LeadershipView, ReplicaContext};
use crate::replica::failure::RequestFailure;
use crate::replica::flow::{BatchClass, BatchRoute};
use crate::replica::message::{BatchPosition, ForwardedProposal, PeerMessage, ProposalReceipt};
use crate::replica::output::ReplicaOutput;
use crate::types::{BatchId, Index, NodeId};

/// The most follower processes whose last batch id a leader remembers. It allows for many restarts
/// of each member.
const MAX_ORIGINS: usize = 256;
/// A follower sends empty batches to find out whether earlier ones were lost. The pause between two
/// of them doubles at most this many times.
const MAX_DOUBLINGS: u32 = 5;

/// The state of forwarding under one leader.
#[derive(Debug, Default)]
pub(super) struct ForwardingState {
    /// The time at which this follower suspects that its forwarded writes were lost, if they are
    /// still not committed. It then forwards an empty batch. Once that is committed, any earlier
    /// batch that is not in the log never will be.
    overdue_at_ms: u64,
    /// How often the wait for `overdue_at_ms` is doubled. A follower forwards empty batches to find
    /// out whether earlier writes were lost. Each one that the leader acknowledges doubles the
    /// wait, so that they do not fill the queue of a leader with a slow disk. A non-empty batch
    /// resets it.
    doublings: u32,
    /// On the leader: the id of the last proposal from each follower process, the most recent
    /// first.
    last_received: VecDeque<BatchId>,
}

impl ForwardingState {
    /// Records the id of a batch that a follower has forwarded. Returns false if the same or a
    /// later batch of that follower's process has already arrived. The batch must then be dropped,
    /// because the follower treats a batch as lost once a later one is in the log.
    fn record_if_newer(&mut self, id: BatchId) -> bool {
        let known = self.last_received.iter().position(|last| last.origin == id.origin);
        if known.is_some_and(|at| self.last_received[at].number >= id.number) {
            return false;
        }
        self.last_received.remove(known.unwrap_or(MAX_ORIGINS - 1));
        self.last_received.push_front(id);
        true
    }
}

/// The follower's side of forwarding.
impl<R> PendingRequests<R> {
    /// Forwards the queued writes, if the leader can be reached.
    pub(super) fn forward_writes(&mut self, cx: &mut ReplicaContext<'_, R>, now_ms: u64) {
        let Some(leader) = cx.leadership.connected_leader(cx.peers) else {
            return;
        };
        if cx.raft.awaits_snapshot() {
            // This follower is about to get a snapshot from the leader, which would hide whether
            // its forwarded writes were committed. So keep the writes queued until then.
            return;
        }

        let term = cx.leadership.term;
        while !self.awaits_upgrade
            && let Some(mut batch) = self.next_to_forward(now_ms)
        {
            let has_batch_id = batch.class != BatchClass::Renewals;
            batch.term = has_batch_id.then_some(term);
            let (id, commands) = self.writes.forward(leader, batch, now_ms);
            match has_batch_id {
                true => self.send_proposal(leader, id, commands, cx, now_ms),
                false => cx.output.send(leader, PeerMessage::Forward { id: id.number, commands }),
            }
        }

        // Forwarded writes are overdue, and may have been lost. Forward an empty batch after them.
        // The leader appends batches in order, so once that one is committed, any earlier batch
        // that is not in the log never will be.
        if now_ms >= self.forwarding.overdue_at_ms
            && self.writes.forwarded.values().any(|batch| batch.term == Some(term))
        {
            let id = self.writes.next_batch_id();
            self.send_proposal(leader, id, Bytes::new(), cx, now_ms);
        }
    }

    /// Takes the next batch that may be forwarded now. Lease renewals go first.
    fn next_to_forward(&mut self, now_ms: u64) -> Option<WriteBatch<R>> {
        let renewals = self.writes.next_renewals(BatchRoute::Link, RenewalSelection::Due, now_ms);
        renewals.or_else(|| self.writes.next_batch(BatchRoute::Link, now_ms))
    }

    /// Forwards a batch of writes and its id to the leader. Also restarts the timer after which
    /// this follower sends an empty batch, to find out whether uncommitted batches were lost.
    fn send_proposal(
        &mut self,
        leader: NodeId,
        id: BatchId,
        commands: Bytes,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        if !commands.is_empty() {
            self.forwarding.doublings = 0;
        }
        let pause_ms = (2 * cx.raft.timing().settle_ms()) << self.forwarding.doublings;
        self.forwarding.overdue_at_ms = now_ms + pause_ms;
        let term = cx.leadership.term.0;
        let BatchId { origin, number } = id;
        cx.output.send(
            leader,
            PeerMessage::Propose(ForwardedProposal { term, origin, number, commands }),
        );
    }

    /// Handles lost messages to or from `peer`. Fails the batches that need its response. If `peer`
    /// is the leader, also makes an empty batch due: once that is committed, the log shows whether
    /// the earlier batches arrived.
    pub(super) fn forwards_lost(
        &mut self,
        peer: NodeId,
        leadership: &LeadershipView,
        output: &mut ReplicaOutput<R>,
    ) {
        if leadership.leader == Some(peer) {
            self.forwarding.overdue_at_ms = 0;
        }
        let lost = self.writes.give_up_forwarded(|to, _| to == peer);
        self.fail(lost, RequestFailure::OutcomeUnknown, output);
    }

    /// Handles the leader's acknowledgement that it has queued a forwarded batch.
    pub(crate) fn proposal_queued(&mut self, from: NodeId, receipt: ProposalReceipt, now_ms: u64) {
        let ProposalReceipt { number: id, share_bytes } = receipt;
        self.writes.flow.set_granted_share(share_bytes);

        self.writes.received(from, id, now_ms);
        if self.writes.forwarded.contains_key(&(from, id)) {
            self.writes.flow.batch_accepted(BatchClass::Writes);
        } else {
            self.forwarding.doublings = MAX_DOUBLINGS.min(self.forwarding.doublings + 1);
        }
    }

    /// Handles the leader's notice of a forwarded batch's position in the log. The entries up to
    /// `committed_index` have already been passed on to be applied. A position among them arrives
    /// too late to get the results, so the batch's writes fail with an unknown outcome.
    pub(crate) fn forward_placed(
        &mut self,
        (from, id): (NodeId, u64),
        batch_position: BatchPosition,
        committed_index: Index,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        let Some(batch) = self.take_answered(from, id, now_ms) else { return };
        if batch_position.index <= committed_index {
            return self.fail(batch.waiters, RequestFailure::OutcomeUnknown, output);
        }
        self.writes.insert_proposed(batch.into_proposed(batch_position));
    }

    /// Removes and returns the forwarded batch to which the leader `from` has responded.
    fn take_answered(&mut self, from: NodeId, id: u64, now_ms: u64) -> Option<WriteBatch<R>> {
        self.writes.received(from, id, now_ms);
        let batch = self.writes.take_forwarded(from, id)?;
        self.writes.flow.batch_accepted(batch.class);
        Some(batch)
    }

    /// Handles the leader's rejection of a forwarded batch. If the leader lacks disk space or
    /// memory, or pauses puts, returns the batch, so that the caller can admit its writes again.
    /// Otherwise requeues or fails the batch.
    pub(crate) fn forward_rejected(
        &mut self,
        from: NodeId,
        id: u64,
        failure: RequestFailure,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) -> Option<WriteBatch<R>> {
        let batch = self.take_answered(from, id, now_ms)?;
        match failure {
            RequestFailure::DiskFull | RequestFailure::MemoryFull => return Some(batch),
            RequestFailure::Overloaded if cx.peers.pauses_puts(from) => return Some(batch),
            RequestFailure::OutcomeUnknown => self.fail(batch.waiters, failure, cx.output),
            _ => {
                if cx.leadership.leader == Some(from) {
                    self.writes.flow.batch_rejected(batch.class, now_ms);
                }
                // With any other failure, the leader has not appended the batch. Queue it to be
                // forwarded again, which cannot apply it twice.
                self.writes.push_rejected(batch);
            }
        }
        None
    }
}

/// The leader's side of forwarding.
impl<R> PendingRequests<R> {
    /// Returns whether this server may append a batch that a follower has forwarded, and records
    /// the batch's id if so. It must lead in the term that the batch states, and have received no
    /// later batch from that follower's process. Otherwise no rejection is sent, because the
    /// follower sees in the log that the batch was not committed.
    pub(crate) fn accept_proposal(
        &mut self,
        proposal: &ForwardedProposal,
        leadership: &LeadershipView,
    ) -> bool {
        let ForwardedProposal { term, origin, number, .. } = *proposal;
        leadership.is_local()
            && leadership.term.0 == term
            && self.forwarding.record_if_newer(BatchId { origin, number })
    }

    /// Queues an admitted batch of writes that a follower forwarded.
    pub(crate) fn write_forwarded(
        &mut self,
        (from, id): (NodeId, u64),
        origin: Option<u64>,
        commands: &Bytes,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        let queued_bytes = self.writes.queued_bytes(BatchClass::Writes);
        let share_bytes = Some(self.writes.flow.uncommitted.share_bytes(queued_bytes) as u32);
        if let Err(error) = self.writes.push_forwarded(from, id, origin, commands, now_ms) {
            output.report_bad_message(from, &error, now_ms);
        } else if origin.is_some() {
            // Acknowledge the proposal at once. Otherwise the follower would count the wait in this
            // queue as link latency, and shrink its window.
            output.send(from, PeerMessage::Received(ProposalReceipt { number: id, share_bytes }));
        }
    }
}

/// Tells followers where their forwarded writes are in a newly appended entry, so that they can
/// respond to their clients when they apply it. Only lease renewals need that message. Other
/// batches are logged with an id, which their follower finds in the entry.
pub(super) fn notify_positions<R>(
    waiters: &mut [WriteWaiter<R>],
    mut batch_position: BatchPosition,
    cx: &mut ReplicaContext<'_, R>,
) {
    for waiter in waiters {
        let count = waiter.count();
        if let WriteWaiter::Forwarded { from, id, position_notice: notice, .. } = waiter {
            cx.raft.await_commit(*from, batch_position.index);
            if std::mem::replace(notice, PositionNotice::Known) == PositionNotice::Unsent {
                cx.output.send(*from, PeerMessage::Placed { id: *id, batch_position });
            }
        }
        batch_position.command_offset += count;
    }
}
