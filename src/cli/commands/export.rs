//! Copies keys and values out of a cluster and into one, as JSON Lines: `mokv export` and `import`.

pub(in crate::cli) mod format;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Read, Seek, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use mokv_client::{Client, Compare, Error, KeyValue, Keys, PutRequest, RangeRequest, TxnRequest};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, tell};
use crate::cli::file::{self, about};
use crate::cli::output::{Format, Printer, escape, write_json};
use format::{Line, Pairs};

/// A server accepts 128 operations in a transaction. etcd counts those of an inner one too.
pub(super) const BATCH_KEYS: usize = 127;
/// The most bytes in a batch of several keys. A larger value may fit only into a request of its own.
pub(super) const BATCH_BYTES: usize = 192 << 10;
/// The text of `TOO_MANY_OPERATIONS` in etcd's API, which never changes.
const TOO_MANY: &str = "etcdserver: too many operations in txn request";
/// The texts of `REQUEST_TOO_LARGE` and `MESSAGE_TOO_LARGE` in etcd's API, which never change. etcd sends
/// no reason code, and appends the sizes to the second text.
const TOO_LARGE: [&str; 2] =
    ["etcdserver: request is too large", "grpc: received message larger than max"];

const EXPORT_HELP: &str = "\
Writes the keys of one revision, a line each, whatever --output says:

  {\"key\":\"greeting\",\"value\":\"hello\",\"encoding\":\"utf8\",\"revision\":2}

A non-UTF-8 value has the encoding base64; such a key has \"key_encoding\":\"base64\". \
The export fails if that revision is compacted before its end; FILE is replaced only by a complete one. \
`mokv snapshot save` also keeps history and revisions.";

/// Writes keys and values as JSON Lines.
#[derive(Debug, clap::Args)]
#[command(after_help = EXPORT_HELP)]
pub(crate) struct ExportArgs {
    /// The file to write, or - for stdout
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Export this revision, unless compacted
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=i64::MAX as u64))]
    revision: Option<u64>,
    /// Leave out keys with a lease, such as locks; an import cannot restore their leases
    #[arg(long)]
    skip_leased: bool,
    #[command(flatten)]
    client: ClientArgs,
}

const IMPORT_HELP: &str = "\
Reads the lines of `mokv export` or `mokv list -o json`; only key and value are required. Skips \
empty lines and # comments. Overwrites existing keys by default. Written keys get new revisions.

A key that has the value already is not written, so it keeps its lease and causes no event. That needs the \
permission to read. Overwriting a key removes its lease, and stderr says so.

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

pub(crate) fn export(args: &ExportArgs) -> Result<(), CliError> {
    let path = &args.file;
    let failed = |error| about(path, error);
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(about(
            path,
            "it names a directory; give a file, and select keys with --prefix",
        ));
    }

    let (keys, leased) = if path == Path::new("-") || path == Path::new("/dev/stdout") {
        write_lines(args, io::stdout().lock(), CliError::stdout)?
    } else if let Some(target) = file::regular_target(path).map_err(failed)? {
        file::replace(&target, |part| write_lines(args, part.as_file(), failed))?
    } else {
        write_lines(args, File::options().append(true).open(path).map_err(failed)?, failed)?
    };

    tell(&format!("mokv: exported {keys} keys"));
    if leased > 0 && args.skip_leased {
        tell(&format!("mokv: skipped {leased} keys that have a lease"));
    } else if leased > 0 {
        tell(&format!(
            "mokv: {leased} of them have a lease, and will not expire after an import that writes them; --skip-leased leaves them out"
        ));
    }
    Ok(())
}

/// Returns the number of written keys, and of all keys with a lease.
fn write_lines(
    args: &ExportArgs,
    out: impl Write,
    failed: impl Fn(io::Error) -> CliError,
) -> Result<(u64, usize), CliError> {
    let is_on_screen = args.file == Path::new("-") && io::stdout().is_terminal();
    let bar = if is_on_screen { ProgressBar::hidden() } else { progress(Some(0)) };
    let mut out = BufWriter::new(out);
    let mut counts = (0, 0);
    let counted = &mut counts;
    args.client.run(|client| async move {
        let request = RangeRequest::new(Keys::prefix(&args.prefix));
        let (mut pages, mut leased) =
            (client.pages(request.at_revision(args.revision.unwrap_or(0))), 0);
        while let Some(page) = pages.next().await? {
            bar.set_length(pages.total());
            bar.inc(page.len() as u64);
            leased += page.iter().filter(|pair| pair.lease != 0).count();
            for pair in page.iter().filter(|pair| pair.lease == 0 || !args.skip_leased) {
                let line = Line::new(&pair.key, &pair.value, pair.mod_revision);
                write_json(&mut out, &line).map_err(&failed)?;
            }
        }
        out.flush().map_err(failed)?;
        bar.finish_and_clear();
        let skipped = if args.skip_leased { leased as u64 } else { 0 };
        *counted = (bar.position() - skipped, leased);
        Ok(())
    })?;
    Ok(counts)
}

pub(crate) fn import(args: &ImportArgs) -> Result<(), CliError> {
    let is_stdin = args.file == Path::new("-");
    let path = if is_stdin { Path::new("stdin") } else { &args.file };
    let wrong = |problem: String| about(path, escape(problem.as_bytes()));
    let (mut count, mut largest) = (None, (Bytes::new(), Bytes::new()));
    let input: Box<dyn Read> = if is_stdin {
        if io::stdin().is_terminal() {
            tell("mokv: reading the keys from the terminal; Ctrl-D ends it");
        }
        Box::new(io::stdin())
    } else {
        let mut file = File::open(path).map_err(|error| about(path, error))?;
        if path.is_file() {
            for pair in Pairs::new(&file).map(|pair| pair.map_err(wrong)) {
                largest = std::cmp::max_by_key(largest, pair?, size);
                *count.get_or_insert(0) += 1;
            }
            file.rewind().map_err(|error| about(path, error))?;
        }
        Box::new(file)
    };
    let (bar, mut skipped) = (&progress(count), args.if_absent.then_some(0));
    let mut pairs = Pairs::new(input);
    let stored = args.client.run(|client| async {
        check_size(&client, largest, args.if_absent).await?;
        store(client, pairs.by_ref().map(|pair| pair.map_err(wrong)), skipped.as_mut(), bar).await
    });
    let keys = bar.position() - skipped.unwrap_or(0);
    bar.finish_and_clear();
    pairs.dropped().for_each(|what| tell(&format!("mokv: dropped {what}")));
    stored.inspect_err(|_| tell(&format!("mokv: the import stopped after {keys} keys")))?;
    let (mut printer, format) = (Printer::stdout(), args.client.output.unwrap_or(Format::Plain));
    let mut json = serde_json::json!({"keys": keys});
    if let Some(skipped) = skipped {
        tell(&format!("mokv: skipped {skipped} keys that have a value"));
        json["skipped"] = skipped.into();
    }
    printer.rows(format, &["KEYS"], [[keys.to_string()]].into_iter(), &json)?;
    printer.finish()
}

/// Writes the pairs in batches, one after the other, so that the last value of a key wins. With `skipped`,
/// it writes only keys without a value, and counts the others there.
async fn store(
    client: Client,
    pairs: impl Iterator<Item = Result<(Bytes, Bytes), CliError>>,
    mut skipped: Option<&mut u64>,
    bar: &ProgressBar,
) -> Result<(), CliError> {
    let mut pairs = pairs.peekable();
    let mut has_told_denial = false;
    let mut kept_leases = 0;
    while pairs.peek().is_some() {
        // A transaction may put a key only once.
        let (mut batch, mut count, mut bytes) = (BTreeMap::new(), 0, 0);
        while count < BATCH_KEYS
            && let Some(pair) =
                pairs.next_if(|it| count == 0 || bytes + it.as_ref().map_or(0, size) <= BATCH_BYTES)
        {
            let (key, value) = pair?;
            (count, bytes) = (count + 1, bytes + key.len() + value.len());
            if skipped.is_none() || !batch.contains_key(&key) {
                batch.insert(key, value);
            }
        }

        if let Some(skipped) = &mut skipped {
            let response = client.txn(transaction(&batch, true)).await?;
            **skipped += (count - response.inner().filter(|it| it.succeeded).count()) as u64;
        } else {
            let present = read_present(&client, &batch).await?;
            if present.is_none() && !std::mem::replace(&mut has_told_denial, true) {
                bar.suspend(|| tell("mokv: warning: this user may not read all these keys, so equal ones are written too, and lose any lease"));
            }
            kept_leases += overwrite(&client, batch, &present.unwrap_or_default(), bar).await?;
        }
        bar.inc(count as u64);
    }

    if kept_leases > 0 {
        bar.suspend(|| {
            tell(&format!("mokv: {kept_leases} keys had their value already, and still expire"))
        });
    }
    Ok(())
}

/// Returns the keys of a batch that have a value, or `None` if the user may not read them all.
async fn read_present(
    client: &Client,
    batch: &BTreeMap<Bytes, Bytes>,
) -> Result<Option<Vec<KeyValue>>, Error> {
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

/// Writes the pairs that differ from the `present` ones. A put of an equal value would make a lock permanent.
/// Returns the number of equal ones that have a lease.
async fn overwrite(
    client: &Client,
    mut batch: BTreeMap<Bytes, Bytes>,
    present: &[KeyValue],
    bar: &ProgressBar,
) -> Result<usize, Error> {
    let mut kept_leases = 0;
    for pair in present {
        if batch.get(&pair.key) == Some(&pair.value) {
            batch.remove(&pair.key);
            kept_leases += usize::from(pair.lease != 0);
        }
    }
    if batch.is_empty() {
        return Ok(kept_leases);
    }

    client.txn(transaction(&batch, false)).await?;
    for pair in present.iter().filter(|pair| pair.lease != 0 && batch.contains_key(&pair.key)) {
        let key = escape(&pair.key);
        bar.suspend(|| {
            tell(&format!("mokv: warning: {key} has lost its lease, and no longer expires"))
        });
    }
    Ok(kept_leases)
}

fn size((key, value): &(Bytes, Bytes)) -> usize {
    key.len() + value.len()
}

/// Returns the request that writes a batch.
fn transaction(batch: &BTreeMap<Bytes, Bytes>, if_absent: bool) -> TxnRequest {
    let puts = batch.iter().map(|(key, value)| PutRequest::new(key, value.clone()));
    if if_absent {
        let guard = |put: PutRequest| TxnRequest::new().when(Compare::absent(&put.key)).then(put);
        return puts.map(guard).fold(TxnRequest::new(), TxnRequest::then);
    }
    puts.fold(TxnRequest::new(), TxnRequest::then)
}

/// Fails if the servers refuse a large pair. They do not state their limit, so it goes into a branch that never runs.
async fn check_size(client: &Client, pair: (Bytes, Bytes), if_absent: bool) -> Result<(), Error> {
    if size(&pair) <= BATCH_BYTES {
        return Ok(());
    }
    let (key, bytes) = (escape(&pair.0).to_string(), pair.1.len());
    let failure = transaction(&[pair].into(), if_absent).success;
    let tried = client.txn(TxnRequest { failure, ..TxnRequest::new() }).await;
    tried.map(drop).inspect_err(|error| {
        if is_too_large(error) {
            let limit = "its request must fit the servers' max-request-bytes";
            tell(&format!("mokv: the value of {key} has {bytes} bytes; {limit}"));
        }
    })
}

/// Returns whether a server has refused a transaction for its size or its number of operations.
pub(super) fn exceeds_limits(error: &Error) -> bool {
    is_too_large(error) || error.to_string().contains(TOO_MANY)
}

/// Returns whether a server has refused a request for its size. The code does not tell: a full store
/// has that of a large message, and every invalid request that of a large request.
fn is_too_large(error: &Error) -> bool {
    let (Error::Invalid { message } | Error::Other { message, .. }) = error else { return false };
    let Some((_addr, text)) = message.split_once(": ") else { return false };

    TOO_LARGE.iter().any(|reason| text.starts_with(reason))
}

/// Returns a count of keys on stderr, which is only visible in a terminal.
pub(super) fn progress(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => {
            (ProgressBar::new(total), "{bar:40} {human_pos} of {human_len} keys, {eta} left")
        }
        None => (ProgressBar::no_length(), "{human_pos} keys"),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is valid"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::MAX_KEY_BYTES;

    #[test]
    fn only_a_refusal_of_the_size_blames_the_size() {
        use mokv::service::{Api, Error as Refusal};

        let of_mokv = |refusal: Refusal| refusal.status(Api::Etcd).message;
        for (text, is_size) in [
            (of_mokv(Refusal::RequestTooLarge), true),
            (of_mokv(Refusal::MessageTooLarge(2, 1)), true),
            ("grpc: received message larger than max (3000000 vs. 2097152)".to_owned(), true),
            (of_mokv(Refusal::MemoryFull), false),
            (of_mokv(Refusal::Overloaded(mokv::service::Overload::Backlog)), false),
            (of_mokv(mokv::store::StoreError::TooManyOperations.into()), false),
        ] {
            let message = format!("[::1]:8400: {text}");
            let code = "RESOURCE_EXHAUSTED".to_owned();

            assert_eq!(
                is_too_large(&Error::Invalid { message: message.clone() }),
                is_size,
                "{text}"
            );
            assert_eq!(is_too_large(&Error::Other { code, message }), is_size, "{text}");
        }
    }

    #[test]
    fn a_batch_fits_into_a_transaction() {
        const { assert!(2 * (BATCH_BYTES + MAX_KEY_BYTES) < mokv::store::TxnLimits::DEFAULT.bytes) };
    }
}
