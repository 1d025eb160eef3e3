//! Prints the medians of both stores side by side.

use crate::load::{Measurement, Shape};

/// A row of the table: the measurements of every round on each store.
pub(crate) struct Row {
    /// The measured operation.
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    pub(crate) tls: bool,
    pub(crate) ours: Vec<Measurement>,
    /// Those of mökv with `--io epoll`, if it was measured.
    pub(crate) on_epoll: Vec<Measurement>,
    pub(crate) theirs: Vec<Measurement>,
}

impl Row {
    pub(crate) fn new(name: &'static str, shape: Shape, tls: bool) -> Row {
        Row { name, shape, tls, ours: Vec::new(), on_epoll: Vec::new(), theirs: Vec::new() }
    }

    fn label(&self) -> String {
        let tls = if self.tls { ", TLS" } else { "" };
        format!("{}, {} x {}{tls}", self.name, self.shape.connections, self.shape.streams)
    }
}

/// Prints all rows. `other` is the name of the store that mökv is compared with.
pub(crate) fn print(rows: &[Row], other: &str) {
    println!();
    println!("{:32}{:>12}{other:>12}{:>10}   rounds, mökv | {other}", "", "mökv", "mökv is");
    for row in rows {
        println!("{}", row.label());
        let rate = |m: &Measurement| m.per_second;
        let in_flight = row.shape.in_flight() as f64;
        line("  operations/s", row, rate, |ours, theirs| ours / theirs);
        line("  mean latency, us", row, |m| in_flight / m.per_second * 1e6, |o, t| t / o);
        line("  servers' CPU, us/operation", row, |m| m.server_us, |ours, theirs| theirs / ours);
        line("  client's CPU, us/operation", row, |m| m.client_us, |ours, theirs| theirs / ours);
        if !row.on_epoll.is_empty() {
            epoll_line(row);
        }
    }
    println!();
    for row in rows.iter().filter(|row| row.tls) {
        let is_same =
            |other: &&Row| (other.name, other.shape, other.tls) == (row.name, row.shape, false);
        if let Some(plaintext) = rows.iter().find(is_same) {
            let rounds = row.ours.iter().zip(&plaintext.ours);
            let ratios: Vec<f64> =
                rounds.map(|(tls, plain)| tls.server_us / plain.server_us).collect();
            let more = (median(&ratios) - 1.0) * 100.0;
            println!("{}: the servers need {more:.0}% more CPU than without it", row.label());
        }
    }
    println!("N x M: N connections with M calls each; all figures are medians of the rounds");
    println!("\"mökv is\": how many times better its figure is than the other's of the same round");
}

fn line(
    name: &str,
    row: &Row,
    value: impl Fn(&Measurement) -> f64,
    better: impl Fn(f64, f64) -> f64,
) {
    let ours: Vec<f64> = row.ours.iter().map(&value).collect();
    let theirs: Vec<f64> = row.theirs.iter().map(&value).collect();
    let ratios: Vec<f64> = ours.iter().zip(&theirs).map(|(o, t)| better(*o, *t)).collect();
    println!(
        "{name:32}{:>12.1}{:>12.1}{:>9.2}x   {} | {}",
        median(&ours),
        median(&theirs),
        median(&ratios),
        each(&ours),
        each(&theirs),
    );
}

fn epoll_line(row: &Row) {
    let of = |value: fn((&Measurement, &Measurement)) -> f64| {
        median(&row.on_epoll.iter().zip(&row.ours).map(value).collect::<Vec<_>>())
    };
    println!(
        "  on epoll: {:.0} operations/s, {:.1} us of CPU each, {:.2} times that of io_uring",
        of(|(epoll, _)| epoll.per_second),
        of(|(epoll, _)| epoll.server_us),
        of(|(epoll, uring)| epoll.server_us / uring.server_us),
    );
}

pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len().is_multiple_of(2) {
        (sorted[middle - 1] + sorted[middle]) / 2.0
    } else {
        sorted[middle]
    }
}

fn each(values: &[f64]) -> String {
    values.iter().map(|value| format!("{value:.0}")).collect::<Vec<_>>().join(" ")
}
