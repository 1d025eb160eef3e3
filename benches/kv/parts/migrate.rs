//! Measures how long writes pause when all members of etcd switch to mökv at once.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::PutResponse;
use rustix::process::Signal;

use super::large::Data;
use super::{Bench, ETCD, MOKV, Part};
use crate::keys::{self, PUT};
use crate::report::{Target, number};
use crate::store::{self, POLL_INTERVAL, Store};
use crate::{Result, binary};

pub(super) const PART: Part = Part { name: "migrate", rows: || vec!["migrate".into()], run };

/// The sizes in bytes, each with its longest pause in seconds.
const TARGETS: [(u64, f64); 2] = [(100_000_000, 6.0), (1_000_000_000, 30.0)];
const FIGURES: [&str; 5] = ["check_s", "freeze_s", "stop_s", "start_s", "pause_s"];
const STOP_LIMIT: Duration = Duration::from_secs(60);

fn run(bench: &mut Bench<'_>, _: &[String]) -> Result<()> {
    let mut lines = Vec::new();
    for data in Data::select(bench, PART.name, &TARGETS.map(|it| it.0))? {
        for _ in 0..bench.rounds {
            let figures = migrate(data.start(bench, ETCD)?)?.map(|it| it.as_secs_f64());
            bench.report.record(&data.row, MOKV, &Vec::from_iter(FIGURES.into_iter().zip(figures)));
        }
        let medians = FIGURES.map(|figure| bench.report.median(&data.row, MOKV, figure));
        let [.., pause_s] = medians;
        let target = TARGETS.iter().find(|it| it.0 == data.bytes as u64);
        let mut line = vec![format!("{} MB", number(data.bytes / 1e6))];
        line.extend(medians.map(number));
        line.push(target.map(|it| Target::AtMost(it.1).judge(pause_s)).unwrap_or_default());
        lines.push(line);
    }
    let header = "data | check, while etcd takes writes | freeze | etcd stops | mökv starts | \
                  pause without etcd's stop | target";
    bench.report.table("A migration of three members, in seconds:", header, &lines);
    Ok(())
}

/// Returns the [`FIGURES`].
fn migrate(mut store: Store) -> Result<[Duration; 5]> {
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
        let mut command = Command::new(binary::mokv());
        command.arg("etcd").args(server.command.get_args());
        server.command = command;
        server.start()?;
    }
    let next = store::retry(|| put(&store.leader))?;
    let (freeze, start) = (frozen - last_write, stopped.elapsed());
    for member in &store.members {
        if next <= revision || store.wait_for_value(member, &keys::name(0))? != value {
            return Err(format!("{member} lacks writes of etcd").into());
        }
    }
    Ok([last_write - began, freeze, stopped - frozen, start, freeze + start])
}

/// Freezes etcd while a client writes. Returns the time and the revision of the last acknowledged put.
fn freeze(store: &Store) -> Result<(Instant, i64)> {
    let (leader, is_done) = (&store.leader, AtomicBool::new(false));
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
    let answer = store::call(member, PUT, &store::request(&["probe", "value"]))?;
    Ok(store::decode::<PutResponse>(&answer)?.header.unwrap_or_default().revision)
}
