//! Measures watch latency: the time from sending a put to the leader until one watcher receives its
//! event.

use super::{BenchPart, BenchSession};
use crate::Result;
use crate::load::{self, quantile_ms};
use crate::report::cell;
use crate::watchers::{self, WatcherGroup, watch};

pub(super) const PART: BenchPart =
    BenchPart { name: "event", rows: || ROWS.map(|row| row.0.to_owned()).into(), run };

/// The rows, in the order of the members with the leader first.
const ROWS: [(&str, &str); 2] = [("event-leader", "the leader"), ("event-follower", "a follower")];

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rows = || {
        ROWS.iter().enumerate().filter(|(_, row)| names.iter().any(|selected| selected == row.0))
    };
    let duration = bench.duration / 2;

    bench.alternate(
        &bench.measured(),
        |_, _| Ok(()),
        |bench, store| {
            for (number, (row, _)) in rows() {
                let member = store.endpoints()?.swap_remove(number).addr;
                let mut delays = load::block_on(duration, async {
                    let watcher = WatcherGroup::create(member, vec![watch(number)]).await?;
                    watchers::delays(
                        &crate::http2::BenchEndpoint::plain(&store.leader),
                        vec![watcher],
                        number,
                        duration,
                    )
                    .await
                })?;
                bench.report.record(row, store.name, &[("p50_ms", quantile_ms(&mut delays, 0.5))]);
            }
            Ok(())
        },
    )?;

    let line = |(_, (row, member)): (usize, &(&str, &str))| {
        let delay = bench.medians(row, "p50_ms");
        let ratios = [delay[0] / delay[1], delay[0] / delay[2]];
        vec![(*member).to_owned(), cell(delay), cell(ratios)]
    };
    let lines: Vec<_> = rows().map(line).collect();
    let title = format!("From a put to its event, {}:", bench.legend());
    bench.report.table(&title, "one watcher at | p50, ms | ratio", &lines);
    Ok(())
}
