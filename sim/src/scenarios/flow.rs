//! Scenarios that check write latency under load, over a wide range of disks and links, with the
//! production flow control limits.
//!
//! A seed draws the [`Environment`] of three members. Clients then send a third of the load that
//! the fastest majority can sustain. Each put must succeed within [`FACTOR`] times its *physical
//! limit*: the time that the round trips, two flushes and the bytes queued ahead of it would take
//! if the servers added no delay.
//!
//! `FLOW_SEEDS=100..200` runs other seeds, and `--nocapture` shows how close each comes to the
//! bound.

use std::ops::Range;

use super::cluster::TestCluster;
use crate::disk::DiskPlan;
use crate::network::PathSpeed;
use crate::rpc::SimCall;
use crate::workload::SimRequestId;
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::PutRequest;
use mokv::service::{Error, Request};
use mokv::storage::SEGMENT_BYTES;

/// A put must complete within this multiple of its physical limit. The same time is sent as the
/// put's deadline.
const FACTOR: u64 = 3;
/// The lower bound for the physical limit of a put, in ms. The formula assumes that a burst is
/// forwarded value by value, but members forward it in batches. So a put just behind a burst still
/// has to wait for the burst's last batches.
const MIN_LIMIT_MS: u64 = 50;
/// The number of seeds.
const SEEDS: u64 = 200;
/// The duration of the load, in ms.
const LOAD_MS: u64 = 6_000;
/// The maximum number of puts per second. More small puts would only make the test slower.
const MAX_RATE: u64 = 300;
/// The interval at which a second client makes small puts, in ms.
const QUIET_MS: u64 = 100;
/// The memory limit of the Helm chart.
const MEMORY_BYTES: usize = 384 << 20;

#[derive(Clone, Copy, Debug)]
struct Environment {
    flush_ms: u64,
    round_trip_ms: u64,
    /// The bandwidth of each link.
    bytes_per_ms: u64,
    third: ThirdMember,
    value_bytes: u64,
    target: CallTarget,
    /// Whether each second's load arrives as one burst instead of at random times.
    is_bursty: bool,
}

/// How the third member, which no client calls, differs from the other two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ThirdMember {
    Equal,
    /// Its round trips take 100 ms more.
    Far,
    /// Its links carry less than the load.
    Thin,
    /// Its flushes take 300 ms more.
    Slow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallTarget {
    Leader,
    Follower,
    Both,
}

impl Environment {
    fn draw(prng: &mut Prng) -> Environment {
        Environment {
            flush_ms: pick(&[1, 4, 20, 100, 200, 300, 500], prng),
            round_trip_ms: pick(&[1, 10, 30, 70, 150, 200], prng),
            bytes_per_ms: pick(&[2_000, 3_000, 6_000, 12_000, 12_000], prng),
            third: pick(
                &[ThirdMember::Equal, ThirdMember::Far, ThirdMember::Thin, ThirdMember::Slow],
                prng,
            ),
            value_bytes: pick(&[200, 4_000, 16_000, 100_000, 500_000, 1_000_000], prng),
            target: pick(&[CallTarget::Leader, CallTarget::Follower, CallTarget::Both], prng),
            is_bursty: prng.below(2) == 0,
        }
    }

    /// Applies these disk and link speeds to the three members.
    fn arrange(&self, cluster: &mut TestCluster, [leader, follower, third]: [usize; 3]) {
        let odd = |kind: ThirdMember, amount: u64| if self.third == kind { amount } else { 0 };
        for (at, more_ms) in [(leader, 0), (follower, 0), (third, odd(ThirdMember::Slow, 300))] {
            let flush_us = 1_000 * (self.flush_ms + more_ms);
            cluster.world.hosts[at].disk.set_plan(DiskPlan { flush_us, ..DiskPlan::default() });
        }

        let usual = PathSpeed {
            round_trip_us: 1_000 * self.round_trip_ms,
            bytes_per_ms: self.bytes_per_ms,
        };
        let of_third = PathSpeed {
            round_trip_us: usual.round_trip_us + odd(ThirdMember::Far, 100_000),
            bytes_per_ms: usual.bytes_per_ms - odd(ThirdMember::Thin, usual.bytes_per_ms * 3 / 4),
        };
        cluster.world.network.set_speed((leader, follower), usual);
        cluster.world.network.set_speed((leader, third), of_third);
        cluster.world.network.set_speed((follower, third), of_third);
    }

    /// Returns the times of the load's puts in ms, in ascending order.
    fn arrivals_ms(&self, prng: &mut Prng) -> Vec<u64> {
        let load_bytes = LOAD_MS * self.bytes_per_ms / 3;
        let count = (load_bytes / self.value_bytes).min(MAX_RATE * LOAD_MS / 1_000);
        let mut arrivals_ms = Vec::from_iter((0..count).map(|number| match self.is_bursty {
            true => number * LOAD_MS / count / 1_000 * 1_000,
            false => prng.below(LOAD_MS),
        }));
        arrivals_ms.sort_unstable();
        arrivals_ms
    }

    /// Returns the physical limit of a put: its lowest possible latency if it crosses `hops` links
    /// on which `backlog_bytes` are queued, including its own value.
    fn limit_ms(&self, hops: u64, backlog_bytes: u64) -> u64 {
        // Store and forward: a member passes a value on only after it has received all of it.
        let transfer_ms = (backlog_bytes + (hops - 1) * self.value_bytes) / self.bytes_per_ms;
        (hops * self.round_trip_ms + 2 * self.flush_ms + transfer_ms).max(MIN_LIMIT_MS)
    }
}

fn pick<T: Copy>(choices: &[T], prng: &mut Prng) -> T {
    choices[prng.below(choices.len() as u64) as usize]
}

/// A put that is in flight.
struct PendingPut {
    call: SimRequestId,
    began_ms: u64,
    limit_ms: u64,
}

/// The results of the puts of one seed.
#[derive(Debug, Default)]
struct Results {
    answered: usize,
    errors: Vec<Error>,
    /// The highest ratio of a put's latency to its physical limit.
    worst_factor: f64,
}

fn put(
    cluster: &mut TestCluster,
    at: usize,
    client: u8,
    value_bytes: u64,
    limit_ms: u64,
) -> SimRequestId {
    let value = vec![client; value_bytes as usize].into();
    let request = PutRequest { key: format!("flow/{client}").into(), value, ..Default::default() };
    let mut rpc = SimCall::new(client, Request::Put(request));
    rpc.head.timeout_ms = Some(FACTOR * limit_ms);
    cluster.world.open(at, rpc)
}

/// Starts a cluster in this environment. Also returns its leader, and the follower that clients
/// call.
fn prepare(seed: u64, environment: &Environment) -> (TestCluster, [usize; 2]) {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.seed = seed;
        plan.has_production_limits = true;
        plan.segment_bytes = SEGMENT_BYTES;
        plan.max_memory_bytes = MEMORY_BYTES;
        plan.has_long_logs = true;
        plan.latency_us = (20, 60);
        plan.executors = [1, 4][seed as usize % 2];
    })
    .settle();
    let [leader, follower, third] = [0, 1, 2].map(|step| (cluster.leader() + step) % 3);

    // Warm up: the members measure their round trips by gossip and see a few small writes, but
    // cannot measure the bandwidth yet.
    environment.arrange(&mut cluster, [leader, follower, third]);
    cluster.run_for(5_000);
    for at in [leader, follower] {
        cluster.write(at, 0);
    }
    assert_eq!(cluster.leader(), leader, "seed {seed}: {environment:?}");
    (cluster, [leader, follower])
}

/// Sends the load of a seed, alongside a second client with occasional small puts, and runs until
/// all puts have ended.
fn run_load(seed: u64, environment: &Environment, prng: &mut Prng) -> Results {
    let (mut cluster, [leader, follower]) = prepare(seed, environment);
    let mut arrivals_ms = environment.arrivals_ms(prng).into_iter().peekable();
    let mut open = Vec::new();
    let mut results = Results::default();
    let mut backlog_bytes: u64 = 0;

    for now_ms in 0.. {
        // Puts that arrive in the same millisecond may be served in any order, so all of them count
        // towards each one's backlog.
        let due = std::iter::from_fn(|| arrivals_ms.next_if_eq(&now_ms)).count();
        backlog_bytes = backlog_bytes.saturating_sub(environment.bytes_per_ms);
        backlog_bytes += due as u64 * environment.value_bytes;

        let is_quiet_due = now_ms < LOAD_MS && now_ms % QUIET_MS == 0;
        let loads = std::iter::repeat_n((0, environment.value_bytes), due);
        for (client, value_bytes) in loads.chain(is_quiet_due.then_some((1, 64))) {
            let (at, hops) = match environment.target {
                CallTarget::Leader => (leader, 1),
                CallTarget::Follower => (follower, 2),
                CallTarget::Both => (pick(&[leader, follower], prng), 2),
            };
            let limit_ms = environment.limit_ms(hops, backlog_bytes);
            let call = put(&mut cluster, at, client, value_bytes, limit_ms);
            open.push(PendingPut { call, began_ms: now_ms, limit_ms });
        }

        cluster.run_for(1);
        let ended = Vec::from_iter(open.extract_if(.., |put| cluster.world.has_ended(put.call)));
        for put in ended {
            let factor = (now_ms + 1 - put.began_ms) as f64 / put.limit_ms as f64;
            results.worst_factor = results.worst_factor.max(factor);
            match cluster.await_call(put.call) {
                Ok(()) => results.answered += 1,
                Err(error) => results.errors.push(error),
            }
        }
        if now_ms >= LOAD_MS && open.is_empty() {
            break;
        }
    }
    results
}

/// Runs one half of the seeds, so that two cores share them.
#[expect(clippy::print_stdout, reason = "the test harness shows it on request")]
fn check_seeds(half: u64) {
    let parse = |text: String| {
        let (first, end) = text.split_once("..")?;
        Some(first.parse().ok()?..end.parse().ok()?)
    };
    let seeds: Range<u64> = match std::env::var("FLOW_SEEDS") {
        Ok(text) => parse(text).expect("FLOW_SEEDS is a range such as 100..200"),
        Err(_) => 0..SEEDS,
    };

    let mut failures = Vec::new();
    for seed in seeds.filter(|seed| seed / 2 % 2 == half) {
        let mut prng = Prng::new(seed ^ 0x666c_6f77);
        let environment = Environment::draw(&mut prng);
        let Results { answered, errors, worst_factor } = run_load(seed, &environment, &mut prng);
        let line = format!(
            "seed {seed}: {answered} answered, at worst {worst_factor:.2} times the limit; {environment:?}"
        );
        println!("{line}");
        if let Some(error) = errors.first() {
            failures.push(format!("{line}; {} failed, the first with {error:?}", errors.len()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn puts_are_fast_at_a_third_of_the_capacity_first_half() {
    check_seeds(0);
}

#[test]
fn puts_are_fast_at_a_third_of_the_capacity_second_half() {
    check_seeds(1);
}
