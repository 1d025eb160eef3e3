//! Makes the keys below a prefix equal to the files of a directory: `mokv push`.
//!
//! ```text
//!   read the keys ──> plan ──> one transaction, or with --split several
//!        ^                          │
//!        └── a compare has failed, or the outcome is unknown
//! ```
//!
//! A transaction compares the revisions of the keys that it changes. So it takes no lease from a key that has
//! just got one, and a delayed attempt fails once its repetition was applied. Servers do not state their
//! limits, but refuse a transaction before any write, so the command tries what fits.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;
use mokv_client::{Client, Compare, DeleteRangeRequest, Error, KeyValue, PutRequest, TxnRequest};
use serde_json::json;

use super::paths::{Files, MAX_ATTEMPTS, Prefix, about, check_path, folders, is_folder, names};
use super::source;
use crate::backup::undo::Mistake;
use crate::cli::client::ClientArgs;
use crate::cli::commands::export::{BATCH_BYTES, BATCH_KEYS, exceeds_limits};
use crate::cli::commands::undo;
use crate::cli::exit::{CliError, tell};
use crate::cli::output::{Format, Printer, escape, json_value};
use crate::server::MAX_TXN_BYTES;

/// The compares of a nested transaction, and the writes of each inner one. By default, etcd allows 128 for
/// their sum, and mökv 1,024 operations in all.
const NESTED_WIDTH: usize = 64;
const DELETE: &str = "delete";

const HELP: &str = "\
A file's path below DIR is its key below PREFIX, and its bytes are the value. Writes only the differences, \
in one transaction. With the servers' default limits, that holds about 900 changes and 1.5 MiB; a larger \
push is refused before any write, unless --split is given.

Skips hidden files and folders. A link out of DIR or to a hidden file is an error, and so is a file whose key has a lease. \
--prune keeps keys with a lease, and those that no push could have written. After a prune that has deleted keys, \
stderr has the `mokv undo` command that reverts the push.

Output, a line a change:
  plain  create, update or delete, and the key, between tabs (the default)
  table  CHANGE, KEY
  json   {\"changes\": [{\"change\", \"key\", \"key_encoding\"}], \"dry_run\"}";

/// Writes the files of a directory to keys.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct PushArgs {
    /// The directory to read
    dir: PathBuf,
    /// The start of the keys; it gets a trailing slash
    #[arg(value_parser = Prefix::parse)]
    prefix: Prefix,
    /// Also delete the keys without a file; refused if DIR has no files
    #[arg(long)]
    prune: bool,
    /// Fail before any write if --prune would delete more than N keys, also in a dry run
    #[arg(long, value_name = "N")]
    max_delete: Option<usize>,
    /// Print the changes, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Use several transactions if one is too small, and delete last; readers may see a part
    #[arg(long)]
    split: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Clone)]
struct Change {
    key: Bytes,
    /// `None` deletes the key.
    value: Option<Bytes>,
    /// The key's revision before the change, or 0 if it is missing.
    revision: u64,
}

/// The result of sending changes in one transaction.
#[derive(PartialEq, Eq)]
enum Sent {
    Accepted,
    /// The keys may no longer be those of the plan.
    Outdated,
    TooLarge,
}

struct Push<'a> {
    args: &'a PushArgs,
    client: Client,
    /// The kinds of the applied changes, by key.
    done: BTreeMap<Bytes, &'static str>,
    /// The changes whose outcome is unknown.
    in_doubt: Vec<Change>,
    /// The revision of the read before the first write with an unknown outcome.
    doubt_base: Option<u64>,
    /// The revisions that contain all applied changes.
    written: Option<Mistake>,
}

pub(crate) fn run(args: &PushArgs) -> Result<(), CliError> {
    let files = source::read(&args.dir, &args.prefix)?;
    if files.is_empty() && args.prune {
        let problem = "it has no files, so --prune would delete every key; to do that, use `mokv delete --prefix`";
        return Err(about(&args.dir, problem));
    }

    args.client.run(|client| async move {
        let mut push = Push {
            args,
            client,
            done: BTreeMap::new(),
            in_doubt: Vec::new(),
            doubt_base: None,
            written: None,
        };
        let Err(error) = push.converge(&files).await else {
            let printed = push.print();
            push.tell_undo();
            return printed;
        };

        if !push.done.is_empty() {
            // A closed pipe must not hide the failure.
            let _unread = push.print();
            push.tell_undo();
            tell(&format!("mokv: the push stopped after {} changes; repeat it", push.done.len()));
        }
        if push.in_doubt.is_empty() {
            return Err(error);
        }
        tell(&format!("mokv: while checking an unanswered write: {error}"));
        Err(Error::OutcomeUnknown { message: "repeat the push".to_owned() }.into())
    })
}

impl PushArgs {
    /// Returns the puts, and then the deletes.
    fn plan(&self, files: &Files, stored: &[KeyValue]) -> Result<Vec<Change>, CliError> {
        let mut stored =
            BTreeMap::from_iter(stored.iter().map(|pair| (self.prefix.path(&pair.key), pair)));
        let mut changes = Vec::new();

        for (path, content) in files {
            let key = self.prefix.key(path);
            let revision = match stored.remove(path) {
                Some(pair) if pair.lease != 0 => {
                    let problem = format!(
                        "its key {} has a lease, as a lock or an expiring key does; remove the file or the key",
                        escape(&key)
                    );
                    return Err(about(&self.file(&key), problem));
                }
                Some(pair) if pair.value == content => continue,
                pair => pair.map_or(0, KeyValue::revision),
            };
            changes.push(Change { key, value: Some(content.clone()), revision });
        }

        stored.retain(|path, pair| pair.lease == 0 && check_path(path).is_ok());
        for (path, pair) in stored {
            if self.prune && !names(&path).any(|name| name.starts_with(b".")) {
                changes.push(Change {
                    key: pair.key.clone(),
                    value: None,
                    revision: pair.revision(),
                });
            } else if is_folder(files, &path)
                || folders(&path).any(|folder| files.contains_key(folder))
            {
                let key = escape(&pair.key);
                tell(&format!(
                    "mokv: warning: with the old key {key}, one name is both a file and a folder, and `mokv pull` skips that file; delete the key"
                ));
            }
        }
        Ok(changes)
    }

    fn file(&self, key: &Bytes) -> PathBuf {
        self.dir.join(OsStr::from_bytes(&self.prefix.path(key)))
    }
}

impl Push<'_> {
    async fn converge(&mut self, files: &Files) -> Result<(), CliError> {
        for _ in 0..MAX_ATTEMPTS {
            let (revision, stored) = self.args.prefix.read(&self.client).await?;
            let changes = self.args.plan(files, &stored)?;

            // An unanswered change that is no longer needed was applied.
            let needed = BTreeSet::from_iter(changes.iter().map(|change| &change.key));
            let applied = self.in_doubt.extract_if(.., |change| !needed.contains(&change.key));
            let applied = Vec::from_iter(applied);
            if let Some(base) = self.doubt_base.filter(|_| !applied.is_empty()) {
                self.record(&applied);
                self.record_revisions(base, revision);
            }

            self.check_deletes(&changes)?;
            if changes.is_empty() || self.apply(&changes).await? {
                return Ok(());
            }
            if !self.in_doubt.is_empty() {
                self.doubt_base.get_or_insert(revision);
            }
        }
        Err(CliError::Failed(format!(
            "other clients changed the same keys during {MAX_ATTEMPTS} attempts; repeat the push"
        )))
    }

    /// Refuses a plan that exceeds `--max-delete`. The deletes of earlier attempts count too.
    fn check_deletes(&self, changes: &[Change]) -> Result<(), CliError> {
        let planned = changes.iter().filter(|change| change.value.is_none());
        let keys = BTreeSet::from_iter(planned.map(|change| &change.key).chain(self.deleted()));
        let Some(most) = self.args.max_delete.filter(|most| keys.len() > *most) else {
            return Ok(());
        };

        let first = escape(keys.first().expect("there are more than the limit"));
        let effect = if self.done.is_empty() { ", so nothing was written" } else { "" };
        Err(CliError::Failed(format!(
            "--prune would delete {} keys, such as {first}, and --max-delete is {most}{effect}; \
             check the directory and the prefix, or raise the limit",
            keys.len()
        )))
    }

    fn deleted(&self) -> impl Iterator<Item = &Bytes> {
        self.done.iter().filter(|(_, kind)| **kind == DELETE).map(|(key, _)| key)
    }

    fn record(&mut self, changes: &[Change]) {
        self.done.extend(changes.iter().map(|change| (change.key.clone(), change.kind())));
    }

    /// Notes that the push has written after revision `base`, and up to `until`.
    fn record_revisions(&mut self, base: u64, until: u64) {
        let base = self.written.map_or(base, |written| written.base.min(base));
        self.written = Some(Mistake { base, until: Some(until), timeline: None });
    }

    /// Returns false if the push needs a new plan.
    async fn apply(&mut self, changes: &[Change]) -> Result<bool, CliError> {
        let sent = self.write(changes).await?;
        if sent != Sent::TooLarge {
            return Ok(sent == Sent::Accepted);
        }

        let largest =
            changes.iter().max_by_key(|change| change.bytes()).expect("there are changes");
        if self.send(std::slice::from_ref(largest), true).await? == Sent::TooLarge {
            return Err(self.too_large(largest));
        }
        if !self.args.split {
            let size = format!("{} changes of {} bytes", changes.len(), total_bytes(changes));
            let problem = format!(
                "{size} are too large for one transaction, so nothing was written; give --split if readers may see a part of them"
            );
            return Err(about(&self.args.dir, problem));
        }

        let mut rest = changes;
        let mut most = BATCH_KEYS;
        while !rest.is_empty() {
            let mut count = most.min(rest.len());
            while count > 1 && total_bytes(&rest[..count]) > BATCH_BYTES {
                count /= 2;
            }

            match self.write(&rest[..count]).await? {
                Sent::Accepted => rest = &rest[count..],
                Sent::Outdated => return Ok(false),
                Sent::TooLarge if count == 1 => return Err(self.too_large(&rest[0])),
                // The servers have lower limits than the defaults.
                Sent::TooLarge => most = count / 2,
            }
        }
        Ok(true)
    }

    /// Makes the changes at one revision, and records them. A dry run only asks whether large ones would fit.
    async fn write(&mut self, changes: &[Change]) -> Result<Sent, Error> {
        let is_dry = self.args.dry_run;
        let is_small = changes.len() <= BATCH_KEYS && total_bytes(changes) <= BATCH_BYTES;
        let result =
            if is_dry && is_small { Ok(Sent::Accepted) } else { self.send(changes, is_dry).await };

        match result {
            Ok(Sent::Accepted) => {
                self.record(changes);
                result
            }
            Err(Error::OutcomeUnknown { .. }) => {
                self.in_doubt.extend_from_slice(changes);
                Ok(Sent::Outdated)
            }
            _ => result,
        }
    }

    /// Sends the first form of the transaction that the servers take. A probe has a compare that always fails.
    async fn send(&mut self, changes: &[Change], is_probe: bool) -> Result<Sent, Error> {
        if total_bytes(changes) > MAX_TXN_BYTES {
            return Ok(Sent::TooLarge);
        }

        for form in [flat, nested] {
            let mut request = form(changes);
            if is_probe {
                request.compare[0] = Compare::revision(&changes[0].key).less_than(0);
            }

            return match self.client.txn(request).await {
                Ok(_) if is_probe => Ok(Sent::Accepted),
                Ok(response) if response.succeeded => {
                    self.record_revisions(response.revision() - 1, response.revision());
                    Ok(Sent::Accepted)
                }
                Ok(_) => Ok(Sent::Outdated),
                Err(error) if exceeds_limits(&error) => continue,
                // The user of a dry run need not be allowed to write.
                Err(error) if self.args.dry_run && error.is_permission_denied() => {
                    Ok(Sent::Accepted)
                }
                Err(Error::OutcomeUnknown { message }) if is_probe => {
                    Err(Error::Unavailable { message })
                }
                Err(error) => Err(error),
            };
        }
        Ok(Sent::TooLarge)
    }

    fn too_large(&self, change: &Change) -> CliError {
        let bytes = change.bytes() - change.key.len();
        let problem =
            format!("it has {bytes} bytes, which is too large for the servers' max-request-bytes");
        about(&self.args.file(&change.key), problem)
    }

    fn print(&self) -> Result<(), CliError> {
        let rows =
            self.done.iter().map(|(key, kind)| [(*kind).to_owned(), escape(key).into_owned()]);
        let changes = self.done.iter().map(|(key, kind)| {
            let (key, encoding) = json_value(key);
            json!({"change": kind, "key": key, "key_encoding": encoding})
        });
        let json = json!({"changes": Vec::from_iter(changes), "dry_run": self.args.dry_run});

        let mut printer = Printer::stdout();
        printer.rows(
            self.args.client.output.unwrap_or(Format::Plain),
            &["CHANGE", "KEY"],
            rows,
            &json,
        )?;
        printer.finish()?;

        if self.done.is_empty() {
            tell("mokv: nothing to change");
        } else if self.args.dry_run {
            tell("mokv: this was a dry run; nothing was written");
        }
        Ok(())
    }

    /// Prints the command that reverts a prune. It goes to stderr, because programs read the changes on stdout.
    fn tell_undo(&self) {
        let Some(written) = self.written.filter(|_| self.deleted().next().is_some()) else {
            return;
        };

        let others = if written.until == Some(written.base + 1) {
            ""
        } else {
            ", and any other write below the prefix during it"
        };
        let command = undo::command(written, &self.args.prefix.0, &self.args.client);
        tell(&format!("mokv: to revert this push{others}, run: {command}"));
    }
}

impl Change {
    fn kind(&self) -> &'static str {
        match (&self.value, self.revision) {
            (None, _) => DELETE,
            (Some(_), 0) => "create",
            (Some(_), _) => "update",
        }
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    fn guard(&self) -> Compare {
        Compare::revision(&self.key).equals(self.revision)
    }
}

fn total_bytes(changes: &[Change]) -> usize {
    changes.iter().map(Change::bytes).sum()
}

fn unguarded(changes: &[Change]) -> TxnRequest {
    changes.iter().fold(TxnRequest::new(), |request, change| match &change.value {
        Some(value) => request.then(PutRequest::new(&change.key, value.clone())),
        None => request.then(DeleteRangeRequest::new(&change.key)),
    })
}

/// Returns a transaction that guards every change.
fn flat(changes: &[Change]) -> TxnRequest {
    changes.iter().map(Change::guard).fold(unguarded(changes), TxnRequest::when)
}

/// Returns a transaction for more changes, which guards the first ones. An inner transaction with
/// compares could fail alone, and so leave half of a push.
fn nested(changes: &[Change]) -> TxnRequest {
    let writes =
        changes.chunks(NESTED_WIDTH).map(unguarded).fold(TxnRequest::new(), TxnRequest::then);
    changes.iter().take(NESTED_WIDTH).map(Change::guard).fold(writes, TxnRequest::when)
}
