//! Measures the CPU time of deletes, and of the compactions that free the deleted keys.
//!
//! Keys have 100 bytes, and are spread over a hundred folders. In the rows ending in `own`, the
//! leader compacts automatically, which makes the members keep a summary of the deletes for resumed
//! watches. etcd has no such rows.

use std::time::Duration;

use mokv::proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use prost::Message;

use super::{BenchPart, BenchSession, ETCD};
use crate::keys::{self, COMPACT, RANGE};
use crate::load::{self, micros_each};
use crate::report::{cell, number};
use crate::store::{self, BenchStore, TlsMode};
use crate::{Result, http2};

pub(super) const PART: BenchPart =
    BenchPart { name: "deletes", rows: || ROWS.map(|row| row.name.into()).into(), run };

const ROWS: [DeleteRow; 4] = [
    DeleteRow { name: "delete", is_by_folder: false, is_compacted_by_leader: false },
    DeleteRow { name: "delete-own", is_by_folder: false, is_compacted_by_leader: true },
    DeleteRow { name: "delete-folders", is_by_folder: true, is_compacted_by_leader: false },
    DeleteRow { name: "delete-folders-own", is_by_folder: true, is_compacted_by_leader: true },
];
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const FOLDERS: usize = 100;
const CALLERS: usize = 200;
const LIMIT: Duration = Duration::from_mins(5);

#[derive(Clone, Copy)]
struct DeleteRow {
    name: &'static str,
    /// If set, each call deletes a whole folder instead of one key.
    is_by_folder: bool,
    /// If set, the leader compacts automatically. Otherwise a client compacts at the end.
    is_compacted_by_leader: bool,
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let count = bench.options.keys.map_or(300_000, usize::from);
    let mut lines = Vec::new();
    for row in ROWS.into_iter().filter(|row| names.iter().any(|name| name == row.name)) {
        let mut stores = bench.measured();
        stores.retain(|name| *name != ETCD || !row.is_compacted_by_leader);
        let flags = row.is_compacted_by_leader.then_some("--history-bytes=1Mi");

        for name in bench.round_order(&stores) {
            let store = bench.start(name, flags.as_slice(), TlsMode::Off)?;
            let cpu_us = micros_each(measure(&store, row, count)?, count);
            bench.report.record(row.name, name, &[("cpu_us", cpu_us)]);
        }
        let cpu = bench.medians(row.name, "cpu_us");
        lines.push(vec![row.name.into(), cell(cpu), cell([cpu[0] / cpu[1], cpu[0] / cpu[2]])]);
    }

    let title = format!("{} keys deleted and compacted, {}:", number(count as f64), bench.legend());
    bench.report.table(&title, "row | CPU per key, µs | ratio", &lines);
    Ok(())
}

/// Returns the CPU time that the servers need to delete `count` keys and compact them.
fn measure(store: &BenchStore, row: DeleteRow, count: usize) -> Result<Duration> {
    let puts = (0..count).map(|at| PutRequest { key: key(at).into(), ..keys::put(at) });
    keys::put_all(&store.leader, puts)?;
    let leader = &store.endpoints()?[0];
    let revision =
        || load::block_on(LIMIT, keys::revisions(leader, 0)).map(|revisions| revisions.0);
    let filled = revision()?;
    store.settle()?;

    let before = store.cpu()?;
    let mut calls = 0..if row.is_by_folder { FOLDERS } else { count };
    let next = |_, _: Option<&[u8]>| {
        Some(match calls.next()? {
            at if row.is_by_folder => store::request(&[&folder(at), &folder(at + 1)]),
            at => store::request(&[&key(at)]),
        })
    };
    load::block_on(LIMIT, http2::call(&store.leader, DELETE, CALLERS, next))?;

    if !row.is_compacted_by_leader {
        let request = CompactionRequest { revision: revision()?, physical: true };
        store::call(&store.leader, COMPACT, &request.encode_to_vec())?;
    }
    let old = RangeRequest { revision: filled, ..keys::range(0) }.encode_to_vec();
    store::retry(|| match store::call(&store.leader, RANGE, &old) {
        Err(error) if error.to_string().contains("compacted") => Ok(()),
        _ => Err("the deletes are not compacted".into()),
    })?;
    store.settle()?;
    Ok(store.cpu()? - before)
}

fn folder(number: usize) -> String {
    format!("/services/{number:03}/")
}

fn key(number: usize) -> String {
    format!("{}{number:086}", folder(number % FOLDERS))
}
