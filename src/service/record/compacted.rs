//! Chooses the compacted watches that are logged.
//!
//! A restore ends all watches at once, and the operator must learn which clients to restart. So a client with many
//! watches, or one that retries in a loop, must not use up the lines of the others. The lines of a minute are limited
//! for each connection, for each address, and in all. A last line counts the watches that were left out.

use std::net::SocketAddr;

use super::ended::{Occasion, Record};

/// The time to which the limits apply.
const INTERVAL_MS: u64 = 60_000;
const MAX_CONNECTION_LINES: usize = 3;
const MAX_ADDRESS_LINES: usize = 20;
const MAX_LINES: usize = 200;

/// The compacted watches of the present interval.
#[derive(Default)]
pub(in crate::service) struct CompactedWatches {
    /// The client of each line.
    logged: Vec<SocketAddr>,
    /// The first watch beyond the limits, and the number of further ones.
    suppressed: Option<(Record, u64)>,
    ends_at_ms: u64,
}

impl CompactedWatches {
    /// Counts a watch of `client`, and returns its line if the limits allow one.
    pub(in crate::service) fn add(
        &mut self,
        client: SocketAddr,
        now_ms: u64,
        record: impl FnOnce() -> Record,
    ) -> Option<(Occasion, Record)> {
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
            return Some((Occasion::CompactedWatch(0), record()));
        }

        match &mut self.suppressed {
            Some((_, further)) => *further += 1,
            None => self.suppressed = Some((record(), 0)),
        }
        None
    }

    /// Ends the interval if it is over. Returns its last line, if watches were left out.
    pub(in crate::service) fn tick(&mut self, now_ms: u64) -> Option<(Occasion, Record)> {
        if now_ms < self.ends_at_ms {
            return None;
        }
        self.logged.clear();
        let (record, further) = self.suppressed.take()?;
        Some((Occasion::CompactedWatch(further), record))
    }
}
