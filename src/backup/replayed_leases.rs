//! Works out the leases of a state that is replayed from an archive. The log records no grants,
//! renewals or ends of leases, and the base backup has only the leases of its last revision.
//!
//! | lease | in the replayed state |
//! |---|---|
//! | used by a live key | exists, with the TTL from the log, or from the base, or else the minimum |
//! | ordinary, in the base, without keys | exists, although it may have ended |
//! | any other | is left out |
//!
//! A *key lease*, which a put with a TTL creates, is thus left out once it has lost its key. It may
//! have expired, and with a restarted TTL it would let `mokv undo` bring an expired key back.
//!
//! The id of a key lease states the revision of the put that created it, so that put identifies it.
//! A second key makes it ordinary. The store applies that rule too when it loads a history, but a
//! restore may drop the history that has the second key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::leases::{may_be_key_lease, restarted_lease};
use super::scan::LiveKeys;
use super::source::BackupFormat;
use crate::proto::mvccpb::KeyValue;
use crate::types::{Lease, LeaseKind, Revision};

/// Follows the leases through the versions of a base backup and its log.
pub(super) struct ReplayedLeases {
    /// The program that was archived. Only mökv chooses the ids of leases by their revision.
    source: BackupFormat,
    /// The revision to restore.
    revision: Revision,
    by_id: BTreeMap<i64, ReplayedLease>,
    /// True once a put has created a key lease or has set its key's version, which shows that the
    /// cluster had the store format for extended transactions.
    pub(super) has_extended_puts: bool,
}

#[derive(Default)]
struct ReplayedLease {
    /// The TTL in seconds, or 0 if it is unknown.
    ttl_s: u64,
    belongs_to_key: bool,
    /// The hash of the key of a key lease, once a version of that key was seen.
    key_hash: Option<u64>,
    has_live_key: bool,
}

impl ReplayedLeases {
    pub(super) fn new(source: BackupFormat, revision: Revision) -> ReplayedLeases {
        ReplayedLeases { source, revision, by_id: BTreeMap::new(), has_extended_puts: false }
    }

    /// Adds a lease of the base backup, unless it is a key lease from after the restored revision.
    pub(super) fn add_base_lease(&mut self, lease: &Lease) {
        let belongs_to_key = lease.belongs_to_key();
        if belongs_to_key && Lease::created_at(lease.id) > Some(self.revision) {
            return;
        }

        let key_hash = match lease.kind {
            LeaseKind::Orphaned { key_hash, .. } => Some(key_hash),
            LeaseKind::Ordinary | LeaseKind::Key => None,
        };
        let ttl_s = lease.ttl_s;
        let replayed = ReplayedLease { ttl_s, belongs_to_key, key_hash, has_live_key: false };
        self.by_id.insert(lease.id, replayed);
    }

    /// Adds the next version. The leases of the base backup must come first.
    pub(super) fn add_version(&mut self, item: &KeyValue) {
        let is_creation = item.create_revision == item.mod_revision;
        self.has_extended_puts |= item.version > 0 && is_creation != (item.version == 1);

        // A client may have granted and used the id before the store chose it for a key lease.
        let revision = item.mod_revision.cast_unsigned();
        if !may_be_key_lease(item.lease, revision) {
            return;
        }

        let creates_lease = self.source == BackupFormat::Mokv
            && Lease::created_at(item.lease) == Some(Revision(revision));
        let lease = match self.by_id.entry(item.lease) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) if creates_lease => {
                self.has_extended_puts = true;
                new.insert(ReplayedLease { belongs_to_key: true, ..ReplayedLease::default() })
            }
            Entry::Vacant(_) => return,
        };
        let key_hash = LeaseKind::key_hash(&item.key);
        lease.belongs_to_key &= *lease.key_hash.get_or_insert(key_hash) == key_hash;
    }

    /// Returns the leases of the replayed state, each with its whole TTL left. `keys` are the live
    /// keys, and `ttls` has the TTLs that the archiver looked up.
    ///
    /// A key whose version is among the first `base_versions` keeps its lease as the base has it.
    pub(super) fn finish(
        mut self,
        keys: &LiveKeys,
        base_versions: u64,
        ttls: &BTreeMap<i64, u64>,
    ) -> Vec<Lease> {
        for key in keys.iter().filter(|key| key.lease != 0) {
            if key.position > base_versions {
                // The log's TTL takes precedence, because an id may be granted again with another
                // one. It is 0 for a lease that had ended when the archiver looked it up.
                let lease = self.by_id.entry(key.lease).or_default();
                let logged_s = ttls.get(&key.lease).copied().filter(|ttl_s| *ttl_s > 0);
                lease.ttl_s = logged_s.unwrap_or(lease.ttl_s);
            }
            if let Some(lease) = self.by_id.get_mut(&key.lease) {
                lease.has_live_key = true;
            }
        }

        let restarted = |(id, lease): (i64, ReplayedLease)| {
            let kind = if lease.belongs_to_key { LeaseKind::Key } else { LeaseKind::Ordinary };
            let is_kept = lease.has_live_key || kind == LeaseKind::Ordinary && lease.ttl_s > 0;
            is_kept.then(|| restarted_lease(id, lease.ttl_s, kind))
        };
        self.by_id.into_iter().filter_map(restarted).collect()
    }
}
