//! Linearizable reads without the log: batched ReadIndex (Raft thesis §6.4).
//!
//! ```text
//!   push ──> waiting ──> in a round ──> confirmed at an index ──> served once that is applied
//!               ^            |
//!               +--- lost ---+      reads have no effect, so a lost round is run again
//! ```
//!
//! One round serves all reads that arrived before it began. Later reads wait for the next round.
//! Raft reports each round as confirmed or lost.
//!
//! A round also proves that this server has caught up with the leader. A restarted server replays
//! its log, and only the leader knows how far it must replay. So a round runs without reads after
//! each change of the leader.

use std::collections::BTreeMap;

use crate::types::Index;

/// The number of unanswered reads at which new ones are refused as overload.
const MAX_UNANSWERED: usize = 256 << 10;

/// An unanswered read.
#[derive(Debug)]
struct Read<R> {
    reply: R,
    since_ms: u64,
}

/// All linearizable reads that this server has accepted and not answered.
#[derive(Debug)]
pub(super) struct Reads<R> {
    waiting: Vec<Read<R>>,
    /// The reads of the current round, until Raft reports its result.
    round: Option<Vec<Read<R>>>,
    /// Confirmed reads, by the index that must be applied first.
    confirmed: BTreeMap<Index, Vec<Read<R>>>,
}

impl<R> Default for Reads<R> {
    fn default() -> Reads<R> {
        Reads { waiting: Vec::new(), round: None, confirmed: BTreeMap::new() }
    }
}

impl<R> Reads<R> {
    /// Returns whether new reads are refused as overload.
    pub(super) fn is_full(&self) -> bool {
        let confirmed = self.round.iter().chain(self.confirmed.values()).map(Vec::len);
        self.waiting.len() + confirmed.sum::<usize>() >= MAX_UNANSWERED
    }

    /// Adds a read.
    pub(super) fn push(&mut self, reply: R, since_ms: u64) {
        self.waiting.push(Read { reply, since_ms });
    }

    /// Begins a round for all waiting reads, unless one runs. Begins one without reads if this
    /// server neither `is_current` nor will be once it has applied a confirmed index. Returns
    /// whether a round has begun.
    pub(super) fn begin_round(&mut self, is_current: bool) -> bool {
        let is_needed = !self.waiting.is_empty() || !is_current && self.confirmed.is_empty();
        let begins = is_needed && self.round.is_none();
        if begins {
            self.round = Some(std::mem::take(&mut self.waiting));
        }
        begins
    }

    /// Notes the result of the round: its reads may be served once `index` is applied. If it is
    /// `None`, the round was lost, and its reads wait for the next one.
    pub(super) fn round_ended(&mut self, index: Option<Index>) {
        let mut reads = self.round.take().expect("Raft reports each round once");
        if let Some(index) = index {
            self.confirmed.entry(index).or_default().append(&mut reads);
        } else {
            reads.append(&mut self.waiting);
            self.waiting = reads;
        }
    }

    /// Notes that the leader changed. Confirmed reads wait for a round of the new one, which proves
    /// that this server has caught up with it.
    pub(super) fn leader_changed(&mut self) {
        let mut reads: Vec<_> =
            std::mem::take(&mut self.confirmed).into_values().flatten().collect();
        reads.append(&mut self.waiting);
        self.waiting = reads;
    }

    /// Takes the reads that may be served once all entries up to `applied` are applied. Returns
    /// `None` if no round was confirmed at such an index.
    pub(super) fn ready(&mut self, applied: Index) -> Option<Vec<R>> {
        let mut replies = None;
        for (_, reads) in self.confirmed.extract_if(.., |index, _| *index <= applied) {
            let replies = replies.get_or_insert_with(Vec::new);
            replies.extend(reads.into_iter().map(|read| read.reply));
        }
        replies
    }

    /// Takes the reads that have waited since before `cutoff_ms`.
    pub(super) fn expire(&mut self, cutoff_ms: u64) -> Vec<R> {
        let queues = self.round.iter_mut().chain(self.confirmed.values_mut());
        let reads = queues.chain([&mut self.waiting]);
        let late = reads.flat_map(|reads| reads.extract_if(.., |read| read.since_ms < cutoff_ms));
        late.map(|read| read.reply).collect()
    }

    /// Returns whether all reads are answered.
    pub(super) fn is_empty(&self) -> bool {
        let mut queues = self.round.iter().chain(self.confirmed.values());
        self.waiting.is_empty() && queues.all(Vec::is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_that_arrive_during_a_round_wait_for_the_next() {
        let mut reads = Reads::default();
        reads.push(1, 0);
        assert!(reads.begin_round(true));
        reads.push(2, 1);
        assert!(!reads.begin_round(true), "one round runs at a time");
        reads.round_ended(Some(Index(5)));
        assert_eq!(reads.ready(Index(5)), Some(vec![1]));
        assert!(reads.begin_round(true));
    }

    #[test]
    fn a_confirmed_read_waits_until_its_index_is_applied() {
        let mut reads = Reads::default();
        reads.push(1, 0);
        reads.begin_round(true);
        reads.round_ended(Some(Index(9)));
        assert_eq!(reads.ready(Index(8)), None);
        assert_eq!(reads.ready(Index(9)), Some(vec![1]));
        assert!(reads.is_empty());
    }

    #[test]
    fn a_lost_round_is_run_again_before_later_reads() {
        let mut reads = Reads::default();
        reads.push(1, 0);
        reads.begin_round(true);
        reads.push(2, 1);
        reads.round_ended(None);
        assert_eq!(reads.ready(Index(1)), None);
        reads.begin_round(true);
        reads.round_ended(Some(Index(1)));
        assert_eq!(reads.ready(Index(1)), Some(vec![1, 2]));
    }

    #[test]
    fn a_server_that_has_not_caught_up_runs_a_round_without_reads() {
        let mut reads: Reads<u64> = Reads::default();
        assert!(!reads.begin_round(true));
        assert!(reads.begin_round(false));
        reads.round_ended(None);
        assert!(reads.begin_round(false), "the first one was lost");
        reads.round_ended(Some(Index(5)));
        assert!(!reads.begin_round(false), "entry 5 is not applied yet");
        assert!(reads.is_empty());
        assert_eq!(reads.ready(Index(5)), Some(vec![]));
    }

    #[test]
    fn a_new_leader_confirms_again_that_this_server_has_caught_up() {
        let mut reads = Reads::default();
        reads.push(1, 0);
        reads.begin_round(false);
        reads.round_ended(Some(Index(5)));
        reads.leader_changed();
        assert_eq!(reads.ready(Index(5)), None);
        assert!(reads.begin_round(false));
        reads.round_ended(Some(Index(9)));
        assert_eq!(reads.ready(Index(9)), Some(vec![1]));
    }

    #[test]
    fn each_read_expires_by_its_own_time() {
        let mut reads = Reads::default();
        for (ticket, since_ms) in [(1, 0), (2, 5_000)] {
            reads.push(ticket, since_ms);
        }
        assert_eq!(reads.expire(1), [1]);
        reads.begin_round(true);
        assert!(reads.expire(5_000).is_empty());
        assert_eq!(reads.expire(5_001), [2]);
        assert!(reads.is_empty());
    }
}
