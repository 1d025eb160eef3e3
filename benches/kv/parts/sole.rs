//! Measures one member: lone puts on a disk with slow flushes, and how time and memory grow with the data.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mokv_client::{Client, Keys, Options, RangeRequest};
use mokv_test_support::binary;
use mokv_test_support::ports::free_ports;
use prost::Message;

use super::{Bench, ETCD, MOKV, Part};
use crate::disk::{Disk, Flush};
use crate::http2::{Connection, Endpoint};
use crate::keys::{self, Workload};
use crate::report::{cell, number};
use crate::store::{self, Server};
use crate::{Result, etcd, http2, load};

pub(super) const SLOW_DISK: Part = Part {
    name: "slow-disk",
    rows: || vec!["slow-ext4".into(), "slow-xfs".into()],
    run: slow_disk,
};
pub(super) const SCALE: Part = Part { name: "scale", rows: || vec!["scale".into()], run: scale };

const FLUSH: Duration = Duration::from_millis(5);
const LONE_PUTS: usize = 200;
const VALUE_BYTES: u64 = 4096;
const CALLERS: usize = 128;
const LIMIT: Duration = Duration::from_secs(3600);

fn slow_disk(bench: &mut Bench<'_>, rows: &[String]) -> Result<()> {
    for row in rows {
        let disk = Disk::mount(row.trim_start_matches("slow-"), bench.data.join(row))?;
        disk.set(Flush { mean: FLUSH, ..Flush::default() })?;

        for name in bench.turns(&bench.measured()) {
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

fn lone_puts(bench: &Bench<'_>, name: &str, data: &Path) -> Result<Vec<Duration>> {
    let (server, addr) = start(bench, name, data, &[])?;
    // Both stores prepare files of the log after their start.
    let mut times = load::block_on(LIMIT, async {
        let mut connection = Connection::open(&Endpoint::plain(&addr), keys::PUT).await?;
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

fn scale(bench: &mut Bench<'_>, _: &[String]) -> Result<()> {
    let (mut lines, mut sizes) = (Vec::new(), bench.options.sizes.clone());
    sizes.extend(sizes.is_empty().then_some([1_000_000_000, 10_000_000_000]).into_iter().flatten());
    for bytes in sizes {
        let gb = bytes as f64 / 1e9;
        let figures = measure_size(bench, bytes)?.map(|(name, value)| (name, value / gb));
        bench.report.record(&format!("scale-{gb}GB"), MOKV, &figures);
        lines.push([gb].into_iter().chain(figures.map(|it| it.1)).map(number).collect());
    }
    let header = "GB | fill, s | resident GB | overwrite, s | backup, s | peak GB | restart, s | its peak GB";
    bench.report.table("One member, for each GB of values:", header, &lines);
    Ok(())
}

fn measure_size(bench: &Bench<'_>, bytes: u64) -> Result<[(&'static str, f64); 7]> {
    let (data, count) = (bench.data.join("member"), (bytes / VALUE_BYTES) as usize);
    let (mut server, addr) =
        start(bench, MOKV, &data, &[format!("--max-memory-bytes={}", bytes * 8 / 5)])?;
    let memory_gb =
        |it: &Server, field| store::memory_of(it.process.id(), field).map(|it| it as f64 / 1e9);
    let client = || Client::new([&addr], Options { timeout: LIMIT, ..Options::default() });
    let status = || load::block_on(LIMIT, async { Ok(client()?.status(&addr).await?) });
    let fill_s = timed(|| put(&addr, 0..count))?;
    let (resident_gb, filled, mut puts) = (memory_gb(&server, "VmRSS")?, status()?.last_index, 0);
    let overwrite_s = timed(|| {
        while status()?.snapshot_index <= filled {
            put(&addr, (puts..puts + count / 50).map(|it| it % count))?;
            puts += count / 50;
        }
        Ok(())
    })?;
    let file = bench.data.join("backup");
    let backup_s = timed(|| {
        let mut command = Command::new(binary::mokv());
        let saved = command.args(["snapshot", "save", "--endpoints", &addr]).arg(&file).output()?;
        saved.status.success().then_some(()).ok_or_else(|| format!("{saved:?}").into())
    })?;
    fs::remove_file(file)?;
    let (peak_gb, revision) = (memory_gb(&server, "VmHWM")?, status()?.revision);
    server.kill();
    let restart_s = timed(|| {
        server.start()?;
        let all = RangeRequest::new(Keys::prefix("")).count_only();
        let found = load::block_on(LIMIT, async { Ok(client()?.range(all).await?) })?;
        let is_whole = (found.count as usize, found.revision()) == (count, revision);
        is_whole.then_some(()).ok_or_else(|| format!("after the restart: {found:?}").into())
    })?;
    let restart_gb = memory_gb(&server, "VmHWM")?;
    server.kill();
    fs::remove_dir_all(data)?;
    Ok([
        ("fill_s", fill_s),
        ("resident_gb", resident_gb),
        ("overwrite_s", overwrite_s * count as f64 / puts as f64),
        ("backup_s", backup_s),
        ("peak_gb", peak_gb),
        ("restart_s", restart_s),
        ("restart_peak_gb", restart_gb),
    ])
}

/// Starts a cluster of one in an empty directory. Returns it with its address. Only mökv takes `flags`.
fn start(bench: &Bench<'_>, name: &str, data: &Path, flags: &[String]) -> Result<(Server, String)> {
    store::empty_directory(data)?;
    let ports = free_ports(3);
    let [addr, peer] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    let mut command = Command::new(bench.program(name));
    if name == ETCD {
        let urls = [("listen-client", &addr), ("advertise-client", &addr), ("listen-peer", &peer)];
        command.args(urls.map(|(flag, addr)| format!("--{flag}-urls=http://{addr}")));
        command.arg(etcd::http_port_flag());
    } else {
        command.args(["serve", "--bootstrap", "--shards=1", "--bind-addr", &peer]).args(flags);
        command.args([format!("--rpc-port={}", ports[0]), format!("--metrics-port={}", ports[2])]);
    }
    command.arg("--data-dir").arg(data);
    let server = Server::spawn(command, bench.data.join("member.log"))?;
    store::retry(|| store::call(&addr, keys::RANGE, &store::request(&["any"])))?;
    Ok((server, addr))
}

fn put(addr: &str, mut keys: impl Iterator<Item = usize>) -> Result<()> {
    let next = |_, _: Option<&[u8]>| {
        let mut message = Vec::new();
        Workload::LargePut.request(keys.next()?, &[], &mut message);
        Some(message)
    };
    load::block_on(LIMIT, http2::call(addr, keys::PUT, CALLERS, next)).map(drop)
}

/// Returns the seconds that `work` takes.
fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let began = Instant::now();
    work().map(|()| began.elapsed().as_secs_f64())
}
