//! Measures the overhead of observability: the same calls with and without `mokv top` running, and with and without an audit log.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use super::{Bench, MOKV, Part};
use crate::keys::Workload;
use crate::load::Load;
use crate::report::cell;
use crate::{Result, store};

pub(super) const PART: Part =
    Part { name: "observed", rows: || ROWS.map(|it| it.name.to_owned()).into(), run };

const TOP: &str = "/mokv.v1.Admin/Top";
/// The interval at which `mokv top` polls the server.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Plain,
    Top,
    Audit,
}

#[derive(Clone, Copy)]
struct Row {
    name: &'static str,
    workload: Workload,
    side: Side,
}

const ROWS: [Row; 3] = [
    Row { name: "top-get", workload: Workload::Get, side: Side::Top },
    Row { name: "top-put", workload: Workload::Put, side: Side::Top },
    Row { name: "audit-put", workload: Workload::Put, side: Side::Audit },
];
const SIDES: [&str; 2] = ["with", "without"];

fn run(bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
    let rows = Vec::from_iter(ROWS.into_iter().filter(|row| names.iter().any(|it| it == row.name)));
    let is_needed = |side: &Side| *side == Side::Plain || rows.iter().any(|row| row.side == *side);
    let sides = Vec::from_iter([Side::Plain, Side::Top, Side::Audit].into_iter().filter(is_needed));

    // All members write to one audit log. The next cluster's start removes the file.
    let audit = format!("--audit-log={}", bench.data.join("mokv/audit.log").display());

    for side in bench.turns(&sides) {
        let flags = Vec::from_iter((side == Side::Audit).then_some(&*audit));
        let store = bench.start_filled(MOKV, &flags, false)?;
        for row in rows.iter().filter(|row| side == Side::Plain || side == row.side) {
            let endpoints = store.endpoints()?;
            let leader = &store.leader;
            let measure =
                || Load::new(row.workload, 24, 40).measure(&store, &endpoints, bench.duration);
            let measured = if side == Side::Top { beside_top(leader, measure) } else { measure() };
            bench.report.record(
                row.name,
                SIDES[usize::from(side == Side::Plain)],
                &measured?.figures(),
            );
        }
    }
    let line = |row: &Row| {
        let [rate, cpu] = ["per_second", "cpu_us"]
            .map(|figure| SIDES.map(|it| bench.report.median(row.name, it, figure)));
        let ratio = cpu[0] / cpu[1];
        vec![row.name.to_owned(), cell(rate), cell(cpu), format!("{ratio:.2}")]
    };
    let lines = Vec::from_iter(rows.iter().map(line));
    bench.report.table(
        "Observers at 24x40, with / without:",
        "row | calls/s | CPU a call, µs | ratio",
        &lines,
    );
    Ok(())
}

/// Runs `measure` while another thread polls the member as `mokv top` does.
fn beside_top<T>(member: &str, measure: impl FnOnce() -> Result<T>) -> Result<T> {
    store::call(member, TOP, &[])?;
    let (stop, stopped) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let asker = scope.spawn(move || {
            while stopped.recv_timeout(ASK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                store::call(member, TOP, &[]).map_err(|error| error.to_string())?;
            }
            Ok::<(), String>(())
        });
        let measured = measure();
        drop(stop);
        asker.join().map_err(|_| "the thread that asks has panicked")??;
        measured
    })
}
