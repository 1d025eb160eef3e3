//! Tracks which term, vote and entries are durable on this server's disk.
//!
//! Several [`Ready`](super::Ready)s may be in flight to the disk; they become durable in order. A
//! leader counts its own log, and a candidate its own vote, only once they are confirmed here.

use std::collections::VecDeque;

use super::latency::Latency;
use super::ready::ReadyNumber;
use crate::types::{HardState, Index};

/// The durable state of one server and the writes in flight.
#[derive(Clone, Debug)]
pub(super) struct Durability {
    /// The durable term and vote.
    hard_state: HardState,
    /// The log is durable up to this index. It falls when the log is truncated.
    index: Index,
    /// Readys in flight to the disk, by rising number.
    queue: VecDeque<Pending>,
    latency: Latency,
}

#[derive(Clone, Debug)]
struct Pending {
    number: ReadyNumber,
    hard_state: Option<HardState>,
    /// The last entry that this write makes durable. Truncation lowers it.
    last: Index,
    /// The time when it was passed to the disk.
    handed_ms: u64,
    /// The time when the disk began with it.
    since_ms: u64,
    /// The time that a majority needed to store its entries without this server.
    majority_ms: Option<u64>,
    /// The time since which a majority has waited only for this disk.
    awaited_since_ms: Option<u64>,
}

impl Durability {
    /// Starts with the state recovered from the disk.
    pub(super) fn recovered(hard_state: HardState, index: Index) -> Durability {
        Durability { hard_state, index, queue: VecDeque::new(), latency: Latency::default() }
    }

    /// Returns the index up to which the log is durable.
    pub(super) fn index(&self) -> Index {
        self.index
    }

    /// Returns whether `hard_state` is the durable term and vote.
    pub(super) fn has(&self, hard_state: HardState) -> bool {
        self.hard_state == hard_state
    }

    /// Returns whether this disk will store new entries in a moment.
    pub(super) fn is_prompt(&self, now_ms: u64) -> bool {
        self.latency.is_prompt(self.queue.front().map(|oldest| oldest.handed_ms), now_ms)
    }

    /// Returns whether the oldest write has been unconfirmed for `limit_ms` or longer.
    pub(super) fn is_stalled(&self, now_ms: u64, limit_ms: u64) -> bool {
        self.queue.front().is_some_and(|oldest| now_ms >= oldest.since_ms.saturating_add(limit_ms))
    }

    /// Returns whether a majority stored the oldest write in less than a third of the time for which this
    /// disk has had it, apart from `slack_ms`. An equally slow disk needs at most twice their time.
    pub(super) fn is_outpaced(&self, now_ms: u64, slack_ms: u64) -> bool {
        self.queue.front().is_some_and(|Pending { handed_ms, majority_ms, .. }| {
            majority_ms.is_some_and(|took_ms| now_ms >= handed_ms + 3 * took_ms + slack_ms)
        })
    }

    /// Records whether a majority waits only for this disk. Returns how long it has done so during the oldest write.
    pub(super) fn track_wait(&mut self, is_awaited: bool, now_ms: u64) -> Option<u64> {
        let since_ms = &mut self.queue.front_mut()?.awaited_since_ms;
        *since_ms = is_awaited.then(|| since_ms.unwrap_or(now_ms));
        since_ms.map(|ms| now_ms.saturating_sub(ms))
    }

    /// Records that the leader has committed the entries up to `index`, with followers that have been linked
    /// since `linked_ms`. Their absence before that is no measure of their disks.
    pub(super) fn committed(&mut self, index: Index, linked_ms: u64, now_ms: u64) {
        // Thousands of committed writes may wait for a slow disk.
        let known = self.queue.partition_point(|pending| pending.majority_ms.is_some());
        for pending in self.queue.range_mut(known..).take_while(|pending| pending.last <= index) {
            let offered_ms = pending.handed_ms.max(linked_ms);
            pending.majority_ms = Some(now_ms.saturating_sub(offered_ms));
        }
    }

    /// Leaves a pause of the process out of the age of the writes.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        for pending in &mut self.queue {
            pending.handed_ms += by_ms;
            pending.since_ms += by_ms;
            pending.awaited_since_ms = pending.awaited_since_ms.map(|ms| ms + by_ms);
        }
    }

    /// Records that a Ready was passed to the disk. The log ends at `last` after it.
    pub(super) fn hand_over(
        &mut self,
        number: ReadyNumber,
        hard_state: Option<HardState>,
        last: Index,
        now_ms: u64,
    ) {
        let handed_ms = now_ms;
        let since_ms = now_ms;
        let majority_ms = None;
        self.queue.push_back(Pending {
            number,
            hard_state,
            last,
            handed_ms,
            since_ms,
            majority_ms,
            awaited_since_ms: None,
        });
    }

    /// Records that Readys up to `number` are durable. The stall timer restarts for the next one.
    pub(super) fn confirm(&mut self, number: ReadyNumber, now_ms: u64) {
        let Some(oldest) = self.queue.front().filter(|oldest| oldest.number <= number) else {
            return;
        };
        self.latency.record(now_ms.saturating_sub(oldest.handed_ms));

        while let Some(done) = self.queue.pop_front_if(|oldest| oldest.number <= number) {
            self.hard_state = done.hard_state.unwrap_or(self.hard_state);
            self.index = self.index.max(done.last);
        }
        if let Some(oldest) = self.queue.front_mut() {
            oldest.since_ms = now_ms;
        }
    }

    /// Records that the log was truncated after `last`, so no write makes later entries durable.
    pub(super) fn truncate(&mut self, last: Index) {
        self.index = self.index.min(last);
        for pending in &mut self.queue {
            pending.last = pending.last.min(last);
        }
    }

    /// Records that the log restarts after a durable snapshot at `index`.
    pub(super) fn restart(&mut self, index: Index) {
        self.truncate(index);
        self.index = index;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Term;

    #[test]
    fn a_truncated_entry_is_not_durable_when_its_ready_is() {
        let mut durability = Durability::recovered(HardState::default(), Index(2));
        durability.hand_over(ReadyNumber(1), None, Index(5), 0);
        durability.truncate(Index(3));
        durability.hand_over(ReadyNumber(2), None, Index(4), 0);
        durability.confirm(ReadyNumber(1), 1);
        assert_eq!(durability.index(), Index(3));
        durability.confirm(ReadyNumber(2), 2);
        assert_eq!(durability.index(), Index(4));
    }

    #[test]
    fn a_later_ready_confirms_the_earlier_ones() {
        let mut durability = Durability::recovered(HardState::default(), Index(0));
        let voted = HardState { term: Term(3), vote: None };
        durability.hand_over(ReadyNumber(1), Some(voted), Index(1), 0);
        durability.hand_over(ReadyNumber(2), None, Index(2), 0);
        durability.confirm(ReadyNumber(2), 1);
        assert!(durability.has(voted) && durability.index() == Index(2));
    }

    #[test]
    fn the_absence_of_a_follower_does_not_count_as_a_slow_disk() {
        for (linked_ms, is_outpaced) in [(0, false), (4_990, true)] {
            let mut durability = Durability::recovered(HardState::default(), Index(0));
            durability.hand_over(ReadyNumber(1), None, Index(1), 0);
            durability.committed(Index(1), linked_ms, 5_000);
            assert_eq!(durability.is_outpaced(5_000, 1_200), is_outpaced);
        }
    }

    #[test]
    fn a_disk_that_progresses_is_not_stalled() {
        let mut durability = Durability::recovered(HardState::default(), Index(0));
        durability.hand_over(ReadyNumber(1), None, Index(1), 0);
        durability.hand_over(ReadyNumber(2), None, Index(2), 0);
        assert!(durability.is_stalled(100, 100));
        durability.confirm(ReadyNumber(1), 100);
        assert!(!durability.is_stalled(199, 100));
        assert!(durability.is_stalled(200, 100));
    }
}
