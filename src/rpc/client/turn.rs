//! Keeps a task from scheduling itself for work that its current turn will do anyway.
//!
//! `h2` wakes the connection's task whenever something is queued, and that task itself does all the
//! queueing. So the waker in this module only records a wake during a turn, and does not schedule
//! another one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Wake, Waker};

/// The waker that one connection's task passes to `h2` and its calls.
pub(super) struct Turn {
    task: Waker,
    running: AtomicBool,
    woken: AtomicBool,
}

impl Turn {
    pub(super) fn new(task: Waker) -> Turn {
        Turn { task, running: AtomicBool::new(false), woken: AtomicBool::new(false) }
    }

    /// Begins a turn. Wakes are recorded from now on.
    pub(super) fn begin(&self) {
        self.woken.store(false, SeqCst);
        self.running.store(true, SeqCst);
    }

    /// Returns true if a wake came since the last call. This turn must then handle it.
    pub(super) fn take_woken(&self) -> bool {
        self.woken.swap(false, SeqCst)
    }

    /// Ends a turn: wakes schedule the task again, an unhandled one at once.
    pub(super) fn end(&self) {
        self.running.store(false, SeqCst);
        if self.take_woken() {
            self.task.wake_by_ref();
        }
    }
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // `end` does this in reverse order, so one of the two sees the other's store.
        self.woken.store(true, SeqCst);
        if !self.running.load(SeqCst) {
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
    fn a_wake_schedules_the_task_outside_a_turn_and_is_recorded_within() {
        let count = Arc::new(Count::default());
        let turn = Arc::new(Turn::new(Waker::from(Arc::clone(&count))));
        let waker = Waker::from(Arc::clone(&turn));
        waker.wake_by_ref();
        assert_eq!(count.0.load(SeqCst), 1);

        turn.begin();
        waker.wake_by_ref();
        assert!(turn.take_woken() && !turn.take_woken());
        turn.end();
        assert_eq!(count.0.load(SeqCst), 1, "the turn handled the wake");

        turn.begin();
        waker.wake_by_ref();
        turn.end();
        assert_eq!(count.0.load(SeqCst), 2, "the turn did not handle the wake");
    }
}
