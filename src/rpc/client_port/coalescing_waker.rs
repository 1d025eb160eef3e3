//! A waker that keeps a connection's task from rescheduling itself for work that its current time
//! slice (one poll of the task) will do anyway.
//!
//! `h2` wakes the connection's task whenever something is queued, and that same task does all the
//! queueing. So while the task is running, this waker only records a wake, and does not schedule
//! another poll.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Wake, Waker};

/// The waker that a connection's task passes to `h2` and to its calls. While the task is running,
/// it only records a wake instead of scheduling the task again.
pub(super) struct CoalescingWaker {
    task: Waker,
    is_running: AtomicBool,
    is_woken: AtomicBool,
}

impl CoalescingWaker {
    pub(super) fn new(task: Waker) -> CoalescingWaker {
        CoalescingWaker {
            task,
            is_running: AtomicBool::new(false),
            is_woken: AtomicBool::new(false),
        }
    }

    /// Marks the start of the task's time slice. From now on, wakes are only recorded.
    pub(super) fn begin(&self) {
        self.is_woken.store(false, SeqCst);
        self.is_running.store(true, SeqCst);
    }

    /// Returns true if a wake was recorded since the last call, and clears it. The caller must then
    /// handle the wake in this time slice.
    pub(super) fn take_woken(&self) -> bool {
        self.is_woken.swap(false, SeqCst)
    }

    /// Marks the end of the task's time slice, so that wakes schedule the task again. Schedules it
    /// at once if a recorded wake was not handled.
    pub(super) fn end(&self) {
        self.is_running.store(false, SeqCst);
        if self.take_woken() {
            self.task.wake_by_ref();
        }
    }
}

impl Wake for CoalescingWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // `end` clears `is_running` and then reads `is_woken`, which is the opposite order. So at
        // least one side sees the other's store, and no wake is lost.
        self.is_woken.store(true, SeqCst);
        if !self.is_running.load(SeqCst) {
            self.task.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn a_wake_schedules_the_task_outside_a_time_slice_and_is_recorded_within() {
        let count = Arc::new(Count::default());
        let coalescing = Arc::new(CoalescingWaker::new(Waker::from(Arc::clone(&count))));
        let waker = Waker::from(Arc::clone(&coalescing));
        waker.wake_by_ref();
        assert_eq!(count.0.load(SeqCst), 1);

        coalescing.begin();
        waker.wake_by_ref();
        assert!(coalescing.take_woken() && !coalescing.take_woken());
        coalescing.end();
        assert_eq!(count.0.load(SeqCst), 1, "the turn handled the wake");

        coalescing.begin();
        waker.wake_by_ref();
        coalescing.end();
        assert_eq!(count.0.load(SeqCst), 2, "the turn did not handle the wake");
    }
}
