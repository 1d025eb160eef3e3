//! Reads, writes and removes keys: `mokv get`, `set` and `delete`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::Duration;

use bytes::Bytes;
use mokv_client::{
    Client, Compare, DeleteRangeRequest, Error, Item, Keys, MAX_VALUE_BYTES, PutRequest,
    RangeRequest, TxnRequest, Value,
};

use super::list;
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, note, usage};
use crate::cli::input::{read_stdin, values};
use crate::cli::leases::{hex_id, lease_error};
use crate::cli::output::{
    OutputFormat, OutputPrinter, PAIR_HEADER, for_terminal, pair_row, print_json_pair, print_with,
    print_written,
};
use crate::cli::quoting::{SuggestedCommand, display_name};

const GET_HELP: &str = "\
Output:
  plain  the raw value; on a terminal, whole lines with control characters as \\xNN (the default)
  table  KEY, VALUE, REVISION; unprintable bytes as \\n, \\t, \\xNN
  json   {\"key\", \"value\", \"encoding\", \"revision\"}; encoding is utf8, or base64 for binary values

With --prefix, the output is the same as for `mokv list`. Exits with 3 if no key is found.";

/// Prints the value of a key.
#[derive(Debug, clap::Args)]
#[command(after_help = GET_HELP)]
pub(crate) struct GetArgs {
    /// The key to read
    key: String,
    /// Print all keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// Allow a stale read from any member; does not require a quorum
    #[arg(long)]
    stale: bool,
    /// Read at this revision, which must not be compacted
    #[arg(long, value_name = "N", conflicts_with = "stale")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=i64::MAX as u64))]
    revision: Option<u64>,
    /// Also renew the key's time to live
    #[arg(long, conflicts_with_all = ["prefix", "stale", "revision"])]
    renew: bool,
    #[command(flatten)]
    client: ClientArgs,
}

const SET_HELP: &str = "\
The value is stored byte for byte; note that `echo` adds a newline, while `printf %s` does not. \
Empty input on stdin is rejected; to write an empty value, use `mokv set KEY ''`. After `--`, \
every argument is taken literally, even a single dash: mokv set -- \"$key\" \"$value\"

Output:
  plain  OK (the default)
  table  KEY, REVISION
  json   {\"key\", \"revision\"}

Exits with 4 if there is no quorum or the outcome is unknown; the error message says which.";

/// Sets the value of a key.
#[derive(Debug, clap::Args)]
#[command(after_help = SET_HELP)]
pub(crate) struct SetArgs {
    /// The key to write
    key: String,
    /// The value; read from stdin if omitted, or if it is `-` and does not follow `--`
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// The value follows `--`.
    #[arg(skip)]
    pub(crate) is_value_literal: bool,
    /// Write only if the key was last modified at this revision; with 0, only if the key does not
    /// exist
    #[arg(long, value_name = "N")]
    if_revision: Option<u64>,
    /// Expire the key after this time, unless it is set again or renewed: 60, 90s, 1h
    #[arg(long, value_name = "TIME", value_parser = values::ttl)]
    ttl: Option<Duration>,
    /// Attach the key to this lease, so that it is deleted when the lease expires or is revoked
    #[arg(long, value_name = "ID", value_parser = values::lease_id, conflicts_with = "ttl")]
    lease: Option<i64>,
    #[command(flatten)]
    client: ClientArgs,
}

const DELETE_HELP: &str = "\
Atomically deletes up to 128 keys, or one prefix; to delete several prefixes, use `mokv txn`. A \
missing key is not an error, but is reported on stderr, as is the number of keys deleted with \
--prefix or --all.

Output, for each key:
  plain  OK (the default)
  table  KEY, REVISION
  json   {\"key\", \"revision\"}";

/// Removes keys and their values.
#[derive(Debug, clap::Args)]
#[command(after_help = DELETE_HELP)]
pub(crate) struct DeleteArgs {
    /// The keys to delete
    #[arg(required_unless_present = "all", value_name = "KEY")]
    keys: Vec<String>,
    /// Delete all keys that begin with KEY, which must be a single non-empty argument
    #[arg(long)]
    prefix: bool,
    /// Delete all keys in the cluster
    #[arg(long, conflicts_with_all = ["keys", "prefix", "if_revision"])]
    all: bool,
    /// Delete a single key only if it was last modified at this revision
    #[arg(long, value_name = "N", conflicts_with = "prefix")]
    if_revision: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn get(mut args: GetArgs) -> Result<(), CliError> {
    // A renewal changes the cluster, so it must not follow variables that may name another one.
    if !args.renew {
        args.client.fill_from_etcd_env_if_no_local_server();
    }
    if args.prefix {
        return get_prefix(&args);
    }

    args.client.run(|client| async move {
        let stored = match args.revision {
            Some(revision) => read_at(&client, &args.key, revision).await?,
            None if args.renew => client.get_and_renew(&args.key).await?,
            None if args.stale => client.get_stale(args.key.as_str()).await?,
            None => client.get(args.key.as_str()).await?,
        };

        let mut printer = OutputPrinter::stdout();
        match args.client.output.unwrap_or(OutputFormat::Plain) {
            OutputFormat::Plain if io::stdout().is_terminal() => {
                printer.bytes(for_terminal(&stored.value).as_bytes())?;
            }
            OutputFormat::Plain => printer.bytes(&stored.value)?,
            OutputFormat::Table => {
                printer.table(&PAIR_HEADER, [pair_row(&item_of(args.key, stored))])?
            }
            OutputFormat::Json => print_json_pair(&mut printer, &item_of(args.key, stored))?,
        }
        printer.finish()
    })
}

fn get_prefix(args: &GetArgs) -> Result<(), CliError> {
    let request =
        RangeRequest::new(Keys::prefix(&args.key)).at_revision(args.revision.unwrap_or(0));
    let request = if args.stale { request.stale() } else { request };
    let print = |client| async move {
        let count = list::print(&client, request, args.client.output).await?;
        if count == 0 { Err(Error::NotFound.into()) } else { Ok(()) }
    };

    if !args.stale {
        return args.client.run(print);
    }

    // Read all pages from the first reachable endpoint. With stale reads, another member might not
    // yet have the revision of the first page.
    args.client.run_at_each(|mut clients| async move {
        loop {
            let (endpoint, client) = clients.remove(0);
            if clients.is_empty() || is_reachable(&client, &endpoint).await {
                return print(client).await;
            }
        }
    })
}

/// Returns whether a server responds at `endpoint`. etcd does not have mökv's status call, so its
/// "unimplemented" error counts as a response.
async fn is_reachable(client: &Client, endpoint: &str) -> bool {
    match client.status(endpoint).await {
        Ok(_) => true,
        Err(error) => error.is_unimplemented(),
    }
}

pub(crate) fn set(args: SetArgs) -> Result<(), CliError> {
    let value = Bytes::from(args.read_value()?);
    args.client.run(async |client| {
        let written = match (args.ttl, args.lease) {
            (Some(ttl), _) => args.write_with_ttl(&client, value, ttl).await?,
            (None, Some(id)) => args.write(&client, value, id).await.map_err(lease_error(id))?,
            (None, None) => args.write(&client, value, 0).await?,
        };

        let expected = args.if_revision.unwrap_or(0);
        let revision = written.ok_or_else(|| revision_mismatch_error(&args.key, expected))?;
        print_with(|out| print_written(out, args.client.output, &[(args.key.clone(), revision)]))
    })
}

impl SetArgs {
    /// Writes the key, and attaches it to `lease` unless that is 0. Returns the write's revision,
    /// or `None` if the key has another revision than `--if-revision`.
    async fn write(&self, client: &Client, value: Bytes, lease: i64) -> Result<Option<u64>, Error> {
        let key = self.key.as_str();
        match self.if_revision {
            None if lease == 0 => client.set(key, value).await.map(Some),
            None => client.set_with_lease(key, value, lease).await.map(Some),
            Some(expected) => client.set_with_lease_if_revision(key, value, lease, expected).await,
        }
    }

    /// Writes the key as [`SetArgs::write`] does, but with a TTL.
    async fn write_with_ttl(
        &self,
        client: &Client,
        value: Bytes,
        ttl: Duration,
    ) -> Result<Option<u64>, CliError> {
        let put = PutRequest::new(&self.key, value.clone()).with_ttl(ttl);
        let unchanged = self.if_revision.map(|it| Compare::revision(&self.key).equals(it));
        let request = unchanged.into_iter().fold(TxnRequest::new(), TxnRequest::when).then(put);
        match client.txn(request).await {
            Ok(response) => Ok(response.succeeded.then(|| response.revision())),
            Err(error) if error.is_unsupported() => self.write_with_grant(client, value, ttl).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the key with a newly granted lease, for a cluster that has no put with a TTL.
    async fn write_with_grant(
        &self,
        client: &Client,
        value: Bytes,
        ttl: Duration,
    ) -> Result<Option<u64>, CliError> {
        let lease = client.grant(ttl).await?.id;
        let written = self.write(client, value, lease).await;
        if matches!(written, Ok(None) | Err(Error::Invalid { .. } | Error::Other { .. })) {
            // The write was rejected, so the lease is unused. If revoking it fails, it expires by
            // itself.
            let _ = client.revoke(lease).await;
        }
        written.map_err(lease_error(lease))
    }

    /// Returns the value argument, or else reads stdin. Rejects an empty stdin, which usually comes
    /// from an unset variable or a failed pipeline.
    fn read_value(&self) -> Result<Vec<u8>, CliError> {
        if let Some(given) =
            self.value.as_ref().filter(|text| self.is_value_literal || *text != "-")
        {
            return Ok(given.clone().into_bytes());
        }

        let piped = read_stdin("value", MAX_VALUE_BYTES)?;
        if piped.is_empty() {
            let advice = format!("to write an empty value, run `{}`", self.empty_value_advice());
            return Err(usage!("there is no value, and stdin is empty; nothing was written")
                .with_remedy(advice));
        }
        Ok(piped)
    }

    fn empty_value_advice(&self) -> SuggestedCommand {
        let mut set = self.client.advice("set").operand(&self.key).operand("");
        set = set.number_if("if-revision", self.if_revision);
        set = set.number_if("ttl", self.ttl.map(|ttl| ttl.as_secs()));
        if let Some(id) = self.lease {
            set = set.option("lease", hex_id(id));
        }
        set
    }
}

pub(crate) fn delete(mut args: DeleteArgs) -> Result<(), CliError> {
    args.check()?;
    if args.all {
        args.keys = vec![String::new()];
        args.prefix = true;
    }

    args.client.run(|client| async move {
        let (revision, removed) = match (&args.keys[..], args.if_revision) {
            ([key], Some(expected)) => {
                let deleted = client.delete_if_revision(key.as_str(), expected).await?;
                (
                    deleted.ok_or_else(|| revision_mismatch_error(key, expected))?,
                    u64::from(expected != 0),
                )
            }
            ([key], None) if !args.prefix => {
                let deleted = client.delete(key.as_str()).await?;
                (deleted.revision, u64::from(deleted.had_value))
            }
            (keys, _) => {
                let deletes =
                    keys.iter().map(|key| DeleteRangeRequest::new(values::keys(key, args.prefix)));
                let response =
                    client.txn(deletes.fold(TxnRequest::new(), TxnRequest::then)).await?;
                (response.revision(), response.deleted())
            }
        };

        if let Some(note) = removal_note(&args.keys, args.prefix, removed) {
            note!("{note}");
        }
        let deleted: Vec<_> = args.keys.into_iter().map(|key| (key, revision)).collect();
        print_with(|out| print_written(out, args.client.output, &deleted))
    })
}

impl DeleteArgs {
    /// Rejects arguments that probably come from an unset variable or a stray space. For example,
    /// `--prefix app/ item` would remove all of `app/`.
    fn check(&self) -> Result<(), CliError> {
        let delete = || self.client.advice("delete");
        let count = self.keys.len();

        if self.if_revision.is_some() && count > 1 {
            Err(usage!("--if-revision takes one key; for more, use `mokv txn`"))
        } else if self.prefix && self.keys.iter().any(String::is_empty) {
            let all = delete().flag("all");
            Err(usage!("the prefix is empty; nothing was removed; to remove all keys, run `{all}`"))
        } else if self.prefix && count > 1 {
            let each = self.keys.iter().map(|key| delete().flag("prefix").operand(key).to_string());
            let each = Vec::from_iter(each).join(" && ");
            let error = usage!("--prefix takes one word, but got {count}; nothing was removed");
            Err(error.with_remedy(format!("if each word is a prefix to remove, run `{each}`")))
        } else {
            Ok(())
        }
    }
}

/// Reads the value that a key had at a revision.
async fn read_at(client: &Client, key: &str, revision: u64) -> Result<Value, CliError> {
    let request = RangeRequest::new(key).at_revision(revision);
    Ok(client.range(request).await?.kvs.pop().ok_or(Error::NotFound)?.into())
}

fn revision_mismatch_error(key: &str, expected: u64) -> CliError {
    let key = display_name(key);
    match expected {
        0 => failed!("{key} has a value; nothing was written"),
        _ => failed!("{key} has another revision than {expected}; nothing was written"),
    }
}

/// Returns a note on how many keys a delete removed, or `None` if it removed exactly the named
/// keys.
fn removal_note(keys: &[String], is_prefix: bool, removed: u64) -> Option<String> {
    let named = BTreeSet::from_iter(keys).len() as u64;
    let advice = "for all keys that begin with KEY, add --prefix";
    let mut note = match removed {
        _ if is_prefix => format!("removed {removed} keys"),
        0 => format!("nothing was removed: no such key; {advice}"),
        _ if removed < named => format!("removed only {removed} of {named} keys; {advice}"),
        _ => return None,
    };
    if removed == 0 && keys.iter().any(|key| key.contains('*')) {
        note += list::NO_WILDCARD;
    }
    Some(note)
}

fn item_of(key: String, stored: Value) -> Item {
    Item { key, value: stored.value, revision: stored.revision }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_client_and_the_server_agree_on_the_longest_value() {
        assert_eq!(mokv_client::MAX_VALUE_BYTES, mokv::types::MAX_VALUE_BYTES);
    }
}
