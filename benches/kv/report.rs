//! Collects the figures of all rounds, and shows their medians as Markdown and JSON.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// The figures of a run, by row, figure and store. A figure that was not measured is NaN, and so is
/// everything computed from it. Its table cell stays empty.
#[derive(Default)]
pub(crate) struct FigureReport {
    rounds: BTreeMap<String, BTreeMap<String, BTreeMap<String, Vec<f64>>>>,
    /// The Markdown of all tables printed so far.
    pub(crate) markdown: String,
}

impl FigureReport {
    /// Adds the figures of one round.
    pub(crate) fn record(&mut self, row: &str, store: &str, figures: &[(&str, f64)]) {
        let formatted: Vec<_> =
            figures.iter().map(|pair| format!("{} {}", pair.0, number(pair.1))).collect();
        eprintln!("  {row}, {store}: {}", formatted.join(", "));
        for (figure, value) in figures {
            let stores = self.rounds.entry(row.into()).or_default().entry((*figure).into());
            stores.or_default().entry(store.into()).or_default().push(*value);
        }
    }

    /// Records the steal time during a benchmark. Above a few percent, the benchmark's latencies
    /// are unreliable.
    pub(crate) fn steal_time(&mut self, part: &str, percent: f64) {
        self.record(part, "machine", &[("steal_percent", percent)]);
        let text = format!("\nSteal time during `{part}`: {percent:.1}%\n");
        print!("{text}");
        self.markdown += &text;
    }

    pub(crate) fn median(&self, row: &str, store: &str, figure: &str) -> f64 {
        let rounds = self.rounds.get(row).and_then(|figures| figures.get(figure)?.get(store));
        rounds.map_or(f64::NAN, |values| median(values))
    }

    /// Prints a table, without its empty columns. `header` has the column titles, separated by
    /// ` | `.
    pub(crate) fn table(&mut self, title: &str, header: &str, rows: &[Vec<String>]) {
        if rows.is_empty() {
            return;
        }
        let header: Vec<_> = header.split(" | ").map(str::to_owned).collect();
        let columns: Vec<_> =
            (0..header.len()).filter(|i| rows.iter().any(|row| !row[*i].is_empty())).collect();
        let line = |row: &Vec<String>| {
            columns.iter().map(|i| format!("| {} ", row[*i])).collect::<String>() + "|\n"
        };
        let rule = "---:|".repeat(columns.len() - 1);
        let body = rows.iter().map(line);
        let text =
            format!("\n{title}\n\n{}|---|{rule}\n{}", line(&header), String::from_iter(body));
        print!("{text}");
        self.markdown += &text;
    }

    /// Returns an object for each figure of each store, with its rounds and their median.
    pub(crate) fn json(&self) -> Vec<Value> {
        let mut objects = Vec::new();
        for (row, figures) in &self.rounds {
            for (figure, stores) in figures {
                objects.extend(stores.iter().map(|(store, rounds)| {
                    let median = median(rounds);
                    json!({"row": row, "figure": figure, "store": store, "median": median, "rounds": rounds})
                }));
            }
        }
        objects
    }
}

/// Formats a figure with at least three digits, or two decimals.
pub(crate) fn number(value: f64) -> String {
    match value {
        _ if value.is_nan() => String::new(),
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        ..999.5 => format!("{value:.0}"),
        _ => {
            let digits = format!("{value:.0}");
            let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
            groups.collect::<Vec<_>>().join(",")
        }
    }
}

/// Formats the figures of several stores for one cell, without those that were not measured.
pub(crate) fn cell<const N: usize>(values: [f64; N]) -> String {
    let measured = values.into_iter().filter(|value| !value.is_nan());
    measured.map(number).collect::<Vec<_>>().join(" / ")
}

pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2.0
}
