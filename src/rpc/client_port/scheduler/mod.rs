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

/// A waker that does not wake the connection's task directly, but queues the connection in the
/// scheduler, which shares time fairly among clients. After the connection has ended, its `key` may
/// be reused, and a late wake then causes a harmless extra poll of another connection.
struct SchedulerWaker {
    scheduler: Arc<ConnectionScheduler>,
    key: usize,
}

/// Removes a connection from the scheduler when dropped, so that a connection that has ended does
/// not keep others waiting.
struct QueueGuard<'a> {
    scheduler: &'a ConnectionScheduler,
    key: usize,
}

impl ConnectionScheduler {
    /// Runs `connection` to completion, but delays its polls so that all client addresses get a
    /// fair share of the thread's time. `origin` is the address of its client.
    ///
    /// `task` must wake the calling task. The scheduler uses it when the connection may run. Waking
    /// it directly skips the scheduler's queue, which is done only to close the connection at the
    /// connection limit.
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
            // Do not poll a new connection at once. Queue it in the scheduler like a woken one, so
            // that a client gains no extra time by opening connections.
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
    /// Polls the connection once, and records how long that took as the estimate for its next poll.
    /// Returns `Pending` without polling if the scheduler lets clients with shorter polls go first.
    fn run_time_slice<T>(&self, poll_connection: impl FnOnce() -> Poll<T>) -> Poll<T> {
        let mut queue = self.scheduler.queue();
        if !queue.begin_time_slice(self.key, Waker::wake_by_ref) {
            return Poll::Pending;
        }
        let is_contended = queue.is_contended();
        drop(queue);

        // If connections of several clients are waiting, they will keep this thread busy for a
        // while. So submit the thread's queued disk writes to the kernel now, instead of leaving
        // the disk idle. With a single client, submitting later is better, because the batches get
        // larger.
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
