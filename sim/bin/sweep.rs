//! Runs many seeds on all cores.
//!
//! ```text
//!   counter ──seed──> worker: run ─────────────────────────────────────> channel ──> totals, report
//!                              └─ fails? run again with a trace, shrink ──┘
//! ```
//!
//! Seeds share no state, so the results do not depend on which worker runs which seed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use mokv_sim::plan::{FaultKind, RunPlan};
use mokv_sim::shrink::{ShrunkPlan, shrink};
use mokv_sim::trace::RunTrace;
use mokv_sim::{RunCounters, RunOutcome, run, run_until_violated};
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

use crate::args::SimArgs;
use crate::progress::ProgressDisplay;
use crate::report;

/// The name of every thread that runs seeds.
pub(crate) const WORKER_THREAD_NAME: &str = "worker";
/// The capacity of the channel from the workers to the main thread, which counts and prints their
/// results.
const CHANNEL_CAPACITY: usize = 64;

/// A message from a worker to the main thread. A worker reports a failed run at once and sends the
/// analysis separately, because shrinking can take minutes.
enum WorkerMessage {
    Run(Box<CompletedRun>),
    Analysis(Box<FailureAnalysis>),
}

/// The outcome of one run, and the CPU time that it took.
pub(crate) struct CompletedRun {
    pub(crate) outcome: RunOutcome,
    /// The CPU time of the worker's thread.
    pub(crate) cpu: Duration,
}

/// The result of running a failed seed again with a trace, and of shrinking its plan.
pub(crate) struct FailureAnalysis {
    pub(crate) last_lines: Vec<String>,
    /// True if the second run of the seed had the same trace hash as the first. False means that
    /// the simulation is not deterministic.
    pub(crate) is_repeatable: bool,
    pub(crate) shrunk: ShrunkPlan,
}

/// The sums over all runs.
#[derive(Default)]
pub(crate) struct SweepTotals {
    pub(crate) seeds: u64,
    pub(crate) failures: u64,
    pub(crate) simulated_ms: u64,
    pub(crate) cpu: Duration,
    pub(crate) counters: RunCounters,
    /// For each fault, the number of seeds that enabled it, in the order of [`FaultKind::ALL`].
    pub(crate) seeds_per_fault: [u64; FaultKind::ALL.len()],
    /// The sum of all trace hashes. A sum does not depend on the order in which seeds end.
    pub(crate) trace_hash: u64,
}

/// Hands out the remaining seeds to the worker threads.
struct SeedSource {
    next: AtomicU64,
    /// The end of the range, exclusive.
    end: u64,
    deadline: Option<Instant>,
    is_stopped: AtomicBool,
}

/// Runs all seeds that the command line selects, and prints the results. Returns true if no seed
/// failed.
pub(crate) fn sweep(args: &SimArgs) -> bool {
    let started = Instant::now();
    let seeds = SeedSource::new(args, started);
    let mut progress = ProgressDisplay::new(args.soak.is_none().then_some(seeds.remaining()));
    let mut totals = SweepTotals::default();
    if args.soak.is_some() {
        println!("from seed {} on", seeds.next.load(Ordering::Relaxed));
    }

    run_all(args, &seeds, |message| match message {
        WorkerMessage::Run(done) => {
            totals.add(&done);
            progress.update(&totals);
            if done.outcome.violation.is_some() {
                progress.suspend(|| report::print_failure(&done.outcome));
            }
            seeds.is_stopped.store(totals.failures >= args.max_failures, Ordering::Relaxed);
        }
        WorkerMessage::Analysis(analysis) => progress.suspend(|| report::print_analysis(&analysis)),
    });

    progress.finish();
    report::print_summary(&totals, started.elapsed());
    totals.failures == 0
}

/// Runs seeds one after the other until one violates `property`, or until `--max-failures` seeds
/// have violated other properties. Prints the result as a line of JSON. Returns true if no seed
/// failed.
pub(crate) fn first_failure(args: &SimArgs, property: &str) -> bool {
    let mut seeds = 0;
    let mut detail = None;
    let mut others = Vec::new();

    while detail.is_none() && seeds < args.seeds && (others.len() as u64) < args.max_failures {
        match run_until_violated(args.plan(args.start + seeds), property).violation {
            Some(violation) if violation.property.name() == property => {
                detail = Some(violation.detail);
            }
            other => others.extend(other.map(|violation| violation.property.name())),
        }
        seeds += 1;
    }

    println!("{}", json!({ "seeds": seeds, "detail": detail, "others": others }));
    detail.is_none() && others.is_empty()
}

/// Runs the seeds on worker threads, and passes each message of a worker to `on_message`. Returns
/// when no seed is left.
fn run_all(args: &SimArgs, seeds: &SeedSource, on_message: impl FnMut(WorkerMessage)) {
    let (sender, results) = sync_channel(CHANNEL_CAPACITY);
    thread::scope(|scope| {
        for _ in 0..args.jobs() {
            let sender = sender.clone();
            let worker = thread::Builder::new().name(WORKER_THREAD_NAME.to_owned());
            worker
                .spawn_scoped(scope, move || run_worker(args, seeds, &sender))
                .expect("a thread starts");
        }

        drop(sender);
        results.into_iter().for_each(on_message);
    });
}

fn run_worker(args: &SimArgs, seeds: &SeedSource, results: &SyncSender<WorkerMessage>) {
    while let Some(seed) = seeds.take() {
        let send = |message| results.send(message).expect("the receiver outlasts the workers");
        run_and_analyze(args.plan(seed), run, send);
    }
}

/// Runs a plan. If it fails, runs it again with a trace, and shrinks it.
fn run_and_analyze(
    plan: RunPlan,
    run: impl Fn(RunPlan, RunTrace) -> RunOutcome,
    mut send: impl FnMut(WorkerMessage),
) {
    let property =
        |outcome: &RunOutcome| outcome.violation.as_ref().map(|violation| violation.property);
    let started = thread_cpu_time();
    let outcome = run(plan.clone(), RunTrace::silent());
    let violated = property(&outcome);
    let trace_hash = outcome.trace_hash;
    send(WorkerMessage::Run(Box::new(CompletedRun { outcome, cpu: thread_cpu_time() - started })));

    if violated.is_some() {
        let traced_run = run(plan.clone(), RunTrace::with_text(None));
        let fails_the_same_way =
            |plan: &RunPlan| property(&run(plan.clone(), RunTrace::silent())) == violated;
        send(WorkerMessage::Analysis(Box::new(FailureAnalysis {
            is_repeatable: traced_run.trace_hash == trace_hash,
            last_lines: traced_run.last_lines,
            shrunk: shrink(plan, fails_the_same_way),
        })));
    }
}

/// Returns the CPU time of this thread.
pub(crate) fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl SeedSource {
    fn new(args: &SimArgs, now: Instant) -> SeedSource {
        let (start, end) = match args.soak {
            Some(_) => (unused_seed(), u64::MAX),
            None => (args.start, args.start.saturating_add(args.seeds)),
        };
        SeedSource {
            next: AtomicU64::new(start),
            end,
            deadline: args.soak.map(|minutes| now + Duration::from_secs_f64(minutes * 60.0)),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Returns the number of seeds that are still to be run.
    fn remaining(&self) -> u64 {
        self.end - self.next.load(Ordering::Relaxed)
    }

    fn take(&self) -> Option<u64> {
        let is_past_deadline = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if is_past_deadline || self.is_stopped.load(Ordering::Relaxed) {
            return None;
        }
        let seed = self.next.fetch_add(1, Ordering::Relaxed);
        (seed < self.end).then_some(seed)
    }
}

/// Returns the first seed of a soak: the current Unix time in ms. A seed takes longer than 1 ms to
/// run, so a later soak starts beyond the seeds of an earlier one.
fn unused_seed() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

impl SweepTotals {
    fn add(&mut self, done: &CompletedRun) {
        let CompletedRun { outcome, cpu } = done;
        self.seeds += 1;
        self.failures += u64::from(outcome.violation.is_some());
        self.simulated_ms += outcome.simulated_ms;
        self.cpu += *cpu;
        self.counters += outcome.counters;
        for fault in &outcome.plan.faults {
            self.seeds_per_fault[*fault as usize] += 1;
        }

        let seed_hash = outcome.trace_hash ^ outcome.plan.seed.rotate_left(32);
        self.trace_hash =
            self.trace_hash.wrapping_add(seed_hash.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    }

    /// Returns how much faster than real time the simulation runs on one core.
    pub(crate) fn speedup(&self) -> f64 {
        self.simulated_ms as f64 / 1e3 / self.cpu.as_secs_f64().max(f64::EPSILON)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mokv_sim::history::ClientHistory;
    use mokv_sim::{CheckedProperty, PropertyViolation};

    use super::*;

    #[test]
    fn a_failure_is_counted_before_its_plan_runs_again() {
        let runs = Cell::new(0);
        let mut totals = SweepTotals::default();
        let mut is_shrunk = false;
        let fail = |plan, _| {
            runs.update(|count| count + 1);
            RunOutcome {
                plan,
                violation: Some(PropertyViolation {
                    property: CheckedProperty::Liveness,
                    detail: String::new(),
                }),
                trace_hash: 0,
                last_lines: Vec::new(),
                counters: RunCounters::default(),
                history: ClientHistory::default(),
                simulated_ms: 0,
            }
        };
        run_and_analyze(RunPlan::draw(1, 60_000), fail, |message| match message {
            WorkerMessage::Run(done) => {
                totals.add(&done);
                assert_eq!(runs.get(), 1);
            }
            WorkerMessage::Analysis(_) => is_shrunk = true,
        });
        assert!(totals.failures == 1 && is_shrunk);
    }
}
