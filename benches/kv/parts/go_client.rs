//! Measures a Go program with and without the package in `client/go`, beside etcd and NATS.
//!
//! The program in `benches/go-client` generates the load, and its `main.go` describes how it
//! synchronizes with this module. Its own CPU time counts, because with etcd's client that is most
//! of the cost of a small call.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mokv_test_support::environment::root;
use mokv_test_support::ports::free_ports;

use super::{BenchPart, BenchSession, ETCD, MOKV};
use crate::Result;
use crate::load::micros_each;
use crate::report::number;
use crate::store::{self, BenchServer, TlsMode};

pub(super) const PART: BenchPart =
    BenchPart { name: "go-client", rows: || ROWS.map(|row| row.name.to_owned()).into(), run };

const WRAPPED: &str = "mökv with the package";
const NATS_SYNCED: &str = "NATS, syncing every write";
const NATS: &str = "NATS";
/// The first two variants also run without the other stores.
const VARIANTS: [&str; 5] = [WRAPPED, MOKV, ETCD, NATS_SYNCED, NATS];

const SMALL_BYTES: usize = 64;
const LARGE_BYTES: usize = 256 << 10;
const ROWS: [GoClientRow; 8] = [
    GoClientRow::new("go-get-1", "get", 1, SMALL_BYTES),
    GoClientRow::new("go-get-50", "get", 50, SMALL_BYTES),
    GoClientRow::new("go-get-1000", "get", 1000, SMALL_BYTES),
    GoClientRow::new("go-put-1", "put", 1, SMALL_BYTES),
    GoClientRow::new("go-put-50", "put", 50, SMALL_BYTES),
    GoClientRow::new("go-put-1000", "put", 1000, SMALL_BYTES),
    GoClientRow::new("go-get256k-1", "get", 1, LARGE_BYTES),
    GoClientRow::new("go-put256k-1", "put", 1, LARGE_BYTES),
];

#[derive(Clone, Copy)]
struct GoClientRow {
    name: &'static str,
    call: &'static str,
    tasks: usize,
    value_bytes: usize,
}

impl GoClientRow {
    const fn new(name: &'static str, call: &'static str, tasks: usize, value_bytes: usize) -> Self {
        GoClientRow { name, call, tasks, value_bytes }
    }
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rows =
        Vec::from_iter(ROWS.into_iter().filter(|row| names.iter().any(|name| name == row.name)));
    let variants = if bench.measured().contains(&ETCD) { &VARIANTS[..] } else { &VARIANTS[..2] };
    let program = build(&bench.data)?;

    for variant in bench.round_order(variants) {
        // The large values get new servers. A faster variant has written more small values by
        // then, so its servers would be closer to a snapshot.
        for rows in rows.chunk_by(|a, b| a.value_bytes == b.value_bytes) {
            if variant == NATS || variant == NATS_SYNCED {
                let (members, servers) =
                    start_nats(&bench.data.join("nats"), variant == NATS_SYNCED)?;
                measure_rows(bench, &program, variant, rows, &members, &servers)?;
            } else {
                let cluster =
                    bench.start(if variant == ETCD { ETCD } else { MOKV }, &[], TlsMode::Off)?;
                measure_rows(bench, &program, variant, rows, &cluster.members, &cluster.servers)?;
            }
        }
    }

    let title = "CPU time of a request from Go in µs, for all servers + the client. \
                 The ratio is with the package / without it:";
    print_table(bench, &rows, title, "total_cpu_us", &["cpu_us", "client_cpu_us"]);
    print_table(bench, &rows, "Median latency of those requests in ms:", "p50_ms", &["p50_ms"]);
    Ok(())
}

/// Prints the figures `shown` of each variant, and the ratio of the figure `compared` for mökv.
fn print_table(
    bench: &mut BenchSession<'_>,
    rows: &[GoClientRow],
    title: &str,
    compared: &str,
    shown: &[&str],
) {
    let mut lines = Vec::new();
    for row in rows {
        let median = |variant: &str, figure: &str| bench.report.median(row.name, variant, figure);
        let mut line = vec![row.name.to_owned()];
        line.push(number(median(WRAPPED, compared) / median(MOKV, compared)));

        for variant in VARIANTS {
            let figures = shown.iter().map(|figure| number(median(variant, figure)));
            line.push(Vec::from_iter(figures.filter(|text| !text.is_empty())).join(" + "));
        }
        lines.push(line);
    }
    let header = format!("request and tasks | ratio | {}", VARIANTS.join(" | "));
    bench.report.table(title, &header, &lines);
}

fn build(directory: &Path) -> Result<PathBuf> {
    let program = directory.join("go-client");
    let mut build = Command::new("go");
    build.current_dir(root().join("benches/go-client")).args(["build", "-o"]).arg(&program);
    let built = build.status().map_err(|error| format!("cannot run go: {error}"))?;
    if !built.success() {
        return Err("cannot build the program in benches/go-client".into());
    }
    Ok(program)
}

/// Starts three empty servers of NATS, and returns them after their addresses. Each is named after
/// its address, so that the Go program can find a leader.
fn start_nats(data: &Path, syncs: bool) -> Result<(Vec<String>, Vec<BenchServer>)> {
    store::empty_directory(data)?;
    let addrs = Vec::from_iter(free_ports(6).iter().map(|port| format!("127.0.0.1:{port}")));
    let (members, peers) = addrs.split_at(3);
    let routes = Vec::from_iter(peers.iter().map(|peer| format!("'nats://{peer}'"))).join(", ");
    let sync = if syncs { "sync_interval: always" } else { "" };

    let mut servers = Vec::new();
    for (at, (member, peer)) in members.iter().zip(peers).enumerate() {
        let settings = format!(
            "server_name: '{member}'\nlisten: '{member}'\n\
             jetstream {{\nstore_dir: n{at}\n{sync}\n}}\n\
             cluster {{\nname: bench\nlisten: '{peer}'\nroutes: [{routes}]\n}}\n"
        );
        let file = format!("n{at}.conf");
        fs::write(data.join(&file), settings)?;

        let mut command = Command::new("nats-server");
        command.current_dir(data).args(["-c", &file]);
        let server = BenchServer::spawn(command, data.join(format!("n{at}.log")));
        servers.push(server.map_err(|error| format!("nats-server: {error}"))?);
    }
    Ok((members.to_vec(), servers))
}

fn measure_rows(
    bench: &mut BenchSession<'_>,
    program: &Path,
    variant: &str,
    rows: &[GoClientRow],
    members: &[String],
    servers: &[BenchServer],
) -> Result<()> {
    let client = match variant {
        WRAPPED => "mokv",
        NATS | NATS_SYNCED => "nats",
        _ => "etcd",
    };

    for row in rows {
        let mut command = Command::new(program);
        command.args([
            format!("-client={client}"),
            format!("-members={}", members.join(",")),
            format!("-call={}", row.call),
            format!("-tasks={}", row.tasks),
            format!("-value-bytes={}", row.value_bytes),
            format!("-duration={}ms", bench.duration.as_millis()),
        ]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let figures = measure(&mut child, servers);
        // `wait` first closes the Go program's stdin, which makes it exit.
        let status = child.wait()?;
        if !status.success() {
            return Err(format!("{} on {variant}: the driver ended with {status}", row.name).into());
        }
        bench.report.record(row.name, variant, &figures?);
    }
    Ok(())
}

/// Starts the work of the Go program once it is ready, and returns the figures per call.
fn measure(driver: &mut Child, servers: &[BenchServer]) -> Result<[(&'static str, f64); 4]> {
    let mut lines = BufReader::new(driver.stdout.take().ok_or("its output is piped")?).lines();
    let mut next_line = || -> Result<String> { Ok(lines.next().ok_or("the driver has ended")??) };
    let server_cpu = || -> Result<Duration> {
        servers.iter().map(|server| store::cpu_of(server.process.id())).sum()
    };

    next_line()?;
    let servers_before = server_cpu()?;
    let client_before = store::cpu_of(driver.id())?;
    writeln!(driver.stdin.as_mut().ok_or("its input is piped")?)?;

    let line = next_line()?;
    let (calls, p50_ms) = line.split_once(' ').ok_or("the driver has printed no figures")?;
    let calls: usize = calls.parse()?;
    let cpu_us = micros_each(server_cpu()? - servers_before, calls);
    let client_cpu_us = micros_each(store::cpu_of(driver.id())? - client_before, calls);

    Ok([
        ("total_cpu_us", cpu_us + client_cpu_us),
        ("cpu_us", cpu_us),
        ("client_cpu_us", client_cpu_us),
        ("p50_ms", p50_ms.parse::<f64>()?),
    ])
}
