//! Shows which keys take the memory of a cluster: `mokv du`.

use std::cmp::Reverse;

use indicatif::{HumanBytes, ProgressBar};
use mokv_client::{BrowseEntry, BrowseQuota, BrowseRequest, Client, Grouping};
use serde_json::{Value, json};

use crate::cli::client::ClientArgs;
use crate::cli::exit::CliError;
use crate::cli::output::{Format, escape, json_value, print_rows};
use crate::server::LEASE_BYTES;

const HELP: &str = "\
Groups keys by prefix, up to the next separator; a sole group is expanded. MEMORY is what live keys and \
values need on each member, and SIZE their length. The history is the memory that a compaction frees. \
A lease takes memory until it ends, also without keys. A quota limits the SIZE of its prefix.

Output:
  table  MEMORY, SIZE, KEYS, NAME; then the other entries, the total, the history, and any leases and quotas (the default)
  plain  a line an entry: MEMORY and SIZE in bytes, KEYS, NAME
  json   {\"prefix\", \"entries\", \"memory_bytes\", \"size_bytes\", \"keys\", \"history_bytes\", \"leases\", \"lease_bytes\", \"quotas\"}";

/// Shows what takes the memory.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct DuArgs {
    /// Only keys with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// The text that ends a key prefix
    #[arg(long, value_name = "TEXT", default_value = "/", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    separator: String,
    /// Show this many entries; 0 is all
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    client: ClientArgs,
}

/// The largest entries of a folder.
#[derive(Default)]
struct Folder {
    /// The last one may have further keys in the next page.
    entries: Vec<BrowseEntry>,
    /// The number of all entries, and their sum.
    count: usize,
    total: BrowseEntry,
    history_bytes: u64,
}

pub(crate) fn run(mut args: DuArgs) -> Result<(), CliError> {
    args.client.or_of_etcd_if_no_default();
    let (args, limit) = (&args, if args.limit == 0 { usize::MAX } else { args.limit });
    args.client.run(|client| async move {
        let mut request = BrowseRequest::default();
        (request.prefix, request.separator) =
            (args.prefix.clone().into(), args.separator.clone().into());
        let quotas = quotas(&client, request.clone()).await?;
        loop {
            let folder = measure(&client, request.clone(), limit).await?;
            match &folder.entries[..] {
                [only] if only.is_folder && folder.count == 1 => request.prefix = only.name.clone(),
                _ => {
                    return print(
                        &request.prefix,
                        &folder,
                        &quotas,
                        client.lease_count().await?,
                        args.client.output.unwrap_or(Format::Table),
                    );
                }
            }
        }
    })
}

/// Returns the quotas that cover a key of the request, the fullest first.
async fn quotas(client: &Client, mut request: BrowseRequest) -> Result<Vec<BrowseQuota>, CliError> {
    // A single key ends the call.
    request.set_grouping(Grouping::Keys);
    (request.with_quotas, request.limit) = (true, 1);

    let mut quotas = client.browse(request).await?.quotas;
    quotas.sort_by_key(|quota| Reverse(percent(quota)));
    Ok(quotas)
}

fn percent(quota: &BrowseQuota) -> u64 {
    quota.size_bytes.saturating_mul(100) / quota.quota_bytes.max(1)
}

async fn measure(
    client: &Client,
    mut request: BrowseRequest,
    limit: usize,
) -> Result<Folder, CliError> {
    let (mut folder, spinner) = (Folder::default(), ProgressBar::new_spinner());
    loop {
        let page = client.browse(request.clone()).await?;
        page.entries.into_iter().for_each(|entry| folder.add(entry, limit));
        spinner.set_message(format!("{} keys", folder.total.keys));
        (request.from, folder.history_bytes) = (page.next, page.history_bytes);
        if request.from.is_empty() {
            spinner.finish_and_clear();
            folder.keep_largest(limit);
            return Ok(folder);
        }
    }
}

impl Folder {
    fn add(&mut self, entry: BrowseEntry, limit: usize) {
        add(&mut self.total, &entry);
        if let Some(last) = self.entries.last_mut().filter(|last| last.name == entry.name) {
            return add(last, &entry);
        }
        if self.entries.len() / 2 >= limit {
            self.keep_largest(limit);
        }
        self.count += 1;
        self.entries.push(entry);
    }

    fn keep_largest(&mut self, limit: usize) {
        self.entries.sort_by_key(|entry| Reverse(entry.memory_bytes));
        self.entries.truncate(limit);
    }
}

fn add(sum: &mut BrowseEntry, entry: &BrowseEntry) {
    sum.keys += entry.keys;
    sum.size_bytes += entry.size_bytes;
    sum.memory_bytes += entry.memory_bytes;
}

fn print(
    prefix: &[u8],
    folder: &Folder,
    quotas: &[BrowseQuota],
    leases: u64,
    format: Format,
) -> Result<(), CliError> {
    let Folder { entries, count, total, history_bytes } = folder;
    let lease_bytes = leases * LEASE_BYTES as u64;
    let size = |bytes: u64| {
        if format == Format::Table { HumanBytes(bytes).to_string() } else { bytes.to_string() }
    };
    let row = |it: &BrowseEntry, name: &str| {
        [size(it.memory_bytes), size(it.size_bytes), it.keys.to_string(), name.to_owned()]
    };
    let mut rows = Vec::from_iter(entries.iter().map(|it| row(it, &escape(&it.name))));
    if format == Format::Table {
        let mut rest = total.clone();
        for shown in entries {
            rest.keys -= shown.keys;
            rest.size_bytes -= shown.size_bytes;
            rest.memory_bytes -= shown.memory_bytes;
        }
        rows.extend(
            (rest.keys > 0).then(|| row(&rest, &format!("({} others)", count - entries.len()))),
        );
        rows.push(row(total, "(total)"));
        rows.push([
            size(*history_bytes),
            String::new(),
            String::new(),
            "(history of all keys)".to_owned(),
        ]);
        if leases > 0 {
            let name = format!("(leases of all keys: {leases})");
            rows.push([size(lease_bytes), String::new(), String::new(), name]);
        }
        for quota in quotas {
            let (prefix, limit) = (escape(&quota.prefix), size(quota.quota_bytes));
            let name = format!("(quota of {prefix}: {}% of {limit})", percent(quota));
            rows.push([String::new(), size(quota.size_bytes), String::new(), name]);
        }
    }
    let sizes = |it: &BrowseEntry, field: &str, name: &[u8]| {
        let (name, encoding) = json_value(name);
        json!({field: name, "encoding": encoding, "memory_bytes": it.memory_bytes, "size_bytes": it.size_bytes, "keys": it.keys})
    };
    let mut json = sizes(total, "prefix", prefix);
    json["entries"] = Value::from_iter(entries.iter().map(|it| sizes(it, "name", &it.name)));
    json["history_bytes"] = (*history_bytes).into();
    json["leases"] = leases.into();
    json["lease_bytes"] = lease_bytes.into();
    json["quotas"] = Value::from_iter(quotas.iter().map(json_quota));
    print_rows(format, &["MEMORY", "SIZE", "KEYS", "NAME"], rows, &json)
}

fn json_quota(quota: &BrowseQuota) -> Value {
    let (prefix, encoding) = json_value(&quota.prefix);
    json!({"prefix": prefix, "encoding": encoding, "size_bytes": quota.size_bytes, "quota_bytes": quota.quota_bytes})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_folder_add_up_before_small_entries_are_dropped() {
        let mut folder = Folder::default();
        let parts = [("a", 5), ("b", 1), ("c/", 2), ("c/", 2), ("c/", 2), ("d", 3), ("e", 4)];
        for (name, bytes) in parts {
            let mut entry = BrowseEntry::default();
            (entry.name, entry.keys, entry.memory_bytes) = (name.into(), 1, bytes);
            folder.add(entry, 1);
            assert!(folder.entries.len() <= 2);
        }
        folder.keep_largest(1);
        assert_eq!((&folder.entries[0].name[..], folder.entries[0].memory_bytes), (&b"c/"[..], 6));
        assert_eq!((folder.count, folder.total.keys, folder.total.memory_bytes), (5, 7, 19));
    }
}
