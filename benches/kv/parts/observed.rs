//! Measures the overhead of observability: the same calls with and without `mokv top` running, and
//! with and without an audit log.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use super::{BenchPart, BenchSession, MOKV};
use crate::keys::CallWorkload;
use crate::load::LoadShape;
use crate::report::cell;
use crate::store::TlsMode;
use crate::{Result, store};

pub(super) const PART: BenchPart =
    BenchPart { name: "observed", rows: || ROWS.map(|row| row.name.to_owned()).into(), run };

const TOP: &str = "/mokv.v1.Admin/Top";
/// The interval at which `mokv top` polls the server.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ObserverKind {
    Plain,
    Top,
    Audit,
}

#[derive(Clone, Copy)]
struct ObserverRow {
    name: &'static str,
    workload: CallWorkload,
    observer: ObserverKind,
}

const ROWS: [ObserverRow; 3] = [
    ObserverRow { name: "top-get", workload: CallWorkload::Get, observer: ObserverKind::Top },
    ObserverRow { name: "top-put", workload: CallWorkload::Put, observer: ObserverKind::Top },
    ObserverRow { name: "audit-put", workload: CallWorkload::Put, observer: ObserverKind::Audit },
];
const VARIANTS: [&str; 2] = ["with", "without"];

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rows = Vec::from_iter(
        ROWS.into_iter().filter(|row| names.iter().any(|selected| selected == row.name)),
    );
    let is_needed = |observer: &ObserverKind| {
        *observer == ObserverKind::Plain || rows.iter().any(|row| row.observer == *observer)
    };
    let observers = Vec::from_iter(
        [ObserverKind::Plain, ObserverKind::Top, ObserverKind::Audit].into_iter().filter(is_needed),
    );

    // All members write to one audit log. The next cluster's start removes the file.
    let audit = format!("--audit-log={}", bench.data.join("mokv/audit.log").display());

    for observer in bench.round_order(&observers) {
        let flags = Vec::from_iter((observer == ObserverKind::Audit).then_some(&*audit));
        let store = bench.start_filled(MOKV, &flags, TlsMode::Off)?;
        for row in
            rows.iter().filter(|row| observer == ObserverKind::Plain || observer == row.observer)
        {
            let endpoints = store.endpoints()?;
            let leader = &store.leader;
            let measure =
                || LoadShape::new(row.workload, 24, 40).measure(&store, &endpoints, bench.duration);
            let measured =
                if observer == ObserverKind::Top { beside_top(leader, measure) } else { measure() };
            bench.report.record(
                row.name,
                VARIANTS[usize::from(observer == ObserverKind::Plain)],
                &measured?.figures(),
            );
        }
    }
    let line = |row: &ObserverRow| {
        let [rate, cpu] = ["per_second", "cpu_us"]
            .map(|figure| VARIANTS.map(|variant| bench.report.median(row.name, variant, figure)));
        let ratio = cpu[0] / cpu[1];
        vec![row.name.to_owned(), cell(rate), cell(cpu), format!("{ratio:.2}")]
    };
    let lines = Vec::from_iter(rows.iter().map(line));
    bench.report.table(
        "Observers at 24x40, with / without:",
        "row | requests/s | CPU per request, µs | ratio",
        &lines,
    );
    Ok(())
}

/// Runs `measure` while another thread polls the member as `mokv top` does.
fn beside_top<T>(member: &str, measure: impl FnOnce() -> Result<T>) -> Result<T> {
    store::call(member, TOP, &[])?;
    let (stop, stopped) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let poller = scope.spawn(move || {
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                store::call(member, TOP, &[]).map_err(|error| error.to_string())?;
            }
            Ok::<(), String>(())
        });
        let measured = measure();
        drop(stop);
        poller.join().map_err(|_| "the thread that asks has panicked")??;
        measured
    })
}
