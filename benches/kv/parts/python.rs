//! Measures the Python package in `client/python`, beside aetcd and etcd3gw on etcd, and valkey-py.
//!
//! `benches/python-client/load.py` generates the load, and measures its own CPU time. It runs in
//! the interpreter that `MOKV_BENCH_PYTHON` names, which must have all four libraries.

use std::env;
use std::process::{Command, Stdio};

use mokv_test_support::environment::root;

use super::{BenchPart, BenchSession, ETCD, MOKV};
use crate::Result;
use crate::report::number;
use crate::store::{BenchStore, TlsMode};
use crate::valkey::ValkeyCluster;

pub(super) const PART: BenchPart =
    BenchPart { name: "python", rows: || ROWS.map(|row| format!("{PREFIX}{row}")).into(), run };

/// Precedes the rows of the load generator in the names of this part's rows.
const PREFIX: &str = "python-";
/// The watches stay open, so their row is the last.
const ROWS: [&str; 14] = [
    "threads-get-1",
    "threads-get-16",
    "threads-set-1",
    "threads-set-16",
    "tasks-get-1",
    "tasks-get-50",
    "tasks-get-1000",
    "tasks-set-1",
    "tasks-set-50",
    "tasks-set-1000",
    "tasks-list-1",
    "tasks-get256k-1",
    "tasks-set256k-1",
    "tasks-watch-50",
];
const VALKEY: &str = "Valkey";
/// The names of the libraries in the load generator. The first is compared with the others.
const LIBRARIES: [&str; 4] = ["mokv", "aetcd", "etcd3gw", "valkey"];

fn run(bench: &mut BenchSession<'_>, rows: &[String]) -> Result<()> {
    let stores: &[&'static str] =
        if bench.measured().contains(&ETCD) { &[MOKV, ETCD, VALKEY] } else { &[MOKV] };

    for name in bench.round_order(stores) {
        if name == VALKEY {
            let cluster = ValkeyCluster::start_empty(&bench.data.join("valkey"), &[])?;
            measure(bench, "valkey", &cluster.primary, rows)?;
            continue;
        }

        let cluster = bench.start(name, &[], TlsMode::Off)?;
        if name == MOKV {
            measure(bench, "mokv", &cluster.members.join(","), rows)?;
        } else {
            measure(bench, "aetcd", &cluster.leader, rows)?;
            measure(bench, "etcd3gw", &http_address_of_leader(&cluster)?, rows)?;
        }
    }

    print_table(bench, rows, "per_second", "Operations per second from Python");
    print_table(bench, rows, "client_cpu_us", "The client's CPU time per operation in µs");
    Ok(())
}

/// Returns the address of etcd's JSON gateway, which has its own port.
fn http_address_of_leader(etcd: &BenchStore) -> Result<String> {
    let leader = &etcd.servers[etcd.leader_index()?];
    let mut flags = leader.command.get_args().filter_map(|flag| flag.to_str());
    let address = flags.find_map(|flag| flag.strip_prefix("--listen-client-http-urls=http://"));
    Ok(address.ok_or("etcd has no port for HTTP")?.to_owned())
}

/// Runs the load generator with one library, and records the rows that the library supports.
fn measure(
    bench: &mut BenchSession<'_>,
    library: &str,
    addresses: &str,
    rows: &[String],
) -> Result<()> {
    let python = env::var_os("MOKV_BENCH_PYTHON")
        .ok_or("MOKV_BENCH_PYTHON is not set; run `make bench PARTS=python`")?;
    let output = Command::new(python)
        .arg(root().join("benches/python-client/load.py"))
        .args([library, addresses])
        .arg(bench.duration.as_secs_f64().to_string())
        .args(rows.iter().filter_map(|row| row.strip_prefix(PREFIX)))
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cannot run MOKV_BENCH_PYTHON: {error}"))?;
    if !output.status.success() {
        return Err(format!("the load of {library} ended with {}", output.status).into());
    }

    for line in String::from_utf8(output.stdout)?.lines() {
        let fields = Vec::from_iter(line.split(' '));
        let [row, rate, cpu_us] = fields[..] else {
            return Err(format!("the load of {library} has printed: {line}").into());
        };
        let figures =
            [("per_second", rate.parse::<f64>()?), ("client_cpu_us", cpu_us.parse::<f64>()?)];
        bench.report.record(&format!("{PREFIX}{row}"), library, &figures);
    }
    Ok(())
}

/// Prints one figure of each library, and the package's ratio to each of the others.
fn print_table(bench: &mut BenchSession<'_>, rows: &[String], figure: &str, title: &str) {
    let mut lines = Vec::new();
    for row in rows {
        let [own, others @ ..] = LIBRARIES.map(|library| bench.report.median(row, library, figure));
        let mut line = vec![row.clone(), number(own)];
        line.extend(others.map(|other| match other.is_nan() {
            true => String::new(),
            false => format!("{} ({})", number(other), number(own / other)),
        }));
        lines.push(line);
    }

    let title = format!("{title}. In parentheses is the package's figure divided by that one:");
    let header = "row | mokv | aetcd on etcd | etcd3gw on etcd | valkey-py";
    bench.report.table(&title, header, &lines);
}
