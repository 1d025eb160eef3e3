//! Holds lines for a thread that writes them.
//!
//! The destination may be closed, full, slow or stuck. None of that may end or delay the server, so the
//! queue is bounded. Lines that do not fit or cannot be written are dropped and counted.

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use rustix::io::Errno;

/// The longest wait for the destination when the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause before a non-blocking destination that was full is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The lines for one destination. Each includes its line break.
pub(super) struct Spool {
    max_bytes: usize,
    queue: Mutex<Queue>,
    changed: Condvar,
    dropped_lines: AtomicU64,
}

struct Queue {
    lines: Vec<Vec<u8>>,
    /// Includes the lines that are being written.
    unwritten_bytes: usize,
}

impl Spool {
    pub(super) const fn new(max_bytes: usize) -> Spool {
        let queue = Mutex::new(Queue { lines: Vec::new(), unwritten_bytes: 0 });
        Spool { max_bytes, queue, changed: Condvar::new(), dropped_lines: AtomicU64::new(0) }
    }

    /// Queues a line, or drops it.
    pub(super) fn push(&self, line: Vec<u8>) {
        let mut queue = self.queue();
        if queue.unwritten_bytes + line.len() > self.max_bytes {
            return self.count_dropped(1);
        }
        // Otherwise the thread is busy, and looks again.
        if queue.unwritten_bytes == 0 {
            self.changed.notify_all();
        }
        queue.unwritten_bytes += line.len();
        queue.lines.push(line);
    }

    /// Waits until lines are queued, for `limit` at most.
    pub(super) fn wait(&self, limit: Duration) {
        drop(self.changed.wait_timeout_while(self.queue(), limit, |queue| queue.lines.is_empty()));
    }

    /// Takes the queued lines. They count as unwritten until they are [released](Spool::release).
    pub(super) fn take(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.queue().lines)
    }

    /// Notes that taken lines of this size are written or lost.
    pub(super) fn release(&self, bytes: usize) {
        self.queue().unwritten_bytes -= bytes;
        self.changed.notify_all();
    }

    /// Waits until the queued lines are written, for a quarter of a second at most.
    pub(super) fn flush(&self) {
        drop(
            self.changed
                .wait_timeout_while(self.queue(), FLUSH_TIMEOUT, |it| it.unwritten_bytes > 0),
        );
    }

    pub(super) fn count_dropped(&self, lines: u64) {
        self.dropped_lines.fetch_add(lines, Ordering::Relaxed);
    }

    /// Returns the number of lines that were dropped since the start.
    pub(super) fn dropped_lines(&self) -> u64 {
        self.dropped_lines.load(Ordering::Relaxed)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts the thread that writes a spool.
pub(super) fn spawn(name: &str, write: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let run = move || {
        // A write past the file size limit would end the process, and one from the background of a
        // terminal could stop it.
        let _ = SigSet::from_iter([Signal::SIGXFSZ, Signal::SIGTTOU]).thread_block();
        write();
    };
    thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

/// Writes `bytes`, and removes the written part from them. Takes no lock, which a stuck write would hold
/// for ever.
pub(super) fn write_all(out: impl AsFd, bytes: &mut &[u8]) -> Result<(), Errno> {
    while !bytes.is_empty() {
        match rustix::io::write(&out, bytes) {
            Err(Errno::AGAIN | Errno::INTR) => thread::sleep(RETRY_PAUSE),
            Ok(0) => return Err(Errno::IO),
            written => *bytes = &bytes[written?..],
        }
    }
    Ok(())
}
