//! Measures watchers and leases, through etcd's API on both stores.
//!
//! `make bench-watch` runs all [`PARTS`], and `make bench-watch PARTS='latency leases'` some. In
//! each round, a part runs on a new mökv, a new etcd, and a new mökv with ten times the watchers or
//! leases. `MOKV_BASELINE` takes the place of etcd. Their streams are spread over the three members; unary calls go to the leader. CPU time
//! and memory are the sums of the three servers. A missing or wrong response ends the bench.

mod leases;
pub(crate) mod watchers;

use std::path::Path;
use std::time::Duration;

use mokv_test_support::binary;
use prost::Message;

use crate::load;
use crate::report::median;
use crate::store::Store;
use crate::{Result, etcd, http2, machine, mokv};

/// The number of watchers or leases on both stores.
const COUNT: usize = 10_000;
/// The watchers or leases of one stream. Each stream has its own connection.
const PER_STREAM: usize = 200;
/// The unary calls in flight.
const CALLERS: usize = 200;
/// The time limit of a part, in lengths of a measurement. A lost event would be awaited for ever.
const TIME_LIMIT: u32 = 30;

/// The name of each part, and the columns that it fills.
const PARTS: [(&str, &[Column]); 5] = [
    ("latency", &[Column::Ours, Column::Other]),
    ("watchers", &[Column::Ours, Column::Other, Column::Tenfold]),
    ("idle", &[Column::Ours, Column::Other, Column::Tenfold]),
    ("leases", &[Column::Ours, Column::Other, Column::Tenfold]),
    ("expiry", &[Column::Tenfold]),
];

#[derive(Clone, Copy)]
enum Column {
    Ours,
    /// etcd, or the baseline that takes its place.
    Other,
    /// mökv with ten times [`COUNT`].
    Tenfold,
}

/// The name of a figure, and its values by column and round.
type Row = (String, [Vec<f64>; 3]);

/// One part on one store.
struct Trial<'a> {
    store: &'a Store,
    /// The number of watchers or leases.
    count: usize,
    /// The length of a measurement. The times of a part are fractions or multiples of it.
    duration: Duration,
    column: Column,
    rows: &'a mut Vec<Row>,
}

/// Runs the parts that have `names`, or all.
pub(crate) fn run(
    data: &Path,
    names: &[String],
    baseline: Option<&Path>,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    let mut parts = Vec::new();
    for name in names {
        let unknown = || format!("unknown part {name}; use some of {:?}", PARTS.map(|part| part.0));
        parts.push(PARTS.into_iter().find(|part| part.0 == name).ok_or_else(unknown)?);
    }

    let (other, program) = match baseline {
        Some(baseline) => ("baseline", baseline.into()),
        None => ("etcd", etcd::program()),
    };
    println!("{other:8} {}", machine::version(&program)?);
    println!("medians of {rounds} rounds; {COUNT} watchers or leases, {PER_STREAM} a connection");
    println!("\"tenfold\": mökv with ten times as many; CPU and memory: the sum of three servers");
    for &(name, columns) in if parts.is_empty() { &PARTS[..] } else { &parts } {
        let mut rows = Vec::new();
        for column in columns.repeat(rounds) {
            let (store, count) = match column {
                Column::Ours => (mokv::start("mökv", &binary::mokv(), data, false)?, COUNT),
                Column::Other if baseline.is_some() => {
                    (mokv::start(other, &program, data, false)?, COUNT)
                }
                Column::Other => (etcd::start(data, false)?, COUNT),
                Column::Tenfold => (mokv::start("mökv", &binary::mokv(), data, false)?, 10 * COUNT),
            };
            Trial { store: &store, count, duration, column, rows: &mut rows }
                .run(name)
                .map_err(|error| format!("{name} on {} with {count}: {error}", store.name))?;
        }
        print(name, other, &rows);
    }
    Ok(())
}

impl Trial<'_> {
    fn run(&mut self, part: &str) -> Result<()> {
        let limit = TIME_LIMIT * self.duration;
        let work = async {
            match part {
                "latency" => watchers::latency(self).await,
                "watchers" => watchers::cost(self).await,
                "idle" => watchers::idle(self).await,
                "leases" => leases::cost(self).await,
                "expiry" => leases::expiry(self).await,
                _ => unreachable!("{part} is not in PARTS"),
            }
        };
        load::block_on(limit, work)
    }

    fn record(&mut self, name: &str, value: f64) {
        let row = self.rows.iter().position(|row| row.0 == name).unwrap_or_else(|| {
            self.rows.push((name.to_owned(), Default::default()));
            self.rows.len() - 1
        });
        self.rows[row].1[self.column as usize].push(value);
    }

    /// Runs `work`, and records the CPU time that the servers use meanwhile.
    async fn record_cpu<T>(
        &mut self,
        name: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let before = self.store.cpu()?;
        let output = work.await?;
        self.record(&format!("{name}: CPU, ms"), millis(self.store.cpu()? - before));
        Ok(output)
    }

    /// Records the memory of the servers, and its growth since it was `before`.
    fn record_memory(&mut self, name: &str, before: usize) -> Result<()> {
        let [before, now] = [before, self.store.memory()?].map(|it| it as f64 / f64::from(1 << 20));
        self.record(&format!("{name}: added memory, MiB"), now - before);
        self.record(&format!("{name}: all memory, MiB"), now);
        Ok(())
    }
}

/// Sends all requests to the leader, [`CALLERS`] at a time, and passes each response to `receive`.
async fn call_all<M: Message + Default>(
    store: &Store,
    path: &str,
    mut requests: impl Iterator<Item = impl Message>,
    mut receive: impl FnMut(M),
) -> Result<u64> {
    let next = |_, response: Option<&[u8]>| {
        if let Some(response) = response {
            receive(M::decode(response).expect("a store sends valid messages"));
        }
        Some(requests.next()?.encode_to_vec())
    };
    http2::call(&store.leader, path, CALLERS, next).await
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn print(part: &str, other: &str, rows: &[Row]) {
    let titles = ["mökv", other, &format!("mökv/{other:.4}"), "tenfold", "tenfold/mökv"];
    println!("\n{part:52}{}", titles.map(|title| format!("{title:>13}")).concat());
    let ratios = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a / b).collect::<Vec<_>>();
    for (name, [ours, etcd, tenfold]) in rows {
        let cells = [ours, etcd, &ratios(ours, etcd), tenfold, &ratios(tenfold, ours)]
            .map(|it| if it.is_empty() { " ".repeat(13) } else { format!("{:13.2}", median(it)) });
        println!("  {name:50}{}", cells.concat().trim_end());
    }
}
