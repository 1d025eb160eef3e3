//! Describes leases and their remaining time, for restores, exports and archives.
//!
//! A *key lease* is one that a put with a TTL has created for its key. All others are *ordinary*.

use crate::types::{Lease, LeaseKind, Revision};

/// The lease of an exported key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseExpiry {
    /// The lease id in the cluster that was exported. Keys with the same id must expire together.
    pub lease: i64,
    /// The time that the lease had left, or 0 if it had ended.
    pub seconds: u64,
    /// The TTL after a renewal, if the lease belongs to its key.
    pub key_ttl_s: Option<u64>,
}

impl LeaseExpiry {
    /// Describes a lease that has expired or was revoked.
    #[must_use]
    pub const fn ended(lease: i64) -> LeaseExpiry {
        LeaseExpiry { lease, seconds: 0, key_ttl_s: None }
    }

    /// Describes a lease that exists. It gets at least 1 second, because `left_s` is rounded down.
    /// It gets at most its TTL, although a new leader of etcd extends every lease beyond that.
    #[must_use]
    pub fn live(lease: i64, ttl_s: u64, left_s: u64, belongs_to_key: bool) -> LeaseExpiry {
        let seconds = left_s.min(ttl_s).max(1);
        LeaseExpiry { lease, seconds, key_ttl_s: belongs_to_key.then_some(ttl_s) }
    }

    /// Describes a lease of a backup, with the time that a restore would give it.
    pub(super) fn after_restore(lease: &Lease) -> LeaseExpiry {
        LeaseExpiry::live(lease.id, lease.ttl_s, left_ms(lease) / 1000, lease.belongs_to_key())
    }
}

/// Returns a lease that has its whole TTL left. The TTL is clamped to the limits for its kind.
pub(super) fn restarted_lease(id: i64, ttl_s: u64, kind: LeaseKind) -> Lease {
    let min_s = if kind == LeaseKind::Ordinary { Lease::MIN_TTL_S.cast_unsigned() } else { 1 };
    Lease { kind, ..Lease::new(id, ttl_s.clamp(min_s, Lease::MAX_TTL_S.cast_unsigned())) }
}

/// Returns the time that a lease had left when its backup was made, in milliseconds.
pub(super) fn left_ms(lease: &Lease) -> u64 {
    lease.left_ms.unwrap_or(lease.full_ms())
}

/// Returns whether the lease of a put at `revision` has an id that a key lease can have by then.
/// Few ordinary leases have one.
#[must_use]
pub fn may_be_key_lease(id: i64, revision: u64) -> bool {
    Lease::created_at(id).is_some_and(|created| created <= Revision(revision))
}
