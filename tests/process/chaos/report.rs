//! Writes an HTML report of a chaos round, with charts of the calls' results, the faults, and the
//! leaders.

use std::fmt::Write;
use std::fs;
use std::ops::Range;
use std::path::Path;

use mokv_checker::history::CallResult;
use plotters::coord::Shift;
use plotters::prelude::*;

use super::RoundSetup;
use super::clients::RunEvents;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawResult = Result<(), Box<dyn std::error::Error>>;
type Draw = fn(&RunEvents, &Area<'_>) -> DrawResult;

const WIDTH: u32 = 1200;
const HEIGHT: u32 = 260;
/// Calls are counted in intervals of this length.
const INTERVAL_US: u64 = 250_000;
/// The maximum number of successful calls that a chart shows. If there are more, it shows every
/// n-th call.
const MAX_POINTS: usize = 10_000;
const OK: RGBColor = RGBColor(46, 125, 50);
const NOT_DONE: RGBColor = RGBColor(239, 108, 0);
const UNKNOWN: RGBColor = RGBColor(198, 40, 40);
const LATENCY_MS: Range<f64> = 0.1..5000.0;

/// Writes `report.html` and `history.jsonl` to `directory`.
pub(super) fn write(directory: &Path, seed: u64, recorded: &RunEvents, error: Option<&str>) {
    let history = recorded.history.to_json_lines();
    fs::write(directory.join("history.jsonl"), history).expect("the directory is writable");
    let outcome = error.map_or("linearizable".to_owned(), escape);
    let faults = recorded.faults.iter().fold(String::new(), |mut rows, event| {
        let seconds = |us: u64| format!("{:.1}", us as f64 / 1e6);
        let (effect, style) = match &event.effect {
            Ok(effect) => (effect, ""),
            Err(reason) => (reason, " class=none"),
        };
        let fault = event.fault;
        let ended = event.ended_us.map_or_default(seconds);
        let began = seconds(event.began_us);
        let effect = escape(effect);
        writeln!(rows, "<tr{style}><td>{began}<td>{ended}<td>{fault:?}<td>{effect}")
            .expect("a string takes all");
        rows
    });
    let charts: [(&str, Draw); 3] = [
        ("Calls a second: answered, not done, unknown", draw_rates),
        ("Calls by their beginning and duration (ms)", draw_calls),
        ("The member that leads", draw_leaders),
    ];
    let charts = charts.map(|(title, draw)| {
        let mut svg = String::new();
        let area = SVGBackend::with_string(&mut svg, (WIDTH, HEIGHT)).into_drawing_area();
        draw(recorded, &area).expect("a string takes all");
        drop(area);
        format!("<h2>{title}</h2>\n{svg}\n")
    });
    let setup = RoundSetup::of(seed);
    let page = format!(
        "<!doctype html><meta charset=utf-8><title>mökv under faults, seed {seed}</title>
<style>body {{ font: 14px sans-serif; margin: 2em }} h2 {{ font-size: 14px }} pre {{ white-space: pre-wrap }}
td, th {{ text-align: left; padding: 2px 12px }} .none {{ color: #999 }}</style>
<h1>mökv under faults, seed {seed} ({setup})</h1>
<pre>{} calls: {outcome}</pre>
{}
<p>Grey bands are the times of faults.</p>
<table><tr><th>from (s)<th>to (s)<th>fault<th>effect
{faults}</table>
<p><a href=history.jsonl>All calls</a>; the logs of the members stand beside this page.</p>
",
        recorded.history.operations.len(),
        charts.concat()
    );
    fs::write(directory.join("report.html"), page).expect("the directory is writable");
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

/// Returns the length of the run in seconds.
fn length(recorded: &RunEvents) -> f64 {
    let last = recorded.history.operations.last();
    last.map_or(1.0, |last| last.invoked_us as f64 / 1e6)
}

fn bands(recorded: &RunEvents, height: Range<f64>) -> Vec<Rectangle<(f64, f64)>> {
    let end = length(recorded);
    let faults = recorded.faults.iter().filter(|event| event.effect.is_ok());
    let bands = faults.map(|event| {
        let ended = event.ended_us.map_or(end, |us| us as f64 / 1e6);
        let corners = [(event.began_us as f64 / 1e6, height.start), (ended, height.end)];
        Rectangle::new(corners, BLACK.mix(0.08).filled())
    });
    bands.collect()
}

fn color_of(response: Option<&CallResult>) -> RGBColor {
    match response {
        None => UNKNOWN,
        Some(CallResult::NotDone) => NOT_DONE,
        Some(_) => OK,
    }
}

fn draw_rates(recorded: &RunEvents, area: &Area<'_>) -> DrawResult {
    let per_second = 1e6 / INTERVAL_US as f64;
    let intervals = (length(recorded) * per_second) as usize + 1;
    let series = [OK, NOT_DONE, UNKNOWN].map(|color| {
        let mut counts = vec![0.0; intervals];
        for operation in &recorded.history.operations {
            if color_of(operation.completion().map(|(_, response)| response)) == color {
                counts[(operation.invoked_us / INTERVAL_US) as usize] += per_second;
            }
        }
        (color, counts)
    });
    let most = series.iter().flat_map(|(_, counts)| counts).copied().fold(1.0, f64::max);
    // Leaves space for the names of the faults.
    let most = 1.15 * most;
    let mut chart = ChartBuilder::on(area)
        .x_label_area_size(30)
        .y_label_area_size(50)
        .build_cartesian_2d(0.0..length(recorded), 0.0..most)?;
    chart.configure_mesh().disable_x_mesh().light_line_style(TRANSPARENT).draw()?;
    chart.draw_series(bands(recorded, 0.0..most))?;
    let faults = recorded.faults.iter().filter(|event| event.effect.is_ok()).enumerate();
    chart.draw_series(faults.map(|(i, event)| {
        // The names of consecutive faults are at different heights, so that they do not overlap.
        let height = most * (0.97 - 0.07 * (i % 3) as f64);
        let at = (event.began_us as f64 / 1e6, height);
        Text::new(format!("{:?}", event.fault), at, ("sans-serif", 12))
    }))?;
    for (color, counts) in series {
        let points =
            counts.into_iter().enumerate().map(|(i, count)| (i as f64 / per_second, count));
        chart.draw_series(LineSeries::new(points, color))?;
    }
    Ok(())
}

fn draw_calls(recorded: &RunEvents, area: &Area<'_>) -> DrawResult {
    let mut chart = ChartBuilder::on(area)
        .x_label_area_size(30)
        .y_label_area_size(50)
        .build_cartesian_2d(0.0..length(recorded), LATENCY_MS.log_scale())?;
    chart.configure_mesh().disable_x_mesh().light_line_style(TRANSPARENT).draw()?;
    chart.draw_series(bands(recorded, LATENCY_MS))?;
    let operations = &recorded.history.operations;
    let each = operations.len().div_ceil(MAX_POINTS).max(1);
    let points = operations.iter().enumerate().filter_map(|(i, operation)| {
        let (returned_us, _) = operation.returned.as_ref()?;
        let color = color_of(operation.completion().map(|(_, response)| response));
        let took = (returned_us - operation.invoked_us) as f64 / 1e3;
        let at = (operation.invoked_us as f64 / 1e6, took.clamp(LATENCY_MS.start, LATENCY_MS.end));
        (color != OK || i % each == 0).then(|| Circle::new(at, 1, color.filled()))
    });
    chart.draw_series(points)?;
    Ok(())
}

fn draw_leaders(recorded: &RunEvents, area: &Area<'_>) -> DrawResult {
    let members = recorded.leaders.iter().filter_map(|(_, leader)| *leader).max().unwrap_or(0) + 1;
    let height = -0.5..members as f64 - 0.5;
    let mut chart = ChartBuilder::on(area)
        .x_label_area_size(30)
        .y_label_area_size(50)
        .build_cartesian_2d(0.0..length(recorded), height.clone())?;
    let name = |number: &f64| format!("node-{number:.0}");
    let mut mesh = chart.configure_mesh();
    mesh.disable_x_mesh().light_line_style(TRANSPARENT).y_labels(members).y_label_formatter(&name);
    mesh.draw()?;
    chart.draw_series(bands(recorded, height))?;
    let reigns = recorded.leaders.windows(2).filter_map(|pair| {
        let from = pair[0].0 as f64 / 1e6;
        let until = pair[1].0 as f64 / 1e6;
        let at = pair[0].1? as f64;
        Some(Rectangle::new([(from, at - 0.2), (until, at + 0.2)], BLUE.filled()))
    });
    chart.draw_series(reigns)?;
    Ok(())
}
