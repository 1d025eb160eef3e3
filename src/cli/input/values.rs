//! Parses sizes, durations, lists and paths as people type them, for servers and clients alike.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use mokv_client::Keys;

use super::typography;
use crate::cli::quoting::{display_name, quote};
use crate::duration;
use crate::server::data_dir::has_data;
use crate::server::data_dir::was_member;

/// Parses a number of bytes, or a size with a decimal (`MB`, `M`) or binary (`MiB`, `Mi`) unit.
pub(crate) fn size(text: &str) -> Result<usize, String> {
    // `parse_size` also accepts a fraction without a unit, and would round `1.5` to whole bytes.
    // Require a unit.
    let with_unit =
        || parse_size::parse_size(text).ok().filter(|_| text.ends_with(char::is_alphabetic));
    let bytes = text.parse().ok().or_else(|| with_unit()?.try_into().ok());
    bytes.ok_or_else(|| format!("{} is not a size; give bytes, or write 512MB or 2Gi", quote(text)))
}

/// Parses a time limit, which needs a unit and is not zero.
pub(crate) fn time_limit(text: &str) -> Result<Duration, String> {
    let limit = duration::parse(text).filter(|limit| !limit.is_zero());
    limit.ok_or_else(|| format!("{} is not a time; write 500ms, 1.5s or 1m30s", quote(text)))
}

/// Parses a time to wait: a number of seconds, or a duration with units. It may be zero.
pub(crate) fn wait(text: &str) -> Result<Duration, String> {
    duration::parse_or_seconds(text)
        .ok_or_else(|| format!("{} is not a time; write 0, 500ms or 1m30s", quote(text)))
}

/// Parses a time to live: a number of seconds, or a duration of whole seconds with units.
pub(crate) fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = text.parse().ok().map(Duration::from_secs).or_else(|| duration::parse(text));
    ttl.filter(|ttl| !ttl.is_zero() && ttl.subsec_nanos() == 0).ok_or_else(|| {
        format!("{} is not a time to live; give whole seconds, or write 90s or 1h", quote(text))
    })
}

/// Parses the id of a lease, in hexadecimal.
pub(crate) fn lease_id(text: &str) -> Result<i64, String> {
    let id =
        u64::from_str_radix(text.trim().trim_start_matches("0x"), 16).ok().filter(|id| *id != 0);
    id.map(u64::cast_signed).ok_or_else(|| {
        format!("{} is not the id of a lease; `mokv lease list` has them", quote(text))
    })
}

/// Parses a number of milliseconds, or a duration with units.
pub(crate) fn milliseconds(text: &str) -> Result<u64, String> {
    // Reject fractions of a millisecond: rounding could give 0, which some settings read as
    // "never".
    let whole =
        || duration::parse(text).filter(|time| time.subsec_nanos().is_multiple_of(1_000_000));
    let ms = text.parse().ok().or_else(|| whole()?.as_millis().try_into().ok());
    ms.ok_or_else(|| {
        format!("{} is not a time; give whole milliseconds, or write 1.5s or 10m", quote(text))
    })
}

/// Splits a list at its commas. Drops spaces and empty items.
pub(crate) fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Returns the single key `key`, or all keys with that prefix. An empty prefix selects all keys, so
/// the caller must check that this is intended.
pub(crate) fn keys(key: &str, is_prefix: bool) -> Keys {
    match is_prefix {
        true if key.is_empty() => Keys::all(),
        true => Keys::prefix(key),
        false => key.into(),
    }
}

/// Returns whether the directory `dir` has a server's data, or belonged to a member that was
/// removed. If so, the caller must accept that name even if it looks mistyped, for example with
/// curly quotes. With a corrected name, the server would start in an empty directory, and could
/// create a second cluster.
pub(crate) fn is_in_use(dir: &str) -> bool {
    expand_data_dir(dir.into()).is_ok_and(|dir| has_data(&dir) || was_member(&dir))
}

/// Returns the clap parser for a data directory. It expands `~`, because shells do not in
/// `--flag=~/path`.
pub(crate) fn data_dir() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(expand_data_dir)
}

/// Returns the clap parser for the directory of a dev cluster.
pub(crate) fn dev_dir() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| {
        let mut nodes = path.read_dir().into_iter().flatten().flatten();
        if (path.starts_with("~") || is_quoted(&path)) && nodes.any(|node| has_data(&node.path())) {
            // A server of the dev cluster already has data under this literal path, including its
            // `~` or quotes, so all servers must use it. Prefix `./`, or a server without data yet
            // would expand the `~` or reject the quotes when it parses its own data directory.
            return Ok(Path::new(".").join(path));
        }
        expand_data_dir(path)
    })
}

/// Replaces a leading `~` in the path of a data directory with the home directory. Rejects a path
/// that still has shell quotes around it, which would name a directory below the working directory.
///
/// Does neither if a server's data is at the literal path, because the server would then start
/// without its data. mökv 0.1 keeps data in a directory named `~`, and etcd in one with the quotes
/// in its name.
pub(crate) fn expand_data_dir(path: PathBuf) -> Result<PathBuf, String> {
    if path.starts_with("~") && has_data(&path) {
        return Ok(path);
    }
    if is_quoted(&path) && !(has_data(&path) || was_member(&path) || path.join("member").is_dir()) {
        return Err(quoted_path_error(&path));
    }
    replace_tilde(path)
}

/// Rejects a quoted path, unless a file has that literal name. Otherwise a server would silently
/// create its log under the wrong name.
pub(crate) fn check_quotes(path: &Path) -> Result<(), String> {
    if is_quoted(path) && !path.exists() { Err(quoted_path_error(path)) } else { Ok(()) }
}

/// Returns whether a path still has the quotes that a shell would have removed: it starts with a
/// pair of straight quotes, or with any quote followed by `/` or `~`.
fn is_quoted(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let mut rest = text.chars();
    match rest.next() {
        Some(quote @ ('"' | '\'')) if rest.as_str().contains(quote) => true,
        Some(first) if matches!(first, '"' | '\'') || typography::is_quote(first) => {
            rest.as_str().starts_with(['/', '~'])
        }
        _ => false,
    }
}

fn quoted_path_error(path: &Path) -> String {
    format!(
        "{} has quotes, so it would be below the working directory; remove them, since `docker run --env-file` \
         and a command without a shell pass them on",
        display_name(path)
    )
}

/// Replaces a leading `~` with the home directory, unless the path as written is a file.
pub(crate) fn expand_home(path: PathBuf) -> Result<PathBuf, String> {
    if path.is_file() { Ok(path) } else { replace_tilde(path) }
}

fn replace_tilde(path: PathBuf) -> Result<PathBuf, String> {
    let Ok(rest) = path.strip_prefix("~") else { return Ok(path) };
    let home_dir = std::env::home_dir()
        .ok_or("the home directory is unknown; set HOME, or give the full path")?;
    Ok(home_dir.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("1000", 1000),
            ("2Gi", 2 << 30),
            ("512MB", 512_000_000),
            ("1.5 GiB", 3 << 29),
            ("64k", 64_000),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for bad in ["", "Gi", "-1", "-1Gi", "0.75", "75%", "1,5GB", "2Gx", "99999999999GB"] {
            assert!(size(bad).is_err(), "{bad:?} must be refused");
        }
    }

    #[test]
    fn durations_have_units_and_may_have_fractions_and_several_parts() {
        for (text, ms) in [
            ("500ms", 500),
            ("1.5s", 1_500),
            ("1m30s", 90_000),
            ("10m", 600_000),
            ("10M", 600_000),
            ("2 h", 7_200_000),
        ] {
            assert_eq!(milliseconds(text), Ok(ms), "{text}");
            assert_eq!(time_limit(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["", "s", "-5s", "1.5", "1,5s", "1m30", "9999999999999999s"] {
            assert!(milliseconds(bad).is_err() && time_limit(bad).is_err(), "{bad:?}");
        }
        assert_eq!((milliseconds("250"), milliseconds("0s")), (Ok(250), Ok(0)));
        assert!(milliseconds("500us").is_err());
        assert!(time_limit("5").is_err() && time_limit("0s").is_err());
    }

    #[test]
    fn a_duration_beyond_the_limit_is_rejected_without_a_panic() {
        for bad in [
            "18446744073709551615s1000ms",
            "18446744073709551615.5s 0.5S",
            "18 446 744 073 709 551 615 s 1000000µs",
            "9223372036854775807s9223372036854775808s500ms500ms",
            "4294967296m1ns",
        ] {
            assert_eq!(duration::parse(bad), None, "{bad}");
            assert!(wait(bad).is_err() && ttl(bad).is_err() && milliseconds(bad).is_err(), "{bad}");
        }

        for (text, seconds) in [
            ("4294967296m", 60 << 32),
            ("86400000000000ns", 86_400),
            ("1 hour 30 minutes 15 seconds ", 5415),
            ("500ms500000µs", 1),
            ("90", 90),
            ("0", 0),
        ] {
            assert_eq!(wait(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
    }

    #[test]
    fn only_a_tilde_that_is_the_first_component_is_expanded() {
        for path in ["a/~/b", "./~/b", "~b"] {
            assert_eq!(expand_home(path.into()), Ok(path.into()));
        }
    }
}
