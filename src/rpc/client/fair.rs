//! Divides an executor's time among the addresses of its clients.
//!
//! An executor runs its tasks in the order of their wakes. A call needs two turns of its connection, for the
//! request and for the response, so it would wait twice for all connections of a busy client. Connections
//! therefore wait in a [`FairQueue`], and the executor's run queue holds only the next few:
//!
//! ```text
//!   socket, timer, service ── wake ──> FairQueue ── release ──> run queue ──> turn
//!                                          ^                                   |
//!                                          +──── each turn makes room ─────────+
//! ```
//!
//! The short run queue also serves the executor's other tasks, such as the acceptor and the messages between
//! executors. A turn is one poll of a connection's task, so handshakes take turns, too.
//!
//! The turns end at the log: a call still waits for the writes in the leader's window (`replica/flow/window.rs`). A
//! smaller window would shorten that wait, but costs bulk writers throughput, most of all on slow disks.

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

/// Gives the connections of one executor their turns. It has a lock because any thread may use a waker.
#[derive(Default)]
pub(super) struct Gate(Mutex<FairQueue<Waker>>);

/// Asks for a turn of a connection. After the connection's end it may ask for another's, which does no harm.
struct GateWaker {
    gate: Arc<Gate>,
    key: usize,
}

/// Keeps a connection in the queue until it is dropped.
struct Entry<'a> {
    gate: &'a Gate,
    key: usize,
}

impl Gate {
    /// Polls `connection` in the turns of `origin`, until it ends.
    ///
    /// `task` wakes the calling task. Only the gate and an eviction use it, and the turn then begins at once.
    pub(super) async fn run<T>(
        self: &Arc<Gate>,
        origin: IpAddr,
        task: Waker,
        mut connection: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        let entry = Entry { gate: self, key: self.queue().insert(origin, task) };
        let waker = Waker::from(Arc::new(GateWaker { gate: Arc::clone(self), key: entry.key }));

        let mut is_new = true;
        poll_fn(|_| {
            if mem::take(&mut is_new) {
                waker.wake_by_ref();
                return Poll::Pending;
            }
            entry.take_turn(|| connection.as_mut().poll(&mut Context::from_waker(&waker)))
        })
        .await
    }

    fn queue(&self) -> MutexGuard<'_, FairQueue<Waker>> {
        self.0.lock().expect("no task runs under this lock")
    }
}

impl Entry<'_> {
    /// Runs a turn and measures it, unless other connections go first.
    fn take_turn<T>(&self, turn: impl FnOnce() -> Poll<T>) -> Poll<T> {
        let mut queue = self.gate.queue();
        if !queue.begin_turn(self.key, Waker::wake_by_ref) {
            return Poll::Pending;
        }
        let is_contended = queue.is_contended();
        drop(queue);

        // The waiting connections will fill the time slice, and the disk should not idle meanwhile. A lone
        // client is better off with the larger batches of later writes.
        if is_contended {
            runtime::submit_writes();
        }

        let began = Instant::now();
        let output = turn();
        self.gate.queue().end_turn(self.key, began.elapsed());
        output
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.gate.queue().remove(self.key, Waker::wake_by_ref);
    }
}

impl Wake for GateWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.gate.queue().wake(self.key, Waker::wake_by_ref);
    }
}

#[cfg(test)]
mod tests;
