//! The simulator's queue of scheduled events, ordered by simulated time.
//!
//! Events with the same time happen in the order in which they were scheduled, so a run depends
//! only on its seed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A priority queue of scheduled events, the earliest first.
#[derive(Debug)]
pub(super) struct EventQueue<E> {
    heap: BinaryHeap<Reverse<ScheduledEvent<E>>>,
    scheduled_count: u64,
}

#[derive(Debug)]
struct ScheduledEvent<E> {
    at_us: u64,
    /// Breaks ties between events with the same time, in the order of scheduling.
    sequence: u64,
    event: E,
}

impl<E> Default for EventQueue<E> {
    fn default() -> EventQueue<E> {
        EventQueue { heap: BinaryHeap::new(), scheduled_count: 0 }
    }
}

impl<E> EventQueue<E> {
    /// Schedules `event` for the time `at_us`.
    pub(super) fn push(&mut self, at_us: u64, event: E) {
        self.scheduled_count += 1;
        self.heap.push(Reverse(ScheduledEvent { at_us, sequence: self.scheduled_count, event }));
    }

    /// Removes the next event that is due by `until_us`, and returns it with its time.
    pub(super) fn pop(&mut self, until_us: u64) -> Option<(u64, E)> {
        if self.heap.peek()?.0.at_us > until_us {
            return None;
        }
        self.heap.pop().map(|Reverse(scheduled)| (scheduled.at_us, scheduled.event))
    }
}

impl<E> PartialEq for ScheduledEvent<E> {
    fn eq(&self, other: &ScheduledEvent<E>) -> bool {
        (self.at_us, self.sequence) == (other.at_us, other.sequence)
    }
}

impl<E> Eq for ScheduledEvent<E> {}

impl<E> PartialOrd for ScheduledEvent<E> {
    fn partial_cmp(&self, other: &ScheduledEvent<E>) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for ScheduledEvent<E> {
    fn cmp(&self, other: &ScheduledEvent<E>) -> std::cmp::Ordering {
        (self.at_us, self.sequence).cmp(&(other.at_us, other.sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_in_the_planned_order() {
        let mut queue = EventQueue::default();
        queue.push(20, "c");
        queue.push(10, "a");
        queue.push(10, "b");
        assert_eq!(queue.pop(15), Some((10, "a")));
        assert_eq!(queue.pop(15), Some((10, "b")));
        assert_eq!(queue.pop(15), None);
        assert_eq!(queue.pop(20), Some((20, "c")));
    }
}
