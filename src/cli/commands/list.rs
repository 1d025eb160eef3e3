//! Prints many keys at one revision: `mokv list` and `get --prefix`.

use mokv_client::{Client, Item, KeyValue, Keys, RangeRequest};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, tell};
use crate::cli::output::{
    Format, PAIR_HEADER, Printer, escape, pair_row, print_json_pair, print_plain_pair,
};

/// The most rows of a table. All rows are held in memory to align the columns.
const MAX_TABLE_ROWS: usize = 10_000;

/// The end of a hint about a key or a prefix with a star that matched nothing.
pub(super) const NO_WILDCARD: &str = "; * is not a wildcard, so leave it out";

const LIST_HELP: &str = "\
Prints keys in order, as of one revision. Omits non-UTF-8 keys; `mokv export` has them.

Output:
  plain  a line a key: KEY, tab, VALUE; unprintable bytes as \\n, \\t, \\xNN (the default)
  table  KEY, VALUE, REVISION; at most 10000 keys
  json   a line a key: {\"key\", \"value\", \"encoding\", \"revision\"}";

/// Prints all keys and values.
#[derive(Debug, clap::Args)]
#[command(after_help = LIST_HELP)]
pub(crate) struct ListArgs {
    /// Only keys with this prefix
    prefix: Option<String>,
    /// The same
    #[arg(long = "prefix", value_name = "TEXT", conflicts_with = "prefix")]
    prefix_flag: Option<String>,
    /// Leave the values out
    #[arg(long)]
    keys_only: bool,
    /// Print at most this many keys; 0 is all
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: u64,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(mut args: ListArgs) -> Result<(), CliError> {
    args.client.or_of_etcd_if_no_default();
    let args = &args;
    let prefix = args.prefix.as_deref().or(args.prefix_flag.as_deref()).unwrap_or_default();
    let request =
        RangeRequest { keys_only: args.keys_only, ..RangeRequest::new(Keys::prefix(prefix)) };
    let limit = if args.limit == 0 { u64::MAX } else { args.limit };
    args.client.run(|client| async move {
        if print(&client, request, limit, args.client.output).await? == 0 && prefix.contains('*') {
            tell(&format!("mokv: no key has this prefix{NO_WILDCARD}"));
        }
        Ok(())
    })
}

/// Prints up to `limit` keys of a range. Returns their number.
pub(super) async fn print(
    client: &Client,
    request: RangeRequest,
    limit: u64,
    format: Option<Format>,
) -> Result<u64, CliError> {
    let (format, keys_only) = (format.unwrap_or(Format::Plain), request.keys_only);
    let (mut printer, mut rows, mut count) = (Printer::stdout(), Vec::new(), 0);
    let show = |item: Item| {
        match format {
            Format::Plain if keys_only => {
                printer.line(format_args!("{}", escape(item.key.as_bytes())))
            }
            Format::Json if keys_only => {
                printer.json(&serde_json::json!({"key": item.key, "revision": item.revision}))
            }
            Format::Plain => print_plain_pair(&mut printer, &item),
            Format::Json => print_json_pair(&mut printer, &item),
            Format::Table => keep_row(&mut rows, &item),
        }?;
        count += 1;
        Ok(count < limit)
    };
    each_item(client, request, show).await?;
    rows.sort();
    match format {
        Format::Table if keys_only => {
            let rows = rows.into_iter().map(|[key, _, revision]| [key, revision]);
            printer.table(&["KEY", "REVISION"], rows)?;
        }
        Format::Table => printer.table(&PAIR_HEADER, rows)?,
        Format::Plain | Format::Json => {}
    }
    printer.finish().map(|()| count)
}

/// Passes the keys of a range that are text to `show`, until that returns false.
async fn each_item(
    client: &Client,
    request: RangeRequest,
    mut show: impl FnMut(Item) -> Result<bool, CliError>,
) -> Result<(), CliError> {
    if request == RangeRequest::new(Keys::all()) {
        let mut list = client.list().await?;
        while let Some(item) = list.next().await?
            && show(item)?
        {}
        return Ok(());
    }
    let mut pages = client.pages(request);
    while let Some(page) = pages.next().await? {
        for KeyValue { key, value, mod_revision, .. } in page {
            if let Ok(key) = String::from_utf8(key.into())
                && !show(Item { key, value, revision: mod_revision.cast_unsigned() })?
            {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn keep_row(rows: &mut Vec<[String; 3]>, item: &Item) -> Result<(), CliError> {
    if rows.len() == MAX_TABLE_ROWS {
        let problem = format!("more than {MAX_TABLE_ROWS} keys; use -o plain or -o json");
        return Err(CliError::Failed(problem));
    }
    rows.push(pair_row(item));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_would_not_fit_in_memory_is_refused() {
        let item = Item { key: "k".to_owned(), value: "v".into(), revision: 7 };
        let mut rows = vec![pair_row(&item); MAX_TABLE_ROWS - 1];
        keep_row(&mut rows, &item).expect("the last one that fits");
        assert!(keep_row(&mut rows, &item).is_err());
    }
}
