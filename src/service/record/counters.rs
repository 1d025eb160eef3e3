//! Counts this member's calls by client, prefix and key, while the command `mokv top` requests
//! these statistics.
//!
//! Each of the three tables has a *row* for each client, prefix or key. A row holds its *load*
//! (calls, bytes, milliseconds and errors), and one *sample* call as an example. A *span* is a key
//! or a range of keys that a request names.
//!
//! All amounts decay each second, and so does the time span that they cover. Their quotient is a
//! moving average that is accurate from the first second on.
//!
//! A call is counted for the first three prefixes of its key that end with `/` or `:`. A range is
//! counted for the common prefix of its keys, and the load of a transaction is divided among its
//! first eight keys. Watch events are counted for the watching client, but for no prefix. A prefix
//! is not displayed if it only repeats a longer prefix.
//!
//! A call is counted when it ends, and a large response while it is sent. Each request on a stream
//! counts as a call, and a waiting lock as a watch. A client without a user is identified by the
//! common name of its certificate. If a client stops reading, its watch appears as behind only once
//! that client's HTTP/2 window is full.

use smallvec::SmallVec;

use super::subject::{KeySpan, visit_spans};
use super::table::{CallLoad, CallSample, LoadRow, LoadTable};
use crate::proto::mokv::v1;
use crate::service::methods::Request;
use crate::service::watchers::range_prefix;
use crate::store::AuthStore;

/// The interval of the reports.
const INTERVAL_MS: u64 = 1_000;
/// All amounts are multiplied by this factor after each report.
const DECAY_FACTOR: f64 = 0.8;
/// The number of top rows in a report, for each table and each metric.
const REPORTED_ROWS: usize = 20;
/// The load of a transaction is divided among at most this many of its keys.
const MAX_SPANS: usize = 8;
/// The number of a key's leading path segments that are counted as prefixes.
const LEVELS: usize = 3;
/// Keys in a row are truncated to this length.
const MAX_KEY_BYTES: usize = 256;

/// The load statistics of one member, by client, by prefix and by key.
#[derive(Default)]
pub(in crate::service) struct CallCounters {
    clients: LoadTable,
    prefixes: LoadTable,
    keys: LoadTable,
    total: CallLoad,
    began_ms: u64,
    reported_ms: u64,
    /// The time span that the counted calls, bytes and errors cover, up to `reported_ms`. It decays
    /// by the same factor as those counts, so dividing them by it gives a moving average of their
    /// rates.
    covered_ms: f64,
    /// A reused buffer for the name of a client's row.
    name: Vec<u8>,
}

impl CallCounters {
    pub(in crate::service) fn new(now_ms: u64) -> CallCounters {
        CallCounters { began_ms: now_ms, reported_ms: now_ms, ..CallCounters::default() }
    }

    /// Adds `load` (calls, bytes, milliseconds and errors) to the statistics of `mokv top`, for the
    /// client in `sample` and for the keys and prefixes in `request`. The key in `sample` is
    /// ignored.
    pub(in crate::service) fn add(
        &mut self,
        sample: CallSample<'_>,
        request: &Request,
        load: CallLoad,
    ) {
        let mut spans = SmallVec::<KeySpan<'_>, 2>::new();
        visit_spans(request, &mut |span| {
            if spans.len() < MAX_SPANS && spans.iter().all(|known| known.key != span.key) {
                spans.push(span);
            }
        });

        self.total.add(load);
        self.write_client_name(sample);
        let example = match spans.first() {
            Some(span) => CallSample {
                key: truncate_key(&span.key),
                range_end: truncate_key(&span.range_end),
                ..sample
            },
            None => sample,
        };
        self.clients.add(&self.name, load, example);

        let share = load.scaled(1.0 / spans.len().max(1) as f64);
        for KeySpan { key, range_end, .. } in &spans {
            let prefix = range_prefix(key, range_end).map(truncate_key);
            let name = prefix.unwrap_or(truncate_key(key));
            let table = if prefix.is_some() { &mut self.prefixes } else { &mut self.keys };
            table.add(name, share, sample);
            // Start at 2, so that a leading separator such as "/" does not count as a prefix.
            let ends = (2..name.len()).filter(|end| matches!(name[end - 1], b'/' | b':'));
            ends.take(LEVELS).for_each(|end| self.prefixes.add(&name[..end], share, sample));
        }
    }

    pub(in crate::service) fn next_report_ms(&self) -> u64 {
        self.reported_ms + INTERVAL_MS
    }

    /// Returns the top rows as rates per second, and then decays all amounts.
    pub(in crate::service) fn report(&mut self, auth: &AuthStore, now_ms: u64) -> v1::TopResponse {
        self.covered_ms += (now_ms - self.reported_ms) as f64;
        self.reported_ms = now_ms;

        let rates = |load: CallLoad| {
            let [calls, bytes, ms, errors] = load.scaled(1000.0 / self.covered_ms).0;
            Some(v1::Rates { calls, bytes, seconds: ms / 1000.0, errors })
        };
        let rows = |table: &LoadTable, name: fn(&LoadRow) -> Vec<u8>| {
            let row = |row: &LoadRow| v1::TopRow {
                name: name(row).into(),
                rates: rates(row.load),
                example: Some(row.example().describe(auth)),
            };
            table.top_rows(REPORTED_ROWS).into_iter().map(row).collect()
        };
        let host = |row: &LoadRow| {
            let identity = row.example().identity;
            identity
                .addr
                .map_or_else(|| identity.address(), |addr| addr.ip().to_string())
                .into_bytes()
        };

        let report = v1::TopResponse {
            counted_ms: now_ms - self.began_ms,
            total: rates(self.total),
            clients: rows(&self.clients, host),
            prefixes: rows(&self.prefixes, |row| row.name.to_vec()),
            keys: rows(&self.keys, |row| row.name.to_vec()),
            ..v1::TopResponse::default()
        };

        self.total = self.total.decayed(DECAY_FACTOR);
        self.covered_ms *= DECAY_FACTOR;
        for table in [&mut self.clients, &mut self.prefixes, &mut self.keys] {
            table.decay(DECAY_FACTOR);
        }
        report
    }

    /// Writes the name of a client's row into `self.name`: its IP address, user, user agent and
    /// certificate name. The name omits the port, because many programs open a new connection for
    /// each call.
    fn write_client_name(&mut self, CallSample { identity, user, .. }: CallSample<'_>) {
        let ip = identity.addr.map_or(0, |addr| match addr.ip() {
            std::net::IpAddr::V4(ip) => ip.to_bits().into(),
            std::net::IpAddr::V6(ip) => ip.to_bits(),
        });
        self.name.clear();
        self.name.extend_from_slice(&ip.to_le_bytes());
        self.name.extend_from_slice(&user.0.to_le_bytes());
        self.name.extend_from_slice(identity.agent.as_bytes());
        // A zero byte separates the user agent from the certificate name, because no HTTP header
        // contains one.
        self.name.push(0);
        self.name.extend_from_slice(identity.certificate.as_deref().unwrap_or_default().as_bytes());
    }
}

impl CallSample<'_> {
    /// Converts the call into the example that a report displays.
    pub(in crate::service) fn describe(self, auth: &AuthStore) -> v1::TopCall {
        let user = auth.name_of(self.user).or(self.identity.certificate.as_deref());
        v1::TopCall {
            member: String::new(),
            address: self.identity.address(),
            user: user.unwrap_or_default().to_owned(),
            agent: String::from_utf8_lossy(self.identity.agent.as_bytes()).into_owned(),
            method: self.method.as_ref().to_owned(),
            key: truncate_key(self.key).to_vec().into(),
            range_end: truncate_key(self.range_end).to_vec().into(),
        }
    }
}

fn truncate_key(key: &[u8]) -> &[u8] {
    &key[..key.len().min(MAX_KEY_BYTES)]
}
