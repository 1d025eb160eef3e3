//! Writes the large output files of commands, such as backups and exports. A file is replaced
//! atomically, so a failure leaves the old one intact, and is synced in steps, so that other
//! writers can still use the disk.
//!
//! If the new file suggests that the cluster has lost data, the old file is *set aside* instead of
//! overwritten. A suspected loss renames it to `FILE.previous`, which the next such rename
//! replaces. A proven loss *keeps* it for good, as `FILE.kept-N`. `old_file` makes that decision.

mod old_file;

use std::borrow::Borrow;
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{PROC_SUPER_MAGIC, statfs};
use tempfile::NamedTempFile;

use super::exit::{CliError, failed, warning};
use super::quoting::display_name;
pub(super) use old_file::{MissingKeys, OldFileDecision};

/// The number of bytes written between two syncs of a [`PacedFile`].
const FLUSH_BYTES: usize = 8 << 20;
/// The prefix and the suffix of the temporary name of a file that is being written.
const TEMP_NAME_PREFIX: &str = "mokv-";
const TEMP_NAME_SUFFIX: &str = ".part";
/// Separates the original name from the number in the name of an old file that is kept for good, as
/// in `FILE.kept-1`. A cleanup job that deletes `*.mokv` therefore skips the file.
const KEPT_INFIX: &str = ".kept-";
/// The suffix that the previous backup or export gets, instead of being overwritten, if the new
/// file suggests but does not prove that the cluster has lost data. The next such rename replaces
/// that file.
const PREVIOUS_SUFFIX: &str = ".previous";
/// The length to which a file name is shortened before [`KEPT_INFIX`] or [`PREVIOUS_SUFFIX`] is
/// appended. File systems allow 255 bytes in total.
const MAX_KEPT_NAME_BYTES: usize = 235;

/// A file that is synced every few megabytes while it is written. Syncing a gigabyte at once would
/// stall all other writes to the disk for seconds.
pub(super) struct PacedFile<F> {
    pub(super) file: F,
    unflushed_bytes: usize,
}

impl<F> PacedFile<F> {
    pub(super) fn new(file: F) -> PacedFile<F> {
        PacedFile { file, unflushed_bytes: 0 }
    }
}

impl<F: Borrow<File>> Write for PacedFile<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unflushed_bytes >= FLUSH_BYTES {
            self.flush()?;
        }
        let written = self.file.borrow().write(bytes)?;
        self.unflushed_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unflushed_bytes = 0;
        self.file.borrow().sync_data()
    }
}

/// Follows symlinks from `path`, and returns the regular file that it names or would create.
/// Returns `None` for anything that must not be replaced by a rename: a device, a pipe, or an open
/// descriptor such as `/dev/stdout`.
pub(super) fn regular_target(path: &Path) -> io::Result<Option<PathBuf>> {
    let mut path = path.to_owned();
    loop {
        // This loop follows symlinks by hand, but calls `metadata` first, which lets the kernel
        // resolve them. That call fails on a symlink cycle, and on a link that the kernel refuses
        // to follow, such as another user's in `/tmp`. So the loop follows neither.
        match path.metadata() {
            Ok(metadata) if !metadata.is_file() => return Ok(None),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ if !path.is_symlink() => return Ok(Some(path)),
            _ if statfs(directory_of(&path))?.f_type == PROC_SUPER_MAGIC => return Ok(None),
            _ => path = directory_of(&path).join(path.read_link()?),
        }
    }
}

/// Replaces `path` atomically and durably: `write` fills a temporary file that only its owner can
/// read, which is then renamed to `path`.
pub(super) fn replace<T>(
    path: &Path,
    write: impl FnOnce(&NamedTempFile) -> Result<T, CliError>,
) -> Result<T, CliError> {
    replace_or_keep(path, write, |_, _, _| OldFileDecision::Overwrite)
}

/// Like [`replace`], but may first rename the old file, with a warning, instead of overwriting it.
///
/// `decide` makes that decision. It gets the paths of the old file and of the complete new one, and
/// the result of `write`.
pub(super) fn replace_or_keep<T>(
    path: &Path,
    write: impl FnOnce(&NamedTempFile) -> Result<T, CliError>,
    decide: impl Fn(&Path, &Path, &T) -> OldFileDecision,
) -> Result<T, CliError> {
    let dir = directory_of(path);
    let failed = |error: io::Error| with_path(path, error);
    let part = tempfile::Builder::new()
        .prefix(TEMP_NAME_PREFIX)
        .suffix(TEMP_NAME_SUFFIX)
        .tempfile_in(dir)
        .map_err(failed)?;
    let result = write(&part)?;
    part.as_file().sync_all().map_err(failed)?;

    set_aside(path, || decide(path, part.path(), &result)).map_err(failed)?;
    part.persist(path).map_err(|error| failed(error.error))?;
    // Skip the directory sync if the directory cannot be opened: it may be writable but not
    // readable.
    File::open(dir).map_or(Ok(()), |dir| dir.sync_all()).map_err(failed)?;
    Ok(result)
}

/// Returns the inode and modification time of a regular file, which change when it is replaced.
/// Returns `None` for a symlink, because replacing a link does not destroy its target.
pub(super) fn version_of(path: &Path) -> Option<(u64, Option<SystemTime>)> {
    let metadata = path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    Some((metadata.ino(), metadata.modified().ok()))
}

/// Renames the file at `path` and prints a warning, unless the file is missing or `decide` allows
/// overwriting it.
fn set_aside(path: &Path, decide: impl Fn() -> OldFileDecision) -> io::Result<()> {
    while let Some(checked_version) = version_of(path) {
        let (reason, is_permanent) = match decide() {
            OldFileDecision::Overwrite => break,
            OldFileDecision::Previous(reason) => (reason, false),
            OldFileDecision::Keep(reason) => (reason, true),
        };

        // While `decide` ran, a concurrent backup or export may have renamed the old file to
        // `FILE.previous` and written its own new file at `path`. If so, decide again. Otherwise
        // this command would rename that new file to `FILE.previous` too, and so overwrite the old
        // file that was just saved there.
        if version_of(path) != Some(checked_version) {
            continue;
        }

        let renamed = if is_permanent { rename_to_kept(path) } else { rename_to_previous(path) };
        if let Some(renamed) = renamed? {
            warning!(
                "renamed the old {} to {}: {reason}",
                display_name(path),
                display_name(renamed)
            );
        }
        break;
    }
    Ok(())
}

/// Returns `PATH.previous`, the name under which [`OldFileDecision::Previous`] preserves an old
/// backup or export instead of overwriting it.
pub(super) fn previous_of(path: &Path) -> PathBuf {
    with_suffix(path, PREVIOUS_SUFFIX)
}

/// Appends `suffix` to the name of a file, and first shortens the name if the result would be too
/// long.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let name = OsStr::from_bytes(&name[..name.len().min(MAX_KEPT_NAME_BYTES)]);

    let mut path = path.with_file_name(name);
    path.as_mut_os_string().push(suffix);
    path
}

/// Renames a file to `NAME.previous`. Returns `None` if another command has just renamed it.
fn rename_to_previous(path: &Path) -> io::Result<Option<PathBuf>> {
    let previous = previous_of(path);
    match fs::rename(path, &previous) {
        Ok(()) => Ok(Some(previous)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        // `NAME.previous` may be taken by a directory or by another user's file. Preserve the old
        // file as `NAME.kept-N` instead, so that a scheduled backup does not fail.
        Err(_) => rename_to_kept(path),
    }
}

/// Renames a file to the first free `NAME.kept-N`. Returns `None` if another command has just
/// renamed it.
fn rename_to_kept(path: &Path) -> io::Result<Option<PathBuf>> {
    // Reserve the first free `NAME.kept-N` by creating an empty file, so that the rename below
    // cannot overwrite an earlier preserved backup. A hard link or RENAME_NOREPLACE would do that
    // in one step, but not all file systems have them.
    let mut number = 1u64;
    let kept = loop {
        let kept = with_suffix(path, &format!("{KEPT_INFIX}{number}"));
        match File::create_new(&kept) {
            Ok(_) => break kept,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    };

    let Err(error) = fs::rename(path, &kept) else { return Ok(Some(kept)) };
    // Over NFS, a rename can report an error although it took effect. `kept` was created empty to
    // reserve the name, so if it has data now, the rename has succeeded and the file must not be
    // removed.
    if kept.metadata()?.len() > 0 {
        return Ok(Some(kept));
    }
    fs::remove_file(&kept)?;
    if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) }
}

/// Returns whether `name` is one that [`replace_or_keep`] creates: a temporary file, or an old file
/// that was set aside.
pub(super) fn is_part_or_kept(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let is_kept =
        name.trim_end_matches(|character: char| character.is_ascii_digit()).ends_with(KEPT_INFIX);
    is_kept
        || name.ends_with(PREVIOUS_SUFFIX)
        || name.starts_with(TEMP_NAME_PREFIX) && name.ends_with(TEMP_NAME_SUFFIX)
}

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."))
}

pub(super) fn in_temporary_directory(error: io::Error) -> io::Error {
    let dir = std::env::temp_dir();
    io::Error::other(format!("cannot write in {} (TMPDIR): {error}", display_name(dir)))
}

/// Returns `path` as an absolute path if possible, so that a suggested command works in any
/// directory.
pub(super) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns an error whose message is `PATH: PROBLEM`.
pub(super) fn with_path(path: &Path, problem: impl Display) -> CliError {
    failed!("{}: {problem}", display_name(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str, decide: impl Fn(&Path) -> OldFileDecision) {
        let fill =
            |part: &NamedTempFile| fs::write(part, text).map_err(|error| with_path(path, error));
        replace_or_keep(path, fill, |old, _, ()| decide(old)).unwrap();
    }

    /// Returns the name and the text of each entry of a directory.
    fn contents(dir: &Path) -> String {
        let describe = |entry: fs::DirEntry| {
            let text = fs::read_to_string(entry.path()).unwrap_or_default();
            format!("{}={text}", entry.file_name().display())
        };
        let mut entries = Vec::from_iter(fs::read_dir(dir).unwrap().flatten().map(describe));
        entries.sort();
        entries.join(" ")
    }

    fn suspected_loss(_: &Path) -> OldFileDecision {
        OldFileDecision::Previous("doubt".to_owned())
    }

    #[test]
    fn only_the_previous_file_is_replaced_by_a_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let loss = |_: &Path| OldFileDecision::Keep("loss".to_owned());

        write(&path, "1", loss);
        write(&path, "2", loss);
        write(&path, "3", suspected_loss);
        write(&path, "4", suspected_loss);
        write(&path, "5", loss);
        write(&path, "6", |_| OldFileDecision::Overwrite);

        assert_eq!(contents(dir.path()), "f.kept-1=1 f.kept-2=4 f.previous=3 f=6");
    }

    #[test]
    fn a_file_that_another_command_has_just_written_is_checked_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        fs::write(&path, "good").unwrap();

        write(&path, "second", |old| {
            if fs::read_to_string(old).unwrap() != "good" {
                return OldFileDecision::Overwrite;
            }
            write(old, "first", suspected_loss);
            suspected_loss(old)
        });

        assert_eq!(contents(dir.path()), "f.previous=good f=second");
    }

    #[test]
    fn a_directory_with_the_name_of_the_previous_file_stops_no_write() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        fs::write(&path, "old").unwrap();
        fs::create_dir(dir.path().join("f.previous")).unwrap();

        write(&path, "new", suspected_loss);

        assert_eq!(contents(dir.path()), "f.kept-1=old f.previous= f=new");
    }
}
