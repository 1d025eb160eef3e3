//! Draws the ratios of the benchmark `table` as an SVG bar chart. The chart has no background, and
//! its colours are readable on both white and black.

use std::path::Path;

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::Result;

const TEXT: RGBColor = RGBColor(0x76, 0x7e, 0x88);
const COLOURS: [RGBColor; 2] = [RGBColor(0x2f, 0x81, 0xf7), RGBColor(0xd1, 0x86, 0x16)];
const TITLES: [&str; 2] = ["Requests per second", "Requests for the same CPU time"];

// The layout, in pixels.
const LABELS: i32 = 160;
const PANEL: i32 = 330;
const LONGEST_BAR: f64 = 260.0;
const TOP: i32 = 40;
const ROW: i32 = 32;
const BAR: i32 = 11;

/// Draws a panel for each of the two ratios in `rows`, with a bar for each store. The ratios are
/// relative to the second store.
pub(super) fn draw(path: &Path, stores: [&str; 2], rows: &[(String, [f64; 2])]) -> Result<()> {
    let bottom = TOP + ROW * rows.len() as i32;
    let size = ((LABELS + 2 * PANEL) as u32, (bottom + ROW) as u32);
    let area = SVGBackend::new(path, size).into_drawing_area();

    let write = |text: &str, at, alignment, weight| {
        let style = ("sans-serif", 17, weight).into_font().color(&TEXT);
        area.draw_text(text, &style.pos(Pos::new(alignment, VPos::Center)), at)
    };
    let bar = |(x, y): (i32, i32), length: i32, store: usize| {
        area.draw(&Rectangle::new([(x, y), (x + length, y + BAR)], COLOURS[store].filled()))
    };

    let largest = rows.iter().flat_map(|row| row.1).fold(1.0, f64::max);
    let length = |ratio: f64| (ratio / largest * LONGEST_BAR).round() as i32;
    for (y, (title, ratios)) in (TOP..).step_by(ROW as usize).zip(rows) {
        write(title, (LABELS - 12, y + BAR), HPos::Right, FontStyle::Normal)?;
        for (x, ratio) in [LABELS, LABELS + PANEL].into_iter().zip(ratios) {
            bar((x, y), length(*ratio), 0)?;
            bar((x, y + BAR + 1), length(1.0), 1)?;
            let at = (x + length(*ratio) + 6, y + BAR / 2);
            write(&format!("{ratio:.1}×"), at, HPos::Left, FontStyle::Bold)?;
        }
    }

    for (i, x) in [LABELS, LABELS + PANEL].into_iter().enumerate() {
        write(TITLES[i], (x, TOP / 2), HPos::Left, FontStyle::Bold)?;
    }

    let y = bottom + ROW / 2;
    for (i, x) in [LABELS, LABELS + 80].into_iter().enumerate() {
        bar((x, y - BAR / 2), BAR, i)?;
        write(stores[i], (x + BAR + 6, y), HPos::Left, FontStyle::Normal)?;
    }
    let note = "24x40: 24 connections with 40 requests in flight";
    write(note, (LABELS + PANEL, y), HPos::Left, FontStyle::Normal)?;
    Ok(area.present()?)
}
