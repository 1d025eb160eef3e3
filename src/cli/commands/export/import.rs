//! Writes the keys of an export: `mokv import`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use indicatif::ProgressBar;
use mokv_client::{Client, Compare, Error, KeyValue, PutRequest, RangeRequest, TxnRequest};
use rustix::fs::{FileType, fstat};

use super::format::{Entry, Pairs};
use super::leases::Successors;
use super::progress;
use crate::cli::client::ClientArgs;
use crate::cli::commands::batch::{BATCH_BYTES, BATCH_KEYS, is_too_large};
use crate::cli::exit::{CliError, tell};
use crate::cli::file::about;
use crate::cli::output::{Format, Printer};
use crate::cli::quoting::shown;

const IMPORT_HELP: &str = "\
Reads the lines of `mokv export` or `mokv list -o json`; only key and value are required. Skips \
empty lines and # comments. Overwrites existing keys by default. Written keys get new revisions.

Each exported lease becomes a new one with the time that it had left, so locks and registrations still \
expire. A key whose lease has ended is skipped.

A key that has the value already is not written, unless only its line has a lease. So it keeps its lease and \
causes no event. That needs the permission to read. Overwriting a key takes it from its lease, and stderr says so.

Also reads the JSON array of `consul kv export`. Consul's flags, namespace and partition are dropped, \
and stderr says so. Its folders become keys with empty values.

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
    /// The entries that `--if-absent` has skipped.
    skipped: u64,
    /// The entries that were skipped because their lease has ended.
    expired: u64,
    /// The keys that have their value already, and a lease.
    kept_leases: u64,
    has_told_denial: bool,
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
            for entry in Pairs::new(&file).map(|entry| entry.map_err(wrong)) {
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
    pairs.dropped().for_each(|what| tell(&format!("mokv: dropped {what}")));
    stored
        .inspect_err(|_| tell(&format!("mokv: the import stopped after {} keys", import.keys())))?;
    import.print()
}

/// Refuses `/dev/null`, which is the stdin of cron jobs and of `docker exec` without `-i`. An empty pipe
/// or file may be the export of no keys.
fn check_stdin() -> Result<(), CliError> {
    let stdin = io::stdin();
    if stdin.is_terminal() {
        tell("mokv: reading the keys from the terminal; Ctrl-D ends it");
    } else if fstat(&stdin)
        .is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::CharacterDevice)
    {
        let problem = "there is no input; give a FILE, or pipe an export into the command";
        return Err(CliError::Usage(problem.to_owned()));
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
                if !self.args.if_absent || !batch.contains_key(&entry.key) {
                    batch.insert(entry.key.clone(), entry);
                }
            }

            if self.args.if_absent {
                let expired_before = self.expired;
                let created = self.create(client, batch).await?;
                self.skipped += (count - created) as u64 - (self.expired - expired_before);
            } else {
                self.overwrite(client, batch).await?;
            }
            self.bar.inc(count as u64);
        }
        Ok(())
    }

    /// Writes the keys that have no value. Returns their number.
    async fn create(&mut self, client: &Client, mut batch: Batch) -> Result<usize, Error> {
        // A repeated import must not leave leases without keys.
        if batch.values().any(|entry| entry.expiry.is_some()) {
            for pair in read_present(client, &batch).await?.unwrap_or_default() {
                batch.remove(&pair.key);
            }
        }
        self.write(client, &mut batch).await
    }

    /// Writes the entries that differ from the present keys. A put of an equal value would take a lock from
    /// its holder's lease.
    async fn overwrite(&mut self, client: &Client, mut batch: Batch) -> Result<(), Error> {
        let present = read_present(client, &batch).await?;
        if present.is_none() && !std::mem::replace(&mut self.has_told_denial, true) {
            self.warn("this user may not read all these keys, so equal ones are written too, and lose any lease");
        }
        let present = present.unwrap_or_default();

        for pair in &present {
            let is_equal = |entry: &Entry| {
                entry.value == pair.value && (pair.lease != 0 || entry.expiry.is_none())
            };
            if batch.get(&pair.key).is_some_and(is_equal) {
                batch.remove(&pair.key);
                self.kept_leases += u64::from(pair.lease != 0);
            }
        }
        self.write(client, &mut batch).await?;

        for pair in present.iter().filter(|pair| pair.lease != 0) {
            let effect = match batch.get(&pair.key) {
                None => continue,
                Some(Entry { expiry: None, .. }) => "no longer expires",
                Some(_) => "has a new one that no program renews",
            };
            self.warn(&format!("{} has lost its lease, and {effect}", shown(&pair.key)));
        }
        Ok(())
    }

    /// Writes a batch, and removes from it the entries whose lease has ended. Returns the number of puts that
    /// `--if-absent` has allowed.
    async fn write(&mut self, client: &Client, batch: &mut Batch) -> Result<usize, Error> {
        loop {
            self.leases.grant(client, batch.values()).await?;
            let count = batch.len();
            batch.retain(|_, entry| self.leases.of(entry).is_some());
            self.expired += (count - batch.len()) as u64;
            if batch.is_empty() {
                return Ok(0);
            }

            let puts =
                batch.values().filter_map(|entry| Some(put(entry).lease(self.leases.of(entry)?)));
            match client.txn(transaction(puts, self.args.if_absent)).await {
                // The lease of an earlier batch may have expired since.
                Err(error) if error.is_not_found() => {
                    if !self.leases.find_ended(client, batch.values()).await? {
                        return Err(error);
                    }
                }
                response => return Ok(response?.inner().filter(|it| it.succeeded).count()),
            }
        }
    }

    fn warn(&self, warning: &str) {
        self.bar.suspend(|| tell(&format!("mokv: warning: {warning}")));
    }

    /// Returns the number of written and equal keys.
    fn keys(&self) -> u64 {
        // After a failure, `expired` includes a batch that the bar lacks.
        self.bar.position().saturating_sub(self.skipped + self.expired)
    }

    fn print(&self) -> Result<(), CliError> {
        if self.kept_leases > 0 {
            tell(&format!(
                "mokv: {} keys had their value already, and still expire",
                self.kept_leases
            ));
        }
        if self.expired > 0 {
            tell(&format!("mokv: skipped {} keys whose lease has ended", self.expired));
        }

        let mut json = serde_json::json!({"keys": self.keys()});
        if self.args.if_absent {
            tell(&format!("mokv: skipped {} keys that have a value", self.skipped));
            json["skipped"] = self.skipped.into();
        }

        let (mut printer, format) =
            (Printer::stdout(), self.args.client.output.unwrap_or(Format::Plain));
        printer.rows(format, &["KEYS"], [[self.keys().to_string()]].into_iter(), &json)?;
        printer.finish()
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

fn put(entry: &Entry) -> PutRequest {
    PutRequest::new(&entry.key, entry.value.clone())
}

fn transaction(puts: impl Iterator<Item = PutRequest>, if_absent: bool) -> TxnRequest {
    if if_absent {
        let guard = |put: PutRequest| TxnRequest::new().when(Compare::absent(&put.key)).then(put);
        return puts.map(guard).fold(TxnRequest::new(), TxnRequest::then);
    }
    puts.fold(TxnRequest::new(), TxnRequest::then)
}

/// Fails if the servers refuse a large entry. They do not state their limit, so it goes into a branch that never runs.
async fn check_size(client: &Client, entry: Entry, if_absent: bool) -> Result<(), Error> {
    if entry.bytes() <= BATCH_BYTES {
        return Ok(());
    }
    let failure = transaction([put(&entry)].into_iter(), if_absent).success;
    let tried = client.txn(TxnRequest { failure, ..TxnRequest::new() }).await;
    tried.map(drop).inspect_err(|error| {
        if is_too_large(error) {
            let (key, bytes) = (shown(&entry.key), entry.value.len());
            let limit = "its request must fit the servers' max-request-bytes";
            tell(&format!("mokv: the value of {key} has {bytes} bytes; {limit}"));
        }
    })
}
