//! Records which user requested each lease, so that the leases per user can be limited, and root can see who owns a lease.
//!
//! Ownership neither grants nor restricts any permission. The recorded name is kept even after the user is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::types::{Owner, OwnerPart};

/// The memory of one owned lease: its entries in both maps, and the copy that a running snapshot holds.
const OWNED_BYTES: usize = 64;
/// The memory of one owner, assuming the longest allowed name.
const OWNER_BYTES: usize = 768;
/// The maximum number of leases in one snapshot part.
const PART_LEASES: usize = 4 << 10;

/// The owners of the leases that were granted under access control.
#[derive(Debug, Default)]
pub(super) struct Owners {
    by_lease: BTreeMap<i64, Arc<str>>,
    /// The lease ids of each owner. An owner without leases is removed.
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

    /// Frees the entry of one lease, after the store was cleared. Returns false if nothing was left.
    pub(super) fn free_one(&mut self) -> bool {
        let last = self.by_lease.last_key_value().map(|(id, _)| *id);
        last.inspect(|id| self.remove(*id)).is_some()
    }

    /// Splits the owners into parts for a snapshot.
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
