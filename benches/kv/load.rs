//! Generates load on one thread: in a closed loop, or at a fixed rate.
//!
//! A measurement begins and ends with no call in flight, so all CPU time belongs to counted calls.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mokv::prng::Prng;
use nix::time::ClockId;
use tokio::task::{JoinSet, LocalSet};

use crate::Result;
use crate::http2::{BenchEndpoint, GrpcConnection};
use crate::keys::{self, CallWorkload, KEYS};
use crate::store::BenchStore;

/// The time by which work may exceed its planned duration. Without this limit, a lost response
/// would hang the benchmark.
const GRACE: Duration = Duration::from_mins(2);
/// The planned time for a fixed volume of puts.
const VOLUME_LIMIT: Duration = Duration::from_mins(5);
/// The warm-up lasts for the duration of a measurement divided by this number.
pub(crate) const WARM_UP_DIVISOR: u32 = 10;
/// The maximum number of calls in flight on one connection of an open loop. mökv allows 1,024
/// streams.
const MAX_BACKLOG: usize = 1000;
/// The maximum delay of tokio's timer on an idle machine. The timer rounds to milliseconds twice.
const TIMER_LAG: Duration = Duration::from_millis(2);

/// The shape of a load: calls of one kind, for uniformly chosen keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoadShape {
    pub(crate) workload: CallWorkload,
    pub(crate) connections: usize,
    /// The calls in flight on each connection.
    pub(crate) calls: usize,
    pub(crate) keys: usize,
    pub(crate) arrivals: ArrivalPattern,
}

/// The distribution of the calls' start times in an open loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArrivalPattern {
    /// Calls start at even intervals. Latency is measured from the planned start time.
    Even,
    /// Calls start as a Poisson process. Latency is measured from sending the request, but from no
    /// later than [`TIMER_LAG`] after the planned time, so that it includes any wait for a full
    /// backlog.
    Random,
}

/// The result of a closed loop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadMeasurement<const CLOCKS: usize> {
    pub(crate) per_second: f64,
    pub(crate) p99_ms: f64,
    /// The CPU time per call on each of the given clocks. `client_us` is that of this process.
    pub(crate) cpu_us: [f64; CLOCKS],
    pub(crate) client_us: f64,
    /// The number of calls, including the warm-up.
    pub(crate) calls: usize,
}

/// The condition that ends a closed loop.
#[derive(Clone, Copy)]
enum LoopEnd {
    After(Duration),
    /// Each connection makes this many calls.
    Calls(usize),
}

/// Generates the calls of one connection, and records their latencies.
struct LoadClient {
    connection: GrpcConnection,
    number: usize,
    load: LoadShape,
    prng: Prng,
    revisions: Rc<[Cell<i64>]>,
    message: Vec<u8>,
    latencies: Vec<Duration>,
}

impl LoadShape {
    pub(crate) const fn new(workload: CallWorkload, connections: usize, calls: usize) -> LoadShape {
        LoadShape { workload, connections, calls, keys: KEYS, arrivals: ArrivalPattern::Even }
    }

    /// Opens the connections, distributed round-robin over `endpoints`.
    pub(crate) async fn connect(self, endpoints: &[BenchEndpoint]) -> Result<Vec<GrpcConnection>> {
        let mut connections = Vec::new();
        for endpoint in endpoints.iter().cycle().take(self.connections) {
            connections.push(GrpcConnection::open(endpoint, self.workload.path()).await?);
        }
        Ok(connections)
    }

    /// Measures the CPU time of all servers under a closed loop at `endpoints`. Checks that the
    /// store has applied each write once.
    pub(crate) fn measure(
        self,
        store: &BenchStore,
        endpoints: &[BenchEndpoint],
        duration: Duration,
    ) -> Result<LoadMeasurement<1>> {
        store.settle()?;
        block_on(duration, async {
            let updated = if self.workload == CallWorkload::Update { self.keys } else { 0 };
            let (before, revisions) = keys::revisions(&endpoints[0], updated).await?;
            let clients = self.clients(self.connect(endpoints).await?, revisions.into());
            let measured = closed_loop(clients, duration, || Ok([store.cpu()?])).await?;
            let written = keys::revisions(&endpoints[0], 0).await?.0 - before;
            self.check_writes(measured.calls, written)?;
            Ok(measured)
        })
    }

    /// Like `measure`, but makes puts of about `bytes` in total, without a warm-up. The CPU time
    /// includes the background work that the puts cause, such as finishing a snapshot.
    pub(crate) fn measure_volume(
        self,
        store: &BenchStore,
        bytes: usize,
    ) -> Result<LoadMeasurement<1>> {
        let all_bytes: usize = (0..self.keys).map(|key| self.workload.value(key).len()).sum();
        let each = bytes / (all_bytes / self.keys) / self.connections;
        let endpoints = store.endpoints()?;
        store.settle()?;

        block_on(VOLUME_LIMIT, async {
            let revision = keys::revisions(&endpoints[0], 0).await?.0;
            let clients = self.clients(self.connect(&endpoints).await?, Rc::default());
            let clocks = || store.settle().and_then(|()| Ok([store.cpu()?]));
            let measured = timed(clients, LoopEnd::Calls(each), clocks).await?;
            let written = keys::revisions(&endpoints[0], 0).await?.0 - revision;
            self.check_writes(measured.calls, written)?;
            Ok(measured)
        })
    }

    /// Checks that the store's revision has advanced by one for each of `calls` writes, or not at
    /// all for reads. `written` is the actual advance.
    pub(crate) fn check_writes(self, calls: usize, written: i64) -> Result<()> {
        let answered = if self.workload.writes() { calls } else { 0 };
        if written != answered as i64 {
            return Err(format!("{answered} writes were answered, {written} applied").into());
        }
        Ok(())
    }

    /// Measures the CPU time of all servers and the median latency at a fixed rate, for twice the
    /// `duration`. The calls go to the members in round-robin order, the leader first.
    pub(crate) fn measure_at(
        self,
        store: &BenchStore,
        per_second: u32,
        duration: Duration,
    ) -> Result<[(&'static str, f64); 2]> {
        store.settle()?;
        let end = async {
            tokio::time::sleep(2 * duration).await;
            Ok(())
        };
        let endpoints = store.endpoints()?;
        let before = store.cpu()?;
        let mut times = block_on(2 * duration, self.open_loop(&endpoints, per_second.into(), end))?;
        let cpu_us = micros_each(store.cpu()? - before, times.len());
        Ok([("cpu_us", cpu_us), ("p50_ms", quantile_ms(&mut times, 0.5))])
    }

    /// Runs a closed loop on connections that are already open, and measures the given `clocks`.
    pub(crate) async fn measure_on<const CLOCKS: usize>(
        self,
        connections: Vec<GrpcConnection>,
        duration: Duration,
        clocks: impl Fn() -> Result<[Duration; CLOCKS]>,
    ) -> Result<LoadMeasurement<CLOCKS>> {
        closed_loop(self.clients(connections, Rc::default()), duration, clocks).await
    }

    /// Starts calls at a fixed rate until `end` completes, without waiting for earlier responses.
    /// Returns their latencies.
    pub(crate) async fn open_loop(
        self,
        endpoints: &[BenchEndpoint],
        per_second: f64,
        end: impl Future<Output = Result<()>>,
    ) -> Result<Vec<Duration>> {
        let clients = self.clients(self.connect(endpoints).await?, Rc::default());
        let began = Instant::now();
        let ended = Rc::new(Cell::new(None));
        let loops = join(
            clients.into_iter().map(|client| client.open_loop(began, per_second, ended.clone())),
        );
        let end = async { end.await.map(|()| ended.set(Some(Instant::now()))) };
        Ok(tokio::try_join!(loops, end)?.0.concat())
    }

    fn clients(
        self,
        connections: Vec<GrpcConnection>,
        revisions: Rc<[Cell<i64>]>,
    ) -> Vec<LoadClient> {
        let client = |(number, connection)| LoadClient {
            connection,
            number,
            load: self,
            prng: fresh_prng(),
            revisions: revisions.clone(),
            message: Vec::new(),
            latencies: Vec::new(),
        };
        connections.into_iter().enumerate().map(client).collect()
    }
}

impl LoadMeasurement<1> {
    /// Returns the figures with their names in the report.
    pub(crate) fn figures(self) -> [(&'static str, f64); 4] {
        let LoadMeasurement { per_second, p99_ms, cpu_us: [cpu_us], client_us, .. } = self;
        [
            ("per_second", per_second),
            ("p99_ms", p99_ms),
            ("cpu_us", cpu_us),
            ("client_cpu_us", client_us),
        ]
    }
}

/// Formats the load as connections times calls in flight, such as `24x40`.
impl fmt::Display for LoadShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.connections, self.calls)
    }
}

async fn closed_loop<const CLOCKS: usize>(
    clients: Vec<LoadClient>,
    duration: Duration,
    clocks: impl Fn() -> Result<[Duration; CLOCKS]>,
) -> Result<LoadMeasurement<CLOCKS>> {
    let mut clients = run(clients, LoopEnd::After(duration / WARM_UP_DIVISOR)).await?;
    let warm_up: usize = clients.iter_mut().map(|client| client.latencies.drain(..).len()).sum();

    let measured = timed(clients, LoopEnd::After(duration), clocks).await?;
    Ok(LoadMeasurement { calls: warm_up + measured.calls, ..measured })
}

async fn run(clients: Vec<LoadClient>, end: LoopEnd) -> Result<Vec<LoadClient>> {
    let began = Instant::now();
    join(clients.into_iter().map(move |client| client.closed_loop(began, end))).await
}

/// Runs a closed loop between two readings of the `clocks`.
async fn timed<const CLOCKS: usize>(
    clients: Vec<LoadClient>,
    end: LoopEnd,
    clocks: impl Fn() -> Result<[Duration; CLOCKS]>,
) -> Result<LoadMeasurement<CLOCKS>> {
    let own = || ClockId::CLOCK_PROCESS_CPUTIME_ID.now().map(Duration::from);
    let before = clocks()?;
    let own_before = own()?;
    let began = Instant::now();
    let clients = run(clients, end).await?;
    let elapsed = began.elapsed();
    let own_after = own()?;
    let after = clocks()?;

    let mut latencies: Vec<_> = clients.into_iter().flat_map(|client| client.latencies).collect();
    let calls = latencies.len();
    Ok(LoadMeasurement {
        per_second: calls as f64 / elapsed.as_secs_f64(),
        p99_ms: quantile_ms(&mut latencies, 0.99),
        cpu_us: std::array::from_fn(|i| micros_each(after[i] - before[i], calls)),
        client_us: micros_each(own_after - own_before, calls),
        calls,
    })
}

impl LoadClient {
    /// Sends a new request after each response, until `end`.
    async fn closed_loop(mut self, start: Instant, end: LoopEnd) -> Result<LoadClient> {
        let now = Instant::now();
        let mut sent: Vec<_> =
            (0..self.load.calls).map(|caller| (self.send(caller as u64), now)).collect();

        while self.connection.backlog() > 0 {
            self.connection.flush().await?;
            self.connection.read().await?;
            let now = Instant::now();
            while let Some((caller, response)) = self.connection.response()? {
                let (key, began) = sent[caller as usize];
                self.load.workload.check(key, &self.revisions, response)?;
                self.latencies.push(now - began);

                let should_continue = match end {
                    LoopEnd::After(duration) => now - start < duration,
                    LoopEnd::Calls(calls) => self.latencies.len() + self.load.calls <= calls,
                };
                if should_continue {
                    sent[caller as usize] = (self.send(caller), now);
                }
            }
        }
        Ok(self)
    }

    /// Makes this connection's share of the calls that are planned before the time in `ended`.
    async fn open_loop(
        mut self,
        began: Instant,
        per_second: f64,
        ended: Rc<Cell<Option<Instant>>>,
    ) -> Result<Vec<Duration>> {
        let interval = Duration::from_secs_f64(self.load.connections as f64 / per_second);
        let is_wanted = |planned| ended.get().is_none_or(|end| planned < end);
        let may_send = |planned, connection: &GrpcConnection| {
            is_wanted(planned) && connection.backlog() < MAX_BACKLOG
        };

        let mut next = began + Duration::from_secs_f64(self.number as f64 / per_second);
        while is_wanted(next) || self.connection.backlog() > 0 {
            while may_send(next, &self.connection) && next <= Instant::now() {
                let start = match self.load.arrivals {
                    ArrivalPattern::Even => next,
                    ArrivalPattern::Random => Instant::now().min(next + TIMER_LAG),
                };
                self.send((start - began).as_nanos() as u64);
                next += match self.load.arrivals {
                    ArrivalPattern::Even => interval,
                    ArrivalPattern::Random => interval.mul_f64(exponential(&mut self.prng)),
                };
            }
            self.connection.flush().await?;

            let has_next = may_send(next, &self.connection);
            if !has_next && self.connection.backlog() == 0 {
                break;
            }
            tokio::select! {
                read = self.connection.read() => read?,
                () = tokio::time::sleep_until(next.into()), if has_next => {}
            }

            let elapsed = began.elapsed();
            while let Some((start_ns, response)) = self.connection.response()? {
                self.load.workload.check(self.latencies.len(), &self.revisions, response)?;
                self.latencies.push(elapsed - Duration::from_nanos(start_ns));
            }
        }
        Ok(self.latencies)
    }

    /// Queues a request, and returns its key. In a closed loop, `tag` is the number of the caller.
    fn send(&mut self, tag: u64) -> usize {
        let LoadShape { workload, connections, calls, keys, .. } = self.load;
        let mut below = |bound: usize| self.prng.below(bound as u64) as usize;
        let callers = connections * calls;
        let key = match workload {
            // Partition the keys among the callers, so that no update fails because of another
            // caller.
            CallWorkload::Update => {
                below(keys / callers) * callers + self.number * calls + tag as usize
            }
            _ => below(keys),
        };
        workload.request(key, &self.revisions, &mut self.message);
        self.connection.send(tag, &self.message);
        key
    }
}

/// Runs `work` on this thread. Fails if it takes much longer than `planned`.
pub(crate) fn block_on<T>(planned: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new()
        .block_on(&runtime, async { tokio::time::timeout(planned + GRACE, work).await })?
}

/// Runs tasks concurrently until one fails. Returns their outputs in any order.
pub(crate) async fn join<T: 'static>(
    tasks: impl Iterator<Item = impl Future<Output = Result<T>> + 'static>,
) -> Result<Vec<T>> {
    let mut running = JoinSet::new();
    let mut outputs = Vec::new();
    for task in tasks {
        running.spawn_local(task);
    }
    while let Some(output) = running.join_next().await {
        outputs.push(output??);
    }
    Ok(outputs)
}

/// Returns the `share` quantile of `latencies`, in milliseconds.
pub(crate) fn quantile_ms(latencies: &mut [Duration], share: f64) -> f64 {
    let rank = (latencies.len() as f64 * share).ceil() as usize;
    latencies.select_nth_unstable(rank - 1).1.as_secs_f64() * 1e3
}

/// Returns a generator with a new seed. With a repeated seed, a measurement would pick the same
/// keys as the previous one, which are still in the CPU caches.
pub(crate) fn fresh_prng() -> Prng {
    static SEED: AtomicU64 = AtomicU64::new(0);
    Prng::new(SEED.fetch_add(1, Ordering::Relaxed))
}

/// Returns a uniformly distributed number from 0 to below 1.
pub(crate) fn uniform(prng: &mut Prng) -> f64 {
    const STEPS: u64 = 1 << f64::MANTISSA_DIGITS;
    prng.below(STEPS) as f64 / STEPS as f64
}

/// Returns an exponentially distributed number with a mean of 1.
pub(crate) fn exponential(prng: &mut Prng) -> f64 {
    -(1.0 - uniform(prng)).ln()
}

pub(crate) fn micros_each(time: Duration, count: usize) -> f64 {
    time.as_secs_f64() * 1e6 / count as f64
}
