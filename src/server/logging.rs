//! Writes the log to stderr on a thread of its own.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use super::error::ServeError;
use super::settings::{LogFormat, Settings};
use super::spool::{self, Spool};
use super::{audit, journal};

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
        .with_writer(Writer { has_etcd_fields, level: Level::INFO })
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
    log_fatal(error);
    // Stderr may be stuck, so this line goes through the queue, too.
    LINES.push(journal::with_level(Level::ERROR, format!("mokv: {error}\n").into_bytes()));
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
#[derive(Clone, Copy)]
struct Writer {
    has_etcd_fields: bool,
    /// The level of the event.
    level: Level,
}

impl MakeWriter<'_> for Writer {
    type Writer = Writer;

    fn make_writer(&self) -> Writer {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Writer {
        Writer { level: *event.level(), ..*self }
    }
}

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let longer = self.has_etcd_fields.then(|| with_etcd_fields(line)).flatten();
        LINES.push(journal::with_level(self.level, longer.unwrap_or_else(|| line.to_vec())));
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

            // The arguments after the message are its values.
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
        // The bang is added here, so that the next test finds no event in this text.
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
