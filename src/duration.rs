//! Parses and prints the durations of flags, settings and queries.
//!
//! jiff's duration parser is not used, because it rejects spellings that appear in users'
//! configuration files: `1.5d`, `30s1m`, `1.5h30m`, and months or years without a reference date.

use std::time::Duration;

/// The longest accepted duration. It fits in a `grpc-timeout` header, and adding it to the current
/// time does not overflow.
const MAX_DURATION: Duration = Duration::from_secs(60 << 32);

/// The length and the names of each unit, longest first. The first name is the one that is printed.
const UNITS: [(Duration, &[&str]); 10] = [
    // A year has 365.25 days, and a month 30.44.
    (Duration::from_secs(31_557_600), &["year", "years", "y", "yr", "yrs"]),
    (Duration::from_secs(2_630_016), &["month", "months"]),
    (WEEK, &["week", "weeks", "w", "wk", "wks"]),
    (DAY, &["day", "days", "d"]),
    (Duration::from_hours(1), &["h", "hr", "hrs", "hour", "hours"]),
    (Duration::from_mins(1), &["m", "min", "mins", "minute", "minutes"]),
    (Duration::from_secs(1), &["s", "sec", "secs", "second", "seconds"]),
    (Duration::from_millis(1), &["ms", "msec", "millis"]),
    (Duration::from_micros(1), &["us", "µs", "usec"]),
    (Duration::from_nanos(1), &["ns", "nsec", "nanos"]),
];
const WEEK: Duration = Duration::from_hours(7 * 24);
const DAY: Duration = Duration::from_hours(24);

/// Parses a duration with units, such as `1.5s` or `1m30s`. Case is ignored, so `10M` is ten
/// minutes.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }

    let mut total_ns = 0;
    let mut rest = text;
    loop {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic)?);
        rest = tail.trim_start_matches(char::is_alphabetic);
        let unit = &tail[..tail.len() - rest.len()];

        total_ns = term_ns(number, unit)?.checked_add(total_ns)?;
        if rest.trim_start().is_empty() {
            return (total_ns <= MAX_DURATION.as_nanos())
                .then(|| Duration::from_nanos_u128(total_ns));
        }
    }
}

/// Converts one term, such as `1.5` with the unit `s`, to nanoseconds. Returns `None` if the term
/// is invalid or is not a whole number of nanoseconds.
fn term_ns(number: &str, unit: &str) -> Option<u128> {
    let is_unit = |name: &&str| name.eq_ignore_ascii_case(unit);
    let (length, _) = UNITS.iter().find(|(_, names)| names.iter().any(is_unit))?;

    let number: String = number.split_whitespace().collect();
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, "0"));
    let count_ns = |digits: &str| {
        let count: u128 = digits.parse().ok().filter(|_| !digits.starts_with('+'))?;
        count.checked_mul(length.as_nanos())
    };

    let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let scaled_ns = count_ns(fraction).filter(|ns| ns.is_multiple_of(scale))?;
    count_ns(whole)?.checked_add(scaled_ns / scale)
}

/// Parses a duration with units, or a number of seconds.
#[must_use]
pub fn parse_or_seconds(text: &str) -> Option<Duration> {
    let unit = if text.parse::<f64>().is_ok() { "s" } else { "" };
    parse(&format!("{text}{unit}"))
}

/// Formats `duration` so that [`parse`] reads it back, such as `1m 30s` or `7days`.
#[must_use]
pub fn format(duration: Duration) -> String {
    let mut terms = Vec::new();
    let mut rest_ns = duration.as_nanos();
    for (length, names) in UNITS.iter().filter(|(length, _)| *length != WEEK) {
        let count = rest_ns / length.as_nanos();
        rest_ns %= length.as_nanos();
        if count > 0 {
            let plural = if count > 1 && *length >= DAY { "s" } else { "" };
            terms.push(format!("{count}{}{plural}", names[0]));
        }
    }
    if terms.is_empty() { "0s".to_owned() } else { terms.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_of_a_unit_is_read_in_either_case() {
        const SECOND: u64 = 1_000_000_000;
        for (names, ns) in [
            ("ns nsec nanos", 1),
            ("us µs usec", 1_000),
            ("ms msec millis", 1_000_000),
            ("s sec secs second seconds", SECOND),
            ("m min mins minute minutes", 60 * SECOND),
            ("h hr hrs hour hours", 3_600 * SECOND),
            ("d day days", 86_400 * SECOND),
            ("w wk wks week weeks", 604_800 * SECOND),
            ("month months", 2_630_016 * SECOND),
            ("y yr yrs year years", 31_557_600 * SECOND),
        ] {
            for name in names.split(' ') {
                let expected = Some(Duration::from_nanos(3 * ns));
                assert_eq!(parse(&format!("3{name}")), expected, "{name}");
                assert_eq!(parse(&format!("3 {}", name.to_ascii_uppercase())), expected, "{name}");
            }
        }
    }

    #[test]
    fn terms_may_have_fractions_and_spaces_and_come_in_any_order() {
        for (text, ms) in [
            ("0", 0),
            ("1.5d", 129_600_000),
            ("0.5months", 1_315_008_000),
            ("30s1m", 90_000),
            ("1s 1s", 2_000),
            ("1.5h30m", 7_200_000),
            (" 1 000\u{a0}ms\n", 1_000),
            ("007s", 7_000),
            ("1.5000000000s", 1_500),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn other_texts_are_rejected() {
        let numbers = ["", " ", "5", "00", ".5s", "1.s", "1.2.3s", "+5s", "1.+5s", "-5s", "1,5s"];
        let units = ["s", "1m30", "1m s", "1mo", "1h, 1m", "1:30:00", "PT1S", "1s ago", "1e3s"];
        let huge = "9".repeat(38) + "y";
        let beyond_limits = ["0.5ns", "1.0000000001s", "4294967296m1ns", huge.as_str()];
        for text in numbers.into_iter().chain(units).chain(beyond_limits) {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn printed_durations_parse_again() {
        for text in [
            "0s",
            "1m 30s",
            "1s 500ms",
            "1day",
            "14days",
            "1year 1month 1day 1h 1m 1s 1ms 1us 1ns",
            "2years 2months 2days 2h 2m 2s 2ms 2us 2ns",
        ] {
            assert_eq!(format(parse(text).expect("it is valid")), text);
        }
    }
}
