//! Holds a lock or leads an election while a command runs, or until a signal arrives: `mokv lock`
//! and `elect`.
//!
//! Both follow etcd's protocol. Each *candidate* creates a key with a lease below `NAME/`, and the
//! key with the lowest create revision holds the lock. A *blocker* is a key that is ahead of this
//! candidate's.
//!
//! If the lease cannot be renewed, the command is stopped before the lease can expire, so that two
//! holders never run at once:
//!
//! ```text
//!   share of the TTL   0               1/4               3/4       19/20     1
//!                      last renewal    next one is due   SIGTERM   SIGKILL   earliest expiry
//! ```

use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use mokv_client::mvccpb::KeyValue;
use mokv_client::{Candidate, Client, Error, Keys, RangeRequest};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, note, usage, warning};
use crate::cli::input::environment::{LOCK_KEY_ENV, LOCK_REVISION_ENV};
use crate::cli::input::values;
use crate::cli::output::{OutputPrinter, escape, json_pair};
use crate::cli::process::job::{self, ChildJob, ProcessGroupMode, cannot_run};
use crate::cli::process::signals::{SignalReceiver, signal_exit_code};
use crate::cli::quoting::{SuggestedCommand, display_name, quote};

/// The exit code after the loss of a lock (EX_TEMPFAIL of sysexits.h).
pub(crate) const EXIT_LOST: i32 = 75;
/// The exit code if the lock is not free within `--wait` (EX_CANTCREAT of sysexits.h).
pub(crate) const EXIT_BUSY: i32 = 73;

/// How long `mokv lock` waits for the lock before it first checks whether a key without a lease is
/// ahead in the lock's queue. Such a key never expires, so the user is warned. A free lock is
/// acquired within this delay, and so costs no extra read.
const FIRST_BLOCKER_CHECK_DELAY: Duration = Duration::from_millis(250);
/// The longest interval between checks for a key that blocks the lock forever because it has no
/// lease. The interval doubles after each check, up to this limit.
const MAX_BLOCKER_CHECK_DELAY: Duration = Duration::from_mins(1);

const LOCK_HELP: &str = "\
COMMAND receives the lock's key in MOKV_LOCK_KEY and the fencing revision in MOKV_LOCK_REVISION. \
Signals are forwarded to it, and its exit code is returned. If the lock may have been lost, \
COMMAND and all its descendants receive SIGTERM, then SIGKILL, and the exit code is 75. If a \
signal terminates COMMAND, its descendants are also stopped before the lock is released.

COMMAND inherits the endpoints, TLS files and user as MOKV_* variables, unless the environment \
specifies others. A password entered at the prompt is never passed on.

The value of the lock's key identifies this host and process. Without COMMAND, holds the lock \
until Ctrl-C, and prints the same line as `mokv elect`.";

const ELECT_HELP: &str = "\
An election is a lock whose holder publishes a value. COMMAND and the exit codes work as with \
`mokv lock`.

Output, once elected (without COMMAND) or at each change (with --listen):
  plain  KEY, fencing REVISION and VALUE, tab-separated; an empty line if there is no leader (the default)
  json   {\"key\", \"value\", \"encoding\", \"revision\"}; null if there is no leader";

/// Runs a command under a lock.
#[derive(Debug, clap::Args)]
#[command(after_help = LOCK_HELP)]
pub(crate) struct LockArgs {
    /// The name of the lock; its keys begin with NAME/
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    #[command(flatten)]
    holder: LockHolderArgs,
}

/// Takes part in an election, or observes it.
#[derive(Debug, clap::Args)]
#[command(after_help = ELECT_HELP)]
pub(crate) struct ElectArgs {
    /// The name of the election; its keys begin with NAME/
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    /// The value that observers see while this candidate is the leader
    #[arg(required_unless_present = "listen", allow_negative_numbers = true)]
    value: Option<String>,
    /// Print the current leader and each change of leader, instead of campaigning
    #[arg(short, long, alias = "observe", conflicts_with_all = ["value", "command", "ttl", "wait"])]
    listen: bool,
    #[command(flatten)]
    holder: LockHolderArgs,
}

#[derive(Debug, clap::Args)]
struct LockHolderArgs {
    /// The command to run and its arguments, after `--`
    #[arg(last = true)]
    command: Vec<OsString>,
    /// The lease's time to live, which is how long others must wait if this process dies
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = values::ttl)]
    ttl: Duration,
    /// Wait at most this long, then exit with 73; 0 tries only once
    #[arg(long, value_name = "TIME", value_parser = values::wait)]
    wait: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

impl LockHolderArgs {
    /// Rejects a `--` that no command follows, as in `-- $UNSET`. That would hold the lock until a
    /// signal, and then report success.
    fn reject_empty_command(
        &self,
        advice_without_command: impl Fn() -> SuggestedCommand,
    ) -> Result<(), CliError> {
        if !job::is_missing(&self.command) {
            return Ok(());
        }
        let advice = format!("to hold the lock without one, run `{}`", advice_without_command());
        Err(usage!("no command follows --").with_remedy(advice))
    }
}

pub(crate) fn lock(args: &LockArgs) -> Result<(), CliError> {
    args.holder.reject_empty_command(|| args.holder.client.advice("lock").operand(&args.name))?;

    // etcd's clients ignore the value of a lock key, so use it to show operators where the holder
    // runs.
    let system = rustix::system::uname();
    let value = format!("{}, process {}", system.nodename().to_string_lossy(), std::process::id());
    campaign(&args.name, &value, &args.holder)
}

pub(crate) fn elect(args: &ElectArgs) -> Result<(), CliError> {
    match &args.value {
        Some(value) => {
            let advice_without_command =
                || args.holder.client.advice("elect").operand(&args.name).operand(value);
            args.holder.reject_empty_command(advice_without_command)?;
            campaign(&args.name, value, &args.holder)
        }
        None => args.holder.client.run(|client| listen(client, args)),
    }
}

/// Prints the leader of the election, and again at each change.
async fn listen(client: Client, args: &ElectArgs) -> Result<(), CliError> {
    let is_json = args.holder.client.streams_json()?;
    let mut observer = client.observe(&args.name);
    loop {
        print(observer.next().await?, is_json)?;
    }
}

/// Waits for the lock `name` with `value` in this candidate's key, holds it, releases it, and exits
/// the process. Returns only on an error.
fn campaign(name: &str, value: &str, holder: &LockHolderArgs) -> Result<(), CliError> {
    let is_json = holder.client.streams_json()?;
    holder.client.run(|client| async move {
        let mut signals = SignalReceiver::forwarded()?;
        let candidate = client.campaign(name, value.to_owned(), holder.ttl).await?;
        let code = tokio::select! {
            biased;
            signal = signals.next() => Ok(signal_exit_code(signal.as_raw())),
            elected = candidate.elected() => match elected {
                Ok(_) if holder.command.is_empty() => {
                    hold(&candidate, value, is_json, &mut signals).await
                }
                Ok(held_at) => Ok(supervise(&candidate, held_at, holder, &mut signals).await),
                Err(Error::NotFound) => Ok(report_lost(&candidate)),
                Err(error) => Err(error.into()),
            },
            code = enforce_wait_limit(&client, name, &candidate, holder) => code,
        };

        // Without a command, the exit of this process is the only sign that the lock is lost. Do
        // not delay it by trying to release the lock.
        let skip_release = holder.command.is_empty() && matches!(code, Ok(EXIT_LOST));
        if !skip_release && let Err(error) = candidate.release().await {
            note!("cannot release {}, so others wait for its TTL: {error}", quote(name));
        }
        std::process::exit(code?)
    })
}

/// Runs while the candidate waits for the lock, and warns of blocking keys that never expire.
/// Returns the exit code once `--wait` is over; without `--wait` it never returns.
async fn enforce_wait_limit(
    client: &Client,
    name: &str,
    candidate: &Candidate,
    holder: &LockHolderArgs,
) -> Result<i32, CliError> {
    let warn = async {
        let mut pause = FIRST_BLOCKER_CHECK_DELAY;
        let mut warned_key = None;
        loop {
            sleep(pause).await;
            pause = MAX_BLOCKER_CHECK_DELAY.min(pause * 2);
            if let Ok(Some(blocking @ KeyValue { lease: 0, .. })) =
                find_blocker(client, name, candidate).await
                && warned_key.as_ref() != Some(&blocking.key)
            {
                warning!("{}", blocker_message(name, &blocking));
                warned_key = Some(blocking.key);
            }
        }
    };

    match holder.wait {
        Some(wait) => _ = timeout_at(Instant::now() + wait, warn).await,
        None => warn.await,
    }

    if let Some(blocking) = find_blocker(client, name, candidate).await? {
        note!("gave up waiting: {}", blocker_message(name, &blocking));
        return Ok(EXIT_BUSY);
    }

    // `--wait` is over, but no key is ahead of this client's in the lock's queue. So it is about to
    // get the lock, and the caller's `select!` then drops this future. If that does not happen
    // within the request timeout, the cluster is failing.
    sleep(holder.client.timeout).await;
    Err(Error::DeadlineExceeded { message: format!("cannot confirm the lock {}", quote(name)) }
        .into())
}

/// Returns a key that is ahead of the candidate in the lock's queue. Prefers a key without a lease,
/// and otherwise returns the holder's.
async fn find_blocker(
    client: &Client,
    name: &str,
    candidate: &Candidate,
) -> Result<Option<KeyValue>, Error> {
    let mut pages = client.pages(RangeRequest::new(Keys::prefix(format!("{name}/"))));
    let mut best: Option<KeyValue> = None;
    while best.as_ref().is_none_or(|kv| kv.lease != 0)
        && let Some(mut page) = pages.next().await?
    {
        page.retain(|kv| kv.create_revision.cast_unsigned() < candidate.revision());
        best = page.into_iter().chain(best).min_by_key(|kv| (kv.lease != 0, kv.create_revision));
    }
    Ok(best)
}

fn blocker_message(name: &str, blocker: &KeyValue) -> String {
    let key = display_name(&blocker.key);
    let name = quote(name);
    match blocker.lease {
        0 => format!(
            "the key {key} blocks {name}, and has no lease, so it never expires; use another \
             name, or delete the key"
        ),
        _ => format!("the key {key} holds {name}"),
    }
}

/// Holds the lock until a signal arrives. Returns the exit code.
async fn hold(
    candidate: &Candidate,
    value: &str,
    is_json: bool,
    signals: &mut SignalReceiver,
) -> Result<i32, CliError> {
    let key = candidate.key().to_owned().into();
    let value = value.to_owned().into();
    let create_revision = candidate.revision().cast_signed();
    // Turn any print error into a failure. A closed pipe would otherwise exit with success,
    // although the lock is released.
    print(Some(KeyValue { key, value, create_revision, ..KeyValue::default() }), is_json)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    tokio::select! {
        _ = signals.next() => Ok(0),
        () = candidate.lost(candidate.lease().ttl / 4) => Ok(report_lost(candidate)),
    }
}

/// Runs the command, and stops it if the lock may be lost. `held_at` is the revision at which the
/// lock was found to be held. Returns the exit code.
async fn supervise(
    candidate: &Candidate,
    held_at: u64,
    holder: &LockHolderArgs,
    signals: &mut SignalReceiver,
) -> i32 {
    let mut variables = holder.client.variables_for_command();
    variables.extend([
        (LOCK_KEY_ENV, candidate.key().into()),
        (LOCK_REVISION_ENV, candidate.revision().to_string().into()),
        ("ETCD_LOCK_KEY", candidate.key().into()),
        ("ETCD_LOCK_REV", held_at.to_string().into()),
    ]);

    let mut command = Command::new(&holder.command[0]);
    command.args(&holder.command[1..]).envs(variables);
    let mut job = match ChildJob::start(command, ProcessGroupMode::Own) {
        Ok(job) => job,
        Err(error) => return cannot_run(&holder.command[0], &error),
    };

    let ttl = candidate.lease().ttl;
    let code = tokio::select! {
        // Check for the loss of the lock first. If this process was suspended, the lock may have
        // been lost and the command may have ended meanwhile. The command's result then does not
        // count, because it may have run without the lock.
        biased;
        () = candidate.lost(ttl / 4) => None,
        code = job.wait(signals) => Some(code),
    };

    // If the lock may be lost or a signal has ended the command, stop all its descendants too. A
    // command that exited by itself may leave daemons running.
    if code.is_none() || job.was_interrupted() {
        // Send SIGKILL 1/20 of the TTL before the lease can expire, so that the command is gone
        // before another client can get the lock. Allow at most 1/5 of the TTL for a graceful exit.
        let kill_at = (candidate.lease().valid_until - ttl / 20).min(Instant::now() + ttl / 5);
        job.terminate(kill_at, signals).await;
    }
    code.unwrap_or_else(|| report_lost(candidate))
}

/// Reports the loss of the lock. Returns the exit code.
fn report_lost(candidate: &Candidate) -> i32 {
    let lease = candidate.lease();
    let cause = match lease.valid_until <= Instant::now() + lease.ttl / 4 {
        true => "may be lost: no member renewed its lease in time",
        false => "is lost: it was removed, or its lease has ended",
    };
    note!("the key {} {cause}", quote(candidate.key()));
    EXIT_LOST
}

/// Prints the key of the current holder, with its create revision as the fencing revision.
fn print(leader: Option<KeyValue>, is_json: bool) -> Result<(), CliError> {
    let mut printer = OutputPrinter::stdout();
    match leader.map(|kv| KeyValue { mod_revision: kv.create_revision, ..kv }) {
        leader if is_json => printer.json(&leader.as_ref().map(json_pair))?,
        Some(KeyValue { key, value, create_revision, .. }) => {
            printer.line(format_args!("{}\t{create_revision}\t{}", escape(&key), escape(&value)))?
        }
        None => printer.bytes(b"\n")?,
    }
    printer.finish()
}
