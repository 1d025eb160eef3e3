//! Writes the keys of an export: `mokv import`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use indicatif::ProgressBar;
use mokv_client::etcdserverpb::RequestOp;
use mokv_client::{Client, Compare, Error, KeyValue, PutRequest, RangeRequest, TxnRequest};
use rustix::fs::{FileType, fstat};

use super::format::{Entry, Pairs};
use super::leases::Successors;
use super::progress;
use super::replaced::is_backup;
use crate::cli::client::ClientArgs;
use crate::cli::commands::batch::{BATCH_BYTES, BATCH_KEYS, is_too_large};
use crate::cli::exit::{CliError, note, usage, warning};
use crate::cli::file::about;
use crate::cli::output::{Format, print_rows};
use crate::cli::packing;
use crate::cli::quoting::{Advice, shown};

const IMPORT_HELP: &str = "\
Reads the lines of `mokv export` or `mokv list -o json`; only key and value are required. Skips \
empty lines and # comments. Overwrites existing keys by default. Written keys get new revisions.

Each exported lease becomes a new one with the time that it had left, so locks and registrations still \
expire. A line with a lease overwrites nothing, because the key may have a new holder. It is also skipped \
if its lease has ended, or if the user may not read the key.

A key that has the value already is not written, so it keeps its lease and causes no event. That needs the \
permission to read. Overwriting a key takes it from its lease, and stderr says so.

Also reads the output of `etcdctl get --prefix -w json`. It does not say when leases end, so keys with a \
lease are dropped, and stderr says so.

Also reads the JSON array of `consul kv export`, and that of Consul's /v1/kv/?recurse if its values are texts. \
Consul's flags, namespace and partition, and keys that a session holds, are dropped, and stderr says so. Its folders become keys with empty values.

A file is checked before the first write; a pipe is not. An import is not atomic, and may be repeated \
after a failure.

Output:
  plain  the number of written and equal keys (the default)
  table  KEYS
  json   {\"keys\"}, and with --if-absent \"skipped\"";

/// Sets the keys and values of an export.
#[derive(Debug, clap::Args)]
#[command(after_help = IMPORT_HELP)]
pub(crate) struct ImportArgs {
    /// The file to read, or - for stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Skip existing keys; a repeated key's first line counts
    #[arg(long)]
    if_absent: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// The entries of one transaction, by their keys. A transaction may put a key only once.
type Batch = BTreeMap<Bytes, Entry>;

/// The state of an import between its batches.
struct Import<'a> {
    args: &'a ImportArgs,
    /// Counts the entries that are done.
    bar: ProgressBar,
    leases: Successors,
    /// The entries that were skipped because their key has a value, and they may not overwrite it.
    skipped: u64,
    /// The entries with a lease that were skipped because the user cannot read whether their key has a value.
    unreadable: u64,
    /// The entries that were skipped because their lease has ended.
    expired: u64,
    /// The keys that have their value already, and a lease.
    kept_leases: u64,
    has_told_denial: bool,
}

/// Returns the error for a regular file with a line that cannot be read. The file may be of another kind altogether.
fn refusal(path: &Path, problem: String) -> CliError {
    if is_backup(path) {
        let advice = Advice::local("export").option("from", path);
        let advice = format!("restore it, or import the output of `{advice}`");
        return about(path, "it is a backup").advising(advice);
    }
    packing::refusal(path).unwrap_or_else(|| about(path, problem))
}

pub(crate) fn import(args: &ImportArgs) -> Result<(), CliError> {
    let is_stdin = args.file == Path::new("-");
    let path = if is_stdin { Path::new("stdin") } else { &args.file };
    let wrong = |problem: String| about(path, problem);
    let (mut count, mut largest) = (None, Entry::default());
    let input: Box<dyn Read> = if is_stdin {
        check_stdin()?;
        Box::new(io::stdin())
    } else {
        let mut file = File::open(path).map_err(|error| about(path, error))?;
        if path.is_file() {
            for entry in Pairs::new(&file) {
                let entry = entry.map_err(|problem| refusal(path, problem));
                largest = std::cmp::max_by_key(largest, entry?, Entry::bytes);
                *count.get_or_insert(0) += 1;
            }
            file.rewind().map_err(|error| about(path, error))?;
        }
        Box::new(file)
    };

    let mut import = Import {
        args,
        bar: progress(count),
        leases: Successors::default(),
        skipped: 0,
        unreadable: 0,
        expired: 0,
        kept_leases: 0,
        has_told_denial: false,
    };
    let mut pairs = Pairs::new(input);
    let stored = args.client.run(async |client| {
        check_size(&client, largest, args.if_absent).await?;
        import.store(&client, pairs.by_ref().map(|entry| entry.map_err(wrong))).await
    });

    // Finishing would move the bar to its end, and `keys` reads its position.
    import.bar.set_length(import.bar.position());
    import.bar.finish_and_clear();
    pairs.dropped().for_each(|what| note!("dropped {what}"));
    stored.inspect_err(|_| note!("the import stopped after {} keys", import.keys()))?;
    import.print()
}

/// Refuses `/dev/null`, which is the stdin of cron jobs and of `docker exec` without `-i`. An empty pipe
/// or file may be the export of no keys.
fn check_stdin() -> Result<(), CliError> {
    let stdin = io::stdin();
    if stdin.is_terminal() {
        note!("reading the keys from the terminal; Ctrl-D ends it");
    } else if fstat(&stdin)
        .is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::CharacterDevice)
    {
        return Err(usage!("there is no input; give a FILE, or pipe an export into the command"));
    }
    Ok(())
}

impl Import<'_> {
    /// Writes the entries in batches, one after the other, so that the last value of a key wins.
    async fn store(
        &mut self,
        client: &Client,
        entries: impl Iterator<Item = Result<Entry, CliError>>,
    ) -> Result<(), CliError> {
        let mut entries = entries.peekable();
        while entries.peek().is_some() {
            let (mut batch, mut count, mut bytes) = (Batch::new(), 0, 0);
            while count < BATCH_KEYS
                && let Some(entry) = entries.next_if(|it| {
                    count == 0 || bytes + it.as_ref().map_or(0, Entry::bytes) <= BATCH_BYTES
                })
            {
                let entry = entry?;
                count += 1;
                bytes += entry.bytes();
                if overwrites(&entry, self.args.if_absent) || !batch.contains_key(&entry.key) {
                    batch.insert(entry.key.clone(), entry);
                } else {
                    self.skipped += 1;
                }
            }

            self.store_batch(client, batch).await?;
            self.bar.inc(count as u64);
        }
        Ok(())
    }

    async fn store_batch(&mut self, client: &Client, mut batch: Batch) -> Result<(), Error> {
        // Without leases, the compares of `--if-absent` decide alone.
        let mut present = Vec::new();
        if !self.args.if_absent || batch.values().any(|entry| entry.expiry.is_some()) {
            match read_present(client, &batch).await? {
                Some(pairs) => present = pairs,
                None if self.args.if_absent => {}
                None => self.drop_unreadable(client, &mut batch).await?,
            }
        }

        // A put of an equal value would take a lock from its holder's lease. A line that its compare would skip
        // must not leave a lease without keys.
        for pair in &present {
            let Some(entry) = batch.get(&pair.key) else { continue };
            if entry.value == pair.value && !self.args.if_absent {
                self.kept_leases += u64::from(pair.lease != 0);
            } else if !overwrites(entry, self.args.if_absent) {
                self.skipped += 1;
            } else {
                continue;
            }
            batch.remove(&pair.key);
        }
        self.write(client, &mut batch).await?;

        for pair in present.iter().filter(|pair| pair.lease != 0 && batch.contains_key(&pair.key)) {
            self.warn(&format!("{} has lost its lease, and no longer expires", shown(&pair.key)));
        }
        Ok(())
    }

    /// Removes the entries with a lease whose keys the user may not read. Their compares would fail the whole batch.
    async fn drop_unreadable(&mut self, client: &Client, batch: &mut Batch) -> Result<(), Error> {
        if !std::mem::replace(&mut self.has_told_denial, true) {
            self.warn("this user may not read all these keys, so equal ones are written too, and lose any lease");
        }

        let leased = batch.values().filter(|entry| entry.expiry.is_some());
        for key in Vec::from_iter(leased.map(|entry| entry.key.clone())) {
            match client.range(RangeRequest::new(&key).count_only()).await {
                Err(error) if error.is_permission_denied() => {
                    batch.remove(&key);
                    self.unreadable += 1;
                }
                read => drop(read?),
            }
        }
        Ok(())
    }

    /// Writes a batch, and removes from it the entries whose lease has ended.
    async fn write(&mut self, client: &Client, batch: &mut Batch) -> Result<(), Error> {
        loop {
            self.leases.grant(client, batch.values()).await?;
            let count = batch.len();
            batch.retain(|_, entry| self.leases.of(entry).is_some());
            self.expired += (count - batch.len()) as u64;
            if batch.is_empty() {
                return Ok(());
            }

            let puts = batch
                .values()
                .filter_map(|entry| Some(put(entry, self.leases.of(entry)?, self.args.if_absent)));
            match client.txn(TxnRequest { success: puts.collect(), ..TxnRequest::new() }).await {
                // The lease of an earlier batch may have expired since.
                Err(error) if error.is_not_found() => {
                    if !self.leases.find_ended(client, batch.values()).await? {
                        return Err(error);
                    }
                }
                response => {
                    self.skipped += response?.inner().filter(|it| !it.succeeded).count() as u64;
                    return Ok(());
                }
            }
        }
    }

    fn warn(&self, warning: &str) {
        self.bar.suspend(|| warning!("{warning}"));
    }

    /// Returns the number of written and equal keys.
    fn keys(&self) -> u64 {
        // After a failure, the skipped entries include a batch that the bar lacks.
        self.bar.position().saturating_sub(self.skipped + self.unreadable + self.expired)
    }

    fn print(&self) -> Result<(), CliError> {
        if self.kept_leases > 0 {
            note!("{} keys had their value already, and still expire", self.kept_leases);
        }
        if self.expired > 0 {
            note!("skipped {} keys whose lease has ended", self.expired);
        }
        if self.unreadable > 0 {
            let count = self.unreadable;
            note!("skipped {count} keys with a lease, which this user may not read");
        }

        let mut json = serde_json::json!({"keys": self.keys()});
        if self.args.if_absent {
            note!("skipped {} keys that have a value", self.skipped);
            json["skipped"] = self.skipped.into();
        } else if self.skipped > 0 {
            let reason = "a line with a lease overwrites nothing";
            note!("skipped {} keys that have a value; {reason}", self.skipped);
        }

        let format = self.args.client.output.unwrap_or(Format::Plain);
        print_rows(format, &["KEYS"], [[self.keys().to_string()]], &json)
    }
}

/// Returns the keys of a batch that have a value, or `None` if the user may not read them all.
async fn read_present(client: &Client, batch: &Batch) -> Result<Option<Vec<KeyValue>>, Error> {
    let reads = || batch.keys().map(RangeRequest::new);
    let one_by_one = async {
        let mut present = Vec::new();
        for read in reads() {
            present.extend(client.range(read).await?.kvs);
        }
        Ok(present)
    };

    let result = match client.txn(reads().fold(TxnRequest::new(), TxnRequest::then)).await {
        Ok(response) => Ok(response.pairs().cloned().collect()),
        // The old values may be too large for one response, and the client repeats no transaction.
        Err(Error::Invalid { .. } | Error::OutcomeUnknown { .. }) => one_by_one.await,
        Err(error) => Err(error),
    };
    match result {
        Err(error) if error.is_permission_denied() => Ok(None),
        result => result.map(Some),
    }
}

/// Returns whether an entry may replace a value. The key of an exported lock or registration may have a new holder,
/// and would expire although that holder renews its lease.
fn overwrites(entry: &Entry, if_absent: bool) -> bool {
    !if_absent && entry.expiry.is_none()
}

/// Returns the put of an entry. A compare guards one that may not overwrite, since a key can appear after its read.
fn put(entry: &Entry, lease: i64, if_absent: bool) -> RequestOp {
    let put = PutRequest::new(&entry.key, entry.value.clone()).lease(lease);
    if overwrites(entry, if_absent) {
        return put.into();
    }
    TxnRequest::new().when(Compare::absent(&entry.key)).then(put).into()
}

/// Fails if the servers refuse a large entry. They do not state their limit, so it goes into a branch that never runs.
async fn check_size(client: &Client, entry: Entry, if_absent: bool) -> Result<(), Error> {
    if entry.bytes() <= BATCH_BYTES {
        return Ok(());
    }
    let failure = vec![put(&entry, 0, if_absent)];
    let tried = client.txn(TxnRequest { failure, ..TxnRequest::new() }).await;
    // The import itself skips a leased key that the user may not read.
    if entry.expiry.is_some() && tried.as_ref().is_err_and(Error::is_permission_denied) {
        return Ok(());
    }
    tried.map(drop).inspect_err(|error| {
        if is_too_large(error) {
            let (key, bytes) = (shown(&entry.key), entry.value.len());
            let limit = "its request must fit the servers' max-request-bytes";
            note!("the value of {key} has {bytes} bytes; {limit}");
        }
    })
}
