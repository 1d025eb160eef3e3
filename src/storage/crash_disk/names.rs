//! Simulates the names of files and folders. A change is durable once one of its folders is synced.
//!
//! A rename is atomic, also across folders. A sync of a folder says nothing about the folder's own name.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use crate::prng::Prng;
use crate::storage::FileName;

/// The number of the top folder.
pub(super) const ROOT: u64 = 0;

/// The number of a folder, and a name in it.
pub(super) type Place = (u64, Name);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    Storage(FileName),
    Other(String),
}

/// The number of the file or folder at each place.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    pub(super) live: BTreeMap<Place, u64>,
    durable: BTreeMap<Place, u64>,
    /// The changes that are not durable, in order.
    pending: Vec<Change>,
}

/// A creation, a rename or a removal.
#[derive(Clone, Debug)]
struct Change {
    from: Option<Place>,
    to: Option<Place>,
    number: u64,
}

impl Names {
    /// Returns the number of the file or folder at a path.
    pub(super) fn find(&self, path: &str) -> io::Result<u64> {
        if path.is_empty() {
            return Ok(ROOT);
        }
        Ok(*self.live.get(&self.place(path)?).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Returns the place of a path whose folder exists.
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

    /// Renames a file or folder. Without a new place, removes it.
    pub(super) fn change(&mut self, from: Place, to: Option<Place>) -> io::Result<()> {
        let number = self.live.remove(&from).ok_or(io::ErrorKind::NotFound)?;
        self.live.extend(to.clone().map(|to| (to, number)));
        self.pending.push(Change { from: Some(from), to, number });
        Ok(())
    }

    /// Makes the changes of a folder durable, and the earlier ones of the same places.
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

    /// Keeps any of the pending changes. Without `prng`, keeps none.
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

    /// Forgets the folders that no crash can bring back. Returns the numbers of all that is left.
    pub(super) fn prune(&mut self) -> BTreeSet<u64> {
        let mut left = BTreeSet::from([ROOT]);
        let mut count = 0;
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
