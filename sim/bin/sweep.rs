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

use mokv_sim::plan::{Fault, Plan};
use mokv_sim::shrink::{Shrunk, shrink};
use mokv_sim::trace::Trace;
use mokv_sim::{Outcome, Tally, hunt, run};
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

use crate::args::Args;
use crate::progress::Progress;
use crate::report;

/// The name of every thread that runs seeds.
pub(crate) const WORKER: &str = "worker";
/// The capacity of the channel from the workers to the main thread, which counts and prints their results.
const MAX_WAITING: usize = 64;

/// A message from a worker to the main thread. A worker reports a failed run at once and sends the analysis separately, because shrinking can take minutes.
enum Finding {
    Run(Box<Done>),
    Analysis(Box<Analysis>),
}

/// The outcome of one run, and the CPU time that it took.
pub(crate) struct Done {
    pub(crate) outcome: Outcome,
    /// The CPU time of the worker's thread.
    pub(crate) cpu: Duration,
}

/// The result of running a failed seed again with a trace, and of shrinking its plan.
pub(crate) struct Analysis {
    pub(crate) last_lines: Vec<String>,
    /// True if the second run of the seed had the same trace hash as the first. False means that the simulation is not deterministic.
    pub(crate) is_repeatable: bool,
    pub(crate) shrunk: Shrunk,
}

/// The sums over all runs.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) seeds: u64,
    pub(crate) failures: u64,
    pub(crate) simulated_ms: u64,
    pub(crate) cpu: Duration,
    pub(crate) tally: Tally,
    /// For each fault, the number of seeds that enabled it, in the order of [`Fault::ALL`].
    pub(crate) seeds_with: [u64; Fault::ALL.len()],
    /// The sum of all trace hashes. A sum does not depend on the order in which seeds end.
    pub(crate) trace_hash: u64,
}

/// Hands out the remaining seeds to the worker threads.
struct Seeds {
    next: AtomicU64,
    /// The end of the range, exclusive.
    end: u64,
    deadline: Option<Instant>,
    is_stopped: AtomicBool,
}

/// Runs all seeds that the command line selects, and prints the results. Returns true if no seed failed.
pub(crate) fn sweep(args: &Args) -> bool {
    let began = Instant::now();
    let seeds = Seeds::new(args, began);
    let mut progress = Progress::new(args.soak.is_none().then_some(seeds.left()));
    let mut totals = Totals::default();
    if args.soak.is_some() {
        println!("from seed {} on", seeds.next.load(Ordering::Relaxed));
    }

    run_all(args, &seeds, |finding| match finding {
        Finding::Run(done) => {
            totals.add(&done);
            progress.show(&totals);
            if done.outcome.violation.is_some() {
                progress.aside(|| report::failure(&done.outcome));
            }
            seeds.is_stopped.store(totals.failures >= args.max_failures, Ordering::Relaxed);
        }
        Finding::Analysis(analysis) => progress.aside(|| report::analysis(&analysis)),
    });

    progress.end();
    report::summary(&totals, began.elapsed());
    totals.failures == 0
}

/// Runs seeds one after the other until one violates `property`, or until `--max-failures` seeds have violated other properties. Prints the result as a line of JSON. Returns true if no seed failed.
pub(crate) fn first_failure(args: &Args, property: &str) -> bool {
    let mut seeds = 0;
    let mut detail = None;
    let mut others = Vec::new();

    while detail.is_none() && seeds < args.seeds && (others.len() as u64) < args.max_failures {
        match hunt(args.plan(args.start + seeds), property).violation {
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

/// Runs the seeds on worker threads, and passes each message of a worker to `take`. Returns when no seed is left.
fn run_all(args: &Args, seeds: &Seeds, take: impl FnMut(Finding)) {
    let (sender, results) = sync_channel(MAX_WAITING);
    thread::scope(|scope| {
        for _ in 0..args.jobs() {
            let sender = sender.clone();
            let worker = thread::Builder::new().name(WORKER.to_owned());
            worker
                .spawn_scoped(scope, move || work(args, seeds, &sender))
                .expect("a thread starts");
        }

        drop(sender);
        results.into_iter().for_each(take);
    });
}

fn work(args: &Args, seeds: &Seeds, results: &SyncSender<Finding>) {
    while let Some(seed) = seeds.take() {
        let send = |finding| results.send(finding).expect("the receiver outlasts the workers");
        examine(args.plan(seed), run, send);
    }
}

/// Runs a plan. If it fails, runs it again with a trace, and shrinks it.
fn examine(plan: Plan, run: impl Fn(Plan, Trace) -> Outcome, mut send: impl FnMut(Finding)) {
    let property = |outcome: &Outcome| outcome.violation.as_ref().map(|found| found.property);
    let began = thread_cpu();
    let outcome = run(plan.clone(), Trace::silent());
    let violated = property(&outcome);
    let trace_hash = outcome.trace_hash;
    send(Finding::Run(Box::new(Done { outcome, cpu: thread_cpu() - began })));

    if violated.is_some() {
        let again = run(plan.clone(), Trace::readable(None));
        let fails_so = |plan: &Plan| property(&run(plan.clone(), Trace::silent())) == violated;
        send(Finding::Analysis(Box::new(Analysis {
            is_repeatable: again.trace_hash == trace_hash,
            last_lines: again.last_lines,
            shrunk: shrink(plan, fails_so),
        })));
    }
}

/// Returns the CPU time of this thread.
pub(crate) fn thread_cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Seeds {
    fn new(args: &Args, now: Instant) -> Seeds {
        let (start, end) = match args.soak {
            Some(_) => (unused_seed(), u64::MAX),
            None => (args.start, args.start.saturating_add(args.seeds)),
        };
        Seeds {
            next: AtomicU64::new(start),
            end,
            deadline: args.soak.map(|minutes| now + Duration::from_secs_f64(minutes * 60.0)),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Returns the number of seeds that are still to be run.
    fn left(&self) -> u64 {
        self.end - self.next.load(Ordering::Relaxed)
    }

    fn take(&self) -> Option<u64> {
        let is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if is_late || self.is_stopped.load(Ordering::Relaxed) {
            return None;
        }
        let seed = self.next.fetch_add(1, Ordering::Relaxed);
        (seed < self.end).then_some(seed)
    }
}

/// Returns the first seed of a soak: the current Unix time in ms. A seed takes longer than 1 ms to run, so a later soak starts beyond the seeds of an earlier one.
fn unused_seed() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

impl Totals {
    fn add(&mut self, done: &Done) {
        let Done { outcome, cpu } = done;
        self.seeds += 1;
        self.failures += u64::from(outcome.violation.is_some());
        self.simulated_ms += outcome.simulated_ms;
        self.cpu += *cpu;
        self.tally += outcome.tally;
        for fault in &outcome.plan.faults {
            self.seeds_with[*fault as usize] += 1;
        }

        let of_seed = outcome.trace_hash ^ outcome.plan.seed.rotate_left(32);
        self.trace_hash = self.trace_hash.wrapping_add(of_seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    }

    /// Returns how much faster than real time the simulation runs on one core.
    pub(crate) fn rate(&self) -> f64 {
        self.simulated_ms as f64 / 1e3 / self.cpu.as_secs_f64().max(f64::EPSILON)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mokv_sim::history::History;
    use mokv_sim::{Property, Violation};

    use super::*;

    #[test]
    fn a_failure_is_counted_before_its_plan_runs_again() {
        let runs = Cell::new(0);
        let mut totals = Totals::default();
        let mut is_shrunk = false;
        let fail = |plan, _| {
            runs.update(|count| count + 1);
            Outcome {
                plan,
                violation: Some(Violation { property: Property::Liveness, detail: String::new() }),
                trace_hash: 0,
                last_lines: Vec::new(),
                tally: Tally::default(),
                history: History::default(),
                simulated_ms: 0,
            }
        };
        examine(Plan::draw(1, 60_000), fail, |finding| match finding {
            Finding::Run(done) => {
                totals.add(&done);
                assert_eq!(runs.get(), 1);
            }
            Finding::Analysis(_) => is_shrunk = true,
        });
        assert!(totals.failures == 1 && is_shrunk);
    }
}
