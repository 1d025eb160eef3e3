//! Linearizable reads without the log: batched ReadIndex (Raft thesis §6.4).
//!
//! ```text
//!   push ──> waiting ──> in a round ──> confirmed at an index ──> served once that is applied
//!               ^            |
//!               +--- lost ---+      reads have no effect, so a lost round is run again
//! ```
//!
//! A *round* is one ReadIndex request to Raft. It serves all reads that arrived before it began.
//! Later reads wait for the next round, which begins when the current one ends or is about a
//! millisecond old. Raft reports each round as confirmed or lost, in any order.
//!
//! A round also proves that this server has caught up with the leader. A restarted server replays
//! its log, and only the leader knows how far it must replay. So a round runs without reads after
//! each change of the leader.

use std::collections::{BTreeMap, VecDeque};

use crate::raft::BatchSpacing;
use crate::types::Index;

/// The number of pending reads at which new ones are rejected as overload.
const MAX_UNANSWERED: usize = 256 << 10;
/// With this many ReadIndex rounds in flight, new reads wait briefly, so that more of them share
/// the next round.
const ENOUGH_ROUNDS: usize = 1;

/// A linearizable read that waits for its response.
#[derive(Debug)]
struct PendingRead<R> {
    reply: R,
    since_ms: u64,
}

/// All linearizable reads that this server has accepted and not yet served.
#[derive(Debug)]
pub(super) struct PendingReads<R> {
    waiting: Vec<PendingRead<R>>,
    /// The number and the reads of each ReadIndex round, until Raft reports its result.
    rounds: VecDeque<(u64, Vec<PendingRead<R>>)>,
    last_round: u64,
    spacing: BatchSpacing,
    /// Confirmed reads, by the index that must be applied first.
    confirmed: BTreeMap<Index, Vec<PendingRead<R>>>,
}

impl<R> Default for PendingReads<R> {
    fn default() -> PendingReads<R> {
        PendingReads {
            waiting: Vec::new(),
            rounds: VecDeque::new(),
            last_round: 0,
            spacing: BatchSpacing::default(),
            confirmed: BTreeMap::new(),
        }
    }
}

impl<R> PendingReads<R> {
    /// Returns whether new reads are rejected as overload.
    pub(super) fn is_full(&self) -> bool {
        self.len() >= MAX_UNANSWERED
    }

    fn len(&self) -> usize {
        let begun = self.rounds.iter().map(|(_, reads)| reads).chain(self.confirmed.values());
        self.waiting.len() + begun.map(Vec::len).sum::<usize>()
    }

    /// Adds a read.
    pub(super) fn push(&mut self, reply: R, since_ms: u64) {
        self.waiting.push(PendingRead { reply, since_ms });
    }

    /// Begins one ReadIndex round for all waiting reads, and returns its number. Returns `None` if
    /// none is needed, or if the last round began so recently that more reads should be collected
    /// first.
    ///
    /// `is_current` says whether this server has caught up with the leader. If it has not, and no
    /// earlier round is pending, a round begins even without reads. Its read index shows how far
    /// the server must apply to catch up.
    pub(super) fn begin_round(&mut self, is_current: bool, now_ms: u64) -> Option<u64> {
        let needs_proof = !is_current && self.rounds.is_empty() && self.confirmed.is_empty();
        let is_needed = needs_proof || !self.waiting.is_empty();
        if !is_needed || !self.spacing.try_send(self.rounds.len(), ENOUGH_ROUNDS, now_ms) {
            return None;
        }
        debug_assert!(
            self.rounds.back().is_none_or(|(number, _)| *number <= self.last_round),
            "each round gets a new number"
        );

        self.last_round += 1;
        self.rounds.push_back((self.last_round, std::mem::take(&mut self.waiting)));
        Some(self.last_round)
    }

    /// Returns the time after `now_ms` at which waiting reads get their ReadIndex round.
    pub(super) fn deadline_ms(&self, now_ms: u64) -> u64 {
        self.spacing.deadline_ms(now_ms)
    }

    /// Records the result of a ReadIndex round: its reads may be served once `index` is applied. If
    /// it is `None`, the round was lost, and its reads wait for the next one.
    pub(super) fn round_ended(&mut self, round: u64, index: Option<Index>) {
        let position = self.rounds.iter().position(|(number, _)| *number == round);
        let ended = position.and_then(|position| self.rounds.remove(position));
        let (_, mut reads) = ended.expect("Raft reports each round once");

        if let Some(index) = index {
            self.confirmed.entry(index).or_default().append(&mut reads);
        } else {
            reads.append(&mut self.waiting);
            self.waiting = reads;
        }
    }

    /// Moves the confirmed reads back to the waiting ones after a change of the leader. They need a
    /// round of the new leader, because a served round also counts as proof that this server has
    /// caught up with the current leader.
    pub(super) fn leader_changed(&mut self) {
        let mut reads: Vec<_> =
            std::mem::take(&mut self.confirmed).into_values().flatten().collect();
        reads.append(&mut self.waiting);
        self.waiting = reads;
    }

    /// Returns whether a ReadIndex round was confirmed at an index of at most `applied`, so that
    /// its reads can be served.
    pub(super) fn has_ready(&self, applied: Index) -> bool {
        self.confirmed.first_key_value().is_some_and(|(index, _)| *index <= applied)
    }

    /// Removes the reads whose read index is at most `applied`, and returns their reply handles.
    /// Returns `None` if no ReadIndex round was confirmed at such an index. An empty list means
    /// that a round without reads was, which still shows that this server has caught up.
    pub(super) fn take_ready(&mut self, applied: Index) -> Option<Vec<R>> {
        let mut replies = None;
        for (_, reads) in self.confirmed.extract_if(.., |index, _| *index <= applied) {
            let replies = replies.get_or_insert_with(Vec::new);
            replies.extend(reads.into_iter().map(|read| read.reply));
        }
        replies
    }

    /// Takes the reads that have waited since before `cutoff_ms`.
    pub(super) fn expire(&mut self, cutoff_ms: u64) -> Vec<R> {
        let queues =
            self.rounds.iter_mut().map(|(_, reads)| reads).chain(self.confirmed.values_mut());
        let reads = queues.chain([&mut self.waiting]);
        let late = reads.flat_map(|reads| reads.extract_if(.., |read| read.since_ms < cutoff_ms));
        late.map(|read| read.reply).collect()
    }

    /// Returns whether no read is pending.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_that_arrive_during_a_round_wait_for_the_next() {
        let mut reads = PendingReads::default();
        reads.push(1, 0);
        assert!(reads.begin_round(true, 0).is_some());
        reads.push(2, 1);
        assert!(reads.begin_round(true, 0).is_none(), "the first has only just begun");
        reads.round_ended(reads.last_round, Some(Index(5)));
        assert_eq!(reads.take_ready(Index(5)), Some(vec![1]));
        assert!(reads.begin_round(true, 0).is_some());
    }

    #[test]
    fn rounds_overlap_on_a_slow_path_and_each_serves_its_own_reads() {
        let mut reads = PendingReads::default();
        let [first, second] = [1, 2].map(|ticket| {
            reads.push(ticket, 0);
            reads.begin_round(true, 2 * ticket).expect("the last one is old enough")
        });

        reads.round_ended(second, Some(Index(9)));
        reads.round_ended(first, Some(Index(5)));
        assert_eq!(reads.take_ready(Index(5)), Some(vec![1]));
        assert_eq!(reads.take_ready(Index(9)), Some(vec![2]));
    }

    #[test]
    fn a_confirmed_read_waits_until_its_index_is_applied() {
        let mut reads = PendingReads::default();
        reads.push(1, 0);
        reads.begin_round(true, 0);
        reads.round_ended(reads.last_round, Some(Index(9)));
        assert_eq!(reads.take_ready(Index(8)), None);
        assert_eq!(reads.take_ready(Index(9)), Some(vec![1]));
        assert!(reads.is_empty());
    }

    #[test]
    fn a_lost_round_is_run_again_before_later_reads() {
        let mut reads = PendingReads::default();
        reads.push(1, 0);
        reads.begin_round(true, 0);
        reads.push(2, 1);
        reads.round_ended(reads.last_round, None);
        assert_eq!(reads.take_ready(Index(1)), None);
        reads.begin_round(true, 0);
        reads.round_ended(reads.last_round, Some(Index(1)));
        assert_eq!(reads.take_ready(Index(1)), Some(vec![1, 2]));
    }

    #[test]
    fn a_server_that_has_not_caught_up_runs_a_round_without_reads() {
        let mut reads: PendingReads<u64> = PendingReads::default();
        assert!(reads.begin_round(true, 0).is_none());
        assert!(reads.begin_round(false, 0).is_some());
        reads.round_ended(reads.last_round, None);
        assert!(reads.begin_round(false, 0).is_some(), "the first one was lost");
        reads.round_ended(reads.last_round, Some(Index(5)));
        assert!(reads.begin_round(false, 0).is_none(), "entry 5 is not applied yet");
        assert!(reads.is_empty());
        assert_eq!(reads.take_ready(Index(5)), Some(vec![]));
    }

    #[test]
    fn a_new_leader_confirms_again_that_this_server_has_caught_up() {
        let mut reads = PendingReads::default();
        reads.push(1, 0);
        reads.begin_round(false, 0);
        reads.round_ended(reads.last_round, Some(Index(5)));
        reads.leader_changed();
        assert_eq!(reads.take_ready(Index(5)), None);
        assert!(reads.begin_round(false, 0).is_some());
        reads.round_ended(reads.last_round, Some(Index(9)));
        assert_eq!(reads.take_ready(Index(9)), Some(vec![1]));
    }

    #[test]
    fn each_read_expires_by_its_own_time() {
        let mut reads = PendingReads::default();
        for (ticket, since_ms) in [(1, 0), (2, 5_000)] {
            reads.push(ticket, since_ms);
        }
        assert_eq!(reads.expire(1), [1]);
        reads.begin_round(true, 0);
        assert!(reads.expire(5_000).is_empty());
        assert_eq!(reads.expire(5_001), [2]);
        assert!(reads.is_empty());
    }
}
