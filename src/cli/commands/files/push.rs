//! Makes the keys below a prefix equal to the files of a directory: `mokv push`.
//!
//! ```text
//!   read the keys ──> plan ──> one transaction, or with --split several ──> check the result
//!        ^                          │                                            │
//!        ├── a compare has failed, or the outcome is unknown                     │
//!        └── another client has written between the read and the transaction ────┘
//! ```
//!
//! An *attempt* is one pass through this loop. The *plan* is the list of puts and deletes that an
//! attempt needs, and *guards* are the compares of its transaction. A *probe* is a transaction that
//! is built to fail its compare, and only tests whether the servers accept its size. A *prune*
//! (`--prune`) also deletes the keys that have no file.
//!
//! The transaction compares the revision of every key that it changes. So it never overwrites a key
//! that has just been given a lease, and a delayed attempt fails if its retry was already applied.
//!
//! A push writes only the differences, so two concurrent pushes that read the same state would
//! leave a mix of both directories. The transaction therefore also compares the rest of the prefix,
//! as far as the servers' limits allow. Afterwards the push checks the result, which covers
//! whatever could not be compared. Two pushes thus always end as if they had run one after the
//! other.
//!
//! With more than 127 files, or with frequently written keys such as locks below the prefix,
//! readers may briefly see such a mix, until the later push has repaired it. A push with `--split`
//! has none of these guarantees. It can also fail halfway, and then prints the changes that it
//! made; repeating it is safe.
//!
//! After a prune, the push prints a `mokv undo` command that reverts it. That command has the
//! client options of the push, except for the password. It reverts the push in a single revision if
//! the old values fit into one transaction. After `--split` or a lost response, it names a range of
//! revisions instead of one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;
use mokv_client::{Client, Compare, Error, KeyValue, Keys};
use serde_json::json;
use tracing::Level;

use super::paths::{DirPrefix, MAX_ATTEMPTS};
use super::plan::{DELETE, ExcessivePrune, FileChange, LeasedKeyError, PushPlan};
use super::source::{self, PushDirectory};
use crate::backup::undo::UndoRange;
use crate::cli::bulk::quota_phase::QuotaPhase;
use crate::cli::bulk::request_window::{BatchError, BatchedWrite, write_all};
use crate::cli::bulk::txn_limits::{
    MAX_BATCH_BYTES, MAX_BATCH_KEYS, MAX_GUARDED_KEYS, exceeds_limits, flat_txn, nested_txn,
    send_large_txn, unwritten_since,
};
use crate::cli::client::ClientArgs;
use crate::cli::commands::undo;
use crate::cli::exit::{CliError, failed, note, print_with_advice, warning};
use crate::cli::file::{absolute, with_path};
use crate::cli::output::{OutputFormat, escape, json_value, print_rows};
use crate::cli::quoting::{SuggestedCommand, display_name};
use crate::server::MAX_TXN_BYTES;

const HELP: &str = "\
Each file's path under DIR becomes a key under PREFIX, and its contents become the value. Only the \
differences are written, in one transaction. With the default server limits, a transaction holds \
about 900 changes and 1.5 MiB; a larger push fails before writing anything, unless you pass \
--split. Concurrent pushes have the same result as if they had run one after the other.

Hidden files and directories are skipped. A link that points outside DIR or to a hidden file is an \
error, as is a file whose key has a lease. --prune keeps keys that have a lease, and keys that a \
push could not have written. If it deletes keys, the push prints a `mokv undo` command on stderr, \
which can revert the push until the history is compacted. After --split or a lost response, that \
command also reverts concurrent writes by other clients under PREFIX, so review its list of \
changes.

Pruning more than half of the keys, or keys under an empty directory, requires a sufficient \
--max-delete. A single key can always be pruned, and keys with a lease are not counted. A \
directory that contains a hidden file such as .gitkeep is not considered empty.

Output, one line per change:
  plain  create, update or delete, and the key, tab-separated (the default)
  table  CHANGE, KEY
  json   {\"changes\": [{\"change\", \"key\", \"key_encoding\"}], \"dry_run\"}";

/// Writes the files of a directory to keys.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PushArgs {
    /// The directory to read
    dir: PathBuf,
    /// The key prefix; a trailing slash is added if missing
    #[arg(value_parser = DirPrefix::parse)]
    prefix: DirPrefix,
    /// Also delete keys that have no matching file; fails if DIR contains no files
    #[arg(long)]
    prune: bool,
    /// Allow --prune to delete up to N keys; a larger prune fails before writing anything, even in
    /// a dry run
    #[arg(long, value_name = "N")]
    max_delete: Option<usize>,
    /// Print the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Use several transactions if the changes do not fit in one, with deletes last unless a quota
    /// is full; readers may see a partial update
    #[arg(long)]
    split: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Whether a transaction is meant to write, or only to test that the servers accept its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PushTxnMode {
    Write,
    /// Only tests whether the servers accept a transaction of this size. Its first compare is
    /// replaced by one that always fails, so the servers check their request limits but write
    /// nothing.
    Probe,
}

/// The result of sending changes in one transaction.
#[derive(PartialEq, Eq)]
enum PushTxnOutcome {
    /// The transaction was applied. If it was only meant to test the size, as in a dry run, it is
    /// within the servers' limits.
    Accepted,
    /// Another client has changed a compared key, or the response was lost. The push must read the
    /// keys again, and recompute which puts and deletes are needed.
    Outdated,
    /// The transaction exceeds the servers' limits. Nothing was written.
    TooLarge,
}

/// The state of a running `mokv push`, across all of its attempts.
struct DirectoryPusher<'a> {
    args: &'a PushArgs,
    source: PushDirectory,
    client: Client,
    /// The keys that this push has written so far, each with the word that its output shows for it:
    /// `create`, `update` or `delete`. They are printed even if the push fails later.
    applied_changes: RefCell<BTreeMap<Bytes, &'static str>>,
    /// The changes that were sent without a response, and may or may not have been applied.
    unconfirmed_changes: RefCell<Vec<FileChange>>,
    /// The error message of the last transaction whose response was lost. It is shown to the user
    /// if the push ends without learning whether that transaction was applied.
    unconfirmed_error: RefCell<String>,
    /// The revision at which the push read the keys before the first transaction whose response was
    /// lost. If that transaction turns out to have been applied, its exact revision is unknown, so
    /// the suggested `mokv undo` command reverts everything after this one.
    unconfirmed_base: Option<u64>,
    /// The range of revisions that contains all applied changes, for the printed undo command.
    written_range: Cell<Option<UndoRange>>,
    /// The phase in which `--split` begins. It changes once a quota has rejected a write.
    first_phase: QuotaPhase,
}

pub(crate) fn run(args: &PushArgs) -> Result<(), CliError> {
    let source = source::read(&args.dir, &args.prefix)?;
    if source.files.is_empty() && args.prune {
        let delete = args.client.advice("delete").flag("prefix").operand(&args.prefix.0);
        let error = with_path(&args.dir, "it has no files, so --prune would delete every key");
        return Err(error.with_remedy(format!("to do that, run `{delete}`")));
    }

    args.client.run(|client| async move {
        let mut pusher = DirectoryPusher {
            args,
            source,
            client,
            applied_changes: RefCell::default(),
            unconfirmed_changes: RefCell::default(),
            unconfirmed_error: RefCell::default(),
            unconfirmed_base: None,
            written_range: Cell::default(),
            first_phase: QuotaPhase::Unordered,
        };

        let Err(error) = pusher.push_until_equal().await else {
            let printed = pusher.print();
            pusher.print_undo_command();
            return printed;
        };

        if !pusher.applied_changes.borrow().is_empty() {
            // Ignore an output error such as a closed pipe, so that the error of the push is
            // returned.
            let _unread = pusher.print();
            pusher.print_undo_command();
            note!(
                "the push stopped after {} changes; repeat it",
                pusher.applied_changes.borrow().len()
            );
        }

        if pusher.unconfirmed_changes.borrow().is_empty() {
            return Err(error);
        }
        note!("while checking an unanswered write: {error}");
        let message = format!("{}; repeat the push", pusher.unconfirmed_error.borrow());
        Err(Error::OutcomeUnknown { message }.into())
    })
}

impl PushArgs {
    fn file_path(&self, path: &[u8]) -> PathBuf {
        self.dir.join(OsStr::from_bytes(path))
    }

    /// Returns this invocation as a command line for a message, with `max_delete` as its
    /// `--max-delete`.
    fn command(&self, max_delete: Option<usize>) -> SuggestedCommand {
        let dir = absolute(&self.dir);
        let push = self.client.advice("push").operand(dir).operand(&self.prefix.0);
        let push = push
            .flag_if(self.prune, "prune")
            .number_if("max-delete", max_delete.map(|limit| limit as u64));
        push.flag_if(self.dry_run, "dry-run").flag_if(self.split, "split")
    }
}

impl DirectoryPusher<'_> {
    /// Reads the keys below the prefix, and writes the puts and deletes that make them equal to the
    /// files. Starts over, up to `MAX_ATTEMPTS` times in all, if another client writes concurrently
    /// or a response is lost.
    async fn push_until_equal(&mut self) -> Result<(), CliError> {
        let mut conflicted_changes = Vec::new();
        for attempt in 0..MAX_ATTEMPTS {
            let (revision, stored) = self.args.prefix.read(&self.client).await?;
            let plan = self.plan(&stored)?;
            let changes = &plan.changes;
            if attempt == 0 {
                for key in plan.clashing_keys.iter().map(display_name) {
                    warning!(
                        "with the old key {key}, one name is both a file and a folder, and `mokv pull` skips that file; delete the key"
                    );
                }
            }

            // Resolve the writes whose response was lost in an earlier iteration. If the keys that
            // were just read show that such a write is no longer needed, count it as applied, so
            // that it appears in the output and in the suggested `mokv undo` command.
            let needed = BTreeSet::from_iter(changes.iter().map(|change| &change.key));
            let applied = self
                .unconfirmed_changes
                .get_mut()
                .extract_if(.., |change| !needed.contains(&change.key));
            let applied = Vec::from_iter(applied);
            if let Some(base) = self.unconfirmed_base
                && !applied.is_empty()
            {
                self.record_applied(&applied);
                self.record_revisions(base, revision);
            }

            self.check_deletes(&plan)?;
            if changes.is_empty() {
                return Ok(());
            }

            // Normally the transaction fails if any key below the prefix was written since the
            // read, so that two concurrent pushes cannot mix their files. But if the needed writes
            // are the same as in the last failed attempt, that attempt conflicted only with
            // unrelated keys, such as locks, which could fail every retry. Then compare only the
            // keys that this push writes. Do the same if the prefix has too many keys to compare.
            let guards = if *changes == conflicted_changes || stored.len() > MAX_GUARDED_KEYS {
                Vec::new()
            } else {
                self.prefix_guards(&plan, revision)
            };

            // If an earlier transaction got no response, the network may be too slow to carry a
            // large one within the timeout. With `--split`, go straight to several smaller
            // transactions.
            let is_large = total_bytes(changes) > MAX_BATCH_BYTES;
            let outcome = if self.args.split && is_large && self.unconfirmed_base.is_some() {
                Ok(PushTxnOutcome::TooLarge)
            } else {
                self.write_at_once(changes, &guards).await
            };

            let is_done = match outcome {
                Ok(PushTxnOutcome::Accepted) => self.matches_files_after_write(revision).await?,
                Ok(PushTxnOutcome::Outdated) => false,
                Ok(PushTxnOutcome::TooLarge) => self.write_split(changes).await?,
                Err(error) if self.args.split && error.is_prefix_quota_exceeded() => {
                    self.first_phase = QuotaPhase::Freeing;
                    self.write_split(changes).await?
                }
                Err(error) => return Err(error.into()),
            };
            if is_done {
                return Ok(());
            }

            if self.unconfirmed_changes.borrow().is_empty() {
                conflicted_changes = plan.changes;
            } else {
                self.unconfirmed_base.get_or_insert(revision);
            }
        }

        if !self.unconfirmed_changes.borrow().is_empty() {
            return Err(failed!("the changes were still missing after {MAX_ATTEMPTS} attempts"));
        }
        Err(failed!(
            "other clients changed the same keys during {MAX_ATTEMPTS} attempts; repeat the push"
        ))
    }

    fn plan(&self, stored: &[KeyValue]) -> Result<PushPlan, CliError> {
        let PushArgs { prefix, prune, .. } = self.args;
        PushPlan::new(&self.source.files, prefix, stored, *prune).map_err(|LeasedKeyError(key)| {
            let problem = format!(
                "its key {} has a lease, as a lock or an expiring key does; remove the file or the key",
                display_name(&key)
            );
            with_path(&self.args.file_path(&prefix.path(&key)), problem)
        })
    }

    /// Returns compares that fail if another client has changed keys below the prefix since
    /// `revision`, so that two concurrent pushes cannot mix their files. They are sorted by
    /// importance, because a transaction near the servers' limits includes only the first ones.
    ///
    /// The first compare covers the whole prefix. It detects every put, but no delete. So each key
    /// that this push writes gets its own compare, and so do as many unchanged keys as fit.
    fn prefix_guards(&self, plan: &PushPlan, revision: u64) -> Vec<Compare> {
        let mut guards = vec![unwritten_since(Keys::prefix(&self.args.prefix.0), revision)];
        guards.extend(plan.changes.iter().map(FileChange::guard));

        let spare_compares = MAX_BATCH_KEYS.saturating_sub(plan.changes.len());
        guards.extend(plan.unchanged_keys.iter().take(spare_compares).map(Compare::exists));
        guards
    }

    /// Returns whether the keys equalled the files at the revision of the push's transaction. The
    /// changes were computed from the keys at `read_revision`; if no other write came in between,
    /// no check is needed.
    ///
    /// Writes after the transaction are ignored on purpose. Otherwise two concurrent pushes could
    /// overwrite each other forever.
    async fn matches_files_after_write(&self, read_revision: u64) -> Result<bool, CliError> {
        let written = self.written_range.get().and_then(|written| written.until);
        let Some(written) = written.filter(|written| *written > read_revision + 1) else {
            return Ok(true);
        };

        match self.args.prefix.read_at(&self.client, written).await {
            Ok((_, stored)) => Ok(self.plan(&stored)?.changes.is_empty()),
            Err(error) if error.is_compacted() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Fails if the prune would delete more keys than allowed. The deletes that earlier attempts
    /// have applied count too.
    fn check_deletes(&self, plan: &PushPlan) -> Result<(), CliError> {
        let planned = plan.changes.iter().filter(|change| change.value.is_none());
        let deleted_keys = self.deleted_keys();
        let keys = BTreeSet::from_iter(planned.map(|change| &change.key).chain(&deleted_keys));
        let reason =
            match plan.check_prune(&keys, &self.source, &self.args.prefix, self.args.max_delete) {
                None => return Ok(()),
                Some(ExcessivePrune::AboveLimit(limit)) => format!("--max-delete is {limit}"),
                Some(ExcessivePrune::MostOf(all)) => format!("that is more than half of the {all}"),
                Some(ExcessivePrune::EmptyFolder(path)) => {
                    format!("the folder {} is empty", display_name(self.args.file_path(&path)))
                }
            };

        let first = display_name(keys.first().expect("an excess has keys"));
        let effect =
            if self.applied_changes.borrow().is_empty() { ", so nothing was written" } else { "" };
        let count = keys.len();
        let push = self.args.command(Some(keys.len()));
        let advice =
            format!("check the directory and the prefix, and if they are right, run `{push}`");
        Err(failed!("--prune would delete {count} keys, such as {first}, and {reason}{effect}")
            .with_remedy(advice))
    }

    fn deleted_keys(&self) -> Vec<Bytes> {
        let applied_changes = self.applied_changes.borrow();
        applied_changes
            .iter()
            .filter(|(_, kind)| **kind == DELETE)
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn record_applied(&self, changes: &[FileChange]) {
        self.applied_changes
            .borrow_mut()
            .extend(changes.iter().map(|change| (change.key.clone(), change.kind())));
    }

    /// Records that this push wrote within the revisions `base + 1..=until`. The suggested
    /// `mokv undo` command covers all revisions that are recorded here.
    fn record_revisions(&self, base: u64, until: u64) {
        let new = UndoRange { base, until: Some(until), timeline: None };
        let old = self.written_range.get().unwrap_or(new);
        self.written_range.set(Some(UndoRange {
            base: old.base.min(base),
            until: old.until.max(new.until),
            ..new
        }));
    }

    /// Writes `changes` in several transactions, because a single one was too large or exceeded a
    /// quota. Fails if the user did not pass `--split`, or if one file alone is too large. Returns
    /// true if all changes were applied, and false if the caller must read the keys again and
    /// retry, as after a conflict or a lost response.
    async fn write_split(&mut self, changes: &[FileChange]) -> Result<bool, CliError> {
        // Before any write, send the largest file alone in a transaction whose compare always
        // fails. If the servers reject even that as too large, splitting cannot help, and the push
        // would stop halfway.
        let largest =
            changes.iter().max_by_key(|change| change.bytes()).expect("there are changes");
        if let PushTxnOutcome::TooLarge =
            self.send(std::slice::from_ref(largest), &[], PushTxnMode::Probe).await?
        {
            return Err(self.too_large_error(largest));
        }
        if !self.args.split {
            let size = format!("{} changes of {} bytes", changes.len(), total_bytes(changes));
            let split = self.args.command(self.args.max_delete).flag("split");
            let problem =
                format!("{size} are too large for one transaction, so nothing was written");
            let advice = format!("give --split if readers may see a part of them: `{split}`");
            return Err(with_path(&self.args.dir, problem).with_remedy(advice));
        }

        // Write the puts before the deletes, so that a renamed file is always readable under one of
        // its keys. If a quota is full, write the changes that use no extra space first instead.
        let is_early = |change: &FileChange| match self.first_phase {
            QuotaPhase::Unordered => change.value.is_some(),
            phase => phase.admits(change.grows),
        };
        let (early, late): (Vec<_>, Vec<_>) = changes.iter().cloned().partition(is_early);
        for changes in [early, late] {
            match self.write_in_batches(changes).await {
                Ok(PushTxnOutcome::Accepted) => {}
                Ok(_) => return Ok(false),
                Err(CliError::Client(error)) if error.is_prefix_quota_exceeded() => {
                    self.first_phase = self.first_phase.after_rejection().ok_or(error)?;
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Writes `changes` in several concurrent transactions. Starts no further one after a compare
    /// has failed or a response was lost, and returns once all have completed.
    async fn write_in_batches(&self, changes: Vec<FileChange>) -> Result<PushTxnOutcome, CliError> {
        let is_outdated = Cell::new(false);
        let changes = changes.into_iter().take_while(|_| !is_outdated.get());
        write_all(changes, self.args.client.timeout, async |batch| {
            match self.write_at_once(batch, &[]).await? {
                PushTxnOutcome::Accepted => {}
                PushTxnOutcome::Outdated => is_outdated.set(true),
                PushTxnOutcome::TooLarge => {
                    return Err(BatchError::TooLarge(self.too_large_error(&batch[0])));
                }
            }
            Ok(())
        })
        .await?;
        Ok(if is_outdated.get() { PushTxnOutcome::Outdated } else { PushTxnOutcome::Accepted })
    }

    /// Writes `changes` in one transaction. Adds them to `applied_changes` on success, or to
    /// `unconfirmed_changes` if the response is lost. With `--dry-run`, writes nothing, and only
    /// tests whether the servers would accept the size of a large transaction.
    async fn write_at_once(
        &self,
        changes: &[FileChange],
        guards: &[Compare],
    ) -> Result<PushTxnOutcome, Error> {
        let is_dry_run = self.args.dry_run;
        let is_small = changes.len() <= MAX_BATCH_KEYS && total_bytes(changes) <= MAX_BATCH_BYTES;
        let result = if is_dry_run && is_small {
            Ok(PushTxnOutcome::Accepted)
        } else {
            let mode = if is_dry_run { PushTxnMode::Probe } else { PushTxnMode::Write };
            self.send(changes, guards, mode).await
        };

        match result {
            Ok(PushTxnOutcome::Accepted) => {
                self.record_applied(changes);
                result
            }
            Err(Error::OutcomeUnknown { message }) => {
                self.unconfirmed_error.replace(message);
                self.unconfirmed_changes.borrow_mut().extend_from_slice(changes);
                Ok(PushTxnOutcome::Outdated)
            }
            _ => result,
        }
    }

    /// Sends `changes` in one transaction, and returns `TooLarge` if no form of it fits the
    /// servers' request limits. It first tries a plain transaction, and then one that spreads the
    /// operations over nested transactions, to stay below the limit on operations per transaction.
    /// Both forms are tried with the compares in `guards`, if there are any, and then with only one
    /// compare for each written key.
    async fn send(
        &self,
        changes: &[FileChange],
        guards: &[Compare],
        mode: PushTxnMode,
    ) -> Result<PushTxnOutcome, Error> {
        if total_bytes(changes) > MAX_TXN_BYTES {
            return Ok(PushTxnOutcome::TooLarge);
        }

        let writes = Vec::from_iter(changes.iter().map(FileChange::operation));
        let change_guards = Vec::from_iter(changes.iter().map(FileChange::guard));
        let choices = [guards, &change_guards].into_iter().filter(|guards| !guards.is_empty());
        for (guards, layout) in
            choices.flat_map(|guards| [flat_txn, nested_txn].map(|layout| (guards, layout)))
        {
            let mut request = layout(guards, &writes);
            if mode == PushTxnMode::Probe {
                request.compare[0] = Compare::revision(&changes[0].key).less_than(0);
            }

            return match send_large_txn(&self.client, request).await {
                Ok(_) if mode == PushTxnMode::Probe => Ok(PushTxnOutcome::Accepted),
                Ok(response) if response.succeeded => {
                    self.record_revisions(response.revision() - 1, response.revision());
                    Ok(PushTxnOutcome::Accepted)
                }
                Ok(_) => Ok(PushTxnOutcome::Outdated),
                Err(error) if exceeds_limits(&error) => continue,
                // A dry run must also work for a user who has no write permission.
                Err(error) if self.args.dry_run && error.is_permission_denied() => {
                    Ok(PushTxnOutcome::Accepted)
                }
                // This transaction only tests the size and cannot write, so its outcome is not in
                // doubt. Report the lost response as an outage.
                Err(Error::OutcomeUnknown { message }) if mode == PushTxnMode::Probe => {
                    Err(Error::Unavailable { message, is_tls_failure: false })
                }
                Err(error) => Err(error),
            };
        }
        Ok(PushTxnOutcome::TooLarge)
    }

    fn too_large_error(&self, change: &FileChange) -> CliError {
        let bytes = change.bytes() - change.key.len();
        let problem =
            format!("it has {bytes} bytes, which is too large for the servers' max-request-bytes");
        with_path(&self.args.file_path(&self.args.prefix.path(&change.key)), problem)
    }

    fn print(&self) -> Result<(), CliError> {
        let applied_changes = self.applied_changes.borrow();
        let rows = applied_changes
            .iter()
            .map(|(key, kind)| [(*kind).to_owned(), escape(key).into_owned()]);
        let changes = applied_changes.iter().map(|(key, kind)| {
            let (key, encoding) = json_value(key);
            json!({"change": kind, "key": key, "key_encoding": encoding})
        });
        let json = json!({"changes": Vec::from_iter(changes), "dry_run": self.args.dry_run});

        let format = self.args.client.output.unwrap_or(OutputFormat::Plain);
        print_rows(format, &["CHANGE", "KEY"], rows, &json)?;

        if self.applied_changes.borrow().is_empty() {
            note!("nothing to change");
        } else if self.args.dry_run {
            note!("this was a dry run; nothing was written");
        }
        Ok(())
    }

    /// Prints the `mokv undo` command that reverts this push, if the push has deleted keys. It goes
    /// to stderr, because scripts parse the list of changes on stdout.
    fn print_undo_command(&self) {
        let Some(written_range) =
            self.written_range.get().filter(|_| !self.deleted_keys().is_empty())
        else {
            return;
        };

        let others = if written_range.until == Some(written_range.base + 1) {
            ""
        } else {
            ", and any other write below the prefix during it"
        };
        let undo = undo::with_range_flags(self.args.client.advice("undo"), written_range);
        let undo = undo.option("prefix", &self.args.prefix.0);
        print_with_advice(
            Level::INFO,
            &format!("mokv: to revert this push{others}, run: "),
            &undo.to_string(),
        );
    }
}

fn total_bytes(changes: &[FileChange]) -> usize {
    changes.iter().map(FileChange::bytes).sum()
}
