//! Writes the keys below a prefix as files, and then runs a command, typically to reload a program:
//! `mokv pull`.
//!
//! The directory is a symbolic link, which each pull switches atomically to a complete new set of
//! files. A *round* makes one such switch, and runs the command. With `--watch`, a [`Cache`]
//! follows the keys through outages, compactions and restores. Each round writes the cache's latest
//! state, so all changes that arrive during a slow command result in a single switch.
//!
//! Each round also stores a *record* on disk: the cluster, the revision and the keys that it read.
//! With it, a later pull detects a *rollback*, in which the cluster has "gone back" to an earlier
//! or empty state and lacks most of these keys. The files are then left as they are.
//!
//! When something goes wrong:
//!
//! - If the pull is killed or its disk is full, the link stays at the last complete set of files.
//!   With `--watch`, the pull retries until there is space.
//! - If the pull gets `kill -9` while its command runs, the command keeps running, possibly
//!   alongside the command of the next pull. Running the pull as a systemd unit avoids that.
//! - If a key cannot become a file, such as `app//x`, or `app/db` beside `app/db/host`, the pull
//!   warns, writes the other files, and runs its command.
//! - If the cluster is unreachable or the prefix is empty, the pull keeps the files, and exits with
//!   4 or 1. With `--watch` it waits instead, also at its start, and warns again if the cause
//!   changes.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::{Cache, Client, Error, KeyValue, Keys, Mirror};
use serde_json::json;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Level;

use super::paths::{DirPrefix, FileMap, MAX_ATTEMPTS, check_path, is_folder};
use super::record::{PullOrigin, PullRecord};
use super::target::{self, PullDirectory};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, CliExitCode, failed, note, print_with_advice, usage, warning};
use crate::cli::file::{absolute, with_path};
use crate::cli::output::{OutputFormat, print_with};
use crate::cli::process::job::{self, ChildJob, ProcessGroupMode};
use crate::cli::process::signals::SignalReceiver;
use crate::cli::quoting::{display_name, quote, shell_word};

/// The delay before `--watch` retries a failed attempt to write the files or to run the command. It
/// doubles for as long as the same files keep failing.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// If the command runs for longer than this, the pull logs a warning and keeps waiting.
const SLOW_COMMAND_THRESHOLD: Duration = Duration::from_secs(30);

/// The permissions of the files without `--mode`.
const DEFAULT_MODE: u32 = 0o600;
/// The warning text for a key whose file disappears because the key has since been attached to a
/// lease. `mokv pull` leaves out leased keys by design, so this does not make it exit with a
/// failure, as skipping a key with an invalid path does.
const LEASED_REASON: &str = "it now has a lease";

const HELP: &str = "\
Writes the keys at a single revision as files. DIR must not exist, be empty, or come from an \
earlier pull. It becomes a symbolic link that is switched atomically, and only when something has \
changed. The existing files are kept if the cluster is unreachable, if the prefix is empty, or if \
the cluster was rolled back and most of their keys are missing; without --watch, the pull fails in \
these cases. The files are also kept when the pull restarts.

Keys that have a lease or end in a slash are ignored. A key that is not a safe relative path, or \
that is also a directory, is skipped with a warning; without --watch, the pull then writes the \
other files and exits with 1.

COMMAND runs without a shell after each switch, and inherits the client options as with `mokv \
lock`. If it fails, the pull exits with the same code, and the next pull runs it again. With \
--watch, it is retried after 1 to 30 s instead. The pull waits for COMMAND indefinitely, and \
prints a warning after 30 s.

Output, one line per switch:
  plain  only a message on stderr (the default)
  json   {\"revision\", \"files\"}";

/// Writes keys as the files of a directory.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PullArgs {
    /// The key prefix; a trailing slash is added if missing
    #[arg(value_parser = DirPrefix::parse)]
    prefix: DirPrefix,
    /// The directory to write
    dir: PathBuf,
    /// The command to run and its arguments, after `--`
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Keep the files up to date, and continue after any outage
    #[arg(long)]
    watch: bool,
    /// The file permissions; users who can read the files can also enter the directories
    #[arg(long, value_name = "OCTAL", default_value = "600", value_parser = parse_mode)]
    mode: u32,
    /// Replace the files even if the cluster was rolled back, or if PREFIX is a parent of the
    /// previous pull's prefix
    #[arg(long)]
    force: bool,
    /// Exit with 0 even if a key cannot be written as a file
    #[arg(long)]
    allow_skipped: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl PullArgs {
    /// Returns the client's `Mirror`, which reads and follows the keys below the prefix. If an
    /// earlier `mokv pull` of the same prefix has saved its cluster id, revision and keys as
    /// `last`, the `Mirror` checks the cluster against them. A restarted pull thus detects a
    /// cluster that has lost its data, instead of replacing the files with what is left.
    fn mirror(&self, client: &Client, last: Option<PullRecord>) -> Mirror {
        let mirror = client.mirror(Keys::prefix(&self.prefix.0));
        let Some(last) = last.filter(|last| last.prefix.0 == self.prefix.0) else { return mirror };

        let PullOrigin { cluster_id, revision } = last.origin;
        mirror.after(revision, last.keys).of_cluster(cluster_id).gone_back(last.is_rolled_back)
    }

    /// Formats this invocation with `flag` added, as advice in a message. Leaves out the user's
    /// command, because its arguments may contain a secret.
    fn command_with_flag(&self, flag: &'static str) -> String {
        let flags =
            [("watch", self.watch), ("force", self.force), ("allow-skipped", self.allow_skipped)];
        let mut advice = self.client.advice("pull");
        for (name, is_set) in flags {
            advice = advice.flag_if(is_set || name == flag, name);
        }
        if self.mode != DEFAULT_MODE {
            advice = advice.option("mode", format!("{:o}", self.mode));
        }

        // For `mokv pull`, `--` starts the user's command, so it cannot be used to end the options.
        // The operands are therefore appended by hand.
        let dir = absolute(&self.dir);
        let [prefix, dir] = [self.prefix.0.as_bytes(), dir.as_os_str().as_bytes()].map(shell_word);
        let rest = if self.command.is_empty() { "" } else { ", followed by -- and your command" };
        format!("`{advice} {prefix} {dir}`{rest}")
    }

    /// Fails if the key prefix is a parent of the one that was last pulled into this directory,
    /// such as `app/` after `app/prod/`. That usually means that the shell variable in `app/$ENV`
    /// is unset. The pull would move every file into the subfolder `prod`, and add the files of all
    /// other environments.
    fn check_prefix(&self, last: &PullRecord) -> Result<(), CliError> {
        let last = &last.prefix.0;
        let prefix = &self.prefix.0;
        if last == prefix || !last.starts_with(prefix) {
            return Ok(());
        }
        let dir = display_name(&self.dir);
        let last = quote(last);
        let prefix = quote(prefix);
        let error = usage!("{dir} has the keys below {last}, and {prefix} is a parent of that");
        Err(error.with_remedy(format!(
            "if no variable is unset, run {}",
            self.command_with_flag("force")
        )))
    }
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| (0o400..=0o777).contains(mode));
    mode.ok_or("give an octal mode that lets the owner read, such as 600 or 644")
}

/// The state of a running `mokv pull`.
struct DirectoryPuller<'a> {
    args: &'a PullArgs,
    target: PullDirectory,
    signals: SignalReceiver,
    /// The keys that the latest update left out, for example because they are not valid file paths,
    /// each with the reason. They are remembered so that `--watch` does not repeat their warnings
    /// on every update.
    skipped: BTreeMap<Bytes, String>,
    /// The cluster errors that were already printed since the cluster last responded, at most one
    /// of each kind, and the most recent last. `--watch` uses them to avoid repeating a warning
    /// throughout an outage.
    reported_errors: Vec<Error>,
    /// True if the JSON line for the last switch could not be printed. Without `--watch`, the pull
    /// then exits with a failure after running the command.
    has_lost_output: bool,
}

/// The reason why a round failed. A round writes the files and runs the command.
enum PullFailure {
    Error(CliError),
    /// The command has failed with this code.
    Command(i32),
    /// The pull must exit with this code, and is not retried even with `--watch`. For example, it
    /// received a signal, or the user's command could not be started.
    Fatal(i32),
}

impl<E: Into<CliError>> From<E> for PullFailure {
    fn from(error: E) -> PullFailure {
        PullFailure::Error(error.into())
    }
}

/// The backoff schedule on which `--watch` retries a failed round (writing the files and running
/// the command).
#[derive(Clone, Copy)]
struct RetrySchedule {
    /// When `--watch` next retries writing the files and running the user's command, or `None` if
    /// the last attempt succeeded.
    at: Option<Instant>,
    /// How long to wait before retrying if the next attempt fails. It doubles with each failure, up
    /// to `MAX_BACKOFF`.
    backoff: Duration,
}

impl RetrySchedule {
    const NONE: RetrySchedule = RetrySchedule { at: None, backoff: INITIAL_BACKOFF };

    /// Returns the retry schedule after an attempt to write the files and run the user's command,
    /// whose result is `round`. A success clears the schedule, and a failure schedules a retry and
    /// doubles the backoff. A `PullFailure::Fatal` is returned instead, and ends the pull.
    fn after_round(self, round: Result<(), PullFailure>) -> Result<RetrySchedule, PullFailure> {
        match round {
            Ok(()) => return Ok(RetrySchedule::NONE),
            Err(fatal @ PullFailure::Fatal(_)) => return Err(fatal),
            Err(PullFailure::Error(error)) => note!("{error}; trying again soon"),
            Err(PullFailure::Command(_)) => {}
        }
        let at = Some(Instant::now() + self.backoff);
        Ok(RetrySchedule { at, backoff: MAX_BACKOFF.min(2 * self.backoff) })
    }

    fn is_due(self) -> bool {
        self.at.is_some_and(|at| Instant::now() >= at)
    }

    /// Waits until the retry is due, or the cache has changed.
    async fn wait_or_change(self, cache: &mut Cache) {
        match self.at {
            Some(at) => _ = timeout_at(at, cache.changed()).await,
            None => cache.changed().await,
        }
    }
}

pub(crate) fn run(args: &PullArgs) -> Result<(), CliError> {
    args.client.streams_json()?;
    job::check_command(&args.command)?;
    args.client.run(|client| async move {
        let target = PullDirectory::open(&args.dir, args.mode)?;
        let stored_record = target.read_record();
        let last = if args.force { None } else { stored_record };
        if let Some(last) = &last {
            args.check_prefix(last)?;
        }

        let signals = SignalReceiver::forwarded()?;
        let puller = DirectoryPuller {
            args,
            target,
            signals,
            skipped: BTreeMap::new(),
            reported_errors: Vec::new(),
            has_lost_output: false,
        };
        let mirror = args.mirror(&client, last);
        let result = if args.watch {
            puller.run_watch(mirror.into_cache()).await
        } else {
            puller.run_once(mirror).await
        };
        match result {
            Ok(()) => Ok(()),
            Err(PullFailure::Error(error)) => Err(error),
            Err(PullFailure::Command(code) | PullFailure::Fatal(code)) => std::process::exit(code),
        }
    })
}

impl DirectoryPuller<'_> {
    /// Pulls once. Unlike `--watch`, it fails if the cluster was rolled back, the prefix is empty,
    /// or keys were skipped.
    async fn run_once(mut self, mirror: Mirror) -> Result<(), PullFailure> {
        let (origin, pairs) = match self.unless_signalled(read_with_retries(mirror)).await? {
            Err(error) if error.is_gone_back() => {
                self.target.mark_rolled_back();
                let error = failed!("{error}; {} stays as it is", display_name(&self.args.dir));
                let force = self.args.command_with_flag("force");
                let advice = format!("restore the keys, or take them as they are with {force}");
                return Err(error.with_remedy(advice).into());
            }
            listed => listed?,
        };

        let files = self.select_files(pairs);
        if files.is_empty() {
            return Err(CliError::Failed(self.no_files_message()).into());
        }
        self.switch_and_run(origin, &files).await?;

        let skipped_count = self.skipped.values().filter(|reason| *reason != LEASED_REASON).count();
        if skipped_count > 0 && !self.args.allow_skipped {
            let error = failed!(
                "{} lacks the skipped keys ({skipped_count})",
                display_name(&self.args.dir)
            );
            let allowing = self.args.command_with_flag("allow-skipped");
            return Err(error
                .with_remedy(format!("rename or delete them, or run {allowing}"))
                .into());
        }
        if self.has_lost_output {
            Err(PullFailure::Fatal(CliExitCode::Failure as i32))
        } else {
            Ok(())
        }
    }

    /// Follows the keys for `--watch`. Writes the files and runs the command whenever the files
    /// change or a retry is due.
    async fn run_watch(mut self, mut cache: Cache) -> Result<(), PullFailure> {
        self.wait_for_keys(&mut cache).await?;
        self.reported_errors.clear();

        let mut last_files = None;
        let mut last_origin = PullOrigin::default();
        let mut retry = RetrySchedule::NONE;

        loop {
            // The pull saves the cluster id and revision on disk, so that a later pull can detect a
            // cluster that has lost data. If the cluster was replaced or restored and this pull
            // follows it again, those saved values are outdated, and the next pull would report a
            // loss again. So clear `last_files`, which forces a call of `switch_and_run` that saves
            // the new values even if no file has changed.
            let has_resumed =
                cache.error().is_none() && self.reported_errors.iter().any(Error::is_gone_back);
            let origin = PullOrigin { cluster_id: cache.cluster_id(), revision: cache.revision() };
            let is_continued = origin.cluster_id == last_origin.cluster_id
                && origin.revision >= last_origin.revision;
            if has_resumed || !is_continued {
                last_files = None;
            }
            last_origin = origin;

            if let Some(error) = cache.error() {
                self.report_error(&error);
            } else if !self.reported_errors.is_empty() {
                self.reported_errors.clear();
                note!("following the cluster again");
            }

            // This loop runs on every change below the prefix, including changes of leased keys
            // such as locks, which never become files. Act at once only if the files differ.
            // Otherwise each such change would rerun a failed user command before its backoff is
            // over.
            let files = self.select_files(cache.pairs());
            if last_files.as_ref() != Some(&files) {
                retry =
                    RetrySchedule::NONE.after_round(self.switch_and_run(origin, &files).await)?;
            } else if retry.is_due() {
                retry = retry.after_round(self.switch_and_run(origin, &files).await)?;
            }
            last_files = Some(files);

            self.unless_signalled(retry.wait_or_change(&mut cache)).await?;
        }
    }

    /// Waits until the cache has its first state. An outage or a rollback is reported and waited
    /// out, because this machine may start before its cluster, or after the cluster has lost its
    /// data. Any other error, such as a rejected login, needs the operator and ends the pull.
    async fn wait_for_keys(&mut self, cache: &mut Cache) -> Result<(), PullFailure> {
        let mut retry = RetrySchedule::NONE;
        while cache.revision() == 0 {
            if let Some(error) = cache.error() {
                let is_outage = CliExitCode::from(&error) == CliExitCode::Unavailable;
                if !(is_outage || error.is_compacted() || error.is_gone_back()) {
                    return Err(error.into());
                }
                self.report_error(&error);

                // An earlier `mokv pull` may have updated the files, and then ended before the
                // user's command (typically a reload) succeeded. That command does not need the
                // cluster, so run it now instead of after the outage.
                if retry.at.is_none() || retry.is_due() {
                    retry = retry.after_round(self.run_command().await)?;
                }
            }
            self.unless_signalled(retry.wait_or_change(cache)).await?;
        }
        Ok(())
    }

    /// Waits for `work`, unless a signal ends the pull.
    async fn unless_signalled<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, PullFailure> {
        tokio::select! {
            biased;
            code = job::wait_between_jobs(&mut self.signals) => Err(PullFailure::Fatal(code?)),
            result = work => Ok(result),
        }
    }

    /// Returns the files for `pairs`. Leaves out keys that have a lease or cannot become a file,
    /// and warns about newly skipped ones.
    fn select_files(&mut self, pairs: Vec<KeyValue>) -> FileMap {
        let mut files = FileMap::new();
        let mut skipped = BTreeMap::new();

        // Iterate in descending order, so that `db/host` is added before `db`. The key `db` is then
        // recognized as a folder, and skipped.
        for pair in pairs.into_iter().rev().filter(|pair| !pair.key.ends_with(b"/")) {
            let path = self.args.prefix.path(&pair.key);
            if pair.lease != 0 {
                // Keys with a lease are normally skipped silently, such as locks. Warn only if the
                // key has a file now, because that file will disappear.
                if check_path(&path).is_ok()
                    && self.args.dir.join(OsStr::from_bytes(&path)).is_file()
                {
                    skipped.insert(pair.key, LEASED_REASON.to_owned());
                }
            } else if let Err(reason) = check_path(&path) {
                skipped.insert(pair.key, reason);
            } else if is_folder(&files, &path) {
                skipped.insert(pair.key, "it is also the folder of other keys".to_owned());
            } else {
                files.insert(path, pair.value);
            }
        }

        for (key, reason) in skipped.iter().filter(|(key, _)| !self.skipped.contains_key(*key)) {
            warning!("skipping the key {}: {reason}", display_name(key));
        }
        self.skipped = skipped;
        files
    }

    /// Runs one round: switches the directory to `files`, and runs the command.
    ///
    /// If `files` is empty, the old files stay. Otherwise an empty cluster at the same address
    /// would remove the configuration of every program.
    async fn switch_and_run(
        &mut self,
        origin: PullOrigin,
        files: &FileMap,
    ) -> Result<(), PullFailure> {
        let dir = display_name(&self.args.dir);
        if files.is_empty() {
            warning!("{}", self.no_files_message());
            return self.run_command().await;
        }

        let has_switched = self.target.update(files)?;
        self.target.write_record(origin, &self.args.prefix, files);
        if !has_switched {
            note!("{dir} is up to date");
        } else if self.args.client.output == Some(OutputFormat::Json) {
            // The files were replaced, so the user's command (typically a reload) must run even if
            // printing fails. Remember the failure for the exit code instead of returning it.
            let line = json!({"revision": origin.revision, "files": files.len()});
            let printed = CliExitCode::report(print_with(|out| out.json(&line)));
            self.has_lost_output = printed != CliExitCode::Success;
        } else {
            note!("switched {dir} to revision {}", origin.revision);
        }

        // Run the command before the cleanup, so that removing many old files does not delay the
        // reload.
        let result = self.run_command().await;
        self.target.clean();
        result
    }

    /// Runs the command that the user gave after `--`, typically to reload a program. Does nothing
    /// if it has already succeeded for the current files, so that an unchanged configuration causes
    /// no reload.
    async fn run_command(&mut self) -> Result<(), PullFailure> {
        let Some((program, arguments)) = self.args.command.split_first() else { return Ok(()) };
        let Some(done_marker) = self.target.missing_done_marker()? else { return Ok(()) };

        let mut command = Command::new(program);
        command.args(arguments).envs(self.args.client.variables_for_command());
        let mut job = ChildJob::start(command, ProcessGroupMode::Shared)
            .map_err(|error| PullFailure::Fatal(job::cannot_run(program, &error)))?;

        if timeout(SLOW_COMMAND_THRESHOLD, job.wait(&mut self.signals)).await.is_err() {
            warning!(
                "{} has run for {} s, and {} gets no change until it ends; \
                 to limit it, put `timeout 60` before it",
                quote(program),
                SLOW_COMMAND_THRESHOLD.as_secs(),
                display_name(&self.args.dir)
            );
        }
        let code = job.wait(&mut self.signals).await;

        // If a signal interrupted the command, ignore its exit code: it may have handled the signal
        // and exited with 0 before finishing its work.
        if let Some(code) = job.interruption_code() {
            return Err(PullFailure::Fatal(code));
        }
        if code != 0 {
            let next =
                if self.args.watch { "trying again soon" } else { "the next pull runs it again" };
            note!("{} ended with code {code}; {next}", quote(program));
            return Err(PullFailure::Command(code));
        }

        // Record the success. If that fails, as on a full disk, only warn: returning an error would
        // make `--watch` repeat a command that has succeeded.
        if let Err(error) = target::create_file(&done_marker, b"", 0o600) {
            warning!("{}; the command may run again", with_path(&done_marker, error));
        }
        Ok(())
    }

    fn no_files_message(&self) -> String {
        let prefix = display_name(&self.args.prefix.0);
        format!(
            "no key below {prefix} makes a file; {} stays as it is",
            display_name(&self.args.dir)
        )
    }

    /// Warns about an error of the cluster, unless it was already reported. If the cluster was
    /// rolled back, also stores that fact on disk for later pulls.
    fn report_error(&mut self, error: &Error) {
        if !record_error_if_new(&mut self.reported_errors, error) {
            return;
        }

        let mut remedy = String::new();
        if error.is_gone_back() {
            self.target.mark_rolled_back();
            remedy = format!(
                "; restore the keys, or stop this pull, and take them as they are with {}",
                self.args.command_with_flag("force")
            );
        }
        let dir = display_name(&self.args.dir);
        print_with_advice(
            Level::WARN,
            &format!("mokv: warning: {error}; {dir} stays as it is meanwhile"),
            &remedy,
        );
    }
}

/// Returns the current keys, with the cluster id and the revision at which they were read. Retries
/// if a compaction interrupts the read.
async fn read_with_retries(mut mirror: Mirror) -> Result<(PullOrigin, Vec<KeyValue>), Error> {
    let mut attempts = 1;
    let (revision, pairs) = loop {
        match mirror.list().await {
            Err(error) if error.is_compacted() && attempts < MAX_ATTEMPTS => attempts += 1,
            listed => break listed?,
        }
    };
    Ok((PullOrigin { cluster_id: mirror.cluster_id(), revision }, pairs))
}

/// Adds `error` to `reported_errors` and returns true if it should be reported. Returns false if it
/// repeats an earlier report.
///
/// During an outage, the client alternates between members that fail in different ways, so each
/// kind of outage is reported only once. Any other error lasts until the operator acts, so it is
/// reported again if a different report came in between.
fn record_error_if_new(reported_errors: &mut Vec<Error>, error: &Error) -> bool {
    let is_same = |earlier: &Error| earlier.is_same_kind(error);
    let is_outage = CliExitCode::from(error) == CliExitCode::Unavailable;
    if reported_errors.last().is_some_and(is_same)
        || is_outage && reported_errors.iter().any(is_same)
    {
        return false;
    }

    reported_errors.retain(|earlier| !is_same(earlier));
    reported_errors.push(error.clone());
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_error_is_reported_once_and_no_outage_hides_a_rejection() {
        let unavailable = |message: &str, is_tls_failure| Error::Unavailable {
            message: message.to_owned(),
            is_tls_failure,
        };
        let down = |message| unavailable(message, false);
        let refused = |code: &str| Error::Other { code: code.to_owned(), message: String::new() };

        let mut reported_errors = Vec::new();
        for (error, is_reported) in [
            (refused("UNAUTHENTICATED"), true),
            (refused("UNAUTHENTICATED"), false),
            (down("a:1: Connection refused"), true),
            (down("b:1: no leader"), false),
            (unavailable("a:1: the certificate has expired", true), true),
            (down("b:1: Connection refused"), false),
            (refused("UNAUTHENTICATED"), true),
            (refused("PERMISSION_DENIED"), true),
        ] {
            assert_eq!(record_error_if_new(&mut reported_errors, &error), is_reported, "{error}");
        }
        assert_eq!(reported_errors.len(), 4);
    }
}
