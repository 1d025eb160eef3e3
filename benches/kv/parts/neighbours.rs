//! Measures the latency of a quiet client while a noisy neighbour, another client, saturates the
//! same member.
//!
//! The noisy client runs a closed loop on its own thread. The quiet client has another IP address.
//! On three connections it gets, puts and renews a lease, each about a hundred times per second.
//!
//! A round lasts 4 s, on a new member. `--io uring,epoll --executors 1,4` gives a table for each
//! combination. `beside-import` imports values of 200 bytes, and its rate counts batches of 127
//! keys.
//!
//! The member needs one core per executor, and the clients need one more. With fewer cores, the
//! latencies include the kernel's scheduling delays.

use std::cell::Cell;
use std::io::Write;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, TxnRequest,
};
use mokv_test_support::{binary, grpc};
use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{BenchPart, BenchSession, MOKV, quotas, single_member};
use crate::channel::GrpcChannel;
use crate::http2::{BenchEndpoint, GrpcConnection};
use crate::keys::{self, PUT, RANGE, TXN};
use crate::load::{self, quantile_ms};
use crate::report::cell;
use crate::{Result, http2, store};

pub(super) const PART: BenchPart =
    BenchPart { name: "neighbours", rows: || ROWS.map(|row| row.name.into()).into(), run };

const ROWS: [NoisyNeighbourRow; 10] = [
    NoisyNeighbourRow::new("beside-gets", RANGE, 24, 200, || keys::range(7).encode_to_vec()),
    NoisyNeighbourRow::new("beside-puts", PUT, 24, 200, || keys::put(7).encode_to_vec()),
    NoisyNeighbourRow::new("beside-connections", PUT, 2000, 1, || keys::put(7).encode_to_vec()),
    NoisyNeighbourRow::new("beside-pages", RANGE, 4, 32, page),
    NoisyNeighbourRow::new("beside-compares", TXN, 4, 16, compare),
    NoisyNeighbourRow::new("beside-transactions", TXN, 4, 64, || transaction(0)),
    NoisyNeighbourRow::new("beside-large-puts", PUT, 4, 16, || put(7, 256 << 10).encode_to_vec()),
    NoisyNeighbourRow::new("beside-refused-puts", PUT, 24, 200, || keys::put(KEYS).encode_to_vec())
        .rejected(),
    NoisyNeighbourRow::new("beside-refused-transactions", TXN, 4, 64, || transaction(KEYS))
        .rejected(),
    NoisyNeighbourRow { name: "beside-import", noisy_load: NoisyLoad::Import },
];
const FIGURES: [&str; 5] =
    ["get_p99_ms", "put_p50_ms", "put_p99_ms", "renewal_p99_ms", "per_second"];

/// The number of keys in the store. The compare of `beside-compares` visits all of them.
const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 500;
/// The time that the noisy client gets to connect and fill the server's queues before the
/// measurement.
const RAMP: Duration = Duration::from_secs(1);
/// The length of a measurement, as a multiple of `--seconds`.
const LENGTH: u32 = 4;
/// The deadline of each call. A failed call of the quiet client counts with this latency.
const DEADLINE: Duration = Duration::from_mins(1);
/// The largest request that the lightweight load generator sends. A larger one may need stream flow
/// control, which that generator lacks.
const SMALL_REQUEST_BYTES: usize = 1 << 10;
const QUIET_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
const LEASE: i64 = 7;
/// The number of keys in one transaction of `mokv import`.
const IMPORT_BATCH: usize = 127;

#[derive(Clone, Copy)]
struct NoisyNeighbourRow {
    name: &'static str,
    noisy_load: NoisyLoad,
}

#[derive(Clone, Copy)]
enum NoisyLoad {
    Loop(NoisyClosedLoop),
    /// `mokv import`, which repeatedly writes new values for all keys.
    Import,
}

#[derive(Clone, Copy)]
struct NoisyClosedLoop {
    path: &'static str,
    connections: usize,
    /// The calls in flight on each connection.
    calls: usize,
    request: fn() -> Vec<u8>,
    /// If set, a quota rejects the keys from [`KEYS`] on, so every call fails. Only mökv is
    /// measured.
    is_rejected: bool,
}

impl NoisyNeighbourRow {
    const fn new(
        name: &'static str,
        path: &'static str,
        connections: usize,
        calls: usize,
        request: fn() -> Vec<u8>,
    ) -> NoisyNeighbourRow {
        let calls = NoisyClosedLoop { path, connections, calls, request, is_rejected: false };
        NoisyNeighbourRow { name, noisy_load: NoisyLoad::Loop(calls) }
    }

    const fn rejected(mut self) -> NoisyNeighbourRow {
        if let NoisyLoad::Loop(calls) = &mut self.noisy_load {
            calls.is_rejected = true;
        }
        self
    }

    fn is_rejected(self) -> bool {
        matches!(self.noisy_load, NoisyLoad::Loop(calls) if calls.is_rejected)
    }
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;

    let options = bench.options;
    for io in &options.io {
        for executors in &options.executors {
            let flags = [format!("--io={io}"), format!("--shards={executors}")];
            compare_stores(bench, names, &flags.each_ref().map(String::as_str))?;
        }
    }
    Ok(())
}

/// Measures the rows with these flags of mökv, and prints their table.
fn compare_stores(bench: &mut BenchSession<'_>, names: &[String], flags: &[&str]) -> Result<()> {
    let mut lines = Vec::new();
    for row in ROWS.into_iter().filter(|row| names.iter().any(|name| name == row.name)) {
        let label = format!("{} {}", row.name, flags.join(" "));
        for name in
            bench.round_order(&if row.is_rejected() { vec![MOKV] } else { bench.measured() })
        {
            let figures = measure(bench, name, flags, row)
                .map_err(|error| format!("{label} on {name}: {error}"))?;
            bench.report.record(&label, name, &Vec::from_iter(FIGURES.into_iter().zip(figures)));
        }
        let cells = FIGURES.map(|figure| cell(bench.medians(&label, figure)));
        lines.push([row.name.to_owned()].into_iter().chain(cells).collect());
    }

    let title = format!("A quiet client, with `{}`, {}:", flags.join(" "), bench.legend());
    let header =
        "row | get, p99 in ms | put, p50 | put, p99 | renewal, p99 | neighbour's requests/s";
    bench.report.table(&title, header, &lines);
    Ok(())
}

/// Returns the [`FIGURES`] of one row on a new member.
fn measure(
    bench: &BenchSession<'_>,
    name: &str,
    flags: &[&str],
    row: NoisyNeighbourRow,
) -> Result<[f64; 5]> {
    let (_server, addr) = single_member::start(bench, name, flags, &bench.data.join("member"))?;
    let mut puts = (0..KEYS).map(|key| put(key, VALUE_BYTES).encode_to_vec());
    load::block_on(Duration::ZERO, http2::call(&addr, PUT, 64, |_, _| puts.next()))?;
    let grant = LeaseGrantRequest { id: LEASE, ttl: 3_600 }.encode_to_vec();
    store::call(&addr, "/etcdserverpb.Lease/LeaseGrant", &grant)?;
    if row.is_rejected() {
        quotas::set(&addr, &keys::name(KEYS)[..13], 1)?;
    }

    let begin = Instant::now() + RAMP;
    let end = begin + bench.duration * LENGTH;
    let planned = end - Instant::now();
    let member = addr.clone();
    let noisy_client = thread::spawn(move || {
        // Lower this thread's priority, so that the quiet client does not wait for it if they share
        // a core.
        rustix::process::nice(19).map_err(|error| error.to_string())?;
        let answered = match row.noisy_load {
            NoisyLoad::Loop(calls) => load::block_on(planned, saturate(member, calls, begin, end)),
            NoisyLoad::Import => import(&member, begin, end),
        };
        answered.map_err(|error| error.to_string())
    });

    let quiet = |path, request| quiet_calls(&addr, path, request, begin, end);
    let (mut gets, mut puts, mut renewals) = load::block_on(planned, async {
        let renewal = LeaseKeepAliveRequest { id: LEASE }.encode_to_vec();
        tokio::try_join!(
            quiet(RANGE, store::request(&["quiet"])),
            quiet(PUT, store::request(&["quiet", "v"])),
            quiet("/etcdserverpb.Lease/LeaseKeepAlive", renewal),
        )
    })?;
    let answered = noisy_client.join().expect("the neighbour does not panic")?;

    Ok([
        quantile_ms(&mut gets, 0.99),
        quantile_ms(&mut puts, 0.5),
        quantile_ms(&mut puts, 0.99),
        quantile_ms(&mut renewals, 0.99),
        f64::from(answered) / (end - begin).as_secs_f64(),
    ])
}

/// Runs the noisy client's load until `end`. Returns the number of calls that completed between
/// `begin` and `end`.
async fn saturate(addr: String, row: NoisyClosedLoop, begin: Instant, end: Instant) -> Result<u32> {
    let request = (row.request)();
    let answered = Rc::new(Cell::new(0));
    let counter = Rc::clone(&answered);
    let count_and_continue = move || {
        let now = Instant::now();
        counter.update(|count| count + u32::from((begin..end).contains(&now)));
        now < end
    };

    let connections = (0..row.connections).map(|_| {
        let addr = addr.clone();
        let request = request.clone();
        let count_and_continue = count_and_continue.clone();
        async move {
            if request.len() <= SMALL_REQUEST_BYTES {
                let next = |_, response: Option<&[u8]>| {
                    (response.is_none() || count_and_continue()).then(|| request.clone())
                };
                let mut connection =
                    GrpcConnection::open(&BenchEndpoint::plain(&addr), row.path).await?;
                connection.expects_errors = row.is_rejected;
                return connection.run(row.calls, next).await.map(drop);
            }

            let channel = GrpcChannel::open(Ipv4Addr::LOCALHOST, &addr).await?;
            let callers = (0..row.calls).map(|_| {
                let channel = channel.clone();
                let body = grpc::framed(&request);
                let count_and_continue = count_and_continue.clone();
                async move {
                    loop {
                        match (channel.call(row.path, &body, DEADLINE).await, row.is_rejected) {
                            (Err(error), false) => return Err(error),
                            (Ok(_), true) => return Err("a write has passed its quota".into()),
                            _ if !count_and_continue() => return Ok(()),
                            _ => {}
                        }
                    }
                }
            });
            load::join(callers).await.map(drop)
        }
    });
    load::join(connections).await?;
    Ok(answered.get())
}

/// Feeds lines to `mokv import` until `end`. Returns the number of batches that it has read since
/// `begin`.
fn import(addr: &str, begin: Instant, end: Instant) -> Result<u32> {
    let mut command = Command::new(binary::mokv());
    command.args(["import", "--timeout=1m", "--endpoints", addr]);
    let mut import = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let mut input = import.stdin.take().ok_or("the import has no input")?;

    let mut lines = 0;
    let mut batches = 0;
    while Instant::now() < end {
        let line =
            |at| format!("{{\"key\":\"{}\",\"value\":\"{at:0200}\"}}\n", keys::name(at % KEYS));
        input.write_all(String::from_iter((lines..lines + IMPORT_BATCH).map(line)).as_bytes())?;
        lines += IMPORT_BATCH;
        batches += u32::from(Instant::now() >= begin);
    }

    drop(input);
    if import.wait()?.success() { Ok(batches) } else { Err("the import has failed".into()) }
}

/// Makes one call at a time from `begin` to `end`, with random pauses. Returns their latencies.
async fn quiet_calls(
    addr: &str,
    path: &str,
    request: Vec<u8>,
    begin: Instant,
    end: Instant,
) -> Result<Vec<Duration>> {
    tokio::time::sleep_until(begin.into()).await;
    let channel = GrpcChannel::open(QUIET_HOST, addr).await?;
    let body = grpc::framed(&request);

    let mut prng = load::fresh_prng();
    let mut times = Vec::new();
    while times.is_empty() || Instant::now() < end {
        times.push(channel.call(path, &body, DEADLINE).await.unwrap_or(DEADLINE));
        tokio::time::sleep(Duration::from_millis(4 + prng.below(12))).await;
    }
    Ok(times)
}

fn put(key: usize, value_bytes: usize) -> PutRequest {
    PutRequest { value: vec![b'v'; value_bytes].into(), ..keys::put(key) }
}

fn page() -> Vec<u8> {
    RangeRequest { range_end: keys::name(KEYS).into(), limit: 500, ..keys::range(0) }
        .encode_to_vec()
}

/// Returns a transaction that puts a key if all keys exist.
fn compare() -> Vec<u8> {
    let mut request = keys::replace(0, &keys::VALUE);
    request.compare[0].range_end = keys::name(KEYS).into();
    request.encode_to_vec()
}

/// Returns a transaction with as many puts as etcd allows, starting at the key `first`.
fn transaction(first: usize) -> Vec<u8> {
    let puts = (first..first + 128).map(|key| keys::operation(Request::RequestPut(put(key, 200))));
    TxnRequest { success: puts.collect(), ..TxnRequest::default() }.encode_to_vec()
}
