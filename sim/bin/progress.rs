//! Shows the progress of a run of many seeds on stderr: as a bar on a terminal, and otherwise as
//! one line every 15 seconds.

use std::time::{Duration, Instant};

use indicatif::{HumanCount, ProgressBar, ProgressStyle};

use crate::report::format_simulated;
use crate::sweep::SweepTotals;

/// The interval between two progress lines if stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(15);
const BAR_TEMPLATE: &str = "{bar:30} {human_pos}/{human_len} seeds, {eta} left, {msg}";
const SPINNER_TEMPLATE: &str = "{spinner} {human_pos} seeds in {elapsed}, {msg}";

/// A display of the totals while seeds run.
pub(crate) struct ProgressDisplay {
    bar: ProgressBar,
    next_line_at: Instant,
}

impl ProgressDisplay {
    /// Creates a progress bar for `seeds` seeds, or a spinner if their number is unknown.
    pub(crate) fn new(seeds: Option<u64>) -> ProgressDisplay {
        let (bar, template) = match seeds {
            Some(seeds) => (ProgressBar::new(seeds), BAR_TEMPLATE),
            None => (ProgressBar::new_spinner(), SPINNER_TEMPLATE),
        };
        let style = ProgressStyle::with_template(template).expect("the template is well-formed");
        ProgressDisplay { bar: bar.with_style(style), next_line_at: Instant::now() + LINE_INTERVAL }
    }

    /// Updates the display.
    pub(crate) fn update(&mut self, totals: &SweepTotals) {
        let SweepTotals { seeds, failures, simulated_ms, counters, .. } = totals;
        let message = format!(
            "{} simulated, {}x real time on one core, {} faults, {} requests, {failures} violations",
            format_simulated(*simulated_ms),
            HumanCount(totals.speedup() as u64),
            HumanCount(counters.faults.iter().sum()),
            HumanCount(counters.requests),
        );

        if self.bar.is_hidden() && Instant::now() >= self.next_line_at {
            eprintln!("{} seeds, {message}", HumanCount(*seeds));
            self.next_line_at = Instant::now() + LINE_INTERVAL;
        }

        self.bar.set_message(message);
        self.bar.set_position(*seeds);
    }

    /// Hides the bar while `print` runs, so that the bar does not overwrite the output.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        self.bar.suspend(print);
    }

    /// Removes the bar.
    pub(crate) fn finish(self) {
        self.bar.finish_and_clear();
    }
}
