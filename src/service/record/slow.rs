//! Rate-limits the log of slow calls.
//!
//! One large read delays many small calls, and their log lines must not hide it. So each interval
//! keeps only the slowest call of each method, and the slowest of those are logged together.

use std::cmp::Reverse;

use super::ended::{CallRecord, LogReason};
use crate::service::methods::Method;

/// The minimum time between two reports of slow calls.
const INTERVAL_MS: u64 = 1_000;
/// The maximum number of slow calls that one report logs.
const MAX_LINES: usize = 3;

/// The slow calls since the last report: the slowest of each method, and the total count.
#[derive(Default)]
pub(in crate::service) struct SlowCalls {
    slowest: Vec<CallRecord>,
    count: u64,
    next_at_ms: u64,
}

impl SlowCalls {
    /// Counts a slow call. Calls `record` only if this is the slowest call of its method so far.
    pub(in crate::service) fn add(
        &mut self,
        method: Method,
        took_ms: u64,
        record: impl FnOnce() -> CallRecord,
    ) {
        self.count += 1;
        match self.slowest.iter_mut().find(|kept| kept.method == method) {
            Some(kept) if kept.times.total_ms() >= took_ms => {}
            Some(kept) => *kept = record(),
            None => self.slowest.push(record()),
        }
    }

    /// Returns whether slow calls are waiting, and enough time has passed to log them.
    pub(in crate::service) fn is_due(&self, now_ms: u64) -> bool {
        self.count > 0 && now_ms >= self.next_at_ms
    }

    /// Takes the slowest calls for logging. The first one carries the number of calls that are left
    /// out.
    pub(in crate::service) fn take(&mut self, now_ms: u64) -> Vec<(LogReason, CallRecord)> {
        self.next_at_ms = now_ms + INTERVAL_MS;
        self.slowest.sort_by_key(|record| Reverse(record.times.total_ms()));
        self.slowest.truncate(MAX_LINES);
        let mut omitted_count = std::mem::take(&mut self.count) - self.slowest.len() as u64;
        self.slowest
            .drain(..)
            .map(|record| (LogReason::Slow(std::mem::take(&mut omitted_count)), record))
            .collect()
    }
}
