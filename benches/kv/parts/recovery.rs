//! Measures restarts, backups and catch-ups with large data, and the latency of puts during them.
//!
//! The measurements begin directly after the store is filled. The run needs nine times the size of
//! the data on disk.
//!
//! | row | measures |
//! |---|---|
//! | `recovery-large` | a restart, a catch-up and a backup, with 1 GB of 4 KiB values, or with `--sizes` |
//! | `recovery-small` | the same, with a million small keys |
//! | `recovery-far` | a catch-up over a round trip of 30 ms |
//! | `recovery-tail` | the p99 of puts during a snapshot, a catch-up and a backup |

use std::fs;
use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::{MemberAddRequest, RangeRequest, RangeResponse};
use mokv_test_support::ports::free_ports;
use prost::Message;

use super::large::LargeDataset;
use super::{BenchPart, BenchSession, ETCD, MOKV};
use crate::report::{cell, number};
use crate::store::{self, BenchServer, BenchStore, POLL_INTERVAL};
use crate::{Result, keys, link, load};

pub(super) const PART: BenchPart =
    BenchPart { name: "recovery", rows: || ROWS.map(String::from).into(), run };

const ROWS: [&str; 4] = ["recovery-large", "recovery-small", "recovery-far", "recovery-tail"];
const LIMIT: Duration = Duration::from_mins(10);
/// The puts per second during a backup, a snapshot or a catch-up.
const OVERWRITE_RATE: f64 = 2500.0;
/// The figures and their titles.
const FIGURES: [(&str, &str); 7] = [
    ("restart_s", "restart, s"),
    ("restart_cpu_s", "its CPU time, s"),
    ("restart_peak_mb", "its peak memory, MB"),
    ("catch_up_s", "catch-up under 500 puts/s, s"),
    ("catch_up_peak_mb", "its peak memory, MB"),
    ("far_s", "catch-up over 30 ms, s"),
    ("backup_s", "backup, s"),
];

fn run(bench: &mut BenchSession<'_>, rows: &[String]) -> Result<()> {
    let [has_large, has_small, has_far, has_tail] = ROWS.map(|row| rows.contains(&row.to_owned()));
    for data in LargeDataset::select(bench, PART.name, &[1_000_000_000])? {
        for name in bench.round_order(&bench.measured()) {
            has_large.then(|| recover(bench, &data, name)).transpose()?;
            has_far.then(|| catch_up_far(bench, &data, name)).transpose()?;
        }
        show(bench, &data);
        has_tail.then(|| tails(bench, &data)).transpose()?;
    }
    if has_small {
        let data = LargeDataset::small(bench, PART.name);
        bench
            .round_order(&bench.measured())
            .into_iter()
            .try_for_each(|store_name| recover(bench, &data, store_name))?;
        show(bench, &data);
    }
    Ok(())
}

fn show(bench: &mut BenchSession<'_>, data: &LargeDataset) {
    let line = |(figure, title): (&str, &str)| {
        let values = bench.medians(&data.row, figure);
        let [baseline, etcd] = [values[0] / values[1], values[0] / values[2]];
        let cells = vec![title.to_owned(), cell(values), number(baseline), number(etcd)];
        (!values[0].is_nan()).then_some(cells)
    };
    let lines = Vec::from_iter(FIGURES.into_iter().filter_map(line));
    let header = format!("measure | {} | of the baseline | of etcd", bench.legend());
    bench.report.table(&format!("{data}:"), &header, &lines);
}

fn recover(bench: &mut BenchSession<'_>, data: &LargeDataset, name: &'static str) -> Result<()> {
    let store = data.start(bench, name)?;
    store.settle()?;
    let seconds = load::block_on(LIMIT, back_up(bench, &store))?;
    bench.report.record(&data.row, name, &[("backup_s", seconds)]);
    data.recover(bench, store)
}

/// Returns the seconds that `mokv snapshot save` takes. The file is kept, because removing it would
/// stall the disk.
async fn back_up(bench: &BenchSession<'_>, store: &BenchStore) -> Result<f64> {
    let program = bench.program(if store.name == ETCD { MOKV } else { store.name });
    let mut command = tokio::process::Command::new(program);
    let began = Instant::now();
    command.args(["snapshot", "save", "--endpoints", &store.leader]);
    let saved = command.arg(store.servers[0].directory().join("backup")).output().await?;
    let seconds = saved.status.success().then(|| began.elapsed().as_secs_f64());
    Ok(seconds.ok_or_else(|| format!("{saved:?}"))?)
}

/// Measures the p99 latency of puts during a backup, a snapshot and a catch-up, once each.
fn tails(bench: &mut BenchSession<'_>, data: &LargeDataset) -> Result<()> {
    let mut store = data.start(bench, MOKV)?;
    let endpoints = store.endpoints()?;
    let leader = store.servers[store.leader_index()?].directory();
    let is_snapshotting = || store::partial_snapshot(&leader).map(|path| path.is_some());
    let put_until = |snapshots: bool| {
        let end = async move {
            while is_snapshotting()? != snapshots {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        load::block_on(LIMIT, data.load.open_loop(&endpoints, OVERWRITE_RATE, end))
    };

    put_until(false)?;
    let end = async { back_up(bench, &store).await.map(drop) };
    let backup = load::block_on(LIMIT, data.load.open_loop(&endpoints, OVERWRITE_RATE, end))?;
    put_until(true)?;
    let snapshot = put_until(false)?;
    let catch_up = data.catch_up(&mut store, OVERWRITE_RATE)?.latencies;

    let lines = [("backup", backup), ("snapshot", snapshot), ("catch-up", catch_up)].map(
        |(name, mut times)| {
            let p99_ms = load::quantile_ms(&mut times, 0.99);
            bench.report.record(&data.row, MOKV, &[(&format!("{name}_p99_ms"), p99_ms)]);
            vec![name.to_owned(), number(p99_ms)]
        },
    );
    bench.report.table(&format!("{data}, and 2,500 puts/s:"), "during a | p99, ms", &lines);
    Ok(())
}

/// Measures the catch-up of a learner, which a sole voter reaches over a round trip of 30 ms.
fn catch_up_far(
    bench: &mut BenchSession<'_>,
    data: &LargeDataset,
    name: &'static str,
) -> Result<()> {
    let addrs = Vec::from_iter(free_ports(4).iter().map(|port| format!("127.0.0.1:{port}")));
    let (clients, peers) = addrs.split_at(2);
    let urls = [link::distant(peers[0].clone())?, link::distant(peers[1].clone())?]
        .map(|addr| format!("http://{addr}"));
    let directory = bench.data.join("far");
    let start = |at: usize, state: &str| {
        let mut command = bench.linked_member(name, at, &clients[at], &peers[at], &urls[..=at]);
        command
            .args(["--initial-cluster-state", state, "--data-dir"])
            .arg(directory.join(format!("m{at}")));
        BenchServer::spawn(command, directory.join(format!("m{at}.log")))
    };

    let revision = |at: usize| {
        let request = RangeRequest { key: "any".into(), serializable: at > 0, ..<_>::default() };
        let response = store::call(&clients[at], keys::RANGE, &request.encode_to_vec())?;
        Ok(store::decode::<RangeResponse>(&response)?.header.unwrap_or_default().revision)
    };

    store::empty_directory(&directory)?;
    let voter = start(0, "new")?;
    store::retry(|| revision(0))?;
    data.fill(&clients[0])?;

    let add =
        MemberAddRequest { peer_urls: vec![urls[1].clone()], is_learner: true }.encode_to_vec();
    store::retry(|| store::call(&clients[0], "/etcdserverpb.Cluster/MemberAdd", &add))?;
    let last = revision(0)?;

    let began = Instant::now();
    let learner = start(1, "existing")?;
    store::retry(|| Ok((revision(1)? == last).ok_or("the learner stays behind")?))?;
    bench.report.record(&data.row, name, &[("far_s", began.elapsed().as_secs_f64())]);
    drop((voter, learner));
    Ok(fs::remove_dir_all(directory)?)
}
