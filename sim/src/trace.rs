//! The trace of a run: a hash of all events, and the text of the last ones.

use std::collections::VecDeque;
use std::fmt;

/// The most lines that are kept.
const MAX_LINES: usize = 200;

/// The trace of a run. Two runs of a seed must have the same hash. Different hashes show that the
/// simulation is not deterministic.
#[derive(Debug)]
pub struct RunTrace {
    hash: u64,
    /// True if lines of text are formatted and kept. That takes more time than the simulation
    /// itself.
    keeps_text: bool,
    /// Prints each line as it is added, if set.
    printer: Option<fn(&str)>,
    /// The most recent lines, at most [`MAX_LINES`].
    lines: VecDeque<String>,
}

impl RunTrace {
    /// Creates a trace without text.
    pub fn silent() -> RunTrace {
        RunTrace { hash: 0, keeps_text: false, printer: None, lines: VecDeque::new() }
    }

    /// Creates a trace with text, and passes each line to `print`.
    pub fn with_text(print: Option<fn(&str)>) -> RunTrace {
        RunTrace { keeps_text: true, printer: print, ..RunTrace::silent() }
    }

    /// Returns the hash of all events.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the last lines.
    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.lines.iter().map(String::as_str)
    }

    /// Adds a number to the hash.
    pub(super) fn hash_number(&mut self, number: u64) {
        self.hash = mix(self.hash ^ number).wrapping_add(number);
    }

    /// Adds bytes to the hash.
    pub(super) fn hash_bytes(&mut self, bytes: &[u8]) {
        self.hash_number(u64::from(crc32fast::hash(bytes)) << 8 | 1);
    }

    /// Adds a line to the trace. `text` is called only if the trace keeps text.
    pub(super) fn log(&mut self, now_us: u64, text: impl FnOnce() -> String) {
        if self.keeps_text {
            self.push_line(now_us, &text());
        }
    }

    fn push_line(&mut self, now_us: u64, text: &dyn fmt::Display) {
        let line = format!("{:>12.6} {text}", now_us as f64 / 1e6);
        if let Some(print) = self.printer {
            print(&line);
        }
        if self.lines.len() == MAX_LINES {
            self.lines.pop_front();
        }
        self.lines.push_back(line);
    }
}

/// Mixes all bits of a number (the finalizer of SplitMix64).
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
