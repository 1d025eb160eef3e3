//! Simulates the directory entries of the crash-test disk. A change becomes durable once its source
//! or target directory is synced.
//!
//! A rename is atomic, even across directories. Syncing a directory does not make its own entry in
//! its parent durable.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use crate::prng::Prng;
use crate::storage::FileName;

/// The inode number of the root directory.
pub(super) const ROOT: u64 = 0;

/// Identifies a directory entry: the inode number of the directory, and a name in it.
pub(super) type DirEntryKey = (u64, DirEntryName);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DirEntryName {
    /// The name of one of the files that storage keeps in a data directory.
    Storage(FileName),
    /// The name of any other file, or of a directory.
    Other(String),
}

/// All directory entries, each mapped to the inode number of its file or subdirectory.
#[derive(Clone, Debug, Default)]
pub(super) struct DirTree {
    /// The entries that a running process sees.
    pub(super) live: BTreeMap<DirEntryKey, u64>,
    /// The entries that are sure to survive a power loss.
    durable: BTreeMap<DirEntryKey, u64>,
    /// The changes that are not durable yet, oldest first.
    pending: Vec<DirEntryChange>,
}

/// A change of directory entries: a creation (no `from`), a removal (no `to`), or a rename.
#[derive(Clone, Debug)]
struct DirEntryChange {
    from: Option<DirEntryKey>,
    to: Option<DirEntryKey>,
    inode: u64,
}

impl DirTree {
    /// Returns the inode number of the file or directory at `path`.
    pub(super) fn find(&self, path: &str) -> io::Result<u64> {
        if path.is_empty() {
            return Ok(ROOT);
        }
        Ok(*self.live.get(&self.entry_key(path)?).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Returns the directory entry key for `path`. Its parent directory must exist, but the entry
    /// need not.
    pub(super) fn entry_key(&self, path: &str) -> io::Result<DirEntryKey> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        let name = FileName::parse(name)
            .map_or_else(|| DirEntryName::Other(name.into()), DirEntryName::Storage);
        Ok((self.find(dir)?, name))
    }

    pub(super) fn names_in(&self, dir: u64) -> impl Iterator<Item = &DirEntryName> {
        // `FileName::Identity` sorts before every other name.
        let from_first = self.live.range((dir, DirEntryName::Storage(FileName::Identity))..);
        from_first.map_while(move |((parent, name), _)| (*parent == dir).then_some(name))
    }

    pub(super) fn add(&mut self, key: DirEntryKey, inode: u64) {
        self.live.insert(key.clone(), inode);
        self.pending.push(DirEntryChange { from: None, to: Some(key), inode });
    }

    /// Renames a file or directory, or removes it if `to` is `None`.
    pub(super) fn rename_or_remove(
        &mut self,
        from: DirEntryKey,
        to: Option<DirEntryKey>,
    ) -> io::Result<()> {
        let inode = self.live.remove(&from).ok_or(io::ErrorKind::NotFound)?;
        self.live.extend(to.clone().map(|to| (to, inode)));
        self.pending.push(DirEntryChange { from: Some(from), to, inode });
        Ok(())
    }

    /// Makes the pending changes in a directory durable, along with all earlier changes to the same
    /// entries, on which they depend.
    pub(super) fn sync(&mut self, dir: u64) {
        let mut keys = BTreeSet::new();
        let mut to_sync = Vec::new();
        for change in std::mem::take(&mut self.pending).into_iter().rev() {
            if change.keys().any(|key @ (parent, _)| *parent == dir || keys.contains(key)) {
                keys.extend(change.keys().cloned());
                to_sync.push(change);
            } else {
                self.pending.push(change);
            }
        }
        self.pending.reverse();
        for change in to_sync.into_iter().rev() {
            self.apply_durably(change);
        }
    }

    /// Simulates a power loss: a random subset of the pending changes survives. Without `prng`,
    /// none does.
    pub(super) fn lose_power(&mut self, mut prng: Option<&mut Prng>) {
        for change in std::mem::take(&mut self.pending) {
            if prng.as_mut().is_some_and(|prng| prng.below(2) > 0) {
                self.apply_durably(change);
            }
        }
        self.live.clone_from(&self.durable);
    }

    /// Removes a file durably.
    pub(super) fn delete_durably(&mut self, key: &DirEntryKey) {
        let lost = self.live.remove(key).expect("the lost file exists");
        self.durable.remove(key);
        self.pending.retain(|change| change.to.is_none() || change.inode != lost);
    }

    /// Drops the entries of directories that are unreachable, even after a crash. Returns the inode
    /// numbers that are still reachable.
    pub(super) fn prune(&mut self) -> BTreeSet<u64> {
        let mut reachable = BTreeSet::from([ROOT]);
        let mut known_count = 0;
        // Repeat until a pass finds nothing new.
        while known_count < reachable.len() {
            known_count = reachable.len();
            let pending =
                self.pending.iter().filter_map(|change| Some((change.to.as_ref()?, &change.inode)));
            for ((dir, _), inode) in self.live.iter().chain(&self.durable).chain(pending) {
                if reachable.contains(dir) {
                    reachable.insert(*inode);
                }
            }
        }

        self.live.retain(|(dir, _), _| reachable.contains(dir));
        self.durable.retain(|(dir, _), _| reachable.contains(dir));
        self.pending.retain(|change| change.keys().any(|(dir, _)| reachable.contains(dir)));
        reachable
    }

    /// Applies a change to the durable entries. A rename removes its old name only if that name
    /// durably refers to the renamed file, which is not the case if an earlier change was lost.
    fn apply_durably(&mut self, DirEntryChange { from, to, inode }: DirEntryChange) {
        if let Some(from) = from
            && (to.is_none() || self.durable.get(&from) == Some(&inode))
        {
            self.durable.remove(&from);
        }
        self.durable.extend(to.map(|to| (to, inode)));
    }
}

impl DirEntryChange {
    fn keys(&self) -> impl Iterator<Item = &DirEntryKey> {
        self.from.iter().chain(&self.to)
    }
}

impl fmt::Display for DirEntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DirEntryName::Storage(file) => file.fmt(f),
            DirEntryName::Other(name) => name.fmt(f),
        }
    }
}
