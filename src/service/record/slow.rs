//! Chooses the slow calls that are logged.
//!
//! One large read delays many small calls, which must not hide it. So each interval keeps the slowest
//! call of each method, and the slowest of these are logged.

use std::cmp::Reverse;

use super::ended::{Occasion, Record};
use crate::service::methods::Method;

/// The least time between two groups of lines.
const INTERVAL_MS: u64 = 1_000;
/// The most lines of a group.
const MAX_LINES: usize = 3;

/// The slow calls since the last group.
#[derive(Default)]
pub(in crate::service) struct SlowCalls {
    slowest: Vec<Record>,
    count: u64,
    next_at_ms: u64,
}

impl SlowCalls {
    /// Counts a slow call. Asks for its record only if that may be logged.
    pub(in crate::service) fn add(
        &mut self,
        method: Method,
        took_ms: u64,
        record: impl FnOnce() -> Record,
    ) {
        self.count += 1;
        match self.slowest.iter_mut().find(|it| it.method == method) {
            Some(kept) if kept.times.total_ms() >= took_ms => {}
            Some(kept) => *kept = record(),
            None => self.slowest.push(record()),
        }
    }

    /// Returns whether a group is due.
    pub(in crate::service) fn is_due(&self, now_ms: u64) -> bool {
        self.count > 0 && now_ms >= self.next_at_ms
    }

    /// Takes a group. Its first line counts the calls that are left out.
    pub(in crate::service) fn take(&mut self, now_ms: u64) -> Vec<(Occasion, Record)> {
        self.next_at_ms = now_ms + INTERVAL_MS;
        self.slowest.sort_by_key(|it| Reverse(it.times.total_ms()));
        self.slowest.truncate(MAX_LINES);
        let mut others = std::mem::take(&mut self.count) - self.slowest.len() as u64;
        self.slowest.drain(..).map(|it| (Occasion::Slow(std::mem::take(&mut others)), it)).collect()
    }
}
