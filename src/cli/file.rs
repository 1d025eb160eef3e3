//! Writes the large files of commands, so that a failure leaves the old ones intact, and others can use the disk.

use std::borrow::Borrow;
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{PROC_SUPER_MAGIC, statfs};
use tempfile::NamedTempFile;

use super::exit::{CliError, failed, warning};
use super::quoting::shown;

/// The bytes between two flushes of a [`Paced`] file.
const FLUSH_BYTES: usize = 8 << 20;
/// The start and the end of the name of a file that is being written.
const PART: (&str, &str) = ("mokv-", ".part");
/// Stands between the name of a file that was set aside and its number. A job that deletes `*.mokv` spares it.
const KEPT: &str = ".kept-";
/// The most bytes of a name that remain before [`KEPT`]. File systems allow 255 in all.
const MAX_KEPT_NAME_BYTES: usize = 235;

/// A file that is flushed in steps. The flush of a gigabyte holds up all other writes to the disk for seconds.
pub(super) struct Paced<F> {
    pub(super) file: F,
    unflushed_bytes: usize,
}

impl<F> Paced<F> {
    pub(super) fn new(file: F) -> Paced<F> {
        Paced { file, unflushed_bytes: 0 }
    }
}

impl<F: Borrow<File>> Write for Paced<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unflushed_bytes >= FLUSH_BYTES {
            self.flush()?;
        }
        self.file.borrow().write(bytes).inspect(|written| self.unflushed_bytes += written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unflushed_bytes = 0;
        self.file.borrow().sync_data()
    }
}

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
    replace_or_keep(path, write, |_, _| None)
}

/// Does what [`replace`] does, but first renames the old file and warns, if `reason_to_keep` returns a text.
/// That function gets the paths of the old file and of the complete new one.
///
/// A save cannot know whether its cluster has lost data. So it always writes, and keeps what it does not continue.
pub(super) fn replace_or_keep<T>(
    path: &Path,
    write: impl FnOnce(&NamedTempFile) -> Result<T, CliError>,
    reason_to_keep: impl FnOnce(&Path, &Path) -> Option<String>,
) -> Result<T, CliError> {
    let (dir, failed) = (directory_of(path), |error: io::Error| about(path, error));
    let part =
        tempfile::Builder::new().prefix(PART.0).suffix(PART.1).tempfile_in(dir).map_err(failed)?;
    let result = write(&part)?;
    part.as_file().sync_all().map_err(failed)?;

    // Replacing a link leaves its target as it is.
    if path.symlink_metadata().is_ok_and(|old| old.is_file())
        && let Some(reason) = reason_to_keep(path, part.path())
        && let Some(kept) = set_aside(path).map_err(failed)?
    {
        warning!("renamed the old {} to {}: {reason}", shown(path), shown(kept));
    }

    part.persist(path).map_err(|error| failed(error.error))?;
    // A directory may be writable and not readable.
    File::open(dir).map_or(Ok(()), |dir| dir.sync_all()).map_err(failed)?;
    Ok(result)
}

/// Renames a file to the first free `NAME.kept-N`. Returns `None` if another command has just renamed it.
fn set_aside(path: &Path) -> io::Result<Option<PathBuf>> {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let name = OsStr::from_bytes(&name[..name.len().min(MAX_KEPT_NAME_BYTES)]);

    // An empty file reserves the name. Not all file systems have links, or a rename that replaces nothing.
    let mut number = 1u64;
    let kept = loop {
        let mut kept = path.with_file_name(name);
        kept.as_mut_os_string().push(format!("{KEPT}{number}"));
        match File::create_new(&kept) {
            Ok(_) => break kept,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    };

    let Err(error) = fs::rename(path, &kept) else { return Ok(Some(kept)) };
    // Over NFS, a rename can fail after it has taken effect.
    if kept.metadata()?.len() > 0 {
        return Ok(Some(kept));
    }
    fs::remove_file(&kept)?;
    if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) }
}

/// Returns whether [`replace_or_keep`] has given a file this name: to write it, or to set it aside.
pub(super) fn is_part_or_kept(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let is_kept = name.trim_end_matches(|it: char| it.is_ascii_digit()).ends_with(KEPT);
    is_kept || name.starts_with(PART.0) && name.ends_with(PART.1)
}

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."))
}

pub(super) fn in_temporary_directory(error: io::Error) -> io::Error {
    let dir = std::env::temp_dir();
    io::Error::other(format!("cannot write in {} (TMPDIR): {error}", shown(dir)))
}

/// Returns a path that names the same file in any working directory, for a printed command.
pub(super) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns an error that names a file.
pub(super) fn about(path: &Path, problem: impl Display) -> CliError {
    failed!("{}: {problem}", shown(path))
}
