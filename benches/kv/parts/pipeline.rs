//! Measures a Rust program with one `Client`, whose concurrent calls go through pipelines, and
//! compares it with Valkey.

use std::time::{Duration, Instant};

use ::mokv::prng::Prng;
use mokv_client::{Client, Options};

use super::{BASELINE, BenchPart, BenchSession, MOKV};
use crate::keys::{self, CallWorkload, KEYS};
use crate::report::cell;
use crate::store::{self, BenchStore, TlsMode};
use crate::valkey::ValkeyCluster;
use crate::{Result, link, load};

pub(super) const PART: BenchPart =
    BenchPart { name: "pipeline", rows: || ROWS.map(|row| row.name.to_owned()).into(), run };

const VALKEY: &str = "Valkey";
const UNARY: &str = "mökv without pipelines";
const ROWS: [PipelineRow; 6] = [
    PipelineRow { name: "client-get-1", workload: CallWorkload::Get, tasks: 1, is_far: false },
    PipelineRow {
        name: "client-get-1000",
        workload: CallWorkload::Get,
        tasks: 1000,
        is_far: false,
    },
    PipelineRow { name: "client-put-1", workload: CallWorkload::Put, tasks: 1, is_far: false },
    PipelineRow {
        name: "client-put-1000",
        workload: CallWorkload::Put,
        tasks: 1000,
        is_far: false,
    },
    PipelineRow {
        name: "client-far-put-1000",
        workload: CallWorkload::Put,
        tasks: 1000,
        is_far: true,
    },
    PipelineRow {
        name: "client-far-put4k-200",
        workload: CallWorkload::LargePut,
        tasks: 200,
        is_far: true,
    },
];

#[derive(Clone, Copy)]
struct PipelineRow {
    name: &'static str,
    workload: CallWorkload,
    tasks: u64,
    /// If set, the client reaches only the leader, with a round trip of 30 ms.
    is_far: bool,
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rows =
        Vec::from_iter(ROWS.into_iter().filter(|row| names.iter().any(|name| name == row.name)));
    let other = if bench.measured().contains(&BASELINE) { BASELINE } else { UNARY };
    let variants = [MOKV, other, VALKEY];
    for variant in bench.round_order(&variants[..if bench.options.alone { 1 } else { 3 }]) {
        if variant == VALKEY {
            let valkey = ValkeyCluster::start(&bench.data.join("valkey"))?;
            for row in rows.iter().filter(|candidate| !candidate.is_far) {
                let figures = valkey.measure(row.workload, row.tasks, bench.duration)?;
                bench.report.record(row.name, variant, &figures);
            }
            continue;
        }

        let store =
            bench.start_filled(if variant == UNARY { MOKV } else { variant }, &[], TlsMode::Off)?;
        for row in &rows {
            store.settle()?;
            let measuring = row.measure(&store, variant != UNARY, bench.duration);
            bench.report.record(row.name, variant, &load::block_on(bench.duration, measuring)?);
        }
    }

    let line = |row: &PipelineRow| {
        let [rate, p99, cpu, client] = ["per_second", "p99_ms", "cpu_us", "client_cpu_us"]
            .map(|figure| variants.map(|variant| bench.report.median(row.name, variant, figure)));
        let [faster, cheaper] = [rate, cpu].map(|figures| cell([figures[0] / figures[1]]));
        vec![row.name.to_owned(), cell(rate), faster, cell(p99), cell(cpu), cheaper, cell(client)]
    };
    let title = format!(
        "One Rust client, {}. Valkey has two replicas and `appendfsync always`, but waits for no replica, \
         and its reads are not linearizable:",
        variants.join(" / ")
    );
    let header = "request and tasks | requests/s | ratio | p99, ms | CPU per request, µs | ratio | client's CPU, µs";
    bench.report.table(&title, header, &Vec::from_iter(rows.iter().map(line)));
    Ok(())
}

impl PipelineRow {
    async fn measure(
        self,
        store: &BenchStore,
        pipelines: bool,
        duration: Duration,
    ) -> Result<[(&'static str, f64); 4]> {
        let addr =
            if self.is_far { link::distant(store.leader.clone())? } else { store.leader.clone() };
        let client =
            Client::connect([addr], Options { discover: !self.is_far, ..<_>::default() }).await?;
        let client = if pipelines { client } else { client.without_pipelining() };

        self.calls(&client, duration / 4).await?;
        let leader = &store.endpoints()?[0];
        let before = keys::revisions(leader, 0).await?.0;

        let own_cpu = || store::cpu_of(std::process::id());
        let began = Instant::now();
        let cpu = store.cpu()?;
        let client_cpu = own_cpu()?;
        let mut times = self.calls(&client, duration).await?;
        let figures = [
            ("per_second", times.len() as f64 / began.elapsed().as_secs_f64()),
            ("cpu_us", load::micros_each(store.cpu()? - cpu, times.len())),
            ("client_cpu_us", load::micros_each(own_cpu()? - client_cpu, times.len())),
            ("p99_ms", load::quantile_ms(&mut times, 0.99)),
        ];

        let answered = if self.workload.writes() { times.len() as i64 } else { 0 };
        match keys::revisions(leader, 0).await?.0 - before {
            written if written == answered => Ok(figures),
            written => Err(format!("{answered} writes were answered, {written} applied").into()),
        }
    }

    /// Returns the latencies of a closed loop.
    async fn calls(self, client: &Client, duration: Duration) -> Result<Vec<Duration>> {
        let end = Instant::now() + duration;
        let mut seeds = Prng::new(duration.as_micros() as u64);
        let task = |_| {
            let client = client.clone();
            let mut prng = Prng::new(seeds.next_u64());
            async move {
                let mut times = Vec::new();
                let mut now = Instant::now();
                while now < end {
                    let key = prng.below(KEYS as u64) as usize;
                    if self.workload.writes() {
                        client.set(keys::name(key), self.workload.value(key)).await?;
                    } else {
                        client.get(keys::name(key)).await?;
                    }
                    let began = std::mem::replace(&mut now, Instant::now());
                    times.push(now - began);
                }
                Ok::<_, mokv_client::Error>(times)
            }
        };
        let all = tokio::task::JoinSet::from_iter((0..self.tasks).map(task)).join_all().await;
        Ok(all.into_iter().collect::<std::result::Result<Vec<_>, _>>()?.concat())
    }
}
