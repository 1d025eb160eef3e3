//! Measures how long writes pause when all members of an etcd cluster switch to mökv at once.

use std::ffi::OsStr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::{CompactionRequest, PutResponse};
use mokv_test_support::binary;
use prost::Message;
use rustix::process::Signal;

use super::large::LargeDataset;
use super::{BenchPart, BenchSession, ETCD};
use crate::http2::GrpcConnection;
use crate::keys::{self, PUT};
use crate::report::cell;
use crate::store::{self, BenchStore, POLL_INTERVAL};
use crate::{Result, load};

pub(super) const PART: BenchPart =
    BenchPart { name: "migrate", rows: || ROWS.map(String::from).into(), run };

const ROWS: [&str; 2] = ["migrate-large", "migrate-small"];
const FIGURES: [&str; 5] = ["check_s", "freeze_s", "stop_s", "start_s", "pause_s"];
const STOP_LIMIT: Duration = Duration::from_mins(1);

fn run(bench: &mut BenchSession<'_>, rows: &[String]) -> Result<()> {
    let [has_large, has_small] = ROWS.map(|row| rows.contains(&row.to_owned()));
    let large = LargeDataset::select(bench, PART.name, &[100_000_000, 1_000_000_000])?;
    let large = large.into_iter().filter(|_| has_large).map(|data| (data, false));
    let small = has_small.then(|| (LargeDataset::small(bench, PART.name), true));

    let mut lines = Vec::new();
    let mut names = bench.measured();
    names.retain(|name| *name != ETCD);

    for (data, is_compacted) in large.chain(small) {
        for name in bench.round_order(&names) {
            let store = data.start(bench, ETCD)?;
            if is_compacted {
                let request = CompactionRequest { revision: put(&store.leader)?, physical: true }
                    .encode_to_vec();
                let compact = async {
                    GrpcConnection::open(&store.endpoints()?[0], keys::COMPACT)
                        .await?
                        .call(&request)
                        .await
                };
                load::block_on(STOP_LIMIT, compact)?;
            }
            let figures = migrate(store, &bench.program(name))?.map(|time| time.as_secs_f64());
            bench.report.record(&data.row, name, &Vec::from_iter(FIGURES.into_iter().zip(figures)));
        }

        let medians = FIGURES.map(|figure| bench.medians(&data.row, figure));
        let mut line = vec![format!("{data}{}", if is_compacted { ", compacted" } else { "" })];
        line.extend(medians.map(cell));
        lines.push(line);
    }

    let header = "data | check, while etcd takes writes | freeze | etcd stops | mökv starts | \
                  pause without etcd's stop";
    bench.report.table(
        &format!("A migration of three members, in seconds, {}:", names.join(" / ")),
        header,
        &lines,
    );
    Ok(())
}

/// Migrates `store` from etcd to mökv, and returns the durations that [`FIGURES`] names.
fn migrate(mut store: BenchStore, program: &OsStr) -> Result<[Duration; 5]> {
    store.settle()?;
    let value = store.wait_for_value(&store.leader, &keys::name(0))?;
    let began = Instant::now();
    let (last_write, revision) = freeze(&store)?;
    let frozen = Instant::now();

    store.servers.iter_mut().for_each(|server| server.process.signal(Signal::TERM));
    while store.servers.iter_mut().any(|server| server.process.exit_status().is_none()) {
        if frozen.elapsed() > STOP_LIMIT {
            return Err(format!("etcd has not stopped in {STOP_LIMIT:?}").into());
        }
        thread::sleep(POLL_INTERVAL);
    }

    let stopped = Instant::now();
    for server in &mut store.servers {
        let mut command = Command::new(program);
        command.arg("etcd").args(server.command.get_args());
        server.command = command;
        server.start()?;
    }

    let next = store::retry(|| put(&store.leader))?;
    let freeze = frozen - last_write;
    let start = stopped.elapsed();

    for member in &store.members {
        if next <= revision || store.wait_for_value(member, &keys::name(0))? != value {
            return Err(format!("{member} lacks writes of etcd").into());
        }
    }
    Ok([last_write - began, freeze, stopped - frozen, start, freeze + start])
}

/// Freezes etcd while a client writes. Returns the time and the revision of the last acknowledged
/// put.
fn freeze(store: &BenchStore) -> Result<(Instant, i64)> {
    let leader = &store.leader;
    let is_done = AtomicBool::new(false);
    let mut last = (Instant::now(), put(leader)?);
    let output = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                last = put(leader).map_or(last, |revision| (Instant::now(), revision));
                thread::sleep(POLL_INTERVAL);
            }
        });
        let arguments = ["migrate", "freeze", "--endpoints", leader];
        let output = Command::new(binary::mokv()).args(arguments).output();
        is_done.store(true, Ordering::Relaxed);
        output
    })?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    Ok(last)
}

/// Returns the revision of a new write.
fn put(member: &str) -> Result<i64> {
    let response = store::call(member, PUT, &store::request(&["probe", "value"]))?;
    Ok(store::decode::<PutResponse>(&response)?.header.unwrap_or_default().revision)
}
