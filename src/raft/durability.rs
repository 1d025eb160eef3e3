//! Tracks which term, vote and entries are durable on this server's disk.
//!
//! A [`Ready`](super::Ready) is a numbered batch of Raft's outputs, including the state to write.
//! Several may be in flight to the disk; they become durable in order. A leader counts its own log,
//! and a candidate its own vote, only once they are confirmed here.
//!
//! The tracker also times the pending writes, so that a leader can tell whether its disk has
//! stalled or is much slower than those of its followers.

use std::collections::VecDeque;

use super::latency::AckLatency;
use super::ready::ReadyNumber;
use crate::types::{HardState, Index};

/// The durable state of one server and the writes in flight.
#[derive(Clone, Debug)]
pub(super) struct DurabilityTracker {
    /// The durable term and vote.
    hard_state: HardState,
    /// The log is durable up to this index. It falls when the log is truncated.
    index: Index,
    /// The Readys that were submitted to the disk and are not durable yet, oldest first.
    queue: VecDeque<PendingWrite>,
    /// The moving average of the time from submitting a write to this server's disk until it is
    /// durable.
    latency: AckLatency,
}

#[derive(Clone, Debug)]
struct PendingWrite {
    number: ReadyNumber,
    hard_state: Option<HardState>,
    /// The last entry that this write makes durable. Truncation lowers it.
    last: Index,
    /// The time at which the write was submitted to the disk.
    submitted_ms: u64,
    /// The time at which the disk started this write: when it was submitted, or when the previous
    /// write finished.
    started_ms: u64,
    /// The time that a majority of the voters took to store the entries of this still pending
    /// write; `None` until they are committed. The leader compares its own disk with it, to detect
    /// that the disk is much slower than the followers' disks.
    majority_ms: Option<u64>,
    /// The time since which, while this write was pending, a majority of the voters has
    /// continuously been ahead of this leader's disk or waited for entries to be read from it;
    /// otherwise `None`. The leader steps down if that lasts too long.
    blocking_since_ms: Option<u64>,
}

impl DurabilityTracker {
    /// Starts with the state recovered from the disk.
    pub(super) fn recovered(hard_state: HardState, index: Index) -> DurabilityTracker {
        DurabilityTracker {
            hard_state,
            index,
            queue: VecDeque::new(),
            latency: AckLatency::default(),
        }
    }

    /// Returns the index up to which the log is durable.
    pub(super) fn index(&self) -> Index {
        self.index
    }

    /// Returns whether `hard_state` is the durable term and vote.
    pub(super) fn is_hard_state_durable(&self, hard_state: HardState) -> bool {
        self.hard_state == hard_state
    }

    /// Returns whether this server's disk has a low average write latency, and its oldest pending
    /// write is not taking unusually long. The leader then expects its own copy of new entries to
    /// count towards the majority soon.
    pub(super) fn is_timely(&self, now_ms: u64) -> bool {
        self.latency.is_timely(self.queue.front().map(|oldest| oldest.submitted_ms), now_ms)
    }

    /// Returns whether the oldest write has been unconfirmed for `limit_ms` or longer.
    pub(super) fn is_stalled(&self, now_ms: u64, limit_ms: u64) -> bool {
        self.queue
            .front()
            .is_some_and(|oldest| now_ms >= oldest.started_ms.saturating_add(limit_ms))
    }

    /// Returns whether this leader's disk is much slower than the followers' disks: its oldest
    /// write has been pending for three times as long as a majority took to store the same entries,
    /// plus `slack_ms`. The factor is three because an equally fast disk may need twice their time,
    /// if the write queues behind another one.
    pub(super) fn is_outpaced(&self, now_ms: u64, slack_ms: u64) -> bool {
        self.queue.front().is_some_and(|PendingWrite { submitted_ms, majority_ms, .. }| {
            majority_ms.is_some_and(|took_ms| now_ms >= submitted_ms + 3 * took_ms + slack_ms)
        })
    }

    /// Times how long the leader's disk has been the bottleneck, so that the leader can step down
    /// if that lasts. `is_blocking` is true while a majority of the voters has stored more than
    /// this disk, or waits for entries to be read from it. Returns how long it has been true during
    /// the oldest pending write, or `None` if it is false or no write is pending.
    pub(super) fn track_blocking(&mut self, is_blocking: bool, now_ms: u64) -> Option<u64> {
        let since_ms = &mut self.queue.front_mut()?.blocking_since_ms;
        *since_ms = is_blocking.then(|| since_ms.unwrap_or(now_ms));
        since_ms.map(|ms| now_ms.saturating_sub(ms))
    }

    /// Records how long the majority took for each pending write whose entries are committed up to
    /// `index`.
    ///
    /// The time counts at the earliest from `link_reset_ms`, the last time that the link to a
    /// follower in that majority broke. A follower cannot store entries while it is disconnected,
    /// so earlier time does not measure its disk.
    pub(super) fn on_commit(&mut self, index: Index, link_reset_ms: u64, now_ms: u64) {
        // Skip the writes that are already measured with a binary search: a slow disk may have
        // thousands of them pending.
        let measured_count = self.queue.partition_point(|pending| pending.majority_ms.is_some());
        for pending in
            self.queue.range_mut(measured_count..).take_while(|pending| pending.last <= index)
        {
            let sendable_ms = pending.submitted_ms.max(link_reset_ms);
            pending.majority_ms = Some(now_ms.saturating_sub(sendable_ms));
        }
    }

    /// Shifts the timestamps of the pending writes by `by_ms`, so that a pause of this process does
    /// not look like a stalled disk.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        for pending in &mut self.queue {
            pending.submitted_ms += by_ms;
            pending.started_ms += by_ms;
            pending.blocking_since_ms = pending.blocking_since_ms.map(|ms| ms + by_ms);
        }
    }

    /// Records that a Ready was submitted to the disk. `last` is the last index of the log once
    /// that Ready is written.
    pub(super) fn submit(
        &mut self,
        number: ReadyNumber,
        hard_state: Option<HardState>,
        last: Index,
        now_ms: u64,
    ) {
        debug_assert!(
            self.queue.back().is_none_or(|newest| newest.number < number),
            "Readys are submitted to the disk in order"
        );

        self.queue.push_back(PendingWrite {
            number,
            hard_state,
            last,
            submitted_ms: now_ms,
            started_ms: now_ms,
            majority_ms: None,
            blocking_since_ms: None,
        });
    }

    /// Records that all Readys up to `number` are durable, and restarts the stall timer for the
    /// next pending write.
    pub(super) fn confirm(&mut self, number: ReadyNumber, now_ms: u64) {
        let Some(oldest) = self.queue.front().filter(|oldest| oldest.number <= number) else {
            return;
        };
        self.latency.record(now_ms.saturating_sub(oldest.submitted_ms));

        while let Some(done) = self.queue.pop_front_if(|oldest| oldest.number <= number) {
            self.hard_state = done.hard_state.unwrap_or(self.hard_state);
            self.index = self.index.max(done.last);
        }
        if let Some(oldest) = self.queue.front_mut() {
            oldest.started_ms = now_ms;
        }
    }

    /// Records that the log was truncated after `last`. Pending writes may contain truncated
    /// entries, which must not count as durable when those writes finish.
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
        let mut durability = DurabilityTracker::recovered(HardState::default(), Index(2));
        durability.submit(ReadyNumber(1), None, Index(5), 0);
        durability.truncate(Index(3));
        durability.submit(ReadyNumber(2), None, Index(4), 0);
        durability.confirm(ReadyNumber(1), 1);
        assert_eq!(durability.index(), Index(3));
        durability.confirm(ReadyNumber(2), 2);
        assert_eq!(durability.index(), Index(4));
    }

    #[test]
    fn a_later_ready_confirms_the_earlier_ones() {
        let mut durability = DurabilityTracker::recovered(HardState::default(), Index(0));
        let voted = HardState { term: Term(3), vote: None };
        durability.submit(ReadyNumber(1), Some(voted), Index(1), 0);
        durability.submit(ReadyNumber(2), None, Index(2), 0);
        durability.confirm(ReadyNumber(2), 1);
        assert!(durability.is_hard_state_durable(voted) && durability.index() == Index(2));
    }

    #[test]
    fn the_absence_of_a_follower_does_not_count_as_a_slow_disk() {
        for (link_reset_ms, is_outpaced) in [(0, false), (4_990, true)] {
            let mut durability = DurabilityTracker::recovered(HardState::default(), Index(0));
            durability.submit(ReadyNumber(1), None, Index(1), 0);
            durability.on_commit(Index(1), link_reset_ms, 5_000);
            assert_eq!(durability.is_outpaced(5_000, 1_200), is_outpaced);
        }
    }

    #[test]
    fn a_disk_that_progresses_is_not_stalled() {
        let mut durability = DurabilityTracker::recovered(HardState::default(), Index(0));
        durability.submit(ReadyNumber(1), None, Index(1), 0);
        durability.submit(ReadyNumber(2), None, Index(2), 0);
        assert!(durability.is_stalled(100, 100));
        durability.confirm(ReadyNumber(1), 100);
        assert!(!durability.is_stalled(199, 100));
        assert!(durability.is_stalled(200, 100));
    }
}
