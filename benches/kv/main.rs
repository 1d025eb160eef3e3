//! Compares mökv with etcd or with another build: three members each, the same load on the leader.
//!
//! `make bench` runs it, and `make bench MOKV_BASELINE=/path/to/mokv` compares with that binary.
//! The load comes from `h2load` in a closed loop: each response is followed by the next request.
//! The stores take turns, and each measurement begins with empty data directories. To be fair:
//!
//! - Both get the same bytes: a key of 16 and a value of 64, which both APIs encode alike. A run
//!   has only one key, because h2load sends one body.
//! - Both use their defaults: puts are durable on a majority, and reads are linearizable.
//! - With TLS, their members authenticate each other, too.
//! - The counts are checked: puts by the store's own revision, reads by the bytes of the responses.
//!   A single failed request ends the bench.
//!
//! `make bench-keys` spreads the calls over many keys: see `keys`. `make failover` kills leaders
//! instead: see `failover`. `make bench-watch` measures watchers and leases: see `watch`.
//!
//! mökv runs twice: on io_uring, and with `--io epoll`.
//!
//! The CPU time is that of the three servers. The client's is shown apart.
#![allow(clippy::print_stdout, reason = "printing is what a bench does")]

mod etcd;
mod failover;
mod http2;
mod keys;
mod load;
mod machine;
mod mokv;
mod store;
mod table;
mod watch;

#[path = "../../tests/support/binary.rs"]
mod binary;
#[path = "../../tests/support/grpc.rs"]
mod grpc;
#[path = "../../tests/support/ports.rs"]
mod ports;
#[path = "../../tests/support/process.rs"]
mod process;

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use load::Shape;
use store::Operation;
use table::Row;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The number of rounds, unless `MOKV_BENCH_ROUNDS` is set.
const ROUNDS: usize = 3;
/// The number of leaders that `make failover` kills per store, unless `MOKV_BENCH_ROUNDS` is set.
const FAILOVERS: usize = 200;
/// The length of a measurement in seconds, unless `MOKV_BENCH_SECONDS` is set.
const SECONDS: u64 = 4;

const SHAPES: [Shape; 4] = [
    Shape { connections: 1, streams: 1 },
    Shape { connections: 50, streams: 1 },
    Shape { connections: 1000, streams: 1 },
    Shape { connections: 25, streams: 40 },
];

/// The load that is also measured with TLS.
const TLS_SHAPE: Shape = SHAPES[3];

fn main() -> Result<()> {
    // `cargo test --benches` runs this program and asks for its tests. It has none.
    if env::args().any(|argument| argument == "--list" || argument == "--test") {
        return Ok(());
    }
    let rounds = setting("MOKV_BENCH_ROUNDS")?;
    let seconds = setting("MOKV_BENCH_SECONDS")?.unwrap_or(SECONDS as usize).max(1) as u64;
    let data = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("bench");
    machine::describe(&data)?;
    if env::args().any(|argument| argument == "failover") {
        return failover::run(&data, rounds.unwrap_or(FAILOVERS).max(1));
    }
    let (rounds, duration) = (rounds.unwrap_or(ROUNDS).max(1), Duration::from_secs(seconds));
    if env::args().any(|argument| argument == "keys") {
        return keys::run(&data, rounds, duration);
    }
    if env::args().any(|argument| argument == "watch") {
        return watch::run(&data, rounds, duration);
    }
    println!("h2load   {}", machine::version("h2load".as_ref())?);
    let baseline = env::var_os("MOKV_BASELINE");
    println!("mökv     {}", binary::mokv().display());
    match &baseline {
        Some(binary) => println!("baseline {}", binary.display()),
        None => println!("etcd     {}", machine::version(&etcd::program())?),
    }
    println!("{rounds} rounds, {seconds} s a measurement; key 16 bytes, value 64 bytes");

    let mut shapes: Vec<(Shape, bool)> = SHAPES.into_iter().map(|shape| (shape, false)).collect();
    if baseline.is_none() {
        shapes.push((TLS_SHAPE, true));
    }
    let operations = [(Operation::Put, "put"), (Operation::Get, "linearizable get")];
    let (operations, mut rows): (Vec<Operation>, Vec<Row>) = shapes
        .into_iter()
        .flat_map(|(shape, tls)| operations.map(|(it, name)| (it, Row::new(name, shape, tls))))
        .unzip();
    for round in 1..=rounds {
        for (operation, row) in operations.iter().zip(&mut rows) {
            let ours = mokv::start_with("mökv", &binary::mokv(), &["--io=uring"], &data, row.tls)?;
            row.ours.push(load::run(&ours, *operation, row.shape, duration)?);
            drop(ours);
            let on_epoll =
                mokv::start_with("epoll", &binary::mokv(), &["--io=epoll"], &data, row.tls)?;
            row.on_epoll.push(load::run(&on_epoll, *operation, row.shape, duration)?);
            drop(on_epoll);
            let theirs = match &baseline {
                Some(binary) => mokv::start("baseline", binary, &data, row.tls)?,
                None => etcd::start(&data, row.tls)?,
            };
            row.theirs.push(load::run(&theirs, *operation, row.shape, duration)?);
        }
        println!("round {round} of {rounds} done");
    }
    table::print(&rows, if baseline.is_some() { "baseline" } else { "etcd" });
    Ok(())
}

fn setting(name: &str) -> Result<Option<usize>> {
    match env::var(name) {
        Ok(text) => {
            Ok(Some(text.parse().map_err(|error| format!("{name}={text} is no number: {error}"))?))
        }
        Err(_) => Ok(None),
    }
}
