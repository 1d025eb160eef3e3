//! Measures puts at the moderate fixed rates that most clusters see, and compares them with the
//! lower bound that `floor` measures.

use super::{BenchPart, BenchSession, FLOOR};
use crate::Result;
use crate::keys::{self, CallWorkload, KEYS};
use crate::load::LoadShape;
use crate::report::{cell, number};
use crate::store::BenchStore;

pub(super) const EVERYDAY: BenchPart =
    BenchPart { name: "everyday", rows: || RATES.map(name).into(), run: everyday };

const RATES: [u32; 2] = [500, 2500];

fn name(rate: u32) -> String {
    format!("put-{rate}")
}

fn everyday(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rates = Vec::from_iter(RATES.into_iter().filter(|rate| names.contains(&name(*rate))));
    let measure = |bench: &mut BenchSession<'_>, store: &mut BenchStore| {
        for rate in &rates {
            let figures =
                LoadShape::new(CallWorkload::Put, 3, 0).measure_at(store, *rate, bench.duration)?;
            bench.report.record(&name(*rate), store.name, &figures);
        }
        Ok(())
    };

    bench.alternate(
        &[bench.measured(), vec![FLOOR]].concat(),
        |_, store| if store.name == FLOOR { Ok(()) } else { keys::fill(store, KEYS) },
        measure,
    )?;

    let line = |rate: &u32| {
        let [(p50, floor_p50), (cpu, floor_cpu)] = ["p50_ms", "cpu_us"].map(|figure| {
            (bench.medians(&name(*rate), figure), bench.report.median(&name(*rate), FLOOR, figure))
        });
        vec![
            number(f64::from(*rate)),
            format!("{} / {}", cell(p50), number(floor_p50)),
            number(p50[0] / p50[1]),
            format!("{} / {}", cell(cpu), number(floor_cpu)),
            cell(cpu.map(|cpu_us| cpu_us / floor_cpu)),
            number(cpu[2] / cpu[0]),
        ]
    };

    let lines = Vec::from_iter(rates.iter().map(line));
    let title = format!("Puts at a fixed rate, {} / {FLOOR}:", bench.legend());
    let header = "puts/s | p50, ms | of the baseline | CPU a put, µs | times the floor \
                  | etcd's ratio";
    bench.report.table(&title, header, &lines);
    Ok(())
}
