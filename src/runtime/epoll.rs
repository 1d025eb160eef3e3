//! The epoll back end: tokio's sockets, timers and blocking threads, under a scheduler with
//! priorities.
//!
//! tokio runs tasks in the order in which they are woken, so a heartbeat could wait behind
//! thousands of connections. This module therefore keeps one run queue per priority. A single tokio
//! task serves the queues in rounds, each until it is empty or has used up its time slices.
//!
//! An *executor* is one thread that runs tasks. Each priority has a number of *CPU shares*, its
//! weight when several priorities are busy, which determines its time slices per round.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};
use std::{io, panic};

use async_task::{Runnable, Task};
use futures_lite::future::or;

use super::{TaskPriority, with_disk_threads};

/// The time after which a busy run queue pauses, so that the scheduler can look for new I/O.
const SLICE_TIME: Duration = Duration::from_micros(1500);
/// Converts the scheduling weight of a task priority (its CPU shares) to time slices: in each pass
/// over the run queues, a priority may run for its weight divided by this many slices.
const SHARES_PER_SLICE: u16 = 100;
/// The scheduler polls for new I/O before the next round if it has not done so for this long.
const IO_INTERVAL: Duration = Duration::from_millis(1);

thread_local! {
    static SCHEDULER: RefCell<Option<Arc<EpollScheduler>>> = const { RefCell::new(None) };
    /// The priority of the running task, and the end of its queue's time slice.
    static SLICE: Cell<Option<(TaskPriority, Instant)>> = const { Cell::new(None) };
}

/// Runs the tasks of one executor by priority. The queues are behind a lock because other threads
/// can wake tasks too.
#[derive(Default)]
struct EpollScheduler(Mutex<RunQueues>);

#[derive(Default)]
struct RunQueues {
    runnable: [VecDeque<Runnable>; TaskPriority::ALL.len()],
    /// The waker of the scheduler's own tokio task, set while all run queues are empty and it
    /// sleeps. Making a task runnable wakes it.
    idle_waker: Option<Waker>,
}

pub(super) fn run<T>(main: impl Future<Output = T>) -> io::Result<T> {
    let tokio = with_disk_threads().enable_all().build()?;
    let scheduler = Arc::new(EpollScheduler::default());
    SCHEDULER.set(Some(Arc::clone(&scheduler)));
    // `unconstrained` disables tokio's cooperative budget, because the time slices already limit
    // how long tasks run.
    let scheduling = tokio.spawn(tokio::task::unconstrained(scheduler.run()));
    let panicked = async {
        let error = scheduling.await.expect_err("only a panic ends the scheduler");
        panic::resume_unwind(error.into_panic())
    };
    let output = tokio.block_on(or(main, panicked));
    SCHEDULER.set(None);
    Ok(output)
}

/// Returns whether this thread's executor uses the epoll back end.
pub(super) fn is_current() -> bool {
    SCHEDULER.with_borrow(Option::is_some)
}

/// Returns the priority of the running task.
pub(super) fn priority() -> TaskPriority {
    SLICE.get().map_or(TaskPriority::Consensus, |(priority, _)| priority)
}

pub(super) fn is_slice_over() -> bool {
    SLICE.get().is_some_and(|(_, end)| Instant::now() >= end)
}

pub(super) fn spawn<T: 'static>(
    priority: TaskPriority,
    future: impl Future<Output = T> + 'static,
) -> Task<T> {
    let scheduler = SCHEDULER.with_borrow(Clone::clone).expect("this thread is an executor");
    let (runnable, task) = async_task::spawn_local(future, move |runnable| {
        let mut queues = scheduler.queues();
        queues.runnable[priority as usize].push_back(runnable);
        let idle_waker = queues.idle_waker.take();
        drop(queues);
        if let Some(waker) = idle_waker {
            waker.wake();
        }
    });
    runnable.schedule();
    task
}

impl EpollScheduler {
    async fn run(self: Arc<Self>) {
        let mut polled_at = Instant::now();
        loop {
            if self.wait_for_tasks().await {
                polled_at = Instant::now();
            } else if polled_at.elapsed() >= IO_INTERVAL {
                // tokio polls sockets and timers before it resumes a task that has yielded.
                tokio::task::yield_now().await;
                polled_at = Instant::now();
            }

            for priority in TaskPriority::ALL {
                // A priority may run for several time slices in a row; yield to tokio between them,
                // so that it polls the sockets. Otherwise, on a thread whose tasks all serve
                // clients at one priority, new I/O would go unnoticed until all those slices were
                // used.
                let mut slices = priority.shares() / SHARES_PER_SLICE;
                while self.run_slice(priority) && slices > 1 {
                    slices -= 1;
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Waits until a task can run. Returns whether it had to wait.
    async fn wait_for_tasks(&self) -> bool {
        let mut has_waited = false;
        poll_fn(|cx| {
            let mut queues = self.queues();
            if !queues.runnable.iter().all(VecDeque::is_empty) {
                return Poll::Ready(has_waited);
            }
            has_waited = true;
            queues.idle_waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Runs the tasks of one priority until their queue is empty or the time slice ends. Returns
    /// true if the slice has ended.
    fn run_slice(&self, priority: TaskPriority) -> bool {
        let next = || self.queues().runnable[priority as usize].pop_front();
        SLICE.set(Some((priority, Instant::now() + SLICE_TIME)));
        let mut is_over = false;
        while !is_over && let Some(runnable) = next() {
            runnable.run();
            is_over = is_slice_over();
        }
        SLICE.set(None);
        is_over
    }

    fn queues(&self) -> MutexGuard<'_, RunQueues> {
        self.0.lock().expect("no task runs under this lock")
    }
}
