//! Reverts keys to their state before a range of revisions, in a running cluster: `mokv undo`.
//!
//! ```text
//!   history, backup or archive ──┐
//!                                ├─► scan ──► plan ──────────► print, confirm ──► guarded writes
//!   current keys and leases ─────┘
//!          sources.rs                         backup/undo.rs   this file          writes.rs
//! ```
//!
//! The range begins after the *base* revision, to which the keys return. The *scan* collects the
//! old and the current version of each key. The *plan* has one *step* for each key that differs. A
//! step is a write, or a *skip* if the key was written after the range or its lease has ended. Each
//! write is guarded by a compare, so it never overwrites a change that the plan did not see.

mod args;
mod key_ttls;
mod sources;
mod writes;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};

use mokv_client::{Client, Event, KeyValue, Keys, Past, WatchCreateRequest};
use serde_json::json;
use tracing::Level;

use crate::backup::undo::{PriorVersion, UndoAction, UndoRange, UndoScan, UndoStep};
use crate::cli::exit::{CliError, failed, note, print_with_advice};
use crate::cli::input::confirm;
use crate::cli::leases::find_ended;
use crate::cli::output::{OutputFormat, OutputPrinter, escape, json_pair};
use crate::cli::quoting::{SuggestedCommand, quote};
pub(crate) use args::UndoArgs;
pub(super) use args::with_range_flags;
use writes::UndoProgress;

/// On a terminal, at most this many keys are listed for each action before the confirmation prompt.
const MAX_DISPLAYED_KEYS: usize = 20;
/// A printed value is truncated to this many bytes.
const MAX_DISPLAYED_BYTES: usize = 60;

pub(crate) fn run(args: &UndoArgs) -> Result<(), CliError> {
    args.check_prefix()?;
    args.client.run(
        async |client| {
            if args.list { list(&client, args).await } else { undo(&client, args).await }
        },
    )
}

/// Plans the undo, prints it, asks for confirmation, and makes its writes.
async fn undo(client: &Client, args: &UndoArgs) -> Result<(), CliError> {
    let scan = sources::scan_keys(client, args).await?;
    if let Some(revision) = args.revision
        && scan.is_empty()
    {
        return Err(no_change_error(revision, args));
    }
    let range = scan.range;
    let mut steps = plan(client, args, scan).await?;

    // Without `--until`, the undo by default only puts back keys that existed at the revision to
    // return to. Keys that were created after it are meant to stay. So drop them from `steps`
    // instead of reporting them as skipped, which would make the command fail.
    let is_newer = |step: &mut UndoStep| {
        range.until.is_none() && step.before.is_none() && !step.action.is_write()
    };
    let newer_key_count = steps.extract_if(.., is_newer).count();

    let is_truncated =
        !args.dry_run && args.format() != OutputFormat::Json && io::stdout().is_terminal();
    match print(&steps, args.format(), if is_truncated { MAX_DISPLAYED_KEYS } else { usize::MAX }) {
        // A closed pipe normally counts as success. Here it must be a failure, because the undo
        // stops before its writes.
        Err(error) if !args.dry_run => {
            return Err(failed!("{error}; nothing was written"));
        }
        printed => printed?,
    }
    summarize(&steps, newer_key_count, range);

    let (mut steps, skipped): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|step| step.action.is_write());
    if args.dry_run || steps.is_empty() {
        note!("nothing was written");
        return if args.dry_run {
            Ok(())
        } else {
            check_skips(skipped.iter(), newer_key_count, args, range)
        };
    }
    if !args.yes {
        confirm(&format!("Write these {} changes?", steps.len())).await?;
    }

    let progress = UndoProgress::default();
    let result =
        writes::write(client, &mut steps, &progress, args.policy(), args.client.timeout).await;

    // `writes::write` has marked as skipped any key that another client changed, or whose lease
    // ended, after the changes were listed above. Keep only those keys in `steps`, to tell the user
    // that they were not reverted.
    steps.retain(|step| !step.action.is_write());
    let printed = if steps.is_empty() { Ok(()) } else { print(&steps, args.format(), usize::MAX) };
    let revisions = progress
        .revisions
        .get()
        .map(|(first, last)| format!(" in the revisions {first} to {last}"));
    note!("put back {} keys{}", progress.written_count.get(), revisions.unwrap_or_default());
    if !steps.is_empty() {
        note!("skipped {} more that changed meanwhile", steps.len());
    }

    result.inspect_err(|_| {
        let again = args.command(range, args.policy());
        print_with_advice(
            Level::INFO,
            "mokv: the undo is incomplete",
            &format!("; repeat it with `{again}`"),
        );
    })?;
    check_skips(skipped.iter().chain(&steps), newer_key_count, args, range)?;
    printed
}

/// Looks up what has become of the leases that the keys had, and returns the steps of the undo.
async fn plan(client: &Client, args: &UndoArgs, scan: UndoScan) -> Result<Vec<UndoStep>, CliError> {
    let ended_leases = find_ended(client, scan.leases()).await?;
    let new_ttls = key_ttls::prove(client, args, &scan, &ended_leases).await?;
    Ok(scan.plan(&ended_leases, &new_ttls, args.policy()))
}

fn no_change_error(revision: u64, args: &UndoArgs) -> CliError {
    let list = args.client.advice("undo").flag("list");
    match args.prefix() {
        // No `--prefix` was given, and every revision changes at least one key. So finding no
        // change means that the history being read lacks this revision's events.
        [] => failed!(
            "found no change in revision {revision}, so nothing was written; check it with `{list}`, or \
             give an archive or a backup that has it in --from"
        ),
        prefix => {
            let list = list.option("prefix", prefix);
            let prefix = quote(prefix);
            failed!("revision {revision} changed no key with the prefix {prefix}, so nothing was written")
                .with_remedy(format!("check both with `{list}`"))
        }
    }
}

/// Fails if any key was not reverted because it was written again later or its lease has ended. The
/// error suggests a command that reverts those keys too. With `--overwrite`, that command would
/// also delete the `newer_key_count` keys that were created after the revision to return to, so the
/// error warns of that.
fn check_skips<'a>(
    skipped: impl Iterator<Item = &'a UndoStep>,
    newer_key_count: usize,
    args: &UndoArgs,
    range: UndoRange,
) -> Result<(), CliError> {
    let mut policy = args.policy();
    let mut count = 0;
    for step in skipped {
        policy.overwrite |= step.action == UndoAction::SkipWritten;
        policy.drop_ended_leases |= step.action == UndoAction::SkipLeaseEnded;
        count += 1;
    }

    if count == 0 {
        return Ok(());
    }
    let all = args.command(range, policy);
    let effect = match newer_key_count {
        1.. if policy.overwrite => {
            format!(", which also deletes the {newer_key_count} keys that were created later")
        }
        _ => String::new(),
    };
    let advice = format!("check them, and if they should go back too, run `{all}`{effect}");
    Err(failed!("{count} keys were skipped").with_remedy(advice))
}

/// Prints the number of keys for each action to stderr, and the flags that would include the
/// skipped ones.
fn summarize(steps: &[UndoStep], newer_key_count: usize, range: UndoRange) {
    let [create, update, delete, written_later, lease_ended] = [
        UndoAction::Create,
        UndoAction::Update,
        UndoAction::Delete,
        UndoAction::SkipWritten,
        UndoAction::SkipLeaseEnded,
    ]
    .map(|action| steps.iter().filter(|step| step.action == action).count());
    let flags = with_range_flags(SuggestedCommand::default(), range);
    note!("undo{flags}: {create} keys to create, {update} to update, {delete} to delete");
    if range.until.is_none() {
        let base = range.base;
        note!(
            "these are the keys and values of revision {base}; to undo a later delete exactly, give its --revision"
        );
    }
    if newer_key_count > 0 {
        note!(
            "leaving {newer_key_count} keys that were created later; --until or --overwrite includes them"
        );
    }
    if written_later > 0 {
        let remedy = if range.until.is_some() { "--overwrite" } else { "--until or --overwrite" };
        note!("skipping {written_later} keys that were written later; {remedy} includes them");
    }
    let new_ttl_count =
        steps.iter().filter(|step| step.action.is_write() && step.new_ttl.is_some()).count();
    if new_ttl_count > 0 {
        note!(
            "{new_ttl_count} keys get a new lease, for the time that their TTL certainly has left"
        );
    }
    if lease_ended > 0 {
        note!(
            "skipping {lease_ended} keys whose lease has ended; --drop-ended-leases includes them"
        );
    }
}

/// Prints the steps, but at most `limit` of each action.
fn print(steps: &[UndoStep], format: OutputFormat, limit: usize) -> Result<(), CliError> {
    let mut printer = OutputPrinter::stdout();
    let mut counts = BTreeMap::<_, usize>::new();
    let mut displayed = steps.iter().filter(|step| {
        let count = counts.entry(step.action).or_default();
        *count += 1;
        *count <= limit
    });

    match format {
        OutputFormat::Json => displayed.try_for_each(|step| printer.json(&json_step(step)))?,
        _ => printer.rows(format, &["ACTION", "KEY", "DETAIL"], displayed.map(row), &())?,
    }
    printer.finish()?;

    let hidden: usize = counts.values().map(|count| count.saturating_sub(limit)).sum();
    if hidden > 0 {
        note!("and {hidden} more keys; --dry-run prints all");
    }
    Ok(())
}

/// Returns the printed name of an action, and for a skip also its reason.
fn action_labels(action: UndoAction) -> (&'static str, Option<&'static str>) {
    match action {
        UndoAction::Create => ("create", None),
        UndoAction::Update => ("update", None),
        UndoAction::Delete => ("delete", None),
        UndoAction::SkipWritten => ("skip", Some("written later")),
        UndoAction::SkipLeaseEnded => ("skip", Some("lease ended")),
    }
}

fn row(step: &UndoStep) -> [String; 3] {
    let (action, reason) = action_labels(step.action);
    let value = step.before.as_ref().map_or(&[][..], |before| &before.value);
    let detail = match reason {
        Some(reason) => reason.to_owned(),
        None if value.len() <= MAX_DISPLAYED_BYTES => escape(value).into_owned(),
        None => {
            let cut = str::from_utf8(value)
                .map_or(MAX_DISPLAYED_BYTES, |text| text.floor_char_boundary(MAX_DISPLAYED_BYTES));
            format!("{}... ({} bytes)", escape(&value[..cut]), value.len())
        }
    };
    [action.to_owned(), escape(&step.key).into_owned(), detail]
}

fn json_step(step: &UndoStep) -> serde_json::Value {
    let (action, reason) = action_labels(step.action);
    let PriorVersion { value, revision, lease } = step.before.clone().unwrap_or_default();
    let key = step.key.clone();
    let mod_revision = revision.cast_signed();
    let mut line = json_pair(&KeyValue { key, value, mod_revision, lease, ..KeyValue::default() });
    line["action"] = action.into();
    if let Some(reason) = reason {
        line["reason"] = reason.into();
    }
    line
}

/// Implements `--list`: prints one line for each revision in the cluster's history that changed a
/// key with the prefix.
async fn list(client: &Client, args: &UndoArgs) -> Result<(), CliError> {
    let is_json = args.client.streams_json()?;
    let mut printer = OutputPrinter::stdout();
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
    // The revision that is being counted, as (its first event, number of puts, number of deletes).
    // Its events may span several watch responses, so it is printed only when the next revision
    // begins or the history ends.
    let mut pending_revision: Option<(Event, u64, u64)> = None;
    while let Some(step) = history.next_kept().await? {
        let Past::Events(events) = step else {
            // A compaction has overtaken the watch. The remaining events of the revision that was
            // being counted may be lost, so discard its counts instead of printing wrong ones.
            pending_revision = None;
            continue;
        };
        for event in events {
            let finished =
                pending_revision.take_if(|(first, ..)| first.revision() != event.revision());
            if let Some(finished) = finished {
                print(finished)?;
            }

            let is_delete = event.is_delete();
            let (_, puts, deletes) = pending_revision.get_or_insert((event, 0, 0));
            if is_delete {
                *deletes += 1;
            } else {
                *puts += 1;
            }
        }
    }
    if let Some(last) = pending_revision {
        print(last)?;
    }
    printer.finish()
}
