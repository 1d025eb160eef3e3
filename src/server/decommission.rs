//! Moves a server's data aside after the server was removed from its cluster, or before it heals.
//!
//! Such a server may only return as a new one. The log of a removed one may contain entries that
//! the cluster does not have, and a damaged one may have lost entries and votes.
//!
//! ```text
//!  data directory
//!  +-- former-member     empty; the directory has belonged to a cluster
//!  +-- left-<node>/      the files of a removed server
//!  +-- damaged-<node>/   damaged files, until the server that replaces them has caught up
//! ```
//!
//! The mark is separate from the archives, because operators delete those to free space.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::marks::{self, FORMER_MEMBER};
use crate::storage::FileName;
use crate::types::NodeId;

/// The prefix of the archive of a removed server.
const LEFT: &str = "left-";
/// The prefix of an archive of damaged files. The id is that of the server that replaces them.
const DAMAGED: &str = "damaged-";
/// Marks an archive until all files are moved into it.
const INCOMPLETE: &str = "incomplete";

/// Moves the files of `node` into an archive in `data_dir` and returns the archive's path.
///
/// # Errors
/// When a file cannot be moved. [`finish`] completes an interrupted move.
pub(super) fn set_aside(data_dir: &Path, node: NodeId) -> io::Result<PathBuf> {
    archive(data_dir, data_dir.join(format!("{LEFT}{node}")))
}

/// Moves damaged files into an archive, for which the server `successor` is to copy the data, and
/// returns the archive's path. Deletes the spare segments, which hold no data, to make room.
///
/// # Errors
/// When a file cannot be moved. [`finish`] completes an interrupted move.
pub(super) fn set_damaged_aside(data_dir: &Path, successor: NodeId) -> io::Result<PathBuf> {
    for entry in fs::read_dir(data_dir)?.collect::<io::Result<Vec<_>>>()? {
        if let Some(FileName::Spare(_)) = entry.file_name().to_str().and_then(FileName::parse) {
            fs::remove_file(entry.path())?;
        }
    }
    archive(data_dir, data_dir.join(format!("{DAMAGED}{successor}")))
}

/// Returns the archives of damaged files. The server heals while there is one.
///
/// # Errors
/// When the directory cannot be read.
pub(super) fn damaged_archives(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    archives_named(data_dir, DAMAGED)
}

fn archive(data_dir: &Path, archive: PathBuf) -> io::Result<PathBuf> {
    fs::create_dir_all(&archive)?;
    marks::set(data_dir, FORMER_MEMBER)?;
    marks::set(&archive, INCOMPLETE)?;
    move_files(data_dir, &archive)?;
    Ok(archive)
}

/// Completes an interrupted move. Must run before the server starts.
///
/// # Errors
/// When a file cannot be moved.
pub(super) fn finish(data_dir: &Path) -> io::Result<()> {
    for archive in archives(data_dir)? {
        if archive.join(INCOMPLETE).exists() {
            move_files(data_dir, &archive)?;
        }
    }
    Ok(())
}

/// Returns whether a server with this directory was removed from a cluster. Releases up to 0.2.0
/// left only an archive, so such a directory gets its mark now.
///
/// # Errors
/// When the directory cannot be read or marked.
pub(super) fn is_former_member(data_dir: &Path) -> io::Result<bool> {
    if fs::exists(data_dir.join(FORMER_MEMBER))? {
        return Ok(true);
    }
    let has_archive = !archives(data_dir)?.is_empty();
    if has_archive {
        marks::set(data_dir, FORMER_MEMBER)?;
    }
    Ok(has_archive)
}

/// Returns whether the directory has the mark or an archive. Writes nothing.
#[must_use]
pub fn was_member(data_dir: &Path) -> bool {
    data_dir.join(FORMER_MEMBER).exists() || archives(data_dir).is_ok_and(|it| !it.is_empty())
}

fn archives(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok([archives_named(data_dir, LEFT)?, damaged_archives(data_dir)?].concat())
}

fn archives_named(data_dir: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let is_node = |id: &str| u64::from_str_radix(id, 16).is_ok_and(|n| NodeId(n).to_string() == id);
    let mut archives = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().strip_prefix(prefix).is_some_and(is_node) {
            archives.push(entry.path());
        }
    }
    Ok(archives)
}

fn move_files(data_dir: &Path, archive: &Path) -> io::Result<()> {
    let entries: Vec<_> = fs::read_dir(data_dir)?.collect::<io::Result<_>>()?;
    for entry in entries {
        let name = entry.file_name();
        if name.to_str().and_then(FileName::parse).is_some() {
            fs::rename(entry.path(), archive.join(name))?;
        }
    }
    fs::File::open(data_dir)?.sync_all()?;
    fs::remove_file(archive.join(INCOMPLETE))?;
    // If a power cut brought the mark back, the files of the next server would be moved.
    fs::File::open(archive)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_the_server_are_set_aside() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for name in ["identity", "hard-state", "wal-0000000000000001", "LOCK"] {
            fs::write(dir.path().join(name), name).expect("a file");
        }
        let archive = set_aside(dir.path(), NodeId(7)).expect("a move");
        let mut left: Vec<_> = fs::read_dir(&archive)
            .expect("the archive")
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("a name"))
            .collect();
        left.sort();
        assert_eq!(left, ["hard-state", "identity", "wal-0000000000000001"]);
        assert!(dir.path().join("LOCK").exists());
        assert!(!dir.path().join("identity").exists());
    }

    #[test]
    fn a_directory_stays_that_of_a_former_member_without_its_archive() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(dir.path().join("left-overs")).expect("a directory of the user");
        assert!(!is_former_member(dir.path()).expect("a listing"));
        let archive = set_aside(dir.path(), NodeId(7)).expect("a move");
        fs::remove_dir_all(archive).expect("it is deleted");
        assert!(is_former_member(dir.path()).expect("a listing"));
    }

    #[test]
    fn an_archive_of_an_earlier_release_marks_the_directory() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let archive = dir.path().join("left-0000000000000007");
        fs::create_dir(&archive).expect("an archive");
        assert!(is_former_member(dir.path()).expect("a listing"));
        fs::remove_dir(archive).expect("it is deleted");
        assert!(is_former_member(dir.path()).expect("a listing"));
    }

    #[test]
    fn an_interrupted_move_is_finished_at_the_next_start() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let archive = dir.path().join("left-0000000000000007");
        fs::create_dir(&archive).expect("an archive");
        fs::write(archive.join("identity"), "moved before the crash").expect("a file");
        fs::write(archive.join(INCOMPLETE), "").expect("a file");
        fs::write(dir.path().join("hard-state"), "not moved").expect("a file");
        finish(dir.path()).expect("a move");
        assert!(archive.join("hard-state").exists() && !dir.path().join("hard-state").exists());
        assert!(is_former_member(dir.path()).expect("a listing"));
        fs::write(dir.path().join("identity"), "a new server's").expect("a file");
        finish(dir.path()).expect("nothing to do");
        fs::remove_file(archive.join("identity")).expect("it is deleted");
        finish(dir.path()).expect("nothing to do");
        assert!(dir.path().join("identity").exists(), "the archive was complete");
    }
}
