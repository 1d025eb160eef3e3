//! Indexes the leases by id and by expiry, and tracks the keys that are attached to each.
//!
//! The keys of ordinary leases are in one sorted index. A *key lease* (`key_leases.rs`) holds its
//! only key itself, which takes less memory and time.
//!
//! A session may be renewed with every request, so the renewal of a key lease leaves its entry in
//! the index by expiry where it is. That entry is then *stale*, and is moved when it falls due. No
//! entry is later than its lease's expiry time, so leases still end in the order of those times.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;

use super::ExpiredLease;
use super::chunked_map::ChunkedMap;
use super::lock_claims::LockClaims;
use super::owners::LeaseOwners;
use crate::store::{Version, VersionFields};
use crate::types::{Lease, LeaseKind, MAX_KEY_BYTES, Revision};

/// The sentinel expiry time of a lease that was granted or renewed since the last `Tick` command
/// advanced the lease clock. Its TTL starts at the next tick. A lease that is created with a part
/// of its TTL spent has a sentinel that is lower by that many seconds.
pub(super) const RENEWED: u64 = u64::MAX;
/// The highest expiry time that is not a sentinel for a renewed lease.
pub(super) const LAST_TIME_MS: u64 = RENEWED / 2;
/// The sentinel expiry time of a lease that is being revoked. It sorts first, and counts as already
/// expired.
pub(super) const REVOKED: u64 = 0;
/// The memory of a lease: its entries in the indexes by id and by expiry, and the copy
/// that a running snapshot may hold.
pub const LEASE_BYTES: usize = 128;
/// The memory of one entry in the index of keys attached to leases.
const ATTACHED_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(in crate::store) struct LeaseTable {
    /// The lease clock: the sum of all ticks. Its origin differs between members, so only
    /// differences are meaningful.
    pub(super) time_ms: u64,
    pub(super) by_id: ChunkedMap<i64, LeaseEntry>,
    /// The [`due_ms`](LeaseEntry::due_ms) and the id of each lease that has one, earliest first.
    pub(super) by_expiry: ChunkedMap<(u64, i64), ()>,
    /// The ids of the leases that were granted or renewed since the last tick. Some may have ended.
    pub(super) renewed: Vec<i64>,
    /// The newest version of every key that has an ordinary or a missing lease, ordered by lease id
    /// and then by key. `None` is only used as a bound in searches.
    keys: BTreeSet<(i64, Option<VersionByKey>)>,
    /// The revision at which a key lease lost its key, and the lease's id. An entry stays until
    /// that revision is compacted, even if the lease ends or gets its key back.
    pub(super) orphans: ChunkedMap<(Revision, i64), ()>,
    pub(super) counts: LeaseCounts,
    /// The shortest TTL that a put has set since the last tick. It is not replicated, and only
    /// tells the leader how soon to tick.
    pub(super) shortest_new_ttl_s: Option<u64>,
    /// The number of leases that have expired since this process started.
    pub(super) expired_count: u64,
    /// The leases that expired since the last call of `Store::take_expiries`, or `None` if they are
    /// not being collected.
    pub(super) expiries: Option<Vec<ExpiredLease>>,
    /// The `Lock` and `Campaign` calls that rely on each lock key.
    pub(in crate::store) claims: LockClaims,
    /// The user who requested each lease.
    pub(in crate::store) owners: LeaseOwners,
}

/// The number of leases in each state. Orphaned key leases are in none of them.
#[derive(Debug, Default)]
pub(super) struct LeaseCounts {
    /// The ordinary leases without keys.
    pub(super) empty: usize,
    /// The ordinary leases with at least one key.
    pub(super) in_use: usize,
    /// The key leases that have not lost their key.
    own: usize,
}

#[derive(Clone, Debug)]
pub(super) struct LeaseEntry {
    pub(super) ttl_s: u64,
    pub(super) expires_ms: u64,
    /// The time of the lease's entry in the index by expiry, which is at most `expires_ms`. It is
    /// `RENEWED` if the lease has no entry, because its TTL has not started.
    due_ms: u64,
    pub(super) keys: AttachedKeys,
}

/// The kind of a lease, with what the table knows about its keys.
#[derive(Clone, Debug)]
pub(super) enum AttachedKeys {
    /// An ordinary lease with this many keys. The count omits imported or salvaged keys that
    /// already referred to the lease's id before the lease was granted.
    Ordinary(u32),
    /// A key lease, and the newest version of its key. That is `None` until the key is written or
    /// loaded.
    Own(Option<Version>),
    /// A key lease that has lost its key, as in [`LeaseKind::Orphaned`].
    Orphaned { revision: Revision, key_hash: u64 },
}

/// A copy of all leases at one log position, which a snapshot reads while the leases change.
#[derive(Debug, Default)]
pub(in crate::store) struct LeaseSnapshot {
    time_ms: u64,
    by_id: ChunkedMap<i64, LeaseEntry>,
}

/// A version that is ordered and compared by its key alone.
#[derive(Debug)]
pub(in crate::store) struct VersionByKey(pub(in crate::store) Version);

impl LeaseTable {
    /// Updates the leases after `new` has replaced `old` as the newest version of a key, and drops
    /// the lock claims on the key.
    pub(super) fn replace(&mut self, old: Option<&Version>, new: &Version) {
        if let Some(old) = old
            && let Some(id) = old.lease()
        {
            self.claims.take(old.key());
            if new.lease() != Some(id) {
                self.detach(id, old, new.revision());
            }
        }
        self.attach(new);
    }

    /// Attaches a key's newest version to its lease, if it has one, in place of any earlier version
    /// of the key.
    ///
    /// Loading a snapshot repeats this for each version of the history, and must arrive at the same
    /// state. A client may have granted and used the id of a key lease before the store chose it,
    /// so a key lease ignores the versions that are older than itself.
    pub(in crate::store) fn attach(&mut self, version: &Version) {
        let Some(id) = version.lease() else { return };
        let mut record = self.by_id.get_mut(id);

        if let Some(LeaseEntry { keys, expires_ms, .. }) = &mut record
            && !matches!(keys, AttachedKeys::Ordinary(_))
            && Lease::created_at(id) <= Some(version.revision())
        {
            if keys.accepts_as_own(version.key()) {
                self.counts.change(keys, AttachedKeys::Own(Some(version.clone())));
                return;
            }
            // A key lease that gets a different key becomes an ordinary one.
            let own = keys.own().cloned();
            self.counts.change(keys, AttachedKeys::Ordinary(own.is_some().into()));
            self.keys.extend(own.map(|own| (id, Some(VersionByKey(own)))));

            // A snapshot cannot record the spent seconds of an ordinary lease. If the lease kept
            // them, it would expire at another tick on a member that has loaded one.
            if *expires_ms > LAST_TIME_MS {
                self.reschedule(id, RENEWED);
                record = self.by_id.get_mut(id);
            }
        }

        if self.keys.replace((id, Some(VersionByKey(version.clone())))).is_none()
            && let Some(LeaseEntry { keys, .. }) = record
            && let AttachedKeys::Ordinary(count) = *keys
        {
            self.counts.change(keys, AttachedKeys::Ordinary(count.saturating_add(1)));
        }
    }

    /// Detaches the version `old`, which was replaced or deleted at revision `at`, from lease `id`.
    fn detach(&mut self, id: i64, old: &Version, at: Revision) {
        if let Some(LeaseEntry { keys, expires_ms, .. }) = self.by_id.get_mut(id) {
            if keys.own().is_some_and(|own| own.key() == old.key()) {
                let key_hash = LeaseKind::key_hash(old.key());
                self.counts.change(keys, AttachedKeys::Orphaned { revision: at, key_hash });
                // A lease that is ending is removed by the same command.
                if *expires_ms > self.time_ms {
                    self.orphans.insert((at, id), ());
                }
                return;
            }
            // An imported or salvaged key may predate its lease and be missing from the count.
            if let AttachedKeys::Ordinary(count) = *keys {
                self.counts.change(keys, AttachedKeys::Ordinary(count.saturating_sub(1)));
            }
        }
        self.keys.remove(&(id, Some(VersionByKey(old.clone()))));
    }

    /// Returns the keys attached to a lease, from `start` on.
    pub(super) fn keys_from(
        &self,
        id: i64,
        start: &[u8],
    ) -> impl Iterator<Item = &Version> + use<'_> {
        // `start` may be a range end that exceeds the maximum key length, which `Version::new`
        // rejects. Search for the keys after its truncated form instead.
        let short = &start[..start.len().min(MAX_KEY_BYTES)];
        let version = || VersionByKey(Version::new(&VersionFields::tombstone(short, Revision(0))));
        let first = (id, (!short.is_empty()).then(version));
        let first = if short == start { Bound::Included(first) } else { Bound::Excluded(first) };

        let own = self.by_id.get(id).and_then(|record| record.keys.own());
        let indexed = self.keys.range((first, Bound::Unbounded));
        let indexed = indexed.map_while(move |(lease, key)| key.as_ref().filter(|_| *lease == id));
        own.filter(|own| own.key() >= start).into_iter().chain(indexed.map(|key| &key.0))
    }

    /// Returns the keys of all leases.
    pub(super) fn all_keys(&self) -> impl Iterator<Item = &Version> {
        let own = self.by_id.iter().filter_map(|(_, record)| record.keys.own());
        own.chain(self.keys.iter().filter_map(|(_, key)| key.as_ref().map(|key| &key.0)))
    }

    /// Returns whether a lease has this id, or a key refers to it.
    pub(super) fn is_taken(&self, id: i64) -> bool {
        self.by_id.get(id).is_some()
            || self.keys.range((id, None)..).next().is_some_and(|(lease, _)| *lease == id)
    }

    /// Returns the memory of the leases, except the orphaned ones, which count as history.
    pub(in crate::store) fn memory_bytes(&self) -> usize {
        (self.counts.empty + self.counts.in_use + self.counts.own) * LEASE_BYTES
            + self.keys.len() * ATTACHED_BYTES
            + self.claims.memory_bytes()
            + self.owners.memory_bytes()
    }

    /// Removes and returns all leases, before a snapshot is loaded. The lease clock, which only the
    /// leader's `Tick` commands normally advance, moves on by 1 ms. The snapshot may include ticks
    /// that this member never applied, and code that detects a tick by a change of the clock must
    /// notice them.
    pub(in crate::store) fn clear(&mut self) -> LeaseTable {
        std::mem::replace(
            self,
            LeaseTable {
                time_ms: self.time_after(1),
                expired_count: self.expired_count,
                ..LeaseTable::default()
            },
        )
    }

    /// Frees one entry of each lease map. The contents of a cleared store are freed in such small
    /// steps to avoid blocking the thread. Returns false if nothing was left.
    pub(in crate::store) fn free_one(&mut self) -> bool {
        self.by_expiry.remove_last();
        self.by_id.remove_last()
            | self.orphans.remove_last()
            | self.keys.pop_last().is_some()
            | self.claims.free_one()
            | self.owners.free_one()
    }

    /// Adds a lease. If its id exists already, only sets its expiry time.
    pub(super) fn insert(&mut self, Lease { id, ttl_s, left_ms, spent_s, kind }: Lease) {
        let unstarted = RENEWED - spent_s.min(LAST_TIME_MS);
        let expires_ms = left_ms.map_or(unstarted, |left_ms| self.time_after(left_ms));
        let keys = match kind {
            LeaseKind::Ordinary => AttachedKeys::Ordinary(0),
            LeaseKind::Key => AttachedKeys::Own(None),
            LeaseKind::Orphaned { revision, key_hash } => {
                AttachedKeys::Orphaned { revision, key_hash }
            }
        };
        let due_ms = if left_ms.is_some() { expires_ms } else { RENEWED };
        if !self.by_id.insert(id, LeaseEntry { ttl_s, expires_ms, due_ms, keys: keys.clone() }) {
            self.reschedule(id, expires_ms);
            return;
        }

        match left_ms {
            Some(_) => _ = self.by_expiry.insert((due_ms, id), ()),
            None => self.renewed.push(id),
        }
        self.counts.add(&keys);
        if let LeaseKind::Orphaned { revision, .. } = kind {
            self.orphans.insert((revision, id), ());
        }
    }

    /// Removes a lease that exists and has no keys. Returns its expiry time.
    pub(super) fn remove(&mut self, id: i64) -> u64 {
        let LeaseEntry { expires_ms, due_ms, keys, .. } =
            self.by_id.remove(id).expect("the lease exists");
        assert!(
            !matches!(keys, AttachedKeys::Ordinary(1..) | AttachedKeys::Own(Some(_))),
            "a lease ends after its keys"
        );
        self.by_expiry.remove((due_ms, id));
        self.counts.subtract(&keys);
        self.owners.remove(id);
        expires_ms
    }

    /// Sets the expiry time of a lease. Returns its TTL, or `None` if there is no such lease.
    pub(super) fn reschedule(&mut self, id: i64, expires_ms: u64) -> Option<u64> {
        self.reschedule_with(id, |_| Some(expires_ms))
    }

    /// Like [`reschedule`](LeaseTable::reschedule), with a time that depends on the lease. If
    /// `expiry` returns `None`, this changes nothing and returns `None` too.
    pub(super) fn reschedule_with(
        &mut self,
        id: i64,
        expiry: impl FnOnce(&LeaseEntry) -> Option<u64>,
    ) -> Option<u64> {
        let record = self.by_id.get_mut(id)?;
        let expires_ms = expiry(record)?;
        if record.is_running() && expires_ms > LAST_TIME_MS {
            self.renewed.push(id);
        }

        record.expires_ms = expires_ms;
        if expires_ms < record.due_ms || matches!(record.keys, AttachedKeys::Ordinary(_)) {
            record.reindex(id, &mut self.by_expiry);
        }
        Some(record.ttl_s)
    }

    /// Returns whether lease `id`, whose entry in the index by expiry is due, has expired. If the
    /// entry is stale, moves it instead.
    pub(super) fn confirm_expiry(&mut self, id: i64) -> bool {
        let record = self.by_id.get_mut(id).expect("each entry has its lease");
        let is_exact = record.due_ms == record.expires_ms;
        record.reindex(id, &mut self.by_expiry);
        is_exact
    }

    /// Returns the lease time `duration_ms` from now, capped so that it cannot collide with a
    /// sentinel.
    pub(super) fn time_after(&self, duration_ms: u64) -> u64 {
        self.time_ms.saturating_add(duration_ms).min(LAST_TIME_MS)
    }

    /// Returns a copy of the leases. It shares their memory until they change.
    pub(in crate::store) fn snapshot(&self) -> LeaseSnapshot {
        LeaseSnapshot { time_ms: self.time_ms, by_id: self.by_id.clone() }
    }
}

impl LeaseSnapshot {
    /// Takes the leases with the lowest ids, until it has at least `min_len` or none is left.
    pub(in crate::store) fn take(&mut self, min_len: usize) -> Vec<Lease> {
        let mut leases = Vec::new();
        while leases.len() < min_len
            && let Some(chunk) = self.by_id.take_first_chunk()
        {
            leases.extend(chunk.iter().map(|(id, record)| record.describe(*id, self.time_ms)));
        }
        leases
    }

    /// Frees a few leases. Returns false if none was left.
    pub(in crate::store) fn discard_chunk(&mut self) -> bool {
        self.by_id.take_first_chunk().is_some()
    }
}

impl LeaseEntry {
    /// Returns whether the TTL has started.
    pub(super) fn is_running(&self) -> bool {
        self.expires_ms <= LAST_TIME_MS
    }

    /// Moves the lease's entry in the index by expiry to its expiry time.
    fn reindex(&mut self, id: i64, by_expiry: &mut ChunkedMap<(u64, i64), ()>) {
        let due_ms = if self.is_running() { self.expires_ms } else { RENEWED };
        let old_ms = std::mem::replace(&mut self.due_ms, due_ms);
        if old_ms != due_ms && old_ms != RENEWED {
            by_expiry.remove((old_ms, id)).expect("the lease has an entry");
        }
        if old_ms != due_ms && due_ms != RENEWED {
            by_expiry.insert((due_ms, id), ());
        }
    }

    /// Returns the state of the lease when the lease clock is at `time_ms`.
    pub(super) fn describe(&self, id: i64, time_ms: u64) -> Lease {
        let (left_ms, spent_s) = match self.expires_ms {
            ..=LAST_TIME_MS => (Some(self.expires_ms.saturating_sub(time_ms)), 0),
            sentinel => (None, RENEWED - sentinel),
        };
        let kind = match self.keys {
            AttachedKeys::Ordinary(_) => LeaseKind::Ordinary,
            AttachedKeys::Own(_) => LeaseKind::Key,
            AttachedKeys::Orphaned { revision, key_hash } => {
                LeaseKind::Orphaned { revision, key_hash }
            }
        };
        Lease { id, ttl_s: self.ttl_s, left_ms, spent_s, kind }
    }
}

impl AttachedKeys {
    /// Returns the key of a key lease.
    pub(super) fn own(&self) -> Option<&Version> {
        if let AttachedKeys::Own(own) = self { own.as_ref() } else { None }
    }

    /// Returns whether this is a key lease that stays one if it gets `key`.
    pub(super) fn accepts_as_own(&self, key: &[u8]) -> bool {
        match self {
            AttachedKeys::Ordinary(_) => false,
            AttachedKeys::Own(own) => own.as_ref().is_none_or(|own| own.key() == key),
            AttachedKeys::Orphaned { key_hash, .. } => *key_hash == LeaseKind::key_hash(key),
        }
    }
}

impl LeaseCounts {
    fn count_of(&mut self, keys: &AttachedKeys) -> Option<&mut usize> {
        match keys {
            AttachedKeys::Ordinary(0) => Some(&mut self.empty),
            AttachedKeys::Ordinary(_) => Some(&mut self.in_use),
            AttachedKeys::Own(_) => Some(&mut self.own),
            AttachedKeys::Orphaned { .. } => None,
        }
    }

    fn add(&mut self, keys: &AttachedKeys) {
        if let Some(count) = self.count_of(keys) {
            *count += 1;
        }
    }

    fn subtract(&mut self, keys: &AttachedKeys) {
        if let Some(count) = self.count_of(keys) {
            *count -= 1;
        }
    }

    /// Sets the `keys` of a lease to `new`, and moves the lease to the count of its new state.
    fn change(&mut self, keys: &mut AttachedKeys, new: AttachedKeys) {
        self.subtract(keys);
        self.add(&new);
        *keys = new;
    }
}

impl Ord for VersionByKey {
    fn cmp(&self, other: &VersionByKey) -> Ordering {
        self.0.key().cmp(other.0.key())
    }
}

impl PartialOrd for VersionByKey {
    fn partial_cmp(&self, other: &VersionByKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for VersionByKey {
    fn eq(&self, other: &VersionByKey) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for VersionByKey {}
