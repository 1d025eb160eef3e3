//! Writes the files of `export` and `snapshot save`, so that a failure leaves the old ones intact.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::{PROC_SUPER_MAGIC, statfs};
use tempfile::NamedTempFile;

use super::exit::CliError;

/// Returns the regular file that `path` leads to, or would create. Returns `None` for anything that a
/// rename must not replace: a device, a pipe, or an open file such as `/dev/stdout`.
pub(super) fn regular_target(path: &Path) -> io::Result<Option<PathBuf>> {
    let mut path = path.to_owned();
    loop {
        // The kernel refuses circles of links, and those of other users in shared directories.
        match path.metadata() {
            Ok(found) if !found.is_file() => return Ok(None),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ if !path.is_symlink() => return Ok(Some(path)),
            _ if statfs(directory_of(&path))?.f_type == PROC_SUPER_MAGIC => return Ok(None),
            _ => path = directory_of(&path).join(path.read_link()?),
        }
    }
}

/// Lets `write` fill a new file that only its owner can read, and then renames it to `path`, durably.
pub(super) fn replace<T>(
    path: &Path,
    write: impl FnOnce(&NamedTempFile) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let (dir, failed) = (directory_of(path), |error: io::Error| about(path, error));
    let part = tempfile::Builder::new()
        .prefix("mokv-")
        .suffix(".part")
        .tempfile_in(dir)
        .map_err(failed)?;
    let result = write(&part)?;
    part.as_file().sync_all().map_err(failed)?;
    part.persist(path).map_err(|error| failed(error.error))?;
    // A directory may be writable and not readable.
    File::open(dir).map_or(Ok(()), |dir| dir.sync_all()).map_err(failed)?;
    Ok(result)
}

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns an error that names a file.
pub(super) fn about(path: &Path, problem: impl Display) -> CliError {
    CliError::Failed(format!("{}: {problem}", path.display()))
}
