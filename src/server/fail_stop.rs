//! Ends the process at once in the situations where it must not acknowledge, vote or send a
//! heartbeat any more.
//!
//! After a failed write or sync, it is unknown what is durable. Nothing is retried, and the next
//! start recovers what is on the disk. A second process with the same identity is fatal too,
//! because that identity could vote twice in one term.

use std::fmt::Display;

use super::logging;
use crate::types::StoreFormat;

/// The exit code after a disk failure (EX_IOERR of sysexits.h).
pub const EXIT_DISK_FAILED: i32 = 74;
/// The exit code when another running server has the same identity, because one data directory was
/// copied from the other (EX_CONFIG of sysexits.h).
pub const EXIT_DUPLICATE: i32 = 78;
/// The exit code when a restart would not help, because the server would be rejected again.
const EXIT_REJECTED: i32 = 1;

/// Ends the process because the disk failed or a file is gone. A deleted file is noticed with a
/// delay, so acknowledged writes may be lost.
pub(super) fn disk_failed(error: &dyn Display) -> ! {
    tracing::error!(
        %error,
        "the disk failed; stopping. If files were deleted or replaced, this member may have lost \
         writes that it acknowledged, also after that; only other members or a backup can have them"
    );
    logging::exit(EXIT_DISK_FAILED);
}

/// Ends the process because the contents of its key-value store differ from those of a majority of
/// the members, and it cannot replace them with a copy from those members.
pub(super) fn store_diverged(error: &str) -> ! {
    tracing::error!(
        error,
        "the data is damaged; stopping. Nothing was changed. If the other members serve (`mokv \
         status`), move the data directory aside and start again to get their data"
    );
    logging::exit(EXIT_DISK_FAILED);
}

/// Ends the process because it cannot repair its corrupt data. The repair keeps the corrupt files
/// until a fresh copy has arrived from the other members, and the disk has no space for both.
pub(super) fn no_space_to_heal() -> ! {
    tracing::error!(
        "disk full: cannot heal; stopping. Enlarge the volume or, if the other members serve \
         (`mokv status`), delete the directories damaged-* and replaced-* in the data directory"
    );
    logging::exit(EXIT_DISK_FAILED);
}

/// Ends the process because its cluster uses a store format that only a later release supports.
pub(super) fn unknown_format(format: StoreFormat) -> ! {
    tracing::error!(
        known_format = StoreFormat::LATEST.0,
        required_format = format.0,
        "this server is too old for its cluster; stopping. Nothing was changed. Start the members' \
         version with the same data directory"
    );
    logging::exit(EXIT_REJECTED);
}

/// Ends the process because an operator has replaced its cluster, by forcing a new one from another
/// member's data. The old cluster must not keep serving beside the new one. `text` explains this to
/// the operator.
pub(super) fn fenced(text: &str) -> ! {
    tracing::error!("{text}");
    logging::suppress_fatal_line();
    logging::exit(EXIT_REJECTED);
}

/// Ends the process because another server, at the address `at`, runs with the same identity.
pub(super) fn duplicate_identity(at: &str) -> ! {
    tracing::error!(
        %at,
        "another server runs with a copy of this data directory; stopping. \
         Stop the server that got the copy, and start it with an empty data directory: it joins as a new \
         member. Then start the original"
    );
    logging::exit(EXIT_DUPLICATE);
}
