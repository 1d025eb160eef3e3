//! Reverts keys to their state before a range of revisions, in a running cluster: `mokv undo`.
//!
//! ```text
//!   history, backup or archive ──┐
//!                                ├─► scan ──► plan ──────────► print, confirm ──► guarded writes
//!   current keys and leases ─────┘
//!          sources.rs                         backup/undo.rs   this file          writes.rs
//! ```

mod args;
mod sources;
mod writes;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};

use mokv_client::{Client, Event, KeyValue, Keys, Past, WatchCreateRequest};
use serde_json::json;
use tracing::Level;

use super::flight::Calls;
use super::watch::json_pair;
use crate::backup::undo::{Action, Before, Mistake, Step};
use crate::cli::exit::{CliError, advise, failed, note};
use crate::cli::input::confirm;
use crate::cli::output::{Format, Printer, escape};
use crate::cli::quoting::{Advice, quote};
pub(crate) use args::UndoArgs;
pub(super) use args::naming;
use writes::Done;

/// On a terminal, at most this many keys are listed for each action before the confirmation prompt.
const MAX_SHOWN_KEYS: usize = 20;
/// A printed value is truncated to this many bytes.
const MAX_SHOWN_BYTES: usize = 60;

pub(crate) fn run(args: &UndoArgs) -> Result<(), CliError> {
    args.check_prefix()?;
    args.client.run(
        async |client| {
            if args.list { list(&client, args).await } else { undo(&client, args).await }
        },
    )
}

async fn undo(client: &Client, args: &UndoArgs) -> Result<(), CliError> {
    let survey = sources::survey(client, args).await?;
    if let Some(revision) = args.revision.filter(|_| survey.is_empty()) {
        return Err(no_change_in(revision, args));
    }
    let mistake = survey.mistake;
    let ended = writes::ended(client, &Calls::default(), survey.leases()).await?;
    let mut steps = survey.plan(&ended, args.policy());

    // Without `--until`, the undo only restores old keys. A key that was created later does not prevent that, so it is left out of the plan and not counted as skipped.
    let is_newer = |step: &mut Step| {
        mistake.until.is_none() && step.before.is_none() && !step.action.is_write()
    };
    let newer = steps.extract_if(.., is_newer).count();

    let is_cut = !args.dry_run && args.format() != Format::Json && io::stdout().is_terminal();
    match print(&steps, args.format(), if is_cut { MAX_SHOWN_KEYS } else { usize::MAX }) {
        // A closed pipe normally counts as success. Here it must be a failure, because the undo stops before its writes.
        Err(error) if !args.dry_run => {
            return Err(failed!("{error}; nothing was written"));
        }
        printed => printed?,
    }
    summarize(&steps, newer, mistake);

    let (mut steps, skipped): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|step| step.action.is_write());
    if args.dry_run || steps.is_empty() {
        note!("nothing was written");
        return if args.dry_run {
            Ok(())
        } else {
            check_skips(skipped.iter(), newer, args, mistake)
        };
    }
    if !args.yes {
        confirm(&format!("Write these {} changes?", steps.len())).await?;
    }

    let done = Done::default();
    let result = writes::write(client, &mut steps, &done, args.policy(), args.client.timeout).await;

    // These steps were all writes. Any that is now a skip had its key or its lease changed after the plan was made.
    steps.retain(|step| !step.action.is_write());
    let printed = if steps.is_empty() { Ok(()) } else { print(&steps, args.format(), usize::MAX) };
    let revisions =
        done.revisions.get().map(|(first, last)| format!(" in the revisions {first} to {last}"));
    note!("put back {} keys{}", done.written.get(), revisions.unwrap_or_default());
    if !steps.is_empty() {
        note!("skipped {} more that changed meanwhile", steps.len());
    }

    result.inspect_err(|_| {
        let again = args.command(mistake, args.policy());
        advise(Level::INFO, "mokv: the undo is incomplete", &format!("; repeat it with `{again}`"));
    })?;
    check_skips(skipped.iter().chain(&steps), newer, args, mistake)?;
    printed
}

fn no_change_in(revision: u64, args: &UndoArgs) -> CliError {
    let list = args.client.advice("undo").flag("list");
    match args.prefix() {
        // Every revision changes at least one key. Without a prefix, finding none means that the source lacks the events of this revision.
        [] => failed!(
            "found no change in revision {revision}, so nothing was written; check it with `{list}`, or \
             give an archive or a backup that has it in --from"
        ),
        prefix => {
            let list = list.option("prefix", prefix);
            let prefix = quote(prefix);
            failed!("revision {revision} changed no key with the prefix {prefix}, so nothing was written")
                .advising(format!("check both with `{list}`"))
        }
    }
}

/// Fails if any key was skipped, because the undo is then incomplete. The error suggests a command that includes those keys. `newer` counts the keys that were created later and were left out of the plan; that command would delete them.
fn check_skips<'a>(
    skipped: impl Iterator<Item = &'a Step>,
    newer: usize,
    args: &UndoArgs,
    mistake: Mistake,
) -> Result<(), CliError> {
    let mut policy = args.policy();
    let mut count = 0;
    for step in skipped {
        policy.overwrite |= step.action == Action::SkipWritten;
        policy.drop_ended_leases |= step.action == Action::SkipEnded;
        count += 1;
    }

    if count == 0 {
        return Ok(());
    }
    let all = args.command(mistake, policy);
    let effect = match newer {
        1.. if policy.overwrite => {
            format!(", which also deletes the {newer} keys that were created later")
        }
        _ => String::new(),
    };
    let advice = format!("check them, and if they should go back too, run `{all}`{effect}");
    Err(failed!("{count} keys were skipped").advising(advice))
}

/// Prints the number of keys for each action to stderr, and the flags that would include the skipped ones.
fn summarize(steps: &[Step], newer: usize, mistake: Mistake) {
    let [create, update, delete, written, ended] =
        [Action::Create, Action::Update, Action::Delete, Action::SkipWritten, Action::SkipEnded]
            .map(|action| steps.iter().filter(|step| step.action == action).count());
    let flags = naming(Advice::default(), mistake);
    note!("undo{flags}: {create} keys to create, {update} to update, {delete} to delete");
    if mistake.until.is_none() {
        let base = mistake.base;
        note!(
            "these are the keys and values of revision {base}; to undo a later delete exactly, give its --revision"
        );
    }
    if newer > 0 {
        note!("leaving {newer} keys that were created later; --until or --overwrite includes them");
    }
    if written > 0 {
        let remedy = if mistake.until.is_some() { "--overwrite" } else { "--until or --overwrite" };
        note!("skipping {written} keys that were written later; {remedy} includes them");
    }
    if ended > 0 {
        note!("skipping {ended} keys whose lease has ended; --drop-ended-leases includes them");
    }
}

/// Prints the steps, but at most `limit` of each action.
fn print(steps: &[Step], format: Format, limit: usize) -> Result<(), CliError> {
    let mut printer = Printer::stdout();
    let mut counts = BTreeMap::<_, usize>::new();
    let mut shown = steps.iter().filter(|step| {
        let count = counts.entry(step.action).or_default();
        *count += 1;
        *count <= limit
    });

    match format {
        Format::Json => shown.try_for_each(|step| printer.json(&json_step(step)))?,
        _ => printer.rows(format, &["ACTION", "KEY", "DETAIL"], shown.map(row), &())?,
    }
    printer.finish()?;

    let hidden: usize = counts.values().map(|count| count.saturating_sub(limit)).sum();
    if hidden > 0 {
        note!("and {hidden} more keys; --dry-run prints all");
    }
    Ok(())
}

/// Returns the printed name of an action, and for a skip also its reason.
fn words(action: Action) -> (&'static str, Option<&'static str>) {
    match action {
        Action::Create => ("create", None),
        Action::Update => ("update", None),
        Action::Delete => ("delete", None),
        Action::SkipWritten => ("skip", Some("written later")),
        Action::SkipEnded => ("skip", Some("lease ended")),
    }
}

fn row(step: &Step) -> [String; 3] {
    let (action, reason) = words(step.action);
    let value = step.before.as_ref().map_or(&[][..], |before| &before.value);
    let detail = match reason {
        Some(reason) => reason.to_owned(),
        None if value.len() <= MAX_SHOWN_BYTES => escape(value).into_owned(),
        None => {
            let cut = str::from_utf8(value)
                .map_or(MAX_SHOWN_BYTES, |it| it.floor_char_boundary(MAX_SHOWN_BYTES));
            format!("{}... ({} bytes)", escape(&value[..cut]), value.len())
        }
    };
    [action.to_owned(), escape(&step.key).into_owned(), detail]
}

fn json_step(step: &Step) -> serde_json::Value {
    let (action, reason) = words(step.action);
    let Before { value, revision, lease } = step.before.clone().unwrap_or_default();
    let key = step.key.clone();
    let mod_revision = revision.cast_signed();
    let mut line = json_pair(&KeyValue { key, value, mod_revision, lease, ..KeyValue::default() });
    line["action"] = action.into();
    if let Some(reason) = reason {
        line["reason"] = reason.into();
    }
    line
}

/// Implements `--list`: prints one line for each revision in the cluster's history that changed a key with the prefix.
async fn list(client: &Client, args: &UndoArgs) -> Result<(), CliError> {
    let is_json = args.client.streams_json()?;
    let mut printer = Printer::stdout();
    let mut print = |(first, puts, deletes): (Event, u64, u64)| {
        let revision = first.revision();
        let key = escape(first.key());
        match is_json {
            true => printer
                .json(&json!({"revision": revision, "puts": puts, "deletes": deletes, "key": key})),
            false => {
                printer.line(format_args!("{revision}\t{puts} puts\t{deletes} deletes\t{key}"))
            }
        }
    };

    let request = WatchCreateRequest::new(Keys::prefix(args.prefix())).start_revision(1);
    let mut history = client.history(request).await?;
    // The first event, the puts and the deletes of the revision that is being counted. Its events may arrive in several responses.
    let mut open: Option<(Event, u64, u64)> = None;
    while let Some(past) = history.next_kept().await? {
        let Past::Events(events) = past else {
            // A compaction may have removed the remaining events of the pending revision, so drop its incomplete counts.
            open = None;
            continue;
        };
        for event in events {
            let ended = open.take_if(|(first, ..)| first.revision() != event.revision());
            ended.map(&mut print).transpose()?;

            let is_delete = event.is_delete();
            let (_, puts, deletes) = open.get_or_insert((event, 0, 0));
            if is_delete {
                *deletes += 1;
            } else {
                *puts += 1;
            }
        }
    }
    open.map(print).transpose()?;
    printer.finish()
}
