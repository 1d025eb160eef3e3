//! Measures calls with the disk and network latencies of a cloud, and compares them with their
//! theoretical minimum.
//!
//! Each member has a [`SlowDisk`] of its own, and its peers reach it through a [`DelayProxy`].
//! Clients reach all members without delay. Arrays of three are in the order of [`ROLES`].
//!
//! Each round has new servers with 10,000 keys on a journaled ext4, and both stores start with
//! etcd's flags. In `cloud-zones`, a flush takes 4 ms ± 25%, and the round trip between members is
//! 2 ms. [`ROWS`] shows how the other rows differ. In `cloud-spikes`, each disk stalls for 60 ms at
//! a time, 3% of the time.
//!
//! Calls at a given rate start at random times, without waiting for earlier responses. Their
//! latency excludes up to 2 ms by which the generator's timer is late. The output marks a row in
//! which the leader changed.

use std::net::Ipv4Addr;
use std::time::Duration;

use mokv_test_support::grpc;
use mokv_test_support::ports::free_ports;

use super::{BenchPart, BenchSession, MOKV, STORES};
use crate::channel::GrpcChannel;
use crate::disk::{FlushTiming, SlowDisk};
use crate::keys::CallWorkload::{self, Get, Put};
use crate::link::{self, DelayProxy, FAR, LinkSpeed};
use crate::load::{self, ArrivalPattern, LoadShape, quantile_ms};
use crate::report::{cell, number};
use crate::store::{self, BenchServer, BenchStore};
use crate::{Result, keys};

pub(super) const PART: BenchPart =
    BenchPart { name: "cloud", rows: || ROWS.map(|row| row.name.into()).into(), run };

const ROLES: [&str; 3] = ["leader", "follower1", "follower2"];
const LEADER: usize = 0;
const KEYS: usize = 10_000;
const CLIENTS: usize = 48;
const LARGE_KIB: [usize; 2] = [100, 1000];
/// The number of measured calls of each size and kind. One more call warms up the connection first.
const LARGE_CALLS: usize = 7;

const FLUSH: Duration = Duration::from_millis(4);
const SLOW: Duration = Duration::from_millis(60);
const NEAR: Duration = Duration::from_millis(2);

pub(super) const ZONES: CloudConditions = CloudConditions {
    flushes: [FLUSH; 3],
    stall: Duration::ZERO,
    distances: [NEAR; 3],
    disk_byte: Duration::ZERO,
    link_byte: Duration::ZERO,
};
const REGIONS: CloudConditions = CloudConditions { distances: [FAR; 3], ..ZONES };
const FAR_FOLLOWER: CloudConditions = CloudConditions { distances: [NEAR, NEAR, FAR], ..ZONES };
const SLOW_FOLLOWER: CloudConditions = CloudConditions { flushes: [FLUSH, FLUSH, SLOW], ..ZONES };
const SLOW_LEADER: CloudConditions = CloudConditions { flushes: [SLOW, FLUSH, FLUSH], ..ZONES };
const SPIKES: CloudConditions = CloudConditions { stall: SLOW, ..ZONES };

const LIGHT: CloudTraffic = CloudTraffic::Open(&[(Put, 150.0), (Get, 300.0)]);
const BUSY: CloudTraffic = CloudTraffic::Open(&[(Put, 5000.0)]);

const ROWS: [CloudRow; 13] = [
    CloudRow { name: "cloud-zones", conditions: ZONES, traffic: LIGHT, length: 4 },
    CloudRow { name: "cloud-regions", conditions: REGIONS, traffic: LIGHT, length: 4 },
    CloudRow { name: "cloud-far-follower", conditions: FAR_FOLLOWER, traffic: LIGHT, length: 4 },
    CloudRow { name: "cloud-slow-follower", conditions: SLOW_FOLLOWER, traffic: LIGHT, length: 4 },
    CloudRow { name: "cloud-slow-leader", conditions: SLOW_LEADER, traffic: LIGHT, length: 4 },
    // A disk stalls only about every two seconds, so this row needs a longer measurement.
    CloudRow { name: "cloud-spikes", conditions: SPIKES, traffic: LIGHT, length: 16 },
    CloudRow {
        name: "cloud-get-48",
        conditions: REGIONS,
        traffic: CloudTraffic::Closed(Get),
        length: 2,
    },
    CloudRow {
        name: "cloud-put-48",
        conditions: REGIONS,
        traffic: CloudTraffic::Closed(Put),
        length: 2,
    },
    CloudRow { name: "cloud-5000", conditions: ZONES, traffic: BUSY, length: 2 },
    CloudRow {
        name: "cloud-5000-slow-follower",
        conditions: SLOW_FOLLOWER,
        traffic: BUSY,
        length: 2,
    },
    CloudRow { name: "cloud-5000-slow-leader", conditions: SLOW_LEADER, traffic: BUSY, length: 2 },
    CloudRow {
        name: "cloud-large-far-client",
        conditions: ZONES,
        traffic: CloudTraffic::Large { is_far: true },
        length: 1,
    },
    CloudRow {
        name: "cloud-large-regions",
        conditions: REGIONS,
        traffic: CloudTraffic::Large { is_far: false },
        length: 1,
    },
];

struct CloudRow {
    name: &'static str,
    conditions: CloudConditions,
    traffic: CloudTraffic,
    /// The length of a measurement, as a multiple of `--seconds`.
    length: u32,
}

/// The disk and network delays of three members. The default has no delays.
#[derive(Default)]
pub(super) struct CloudConditions {
    pub(super) flushes: [Duration; 3],
    pub(super) stall: Duration,
    /// The round trip between two members is the greater of their distances.
    pub(super) distances: [Duration; 3],
    /// The time that a byte takes on each disk, and on each link.
    pub(super) disk_byte: Duration,
    pub(super) link_byte: Duration,
}

/// The load of a row, which is spread evenly over the members.
#[derive(Clone, Copy, PartialEq)]
enum CloudTraffic {
    /// An open loop: calls start at random times, with this rate per second for each kind.
    Open(&'static [(CallWorkload, f64)]),
    /// A closed loop: one call in flight for each of [`CLIENTS`].
    Closed(CallWorkload),
    /// Puts and gets of [`LARGE_KIB`] at the leader, one at a time. With `is_far`, the client is
    /// [`FAR`] away from the leader.
    Large { is_far: bool },
}

/// Three members, with their slow disks and delay proxies in the order of the servers.
pub(super) struct CloudCluster {
    /// Declared first, so that the servers are dropped before their disks.
    pub(super) store: BenchStore,
    disks: Vec<SlowDisk>,
    links: Vec<DelayProxy>,
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rows = Vec::from_iter(ROWS.iter().filter(|row| names.iter().any(|name| name == row.name)));
    for name in bench.round_order(&bench.measured()) {
        let mut cluster = CloudCluster::start(bench, name)?;
        keys::fill(&cluster.store, KEYS)?;
        for row in &rows {
            measure(bench, &mut cluster, row)
                .map_err(|error| format!("{} on {name}: {error}", row.name))?;
        }
    }

    show_latencies(bench, &rows, LIGHT, "150 puts and 300 gets per second");
    show_throughput(bench, &rows);
    show_latencies(bench, &rows, BUSY, "5,000 puts per second");
    show_large(bench, &rows);
    Ok(())
}

/// Measures one round of a row.
fn measure(bench: &mut BenchSession<'_>, cluster: &mut CloudCluster, row: &CloudRow) -> Result<()> {
    // Let the cluster recover without delays, because the previous row may have left a backlog or
    // another leader.
    cluster.set_conditions(&CloudConditions::default())?;
    cluster.store.resume()?;
    cluster.set_conditions(&row.conditions)?;

    let store = &mut cluster.store;
    let duration = bench.duration * row.length;
    match row.traffic {
        CloudTraffic::Open(rates) => {
            let _warm_up = open_loop(store, rates, bench.duration)?;
            for (call, mut times) in open_loop(store, rates, duration)? {
                let p50 = ("p50_ms", quantile_ms(&mut times, 0.5));
                let p99 = ("p99_ms", quantile_ms(&mut times, 0.99));
                bench.report.record(&format!("{}: {call}", row.name), store.name, &[p50, p99]);
            }
        }
        CloudTraffic::Closed(workload) => {
            let load = LoadShape { keys: KEYS, ..LoadShape::new(workload, CLIENTS, 1) };
            let measured = load.measure(store, &store.endpoints()?, duration)?;
            bench.report.record(row.name, store.name, &measured.figures());
        }
        CloudTraffic::Large { is_far } => {
            let addr =
                if is_far { link::distant(store.leader.clone())? } else { store.leader.clone() };
            for (call, p50_ms) in load::block_on(duration, large_calls(&addr))? {
                bench.report.record(row.name, store.name, &[(&call, p50_ms)]);
            }
        }
    }

    if store.wait_for_leader()? != store.leader {
        bench.report.record(row.name, store.name, &[("new_leader", 1.0)]);
    }
    Ok(())
}

/// Returns the latencies of each kind of call at each member, by [`call_name`].
fn open_loop(
    store: &BenchStore,
    rates: &[(CallWorkload, f64)],
    duration: Duration,
) -> Result<Vec<(String, Vec<Duration>)>> {
    let mut loops = Vec::new();
    for &(workload, per_second) in rates {
        let load = LoadShape {
            keys: KEYS,
            arrivals: ArrivalPattern::Random,
            ..LoadShape::new(workload, 1, 0)
        };
        let share = per_second / ROLES.len() as f64;
        for (role, endpoint) in store.endpoints()?.into_iter().enumerate() {
            loops.push(async move {
                let end = async {
                    tokio::time::sleep(duration).await;
                    Ok(())
                };
                let times = load.open_loop(&[endpoint], share, end).await?;
                Ok((call_name(workload, role), times))
            });
        }
    }
    load::block_on(duration, load::join(loops.into_iter()))
}

/// Returns the median latency of each kind and size of call.
async fn large_calls(addr: &str) -> Result<Vec<(String, f64)>> {
    let channel = GrpcChannel::open(Ipv4Addr::LOCALHOST, addr).await?;
    let mut medians = Vec::new();
    for kib in LARGE_KIB {
        let fields = ["large", &"v".repeat(kib << 10)];
        for (kind, path, fields) in
            [("put", keys::PUT, &fields[..]), ("get", keys::RANGE, &fields[..1])]
        {
            let body = grpc::framed(&store::request(fields));
            let mut times = Vec::new();
            for _ in 0..=LARGE_CALLS {
                times.push(channel.call(path, &body, Duration::from_secs(10)).await?);
            }
            medians.push((format!("{kind}_{kib}_ms"), quantile_ms(&mut times[1..], 0.5)));
        }
    }
    Ok(medians)
}

fn call_name(workload: CallWorkload, role: usize) -> String {
    format!("{} at {}", if workload.writes() { "put" } else { "get" }, ROLES[role])
}

impl CloudConditions {
    fn round_trip(&self, from: usize, to: usize) -> Duration {
        if from == to { Duration::ZERO } else { self.distances[from].max(self.distances[to]) }
    }

    /// Returns the theoretical minimum latency of a call at `role`: that of waiting only for the
    /// fastest majority.
    fn min_latency(&self, workload: CallWorkload, role: usize) -> Duration {
        let majority = |flushes: f64| {
            let mut times = [0, 1, 2]
                .map(|voter| self.round_trip(LEADER, voter) + self.flushes[voter].mul_f64(flushes));
            times.sort_unstable();
            times[1]
        };

        if workload.writes() {
            // A busy disk must first finish the previous flush, which is half done on average.
            self.round_trip(role, LEADER) + majority(1.5)
        } else if role == LEADER {
            majority(0.0)
        } else {
            // The follower and the leader form a majority, so one round trip suffices.
            self.round_trip(role, LEADER)
        }
    }
}

impl CloudCluster {
    /// Starts three empty members on devices without delays.
    pub(super) fn start(bench: &BenchSession<'_>, name: &'static str) -> Result<CloudCluster> {
        let data = bench.data.join(if name == MOKV { "mokv" } else { name });
        let addrs = Vec::from_iter(free_ports(6).iter().map(|port| format!("127.0.0.1:{port}")));
        let (clients, peers) = addrs.split_at(3);

        let mut disks = Vec::new();
        let mut links = Vec::new();
        for (at, peer) in peers.iter().enumerate() {
            disks.push(SlowDisk::mount("ext4", data.join(format!("disk{at}")))?);
            links.push(DelayProxy::open(peer.clone())?);
        }

        let urls = Vec::from_iter(links.iter().map(|link| format!("http://{}", link.addr)));
        let mut servers = Vec::new();
        for (at, disk) in disks.iter().enumerate() {
            let mut command = bench.linked_member(name, at, &clients[at], &peers[at], &urls);
            command.arg("--data-dir").arg(disk.path.join("data"));
            servers.push(BenchServer::spawn(command, data.join(format!("m{at}.log")))?);
        }

        let store = BenchStore::with_etcd_flags(name, servers, clients, data)?;
        Ok(CloudCluster { store, disks, links })
    }

    /// Sets the delays of all devices. The roles are in the order of [`BenchStore::endpoints`].
    pub(super) fn set_conditions(&self, conditions: &CloudConditions) -> Result<()> {
        let mut servers = [0, 1, 2];
        servers.rotate_left(self.store.leader_index()?);

        for (role, at) in servers.into_iter().enumerate() {
            let mean = conditions.flushes[role];
            self.disks[at].set(FlushTiming {
                mean,
                jitter: mean / 4,
                stall: conditions.stall,
                per_byte: conditions.disk_byte,
            })?;

            for (peer_role, peer) in servers.into_iter().enumerate() {
                let caller = self.store.servers[peer].process.id();
                let round_trip = conditions.round_trip(peer_role, role);
                self.links[at]
                    .set(caller, LinkSpeed { round_trip, per_byte: conditions.link_byte });
            }
        }
        Ok(())
    }
}

fn show_latencies(
    bench: &mut BenchSession<'_>,
    rows: &[&CloudRow],
    traffic: CloudTraffic,
    title: &str,
) {
    let mut lines = Vec::new();
    for row in rows.iter().filter(|row| row.traffic == traffic) {
        let CloudTraffic::Open(rates) = row.traffic else { continue };
        for &(workload, _) in rates {
            for role in 0..ROLES.len() {
                let name = format!("{}: {}", row.name, call_name(workload, role));
                let limit = number(row.conditions.min_latency(workload, role).as_secs_f64() * 1e3);
                let p50 = cell(bench.medians(&name, "p50_ms"));
                let p99 = cell(bench.medians(&name, "p99_ms"));
                lines.push(vec![name, limit, p50, p99, new_leaders(bench, row)]);
            }
        }
    }

    let title = format!("{title}, {}. A far or slow follower is follower2:", bench.legend());
    bench.report.table(&title, "request | limit, ms | p50, ms | p99, ms | leader changed", &lines);
}

fn show_throughput(bench: &mut BenchSession<'_>, rows: &[&CloudRow]) {
    let mut lines = Vec::new();
    for row in rows {
        let CloudTraffic::Closed(workload) = row.traffic else { continue };
        let of_client =
            |client| 1.0 / row.conditions.min_latency(workload, client % ROLES.len()).as_secs_f64();
        let rates = bench.medians(row.name, "per_second");
        lines.push(vec![
            row.name.to_owned(),
            number((0..CLIENTS).map(of_client).sum()),
            cell(rates),
            cell([rates[0] / rates[1], rates[0] / rates[2]]),
            cell(bench.medians(row.name, "cpu_us")),
            new_leaders(bench, row),
        ]);
    }

    let title = format!("{CLIENTS} clients, members {FAR:?} apart, {}:", bench.legend());
    let header = "row | limit, requests/s | requests/s | mökv's ratio | CPU per request, µs | leader changed";
    bench.report.table(&title, header, &lines);
}

fn show_large(bench: &mut BenchSession<'_>, rows: &[&CloudRow]) {
    let mut lines = Vec::new();
    for row in rows.iter().filter(|row| matches!(row.traffic, CloudTraffic::Large { .. })) {
        for kib in LARGE_KIB {
            let p50 = |kind| cell(bench.medians(row.name, &format!("{kind}_{kib}_ms")));
            lines.push(vec![row.name.to_owned(), kib.to_string(), p50("put"), p50("get")]);
        }
    }

    let title = format!("Large values over {FAR:?}, {}:", bench.legend());
    bench.report.table(&title, "row | KiB | put, ms | get, ms", &lines);
}

/// Lists the stores that ended any round of `row` with another leader.
fn new_leaders(bench: &BenchSession<'_>, row: &CloudRow) -> String {
    let has_changed = |store: &&str| !bench.report.median(row.name, store, "new_leader").is_nan();
    Vec::from_iter(STORES.into_iter().filter(has_changed)).join(", ")
}
