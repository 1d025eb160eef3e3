//! Records the user that has taken each lease, so that one user's leases can be limited, and root can see whose they are.
//!
//! The name grants no right and restricts none. It outlives its user.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::types::{Owner, OwnerPart};

/// The memory of an owned lease in both indexes, and in the view of a snapshot.
const OWNED_BYTES: usize = 64;
/// The memory of an owner with its longest name.
const OWNER_BYTES: usize = 768;
/// The most leases in a part of a snapshot.
const PART_LEASES: usize = 4 << 10;

/// The owners of the leases that were granted under access control.
#[derive(Debug, Default)]
pub(super) struct Owners {
    by_lease: BTreeMap<i64, Arc<str>>,
    /// No set is empty.
    by_name: BTreeMap<Arc<str>, BTreeSet<i64>>,
}

impl Owners {
    pub(super) fn insert(&mut self, id: i64, name: &str) {
        self.remove(id);
        let name =
            self.by_name.get_key_value(name).map_or_else(|| name.into(), |(it, _)| Arc::clone(it));
        self.by_name.entry(Arc::clone(&name)).or_default().insert(id);
        self.by_lease.insert(id, name);
    }

    pub(super) fn remove(&mut self, id: i64) {
        let Some(name) = self.by_lease.remove(&id) else { return };
        let ids = self.by_name.get_mut(&name).expect("both indexes have the same leases");
        ids.remove(&id);
        if ids.is_empty() {
            self.by_name.remove(&name);
        }
    }

    pub(super) fn of(&self, id: i64) -> Option<&str> {
        self.by_lease.get(&id).map(|name| &**name)
    }

    /// Returns the number of leases that a user holds.
    pub(super) fn count(&self, name: &str) -> usize {
        self.by_name.get(name).map_or(0, BTreeSet::len)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.by_lease.len() * OWNED_BYTES + self.by_name.len() * OWNER_BYTES
    }

    /// Frees a part of removed owners. Returns false if nothing was left.
    pub(super) fn free_one(&mut self) -> bool {
        let last = self.by_lease.last_key_value().map(|(id, _)| *id);
        last.inspect(|id| self.remove(*id)).is_some()
    }

    /// Returns the parts of a snapshot.
    pub(super) fn parts(&self) -> Vec<OwnerPart> {
        let mut parts = Vec::new();
        let mut room = 0;
        for (name, ids) in &self.by_name {
            let mut ids = ids.iter().copied();
            while ids.len() > 0 {
                if room == 0 {
                    parts.push(OwnerPart::default());
                    room = PART_LEASES;
                }
                let leases = Vec::from_iter(ids.by_ref().take(room));
                room -= leases.len();
                let part = parts.last_mut().expect("a part is open");
                part.owners.push(Owner { name: name.to_string(), leases });
            }
        }
        parts
    }
}
