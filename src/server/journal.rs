//! Marks each line on stderr with its log level for systemd's journal.
//!
//! The journal logs each line of a service at the level info, unless the line begins with a prefix
//! such as `<4>` (sd-daemon(3)). The journal removes that prefix, so the unit must leave
//! `SyslogLevelPrefix=` on. Any other destination would show the prefix, so it is added only if
//! stderr is connected to the journal.
//!
//! systemd passes the device and the inode of the journal's stream in `JOURNAL_STREAM`. They must
//! be compared with those of stderr, because a program inherits the variable even if a script or
//! `--log-outputs` has redirected stderr.

use std::sync::LazyLock;
use std::{env, io};

use rustix::fs::fstat;
use tracing::Level;

/// The device and the inode of the journal's stream, or `None` if systemd has not passed them.
static STREAM: LazyLock<Option<(u64, u64)>> = LazyLock::new(|| {
    let variable = env::var("JOURNAL_STREAM").ok()?;
    let (device, inode) = variable.split_once(':')?;
    device.parse().ok().zip(inode.parse().ok())
});

/// Returns whether stderr is currently connected to the journal.
#[must_use]
pub fn has_stderr() -> bool {
    STREAM.is_some_and(|stream| {
        fstat(io::stderr()).is_ok_and(|stat| (stat.st_dev, stat.st_ino) == stream)
    })
}

/// Prefixes each line in `lines` with the syslog priority of `level`, such as `<4>` for a warning,
/// which systemd's journal reads as its log level. Every line needs the prefix, because the journal
/// stores each as a separate entry. Returns `lines` unchanged if stderr is not connected to the
/// journal.
#[must_use]
pub fn with_level(level: Level, lines: Vec<u8>) -> Vec<u8> {
    if !has_stderr() {
        return lines;
    }

    let prefix: &[u8] = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    let lines = lines.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| [prefix, line]).flatten().copied().collect()
}
