//! Measures two costs that must grow at most linearly with the number of keys: paginated lists
//! during writes, and recovery.
//!
//! The keys have a long common prefix, and are written in random order. Nothing compacts them, so
//! they all remain in the history.
//!
//! Each round restarts a follower after `kill -9`, and replaces a follower by an empty member under
//! 500 puts per second. Both measurements end when the member serves a linearizable get, and count
//! only that member's CPU time. The round then reads the pages. Valkey restarts as a single server
//! from a snapshot without a log, which is its fastest start.
//!
//! A later page is read at the revision of the first page, after further writes, from each member
//! in turn. A member that has not served the list before must first count those writes.
//!
//! `growth-10m` needs 6 GB of memory for each build of mökv.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use mokv::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use prost::Message;

use super::idle_and_restart::time_restart;
use super::large::{CATCH_UP_RATE, CatchUpResult, LargeDataset, peak_mb};
use super::{BenchPart, BenchSession, ETCD, STORES};
use crate::http2::GrpcConnection;
use crate::keys::{self, RANGE, VALUE};
use crate::report::number;
use crate::store::{self, BenchServer, BenchStore};
use crate::valkey::SnapshotValkey;
use crate::{Result, load};

pub(super) const PART: BenchPart =
    BenchPart { name: "growth", rows: || SIZES.map(|(row, _)| row.to_owned()).into(), run };

const SIZES: [(&str, usize); 2] = [("growth-1m", 1_000_000), ("growth-10m", 10_000_000)];
/// etcd is skipped above this size, because three members would need over 20 GB for ten million
/// keys.
const MAX_ETCD_KEYS: usize = 2_000_000;
const VALKEY: &str = "Valkey";

const PAGE_KEYS: usize = 500;
/// The keys that are created between the first page and the later ones.
const LATER_KEYS: usize = 40_000;
const LATER_PAGES: usize = 30;
const LIST_LIMIT: Duration = Duration::from_mins(2);
/// The number of times to wait for idle servers. One wait is too short for a snapshot of ten
/// million keys.
const SETTLE_ATTEMPTS: usize = 10;

/// The figures and their titles.
const FIGURES: [(&str, &str); 7] = [
    ("first_page_ms", "first page of 500, CPU ms"),
    ("later_page_ms", "later page after 40,000 new keys, CPU ms"),
    ("restart_s", "restart, s"),
    ("restart_cpu_s", "its CPU time, s"),
    ("restart_peak_mb", "its peak memory, MB"),
    ("catch_up_s", "catch-up of an empty member, s"),
    ("catch_up_cpu_s", "its CPU time, s"),
];

/// Returns a key of 46 bytes in one of 100 folders. The keys of consecutive numbers are far apart
/// in sort order.
fn name(number: usize) -> String {
    let id = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("/registry/tenants/t{:02}/devices/{id:016x}", number * 7 % 100)
}

fn run(bench: &mut BenchSession<'_>, rows: &[String]) -> Result<()> {
    let sizes = match bench.options.keys {
        Some(keys) => vec![(PART.name, keys.get())],
        None => SIZES
            .into_iter()
            .filter(|(row, _)| rows.iter().any(|selected| selected == row))
            .collect(),
    };
    for (row, count) in sizes {
        let mut stores = bench.measured();
        stores.retain(|store| *store != ETCD || count <= MAX_ETCD_KEYS);
        bench.alternate(
            &stores,
            |_, store| keys::fill(store, 1).and_then(|()| create(store, 0..count)),
            |bench, store| {
                measure_recovery(bench, row, store)?;
                measure_pages(bench, row, store)
            },
        )?;

        if let Some(Err(error)) = (!bench.options.alone).then(|| restart_valkey(bench, row, count))
        {
            eprintln!("no figure of Valkey: {error}");
        }
        show(bench, row, count);
    }
    Ok(())
}

/// Creates keys, and waits until the servers are idle.
fn create(store: &BenchStore, numbers: Range<usize>) -> Result<()> {
    let put = |key| PutRequest { key: name(key).into(), value: VALUE[..].into(), ..<_>::default() };
    keys::put_all(&store.leader, numbers.map(put))?;
    settle(store)
}

fn settle(store: &BenchStore) -> Result<()> {
    (0..SETTLE_ATTEMPTS).try_for_each(|_| store.settle())
}

/// Restarts a follower, and then replaces one by an empty member.
fn measure_recovery(bench: &mut BenchSession<'_>, row: &str, store: &mut BenchStore) -> Result<()> {
    let follower = (store.leader_index()? + 1) % store.members.len();
    let (seconds, _) = time_restart(store, follower, 0)?;
    bench.report.record(row, store.name, &restart_figures(&store.servers[follower], seconds)?);

    let CatchUpResult { seconds, cpu_s, .. } =
        LargeDataset::small(bench, PART.name).catch_up(store, CATCH_UP_RATE)?;
    bench.report.record(row, store.name, &[("catch_up_s", seconds), ("catch_up_cpu_s", cpu_s)]);
    store.leader = store.wait_for_leader()?;
    settle(store)
}

fn restart_figures(server: &BenchServer, seconds: f64) -> Result<[(&'static str, f64); 3]> {
    let cpu_s = store::cpu_of(server.process.id())?.as_secs_f64();
    Ok([("restart_s", seconds), ("restart_cpu_s", cpu_s), ("restart_peak_mb", peak_mb(server)?)])
}

fn restart_valkey(bench: &mut BenchSession<'_>, row: &str, count: usize) -> Result<()> {
    let data = bench.data.join("valkey");
    let mut valkey = SnapshotValkey::start(&data, (0..count).map(name))?;
    for _ in 0..bench.rounds {
        let (server, seconds) = valkey.restart()?;
        bench.report.record(row, VALKEY, &restart_figures(server, seconds)?);
    }
    drop(valkey);
    Ok(fs::remove_dir_all(data)?)
}

/// Reads the first page of all keys, creates more keys, and then reads later pages from the members
/// in round-robin order.
fn measure_pages(bench: &mut BenchSession<'_>, row: &str, store: &BenchStore) -> Result<()> {
    let key = "/registry/".into();
    let range_end = "/registry0".into();
    let limit = PAGE_KEYS as i64;
    let mut request = RangeRequest { key, range_end, limit, ..RangeRequest::default() };
    let (first_ms, counts) = read_pages(store, &mut request, 1)?;
    let count = counts[0];

    create(store, count..count + LATER_KEYS)?;
    let (later_ms, counts) = read_pages(store, &mut request, LATER_PAGES)?;
    if !counts
        .iter()
        .copied()
        .eq((1..=LATER_PAGES).map(|page| count.saturating_sub(page * PAGE_KEYS)))
    {
        return Err(format!("the pages of {count} keys have the counts {counts:?}").into());
    }
    bench.report.record(
        row,
        store.name,
        &[("first_page_ms", first_ms), ("later_page_ms", later_ms)],
    );
    Ok(())
}

/// Reads the next `pages` pages, at the revision of the list's first page. Returns the servers' CPU
/// time per page in milliseconds, and the `count` field of each response.
fn read_pages(
    store: &BenchStore,
    request: &mut RangeRequest,
    pages: usize,
) -> Result<(f64, Vec<usize>)> {
    load::block_on(LIST_LIMIT, async {
        let mut connections = Vec::new();
        for endpoint in store.endpoints()? {
            connections.push(GrpcConnection::open(&endpoint, RANGE).await?);
        }

        let before = store.cpu()?;
        let mut counts = Vec::new();
        for member in (0..connections.len()).cycle().take(pages) {
            let response = connections[member].call(&request.encode_to_vec()).await?;
            let RangeResponse { header, kvs, count, .. } = RangeResponse::decode(&response[..])?;
            request.key = [&kvs.last().ok_or("a page has no keys")?.key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = header.ok_or("a response without a header")?.revision;
            }
            counts.push(count as usize);
        }
        Ok((load::micros_each(store.cpu()? - before, pages) / 1e3, counts))
    })
}

fn show(bench: &mut BenchSession<'_>, row: &str, count: usize) {
    let [ours, baseline, etcd] = STORES;
    let lines = FIGURES.map(|(figure, title)| {
        let values = [ours, baseline, etcd, VALKEY]
            .map(|store_name| bench.report.median(row, store_name, figure));
        [vec![title.to_owned()], values.map(number).into(), vec![number(values[0] / values[1])]]
            .concat()
    });
    let header = format!("measure | {ours} | {baseline} | {etcd} | {VALKEY} | of the baseline");
    let title = format!("{} keys in random order:", number(count as f64));
    bench.report.table(&title, &header, &lines);
}
