//! Measures the cost of prefix quotas: puts under a hundred quotas, and setting a new quota on ten
//! million keys.
//!
//! Only mökv gets the quotas, so another build as the baseline shows the cost of a put without
//! them.

use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::StatusResponse;
use mokv::proto::mokv::v1::{SetQuotaRequest, SetQuotaResponse};
use prost::Message;

use super::{BenchPart, BenchSession, MOKV};
use crate::http2::{BenchEndpoint, GrpcConnection};
use crate::keys::{self, CallWorkload, KEYS, PAYLOAD_BYTES, PUT};
use crate::load::{self, LoadShape, quantile_ms};
use crate::report::{cell, number};
use crate::store::{BenchStore, TlsMode};
use crate::{Result, store};

pub(super) const PART: BenchPart =
    BenchPart { name: "quotas", rows: || vec![PUTS.into(), NEW.into()], run };

const PUTS: &str = "quotas-put";
const NEW: &str = "quotas-new";
const SET_QUOTA: &str = "/mokv.v1.Admin/SetQuota";
const QUOTAS: usize = 100;
/// The length of a prefix that a thousand consecutive keys share.
const PREFIX_DIGITS: usize = 13;
/// A quota that is larger than the data of any row.
const AMPLE_BYTES: u64 = 1 << 40;
/// The time for which puts continue after the quota is set, because the other members may still be
/// counting its keys.
const AFTERMATH: Duration = Duration::from_secs(2);

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    names.iter().try_for_each(|name| if name == PUTS { puts(bench) } else { new_quota(bench) })
}

pub(super) fn set(addr: &str, prefix: &str, quota_bytes: u64) -> Result<()> {
    store::call(addr, SET_QUOTA, &request(prefix, quota_bytes)).map(drop)
}

fn request(prefix: &str, quota_bytes: u64) -> Vec<u8> {
    SetQuotaRequest { prefix: prefix.to_owned().into(), quota_bytes }.encode_to_vec()
}

fn puts(bench: &mut BenchSession<'_>) -> Result<()> {
    let load = LoadShape::new(CallWorkload::Put, 24, 40);
    for name in bench.round_order(&bench.measured()) {
        let store = bench.start_filled(name, &[], TlsMode::Off)?;
        for first in (0..KEYS).step_by(KEYS / QUOTAS).filter(|_| name == MOKV) {
            set(&store.leader, &keys::name(first)[..PREFIX_DIGITS], AMPLE_BYTES)?;
        }
        let measured = load.measure(&store, &store.endpoints()?, bench.duration)?;
        bench.report.record(PUTS, name, &measured.figures());
    }

    let cells = ["per_second", "p99_ms", "cpu_us"].map(|figure| cell(bench.medians(PUTS, figure)));
    let title = format!("Puts under {QUOTAS} quotas, {}:", bench.legend());
    let line = [vec![format!("put {load}")], cells.into()].concat();
    bench.report.table(&title, "load | requests/s | p99, ms | CPU per request, µs", &[line]);
    Ok(())
}

/// Sets a quota on all keys, with a longer prefix in each round. Fails if that causes an election.
fn new_quota(bench: &mut BenchSession<'_>) -> Result<()> {
    let count = bench.options.keys.map_or(10_000_000, usize::from);
    let store = bench.start(MOKV, &[], TlsMode::Off)?;
    keys::fill(&store, count)?;

    let shared_digits = keys::name(count - 1).bytes().take_while(|digit| *digit == b'0').count();
    for digits in (1..=shared_digits).take(bench.rounds) {
        store.settle()?;
        let before = term(&store)?;
        let figures = load::block_on(AFTERMATH, set_beside_puts(&store, digits, count))?;
        if term(&store)? != before {
            return Err("the new quota has caused an election".into());
        }
        bench.report.record(NEW, MOKV, &figures);
    }

    let cells = ["answer_ms", "longest_put_ms"]
        .map(|figure| number(bench.report.median(NEW, MOKV, figure)));
    let line = [vec![number(count as f64)], cells.into()].concat();
    let header = "keys | answered after, ms | longest put meanwhile, ms";
    bench.report.table("A new quota, without an election:", header, &[line]);
    Ok(())
}

/// Sets a quota on the prefix of `digits` zeros, while another client repeatedly puts one key.
async fn set_beside_puts(
    store: &BenchStore,
    digits: usize,
    count: usize,
) -> Result<[(&'static str, f64); 2]> {
    let leader = BenchEndpoint::plain(&store.leader);
    let mut setter = GrpcConnection::open(&leader, SET_QUOTA).await?;
    let mut putter = GrpcConnection::open(&leader, PUT).await?;
    let mut latencies = Vec::new();

    let set = async {
        let began = Instant::now();
        let response = setter.call(&request(&"0".repeat(digits), AMPLE_BYTES)).await?;
        let answered = began.elapsed();
        if SetQuotaResponse::decode(&response[..])?.size_bytes < (count * PAYLOAD_BYTES) as u64 {
            return Err("the new quota has missed keys".into());
        }
        tokio::time::sleep(AFTERMATH).await;
        Ok(answered)
    };
    let put = async {
        loop {
            let began = Instant::now();
            putter.call(&store::request(&["other", "v"])).await?;
            latencies.push(began.elapsed());
        }
    };
    let answered: Result<Duration> =
        tokio::select! { result = set => result, result = put => result };

    let answer_ms = answered?.as_secs_f64() * 1e3;
    Ok([("answer_ms", answer_ms), ("longest_put_ms", quantile_ms(&mut latencies, 1.0))])
}

fn term(store: &BenchStore) -> Result<u64> {
    let response = store::call(&store.leader, "/etcdserverpb.Maintenance/Status", &[])?;
    Ok(store::decode::<StatusResponse>(&response)?.raft_term)
}
