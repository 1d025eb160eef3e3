//! Gives access to a [`CrashDisk`] by path, like a file system. Components are separated by `/`,
//! and the empty path is the root directory.

#![allow(clippy::missing_errors_doc, reason = "each error is that of a file system")]

use std::io::{self, ErrorKind};

use super::dir_tree::{DirEntryKey, DirEntryName};
use super::{CrashDisk, FileContents};

impl CrashDisk {
    /// Selects the directory for all later [operations](crate::storage::DiskOp) and reads by file
    /// name. A missing directory behaves like an empty one.
    pub fn set_current_dir(&mut self, dir: &str) {
        self.current_dir = self.dir_inode(dir).unwrap_or(u64::MAX);
    }

    /// Returns the names in a directory.
    pub fn names_in(&self, dir: &str) -> io::Result<Vec<String>> {
        Ok(self.names.names_in(self.dir_inode(dir)?).map(DirEntryName::to_string).collect())
    }

    /// Returns the contents of a file.
    pub fn bytes_of(&self, path: &str) -> io::Result<&[u8]> {
        Ok(&self.files.get(&self.names.find(path)?).ok_or(ErrorKind::IsADirectory)?.live)
    }

    /// Creates a directory.
    pub fn make_dir(&mut self, path: &str) -> io::Result<()> {
        if self.names.find(path).is_ok() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.last_inode += 1;
        self.names.add(self.new_entry_key(path)?, self.last_inode);
        Ok(())
    }

    /// Creates or overwrites a file. Its content is durable at once, but its directory entry is
    /// not.
    pub fn put(&mut self, path: &str, bytes: &[u8]) -> io::Result<()> {
        if self.names.find(path).is_err() {
            self.create(self.new_entry_key(path)?, 0);
        }
        let file = self.files.get_mut(&self.names.find(path)?).ok_or(ErrorKind::IsADirectory)?;
        *file = FileContents { live: bytes.to_vec(), ..FileContents::default() };
        file.sync();
        Ok(())
    }

    /// Renames a file or a directory. An existing file or empty directory at `to` is replaced.
    pub fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.check_no_children(to)?;
        self.names.rename_or_remove(self.names.entry_key(from)?, Some(self.new_entry_key(to)?))
    }

    /// Removes a file or an empty directory.
    pub fn remove(&mut self, path: &str) -> io::Result<()> {
        self.check_no_children(path)?;
        self.names.rename_or_remove(self.names.entry_key(path)?, None)
    }

    /// Makes the entries of a directory durable.
    pub fn sync_dir(&mut self, dir: &str) -> io::Result<()> {
        self.names.sync(self.dir_inode(dir)?);
        self.drop_unlinked_files();
        Ok(())
    }

    /// Undoes all creations, renames and removals that are not durable.
    pub fn lose_unsynced_entries(&mut self) {
        self.names.lose_power(None);
        self.drop_unlinked_files();
    }

    fn dir_inode(&self, dir: &str) -> io::Result<u64> {
        let number = self.names.find(dir)?;
        if self.files.contains_key(&number) {
            return Err(ErrorKind::NotADirectory.into());
        }
        Ok(number)
    }

    /// Returns the key for a new entry at `path`. Fails unless the parent is an existing directory.
    fn new_entry_key(&self, path: &str) -> io::Result<DirEntryKey> {
        self.dir_inode(path.rsplit_once('/').map_or("", |(dir, _)| dir))?;
        self.names.entry_key(path)
    }

    fn check_no_children(&self, path: &str) -> io::Result<()> {
        match self.names_in(path) {
            Ok(names) if !names.is_empty() => Err(ErrorKind::DirectoryNotEmpty.into()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::prng::Prng;

    /// Returns every combination of these paths that can exist after a power loss.
    fn survivors<'a>(disk: &CrashDisk, paths: [&'a str; 2]) -> BTreeSet<Vec<&'a str>> {
        let left = |seed| {
            let mut disk = disk.clone();
            disk.lose_power(&mut Prng::new(seed));
            paths.into_iter().filter(|path| disk.bytes_of(path).is_ok()).collect()
        };
        (0..50).map(left).collect()
    }

    #[test]
    fn a_move_is_atomic_and_durable_only_with_the_entry_of_its_directory() -> io::Result<()> {
        let mut disk = CrashDisk::default();
        let paths = ["file", "folder/file"];
        disk.put("file", b"data")?;
        assert_eq!(survivors(&disk, paths), [vec![], vec!["file"]].into());
        disk.sync_dir("")?;
        disk.make_dir("folder")?;

        let mut early = disk.clone();
        early.rename("file", "folder/file")?;
        early.sync_dir("folder")?;
        assert_eq!(survivors(&early, paths), [vec![], vec!["folder/file"]].into());

        disk.sync_dir("")?;
        disk.rename("file", "folder/file")?;
        assert_eq!(survivors(&disk, paths), [vec!["file"], vec!["folder/file"]].into());
        disk.sync_dir("folder")?;
        assert_eq!(survivors(&disk, paths), [vec!["folder/file"]].into());
        Ok(())
    }
}
