//! Gives keys a TTL. Such a key has a *key lease*, which its put creates and no other key shares.
//!
//! ```text
//!                    delete, or put without this lease            compaction of that revision
//!   put with TTL ──> key lease ─────────────────────> orphaned ──────────────────────────────> dropped
//!                      │   ^──────── same key ──────────┘ │
//!                      └── another key ──> ordinary <─────┘
//! ```
//!
//! A key lease expires, and can be renewed and revoked, like any other. It does not count toward
//! the limits on leases, because quotas and the memory limit already bound its key.
//!
//! An *orphaned* lease is part of the history. While the key's old version can be read, the command
//! `mokv undo` can restore it with this lease, and the archiver can look up its TTL.

use super::table::{AttachedKeys, LEASE_BYTES, LeaseEntry, LeaseTable, RENEWED};
use crate::store::{ApplyOutcome, CommandEffect, PausedCommand, Store, StoreError};
use crate::types::{Lease, LeaseKind, Revision};

/// A key lease cannot become an ordinary one while this many ordinary leases have no keys. The
/// limits on grants do not see such a change, so a user could otherwise fill the store with empty
/// leases that no quota counts.
const MAX_EMPTY_LEASES_FOR_SHARING: usize = 1 << 16;

/// The TTL that a put gives its key.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct KeyTtl {
    pub(in crate::store) ttl_s: u64,
    /// The part of the TTL that counts as already passed, until the first renewal.
    pub(in crate::store) spent_s: u64,
}

impl Store {
    /// Returns the lease for a put with a TTL at revision `at`. `current` is the lease that the key
    /// has, or 0. That lease is renewed and reused if it is the key's own and has the same TTL.
    pub(in crate::store) fn lease_for_ttl(
        &mut self,
        current: i64,
        ttl: KeyTtl,
        at: Revision,
    ) -> i64 {
        let KeyTtl { ttl_s, spent_s } = ttl;
        let leases = &mut self.leases;
        self.work.charge(1);
        leases.shortest_new_ttl_s = Some(leases.shortest_new_ttl_s.unwrap_or(ttl_s).min(ttl_s));

        // A lease never changes its TTL, because archives record one TTL for each id.
        let renewal = |record: &LeaseEntry| {
            (record.keys.own().is_some() && record.ttl_s == ttl_s).then_some(RENEWED - spent_s)
        };
        if current != 0 && leases.reschedule_with(current, renewal).is_some() {
            return current;
        }

        // Continue after the leases that this transaction has created, and skip ids that clients
        // have chosen for their own leases.
        let first = Lease::first_id_at(at);
        let mut id = self.last_created_lease.map_or(first, |last| last.wrapping_add(1));
        while leases.is_taken(id) {
            self.work.charge(1);
            id = id.wrapping_add(1);
        }
        self.last_created_lease = Some(id);

        // The id of a key lease states its revision, so if those ids are used up, the key gets an
        // ordinary lease, which always starts with its whole TTL.
        let ordinary = Lease::new(id, ttl_s);
        let own = Lease { spent_s, kind: LeaseKind::Key, ..ordinary };
        leases.insert(if Lease::created_at(id) == Some(at) { own } else { ordinary });
        id
    }

    /// Checks that a put may attach `key` to the lease `id`.
    pub(in crate::store) fn check_attach(&self, key: &[u8], id: i64) -> Result<(), StoreError> {
        let LeaseEntry { keys, .. } = self.leases.by_id.get(id).ok_or(StoreError::LeaseNotFound)?;
        let is_allowed = self.leases.counts.empty < MAX_EMPTY_LEASES_FOR_SHARING
            || matches!(keys, AttachedKeys::Ordinary(_))
            || keys.accepts_as_own(key);
        is_allowed.ok_or(StoreError::LeaseOfOtherKey)
    }

    /// Returns `target`, or an earlier revision if compacting up to it would drop more than about
    /// `max_leases` orphaned leases.
    #[must_use]
    pub fn limit_compaction(&self, target: Revision, max_leases: usize) -> Revision {
        let orphaned = self.leases.orphans.iter().map(|((revision, _), ())| *revision);
        let last = orphaned.take_while(|revision| *revision < target).nth(max_leases);
        last.map_or(target, |last| last.max(self.compacted().next()).min(target))
    }

    /// Restarts the TTL of a lease. Returns that TTL, or `None` if there is no such lease.
    pub(in crate::store) fn renew_lease(&mut self, id: i64) -> Option<u64> {
        self.leases.reschedule(id, RENEWED)
    }

    /// Returns the shortest TTL that a put has given its key since the last tick, in seconds.
    #[must_use]
    pub fn shortest_new_ttl_s(&self) -> Option<u64> {
        self.leases.shortest_new_ttl_s
    }

    /// Changes the leases, and adds the memory of those that become orphaned to the history.
    #[inline]
    pub(super) fn change_leases(&mut self, change: impl FnOnce(&mut LeaseTable)) {
        let before = self.leases.orphans.len();
        change(&mut self.leases);
        self.retention.add_history((self.leases.orphans.len() - before) * LEASE_BYTES);
    }

    /// Drops the leases that were orphaned up to `revision`, and then finishes the compaction of
    /// that revision with `result`. Like [`Store::begin`], it returns `None` if it paused.
    ///
    /// A member that is short of memory at start-up compacts ahead of the log. So the leases are
    /// dropped here, even if the command finds its revision compacted already, and nowhere else.
    pub(in crate::store) fn drop_orphans(
        &mut self,
        revision: Revision,
        result: Result<CommandEffect, StoreError>,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        self.work.charge(1);
        while let Some((orphaned_at, id)) = self.leases.orphans.first_key()
            && orphaned_at <= revision
            && result != Err(StoreError::FutureRevision)
        {
            self.leases.orphans.remove((orphaned_at, id));
            self.retention.history_bytes -= LEASE_BYTES;
            if let Some(record) = self.leases.by_id.get(id)
                && let AttachedKeys::Orphaned { revision: lost_at, .. } = record.keys
                && lost_at == orphaned_at
            {
                self.leases.remove(id);
            }

            self.work.charge(2);
            if self.work() >= pause_at {
                self.paused = Some(PausedCommand::Compaction { revision, result });
                return None;
            }
        }
        Some(self.finish(result))
    }
}
