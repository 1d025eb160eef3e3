//! Reports the file format versions of a data directory, and those that this program can read.
//!
//! Only `mokv doctor` and `mokv recover` run this check. A starting server does not need it,
//! because it detects the same faults when it recovers its files.

use std::collections::BTreeSet;
use std::path::Path;

use super::{CheckResult, PreflightCheck};
use crate::backup::archive;
use crate::server::data_dir;
use crate::server::disk::StdDisk;
use crate::storage::{self, FileName, RecoveryError, SNAPSHOT_VERSION, WAL_VERSION, file_versions};
use crate::types::StoreFormat;

const NAME: &str = "data format";

/// Returns the name of each format, with the first and the last version that this program reads.
#[must_use]
pub fn known_formats() -> [(&'static str, u32, u32); 4] {
    let store = ("store", StoreFormat::FIRST.0.into(), StoreFormat::LATEST.0.into());
    [
        ("WAL", 1, WAL_VERSION),
        ("snapshot", 1, SNAPSHOT_VERSION),
        store,
        ("archive", 1, archive::VERSION),
    ]
}

/// Reports the format versions of the WAL and snapshot files in the data directory `dir`. Also
/// verifies that the files are intact, unless a running server has locked the directory and may be
/// changing them.
pub(super) fn check_formats(dir: &Path) -> PreflightCheck {
    if !dir.is_dir() {
        return PreflightCheck::ok(NAME, "no data yet");
    }
    describe(dir).unwrap_or_else(|error| PreflightCheck {
        outcome: CheckResult::Fail,
        ..PreflightCheck::ok(NAME, error.to_string())
    })
}

/// Reports the format versions of the files in the existing directory `dir`. Verifies the files
/// only if no server holds the directory's lock.
fn describe(dir: &Path) -> Result<PreflightCheck, RecoveryError> {
    let disk = StdDisk::new(&data_dir::member_dir_of(dir));
    let names = file_versions(&disk)?.into_iter().map(|(file, version)| match file {
        FileName::Segment(_) => format!("WAL version {version}"),
        _ => format!("snapshot version {version}"),
    });
    let versions = Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ");
    if data_dir::lock_to_read(dir).is_err() {
        return Ok(PreflightCheck::ok(NAME, format!("{versions}; in use, so not verified")));
    }
    if !verify(dir)? {
        return Ok(PreflightCheck::ok(NAME, "no data yet"));
    }
    Ok(PreflightCheck::ok(NAME, format!("{versions}; intact")))
}

/// Reads and verifies all files in `dir` that a start needs. Returns whether there are any.
pub(super) fn verify(dir: &Path) -> Result<bool, RecoveryError> {
    let disk = StdDisk::new(&data_dir::member_dir_of(dir));
    Ok(storage::verify(&disk)?.is_some())
}
