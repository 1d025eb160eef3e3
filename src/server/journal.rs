//! Tells systemd's journal the level of the lines on stderr.
//!
//! The journal gives each line of a service the level info, unless it begins with a prefix such as `<4>`
//! (sd-daemon(3)). It removes that prefix, so the unit must leave `SyslogLevelPrefix=` on. Any other destination would
//! keep the prefix, so only the journal gets one.
//!
//! systemd names the device and the inode of its stream in `JOURNAL_STREAM`. The variable alone proves nothing:
//! a program inherits it even if a script or `--log-outputs` has redirected stderr.

use std::sync::LazyLock;
use std::{env, io};

use rustix::fs::fstat;
use tracing::Level;

static STREAM: LazyLock<Option<(u64, u64)>> = LazyLock::new(|| {
    let variable = env::var("JOURNAL_STREAM").ok()?;
    let (device, inode) = variable.split_once(':')?;
    device.parse().ok().zip(inode.parse().ok())
});

/// Returns whether stderr leads to the journal now.
#[must_use]
pub fn has_stderr() -> bool {
    STREAM
        .is_some_and(|stream| fstat(io::stderr()).is_ok_and(|it| (it.st_dev, it.st_ino) == stream))
}

/// Returns `lines` as they are to be written to stderr. Each is an entry of its own in the journal, and gets the prefix.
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
