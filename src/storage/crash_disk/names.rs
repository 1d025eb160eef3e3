//! Simulates the directory entries of the crash-test disk. A change becomes durable once its source or target directory is synced.
//!
//! A rename is atomic, even across directories. Syncing a directory does not make its own entry in its parent durable.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use crate::prng::Prng;
use crate::storage::FileName;

/// The inode number of the root directory.
pub(super) const ROOT: u64 = 0;

/// Identifies a directory entry: the inode number of the directory, and a name in it.
pub(super) type Place = (u64, Name);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    Storage(FileName),
    Other(String),
}

/// All directory entries, each mapped to the inode number of its file or subdirectory.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    pub(super) live: BTreeMap<Place, u64>,
    durable: BTreeMap<Place, u64>,
    /// The changes that are not durable yet, oldest first.
    pending: Vec<Change>,
}

/// A change of directory entries: a creation (no `from`), a removal (no `to`), or a rename.
#[derive(Clone, Debug)]
struct Change {
    from: Option<Place>,
    to: Option<Place>,
    number: u64,
}

impl Names {
    /// Returns the inode number of the file or directory at `path`.
    pub(super) fn find(&self, path: &str) -> io::Result<u64> {
        if path.is_empty() {
            return Ok(ROOT);
        }
        Ok(*self.live.get(&self.place(path)?).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Returns the directory entry key for `path`. Its parent directory must exist, but the entry need not.
    pub(super) fn place(&self, path: &str) -> io::Result<Place> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        let name = FileName::parse(name).map_or_else(|| Name::Other(name.into()), Name::Storage);
        Ok((self.find(dir)?, name))
    }

    pub(super) fn within(&self, folder: u64) -> impl Iterator<Item = &Name> {
        let from_first = self.live.range((folder, Name::Storage(FileName::Identity))..);
        from_first.map_while(move |((parent, name), _)| (*parent == folder).then_some(name))
    }

    pub(super) fn add(&mut self, place: Place, number: u64) {
        self.live.insert(place.clone(), number);
        self.pending.push(Change { from: None, to: Some(place), number });
    }

    /// Renames a file or directory, or removes it if `to` is `None`.
    pub(super) fn change(&mut self, from: Place, to: Option<Place>) -> io::Result<()> {
        let number = self.live.remove(&from).ok_or(io::ErrorKind::NotFound)?;
        self.live.extend(to.clone().map(|to| (to, number)));
        self.pending.push(Change { from: Some(from), to, number });
        Ok(())
    }

    /// Makes the pending changes in a directory durable, along with all earlier changes to the same entries, on which they depend.
    pub(super) fn sync(&mut self, folder: u64) {
        let mut places = BTreeSet::new();
        let mut due = Vec::new();
        for change in std::mem::take(&mut self.pending).into_iter().rev() {
            if change.places().any(|place| place.0 == folder || places.contains(place)) {
                places.extend(change.places().cloned());
                due.push(change);
            } else {
                self.pending.push(change);
            }
        }
        self.pending.reverse();
        due.into_iter().rev().for_each(|change| self.keep(change));
    }

    /// Simulates a power loss: a random subset of the pending changes survives. Without `prng`, none does.
    pub(super) fn lose_power(&mut self, mut prng: Option<&mut Prng>) {
        for change in std::mem::take(&mut self.pending) {
            if prng.as_mut().is_some_and(|prng| prng.below(2) > 0) {
                self.keep(change);
            }
        }
        self.live.clone_from(&self.durable);
    }

    /// Removes a file durably.
    pub(super) fn lose(&mut self, place: &Place) {
        let lost = self.live.remove(place).expect("the lost file exists");
        self.durable.remove(place);
        self.pending.retain(|change| change.to.is_none() || change.number != lost);
    }

    /// Drops the entries of directories that are unreachable, even after a crash. Returns the inode numbers that are still reachable.
    pub(super) fn prune(&mut self) -> BTreeSet<u64> {
        let mut left = BTreeSet::from([ROOT]);
        let mut count = 0;
        // Repeat until a pass finds nothing new.
        while std::mem::replace(&mut count, left.len()) < left.len() {
            let pending = self.pending.iter().filter_map(|it| Some((it.to.as_ref()?, &it.number)));
            for ((folder, _), number) in self.live.iter().chain(&self.durable).chain(pending) {
                if left.contains(folder) {
                    left.insert(*number);
                }
            }
        }

        self.live.retain(|place, _| left.contains(&place.0));
        self.durable.retain(|place, _| left.contains(&place.0));
        self.pending.retain(|change| change.places().any(|place| left.contains(&place.0)));
        left
    }

    fn keep(&mut self, Change { from, to, number }: Change) {
        if let Some(from) = from
            && (to.is_none() || self.durable.get(&from) == Some(&number))
        {
            self.durable.remove(&from);
        }
        self.durable.extend(to.map(|to| (to, number)));
    }
}

impl Change {
    fn places(&self) -> impl Iterator<Item = &Place> {
        self.from.iter().chain(&self.to)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Storage(file) => file.fmt(f),
            Name::Other(name) => name.fmt(f),
        }
    }
}
