//! Writes the log to stderr on a thread of its own.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use super::audit;
use super::error::ServeError;
use super::settings::{LogFormat, Settings};
use super::spool::{self, Spool};
use crate::replica::startup::{Refusal, Remedy};

/// The target of the event with which a server stops after an error.
const FATAL: &str = "mokv::fatal";

pub(super) static LINES: Spool = Spool::new(1 << 20);
static LOGS_FATAL: AtomicBool = AtomicBool::new(false);

/// Starts logging to stderr. Stdout is for the results of commands.
///
/// # Errors
/// When the thread cannot be started, or logging was started before.
pub fn start(settings: &Settings) -> Result<(), ServeError> {
    spool::spawn("mokv-log", write_lines)?;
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

/// Waits until the queued lines of the log and the audit log are written, for half a second at most.
pub fn flush() {
    audit::LINES.flush();
    LINES.flush();
}

/// Omits the line `fatal` from the exit, because only the operator may decide about this data.
pub(super) fn spare_data() {
    LOGS_FATAL.store(false, Ordering::Relaxed);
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
pub fn fail(code: i32, error: &ServeError) -> ! {
    if let Some(Refusal { remedy: Remedy::RejoinOrResume | Remedy::Unforce, .. }) =
        error.downcast_ref()
    {
        spare_data();
    }
    log_fatal(error);
    // Stderr may be stuck, so this line goes through the queue, too.
    LINES.push(format!("mokv: {error}\n").into_bytes());
    flush();
    std::process::exit(code);
}

/// Logs the line with etcd's level `fatal`, from which start scripts learn that the server has ended.
fn log_fatal(error: &dyn Display) {
    if LOGS_FATAL.load(Ordering::Relaxed) {
        tracing::error!(target: FATAL, %error, "the server has failed");
    }
}

fn write_lines() {
    loop {
        LINES.wait(Duration::MAX);
        for line in LINES.take() {
            LINES.count_dropped(spool::write_all(io::stderr(), &mut &line[..]).is_err().into());
            LINES.release(line.len());
        }
    }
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
        LINES.push(longer.unwrap_or_else(|| line.to_vec()));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
