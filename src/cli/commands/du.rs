//! Shows which keys take the memory of a cluster: `mokv du`.
//!
//! Keys are grouped like files. A *folder* is a key prefix that ends in the separator, and its
//! *entries* are the keys and subfolders directly in it. mökv lists the entries with their sizes,
//! page by page. etcd has no such call, so the command reads all its keys and adds them up.

use std::cmp::Reverse;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar};
use mokv_client::{
    AdaptiveLimit, BrowseEntry, BrowseQuota, BrowseRequest, Client, Error, Grouping, KeyValue,
    Keys, RangeRequest,
};
use serde_json::{Value, json};

use super::quota::{json_quota, percent};
use crate::cli::client::ClientArgs;
use crate::cli::exit::CliError;
use crate::cli::output::{OutputFormat, escape, json_value, print_rows};
use crate::server::{KEY_CHARGE_BYTES, key_memory_bytes};

/// The minimum and maximum number of keys and subfolders that `mokv du` requests in one page of the
/// listing. Within this range, the page size adapts to how long the responses take. The maximum is
/// also the server's limit.
const PAGE_ENTRIES: RangeInclusive<usize> = 256..=8192;
/// The server ends a page of the listing early once its key names exceed this many bytes for each
/// requested entry. `mokv du` converts name bytes to entries at the same rate, so that a page of a
/// few long names counts as a full page when it adapts the page size.
const NAME_BYTES_PER_ENTRY: usize = 128;

const HELP: &str = "\
Groups keys by prefix, up to the next separator; if there is only one group, it is expanded. \
MEMORY is the memory that live keys and values use on each member, and SIZE is their length. \
CHARGE is the amount that counts against a quota: SIZE plus 128 bytes per key. The history is the \
memory that a compaction would free. A lease uses memory until it ends, even if it has no keys. A \
key with a TTL has its own lease, which counts as history once the key is deleted.

On etcd, the command reads all keys and values with the prefix. MEMORY is then an estimate of what \
mökv would use, and the history and leases are omitted.

Output:
  table  MEMORY, SIZE, KEYS, CHARGE, NAME; then the other entries, the total, the history, and any leases and quotas (the default)
  plain  one line per entry: MEMORY and SIZE in bytes, KEYS, NAME
  json   {\"prefix\", \"entries\", \"memory_bytes\", \"size_bytes\", \"charge_bytes\", \"keys\", \"history_bytes\", \"leases\", \"lease_bytes\", \"quotas\"}";

/// Shows what takes the memory.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct DuArgs {
    /// Include only keys with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// The separator at which keys are grouped into prefixes
    #[arg(long, value_name = "TEXT", default_value = "/", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    separator: String,
    /// Show at most this many entries; 0 shows all
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    client: ClientArgs,
}

/// The memory usage of a folder (a key prefix that ends in the separator), with its largest
/// entries.
#[derive(Default)]
struct FolderUsage {
    /// The keys and subfolders in this folder that use the most memory, among those listed so far.
    /// The totals of the last one may be incomplete, because a subfolder can continue on the next
    /// page of the listing.
    entries: Vec<BrowseEntry>,
    /// The number of entries, including the small ones that were dropped from `entries`.
    count: usize,
    /// The sum of all entries, including the dropped ones.
    total: BrowseEntry,
    /// The memory that a compaction would free, for all keys of the cluster.
    history_bytes: u64,
    /// The memory of all leases, except those that count as history. A member of release 0.12.0
    /// reports 0.
    lease_bytes: u64,
}

/// The figures that mökv reports, and etcd does not.
struct LeasesAndQuotas {
    leases: u64,
    quotas: Vec<BrowseQuota>,
}

pub(crate) fn run(mut args: DuArgs) -> Result<(), CliError> {
    args.client.fill_from_etcd_env_if_no_local_server();
    let args = &args;
    let limit = if args.limit == 0 { usize::MAX } else { args.limit };
    args.client.run(|client| async move {
        let mut request = BrowseRequest::default();
        request.prefix = args.prefix.clone().into();
        request.separator = args.separator.clone().into();
        // etcd does not implement this call, so `quotas` is `None` exactly for etcd.
        let quotas = match fetch_quotas(&client, request.clone()).await {
            Err(error) if error.is_unimplemented() => None,
            quotas => Some(quotas?),
        };

        let folder = loop {
            let folder = match quotas {
                Some(_) => measure(&client, request.clone(), limit, args.client.timeout).await?,
                None => measure_etcd(&client, &request, limit).await?,
            };
            // If the only entry is a subfolder, descend into it and measure again.
            match &folder.entries[..] {
                [only] if only.is_folder && folder.count == 1 => request.prefix = only.name.clone(),
                _ => break folder,
            }
        };
        let extras = match quotas {
            Some(quotas) => Some(LeasesAndQuotas { leases: client.lease_count().await?, quotas }),
            None => None,
        };
        print(
            &request.prefix,
            &folder,
            extras.as_ref(),
            args.client.output.unwrap_or(OutputFormat::Table),
        )
    })
}

/// Returns the prefix quotas that cover any key under the request's prefix, the fullest first.
async fn fetch_quotas(
    client: &Client,
    mut request: BrowseRequest,
) -> Result<Vec<BrowseQuota>, Error> {
    // Only the quotas are needed, so limit the listing to a single key.
    request.set_grouping(Grouping::Keys);
    request.with_quotas = true;
    request.limit = 1;

    let mut quotas = client.browse(request).await?.quotas;
    quotas.sort_by_key(|quota| Reverse(percent(quota)));
    Ok(quotas)
}

/// Pages through the entries under the request's prefix, and keeps the `limit` largest.
async fn measure(
    client: &Client,
    mut request: BrowseRequest,
    limit: usize,
    timeout: Duration,
) -> Result<FolderUsage, CliError> {
    let mut folder = FolderUsage::default();
    let spinner = ProgressBar::new_spinner();
    let mut page_entries = AdaptiveLimit::new(PAGE_ENTRIES, timeout);
    loop {
        request.limit = page_entries.get() as u32;
        let began = Instant::now();
        let page = client.browse(request.clone()).await?;
        let name_bytes: usize = page.entries.iter().map(|entry| entry.name.len()).sum();
        let size = page.entries.len().max(name_bytes / NAME_BYTES_PER_ENTRY);
        page_entries.observe(page_entries.get(), size, began.elapsed());

        page.entries.into_iter().for_each(|entry| folder.add(entry, limit));
        spinner.set_message(format!("{} keys", folder.total.keys));
        request.from = page.next;
        folder.history_bytes = page.history_bytes;
        folder.lease_bytes = page.lease_bytes;
        if request.from.is_empty() {
            spinner.finish_and_clear();
            folder.keep_largest(limit);
            return Ok(folder);
        }
    }
}

/// Like [`measure`], for etcd. etcd has no call that reports sizes, so this reads all keys and
/// values.
async fn measure_etcd(
    client: &Client,
    request: &BrowseRequest,
    limit: usize,
) -> Result<FolderUsage, Error> {
    let mut folder = FolderUsage::default();
    let spinner = ProgressBar::new_spinner();
    let mut pages = client.pages(RangeRequest::new(Keys::prefix(&request.prefix)));
    while let Some(page) = pages.next().await? {
        page.iter().for_each(|pair| folder.add(entry_of(pair, request), limit));
        spinner.set_message(format!("{} of {} keys", folder.total.keys, pages.total()));
    }
    spinner.finish_and_clear();
    folder.keep_largest(limit);
    Ok(folder)
}

/// Returns an entry with the sizes of the single key `pair`. If the key lies in a subfolder of
/// `prefix`, the entry has the name of that subfolder, and otherwise the key itself.
fn entry_of(
    pair: &KeyValue,
    BrowseRequest { prefix, separator, .. }: &BrowseRequest,
) -> BrowseEntry {
    let separator_at =
        pair.key[prefix.len()..].windows(separator.len()).position(|window| window == separator);
    let name_bytes = separator_at.map_or(pair.key.len(), |at| prefix.len() + at + separator.len());
    let size_bytes = pair.key.len() + pair.value.len();

    let mut entry = BrowseEntry::default();
    // Copy the name. A `Bytes` slice of the key would keep the whole range response in memory for
    // as long as the entry lives.
    entry.name = pair.key[..name_bytes].to_vec().into();
    entry.is_folder = separator_at.is_some();
    entry.keys = 1;
    entry.size_bytes = size_bytes as u64;
    entry.memory_bytes = key_memory_bytes(size_bytes) as u64;
    entry
}

impl FolderUsage {
    /// Counts `entry`. Entries arrive in key order, so parts of the same subfolder are adjacent,
    /// and are merged.
    fn add(&mut self, entry: BrowseEntry, limit: usize) {
        add(&mut self.total, &entry);
        if let Some(last) = self.entries.last_mut().filter(|last| last.name == entry.name) {
            return add(last, &entry);
        }
        // Bound the memory: drop the small entries whenever twice the limit has accumulated.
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

/// Returns the bytes that the keys of `entry` count against a quota: their size, and a fixed charge
/// for each key.
fn charge_bytes(entry: &BrowseEntry) -> u64 {
    entry.size_bytes + entry.keys * KEY_CHARGE_BYTES as u64
}

fn print(
    prefix: &[u8],
    folder: &FolderUsage,
    extras: Option<&LeasesAndQuotas>,
    format: OutputFormat,
) -> Result<(), CliError> {
    if format == OutputFormat::Table {
        let header = ["MEMORY", "SIZE", "KEYS", "CHARGE", "NAME"];
        return print_rows(format, &header, table(folder, extras), &());
    }

    let sizes = |entry: &BrowseEntry, field: &str, name: &[u8]| {
        let (name, encoding) = json_value(name);
        json!({
            field: name, "encoding": encoding, "memory_bytes": entry.memory_bytes, "size_bytes": entry.size_bytes,
            "charge_bytes": charge_bytes(entry), "keys": entry.keys,
        })
    };
    let mut json = sizes(&folder.total, "prefix", prefix);
    json["entries"] =
        Value::from_iter(folder.entries.iter().map(|entry| sizes(entry, "name", &entry.name)));
    if let Some(LeasesAndQuotas { leases, quotas }) = extras {
        json["history_bytes"] = folder.history_bytes.into();
        json["leases"] = (*leases).into();
        json["lease_bytes"] = folder.lease_bytes.into();
        json["quotas"] = Value::from_iter(quotas.iter().map(json_quota));
    }

    let line = |entry: &BrowseEntry| {
        let [memory, size, keys] =
            [entry.memory_bytes, entry.size_bytes, entry.keys].map(|number| number.to_string());
        [memory, size, keys, escape(&entry.name).into_owned()]
    };
    print_rows(format, &["MEMORY", "SIZE", "KEYS", "NAME"], folder.entries.iter().map(line), &json)
}

/// Returns the rows of the table: the largest entries, the sum of the others and the total. For
/// mökv, the history, the leases and the quotas follow.
fn table(folder: &FolderUsage, extras: Option<&LeasesAndQuotas>) -> Vec<[String; 5]> {
    let FolderUsage { entries, count, total, history_bytes, lease_bytes } = folder;
    let size = |bytes: u64| HumanBytes(bytes).to_string();
    let none = String::new;
    let row = |entry: &BrowseEntry, name: &str| {
        let [memory, length, charge] =
            [entry.memory_bytes, entry.size_bytes, charge_bytes(entry)].map(size);
        [memory, length, entry.keys.to_string(), charge, name.to_owned()]
    };
    let mut rows = Vec::from_iter(entries.iter().map(|entry| row(entry, &escape(&entry.name))));

    let mut rest = total.clone();
    for listed in entries {
        rest.keys -= listed.keys;
        rest.size_bytes -= listed.size_bytes;
        rest.memory_bytes -= listed.memory_bytes;
    }
    if rest.keys > 0 {
        rows.push(row(&rest, &format!("({} others)", count - entries.len())));
    }
    rows.push(row(total, "(total)"));

    let Some(LeasesAndQuotas { leases, quotas }) = extras else { return rows };
    rows.push([size(*history_bytes), none(), none(), none(), "(history of all keys)".to_owned()]);
    if *leases > 0 {
        let name = format!("(leases of all keys: {leases})");
        let memory = if *lease_bytes > 0 { size(*lease_bytes) } else { none() };
        rows.push([memory, none(), none(), none(), name]);
    }
    for quota in quotas {
        let prefix = escape(&quota.prefix);
        let limit = size(quota.quota_bytes);
        let name = format!("(quota of {prefix}: {}% of {limit})", percent(quota));
        rows.push([none(), none(), none(), size(quota.size_bytes), name]);
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_folder_add_up_before_small_entries_are_dropped() {
        let mut folder = FolderUsage::default();
        let parts = [("a", 5), ("b", 1), ("c/", 2), ("c/", 2), ("c/", 2), ("d", 3), ("e", 4)];
        for (name, bytes) in parts {
            let mut entry = BrowseEntry::default();
            entry.name = name.into();
            entry.keys = 1;
            entry.memory_bytes = bytes;
            folder.add(entry, 1);
            assert!(folder.entries.len() <= 2);
        }
        folder.keep_largest(1);
        assert_eq!((&folder.entries[0].name[..], folder.entries[0].memory_bytes), (&b"c/"[..], 6));
        assert_eq!((folder.count, folder.total.keys, folder.total.memory_bytes), (5, 7, 19));
    }
}
