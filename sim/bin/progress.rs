//! Shows the progress of a run of many seeds on stderr: as a bar on a terminal, and otherwise as one line every 15 seconds.

use std::time::{Duration, Instant};

use indicatif::{HumanCount, ProgressBar, ProgressStyle};

use crate::report::simulated;
use crate::sweep::Totals;

/// The interval between two progress lines if stderr is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(15);
const BAR: &str = "{bar:30} {human_pos}/{human_len} seeds, {eta} left, {msg}";
const NO_BAR: &str = "{spinner} {human_pos} seeds in {elapsed}, {msg}";

/// A display of the totals while seeds run.
pub(crate) struct Progress {
    bar: ProgressBar,
    line_at: Instant,
}

impl Progress {
    /// Creates a progress bar for `seeds` seeds, or a spinner if their number is unknown.
    pub(crate) fn new(seeds: Option<u64>) -> Progress {
        let (bar, template) = match seeds {
            Some(seeds) => (ProgressBar::new(seeds), BAR),
            None => (ProgressBar::new_spinner(), NO_BAR),
        };
        let style = ProgressStyle::with_template(template).expect("the template is well-formed");
        Progress { bar: bar.with_style(style), line_at: Instant::now() + LINE_EVERY }
    }

    /// Updates the display.
    pub(crate) fn show(&mut self, totals: &Totals) {
        let Totals { seeds, failures, simulated_ms, tally, .. } = totals;
        let message = format!(
            "{} simulated, {}x real time on one core, {} faults, {} requests, {failures} violations",
            simulated(*simulated_ms),
            HumanCount(totals.rate() as u64),
            HumanCount(tally.faults.iter().sum()),
            HumanCount(tally.requests),
        );

        if self.bar.is_hidden() && Instant::now() >= self.line_at {
            eprintln!("{} seeds, {message}", HumanCount(*seeds));
            self.line_at = Instant::now() + LINE_EVERY;
        }

        self.bar.set_message(message);
        self.bar.set_position(*seeds);
    }

    /// Hides the bar while `print` runs, so that the bar does not overwrite the output.
    pub(crate) fn aside(&self, print: impl FnOnce()) {
        self.bar.suspend(print);
    }

    /// Removes the bar.
    pub(crate) fn end(self) {
        self.bar.finish_and_clear();
    }
}
