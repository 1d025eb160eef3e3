//! Measures members without load: the CPU time of idle members, and the restart of a member with
//! ten million keys that were written in ascending order.

use std::thread;
use std::time::Instant;

use super::{BenchPart, BenchSession, ETCD};
use crate::keys::{self, VALUE};
use crate::report::{cell, number};
use crate::store::{BenchStore, TlsMode};
use crate::{Result, store};

pub(super) const IDLE: BenchPart =
    BenchPart { name: "idle", rows: || vec!["idle".into()], run: idle };
pub(super) const RESTART: BenchPart =
    BenchPart { name: "restart", rows: || vec!["restart".into()], run: restart };

fn idle(bench: &mut BenchSession<'_>, _: &[String]) -> Result<()> {
    for name in bench.measured() {
        let store = bench.start(name, &[], TlsMode::Off)?;
        // Wait until the gossip about the new members has ended.
        thread::sleep(2 * bench.duration);
        for _ in 0..bench.rounds {
            let before = store.cpu()?;
            let began = Instant::now();
            thread::sleep(bench.duration);
            let share = (store.cpu()? - before).div_duration_f64(began.elapsed());
            bench.report.record(IDLE.name, name, &[("percent_of_a_core", share * 100.0)]);
        }
    }
    let line = line(bench, IDLE.name, "percent_of_a_core", "CPU, % of a core");
    let header = format!("three idle members | {} | ratio", bench.legend());
    bench.report.table("Without load:", &header, &[line]);
    Ok(())
}

/// Kills a follower, and measures the time from its restart until it serves a linearizable get.
fn restart(bench: &mut BenchSession<'_>, _: &[String]) -> Result<()> {
    let count = bench.options.keys.map_or(10_000_000, usize::from);
    // With its default quota, etcd cannot hold these keys.
    let stores: Vec<_> =
        bench.measured().into_iter().filter(|store_name| *store_name != ETCD).collect();

    bench.alternate(
        &stores,
        |_, store| keys::fill(store, count),
        |bench, store| {
            let at = (store.leader_index()? + 1) % store.members.len();
            let (seconds, value) = time_restart(store, at, count - 1)?;
            if value.as_bytes() != VALUE {
                return Err("a restarted member has a wrong value".into());
            }
            store.settle()?;
            let peak = store::memory_of(store.servers[at].process.id(), "VmHWM")? >> 20;
            let figures = [("seconds", seconds), ("peak_mib", peak as f64)];
            bench.report.record(RESTART.name, store.name, &figures);
            Ok(())
        },
    )?;

    let lines = [
        line(bench, RESTART.name, "seconds", "until it serves, s"),
        line(bench, RESTART.name, "peak_mib", "peak memory, MiB"),
    ];
    let title = format!("A member with {} keys:", number(count as f64));
    let header = format!("restart | {} | ratio", stores.join(" / "));
    bench.report.table(&title, &header, &lines);
    Ok(())
}

/// Kills and restarts a member. Returns the seconds until it has served a get of `key`, and the
/// value.
pub(super) fn time_restart(store: &mut BenchStore, at: usize, key: usize) -> Result<(f64, String)> {
    let key = keys::name(key);
    store.wait_for_value(&store.members[at], &key)?;
    store.settle()?;
    store.servers[at].kill();
    let began = Instant::now();
    store.servers[at].start()?;
    let value = store.wait_for_value(&store.members[at], &key)?;
    Ok((began.elapsed().as_secs_f64(), value))
}

/// Returns the table row for one figure: its title, its values and their ratios.
fn line(bench: &BenchSession<'_>, row: &str, figure: &str, title: &str) -> Vec<String> {
    let values = bench.medians(row, figure);
    let ratios = [values[0] / values[1], values[0] / values[2]];
    vec![title.to_owned(), cell(values), cell(ratios)]
}
