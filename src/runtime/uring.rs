//! The io_uring back end: glommio's tasks and queues, over one [`Ring`].
//!
//! glommio's own reactor needs ten system calls and a memory barrier for each sleep. This module therefore keeps all I/O, timers and cross-thread wakes away from it. Tasks get this module's wakers instead, which count the runnable tasks. When no task is runnable or a time slice ends, an extra reactor task polls the ring. From glommio's point of view some task is always runnable, so the thread only ever sleeps on the ring.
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

use super::Priority;
use super::ring::{Features, Request, Ring};

/// The time after which a busy executor polls for new I/O, and lets glommio choose a task queue again.
const SLICE: Duration = Duration::from_millis(2);
/// The time slice passed to glommio: 68 years, so that it never preempts a queue to run its own reactor.
const UNUSED_SLICE: Duration = Duration::from_secs(i32::MAX as u64);

thread_local! {
    static TASKS: RefCell<Option<Tasks>> = const { RefCell::new(None) };
    static RING: RefCell<Option<Ring>> = const { RefCell::new(None) };
    /// The task queues of this thread's executor, by priority.
    static QUEUES: Cell<[TaskQueueHandle; Priority::ALL.len()]> = Cell::default();
}

/// An executor that has not run yet.
pub(super) struct Executor(LocalExecutor, Ring, Arc<Inbox>);

struct Tasks {
    /// For each task: whether it is runnable, and the waker that glommio has given it.
    all: Slab<(bool, Waker)>,
    /// The number of runnable tasks in `all`.
    runnable: usize,
    /// Wakes the reactor task, which polls the ring.
    reactor: Option<Waker>,
    slice_end: Instant,
    /// The main task has ended, so no other task may run again.
    is_over: bool,
    inbox: Arc<Inbox>,
}

/// Collects the wakes that other threads send to this executor's tasks.
struct Inbox {
    /// The keys of the woken tasks, and whether the executor is about to sleep, in which case a waker must also write to the eventfd.
    state: Mutex<(Vec<usize>, bool)>,
    bell: EventFd,
}

/// Wakes a task from any thread. After the task has ended, its key may be reused, which only causes a harmless spurious wake.
struct TaskWaker(usize, Arc<Inbox>);

/// Removes a task from [`Tasks`] when the task's future is dropped.
struct Entry(usize);

/// Marks a task as runnable when its handle is dropped, because glommio must run a cancelled task once more to drop its future.
pub(crate) struct Cancellation(usize);

/// Checks that all three io_uring system calls are allowed, by making each one once. glommio would panic if one were denied.
///
/// # Errors
/// When this process cannot use io_uring.
pub(crate) fn probe() -> io::Result<()> {
    let ring = IoUring::new(8)?;
    ring.submitter().register_probe(&mut Probe::new())?;
    ring.submit().map(drop)
}

impl Executor {
    pub(super) fn new(features: Features) -> io::Result<Executor> {
        probe()?;
        let builder = LocalExecutorBuilder::default().preempt_timer(UNUSED_SLICE).io_memory(0);
        let executor = builder.make().map_err(|error| io::Error::other(error.to_string()))?;
        let bell = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Executor(
            executor,
            Ring::new(features)?,
            Arc::new(Inbox { state: Mutex::default(), bell }),
        ))
    }

    pub(super) fn run<T>(self, main: impl Future<Output = T>) -> T {
        let Executor(executor, ring, inbox) = self;
        RING.set(Some(ring));
        TASKS.set(Some(Tasks {
            all: Slab::new(),
            runnable: 0,
            reactor: None,
            slice_end: Instant::now() + SLICE,
            is_over: false,
            inbox: Arc::clone(&inbox),
        }));

        let output = executor.run(async {
            let queue = |shares: u16, name: &str| {
                let shares = Shares::Static(shares.into());
                glommio::executor().create_task_queue(shares, Latency::NotImportant, name)
            };
            QUEUES.set(Priority::ALL.map(|priority| match priority {
                // glommio gives its default queue 1000 shares.
                Priority::Consensus => TaskQueueHandle::default(),
                _ => queue(priority.shares(), &format!("{priority:?}")),
            }));

            let reactor = glommio::spawn_local_into(react(inbox), queue(1000, "reactor"));
            let output = counted(main).0.await;
            with_tasks(|tasks| tasks.is_over = true);
            drop(reactor);
            output
        });

        // Submit the pending cancellations. The kernel keeps a dropped socket open until its poll request is cancelled.
        with_ring(Ring::flush);
        // Leak glommio's wakers, because they cannot be used or dropped after its executor has stopped.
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

/// Starts a task. Without a `priority`, the task inherits the caller's and starts running immediately.
pub(super) fn spawn<T: 'static>(
    priority: Option<Priority>,
    future: impl Future<Output = T> + 'static,
) -> (glommio::Task<T>, Cancellation) {
    let (future, key) = counted(future);
    let task = match priority {
        None => glommio::spawn_local(future),
        Some(priority) => glommio::spawn_local_into(future, QUEUES.get()[priority as usize])
            .expect("a queue exists as long as its executor"),
    };
    (task, Cancellation(key))
}

pub(super) fn with_ring<T>(act: impl FnOnce(&mut Ring) -> T) -> T {
    RING.with_borrow_mut(|ring| act(ring.as_mut().expect("this thread is an executor")))
}

/// Calls `act` with this thread's ring, or does nothing if the executor has already stopped.
pub(super) fn try_with_ring(act: impl FnOnce(&mut Ring)) {
    let _ = RING.try_with(|ring| ring.borrow_mut().as_mut().map(act));
}

fn with_tasks<T>(act: impl FnOnce(&mut Tasks) -> T) -> T {
    try_with_tasks(act).expect("this thread is an executor")
}

fn try_with_tasks<T>(act: impl FnOnce(&mut Tasks) -> T) -> Option<T> {
    TASKS.try_with(|tasks| tasks.borrow_mut().as_mut().map(act)).ok().flatten()
}

/// Registers a new, runnable task in [`Tasks`]. Returns the wrapped future for glommio to poll, and the task's key.
fn counted<T>(future: impl Future<Output = T>) -> (impl Future<Output = T>, usize) {
    let (key, inbox) = with_tasks(|tasks| {
        tasks.runnable += 1;
        (tasks.all.insert((true, Waker::noop().clone())), Arc::clone(&tasks.inbox))
    });

    // Tuple fields drop in order. The future must be dropped before the guard, because dropping it may wake other tasks.
    let mut task = (Box::pin(future), Entry(key), Waker::from(Arc::new(TaskWaker(key, inbox))));
    let poll = move |cx: &mut Context<'_>| {
        let (future, entry, waker) = &mut task;
        if !with_tasks(|tasks| tasks.begin_poll(entry.0, cx.waker())) {
            return Poll::Pending;
        }
        let poll = future.as_mut().poll(&mut Context::from_waker(waker));
        with_tasks(Tasks::end_poll);
        poll
    };
    (poll_fn(poll), key)
}

/// The reactor task: polls the ring whenever no task is runnable or a time slice has ended.
async fn react(inbox: Arc<Inbox>) {
    let mut woken = Vec::new();
    let mut bell = Request::readiness(inbox.bell.as_fd(), PollFlags::POLLIN);
    poll_fn(|cx| {
        let mut is_due = with_tasks(|tasks| {
            tasks.reactor.get_or_insert_with(|| cx.waker().clone());
            !tasks.is_over && (tasks.runnable == 0 || Instant::now() >= tasks.slice_end)
        });

        while is_due {
            with_ring(Ring::make_room);
            if bell.poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                // Reset the eventfd. The read fails only if nothing was written to it, which is harmless.
                let _ = inbox.bell.read();
                bell = Request::readiness(inbox.bell.as_fd(), PollFlags::POLLIN);
            }

            let may_sleep = with_tasks(|tasks| tasks.take_wakes(true));
            with_ring(|ring| ring.turn(may_sleep, &mut woken));
            woken.drain(..).for_each(Waker::wake);
            is_due = with_tasks(|tasks| {
                tasks.slice_end = Instant::now() + SLICE;
                tasks.take_wakes(false)
            });
        }
        Poll::Pending
    })
    .await
}

impl Tasks {
    fn wake(&mut self, key: usize) {
        if let Some((is_runnable @ false, waker)) = self.all.get_mut(key)
            && !self.is_over
        {
            *is_runnable = true;
            self.runnable += 1;
            waker.wake_by_ref();
        }
    }

    /// Applies the wakes from other threads, and returns true if no task is runnable afterwards. If the executor `will_sleep` and no task was runnable, the next wake from another thread also writes to the eventfd.
    fn take_wakes(&mut self, will_sleep: bool) -> bool {
        let mut state = self.inbox.state();
        let keys = mem::take(&mut state.0);
        state.1 = will_sleep && self.runnable == 0;
        drop(state);
        keys.into_iter().for_each(|key| self.wake(key));
        self.runnable == 0
    }

    /// Marks a task as no longer runnable, and stores its glommio waker. Returns false if the executor has stopped, in which case the task must not be polled.
    fn begin_poll(&mut self, key: usize, waker: &Waker) -> bool {
        let (is_runnable, known) = &mut self.all[key];
        known.clone_from(waker);
        if mem::take(is_runnable) {
            self.runnable -= 1;
        }
        !self.is_over
    }

    /// Wakes the reactor task if no task is runnable or the time slice has ended.
    fn end_poll(&mut self) {
        if self.runnable > 0 {
            if Instant::now() < self.slice_end {
                return;
            }
            // Polling this future once makes glommio switch to another task queue, so that the reactor task gets to run.
            let glommio = glommio::executor();
            let _ =
                pin!(glommio.yield_task_queue_now()).poll(&mut Context::from_waker(Waker::noop()));
        }
        self.reactor.iter().filter(|_| !self.is_over).for_each(Waker::wake_by_ref);
    }
}

impl Inbox {
    fn state(&self) -> MutexGuard<'_, (Vec<usize>, bool)> {
        self.state.lock().expect("no task runs under this lock")
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let TaskWaker(key, inbox) = &**self;
        let here = |tasks: &mut Tasks| Arc::ptr_eq(&tasks.inbox, inbox).then(|| tasks.wake(*key));
        if try_with_tasks(here).flatten().is_some() {
            return;
        }

        let mut state = inbox.state();
        state.0.push(*key);
        if mem::take(&mut state.1) {
            drop(state);
            inbox.bell.write(1).expect("the bell is read");
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        try_with_tasks(|tasks| {
            let (was_runnable, waker) = tasks.all.remove(self.0);
            if was_runnable {
                tasks.runnable -= 1;
            }
            tasks.end_poll();
            waker
        });
    }
}

impl Drop for Cancellation {
    fn drop(&mut self) {
        try_with_tasks(|tasks| tasks.wake(self.0));
    }
}
