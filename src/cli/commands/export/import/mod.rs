//! Writes the keys of an export file into a cluster, in batches of one transaction each:
//! `mokv import`.
//!
//! An *entry* is one key of the input, with its value and the expiry of its lease. For each batch,
//! the import finds out which keys exist, leaves out the entries that need no write or must not
//! overwrite, grants new leases, and writes the rest. The size of the batches adapts to the
//! duration of their calls, which a `BatchStopwatch` measures.

mod existing;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek};
use std::path::{Path, PathBuf};
use std::{iter, thread};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use indicatif::ProgressBar;
use mokv_client::etcdserverpb::RequestOp;
use mokv_client::{Client, Compare, Error, PutRequest, RangeRequest, TxnRequest};
use rustix::fs::{FileType, fstat};
use tokio::sync::{mpsc, watch};

use super::format::{ImportEntry, ImportReader};
use super::leases::ImportedLeases;
use super::old_file::is_backup;
use crate::cli::bulk::request_window::{BatchStopwatch, BatchedWrite, batches, write_batches};
use crate::cli::bulk::txn_limits::{MAX_BATCH_BYTES, is_too_large};
use crate::cli::client::ClientArgs;
use crate::cli::compression;
use crate::cli::exit::{CliError, note, usage, warning};
use crate::cli::file::with_path;
use crate::cli::output::{OutputFormat, key_progress_bar, print_rows};
use crate::cli::quoting::{SuggestedCommand, display_name};
use existing::ValueComparer;

const IMPORT_HELP: &str = "\
Reads the output of `mokv export` or `mokv list -o json`; only the key and value fields are \
required. Empty lines and # comments are skipped. Existing keys are overwritten by default, and \
written keys get new revisions.

Each exported lease is recreated with its remaining time, so locks and registrations still expire. \
A key with its own TTL keeps that TTL and its remaining time; on etcd, or until an upgrade is \
finalized, it gets an ordinary lease instead. A line with a lease never overwrites a key, because \
the key may have a new holder. Such a line is also skipped if its lease has ended, or if the user \
cannot read the key.

A key that already has the same value is not written, so it keeps its lease and triggers no event. \
This requires read permission. Overwriting a key detaches it from its lease, which is reported on \
stderr.

The command also accepts the output of `etcdctl get --prefix -w json`. Because that format does \
not record when leases expire, keys with a lease are skipped and reported on stderr.

It also accepts the JSON array from `consul kv export`, or from Consul's /v1/kv/?recurse if the \
values are text. Consul's flags, namespace and partition are dropped, as are keys held by a \
session; this is reported on stderr. Consul folders become keys with empty values.

A file is validated before the first write, but a pipe is not. An import is not atomic, and can \
safely be repeated after a failure.

Output:
  plain  the number of keys written or already up to date (the default)
  table  KEYS
  json   {\"keys\"}, plus \"skipped\" with --if-absent";

/// Sets the keys and values of an export.
#[derive(Debug, clap::Args)]
#[command(after_help = IMPORT_HELP)]
pub(crate) struct ImportArgs {
    /// The file to read, or - for stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Skip keys that already exist; if a key is repeated, its first line is used
    #[arg(long)]
    if_absent: bool,
    #[command(flatten)]
    client: ClientArgs,
}

const NO_KEY_TTLS_WARNING: &str = "\
the cluster is etcd, or its upgrade is not finalized, so each key with a TTL gets an ordinary lease; \
a renewal gives it only the time that it has left now";

/// The number of batches that the reader thread may parse ahead of the writes.
const READ_AHEAD_BATCHES: usize = 2;

/// The entries of one transaction, by key. It is a map because a transaction may put each key only
/// once.
type ImportBatch<'a> = BTreeMap<&'a Bytes, &'a ImportEntry>;

/// The state that the batches of an import share.
struct KeyImporter<'a> {
    args: &'a ImportArgs,
    bar: ProgressBar,
    leases: ImportedLeases,
    comparer: ValueComparer,
    /// The sum of the counts of all completed batches.
    done: Cell<ImportCounts>,
    has_warned_unreadable: Cell<bool>,
}

#[derive(Clone, Copy, Default)]
struct ImportCounts {
    /// All processed entries, including the skipped ones.
    entries: u64,
    /// The entries that were skipped because their key exists and they may not overwrite it.
    skipped: u64,
    /// The entries with a lease that were skipped because the user may not read their keys. Such an
    /// entry must not overwrite an existing key, which may be a lock with a new holder, and testing
    /// for that needs read permission.
    unreadable: u64,
    /// The entries that were skipped because their lease has ended.
    expired: u64,
    /// The keys that already had the imported value and a lease. They are not written, so they keep
    /// that lease.
    kept_leases: u64,
}

impl ImportCounts {
    fn plus(self, other: ImportCounts) -> ImportCounts {
        ImportCounts {
            entries: self.entries + other.entries,
            skipped: self.skipped + other.skipped,
            unreadable: self.unreadable + other.unreadable,
            expired: self.expired + other.expired,
            kept_leases: self.kept_leases + other.kept_leases,
        }
    }

    /// Returns the number of keys that were written, or that already had the imported value.
    fn imported_keys(self) -> u64 {
        self.entries - self.skipped - self.unreadable - self.expired
    }
}

/// Returns the error for a regular file that has an invalid line. If the file is really a backup or
/// is compressed, the error says that instead of describing the line.
fn invalid_file_error(path: &Path, problem: String) -> CliError {
    if is_backup(path) {
        let advice = SuggestedCommand::local("export").option("from", path);
        let advice = format!("restore it, or import the output of `{advice}`");
        return with_path(path, "it is a backup").with_remedy(advice);
    }
    compression::compressed_file_error(path).unwrap_or_else(|| with_path(path, problem))
}

pub(crate) fn import(args: &ImportArgs) -> Result<(), CliError> {
    let is_stdin = args.file == Path::new("-");
    let path = if is_stdin { Path::new("stdin") } else { &args.file };
    let invalid_input = |problem: String| with_path(path, problem);

    let mut entry_count = None;
    let mut largest = ImportEntry::default();
    let input: Box<dyn Read + Send> = if is_stdin {
        check_stdin()?;
        Box::new(io::stdin())
    } else {
        let mut file = File::open(path).map_err(|error| with_path(path, error))?;
        // Parse a regular file completely before the first write, so that an invalid line or an
        // oversized value changes nothing. A pipe can be read only once.
        if path.is_file() {
            for entry in ImportReader::new(&file) {
                let entry = entry.map_err(|problem| invalid_file_error(path, problem));
                largest = std::cmp::max_by_key(largest, entry?, ImportEntry::bytes);
                *entry_count.get_or_insert(0) += 1;
            }
            file.rewind().map_err(|error| with_path(path, error))?;
        }
        Box::new(file)
    };

    let importer = KeyImporter {
        args,
        bar: key_progress_bar(entry_count),
        leases: ImportedLeases::default(),
        comparer: ValueComparer::default(),
        done: Cell::default(),
        has_warned_unreadable: Cell::new(false),
    };

    let (dropped_sender, dropped) = watch::channel(Vec::new());
    let stored = args.client.run(async |client| {
        check_size(&client, largest, args.if_absent).await?;
        let batches = read_batches(input, dropped_sender).map_err(invalid_input);
        write_batches(batches, args.client.timeout, async |entries, stopwatch| {
            Ok(importer.import_batch(&client, entries, stopwatch).await?)
        })
        .await
    });

    importer.bar.finish_and_clear();
    for what in dropped.borrow().iter() {
        note!("dropped {what}");
    }
    stored.inspect_err(|_| {
        note!(
            "the import stopped after {} keys, which need not be the first ones; repeat it whole",
            importer.done.get().imported_keys()
        )
    })?;
    importer.print()
}

/// Parses the input on its own thread, and returns the stream of its batches. A blocking read from
/// an idle pipe would otherwise keep the runtime from handling the responses in flight.
///
/// After each batch, `dropped` receives the descriptions of all data that the parser has dropped so
/// far.
fn read_batches(
    input: impl Read + Send + 'static,
    dropped: watch::Sender<Vec<String>>,
) -> impl Stream<Item = Result<Vec<ImportEntry>, String>> {
    let (sender, mut receiver) = mpsc::channel(READ_AHEAD_BATCHES);
    thread::spawn(move || {
        let pairs = RefCell::new(ImportReader::new(input));
        let problem = Cell::new(None);
        let next = || pairs.borrow_mut().next()?.map_err(|error| problem.set(Some(error))).ok();
        let mut batches = batches(iter::from_fn(next).fuse());
        loop {
            let batch = batches.next();
            dropped.send_replace(pairs.borrow().describe_dropped().collect());

            // A parse error ends the iterator early. Send the error in place of the batch that it
            // cut short.
            let Some(batch) = problem.take().map(Err).or(batch.map(Ok)) else { return };
            if sender.blocking_send(batch).is_err() {
                return;
            }
        }
    });
    stream::poll_fn(move |cx| receiver.poll_recv(cx))
}

/// Fails if stdin is a device such as `/dev/null`, as it is in cron jobs and in `docker exec`
/// without `-i`. The import would otherwise succeed without any key. An empty pipe or file is
/// accepted, because it may be an export of zero keys.
fn check_stdin() -> Result<(), CliError> {
    let stdin = io::stdin();
    if stdin.is_terminal() {
        note!("reading the keys from the terminal; Ctrl-D ends it");
    } else if fstat(&stdin)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice)
    {
        return Err(usage!("there is no input; give a FILE, or pipe an export into the command"));
    }
    Ok(())
}

impl KeyImporter<'_> {
    /// Imports `entries` with one write transaction, and adds the numbers of written and skipped
    /// keys to `self.done` if that succeeds. Skips an existing key if it already has the imported
    /// value, if `--if-absent` was given, or if the entry has a lease.
    async fn import_batch(
        &self,
        client: &Client,
        entries: &[ImportEntry],
        stopwatch: &mut BatchStopwatch,
    ) -> Result<(), Error> {
        let mut counts = ImportCounts { entries: entries.len() as u64, ..ImportCounts::default() };
        let mut batch = ImportBatch::new();
        for entry in entries {
            if may_overwrite(entry, self.args.if_absent) || !batch.contains_key(&entry.key) {
                batch.insert(&entry.key, entry);
            } else {
                counts.skipped += 1;
            }
        }

        // Find out which keys exist. With `--if-absent` and no leases, that is unnecessary: the
        // compare on each put skips an existing key.
        let mut existing = Vec::new();
        if !self.args.if_absent || batch.values().any(|entry| entry.expiry.is_some()) {
            match existing::find(client, &batch).await? {
                Some(pairs) => existing = pairs,
                None if self.args.if_absent => {}
                None => counts.unreadable = self.drop_unreadable(client, &mut batch).await?,
            }
        }
        stopwatch.lap();

        if !self.args.if_absent {
            self.comparer.compare(client, &batch, &mut existing).await?;
            stopwatch.lap();
        }

        // Remove the entries that need no write. If the key already has the value, a put would only
        // take it from its current lease, such as that of a lock's holder. If the entry may not
        // overwrite the key, its put would be skipped anyway, but the import would first grant a
        // lease that no key uses.
        for pair in &existing {
            let Some(entry) = batch.get(&pair.key) else { continue };
            if pair.is_equal {
                counts.kept_leases += u64::from(pair.has_lease);
            } else if !may_overwrite(entry, self.args.if_absent) {
                counts.skipped += 1;
            } else {
                continue;
            }
            batch.remove(&pair.key);
        }

        self.write(client, &mut batch, &mut counts, stopwatch).await?;
        self.done.update(|done| done.plus(counts));
        self.bar.inc(counts.entries);

        for pair in existing.iter().filter(|pair| pair.has_lease && batch.contains_key(&pair.key)) {
            self.warn(&format!(
                "{} has lost its lease, and no longer expires",
                display_name(&pair.key)
            ));
        }
        Ok(())
    }

    /// Removes the entries that have a lease and whose keys the user may not read, and returns
    /// their number. Such an entry is written only if its key is absent. That compare needs the
    /// permission to read, so the server would reject the whole batch.
    async fn drop_unreadable(
        &self,
        client: &Client,
        batch: &mut ImportBatch<'_>,
    ) -> Result<u64, Error> {
        if !self.has_warned_unreadable.replace(true) {
            self.warn("this user may not read all these keys, so equal ones are written too, and lose any lease");
        }

        let len_before = batch.len();
        for entry in
            Vec::from_iter(batch.values().copied().filter(|candidate| candidate.expiry.is_some()))
        {
            match client.range(RangeRequest::new(&entry.key).count_only()).await {
                Err(error) if error.is_permission_denied() => _ = batch.remove(&entry.key),
                read => drop(read?),
            }
        }
        Ok((len_before - batch.len()) as u64)
    }

    /// Grants the leases that `batch` needs, and writes it in one transaction. Removes the entries
    /// whose lease has ended.
    async fn write(
        &self,
        client: &Client,
        batch: &mut ImportBatch<'_>,
        counts: &mut ImportCounts,
        stopwatch: &mut BatchStopwatch,
    ) -> Result<(), Error> {
        loop {
            let may_put_ttls = self.leases.may_put_ttls();
            self.leases.grant(client, batch.values().copied()).await?;
            stopwatch.lap();

            let len_before = batch.len();
            batch.retain(|_, entry| !self.leases.has_ended(entry));
            counts.expired += (len_before - batch.len()) as u64;
            if batch.is_empty() {
                return Ok(());
            }

            let puts = batch
                .values()
                .map(|entry| put_op(entry, self.leases.put(entry), self.args.if_absent));
            match client.txn(TxnRequest { success: puts.collect(), ..TxnRequest::new() }).await {
                Err(error) if may_put_ttls && error.is_unsupported() => {
                    if self.leases.may_put_ttls() {
                        self.warn(NO_KEY_TTLS_WARNING);
                    }
                    self.leases.stop_putting_ttls();
                }
                // A lease that was granted for an earlier batch may have expired since. Find it,
                // and retry without its entries.
                Err(error) if error.is_not_found() => {
                    if !self.leases.mark_ended(client, batch.values().copied()).await? {
                        return Err(error);
                    }
                }
                response => {
                    counts.skipped +=
                        response?.inner().filter(|inner| !inner.succeeded).count() as u64;
                    return Ok(());
                }
            }
        }
    }

    fn warn(&self, warning: &str) {
        self.bar.suspend(|| warning!("{warning}"));
    }

    fn print(&self) -> Result<(), CliError> {
        let done @ ImportCounts { skipped, unreadable, expired, kept_leases, .. } = self.done.get();
        if kept_leases > 0 {
            note!("{kept_leases} keys had their value already, and still expire");
        }
        if expired > 0 {
            note!("skipped {expired} keys whose lease has ended");
        }
        if unreadable > 0 {
            note!("skipped {unreadable} keys with a lease, which this user may not read");
        }

        let mut json = serde_json::json!({"keys": done.imported_keys()});
        if self.args.if_absent {
            note!("skipped {skipped} keys that have a value");
            json["skipped"] = skipped.into();
        } else if skipped > 0 {
            note!(
                "skipped {skipped} keys that have a value; a line with a lease overwrites nothing"
            );
        }

        let format = self.args.client.output.unwrap_or(OutputFormat::Plain);
        print_rows(format, &["KEYS"], [[done.imported_keys().to_string()]], &json)
    }
}

/// Returns whether an entry may overwrite an existing key. An entry with a lease never may, because
/// it may be a lock or a registration that has a new holder by now. The put would move that
/// holder's key to the imported lease, and the key would expire although the holder keeps renewing
/// its own lease.
fn may_overwrite(entry: &ImportEntry, if_absent: bool) -> bool {
    !if_absent && entry.expiry.is_none()
}

/// Returns the operation that makes the `put` of `entry`. If the entry may not overwrite, it is
/// guarded by a compare, because another client can create the key after the import has checked it.
fn put_op(entry: &ImportEntry, put: PutRequest, if_absent: bool) -> RequestOp {
    if may_overwrite(entry, if_absent) {
        return put.into();
    }
    TxnRequest::new().when(Compare::absent(&entry.key)).then(put).into()
}

/// Fails if `entry` is too large for the servers. They do not publish their limit, so this sends
/// the put in the failure branch of a transaction without compares, where it never runs.
async fn check_size(client: &Client, entry: ImportEntry, if_absent: bool) -> Result<(), Error> {
    if entry.bytes() <= MAX_BATCH_BYTES {
        return Ok(());
    }
    let put = PutRequest::new(&entry.key, entry.value.clone());
    let failure = vec![put_op(&entry, put, if_absent)];
    let result = client.txn(TxnRequest { failure, ..TxnRequest::new() }).await;
    // An entry with a lease is written only if its key is absent, and that compare needs read
    // permission. If the user lacks it, the import will skip the entry anyway, so this size check
    // need not fail.
    if entry.expiry.is_some() && result.as_ref().is_err_and(Error::is_permission_denied) {
        return Ok(());
    }
    result.map(drop).inspect_err(|error| {
        if is_too_large(error) {
            let key = display_name(&entry.key);
            let bytes = entry.value.len();
            let limit = "its request must fit the servers' max-request-bytes";
            note!("the value of {key} has {bytes} bytes; {limit}");
        }
    })
}
