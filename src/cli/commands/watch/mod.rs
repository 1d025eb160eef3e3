//! Prints the changes of keys, or runs a command for each: `mokv watch`.
//!
//! With `--initial`, the watch first lists the current values, and lists them again after a
//! compaction or a rollback. Events from such a list have no old value for `--prev-kv`. The watch
//! holds the listed values in memory until it has reported them, and the names of the keys for as
//! long as it runs.
//!
//! The user's command shares the terminal with the watch. If the watch runs as PID 1, it reaps the
//! processes that the command leaves behind. Ctrl-C, or a signal sent only to `mokv`, reaches the
//! command exactly once, and the watch exits after the command has ended. Ctrl-Z suspends both.

mod changes;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use mokv_client::{Event, KeyValue, Keys, WatchCreateRequest};
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, note, usage};
use crate::cli::input::environment::WATCH_ENVS;
use crate::cli::input::values;
use crate::cli::output::{OutputPrinter, escape, json_pair, json_value, print_with};
use crate::cli::process::job::{self, ChildJob, ProcessGroupMode};
use crate::cli::process::signals::SignalReceiver;
use crate::cli::quoting::quote;
use changes::{ReportedEvent, ReportedEventStream};

const HELP: &str = "\
Reports each change exactly once and in order, and once started, continues through any outage. \
Exits with 1 if the next changes have been compacted or the cluster was rolled back.

With --initial, first reports a PUT for each current value, or a single DELETE of KEY if there is \
none. After a compaction or a rollback, the watch then reports the keys that differ and continues. \
If the cluster was rolled back and has lost most of the keys, the lost keys are not reported as \
deleted, but all other changes are reported.

COMMAND runs without a shell, for one change at a time. It receives the value on stdin, and the \
variables MOKV_WATCH_EVENT_TYPE (PUT or DELETE), MOKV_WATCH_REVISION, MOKV_WATCH_KEY, \
MOKV_WATCH_KEY_ENCODING (utf8, or base64 for a binary key) and MOKV_WATCH_INITIAL (counts down to \
1 over the initial values; 0 for later changes). It inherits the client options as with `mokv \
lock`. If it fails, the watch exits with the same code.

Output, one line per change; with COMMAND, only if you pass -o or --prev-kv:
  plain  REVISION, PUT or DELETE, KEY, VALUE and the old value (with --prev-kv), tab-separated (the default)
  json   {\"type\", \"key\", \"value\", \"encoding\", \"revision\"}, plus \"previous\" with --prev-kv;
         a key that is not UTF-8 has \"key_encoding\":\"base64\", and an initial value has \"initial\"";

/// Prints the changes of keys.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP, override_usage = "mokv watch [OPTIONS] <KEY> [-- <COMMAND>...]")]
pub(crate) struct WatchArgs {
    /// The key to watch
    #[arg(required_unless_present = "command")]
    key: Option<String>,
    /// The command to run and its arguments, after `--`
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Watch all keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// Watch all keys from KEY up to, but not including, END
    #[arg(long, value_name = "END", conflicts_with = "prefix")]
    range_end: Option<String>,
    /// Report the current values first, then every change after them
    #[arg(long, conflicts_with = "revision")]
    initial: bool,
    /// Start at this revision instead of the next one
    #[arg(long, alias = "rev", value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Also print the previous value of each changed key
    #[arg(long)]
    prev_kv: bool,
    /// Exit after this many changes and initial values; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: usize,
    #[command(flatten)]
    client: ClientArgs,
}

impl WatchArgs {
    /// Removes the key from the arguments, and returns it. The key may itself follow two dashes, as
    /// in `watch -- KEY [-- COMMAND]`, in which case it was parsed as the start of the command.
    fn take_key(&mut self) -> Result<String, CliError> {
        let key = match self.key.take() {
            Some(key) => key,
            None if self.command.get(1).is_some_and(|argument| argument != "--") => {
                return Err(usage!("the key is missing; write `mokv watch KEY -- COMMAND`"));
            }
            None => {
                let key = self.command.drain(..self.command.len().min(2)).next();
                let key = key.unwrap_or_default().into_string();
                let key = key.map_err(|_| usage!("the key is not UTF-8"))?;

                // With an unset variable, `watch $KEY -- ./reload` would watch the key `./reload`.
                if self.command.is_empty() && is_program(&key) {
                    return Err(usage!(
                        "the key is missing before the command {}; if that is the key, write it \
                         without the two dashes",
                        quote(&key)
                    ));
                }
                key
            }
        };
        if key.is_empty() && !self.prefix && self.range_end.is_none() {
            return Err(usage!("the key is empty; add --prefix to watch all keys"));
        }
        Ok(key)
    }

    fn keys(&self, key: &str) -> Result<Keys, CliError> {
        match &self.range_end {
            Some(end) if end.as_str() <= key => {
                Err(usage!("the range is empty; give a --range-end after {}", quote(key)))
            }
            Some(end) => Ok(Keys::between(key, end)),
            None => Ok(values::keys(key, self.prefix)),
        }
    }

    /// Returns the number of changes after which the watch ends.
    fn max_changes(&self) -> usize {
        if self.limit == 0 { usize::MAX } else { self.limit }
    }
}

/// Returns whether a word is the path of an executable file.
fn is_program(word: &str) -> bool {
    let is_executable =
        |file: std::fs::Metadata| file.is_file() && file.permissions().mode() & 0o111 != 0;
    word.contains('/') && std::fs::metadata(word).is_ok_and(is_executable)
}

pub(crate) fn run(mut args: WatchArgs) -> Result<(), CliError> {
    let key = args.take_key()?;
    let keys = args.keys(&key)?;
    if key != "--" {
        job::check_command(&args.command)?;
    }

    // Fall back to etcd's environment variables only if there is no command. A command inherits the
    // endpoints, and could write to a cluster that the user did not choose.
    if args.command.is_empty() {
        args.client.fill_from_etcd_env_if_no_local_server();
    }

    let args = &args;
    let is_json = args.client.streams_json()?;
    args.client.run(|client| async move {
        let changes = if args.initial {
            let mirror = client.mirror(keys).holding_back_deletes();
            ReportedEventStream::from_mirror(
                if args.prev_kv { mirror.with_previous() } else { mirror },
                &key,
            )
            .await?
        } else {
            let start_revision = args.revision.unwrap_or(0);
            let request = WatchCreateRequest {
                start_revision,
                prev_kv: args.prev_kv,
                ..WatchCreateRequest::new(keys)
            };
            ReportedEventStream::from_watch(client.watch(request).await?, args.command.is_empty())
        };

        if args.command.is_empty() {
            return print_each(changes, args, is_json).await;
        }
        std::process::exit(run_for_each(changes, args, is_json).await?)
    })
}

async fn print_each(
    mut changes: ReportedEventStream,
    args: &WatchArgs,
    is_json: bool,
) -> Result<(), CliError> {
    let mut printer = OutputPrinter::stdout();
    for _ in 0..args.max_changes() {
        print(&mut printer, &changes.next().await?, is_json, args.prev_kv)?;

        // Flush the buffered lines before waiting for more events, so that the reader sees them at
        // once.
        if changes.is_drained() {
            printer.finish()?;
            printer = OutputPrinter::stdout();
        }
    }
    printer.finish()
}

/// Runs the command for each change, until it fails or a signal arrives. Returns the exit code.
async fn run_for_each(
    mut changes: ReportedEventStream,
    args: &WatchArgs,
    is_json: bool,
) -> Result<i32, CliError> {
    let mut signals = SignalReceiver::forwarded()?;
    for _ in 0..args.max_changes() {
        let change = tokio::select! {
            biased;
            code = job::wait_between_jobs(&mut signals) => return code,
            change = changes.next() => change?,
        };

        if args.client.output.is_some() || args.prev_kv {
            let printed = print_with(|out| print(out, &change, is_json, args.prev_kv));

            // Turn any print error into a failure. A closed pipe normally makes `mokv` exit with 0,
            // but here the command has not yet run for this change.
            printed.map_err(|error| {
                failed!("{error}; the command has not run; {}", resume_advice(&change, args))
            })?;
        }

        let code = run_command(&change, args, &mut signals).await;
        if code != 0 {
            let program = quote(&args.command[0]);
            note!("{program} ended with code {code}; {}", resume_advice(&change, args));
            return Ok(code);
        }
    }
    Ok(0)
}

/// Returns advice on how to restart `mokv watch` without missing `change`, after the user's command
/// failed or could not be run for it.
fn resume_advice(change: &ReportedEvent, args: &WatchArgs) -> String {
    if args.initial {
        "start the watch again to begin with the present values".to_owned()
    } else {
        format!("resume with --revision {}", change.event.revision())
    }
}

/// Runs the command for one change. Returns its exit code or, if a signal interrupted it, the exit
/// code for that signal.
async fn run_command(
    change: &ReportedEvent,
    args: &WatchArgs,
    signals: &mut SignalReceiver,
) -> i32 {
    let started = command_for(change, args)
        .and_then(|command| ChildJob::start(command, ProcessGroupMode::Shared));
    let mut job = match started {
        Ok(job) => job,
        Err(error) => return job::cannot_run(&args.command[0], &error),
    };

    let code = job.wait(signals).await;
    job.interruption_code().unwrap_or(code)
}

/// Builds the user's command for `change`, with the value on stdin and the other facts in
/// environment variables.
fn command_for(change: &ReportedEvent, args: &WatchArgs) -> io::Result<Command> {
    let event = &change.event;

    // Pass the value in an in-memory file. Writing a large value to a pipe would block if the
    // command does not read it.
    let value = File::from(memfd_create("value", MemfdFlags::CLOEXEC)?);
    value.write_all_at(event.value().map_or(&[], |value| value), 0)?;

    // Make the file private: `cp /dev/stdin FILE` copies its mode, and the value may be a secret.
    fchmod(&value, Mode::RUSR | Mode::WUSR)?;

    let (key, encoding) = match event.key() {
        // An environment variable cannot contain a zero byte, so encode such a key.
        key if key.contains(&0) => (BASE64.encode(key).into(), "base64"),
        key => json_value(key),
    };
    let revision = event.revision().to_string();
    let variables = [kind(event), &revision, &key, encoding, &change.initial_remaining.to_string()];

    let mut command = Command::new(&args.command[0]);
    command.args(&args.command[1..]).stdin(value);
    command.envs(args.client.variables_for_command()).envs(WATCH_ENVS.into_iter().zip(variables));
    Ok(command)
}

fn kind(event: &Event) -> &'static str {
    if event.is_delete() { "DELETE" } else { "PUT" }
}

fn print(
    printer: &mut OutputPrinter<impl Write>,
    change: &ReportedEvent,
    is_json: bool,
    with_previous: bool,
) -> Result<(), CliError> {
    let ReportedEvent { event, initial_remaining } = change;
    let kind = kind(event);
    let empty = KeyValue::default();
    let pair = event.kv.as_ref().unwrap_or(&empty);

    if is_json {
        let mut line = json_pair(pair);
        line["type"] = kind.into();
        if with_previous {
            line["previous"] = event.prev_kv.as_ref().map(json_pair).into();
        }
        if *initial_remaining > 0 {
            line["initial"] = (*initial_remaining).into();
        }
        return printer.json(&line);
    }

    let revision = pair.mod_revision;
    let key = escape(&pair.key);
    let value = escape(&pair.value);
    let tab = if with_previous { "\t" } else { "" };
    let old = escape(&event.prev_kv.as_ref().unwrap_or(&empty).value);
    printer.line(format_args!("{revision}\t{kind}\t{key}\t{value}{tab}{old}"))
}
