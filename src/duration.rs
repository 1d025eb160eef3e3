//! Parses the durations of flags, settings and queries.

use std::time::Duration;

/// The longest duration. A `grpc-timeout` can carry it, and no deadline overflows.
const MAX: Duration = Duration::from_secs(60 << 32);

/// Parses a duration with units, such as `1.5s` or `1m30s`.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    // To humantime, `10M` is ten months.
    let text = text.to_ascii_lowercase();

    // humantime can panic if terms add up to 2^64 seconds, so each is first parsed alone. A term ends with its unit.
    let terms = text
        .as_bytes()
        .chunk_by(|one, next| !one.is_ascii_alphabetic() || next.is_ascii_alphabetic());
    let times = terms.filter_map(|term| humantime::parse_duration(str::from_utf8(term).ok()?).ok());
    if times.fold(Duration::ZERO, Duration::saturating_add) > MAX {
        return None;
    }

    humantime::parse_duration(&text).ok()
}

/// Parses a duration with units, or a number of seconds.
#[must_use]
pub fn parse_or_seconds(text: &str) -> Option<Duration> {
    let unit = if text.parse::<f64>().is_ok() { "s" } else { "" };
    parse(&format!("{text}{unit}"))
}
