//! Linearizable reads without log entries (thesis §6.4).
//!
//! A server may serve a read once it has applied everything that was committed when the read was
//! requested. The leader notes its commit index and sends a round of heartbeats. When a majority
//! has answered *that* round in *this* term, no other leader can have committed anything before the
//! round began.
//!
//! ```text
//!   reads wait --> one round for all -------> a majority answered --> serve at its index
//!                  (its number goes out in      the round or a
//!                   each heartbeat)             later one
//! ```
//!
//! Every heartbeat has a round number: that of the latest read round or a higher one. Numbers rise
//! within a term and replies of other terms are dropped, so a reply never confirms a round that
//! began after it was sent. A follower forwards its reads to the leader in batches. Its batch
//! numbers begin at a random value after each restart, so a late reply to an earlier process
//! confirms nothing.
//!
//! The caller identifies each read by a number, its *context*, which is returned with the result.
//! Rounds are *paced*: when several are in flight, the next one waits briefly, so that more reads
//! share it.
//!
//! Two optimizations save messages:
//! - A round is sent only to the majority that answered the previous round first. If one of those
//!   followers fails, the next periodic heartbeat, which goes to all followers, confirms the round.
//! - A follower sends its `ReadIndex` request after its reads began, so the request proves that it
//!   was still in the leader's term then, as a heartbeat reply would. If that follower and the
//!   leader are a majority, the leader responds without a round.

use std::collections::VecDeque;

use smallvec::SmallVec;
use thiserror::Error;

use super::config::MAX_PENDING_READS;
use super::message::RaftMessage;
use super::progress::Progress;
use super::quorum;
use super::ready::{ReadLost, ReadState};
use super::spacing::BatchSpacing;
use super::{Raft, RaftRole};
use crate::types::{Index, NodeId};

/// The leader confirms linearizable reads with a round of heartbeats. Up to this many rounds may be
/// in flight without delay. Beyond that, the next round waits about a millisecond, so that more
/// reads share it.
const MAX_UNPACED_ROUNDS: usize = 2;

/// The reason why a ReadIndex request was rejected.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ReadIndexError {
    /// No leader is known that could confirm the read.
    #[error("no leader is known; ask again soon")]
    NoLeader,
    /// Too many reads are unconfirmed: see [`MAX_PENDING_READS`].
    #[error("too many unconfirmed reads; retry later")]
    Full,
}

/// The leader's unconfirmed reads.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadRounds {
    /// The sequence number that heartbeats currently carry and their replies repeat, so that a
    /// reply confirms only reads that began before its heartbeat. It rises with each periodic
    /// heartbeat, and with each round of heartbeats sent for reads.
    latest_round: u64,
    /// The highest heartbeat sequence number that a majority has answered. The reads that waited
    /// for this or an earlier round of heartbeats may be served.
    confirmed: u64,
    /// The followers that were first to answer the last round of heartbeats that a majority
    /// confirmed. To save messages, the next round for reads goes only to them, if they still form
    /// a majority with the leader.
    fastest_peers: Vec<NodeId>,
    /// The rounds of heartbeats that were sent to confirm linearizable reads and that a majority
    /// has not answered yet, oldest first.
    in_flight: VecDeque<ReadRound>,
    spacing: BatchSpacing,
    /// The reads for which no heartbeats were sent yet. The next round of heartbeats confirms all
    /// of them together.
    waiting: Vec<ReadOrigin>,
    /// The number of unconfirmed ReadIndex requests in `in_flight` and `waiting`. New ones are
    /// rejected once it reaches [`MAX_PENDING_READS`].
    count: usize,
}

#[derive(Clone, Debug)]
struct ReadRound {
    number: u64,
    /// The read index of these reads: the leader's commit index when it sent the heartbeats that
    /// confirm them.
    index: Index,
    origins: Vec<ReadOrigin>,
}

/// The requester of a read index, to which the leader returns it: a local caller, or a follower
/// that has asked on behalf of a batch of its own reads.
#[derive(Clone, Copy, Debug)]
enum ReadOrigin {
    Local { context: u64 },
    Follower { id: NodeId, batch: u64 },
}

/// The reads that a follower forwards to the leader.
#[derive(Clone, Debug)]
pub(super) struct ForwardedReads {
    /// The id of this follower's next `ReadIndex` request to the leader. One request covers a batch
    /// of reads, and the reply repeats its id.
    next_batch: u64,
    /// The batches of reads for which a `ReadIndex` request was sent to the leader and is not
    /// answered yet, oldest first.
    sent: VecDeque<ForwardedReadBatch>,
    /// The reads that this follower has not asked the leader about yet; its next `ReadIndex`
    /// request covers all of them. Each is stored as the id that the caller gave it.
    waiting: Vec<u64>,
    /// The number of unconfirmed reads in `sent` and `waiting`. New reads are rejected once it
    /// reaches [`MAX_PENDING_READS`].
    count: usize,
}

#[derive(Clone, Debug)]
struct ForwardedReadBatch {
    number: u64,
    contexts: Vec<u64>,
    sent_ms: u64,
}

impl Raft {
    /// Requests the read index: the index that must be applied before a linearizable read may be
    /// served. A later [`Ready`](super::Ready) returns the result once, with the same `context`.
    /// The context must be unique among the pending requests.
    ///
    /// # Errors
    /// When no leader is known or too many reads are pending; see [`ReadIndexError`].
    pub fn read_index(&mut self, context: u64, now_ms: u64) -> Result<(), ReadIndexError> {
        self.advance_clock(now_ms);
        match &mut self.role {
            RaftRole::Leader(leader) => leader.reads.add(ReadOrigin::Local { context }),
            RaftRole::Follower if self.leader.is_some() => self.forwarded_reads.add(context),
            RaftRole::Follower | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(ReadIndexError::NoLeader)
            }
        }
    }

    /// Sends a round of heartbeats to confirm the waiting linearizable reads. Does nothing until
    /// the leader has committed an entry of its own term. If several rounds are already in flight,
    /// the new one may be postponed briefly, so that more reads share it.
    pub(super) fn start_read_round(&mut self) {
        let Some(index) = self.readable_commit() else { return };
        let RaftRole::Leader(leader) = &mut self.role else { return };
        if leader.reads.start(index, self.now_ms) {
            // Send the round only to the followers that answered first last time, if they still
            // form a majority with the leader.
            let fastest_peers = SmallVec::<NodeId, 8>::from(&leader.reads.fastest_peers[..]);
            let is_quorum = self.is_majority_with(&fastest_peers);
            self.send_heartbeats(|peer| !is_quorum || fastest_peers.contains(&peer));
            self.finish_read_rounds();
        }
    }

    /// Answers the reads of rounds that a majority has confirmed.
    pub(super) fn finish_read_rounds(&mut self) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let confirmed = quorum::majority_value(self.log.configuration(), |voter| {
            if voter == self.config.id {
                u64::MAX
            } else {
                leader.progress.get(&voter).map_or(0, Progress::acked_round)
            }
        });
        let confirmed = confirmed.unwrap_or(0).min(leader.reads.latest_round);

        // Remember the followers whose heartbeat replies completed the majority. The next
        // heartbeats for reads go only to them, which saves messages.
        let has_advanced = leader.reads.confirmed < confirmed;
        leader.reads.confirmed = confirmed;
        if has_advanced {
            let answered =
                leader.progress.iter().filter(|(_, progress)| progress.acked_round() >= confirmed);
            leader.reads.fastest_peers.clear();
            leader.reads.fastest_peers.extend(answered.map(|(peer, _)| peer));
        }

        for (origin, index) in leader.reads.finish(confirmed) {
            self.confirm_read(origin, index);
        }
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, batch: u64) {
        if self.progress_of(from).is_none() {
            return;
        }

        let origin = ReadOrigin::Follower { id: from, batch };
        // The request itself shows that its sender still follows this leader. If the two are a
        // majority, no heartbeat round is needed.
        if let Some(index) = self.readable_commit()
            && self.is_majority_with(&[from])
        {
            self.confirm_read(origin, index);
        } else if let RaftRole::Leader(leader) = &mut self.role {
            // If too many reads are pending, the leader drops the request, and the follower's batch
            // times out.
            let _ = leader.reads.add(origin);
        }
    }

    fn confirm_read(&mut self, origin: ReadOrigin, index: Index) {
        match origin {
            ReadOrigin::Local { context } => {
                self.outbox.read_states.push(ReadState { context, result: Ok(index) });
            }
            ReadOrigin::Follower { id, batch } => {
                // The leader may hold back entries and the commit index for an idle follower, to
                // batch them. Stop doing that for a while: this follower must apply `index` before
                // it can serve its reads, and more reads are likely to follow.
                self.await_commit(id, index);
                let until_ms = self.now_ms + self.config.timing.heartbeat_ms();
                if let Some(progress) = self.progress_of(id) {
                    progress.reads_until_ms = until_ms;
                }
                self.send(id, RaftMessage::ReadIndexReply { term: self.term(), batch, index });
            }
        }
    }

    /// Returns the commit index if this server is the leader and has committed an entry of its own
    /// term. Before that, its commit index may be behind writes that the previous leader
    /// acknowledged, and a read at that index would be stale.
    fn readable_commit(&self) -> Option<Index> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        let commit = self.log.commit();
        (commit >= leader.term_start).then_some(commit)
    }

    /// Returns whether this server and `peers` are a majority of the voters.
    fn is_majority_with(&self, peers: &[NodeId]) -> bool {
        self.is_majority(|member| member == self.config.id || peers.contains(&member))
    }

    /// Forwards the waiting reads to the leader.
    pub(super) fn forward_reads(&mut self) {
        let Some(leader) = self.known_leader() else { return };
        if let Some(batch) = self.forwarded_reads.start_batch(self.now_ms) {
            self.send(leader, RaftMessage::ReadIndex { term: self.term(), batch });
        }
    }

    pub(super) fn on_read_index_reply(&mut self, batch: u64, index: Index) {
        for context in self.forwarded_reads.take_batch(batch) {
            self.outbox.read_states.push(ReadState { context, result: Ok(index) });
        }
    }

    /// Returns how long a follower waits for the leader's reply: longer than a slow round trip. A
    /// broken link ends the wait early.
    pub(super) fn read_timeout_ms(&self) -> u64 {
        2 * self.config.timing.election_ms()
    }

    /// Reports forwarded reads as lost if the leader has not replied in time.
    pub(super) fn expire_forwarded_reads(&mut self) {
        let timeout_ms = self.read_timeout_ms();
        while self.forwarded_reads.expiry_ms(timeout_ms).is_some_and(|ms| ms <= self.now_ms) {
            let oldest = self.forwarded_reads.sent.front().map_or(0, |batch| batch.number);
            for context in self.forwarded_reads.take_batch(oldest) {
                self.outbox.read_states.push(ReadState { context, result: Err(ReadLost) });
            }
        }
    }
}

impl ReadRounds {
    /// Returns the sequence number that heartbeats currently carry. Replies repeat it, which shows
    /// which linearizable reads they confirm.
    pub(super) fn round(&self) -> u64 {
        self.latest_round
    }

    /// Returns the time after `now_ms` at which to send the heartbeats that confirm the waiting
    /// reads, if they were postponed so that more reads share them. Returns `u64::MAX` if no timer
    /// is needed.
    pub(super) fn deadline_ms(&self, now_ms: u64) -> u64 {
        self.spacing.deadline_ms(now_ms)
    }

    /// Forgets which followers answered heartbeats first, so that the next heartbeats for reads go
    /// to all followers instead of only to those. Called when a link breaks, because one of them
    /// may now be unreachable.
    pub(super) fn reset_fastest_peers(&mut self) {
        self.fastest_peers.clear();
    }

    /// Advances the sequence number for the next periodic heartbeat, so that replies to it can be
    /// told from replies to earlier heartbeats.
    pub(super) fn next_heartbeat(&mut self) {
        self.latest_round += 1;
    }

    /// Fails all pending local reads when the leader steps down. Forwarded reads are dropped: their
    /// followers detect the loss of the leader or time out.
    pub(super) fn fail_all(&mut self, lost: &mut Vec<ReadState>) {
        let in_flight = self.in_flight.drain(..).flat_map(|round| round.origins);
        for origin in in_flight.chain(self.waiting.drain(..)) {
            if let ReadOrigin::Local { context } = origin {
                lost.push(ReadState { context, result: Err(ReadLost) });
            }
        }
        self.count = 0;
    }

    fn add(&mut self, origin: ReadOrigin) -> Result<(), ReadIndexError> {
        if self.count == MAX_PENDING_READS {
            return Err(ReadIndexError::Full);
        }
        self.count += 1;
        self.waiting.push(origin);
        Ok(())
    }

    /// Groups the waiting reads into a new round of heartbeats, with `commit` as their read index.
    /// Returns true if the caller must now send those heartbeats, or false if no reads wait or the
    /// round is postponed to collect more.
    fn start(&mut self, commit: Index, now_ms: u64) -> bool {
        if self.waiting.is_empty()
            || !self.spacing.try_send(self.in_flight.len(), MAX_UNPACED_ROUNDS, now_ms)
        {
            return false;
        }

        self.latest_round += 1;
        let origins = std::mem::take(&mut self.waiting);
        self.in_flight.push_back(ReadRound { number: self.latest_round, index: commit, origins });
        true
    }

    /// Removes the reads whose round of heartbeats has a sequence number up to `confirmed`, the
    /// highest that a majority has answered. Returns the requester and the read index of each.
    fn finish(&mut self, confirmed: u64) -> Vec<(ReadOrigin, Index)> {
        let mut finished = Vec::new();
        while let Some(round) = self.in_flight.pop_front_if(|round| round.number <= confirmed) {
            finished.extend(round.origins.into_iter().map(|origin| (origin, round.index)));
        }
        self.count -= finished.len();
        finished
    }
}

impl ForwardedReads {
    /// Creates an empty queue whose first `ReadIndex` request gets the id `first_batch`. That id is
    /// random, so that a late reply to a request from before a restart matches nothing.
    pub(super) fn new(first_batch: u64) -> ForwardedReads {
        ForwardedReads {
            next_batch: first_batch,
            sent: VecDeque::new(),
            waiting: Vec::new(),
            count: 0,
        }
    }

    /// Returns the time at which the oldest unanswered `ReadIndex` request to the leader times out,
    /// and its reads fail.
    pub(super) fn expiry_ms(&self, timeout_ms: u64) -> Option<u64> {
        self.sent.front().map(|oldest| oldest.sent_ms.saturating_add(timeout_ms))
    }

    /// Fails all pending reads, when the leader changes or the link to it breaks.
    pub(super) fn fail_all(&mut self, lost: &mut Vec<ReadState>) {
        let sent = self.sent.drain(..).flat_map(|batch| batch.contexts);
        for context in sent.chain(self.waiting.drain(..)) {
            lost.push(ReadState { context, result: Err(ReadLost) });
        }
        self.count = 0;
    }

    fn add(&mut self, context: u64) -> Result<(), ReadIndexError> {
        if self.count == MAX_PENDING_READS {
            return Err(ReadIndexError::Full);
        }
        self.count += 1;
        self.waiting.push(context);
        Ok(())
    }

    /// Groups all waiting reads into one `ReadIndex` request. Returns the id with which the caller
    /// must send it to the leader, or `None` if no reads wait.
    fn start_batch(&mut self, now_ms: u64) -> Option<u64> {
        if self.waiting.is_empty() {
            return None;
        }
        let number = self.next_batch;
        self.next_batch = self.next_batch.wrapping_add(1);
        let contexts = std::mem::take(&mut self.waiting);
        self.sent.push_back(ForwardedReadBatch { number, contexts, sent_ms: now_ms });
        Some(number)
    }

    /// Removes the `ReadIndex` request with the id `number`, once it is answered or has timed out.
    /// Returns the caller's ids of the reads that it covers, or nothing if that request is no
    /// longer pending.
    fn take_batch(&mut self, number: u64) -> Vec<u64> {
        let position = self.sent.iter().position(|batch| batch.number == number);
        let contexts =
            position.and_then(|position| self.sent.remove(position)).map(|batch| batch.contexts);
        let contexts = contexts.unwrap_or_default();
        self.count -= contexts.len();
        debug_assert!(
            !self.sent.is_empty() || self.count == self.waiting.len(),
            "without batches in flight, only the waiting reads are counted"
        );
        contexts
    }
}
