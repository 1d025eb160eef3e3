//! Spawns tasks with priorities, and provides timers, on whichever back end (io_uring or epoll) the
//! current executor uses. An *executor* is one thread that runs async tasks.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::FutureExt;
use futures_lite::future::yield_now;

use super::{epoll, ring, uring};

/// A scheduling class of tasks. A busy executor divides its time among the classes by CPU shares,
/// so that client load cannot delay heartbeats, votes or disk writes for long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TaskPriority {
    /// The replica (Raft and the state machine), its disk and its peer links. The first task of an
    /// executor has this priority.
    Consensus,
    /// The connections of clients.
    Clients,
    /// Handshakes on the peer port. They have their own class because TLS handshakes are expensive,
    /// and unauthenticated peers can trigger them.
    Handshakes,
}

impl TaskPriority {
    pub(super) const ALL: [TaskPriority; 3] =
        [TaskPriority::Consensus, TaskPriority::Clients, TaskPriority::Handshakes];

    /// Returns the weight of this class in the division of a busy executor's time.
    pub(super) fn shares(self) -> u16 {
        match self {
            TaskPriority::Consensus => 1000,
            TaskPriority::Clients => 100,
            TaskPriority::Handshakes => 100,
        }
    }
}

/// A running task. Awaiting it returns its output.
#[must_use = "dropping a task cancels it"]
pub(crate) enum TaskHandle<T> {
    Uring((glommio::Task<T>, uring::CancelGuard)),
    Epoll(async_task::Task<T>),
}

/// Starts a task with the priority of the caller. The task may run before this function returns.
pub(crate) fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> TaskHandle<T> {
    match epoll::is_current() {
        true => TaskHandle::Epoll(epoll::spawn(epoll::priority(), future)),
        false => TaskHandle::Uring(uring::spawn(None, future)),
    }
}

/// Starts a task with `priority`. The task runs after the caller has yielded.
pub(crate) fn spawn_with_priority<T: 'static>(
    priority: TaskPriority,
    future: impl Future<Output = T> + 'static,
) -> TaskHandle<T> {
    match epoll::is_current() {
        true => TaskHandle::Epoll(epoll::spawn(priority, future)),
        false => TaskHandle::Uring(uring::spawn(Some(priority), future)),
    }
}

/// Runs a blocking call on a disk thread.
pub(crate) async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(call).await.expect("the call does not panic")
}

/// Lets other tasks run if the caller has used its time slice.
pub(crate) async fn yield_if_needed() {
    if epoll::is_slice_over() || uring::is_slice_over() {
        yield_now().await;
    }
}

/// Lets other tasks run, including those whose I/O has completed meanwhile.
pub(crate) async fn yield_to_io() {
    match epoll::is_current() {
        true => yield_now().await,
        false => AsyncTimer::new(Duration::ZERO).await,
    }
}

/// Calls `action` now, and then repeatedly at roughly this interval.
pub(crate) async fn every(interval: Duration, action: impl Fn()) {
    loop {
        action();
        AsyncTimer::lazy(interval).await;
    }
}

impl<T> TaskHandle<T> {
    /// Lets the task keep running after this handle is gone.
    pub(crate) fn detach(self) {
        match self {
            TaskHandle::Uring((task, cancellation)) => {
                std::mem::forget(cancellation);
                drop(task.detach());
            }
            TaskHandle::Epoll(task) => task.detach(),
        }
    }

    /// Stops the task, and waits until its future is dropped.
    pub(crate) async fn cancel(self) {
        match self {
            TaskHandle::Uring((task, cancellation)) => {
                drop(cancellation);
                task.cancel().await
            }
            TaskHandle::Epoll(task) => task.cancel().await,
        };
    }
}

impl<T> Future for TaskHandle<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        match self.get_mut() {
            TaskHandle::Uring((task, _)) => task.poll(cx),
            TaskHandle::Epoll(task) => task.poll(cx),
        }
    }
}

/// A future that completes after a time.
#[must_use = "a timer does nothing unless it is awaited"]
pub enum AsyncTimer {
    /// The timer of the io_uring back end, which has microsecond resolution.
    Uring(ring::RingTimer),
    /// A tokio timer, which rounds up to a millisecond.
    Epoll(Pin<Box<tokio::time::Sleep>>),
}

impl AsyncTimer {
    /// Starts a timer.
    pub fn new(after: Duration) -> AsyncTimer {
        AsyncTimer::start(after, false)
    }

    /// Starts a timer that may end some tens of milliseconds late, to share a wake-up with other
    /// work.
    pub(crate) fn lazy(after: Duration) -> AsyncTimer {
        AsyncTimer::start(after, true)
    }

    fn start(after: Duration, is_lazy: bool) -> AsyncTimer {
        match epoll::is_current() {
            true => AsyncTimer::Epoll(Box::pin(tokio::time::sleep(after))),
            false => AsyncTimer::Uring(ring::RingTimer::new(after, is_lazy)),
        }
    }
}

impl Future for AsyncTimer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match self.get_mut() {
            AsyncTimer::Uring(timer) => timer.poll(cx),
            AsyncTimer::Epoll(timer) => timer.poll(cx),
        }
    }
}
