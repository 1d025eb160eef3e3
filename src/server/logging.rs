//! Writes the log to stderr on a thread of its own.
//!
//! The destination may be closed, full, slow or stuck. None of that may end or delay the server, so
//! lines wait in a bounded queue. Lines that do not fit or cannot be written are dropped and
//! counted.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use rustix::io::Errno;
use tracing_subscriber::EnvFilter;

use super::{LogFormat, ServeError, Settings};

/// The most bytes of lines that wait for the destination.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// The longest wait for the destination when the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause before a non-blocking destination that was full is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// The target of the event with which a server stops after an error.
const FATAL: &str = "mokv::fatal";

static QUEUE: Mutex<Queue> = Mutex::new(Queue { lines: VecDeque::new(), unwritten_bytes: 0 });
static CHANGED: Condvar = Condvar::new();
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);
static LOGS_FATAL: AtomicBool = AtomicBool::new(false);

struct Queue {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    unwritten_bytes: usize,
}

/// Starts logging to stderr. Stdout is for the results of commands.
///
/// # Errors
/// When the thread cannot be started, or logging was started before.
pub fn start(settings: &Settings) -> Result<(), ServeError> {
    thread::Builder::new().name("mokv-log".to_owned()).spawn(write_lines)?;
    let has_etcd_fields = settings.etcd_monitoring && settings.log_format == LogFormat::Json;
    // Bitnami's start script deletes the directory after such a line, and etcd's files may await an import.
    let has_etcd_files = settings.data_dir.join("member/snap/db").exists();
    LOGS_FATAL.store(has_etcd_fields && !has_etcd_files, Ordering::Relaxed);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(settings.log_directives()))
        .with_writer(move || Writer { has_etcd_fields })
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal());
    match settings.log_format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    }
}

/// Queues a line, which includes its line break.
fn push(line: &[u8]) {
    let mut queue = queue();
    if queue.unwritten_bytes + line.len() > MAX_QUEUED_BYTES {
        DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
        return;
    }
    queue.unwritten_bytes += line.len();
    queue.lines.push_back(line.to_vec());
    CHANGED.notify_all();
}

/// Waits until the queued lines are written, for a quarter of a second at most.
pub fn flush() {
    drop(CHANGED.wait_timeout_while(queue(), FLUSH_TIMEOUT, |queue| queue.unwritten_bytes > 0));
}

/// Flushes the log and ends the process. A code from 1 to 127 means that an error was logged.
pub fn exit(code: i32) -> ! {
    if (1..128).contains(&code) {
        log_fatal(&format_args!("exit code {code}; the lines above have the cause"));
    }
    flush();
    std::process::exit(code);
}

/// Ends the process, with `error` in plain text as the last line of the log.
pub fn fail(code: i32, error: &dyn Display) -> ! {
    log_fatal(error);
    // Stderr may be stuck, so this line goes through the queue, too.
    push(format!("mokv: {error}\n").as_bytes());
    flush();
    std::process::exit(code);
}

/// Logs the line with etcd's level `fatal`, from which start scripts learn that the server has ended.
fn log_fatal(error: &dyn Display) {
    if LOGS_FATAL.load(Ordering::Relaxed) {
        tracing::error!(target: FATAL, %error, "the server has failed");
    }
}

/// Returns the number of lines that were dropped since the last call.
pub(super) fn take_dropped_lines() -> u64 {
    DROPPED_LINES.swap(0, Ordering::Relaxed)
}

fn queue() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write_lines() {
    // A write past the file size limit would end the process, and one from the background of a
    // terminal could stop it.
    let _ = SigSet::from_iter([Signal::SIGXFSZ, Signal::SIGTTOU]).thread_block();
    loop {
        let filled = CHANGED.wait_while(queue(), |queue| queue.lines.is_empty());
        let lines = std::mem::take(&mut filled.unwrap_or_else(PoisonError::into_inner).lines);
        for line in lines {
            if !write_line(&line) {
                DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
            }
            queue().unwritten_bytes -= line.len();
        }
        CHANGED.notify_all();
    }
}

/// Writes without the lock of [`io::Stderr`], which a stuck write would hold for ever. Returns
/// whether the whole line was written.
fn write_line(mut line: &[u8]) -> bool {
    while !line.is_empty() {
        match rustix::io::write(io::stderr(), line) {
            Err(Errno::AGAIN | Errno::INTR) => thread::sleep(RETRY_PAUSE),
            Ok(0) | Err(_) => return false,
            Ok(written) => line = &line[written..],
        }
    }
    true
}

/// Returns a line of JSON that also has its time, source and message under the names of etcd's log.
fn with_etcd_fields(line: &[u8]) -> Option<Vec<u8>> {
    let event: serde_json::Value = serde_json::from_slice(line).ok()?;
    let [ts, caller, msg] = ["timestamp", "target", "message"].map(|name| &event[name]);
    let fields = format!(",\"ts\":{ts},\"caller\":{caller},\"msg\":{msg}}}\n");
    let line = [str::from_utf8(line).ok()?.trim_end().strip_suffix('}')?, &fields].concat();
    let count = usize::from(caller == FATAL);
    Some(line.replacen(r#""level":"ERROR""#, r#""level":"fatal""#, count).into_bytes())
}

/// Takes the output of the subscriber, which writes each event at once.
struct Writer {
    has_etcd_fields: bool,
}

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let longer = self.has_etcd_fields.then(|| with_etcd_fields(line)).flatten();
        push(longer.as_deref().unwrap_or(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
