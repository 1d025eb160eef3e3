//! Prints many keys at one revision: `mokv list` and `get --prefix`.

use mokv_client::{Client, KeyValue, Keys, RangeRequest};
use serde_json::json;

use super::export::format::ExportLine;
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, note};
use crate::cli::leases::LeaseTtlCache;
use crate::cli::output::{OutputFormat, OutputPrinter, PAIR_HEADER, escape, json_value};

/// The maximum number of rows of a table. All rows are held in memory to align the columns.
const MAX_TABLE_ROWS: usize = 10_000;

/// The suffix of a hint that is printed when a key or prefix containing `*` matched nothing.
pub(super) const NO_WILDCARD: &str = "; * is not a wildcard, so leave it out";

const LIST_HELP: &str = "\
Prints the keys in sorted order, as of a single revision.

Output:
  plain  one line per key: KEY, tab, VALUE; unprintable bytes as \\n, \\t, \\xNN (the default)
  table  KEY, VALUE, REVISION; at most 10000 keys
  json   one line per key: {\"key\", \"value\", \"encoding\", \"revision\"}, and the other fields of `mokv export`";

/// Prints all keys and values.
#[derive(Debug, clap::Args)]
#[command(after_help = LIST_HELP)]
pub(crate) struct ListArgs {
    /// Include only keys with this prefix
    prefix: Option<String>,
    /// Same as the PREFIX argument
    #[arg(long = "prefix", value_name = "TEXT", conflicts_with = "prefix")]
    prefix_flag: Option<String>,
    /// Print only the keys, without their values
    #[arg(long)]
    keys_only: bool,
    /// Print at most this many keys; 0 prints all
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: u64,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(mut args: ListArgs) -> Result<(), CliError> {
    args.client.fill_from_etcd_env_if_no_local_server();
    let args = &args;
    let prefix = args.prefix.as_deref().or(args.prefix_flag.as_deref()).unwrap_or_default();
    let request = RangeRequest::new(Keys::prefix(prefix)).limit(args.limit);
    let request = RangeRequest { keys_only: args.keys_only, ..request };
    args.client.run(|client| async move {
        if print(&client, request, args.client.output).await? == 0 && prefix.contains('*') {
            note!("no key has this prefix{NO_WILDCARD}");
        }
        Ok(())
    })
}

/// Prints the keys of a range, and returns how many there were.
pub(super) async fn print(
    client: &Client,
    request: RangeRequest,
    format: Option<OutputFormat>,
) -> Result<usize, CliError> {
    let format = format.unwrap_or(OutputFormat::Plain);
    let keys_only = request.keys_only;
    // JSON output can be fed to `mokv import`, which needs each lease's remaining TTL so that a
    // leased key, such as a lock, still expires. Only the leader knows the TTLs, and a serializable
    // read must work without a leader. Such a read therefore prints only the lease id, and
    // `mokv import` rejects those lines.
    let with_lease_times = format == OutputFormat::Json && !keys_only && !request.serializable;

    let mut printer = OutputPrinter::stdout();
    let mut rows = Vec::new();
    let mut count = 0;
    let mut pages = client.pages(request);
    let mut times = LeaseTtlCache::default();
    while let Some(page) = if with_lease_times {
        times.next_page(client, &mut pages).await?
    } else {
        pages.next().await?
    } {
        count += page.len();
        for pair in &page {
            match format {
                OutputFormat::Plain if keys_only => {
                    printer.line(format_args!("{}", escape(&pair.key)))
                }
                OutputFormat::Plain => {
                    printer.line(format_args!("{}\t{}", escape(&pair.key), escape(&pair.value)))
                }
                OutputFormat::Json if keys_only => printer.json(&json_key(pair)),
                OutputFormat::Json => printer.json(&ExportLine::new(pair, times.expiry_of(pair))),
                OutputFormat::Table => keep_row(&mut rows, pair),
            }?;
        }
    }

    match format {
        OutputFormat::Table if keys_only => {
            let rows = rows.into_iter().map(|[key, _, revision]| [key, revision]);
            printer.table(&["KEY", "REVISION"], rows)?;
        }
        OutputFormat::Table => printer.table(&PAIR_HEADER, rows)?,
        OutputFormat::Plain | OutputFormat::Json => {}
    }
    printer.finish().map(|()| count)
}

fn json_key(pair: &KeyValue) -> serde_json::Value {
    let (key, encoding) = json_value(&pair.key);
    let mut object = json!({"key": key, "revision": pair.mod_revision});
    if encoding != "utf8" {
        object["key_encoding"] = encoding.into();
    }
    object
}

fn keep_row(rows: &mut Vec<[String; 3]>, pair: &KeyValue) -> Result<(), CliError> {
    if rows.len() == MAX_TABLE_ROWS {
        return Err(failed!("more than {MAX_TABLE_ROWS} keys; use -o plain or -o json"));
    }
    let [key, value] = [&pair.key, &pair.value].map(|bytes| escape(bytes).into_owned());
    rows.push([key, value, pair.mod_revision.to_string()]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_would_not_fit_in_memory_is_refused() {
        let mut rows = vec![<[String; 3]>::default(); MAX_TABLE_ROWS - 1];
        keep_row(&mut rows, &KeyValue::default()).expect("the last one that fits");
        assert!(keep_row(&mut rows, &KeyValue::default()).is_err());
    }
}
