//! The io_uring back end of an *executor* (one thread that runs async tasks): glommio's tasks and
//! queues, over one [`RingReactor`], which drives the io_uring instance (the *ring*).
//!
//! glommio's own reactor needs ten system calls and a memory barrier for each sleep. This module
//! therefore keeps all I/O, timers and cross-thread wakes away from it. Tasks get this module's
//! wakers instead, which count the runnable tasks. When no task is runnable or a time slice ends,
//! an extra reactor task polls the ring. From glommio's point of view some task is always runnable,
//! so the thread only ever sleeps on the ring.
//!
//! This relies on undocumented behaviour of glommio's scheduler, so `Cargo.toml` pins its version.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};
use std::{io, mem};

use futures_lite::FutureExt;
use glommio::{Latency, LocalExecutor, LocalExecutorBuilder, Shares, TaskQueueHandle};
use io_uring::{IoUring, Probe};
use nix::poll::PollFlags;
use nix::sys::eventfd::{EfdFlags, EventFd};
use slab::Slab;

use super::TaskPriority;
use super::ring::{RingFeatures, RingReactor, RingRequest};

/// The time after which a busy executor polls for new I/O, and lets glommio choose a task queue
/// again.
const SLICE: Duration = Duration::from_millis(2);
/// The preemption interval passed to glommio: 68 years, in effect never. This module polls its own
/// io_uring instance, so glommio must not interrupt tasks to run its own, more expensive I/O
/// reactor.
const UNUSED_SLICE: Duration = Duration::from_secs(i32::MAX as u64);

thread_local! {
    static TASKS: RefCell<Option<TaskTable>> = const { RefCell::new(None) };
    static RING: RefCell<Option<RingReactor>> = const { RefCell::new(None) };
    /// The task queues of this thread's executor, by priority.
    static QUEUES: Cell<[TaskQueueHandle; TaskPriority::ALL.len()]> = Cell::default();
}

/// An executor that has not run yet.
pub(super) struct UringExecutor {
    executor: LocalExecutor,
    ring: RingReactor,
    inbox: Arc<RemoteWakeQueue>,
}

/// The tasks of this thread's executor. A task's *key* is its index in `all`.
struct TaskTable {
    /// For each task: whether it has been woken and not polled since, and the waker that makes
    /// glommio schedule it. The flags let the executor count the runnable tasks, and so know when
    /// it may sleep.
    all: Slab<(bool, Waker)>,
    /// The number of runnable tasks in `all`.
    runnable_count: usize,
    /// The waker of the task that submits io_uring requests and collects their completions. It is
    /// woken when no other task is runnable, or when the time slice has ended.
    reactor: Option<Waker>,
    slice_end: Instant,
    /// True once the future passed to `run` has completed. The executor is then shutting down, and
    /// neither wakes nor polls the remaining tasks.
    is_stopped: bool,
    inbox: Arc<RemoteWakeQueue>,
}

/// Collects the wakes that other threads send to this executor's tasks.
struct RemoteWakeQueue {
    state: Mutex<RemoteWakes>,
    wake_fd: EventFd,
}

#[derive(Default)]
struct RemoteWakes {
    /// The keys of the woken tasks.
    keys: Vec<usize>,
    /// True if the executor's thread is asleep or about to sleep. Another thread that wakes one of
    /// its tasks must then also write to the executor's eventfd, which ends the sleep; otherwise it
    /// saves that system call.
    is_sleeping: bool,
}

/// Wakes a task from any thread. After the task has ended, its key may be reused, which only causes
/// a harmless spurious wake.
struct TaskWaker(usize, Arc<RemoteWakeQueue>);

/// Removes a task from [`TaskTable`] when the task's future is dropped.
struct TaskGuard(usize);

/// Marks a task as runnable when its handle is dropped, because glommio must run a cancelled task
/// once more to drop its future.
pub(crate) struct CancelGuard(usize);

/// Checks that all three io_uring system calls are allowed, by making each one once. glommio would
/// panic if one were denied.
///
/// # Errors
/// When this process cannot use io_uring.
pub(crate) fn probe() -> io::Result<()> {
    let ring = IoUring::new(8)?;
    ring.submitter().register_probe(&mut Probe::new())?;
    ring.submit().map(drop)
}

impl UringExecutor {
    pub(super) fn new(features: RingFeatures) -> io::Result<UringExecutor> {
        probe()?;
        let builder = LocalExecutorBuilder::default().preempt_timer(UNUSED_SLICE).io_memory(0);
        let executor = builder.make().map_err(|error| io::Error::other(error.to_string()))?;
        let wake_fd = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        let ring = RingReactor::new(features)?;
        let inbox = Arc::new(RemoteWakeQueue { state: Mutex::default(), wake_fd });
        Ok(UringExecutor { executor, ring, inbox })
    }

    pub(super) fn run<T>(self, main: impl Future<Output = T>) -> T {
        let UringExecutor { executor, ring, inbox } = self;
        RING.set(Some(ring));
        TASKS.set(Some(TaskTable {
            all: Slab::new(),
            runnable_count: 0,
            reactor: None,
            slice_end: Instant::now() + SLICE,
            is_stopped: false,
            inbox: Arc::clone(&inbox),
        }));

        let output = executor.run(async {
            let queue = |shares: u16, name: &str| {
                let shares = Shares::Static(shares.into());
                glommio::executor().create_task_queue(shares, Latency::NotImportant, name)
            };
            QUEUES.set(TaskPriority::ALL.map(|priority| match priority {
                // glommio's default queue already has 1000 CPU shares, the weight of `Consensus`,
                // so that priority needs no queue of its own.
                TaskPriority::Consensus => TaskQueueHandle::default(),
                _ => queue(priority.shares(), &format!("{priority:?}")),
            }));

            let reactor = glommio::spawn_local_into(run_reactor(inbox), queue(1000, "reactor"));
            let (main_task, _) = register_task(main);
            let output = main_task.await;
            with_tasks(|tasks| tasks.is_stopped = true);
            drop(reactor);
            output
        });

        // Submit the pending cancellations. The kernel keeps a dropped socket open until its poll
        // request is cancelled.
        with_ring(RingReactor::flush);
        // Leak the wakers that glommio gave the remaining tasks. Its executor has stopped, and they
        // can neither be used nor dropped after that.
        mem::forget(TASKS.take().map(|tasks| (tasks.all, tasks.reactor)));
        RING.set(None);
        output
    }
}

/// Returns whether this thread's executor uses the io_uring back end.
pub(super) fn is_current() -> bool {
    TASKS.with_borrow(Option::is_some)
}

pub(super) fn is_slice_over() -> bool {
    try_with_tasks(|tasks| Instant::now() >= tasks.slice_end).unwrap_or(false)
}

/// Starts a task. Without a `priority`, the task inherits the caller's and starts running
/// immediately.
pub(super) fn spawn<T: 'static>(
    priority: Option<TaskPriority>,
    future: impl Future<Output = T> + 'static,
) -> (glommio::Task<T>, CancelGuard) {
    let (future, key) = register_task(future);
    let task = match priority {
        None => glommio::spawn_local(future),
        Some(priority) => glommio::spawn_local_into(future, QUEUES.get()[priority as usize])
            .expect("a queue exists as long as its executor"),
    };
    (task, CancelGuard(key))
}

pub(super) fn with_ring<T>(action: impl FnOnce(&mut RingReactor) -> T) -> T {
    RING.with_borrow_mut(|ring| action(ring.as_mut().expect("this thread is an executor")))
}

/// Calls `action` with this thread's ring, or does nothing if the executor has already stopped.
pub(super) fn try_with_ring(action: impl FnOnce(&mut RingReactor)) {
    let _ = RING.try_with(|ring| ring.borrow_mut().as_mut().map(action));
}

fn with_tasks<T>(action: impl FnOnce(&mut TaskTable) -> T) -> T {
    try_with_tasks(action).expect("this thread is an executor")
}

fn try_with_tasks<T>(action: impl FnOnce(&mut TaskTable) -> T) -> Option<T> {
    TASKS.try_with(|tasks| tasks.borrow_mut().as_mut().map(action)).ok().flatten()
}

/// Registers a new, runnable task in [`TaskTable`]. Returns the wrapped future for glommio to poll,
/// and the task's key.
fn register_task<T>(future: impl Future<Output = T>) -> (impl Future<Output = T>, usize) {
    let (key, inbox) = with_tasks(|tasks| {
        tasks.runnable_count += 1;
        (tasks.all.insert((true, Waker::noop().clone())), Arc::clone(&tasks.inbox))
    });

    // Tuple fields drop in order. The future must be dropped before the guard, because dropping it
    // may wake other tasks.
    let mut task = (Box::pin(future), TaskGuard(key), Waker::from(Arc::new(TaskWaker(key, inbox))));
    let poll = move |cx: &mut Context<'_>| {
        let (future, TaskGuard(key), waker) = &mut task;
        if !with_tasks(|tasks| tasks.begin_poll(*key, cx.waker())) {
            return Poll::Pending;
        }
        let poll = future.as_mut().poll(&mut Context::from_waker(waker));
        with_tasks(TaskTable::end_poll);
        poll
    };
    (poll_fn(poll), key)
}

/// The reactor task: polls the ring whenever no task is runnable or a time slice has ended.
async fn run_reactor(inbox: Arc<RemoteWakeQueue>) {
    let mut woken = Vec::new();
    let mut wake_fd_poll = RingRequest::readiness(inbox.wake_fd.as_fd(), PollFlags::POLLIN);
    poll_fn(|cx| {
        let mut is_due = with_tasks(|tasks| {
            tasks.reactor.get_or_insert_with(|| cx.waker().clone());
            !tasks.is_stopped && (tasks.runnable_count == 0 || Instant::now() >= tasks.slice_end)
        });

        while is_due {
            with_ring(RingReactor::ensure_submission_space);
            if wake_fd_poll.poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                // Reset the eventfd. The read fails only if nothing was written to it, which is
                // harmless.
                let _ = inbox.wake_fd.read();
                wake_fd_poll = RingRequest::readiness(inbox.wake_fd.as_fd(), PollFlags::POLLIN);
            }

            let may_sleep = with_tasks(|tasks| tasks.apply_remote_wakes(true));
            with_ring(|ring| ring.submit_and_poll(may_sleep, &mut woken));
            woken.drain(..).for_each(Waker::wake);
            is_due = with_tasks(|tasks| {
                tasks.slice_end = Instant::now() + SLICE;
                tasks.apply_remote_wakes(false)
            });
        }
        Poll::Pending
    })
    .await
}

impl TaskTable {
    fn wake(&mut self, key: usize) {
        if let Some((is_runnable @ false, waker)) = self.all.get_mut(key)
            && !self.is_stopped
        {
            *is_runnable = true;
            self.runnable_count += 1;
            waker.wake_by_ref();
        }
    }

    /// Marks the tasks that other threads have woken as runnable. Returns true if no task is
    /// runnable afterwards, so that the executor may sleep. If `will_sleep` is true and no task was
    /// runnable, also tells the next waking thread to write to the executor's eventfd, which ends
    /// the sleep.
    fn apply_remote_wakes(&mut self, will_sleep: bool) -> bool {
        let mut state = self.inbox.state();
        let keys = mem::take(&mut state.keys);
        state.is_sleeping = will_sleep && self.runnable_count == 0;
        drop(state);
        for key in keys {
            self.wake(key);
        }
        self.runnable_count == 0
    }

    /// Called just before the task `key` is polled: clears its runnable flag, and stores the waker
    /// with which glommio can schedule it again. Returns false if the executor is shutting down;
    /// the task must then not be polled.
    fn begin_poll(&mut self, key: usize, waker: &Waker) -> bool {
        let (is_runnable, stored_waker) = &mut self.all[key];
        stored_waker.clone_from(waker);
        if mem::take(is_runnable) {
            self.runnable_count -= 1;
        }
        !self.is_stopped
    }

    /// Called after a task was polled or dropped. If no task is runnable or the time slice has
    /// ended, wakes the reactor task, which submits io_uring requests and collects their
    /// completions.
    fn end_poll(&mut self) {
        if self.runnable_count > 0 {
            if Instant::now() < self.slice_end {
                return;
            }
            // The time slice has ended, but tasks are still runnable. Polling glommio's yield
            // future once makes it switch task queues, so that the task that polls io_uring gets to
            // run and I/O is not starved.
            let glommio = glommio::executor();
            let _ =
                pin!(glommio.yield_task_queue_now()).poll(&mut Context::from_waker(Waker::noop()));
        }
        if !self.is_stopped
            && let Some(reactor) = &self.reactor
        {
            reactor.wake_by_ref();
        }
    }
}

impl RemoteWakeQueue {
    fn state(&self) -> MutexGuard<'_, RemoteWakes> {
        self.state.lock().expect("no task runs under this lock")
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let TaskWaker(key, inbox) = &**self;
        let wake_locally =
            |tasks: &mut TaskTable| Arc::ptr_eq(&tasks.inbox, inbox).then(|| tasks.wake(*key));
        if try_with_tasks(wake_locally).flatten().is_some() {
            return;
        }

        let mut state = inbox.state();
        state.keys.push(*key);
        if mem::take(&mut state.is_sleeping) {
            drop(state);
            inbox.wake_fd.write(1).expect("the bell is read");
        }
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        try_with_tasks(|tasks| {
            let (was_runnable, waker) = tasks.all.remove(self.0);
            if was_runnable {
                tasks.runnable_count -= 1;
            }
            tasks.end_poll();
            waker
        });
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        try_with_tasks(|tasks| tasks.wake(self.0));
    }
}
