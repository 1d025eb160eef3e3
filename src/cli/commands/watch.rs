//! Prints the changes of keys: `mokv watch`.

use std::io::Write;

use mokv_client::{Event, KeyValue, WatchCreateRequest, WatchError};
use serde_json::json;

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, tell};
use crate::cli::input::values;
use crate::cli::output::{Printer, escape, json_value};

const HELP: &str = "\
Prints each change once and in order, also when members fail. Once it runs, it waits through any \
outage. Exits with 1 if the next changes were compacted, or the cluster was rolled back.

Output, a line a change:
  plain  REVISION, PUT or DELETE, KEY, VALUE and with --prev-kv the old value, between tabs (the default)
  json   {\"type\", \"key\", \"value\", \"encoding\", \"revision\"}, and with --prev-kv \"previous\";
         a key that is not UTF-8 has \"key_encoding\":\"base64\"";

/// Prints the changes of keys.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct WatchArgs {
    /// The key
    key: String,
    /// Watch all keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// Begin with the changes of this revision, instead of the next one
    #[arg(long, alias = "rev", value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Also print the value that each change replaced
    #[arg(long)]
    prev_kv: bool,
    /// End after this many changes; 0 is never
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: usize,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(mut args: WatchArgs) -> Result<(), CliError> {
    args.client.or_of_etcd_if_no_default();
    let args = &args;
    let is_json = args.client.streams_json()?;
    if args.key.is_empty() && !args.prefix {
        return Err(CliError::Usage("the key is empty; add --prefix to watch all keys".to_owned()));
    }
    let request = WatchCreateRequest::new(values::keys(&args.key, args.prefix))
        .start_revision(args.revision.unwrap_or(0).cast_unsigned());
    let request = if args.prev_kv { request.with_previous() } else { request };
    args.client.run(|client| async move {
        let mut watch = client.watch(request).await?;
        let mut left = if args.limit == 0 { usize::MAX } else { args.limit };
        while left > 0 {
            match watch.next().await {
                Ok(events) => {
                    let mut printer = Printer::stdout();
                    for event in events.into_iter().take(left) {
                        print(&mut printer, event, is_json, args.prev_kv)?;
                        left -= 1;
                    }
                    printer.finish()?;
                }
                Err(WatchError::Interrupted(error)) => tell(&format!("mokv: {error}; retrying")),
                Err(WatchError::Refused(error)) => return Err(error.into()),
                Err(end) => return Err(CliError::Failed(end.to_string())),
            }
        }
        Ok(())
    })
}

fn print(
    printer: &mut Printer<impl Write>,
    event: Event,
    is_json: bool,
    with_previous: bool,
) -> Result<(), CliError> {
    let kind = if event.is_delete() { "DELETE" } else { "PUT" };
    let pair = event.kv.unwrap_or_default();
    if is_json {
        let mut line = json_pair(&pair);
        line["type"] = kind.into();
        if with_previous {
            line["previous"] = event.prev_kv.as_ref().map(json_pair).into();
        }
        return printer.json(&line);
    }
    let (revision, key, value) = (pair.mod_revision, escape(&pair.key), escape(&pair.value));
    let (tab, old) = (if with_previous { "\t" } else { "" }, event.prev_kv.unwrap_or_default());
    printer.line(format_args!("{revision}\t{kind}\t{key}\t{value}{tab}{}", escape(&old.value)))
}

/// Returns a key and its value with the fields of an export.
pub(super) fn json_pair(pair: &KeyValue) -> serde_json::Value {
    let ((key, key_encoding), (value, encoding)) = (json_value(&pair.key), json_value(&pair.value));
    let mut object =
        json!({"key": key, "value": value, "encoding": encoding, "revision": pair.mod_revision});
    if key_encoding != "utf8" {
        object["key_encoding"] = key_encoding.into();
    }
    object
}
