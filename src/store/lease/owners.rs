//! Records which user requested each lease, so that the leases per user can be limited, and root
//! can see who owns a lease.
//!
//! Ownership neither grants nor restricts any permission. The recorded name is kept even after the
//! user is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::types::{LeaseOwner, LeaseOwnerSection};

/// The memory of one owned lease: its entries in both maps, and the copy that a running snapshot
/// holds.
const OWNED_BYTES: usize = 64;
/// The memory of one owner, assuming the longest allowed name.
const OWNER_BYTES: usize = 768;
/// The maximum number of leases in one snapshot part.
const PART_LEASES: usize = 4 << 10;

/// The owners of the leases that were granted under access control.
#[derive(Debug, Default)]
pub(in crate::store) struct LeaseOwners {
    by_lease: BTreeMap<i64, Arc<str>>,
    /// The lease ids of each owner. An owner without leases is removed.
    by_name: BTreeMap<Arc<str>, BTreeSet<i64>>,
}

impl LeaseOwners {
    pub(in crate::store) fn insert(&mut self, id: i64, name: &str) {
        self.remove(id);
        let name = self
            .by_name
            .get_key_value(name)
            .map_or_else(|| name.into(), |(existing, _)| Arc::clone(existing));
        self.by_name.entry(Arc::clone(&name)).or_default().insert(id);
        self.by_lease.insert(id, name);
    }

    pub(in crate::store) fn remove(&mut self, id: i64) {
        let Some(name) = self.by_lease.remove(&id) else { return };
        let ids = self.by_name.get_mut(&name).expect("both indexes have the same leases");
        ids.remove(&id);
        if ids.is_empty() {
            self.by_name.remove(&name);
        }
    }

    pub(super) fn owner_of(&self, id: i64) -> Option<&str> {
        self.by_lease.get(&id).map(|name| &**name)
    }

    /// Returns the number of leases that a user holds.
    pub(in crate::store) fn count(&self, name: &str) -> usize {
        self.by_name.get(name).map_or(0, BTreeSet::len)
    }

    pub(in crate::store) fn memory_bytes(&self) -> usize {
        self.by_lease.len() * OWNED_BYTES + self.by_name.len() * OWNER_BYTES
    }

    /// Frees the entry of one lease. The contents of a cleared store are freed in such small steps
    /// to avoid blocking the thread. Returns false if nothing was left.
    pub(in crate::store) fn free_one(&mut self) -> bool {
        let Some((&id, _)) = self.by_lease.last_key_value() else { return false };
        self.remove(id);
        true
    }

    /// Splits the owners into parts for a snapshot.
    pub(in crate::store) fn snapshot_parts(&self) -> Vec<LeaseOwnerSection> {
        let mut parts = Vec::new();
        let mut free_slots = 0;
        for (name, ids) in &self.by_name {
            let mut ids = ids.iter().copied();
            while ids.len() > 0 {
                if free_slots == 0 {
                    parts.push(LeaseOwnerSection::default());
                    free_slots = PART_LEASES;
                }
                let leases = Vec::from_iter(ids.by_ref().take(free_slots));
                free_slots -= leases.len();
                let part = parts.last_mut().expect("a part is open");
                part.owners.push(LeaseOwner { name: name.to_string(), leases });
            }
        }
        parts
    }
}
