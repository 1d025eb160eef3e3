//! Parses a restore point, which is a revision or a time such as `20m ago`, and formats times so
//! that they can be parsed again.

use std::sync::LazyLock;
use std::{env, fs};

use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::strtime::BrokenDownTime;
use jiff::tz::{self, AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};

pub(crate) use crate::backup::archive::RestorePoint;
use crate::cli::quoting::quote;
use crate::duration;

const EXAMPLES: &str = "write a revision, `20m ago`, `14:05`, `2026-12-27 14:05` or RFC 3339";
const SYSTEM_ZONE_FILE: &str = "/etc/localtime";

/// The local time zone, or the reason why it cannot be loaded.
type LocalZone = Result<TimeZone, String>;

static LOCAL_ZONE: LazyLock<LocalZone> = LazyLock::new(load_local_zone);

fn load_local_zone() -> LocalZone {
    // Prefer the system's time zone database, which may be newer than the one bundled in this
    // program.
    if let Ok(zone) = tz::db().try_system().or_else(|_| TimeZoneDatabase::bundled().try_system()) {
        return Ok(zone);
    }

    match env::var_os("TZ") {
        Some(name) => Err(format!("TZ is {}, which is not a known time zone", quote(name))),
        None if fs::symlink_metadata(SYSTEM_ZONE_FILE).is_ok() => {
            Err(format!("the time zone in {SYSTEM_ZONE_FILE} cannot be loaded"))
        }
        // Without a configured zone, as in most containers, the local time is UTC.
        None => Ok(TimeZone::UTC),
    }
}

/// Parses a restore point: a revision or a time. A time without a zone is local time, and is an
/// error if the local zone cannot be loaded.
pub(crate) fn parse(text: &str) -> Result<RestorePoint, String> {
    parse_at(text, Timestamp::now(), &LOCAL_ZONE)
}

/// Returns the current time in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().try_into().unwrap_or(0)
}

/// Formats a time in the local zone, with its offset. Uses UTC if the local zone cannot be loaded.
pub(crate) fn format_local_time(unix_ms: u64) -> String {
    format_in_zone(timestamp(unix_ms), &LOCAL_ZONE)
}

/// Formats a time as RFC 3339 in UTC, for machine-readable output.
pub(crate) fn rfc_3339(unix_ms: u64) -> String {
    format!("{:.3}", timestamp(unix_ms))
}

fn format_in_zone(time: Timestamp, local: &LocalZone) -> String {
    let zone = local.clone().unwrap_or(TimeZone::UTC);
    time.to_zoned_datetime(zone).strftime("%F %T%.3f %:z").to_string()
}

fn timestamp(unix_ms: u64) -> Timestamp {
    let time = unix_ms.try_into().ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX)
}

fn parse_at(typed: &str, now: Timestamp, local: &LocalZone) -> Result<RestorePoint, String> {
    let text = typed.split_whitespace().collect::<Vec<_>>().join(" ").to_ascii_lowercase();
    let invalid = || format!("{} is not a time or a revision; {EXAMPLES}", quote(typed));
    if let Ok(revision) = text.parse() {
        return Ok(RestorePoint::Revision(revision));
    }

    let now_ms = now.as_millisecond();
    let unix_ms = if text == "now" {
        now_ms
    } else if let Some(age) = text.strip_suffix("ago") {
        now_ms - duration::parse(age).ok_or_else(invalid)?.as_millis() as i64
    } else {
        let (text, offset) = split_zone(&text);
        let written = CivilTime::parse(text).ok_or_else(invalid)?;
        let zone = match (offset, local) {
            (Some(offset), _) => TimeZone::fixed(offset),
            (None, Ok(zone)) => zone.clone(),
            (None, Err(problem)) => {
                return Err(format!(
                    "{problem}; set TZ to a name such as Europe/Berlin, or add a zone such as \
                     +01:00 or UTC to {}",
                    quote(typed)
                ));
            }
        };

        let today = zone.to_datetime(now).date();
        let time = written.resolve(today).ok_or_else(invalid)?;
        let Some(offset) = unambiguous_offset(&zone, time) else {
            return Err(format!(
                "the clocks changed at {}; add the zone, such as +01:00 or UTC",
                quote(typed)
            ));
        };
        offset.to_timestamp(time).map_err(|_| invalid())?.as_millisecond() + written.extra_ms
    };

    let unix_ms = u64::try_from(unix_ms).map_err(|_| invalid())?;
    if unix_ms.cast_signed() > now_ms {
        let [time, now] = [timestamp(unix_ms), now].map(|time| format_in_zone(time, local));
        return Err(format!("{time} is in the future, since it is {now} now; check the zone"));
    }
    Ok(RestorePoint::Time(unix_ms))
}

/// Returns the UTC offset of a local time, or `None` if a daylight saving change skipped or
/// repeated that time.
fn unambiguous_offset(zone: &TimeZone, time: DateTime) -> Option<Offset> {
    let offset_at = |time| zone.to_ambiguous_timestamp(time).offset();
    let previous = time.checked_sub(SignedDuration::from_secs(1)).ok()?;
    match (offset_at(previous), offset_at(time)) {
        // A local time within the hour that daylight saving skips does not exist, but accept the
        // first instant of that hour. Some zones skip the hour after midnight. A date without a
        // time means midnight, and would otherwise be rejected on that day.
        (_, AmbiguousOffset::Unambiguous { offset })
        | (AmbiguousOffset::Unambiguous { offset }, AmbiguousOffset::Gap { .. }) => Some(offset),
        _ => None,
    }
}

/// Splits `z`, `utc` or an offset off the end of a time.
fn split_zone(text: &str) -> (&str, Option<Offset>) {
    if let Some(rest) = ["z", "utc", "gmt"].iter().find_map(|name| text.strip_suffix(name)) {
        return (rest.trim_end(), Some(Offset::UTC));
    }

    // A sign starts an offset only after a colon. Earlier hyphens belong to the date.
    let sign = text.rfind(['+', '-']).filter(|at| text[..*at].contains(':'));
    let Some((rest, offset)) = sign.map(|at| text.split_at(at)) else { return (text, None) };
    match parse_offset(offset) {
        Some(offset) => (rest.trim_end(), Some(offset)),
        None => (text, None),
    }
}

/// Parses `+01`, `+0100` or `+01:00`.
fn parse_offset(text: &str) -> Option<Offset> {
    let digits = text.replace(':', "");
    if !matches!(digits.len(), 3 | 5) {
        return None;
    }
    let offset = BrokenDownTime::parse("%z", format!("{digits:0<5}")).ok()?.offset()?;
    (offset.seconds().abs() < 24 * 3600).then_some(offset)
}

/// A day and a time of day, without a zone.
struct CivilTime {
    day: CivilDay,
    /// The time of day, without the fraction of the second, which is in `extra_ms`.
    time: Time,
    /// The milliseconds to add to `time`: the fraction of the second, plus 1,000 for the leap
    /// second `:60`, which `time` holds as `:59`.
    extra_ms: i64,
}

enum CivilDay {
    Today,
    Yesterday,
    Date(Date),
}

impl CivilTime {
    /// Parses a date, a time of today, or both.
    fn parse(text: &str) -> Option<CivilTime> {
        let text = text.trim_prefix("today ");
        // ISO 8601 allows a year such as `+002026`.
        let dated = text.strip_prefix('+').map_or(text, |year| year.trim_start_matches('0'));
        let (day, clock) = if let Some(clock) = text.strip_prefix("yesterday ") {
            (CivilDay::Yesterday, clock)
        } else if let Ok((date, len)) = BrokenDownTime::parse_prefix("%Y-%m-%d", dated) {
            let rest = &dated[len..];
            let clock = if rest.is_empty() { "00:00" } else { rest.strip_prefix([' ', 't'])? };
            (CivilDay::Date(date.to_date().ok()?), clock)
        } else {
            (CivilDay::Today, text)
        };

        let with_seconds = |clock: &str| Time::strptime("%H:%M:%S", clock);
        let (clock, time, fraction_ms) = match clock.split_once('.') {
            Some((clock, digits)) => (clock, with_seconds(clock), fraction_ms(digits)?),
            None => (clock, with_seconds(clock).or_else(|_| Time::strptime("%H:%M", clock)), 0),
        };

        // jiff parses the leap second `:60` as `:59`, so add the missing second.
        let leap_ms = if clock.ends_with("60") { 1000 } else { 0 };
        Some(CivilTime { day, time: time.ok()?, extra_ms: leap_ms + fraction_ms })
    }

    fn resolve(&self, today: Date) -> Option<DateTime> {
        let date = match self.day {
            CivilDay::Today => today,
            CivilDay::Yesterday => today.yesterday().ok()?,
            CivilDay::Date(date) => date,
        };
        Some(date.to_datetime(self.time))
    }
}

/// Converts the digits after a decimal point to milliseconds. This is done here because RFC 3339
/// allows more digits than jiff parses.
fn fraction_ms(digits: &str) -> Option<i64> {
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    format!("{digits:0<3.3}").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Half past midnight on 28 December in the zone of [`berlin`].
    const NOW: &str = "2026-12-27T23:30:00Z";

    fn time(rfc_3339: &str) -> Timestamp {
        rfc_3339.parse().expect("valid")
    }

    fn restore_point(rfc_3339: &str) -> Result<RestorePoint, String> {
        Ok(RestorePoint::Time(time(rfc_3339).as_millisecond().cast_unsigned()))
    }

    fn berlin() -> LocalZone {
        TimeZoneDatabase::bundled().get("Europe/Berlin").map_err(|error| error.to_string())
    }

    #[test]
    fn times_are_read_as_people_write_them_and_as_they_are_printed() {
        let parse = |text: &str| parse_at(text, time(NOW), &berlin());
        for (text, expected) in [
            ("2026-12-27T14:05:09Z", "2026-12-27T14:05:09Z"),
            ("2026-12-27t14:05:09.25-05:00", "2026-12-27T19:05:09.250Z"),
            ("2026-12-27T14:05:09.123999999999Z", "2026-12-27T14:05:09.123Z"),
            ("2016-12-31T23:59:60.5Z", "2017-01-01T00:00:00.500Z"),
            (" 2026-12-27  14:05\r\n", "2026-12-27T13:05:00Z"),
            ("2026-12-27 14:05 UTC", "2026-12-27T14:05:00Z"),
            ("2026-12-27 14:05GMT", "2026-12-27T14:05:00Z"),
            ("2026-12-27 14:05:09 +0530", "2026-12-27T08:35:09Z"),
            ("2026-12-27 14:05+02", "2026-12-27T12:05:00Z"),
            ("2026-12-27", "2026-12-26T23:00:00Z"),
            ("2026-12-27 UTC", "2026-12-27T00:00:00Z"),
            ("2026-7-1 4:5:6", "2026-07-01T02:05:06Z"),
            ("+002026-07-01", "2026-06-30T22:00:00Z"),
            ("2026-03-29 02:00", "2026-03-29T01:00:00Z"),
            ("0:10", "2026-12-27T23:10:00Z"),
            ("today 0:10", "2026-12-27T23:10:00Z"),
            ("23:10 utc", "2026-12-27T23:10:00Z"),
            ("Yesterday 14:05", "2026-12-27T13:05:00Z"),
            ("yesterday 14:05 utc", "2026-12-26T14:05:00Z"),
            ("20m ago", "2026-12-27T23:10:00Z"),
            ("1 hour 30 minutes ago", "2026-12-27T22:00:00Z"),
            ("now", "2026-12-27T23:30:00Z"),
        ] {
            assert_eq!(parse(text), restore_point(expected), "{text}");
            assert_eq!(parse(&format_in_zone(time(expected), &berlin())), restore_point(expected));
        }
        assert_eq!(parse("1405"), Ok(RestorePoint::Revision(1405)));
    }

    #[test]
    fn times_are_printed_with_milliseconds() {
        assert_eq!(format_in_zone(time(NOW), &berlin()), "2026-12-28 00:30:00.000 +01:00");
        assert_eq!(rfc_3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc_3339(1_250), "1970-01-01T00:00:01.250Z");
        assert!(format_in_zone(timestamp(u64::MAX), &berlin()).starts_with("9999-12-"));
    }

    #[test]
    fn an_unclear_or_future_time_is_rejected() {
        let parse = |text: &str| parse_at(text, time(NOW), &berlin());
        let bad =
            ["", "20m", "20 ago", "-5", "12/11/2026", "2026-02-30", "25:00", "99y ago", "é+ö"];
        let bad_clocks = ["0:60", "0:10.5", "0:10:00.", "0:10:61", "0:10+1", "0:10+24:00"];
        for text in bad.into_iter().chain(bad_clocks).chain(["2026-12-27 14:05 CET", "26-12-27"]) {
            assert!(parse(text).is_err_and(|it| it.ends_with(EXAMPLES)), "{text}");
        }
        assert!(parse("14:05").is_err_and(|it| it.contains("in the future")));

        for skipped_or_repeated in ["2026-03-29 02:00:01", "2026-10-25 02:00"] {
            assert!(parse(skipped_or_repeated).is_err_and(|it| it.contains("clocks changed")));
        }
        assert_eq!(parse("2026-10-25 02:30 +02:00"), restore_point("2026-10-25T00:30:00Z"));
    }

    #[test]
    fn an_unknown_local_zone_fails_only_the_times_that_depend_on_it() {
        let unknown = Err("no such zone".to_owned());
        let parse = |text: &str| parse_at(text, time(NOW), &unknown);

        for text in ["0:10", "yesterday 14:05", "2026-12-27", "2026-12-27 14:05"] {
            assert!(parse(text).is_err_and(|it| it.starts_with("no such zone; set TZ")), "{text}");
        }
        for text in ["now", "0s ago", "23:30 UTC", "0:30 +01:00", NOW] {
            assert_eq!(parse(text), restore_point(NOW), "{text}");
        }
        assert_eq!(parse("7"), Ok(RestorePoint::Revision(7)));
        assert!(parse("nonsense").is_err_and(|it| it.ends_with(EXAMPLES)));
        assert_eq!(format_in_zone(time(NOW), &unknown), "2026-12-27 23:30:00.000 +00:00");
    }
}
