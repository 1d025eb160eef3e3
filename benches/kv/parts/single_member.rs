//! Measures sequential puts to a single member whose disk has slow flushes.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mokv_client::{Client, Options};
use mokv_test_support::ports::free_ports;
use prost::Message;

use super::{BenchPart, BenchSession, ETCD};
use crate::disk::{FlushTiming, SlowDisk};
use crate::http2::{BenchEndpoint, GrpcConnection};
use crate::keys;
use crate::report::{cell, number};
use crate::store::{self, BenchServer};
use crate::{Result, etcd, load};

pub(super) const SLOW_DISK: BenchPart = BenchPart {
    name: "slow-disk",
    rows: || vec!["slow-ext4".into(), "slow-xfs".into()],
    run: slow_disk,
};

const FLUSH: Duration = Duration::from_millis(5);
const LONE_PUTS: usize = 200;
const LIMIT: Duration = Duration::from_hours(1);

fn slow_disk(bench: &mut BenchSession<'_>, rows: &[String]) -> Result<()> {
    for row in rows {
        let disk = SlowDisk::mount(row.trim_start_matches("slow-"), bench.data.join(row))?;
        disk.set(FlushTiming { mean: FLUSH, ..FlushTiming::default() })?;

        for name in bench.round_order(&bench.measured()) {
            let mut times = lone_puts(bench, name, &disk.path.join("member"))?;
            let p50 = ("p50_ms", load::quantile_ms(&mut times, 0.5));
            let p99 = ("p99_ms", load::quantile_ms(&mut times, 0.99));
            bench.report.record(row, name, &[p50, p99]);
        }
    }

    let line = |row: &String| {
        let [p50, p99] = ["p50_ms", "p99_ms"].map(|figure| bench.medians(row, figure));
        let ratio = p50[0] / p50[2];
        vec![row.clone(), cell(p50), cell(p99), number(ratio)]
    };
    let title =
        format!("Lone puts to one member, with a journal and flushes of 5 ms, {}:", bench.legend());
    let lines = Vec::from_iter(rows.iter().map(line));
    bench.report.table(&title, "filesystem | p50, ms | p99, ms | of etcd's p50", &lines);
    Ok(())
}

fn lone_puts(bench: &BenchSession<'_>, name: &str, data: &Path) -> Result<Vec<Duration>> {
    let (server, addr) = start(bench, name, &["--shards=1"], data)?;
    // Only the second half of the puts counts, because both stores prepare log files just after
    // their start.
    let mut times = load::block_on(LIMIT, async {
        let mut connection = GrpcConnection::open(&BenchEndpoint::plain(&addr), keys::PUT).await?;
        let mut times = Vec::new();
        for key in 0..2 * LONE_PUTS {
            let began = Instant::now();
            connection.call(&keys::put(key).encode_to_vec()).await?;
            times.push(began.elapsed());
        }
        Ok(times)
    })?;
    drop(server);
    Ok(times.split_off(LONE_PUTS))
}

/// Starts a single-member cluster in an empty directory, and returns the server and its address.
/// `flags` apply only to mökv.
pub(super) fn start(
    bench: &BenchSession<'_>,
    name: &str,
    flags: &[&str],
    data: &Path,
) -> Result<(BenchServer, String)> {
    store::empty_directory(data)?;
    resume(bench, name, flags, data)
}

/// Like `start`, but keeps the contents of the directory.
pub(super) fn resume(
    bench: &BenchSession<'_>,
    name: &str,
    flags: &[&str],
    data: &Path,
) -> Result<(BenchServer, String)> {
    let ports = free_ports(3);
    let [addr, peer] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    let mut command = Command::new(bench.program(name));
    if name == ETCD {
        let urls = [("listen-client", &addr), ("advertise-client", &addr), ("listen-peer", &peer)];
        command.args(urls.map(|(flag, addr)| format!("--{flag}-urls=http://{addr}")));
        command.arg(etcd::http_port_flag()).arg("--quota-backend-bytes=6442450944");
    } else {
        command.args(["serve", "--bootstrap", "--bind-addr", &peer]).args(flags);
        command.args([format!("--rpc-port={}", ports[0]), format!("--metrics-port={}", ports[2])]);
    }
    command.arg("--data-dir").arg(data);
    let server = BenchServer::spawn(command, bench.data.join("member.log"))?;
    store::retry(|| store::call(&addr, keys::RANGE, &store::request(&["any"])))?;
    Ok((server, addr))
}

/// Returns a client whose timeouts suit a saturated member.
pub(super) fn connect(addr: &str) -> Result<Client> {
    let options = Options {
        timeout: Duration::from_mins(1),
        try_timeout: Duration::from_mins(1),
        ..Options::default()
    };
    Ok(Client::new([addr], options)?)
}
