//! Puts keys back to what they were before a mistake, in a running cluster: `mokv undo`.
//!
//! ```text
//!   history, backup or archive ──┐
//!                                ├─► survey ─► plan ─► print, ask ─► writes that compare
//!   present keys and leases ─────┘
//!          sources.rs                  backup/undo.rs             this file
//! ```

mod args;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};

use mokv_client::{
    Client, Compare, DeleteRangeRequest, Event, KeyValue, Keys, PutRequest, TxnRequest,
    WatchCreateRequest,
};
use serde_json::json;

use super::export::{BATCH_BYTES, BATCH_KEYS, exceeds_limits, progress};
use super::watch::json_pair;
use crate::backup::undo::{Action, Before, Mistake, Policy, Step};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, tell};
use crate::cli::input::confirm;
use crate::cli::output::{Format, Printer, escape};
pub(crate) use args::UndoArgs;

/// The most keys with one action that a terminal shows before the question.
const MAX_SHOWN_KEYS: usize = 20;
/// The part of a value that a line shows.
const MAX_SHOWN_BYTES: usize = 60;

pub(crate) fn run(args: &UndoArgs) -> Result<(), CliError> {
    args.client.run(
        async |client| {
            if args.list { list(&client, args).await } else { undo(&client, args).await }
        },
    )
}

async fn undo(client: &Client, args: &UndoArgs) -> Result<(), CliError> {
    let survey = sources::survey(client, args).await?;
    if let Some(revision) = args.revision.filter(|_| survey.is_empty()) {
        // Each revision changes a key, so the source lacks its events.
        if args.prefix().is_empty() {
            return Err(CliError::Failed(format!(
                "found no change in revision {revision}, so nothing was written; check it with `mokv undo \
                 --list`, or give an archive or a backup that has it in --from"
            )));
        }
        tell(&format!("mokv: warning: revision {revision} changed no key with this prefix"));
    }
    let (mistake, ended) = (survey.mistake, ended(client, survey.leases()).await?);
    let mut steps = survey.plan(&ended, args.policy());
    let is_cut = !args.dry_run && args.format() != Format::Json && io::stdout().is_terminal();
    match print(&steps, args.format(), if is_cut { MAX_SHOWN_KEYS } else { usize::MAX }) {
        // A closed pipe would count as success.
        Err(error) if !args.dry_run => {
            return Err(CliError::Failed(format!("{error}; nothing was written")));
        }
        printed => printed?,
    }
    summarize(&steps, mistake);
    steps.retain(|step| step.action.is_write());
    if steps.is_empty() || args.dry_run {
        tell("mokv: nothing was written");
        return Ok(());
    }
    if !args.yes {
        confirm(&format!("Write these {} changes?", steps.len())).await?;
    }
    let (mut done, bar) = (Done::default(), progress(Some(steps.len() as u64)));
    let mut result = Ok(());
    while done.steps < steps.len() && result.is_ok() {
        result = write_batch(client, &mut steps, &mut done, args.policy()).await;
        bar.set_position(done.steps as u64);
    }
    bar.finish_and_clear();
    steps.retain(|step| !step.action.is_write());
    let printed = if steps.is_empty() { Ok(()) } else { print(&steps, args.format(), usize::MAX) };
    let revisions =
        done.revisions.map(|(first, last)| format!(" in the revisions {first} to {last}"));
    tell(&format!("mokv: put back {} keys{}", done.written, revisions.unwrap_or_default()));
    if !steps.is_empty() {
        tell(&format!("mokv: skipped {} more that changed meanwhile", steps.len()));
    }
    let flags = flags(mistake);
    result
        .inspect_err(|_| tell(&format!("mokv: the undo is incomplete; repeat it with {flags}")))?;
    printed
}

/// The progress of the writes.
#[derive(Default)]
struct Done {
    steps: usize,
    written: usize,
    /// The most steps of a transaction, once the servers have refused a larger one.
    most_steps: Option<usize>,
    /// The first and the last revision of the writes.
    revisions: Option<(u64, u64)>,
}

/// Writes the next steps in one transaction. A step whose key or lease has changed becomes a skip.
async fn write_batch(
    client: &Client,
    steps: &mut [Step],
    done: &mut Done,
    policy: Policy,
) -> Result<(), CliError> {
    let (mut count, mut bytes) = (0, 0);
    for step in steps[done.steps..].iter().take(done.most_steps.unwrap_or(BATCH_KEYS)) {
        bytes += step.bytes();
        // A large value may fit only into a transaction of its own.
        if count > 0 && bytes > BATCH_BYTES {
            break;
        }
        count += 1;
    }
    let batch = steps[done.steps..][..count].iter_mut();
    let mut batch: Vec<_> = batch.filter(|step| step.action.is_write()).collect();
    let request = batch.iter().map(|step| write(step)).fold(TxnRequest::new(), TxnRequest::then);
    let response = match client.txn(request).await {
        Err(error) if error.is_not_found() => {
            let ended =
                ended(client, batch.iter().filter_map(|step| step.lease()).collect()).await?;
            batch.iter_mut().for_each(|step| step.note_ended(&ended, policy));
            let problem = || CliError::Failed("a lease was revoked and granted again".to_owned());
            return if ended.is_empty() { Err(problem()) } else { Ok(()) };
        }
        // The servers have lower limits than the defaults.
        Err(error) if count > 1 && exceeds_limits(&error) => {
            done.most_steps = Some(count / 2);
            return Ok(());
        }
        response => response?,
    };
    for (step, inner) in batch.into_iter().zip(response.inner()) {
        if inner.succeeded {
            let last = response.revision();
            done.revisions = Some((done.revisions.map_or(last, |(first, _)| first), last));
            done.written += 1;
        } else {
            step.action = Action::SkipWritten;
        }
    }
    done.steps += count;
    Ok(())
}

/// Returns the write, which happens only if the key is still as the survey found it.
fn write(step: &Step) -> TxnRequest {
    let guarded = TxnRequest::new().when(Compare::revision(&step.key).equals(step.expected));
    match &step.before {
        Some(it) => guarded.then(PutRequest::new(&step.key, it.value.clone()).lease(it.lease)),
        None => guarded.then(DeleteRangeRequest::new(&step.key)),
    }
}

/// Returns those of the leases that have ended.
async fn ended(client: &Client, leases: BTreeSet<i64>) -> Result<BTreeSet<i64>, CliError> {
    let (mut ended, bar) = (BTreeSet::new(), progress(Some(leases.len() as u64)));
    for id in bar.wrap_iter(leases.into_iter()) {
        match client.time_to_live(id, false).await {
            Err(error) if error.is_not_found() => _ = ended.insert(id),
            found => _ = found?,
        }
    }
    bar.finish_and_clear();
    Ok(ended)
}

/// Returns the command that undoes a mistake. Without the prefix, it would need the permission to read all keys.
pub(super) fn command(mistake: Mistake, prefix: &str, client: &ClientArgs) -> String {
    let Mistake { base, until, timeline } = mistake;
    let mut undo = match until {
        Some(until) if until == base + 1 => client.advice("undo").number("revision", until),
        Some(until) => client.advice("undo").number("to", base).number("until", until),
        None => client.advice("undo").number("to", base),
    };
    if let Some(timeline) = timeline {
        undo = undo.number("timeline", timeline);
    }
    undo.option("prefix", prefix).to_string()
}

/// Returns the flags that name a mistake by its revisions. A time such as `20m ago` moves.
fn flags(Mistake { base, until, timeline }: Mistake) -> String {
    let revisions = match until {
        Some(until) if until == base + 1 => format!("--revision {until}"),
        Some(until) => format!("--to {base} --until {until}"),
        None => format!("--to {base}"),
    };
    revisions + &timeline.map(|number| format!(" --timeline {number}")).unwrap_or_default()
}

fn summarize(steps: &[Step], mistake: Mistake) {
    let [create, update, delete, written, ended] =
        [Action::Create, Action::Update, Action::Delete, Action::SkipWritten, Action::SkipEnded]
            .map(|action| steps.iter().filter(|step| step.action == action).count());
    let flags = flags(mistake);
    tell(&format!(
        "mokv: undo {flags}: {create} keys to create, {update} to update, {delete} to delete"
    ));
    if mistake.until.is_none() {
        let base = mistake.base;
        tell(&format!(
            "mokv: these are the keys and values of revision {base}; to undo a later delete exactly, give its --revision"
        ));
    }
    if written > 0 {
        let remedy = if mistake.until.is_some() { "--overwrite" } else { "--until or --overwrite" };
        tell(&format!(
            "mokv: skipping {written} keys that were written later; {remedy} includes them"
        ));
    }
    if ended > 0 {
        tell(&format!(
            "mokv: skipping {ended} keys whose lease has ended; --drop-ended-leases includes them"
        ));
    }
}

/// Prints up to `limit` steps of each action.
fn print(steps: &[Step], format: Format, limit: usize) -> Result<(), CliError> {
    let (mut printer, mut counts) = (Printer::stdout(), BTreeMap::<_, usize>::new());
    let mut shown = steps.iter().filter(|step| {
        *counts.entry(step.action).and_modify(|count| *count += 1).or_insert(1) <= limit
    });
    match format {
        Format::Json => shown.try_for_each(|step| printer.json(&json_step(step)))?,
        _ => printer.rows(format, &["ACTION", "KEY", "DETAIL"], shown.map(row), &())?,
    }
    printer.finish()?;
    let hidden: usize = counts.values().map(|count| count.saturating_sub(limit)).sum();
    if hidden > 0 {
        tell(&format!("mokv: and {hidden} more keys; --dry-run prints all"));
    }
    Ok(())
}

/// Returns the name of an action, and the reason for a skip.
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
    let (key, mod_revision) = (step.key.clone(), revision.cast_signed());
    let mut line = json_pair(&KeyValue { key, value, mod_revision, lease, ..KeyValue::default() });
    line["action"] = action.into();
    if let Some(reason) = reason {
        line["reason"] = reason.into();
    }
    line
}

/// Prints a line for each revision in the history that changed the keys.
async fn list(client: &Client, args: &UndoArgs) -> Result<(), CliError> {
    let (is_json, mut printer) = (args.client.streams_json()?, Printer::stdout());
    let mut print = |(first, puts, deletes): (Event, u64, u64)| {
        let (revision, key) = (first.revision(), escape(first.key()));
        match is_json {
            true => printer
                .json(&json!({"revision": revision, "puts": puts, "deletes": deletes, "key": key})),
            false => {
                printer.line(format_args!("{revision}\t{puts} puts\t{deletes} deletes\t{key}"))
            }
        }
    };
    let mut open: Option<(Event, u64, u64)> = None;
    let count = |event: Event| {
        open.take_if(|(first, ..)| first.revision() != event.revision())
            .map(&mut print)
            .transpose()?;
        let is_delete = event.is_delete();
        let (_, puts, deletes) = open.get_or_insert((event, 0, 0));
        *(if is_delete { deletes } else { puts }) += 1;
        Ok(())
    };
    let request = WatchCreateRequest::new(Keys::prefix(args.prefix())).start_revision(1);
    sources::each_kept_event(client, request, count).await?;
    open.map(print).transpose()?;
    printer.finish()
}
