//! Rate-limits the log lines for watches that end as compacted.
//!
//! A watch *ends as compacted* if the events that it needs are no longer in the store. Restoring a
//! backup ends all watches in this way, and the operator must learn which clients to restart. So a
//! client with many watches, or a client that retries in a loop, must not crowd out the lines of
//! other clients. The lines per minute are limited for each connection, for each address, and in
//! total. A final line counts the watches that were left out.

use std::net::SocketAddr;

use super::ended::{CallRecord, LogReason};

/// The period to which the limits on log lines apply.
const INTERVAL_MS: u64 = 60_000;
const MAX_CONNECTION_LINES: usize = 3;
const MAX_ADDRESS_LINES: usize = 20;
const MAX_LINES: usize = 200;

/// The watches that have ended as compacted in the current interval.
#[derive(Default)]
pub(in crate::service) struct CompactedWatches {
    /// The client of each line that was logged in this interval.
    logged: Vec<SocketAddr>,
    /// The first watch that exceeded the limits, and the number of suppressed watches after it.
    suppressed: Option<(CallRecord, u64)>,
    ends_at_ms: u64,
}

impl CompactedWatches {
    /// Counts a compacted watch of `client`, and returns its record if the limits allow logging it.
    pub(in crate::service) fn add(
        &mut self,
        client: SocketAddr,
        now_ms: u64,
        record: impl FnOnce() -> CallRecord,
    ) -> Option<(LogReason, CallRecord)> {
        if self.logged.is_empty() {
            self.ends_at_ms = now_ms + INTERVAL_MS;
        }

        let of_address = self.logged.iter().filter(|logged| logged.ip() == client.ip());
        let of_connection = of_address.clone().filter(|logged| logged.port() == client.port());
        if self.logged.len() < MAX_LINES
            && of_address.count() < MAX_ADDRESS_LINES
            && of_connection.count() < MAX_CONNECTION_LINES
        {
            self.logged.push(client);
            return Some((LogReason::CompactedWatch(0), record()));
        }

        match &mut self.suppressed {
            Some((_, extra_count)) => *extra_count += 1,
            None => self.suppressed = Some((record(), 0)),
        }
        None
    }

    /// Resets the limits on log lines for compacted watches once their interval is over. If any
    /// watches were not logged because of those limits, returns one of them with the number of the
    /// others, for a summary line.
    pub(in crate::service) fn tick(&mut self, now_ms: u64) -> Option<(LogReason, CallRecord)> {
        if now_ms < self.ends_at_ms {
            return None;
        }
        self.logged.clear();
        let (record, extra_count) = self.suppressed.take()?;
        Some((LogReason::CompactedWatch(extra_count), record))
    }
}
