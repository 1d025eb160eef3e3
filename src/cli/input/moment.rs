//! Parses a revision or a time as people write it, and prints times so that they parse again.

use chrono::{
    DateTime, FixedOffset, Local, LocalResult, NaiveDate, NaiveDateTime, NaiveTime, TimeZone, Utc,
};

pub(crate) use crate::backup::archive::Moment;
use crate::cli::quoting::quote;
use crate::duration;

const EXAMPLES: &str = "write a revision, `20m ago`, `14:05`, `2026-12-27 14:05` or RFC 3339";

/// Parses a moment. A time without a zone is local.
pub(crate) fn parse(text: &str) -> Result<Moment, String> {
    parse_at(text, &Local::now())
}

/// Returns the milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    Utc::now().timestamp_millis().try_into().unwrap_or(0)
}

/// Returns a local time with its zone.
pub(crate) fn show_time(unix_ms: u64) -> String {
    show_in(unix_ms, &Local)
}

/// Returns a time in UTC, for programs.
pub(crate) fn rfc_3339(unix_ms: u64) -> String {
    utc(unix_ms).format("%FT%T%.3fZ").to_string()
}

fn show_in(unix_ms: u64, zone: &impl TimeZone) -> String {
    utc(unix_ms).with_timezone(zone).fixed_offset().format("%F %T%.3f %:z").to_string()
}

fn utc(unix_ms: u64) -> DateTime<Utc> {
    let time = unix_ms.try_into().ok().and_then(DateTime::from_timestamp_millis);
    // The last day would overflow in some zones.
    time.filter(|it| it.date_naive() < NaiveDate::MAX).unwrap_or_default()
}

fn parse_at<Z: TimeZone>(typed: &str, now: &DateTime<Z>) -> Result<Moment, String> {
    let text = typed.split_whitespace().collect::<Vec<_>>().join(" ").to_ascii_lowercase();
    let invalid = || format!("{} is not a time or a revision; {EXAMPLES}", quote(typed));
    if let Ok(revision) = text.parse() {
        return Ok(Moment::Revision(revision));
    }
    let unix_ms = if text == "now" {
        now.timestamp_millis()
    } else if let Some(age) = text.strip_suffix("ago") {
        now.timestamp_millis() - duration::parse(age).ok_or_else(invalid)?.as_millis() as i64
    } else {
        let found = match split_zone(&text) {
            (text, Some(zone)) => calendar_ms(text, &now.with_timezone(&zone)),
            (text, None) => calendar_ms(text, now),
        };
        match found.ok_or_else(invalid)? {
            LocalResult::Single(unix_ms) => unix_ms,
            LocalResult::Ambiguous(..) | LocalResult::None => {
                return Err(format!(
                    "the clocks changed at {}; add the zone, such as +01:00 or UTC",
                    quote(typed)
                ));
            }
        }
    };
    if unix_ms > now.timestamp_millis() {
        let [time, now] = [unix_ms, now.timestamp_millis()]
            .map(|it| show_in(it.cast_unsigned(), &now.timezone()));
        return Err(format!("{time} is in the future, since it is {now} now; check the zone"));
    }
    unix_ms.try_into().map(Moment::Time).map_err(|_| invalid())
}

/// Splits `z`, `utc` or an offset off the end of a time.
fn split_zone(text: &str) -> (&str, Option<FixedOffset>) {
    if let Some(rest) = ["z", "utc", "gmt"].iter().find_map(|name| text.strip_suffix(name)) {
        return (rest.trim_end(), FixedOffset::east_opt(0));
    }
    // The hyphens of a date come before the first colon.
    let sign = text.rfind(['+', '-']).filter(|at| text[..*at].contains(':'));
    let Some((rest, offset)) = sign.map(|at| text.split_at(at)) else { return (text, None) };
    let digits = offset.replace(':', "");
    let zone = format!("{digits:0<5}").parse().ok().filter(|_| matches!(digits.len(), 3 | 5));
    zone.map_or((text, None), |zone| (rest.trim_end(), Some(zone)))
}

/// Reads a day, a time of today, or both, in the zone of `now`.
fn calendar_ms<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Option<LocalResult<i64>> {
    let text = text.trim_prefix("today ");
    let (day, time) = match text.strip_prefix("yesterday ") {
        Some(time) => (now.date_naive().pred_opt()?, time),
        None => match NaiveDate::parse_and_remainder(text, "%Y-%m-%d") {
            Ok((day, "")) => (day, "00:00"),
            Ok((day, time)) => (day, time.strip_prefix([' ', 't'])?),
            Err(_) => (now.date_naive(), text),
        },
    };
    let read = |format| NaiveTime::parse_from_str(time, format);
    let time = NaiveDateTime::new(day, read("%H:%M:%S%.f").or_else(|_| read("%H:%M")).ok()?);
    Some(now.timezone().from_local_datetime(&time).map(|it| it.timestamp_millis()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(rfc_3339: &str) -> DateTime<FixedOffset> {
        rfc_3339.parse().expect("valid")
    }

    #[test]
    fn times_are_read_as_people_write_them_and_as_they_are_printed() {
        let now = time("2026-12-28T00:30:00+01:00");
        for (text, expected) in [
            ("2026-12-27T14:05:09Z", "2026-12-27T14:05:09Z"),
            ("2026-12-27t14:05:09.25-05:00", "2026-12-27T19:05:09.250Z"),
            (" 2026-12-27  14:05\r\n", "2026-12-27T13:05:00Z"),
            ("2026-12-27 14:05 UTC", "2026-12-27T14:05:00Z"),
            ("2026-12-27 14:05:09 +0530", "2026-12-27T08:35:09Z"),
            ("2026-12-27 14:05+02", "2026-12-27T12:05:00Z"),
            ("2026-12-27", "2026-12-26T23:00:00Z"),
            ("0:10", "2026-12-27T23:10:00Z"),
            ("23:10 utc", "2026-12-27T23:10:00Z"),
            ("Yesterday 14:05", "2026-12-27T13:05:00Z"),
            ("20m ago", "2026-12-27T23:10:00Z"),
            ("1 hour 30 minutes ago", "2026-12-27T22:00:00Z"),
            ("now", "2026-12-27T23:30:00Z"),
        ] {
            let unix_ms = time(expected).timestamp_millis().cast_unsigned();
            assert_eq!(parse_at(text, &now), Ok(Moment::Time(unix_ms)), "{text}");
            assert_eq!(parse_at(&show_in(unix_ms, now.offset()), &now), Ok(Moment::Time(unix_ms)));
        }
        assert_eq!(parse_at("1405", &now), Ok(Moment::Revision(1405)));
    }

    #[test]
    fn an_unclear_or_future_time_is_refused() {
        let now = time("2026-12-28T00:30:00+01:00");
        let bad =
            ["", "20m", "20 ago", "-5", "12/11/2026", "2026-02-30", "25:00", "99y ago", "é+ö"];
        for text in bad.into_iter().chain(["2026-12-27 14:05 CET", "0:10+1", "26-12-27"]) {
            assert!(parse_at(text, &now).is_err_and(|it| it.ends_with(EXAMPLES)), "{text}");
        }
        assert!(parse_at("14:05", &now).is_err_and(|it| it.contains("in the future")));
    }
}
