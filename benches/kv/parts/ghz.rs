//! Measures puts and gets of etcd's API with ghz, a stock load generator on grpc-go.
//!
//! ghz takes one address, so all its connections go to the leader. It reads encoded requests from a
//! file, with the same keys and values as in the other benchmarks. Its request templates are not
//! used, because they cost CPU time for each call.
//!
//! The servers' CPU time includes their idle time while ghz starts and writes its report.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use mokv_test_support::environment::root;
use serde_json::Value;

use super::{BenchPart, BenchSession};
use crate::Result;
use crate::keys;
use crate::keys::CallWorkload::{Get, Put};
use crate::load::{self, LoadShape, WARM_UP_DIVISOR, micros_each};
use crate::report::{cell, number};
use crate::store::{BenchStore, TlsMode};

pub(super) const PART: BenchPart = BenchPart { name: "ghz", rows: || LOADS.map(name).into(), run };

/// The same load shapes as in `make ghz` and in the benchmark `table`. Gets come first, because
/// they cause less background work.
const LOADS: [LoadShape; 4] = [
    LoadShape::new(Get, 5, 10),
    LoadShape::new(Get, 24, 40),
    LoadShape::new(Put, 5, 10),
    LoadShape::new(Put, 24, 40),
];
/// A measurement takes this many times the usual duration, so that ghz's start-up time matters
/// little.
const LENGTH: u32 = 3;

/// The result of one run of ghz, in which all calls succeeded.
struct GhzSummary {
    calls: usize,
    per_second: f64,
    p99_ms: f64,
}

fn call(load: LoadShape) -> &'static str {
    if load.workload == Put { "put" } else { "get" }
}

fn name(load: LoadShape) -> String {
    format!("ghz-{}-{load}", call(load))
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let loads = Vec::from_iter(LOADS.into_iter().filter(|load| names.contains(&name(*load))));
    for store_name in bench.round_order(&bench.measured()) {
        let store = bench.start_filled(store_name, &[], TlsMode::Off)?;
        for &load in &loads {
            let figures = measure(load, &store, LENGTH * bench.duration)
                .map_err(|error| format!("{} on {store_name}: {error}", name(load)))?;
            bench.report.record(&name(load), store_name, &figures);
        }
    }

    let line = |&load: &LoadShape| {
        let [rate, p99, cpu] =
            ["per_second", "p99_ms", "cpu_us"].map(|figure| bench.medians(&name(load), figure));
        vec![
            format!("{} {load}", call(load)),
            cell(rate),
            cell([rate[0] / rate[1], rate[0] / rate[2]]),
            cell(p99),
            cell(cpu),
            number(cpu[0] / cpu[1]),
            number(cpu[2] / cpu[0]),
        ]
    };
    let lines = Vec::from_iter(loads.iter().map(line));
    let header = "connections x requests | requests/s | ratio | p99, ms | CPU per request, µs \
                  | of the baseline | etcd's ratio";
    bench.report.table(
        &format!("Requests of ghz at the leader, {}:", bench.legend()),
        header,
        &lines,
    );
    Ok(())
}

/// Measures the CPU time of all servers. Checks that the store has applied each write once.
fn measure(
    load: LoadShape,
    store: &BenchStore,
    duration: Duration,
) -> Result<[(&'static str, f64); 3]> {
    let leader = store.endpoints()?.swap_remove(0);
    let revision = || load::block_on(duration, async { Ok(keys::revisions(&leader, 0).await?.0) });
    let requests = store.data.join("requests");

    store.settle()?;
    fs::write(&requests, random_requests(load))?;
    ghz(load, &leader.addr, &requests, duration / WARM_UP_DIVISOR)?;

    // Choose new keys, because those of the warm-up are now in the CPU caches.
    fs::write(&requests, random_requests(load))?;
    let revision_before = revision()?;
    let cpu_before = store.cpu()?;
    let GhzSummary { calls, per_second, p99_ms } = ghz(load, &leader.addr, &requests, duration)?;
    let cpu_us = micros_each(store.cpu()? - cpu_before, calls);

    load.check_writes(calls, revision()? - revision_before)?;
    Ok([("per_second", per_second), ("p99_ms", p99_ms), ("cpu_us", cpu_us)])
}

/// Returns length-delimited requests for uniformly chosen keys. ghz cycles through them.
fn random_requests(load: LoadShape) -> Vec<u8> {
    let mut prng = load::fresh_prng();
    let mut message = Vec::new();
    let mut requests = Vec::new();
    for _ in 0..load.keys {
        load.workload.request(prng.below(load.keys as u64) as usize, &[], &mut message);
        prost::encoding::encode_varint(message.len() as u64, &mut requests);
        requests.extend(&message);
    }
    requests
}

/// Runs ghz: the executable in `$GHZ`, which `make bench` sets, or else the one in `PATH`.
fn ghz(load: LoadShape, addr: &str, requests: &Path, duration: Duration) -> Result<GhzSummary> {
    let program = env::var_os("GHZ").unwrap_or_else(|| "ghz".into());
    let output = Command::new(&program)
        .args(["--insecure", "--format=json", "--disable-template-data"])
        // Pass the proto file, because etcd has no gRPC reflection.
        .args(["--proto=etcd/rpc.proto", "--import-paths"])
        .arg(root().join("proto"))
        .args(["--call", &load.workload.path()[1..], "--binary-file"])
        .arg(requests)
        .arg(format!("--connections={}", load.connections))
        .arg(format!("--concurrency={}", load.connections * load.calls))
        .arg(format!("--duration={}ms", duration.as_millis()))
        // Wait for the last calls, which ghz would cancel by default.
        .args(["--duration-stop=wait", addr])
        .output()
        .map_err(|error| format!("cannot run {}: {error}", program.display()))?;

    if !output.status.success() {
        return Err(
            format!("ghz failed: {}", String::from_utf8_lossy(&output.stderr).trim()).into()
        );
    }

    let report: Value = serde_json::from_slice(&output.stdout)?;
    let errors = &report["errorDistribution"];
    if errors.as_object().is_some_and(|errors| !errors.is_empty()) {
        return Err(format!("calls of ghz failed: {errors}").into());
    }
    Ok(summary(&report).ok_or("ghz reports too few calls; raise --seconds")?)
}

fn summary(report: &Value) -> Option<GhzSummary> {
    let quantiles = report["latencyDistribution"].as_array()?;
    let p99 = quantiles.iter().find(|quantile| quantile["percentage"] == 99)?;
    Some(GhzSummary {
        calls: report["statusCodeDistribution"]["OK"].as_u64()? as usize,
        per_second: report["rps"].as_f64()?,
        p99_ms: p99["latency"].as_f64()? / 1e6,
    })
}
