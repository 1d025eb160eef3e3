//! Implements the spool: a bounded queue of log lines, between the code that logs and the thread
//! that writes the lines.
//!
//! The destination may be closed, full, slow or stuck. None of that may stop or delay the server,
//! so lines that do not fit in the queue or cannot be written are dropped and counted.

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use rustix::io::Errno;

/// How long an exiting process waits for its queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause before a non-blocking destination that was full is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The queued lines for one destination. Each line includes its line break.
pub(super) struct LineSpool {
    max_bytes: usize,
    queue: Mutex<LineQueue>,
    changed: Condvar,
    dropped_lines: AtomicU64,
}

struct LineQueue {
    lines: Vec<Vec<u8>>,
    /// The size of the queued lines, plus those that the writer has taken but not yet written.
    unwritten_bytes: usize,
}

impl LineSpool {
    pub(super) const fn new(max_bytes: usize) -> LineSpool {
        let queue = Mutex::new(LineQueue { lines: Vec::new(), unwritten_bytes: 0 });
        LineSpool { max_bytes, queue, changed: Condvar::new(), dropped_lines: AtomicU64::new(0) }
    }

    /// Queues a line. If the queue is full, drops the line and counts it.
    pub(super) fn push(&self, line: Vec<u8>) {
        let mut queue = self.queue();
        if queue.unwritten_bytes + line.len() > self.max_bytes {
            return self.count_dropped(1);
        }
        // Wake the thread that writes the lines only if it has nothing left to write, and so may be
        // asleep. Otherwise it checks the queue again after its current write.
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

    /// Takes the queued lines. They count as unwritten until they are
    /// [released](LineSpool::release).
    pub(super) fn take(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.queue().lines)
    }

    /// Frees the queue capacity of taken lines with a total size of `bytes`, after they were
    /// written or dropped.
    pub(super) fn release(&self, bytes: usize) {
        self.queue().unwritten_bytes -= bytes;
        self.changed.notify_all();
    }

    /// Waits until the queued lines are written, for a quarter of a second at most.
    pub(super) fn flush(&self) {
        drop(
            self.changed
                .wait_timeout_while(self.queue(), FLUSH_TIMEOUT, |state| state.unwritten_bytes > 0),
        );
    }

    pub(super) fn count_dropped(&self, lines: u64) {
        self.dropped_lines.fetch_add(lines, Ordering::Relaxed);
    }

    /// Returns the number of lines that were dropped since the start.
    pub(super) fn dropped_lines(&self) -> u64 {
        self.dropped_lines.load(Ordering::Relaxed)
    }

    fn queue(&self) -> MutexGuard<'_, LineQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts the thread that writes a spool.
pub(super) fn spawn(name: &str, write: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let run = move || {
        // Block two signals on this thread. A write past the file size limit would kill the process
        // (SIGXFSZ), and a write to the terminal from a background job could suspend it (SIGTTOU).
        let _ = SigSet::from_iter([Signal::SIGXFSZ, Signal::SIGTTOU]).thread_block();
        write();
    };
    thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

/// Writes `bytes` to `out`, and advances `bytes` past the written part. Writes to the descriptor
/// directly, because a stuck write would hold the lock of `Stderr` forever.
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
