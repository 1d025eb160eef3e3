//! Schedules the connections of one executor (a thread that runs tasks) so that each client address
//! gets a fair share of its time.
//!
//! An executor runs its tasks in the order in which they were woken. A call needs two time slices
//! (polls of its connection's task), one for the request and one for the response, so it would wait
//! twice behind all connections of a busy client. Woken connections therefore wait in a
//! [`FairQueue`]. Only the next few are released, which means that their tasks are woken and enter
//! the executor's run queue:
//!
//! ```text
//!   socket, timer, service ── wake ──> FairQueue ── release ──> run queue ──> time slice
//!                                          ^                                      |
//!                                          +──── each slice releases the next ────+
//! ```
//!
//! The short run queue also benefits the executor's other tasks, such as the acceptor and the
//! messages between executors. Handshakes run in the connection's task, so they are scheduled in
//! the same way.
//!
//! This fairness does not extend to the Raft log: a write still waits behind the writes that the
//! leader already has in flight. `replica/flow/window.rs` limits those. A lower limit would shorten
//! that wait, but would cost bulk writers throughput, most of all on slow disks.

mod queue;

use std::future::poll_fn;
use std::mem;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Instant;

use crate::runtime;
use queue::FairQueue;
pub(super) use queue::QUANTUM;

/// Decides when each connection of one executor runs. The queue has a lock because any thread may
/// use a waker.
#[derive(Default)]
pub(super) struct ConnectionScheduler(Mutex<FairQueue<Waker>>);

/// A waker that puts its connection in the fair queue. After the connection has ended, its key may
/// be reused, and a late wake then causes a harmless extra poll of another connection.
struct SchedulerWaker {
    scheduler: Arc<ConnectionScheduler>,
    key: usize,
}

/// Keeps a connection registered in the fair queue, and removes it when dropped.
struct QueueGuard<'a> {
    scheduler: &'a ConnectionScheduler,
    key: usize,
}

impl ConnectionScheduler {
    /// Runs `connection` to completion, polling it only when the fair queue schedules it. `origin`
    /// is the client address whose share it uses.
    ///
    /// `task` must wake the calling task. Only the scheduler and an eviction use it, and such a
    /// wake polls the connection without waiting in the fair queue.
    pub(super) async fn run<T>(
        self: &Arc<ConnectionScheduler>,
        origin: IpAddr,
        task: Waker,
        mut connection: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        let guard = QueueGuard { scheduler: self, key: self.queue().insert(origin, task) };
        let waker =
            Waker::from(Arc::new(SchedulerWaker { scheduler: Arc::clone(self), key: guard.key }));

        let mut is_new = true;
        poll_fn(|_| {
            // The first poll also waits in the fair queue.
            if mem::take(&mut is_new) {
                waker.wake_by_ref();
                return Poll::Pending;
            }
            guard.run_time_slice(|| connection.as_mut().poll(&mut Context::from_waker(&waker)))
        })
        .await
    }

    fn queue(&self) -> MutexGuard<'_, FairQueue<Waker>> {
        self.0.lock().expect("no task runs under this lock")
    }
}

impl QueueGuard<'_> {
    /// Polls the connection once and records how long that took. Returns `Pending` without polling
    /// if the queue lets other connections go first.
    fn run_time_slice<T>(&self, poll_connection: impl FnOnce() -> Poll<T>) -> Poll<T> {
        let mut queue = self.scheduler.queue();
        if !queue.begin_time_slice(self.key, Waker::wake_by_ref) {
            return Poll::Pending;
        }
        let is_contended = queue.is_contended();
        drop(queue);

        // If other connections are waiting, they will keep the executor busy, so submit the pending
        // disk writes now instead of leaving the disk idle. With a single client, submitting later
        // is better, because the batches get larger.
        if is_contended {
            runtime::submit_writes();
        }

        let started_at = Instant::now();
        let output = poll_connection();
        self.scheduler.queue().end_time_slice(self.key, started_at.elapsed());
        output
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.scheduler.queue().remove(self.key, Waker::wake_by_ref);
    }
}

impl Wake for SchedulerWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.scheduler.queue().wake(self.key, Waker::wake_by_ref);
    }
}

#[cfg(test)]
mod tests;
