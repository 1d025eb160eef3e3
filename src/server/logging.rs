//! Writes the server log to stderr on a dedicated thread, so that a slow or stuck stderr never
//! blocks an executor.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::prelude::*;

use super::error::ServeError;
use super::settings::{LogFormat, ServerSettings};
use super::spool::{self, LineSpool};
use super::{audit, journal};

/// The tracing target of the last event of a failing server. That event is written with etcd's
/// level `fatal`.
const FATAL: &str = "mokv::fatal";

/// The log lines that wait to be written to stderr.
pub(super) static LINES: LineSpool = LineSpool::new(1 << 20);
/// True if the server logs a last JSON line with `"level":"fatal"` when it exits with an error, as
/// etcd does. Start scripts written for etcd detect a failed server by that line.
static LOGS_FATAL: AtomicBool = AtomicBool::new(false);

/// Starts logging to stderr. Stdout is reserved for the output of commands.
///
/// # Errors
/// When the thread cannot be started, or logging was started before.
pub fn start(settings: &ServerSettings) -> Result<(), ServeError> {
    spool::spawn("mokv-log", write_lines)?;

    let has_etcd_fields = settings.etcd_monitoring && settings.log_format == LogFormat::Json;
    // Bitnami's start script deletes the data directory after a `fatal` line. Never log one if the
    // directory has etcd's files, which may still have to be imported.
    let has_etcd_files = settings.data_dir.join("member/snap/db").exists();
    LOGS_FATAL.store(has_etcd_fields && !has_etcd_files, Ordering::Relaxed);

    let layer = tracing_subscriber::fmt::layer()
        .with_writer(StderrQueueWriter { has_etcd_fields, level: Level::INFO })
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal());
    let registry = tracing_subscriber::registry().with(settings.log_filter());
    match settings.log_format {
        LogFormat::Text => registry.with(layer).try_init()?,
        LogFormat::Json => registry.with(layer.json().flatten_event(true)).try_init()?,
    }
    Ok(())
}

/// Waits until the queued lines of the log and the audit log are written, for half a second at
/// most.
pub fn flush() {
    audit::LINES.flush();
    LINES.flush();
}

/// Keeps the server from logging a line with the level `fatal` when it exits. Bitnami's start
/// script for etcd deletes the data directory after such a line, so this is called when the data
/// must be kept for the operator.
pub(super) fn suppress_fatal_line() {
    LOGS_FATAL.store(false, Ordering::Relaxed);
}

/// Flushes the log and ends the process. A code from 1 to 127 may add a `fatal` line that refers to
/// the lines above it, so the caller must log the error first.
pub fn exit(code: i32) -> ! {
    if (1..128).contains(&code) {
        log_fatal(&format_args!("exit code {code}; the lines above have the cause"));
    }
    flush();
    std::process::exit(code);
}

/// Ends the process, with `error` in plain text as the last line of the log.
pub fn fail(code: i32, error: &ServeError) -> ! {
    log_fatal(error);
    // A direct write to stderr could block forever, so this line also goes through the queue.
    LINES.push(journal::with_level(Level::ERROR, format!("mokv: {error}\n").into_bytes()));
    flush();
    std::process::exit(code);
}

/// Logs the line with etcd's level `fatal`, by which start scripts detect that the server has
/// failed.
fn log_fatal(error: &dyn Display) {
    if LOGS_FATAL.load(Ordering::Relaxed) {
        tracing::error!(target: FATAL, %error, "the server has failed");
    }
}

fn write_lines() {
    loop {
        LINES.wait(Duration::MAX);
        for line in LINES.take() {
            if spool::write_all(io::stderr(), &mut &line[..]).is_err() {
                LINES.count_dropped(1);
            }
            LINES.release(line.len());
        }
    }
}

/// Adds the fields `ts`, `caller` and `msg` of etcd's log to a JSON log line. Also changes the
/// level of a [`FATAL`] event to `fatal`.
fn with_etcd_fields(line: &[u8]) -> Option<Vec<u8>> {
    let event: serde_json::Value = serde_json::from_slice(line).ok()?;
    let [ts, caller, msg] = ["timestamp", "target", "message"].map(|name| &event[name]);
    let fields = format!(",\"ts\":{ts},\"caller\":{caller},\"msg\":{msg}}}\n");
    let line = [str::from_utf8(line).ok()?.trim_end().strip_suffix('}')?, &fields].concat();
    let fatal_count = usize::from(caller == FATAL);
    Some(line.replacen(r#""level":"ERROR""#, r#""level":"fatal""#, fatal_count).into_bytes())
}

/// Receives formatted events from the tracing subscriber, one whole event per `write`, and queues
/// them for stderr.
#[derive(Clone, Copy)]
struct StderrQueueWriter {
    has_etcd_fields: bool,
    /// The level of the event.
    level: Level,
}

impl MakeWriter<'_> for StderrQueueWriter {
    type Writer = StderrQueueWriter;

    fn make_writer(&self) -> StderrQueueWriter {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> StderrQueueWriter {
        StderrQueueWriter { level: *event.level(), ..*self }
    }
}

impl Write for StderrQueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let extended = self.has_etcd_fields.then(|| with_etcd_fields(line)).flatten();
        LINES.push(journal::with_level(self.level, extended.unwrap_or_else(|| line.to_vec())));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    /// The names that the JSON formatter writes beside the fields of an event.
    const FORMATTER_NAMES: [&str; 6] = ["timestamp", "level", "target", "message", "span", "spans"];
    /// The names that [`with_etcd_fields`](super::with_etcd_fields) adds.
    const ETCD_NAMES: [&str; 3] = ["ts", "caller", "msg"];
    const MACROS: [&str; 6] = ["trace", "debug", "info", "warn", "error", "event"];

    fn rust_files(path: PathBuf) -> Vec<PathBuf> {
        match fs::read_dir(&path) {
            Ok(entries) => entries.flatten().flat_map(|entry| rust_files(entry.path())).collect(),
            Err(_) if path.extension().is_some_and(|extension| extension == "rs") => vec![path],
            Err(_) => Vec::new(),
        }
    }

    /// Returns the arguments of a macro, from the text after its opening parenthesis.
    fn arguments(text: &str) -> Vec<&str> {
        let mut arguments = Vec::new();
        let mut start = 0;
        let mut depth = 0;
        let mut is_in_string = false;

        let mut characters = text.char_indices();
        while let Some((at, character)) = characters.next() {
            match character {
                '\\' => _ = characters.next(),
                '"' => is_in_string = !is_in_string,
                _ if is_in_string => {}
                ',' | ')' if depth == 0 => {
                    arguments.push(text[start..at].trim());
                    start = at + 1;
                    if character == ')' {
                        break;
                    }
                }
                '(' | '[' | '{' => depth += 1,
                ')' | ']' | '}' => depth -= 1,
                _ => {}
            }
        }
        arguments
    }

    /// Returns the names of the fields of all events in a source text.
    fn field_names(source: &str) -> Vec<&str> {
        let mut names = Vec::new();
        for (at, opening) in source.match_indices("!(") {
            if !MACROS.iter().any(|name| source[..at].ends_with(name)) {
                continue;
            }

            // The arguments after the message are format arguments, not fields.
            let is_message =
                |argument: &str| argument.starts_with('"') && !argument.contains("\" =");
            let arguments = arguments(&source[at + opening.len()..]);
            for field in arguments.into_iter().take_while(|argument| !is_message(argument)) {
                let name = field.split_once('=').map_or(field, |(name, _)| name);
                names.push(name.trim_matches(['%', '?', '"', ' ']));
            }
        }
        names
    }

    #[test]
    fn fields_are_found_in_each_form() {
        // The `!` is added at run time, so that the next test, which scans the source files, does
        // not find an event here.
        let event = r#"warn(%a, b = f(c, ",)"), ?d, "e" = 1, g, "text, {}", h); other(i)"#;
        let source = event.replace("warn", "warn!").replace("other", "other!");

        assert_eq!(field_names(&source), ["a", "b", "d", "e", "g"]);
    }

    #[test]
    fn no_event_has_a_field_that_json_would_have_twice() {
        let mut checked = 0;
        for path in rust_files(Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
            let source = fs::read_to_string(&path).expect("a source is text");

            for name in field_names(&source) {
                let is_taken = FORMATTER_NAMES.contains(&name) || ETCD_NAMES.contains(&name);
                assert!(!is_taken, "{}: rename the field `{name}`", path.display());
                checked += 1;
            }
        }

        assert!(checked > 100, "only {checked} fields were found");
    }
}
