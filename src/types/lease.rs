//! Defines the state of a lease, as the store reports it and snapshots record it.

use super::Revision;

/// The ids of key leases begin here.
const FIRST_KEY_LEASE_ID: i64 = 1 << 62;
/// The number of low bits in the id of a key lease that number the leases of one revision. The 48
/// bits above them are that revision.
const SERIAL_BITS: u32 = 14;

/// The state of a lease at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease id that clients use.
    pub id: i64,
    /// The time to live after a grant or a renewal, in seconds.
    pub ttl_s: u64,
    /// The lease's remaining time as of the last [`Tick`](super::LeaseCommand::Tick), the log
    /// command that records the passage of time. `None` if the lease was granted or renewed after
    /// that, so that its time to live has not started.
    pub left_ms: Option<u64>,
    /// The seconds by which a time to live that has not started is shortened, for a put with
    /// `remaining_ttl`. It is 0 for all other leases.
    pub spent_s: u64,
    /// Says whether the lease belongs to a key.
    pub kind: LeaseKind,
}

/// Distinguishes the leases that clients grant from *key leases*, which a put with a TTL creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseKind {
    /// A client has granted the lease, or has attached a second key to a key lease.
    Ordinary,
    /// A key lease.
    Key,
    /// A key lease that has lost its key. A compaction of `revision` drops it.
    Orphaned {
        /// The revision at which the key was deleted, or put without this lease.
        revision: Revision,
        /// The [hash](LeaseKind::key_hash) of that key.
        key_hash: u64,
    },
}

impl Lease {
    /// The minimum time to live of a granted lease, in seconds. That of a key lease is 1.
    pub const MIN_TTL_S: i64 = 2;
    /// The maximum time to live, in seconds.
    pub const MAX_TTL_S: i64 = 9_000_000_000;
    /// The maximum number of ordinary leases in a store.
    pub const MAX_COUNT: usize = 2_000_000;

    /// Returns an ordinary lease that was just granted.
    #[must_use]
    pub const fn new(id: i64, ttl_s: u64) -> Lease {
        Lease { id, ttl_s, left_ms: None, spent_s: 0, kind: LeaseKind::Ordinary }
    }

    /// Returns whether this is a key lease, orphaned or not.
    #[must_use]
    pub fn belongs_to_key(&self) -> bool {
        self.kind != LeaseKind::Ordinary
    }

    /// Returns the time that the lease has left when its time to live starts, in milliseconds.
    #[must_use]
    pub fn full_ms(&self) -> u64 {
        self.ttl_s.saturating_sub(self.spent_s).saturating_mul(1000)
    }

    /// Returns the lowest id of the key leases that are created at `revision`.
    #[must_use]
    pub fn first_id_at(revision: Revision) -> i64 {
        FIRST_KEY_LEASE_ID | (revision.0 << SERIAL_BITS).cast_signed()
    }

    /// Returns the revision at which a key lease with this id was created, or `None` if no key
    /// lease can have the id.
    #[must_use]
    pub fn created_at(id: i64) -> Option<Revision> {
        let offset = (id >= FIRST_KEY_LEASE_ID).then(|| id - FIRST_KEY_LEASE_ID)?;
        Some(Revision(offset.cast_unsigned() >> SERIAL_BITS))
    }

    /// Returns the numbers that make up the lease's hash. Members of different releases compare
    /// hashes, so an ordinary lease has only the first three, with `unstarted` for a `left_ms` of
    /// `None`.
    pub fn hashed_numbers(&self, unstarted: u64) -> impl Iterator<Item = u64> + use<> {
        let (revision, key_hash) = match self.kind {
            LeaseKind::Orphaned { revision, key_hash } => (revision.0, key_hash),
            LeaseKind::Ordinary | LeaseKind::Key => (0, 0),
        };
        let common = [self.id.cast_unsigned(), self.ttl_s, self.left_ms.unwrap_or(unstarted)];
        let further = self.belongs_to_key().then_some([self.spent_s, revision, key_hash]);
        common.into_iter().chain(further.into_iter().flatten())
    }
}

impl LeaseKind {
    /// Returns the hash by which an orphaned lease recognizes its key. It is 64-bit FNV-1a, and
    /// part of the snapshot format.
    #[must_use]
    pub fn key_hash(key: &[u8]) -> u64 {
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        key.iter().fold(0xcbf2_9ce4_8422_2325, step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_and_the_key_hash_never_change_between_releases() {
        assert_eq!(Lease::first_id_at(Revision(2)), 0x4000_0000_0000_8000);
        assert_eq!(LeaseKind::key_hash(b"foobar"), 0x8594_4171_f739_67e8);
        let last = Revision((1 << 48) - 1);
        assert_eq!(Lease::created_at(Lease::first_id_at(last) + 16_383), Some(last));
        assert_eq!([-1, 0, (1 << 62) - 1].map(Lease::created_at), [None; 3]);
    }
}
