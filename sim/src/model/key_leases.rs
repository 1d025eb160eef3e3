//! The reference model of key leases, which puts and adds with a TTL create.
//!
//! The model remembers the key for which each lease was created. It follows every write as it
//! happens, whereas a member may derive the same state from the history in a snapshot.

use bytes::Bytes;

use super::{LeaseEvent, StoreModel, header};
use mokv::proto::etcdserverpb::PutRequest;
use mokv::proto::mokv::v1::{RenewRequest, RenewResponse};
use mokv::proto::mvccpb::KeyValue;
use mokv::types::{Lease, LeaseKind, Revision};

impl StoreModel {
    /// Returns the key leases, orphaned or not, each with the key that it was created for.
    pub(crate) fn key_leases(&self) -> impl Iterator<Item = (Lease, &Bytes)> {
        let of_keys = self.leases.values().filter(|lease| lease.belongs_to_key());
        of_keys.map(|lease| (*lease, &self.lease_keys[&lease.id]))
    }

    /// Returns whether a key has lease `id`, or had it at a revision that is not compacted. It
    /// consults only the keys, and not the kind of the lease.
    pub(crate) fn is_lease_in_history(&self, id: i64) -> bool {
        let Some(last) = self.changes.iter().rfind(|kv| kv.lease == id) else { return false };
        let later = self.keys[&last.key].iter().rev().take_while(|kv| kv.lease != id);
        later.last().is_none_or(|replacement| replacement.mod_revision > self.compacted)
    }

    /// Starts the TTL of a put at the current revision, and returns the lease for its key.
    /// `current` is the lease that the key has, or 0.
    pub(super) fn start_ttl(&mut self, put: &PutRequest, ttl: i64, current: i64) -> i64 {
        let ttl_s = ttl.cast_unsigned();
        let left_s = put.remaining_ttl.unwrap_or(ttl).cast_unsigned();
        let is_reused = self
            .leases
            .get(&current)
            .is_some_and(|lease| lease.kind == LeaseKind::Key && lease.ttl_s == ttl_s);
        let id = if is_reused { current } else { self.unused_lease_id() };

        let spent_s = ttl_s - left_s;
        self.leases.insert(id, Lease { id, ttl_s, left_ms: None, spent_s, kind: LeaseKind::Key });
        self.lease_keys.insert(id, put.key.clone());
        self.lease_events.push(LeaseEvent::Started { id, left_s, is_reused });
        id
    }

    fn unused_lease_id(&mut self) -> i64 {
        let mut id = Lease::first_id_at(Revision(self.revision.cast_unsigned()));
        while let Some(lease) = self.leases.get(&id) {
            if !lease.belongs_to_key() {
                self.lease_events.push(LeaseEvent::IdSkipped);
            }
            id += 1;
        }
        id
    }

    /// Executes a renewal by key, which sees the earlier writes of its transaction.
    pub(super) fn renew_key(&mut self, renew: &RenewRequest) -> RenewResponse {
        let id = self.get(&renew.key, i64::MAX).map(|kv| kv.lease);
        let ttl_s = id.and_then(|id| self.renew(id));
        if let Some((id, ttl_s)) = id.zip(ttl_s) {
            self.lease_events.push(LeaseEvent::RenewedByKey { id, ttl_s });
        }

        let ttl = ttl_s.unwrap_or(0).cast_signed();
        RenewResponse { header: header(self.revision), exists: id.is_some(), ttl }
    }

    /// Changes the kinds of the leases that a key loses and gets with `version`, which is about to
    /// be recorded.
    pub(super) fn move_key_between_leases(&mut self, version: &KeyValue) {
        let old_id = self.get(&version.key, i64::MAX).map_or(0, |kv| kv.lease);
        if old_id == version.lease {
            return;
        }

        if let Some(lost) = self.leases.get_mut(&old_id).filter(|lease| lease.belongs_to_key()) {
            let revision = Revision(version.mod_revision.cast_unsigned());
            let key_hash = LeaseKind::key_hash(&version.key);
            lost.kind = LeaseKind::Orphaned { revision, key_hash };
            self.lease_events.push(LeaseEvent::Orphaned);
        }

        let Some(lease) = self.leases.get_mut(&version.lease) else { return };
        if lease.belongs_to_key() && self.lease_keys[&lease.id] != version.key {
            lease.kind = LeaseKind::Ordinary;
            lease.spent_s = 0;
            self.lease_events.push(LeaseEvent::Shared);
        } else if let LeaseKind::Orphaned { .. } = lease.kind {
            lease.kind = LeaseKind::Key;
            self.lease_events.push(LeaseEvent::Reattached);
        }
    }

    /// Drops the leases that lost their keys up to the compacted revision. The model never compacts
    /// ahead of the log, so a command that finds its revision compacted has none left to drop.
    pub(super) fn drop_orphans(&mut self) {
        let at = self.compacted;
        let dropped = self.leases.extract_if(.., |_, lease| match lease.kind {
            LeaseKind::Orphaned { revision, .. } => revision.0.cast_signed() <= at,
            LeaseKind::Ordinary | LeaseKind::Key => false,
        });
        self.lease_events.extend(dropped.map(|_| LeaseEvent::Dropped));
    }
}
