//! Grants and renews the mirror's leases in the target, and polls the leases of other clients that
//! keep it from copying a key.
//!
//! The id of a mirror's lease has two parts. So the mirror never uses another client's lease, and
//! it recognizes its own after a restart, even if their originals have ended meanwhile.
//!
//! ```text
//!   0 0 1 │ 31 bits of the checkpoint's salt │ 30 bits of a hash of the source's id
//! ```
//!
//! The mirror renews a lease without checking it in the source: when the lease ends there, the
//! source's deletes remove the keys from the target too. So the entries of a service registry
//! survive an outage of the source, and still expire if the mirror dies. A lease without mirrored
//! keys is not revoked but left to expire, because a moved program may have kept it for a key.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::messages::{MirrorCall, MirrorOutbox, MirroredLease};

const HASH_BITS: u32 = 30;
const HASH_MASK: i64 = (1 << HASH_BITS) - 1;
/// The number of renewals within one time to live.
const RENEWALS_PER_TTL: u64 = 3;
/// The interval at which another client's lease is looked up.
const POLL_INTERVAL_MS: u64 = 1_000;
/// The maximum number of leases in one call. A call reports its leases together, so a large one
/// would delay their next renewal.
const MAX_CALL_LEASES: usize = 64;
/// The maximum number of grant calls in flight, and that of renewal calls. They are separate,
/// because grants wait for the source, and renewals must continue during its outage.
const MAX_CALLS: usize = 16;

/// The leases of the target on which mirrored keys depend.
pub(super) struct TargetLeases {
    /// The high bits of the mirror's own ids.
    tag: i64,
    by_id: BTreeMap<i64, TargetLease>,
    /// The next renewals and lookups, as pairs of the due time and the id.
    schedule: BTreeSet<(u64, i64)>,
    ungranted: VecDeque<MirroredLease>,
    /// The leases that [`TargetLeases::check_all`] has not confirmed yet.
    unconfirmed: BTreeSet<i64>,
    grant_calls: usize,
    check_calls: usize,
}

struct TargetLease {
    /// The id in the source, or 0 if the lease was found in the target.
    source_id: i64,
    /// The number of ledger entries and of puts in flight that use the lease.
    holds: usize,
    state: TargetLeaseState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetLeaseState {
    Granting { since_ms: u64 },
    Due { at_ms: u64 },
    Checking { since_ms: u64 },
    Ended,
}

impl TargetLeases {
    pub(super) fn new(salt: u64) -> TargetLeases {
        TargetLeases {
            tag: (((salt >> 33) | (1 << 31)) << HASH_BITS).cast_signed(),
            by_id: BTreeMap::new(),
            schedule: BTreeSet::new(),
            ungranted: VecDeque::new(),
            unconfirmed: BTreeSet::new(),
            grant_calls: 0,
            check_calls: 0,
        }
    }

    /// Returns whether this mirror, or an earlier run of it, has granted the lease.
    pub(super) fn is_own(&self, id: i64) -> bool {
        id & !HASH_MASK == self.tag
    }

    /// Returns the target's id for a lease of the source, or 0 for none. It skips ids that have
    /// ended, or that another lease of the source has.
    pub(super) fn id_for(&self, source_id: i64) -> i64 {
        if source_id == 0 {
            return 0;
        }

        let hash =
            source_id.cast_unsigned().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - HASH_BITS);
        let is_usable = |lease: &TargetLease| {
            lease.state != TargetLeaseState::Ended && [0, source_id].contains(&lease.source_id)
        };
        let mut ids = (hash.cast_signed()..).map(|hash| self.tag | (hash & HASH_MASK));
        ids.find(|id| self.by_id.get(id).is_none_or(is_usable)).expect("the range has no end")
    }

    /// Holds the copy of a source's lease for a put, and returns its id. Grants it if necessary.
    pub(super) fn hold_copy(&mut self, source_id: i64, now_ms: u64) -> i64 {
        let id = self.id_for(source_id);
        if id != 0 {
            let lease = self.by_id.entry(id).or_insert_with(|| {
                self.ungranted.push_back(MirroredLease { source_id, id });
                let state = TargetLeaseState::Granting { since_ms: now_ms };
                TargetLease { source_id, holds: 0, state }
            });
            lease.source_id = source_id;
            lease.holds += 1;
        }
        id
    }

    /// Holds a lease that a key has in the target. An unknown lease may be about to expire, so it
    /// is due at once.
    pub(super) fn hold(&mut self, id: i64) {
        if id != 0 {
            let lease = self.by_id.entry(id).or_insert_with(|| {
                self.schedule.insert((0, id));
                TargetLease { source_id: 0, holds: 0, state: TargetLeaseState::Due { at_ms: 0 } }
            });
            lease.holds += 1;
        }
    }

    /// Ends one hold. A lease without any stays until it is due, because a session often puts its
    /// next key soon.
    pub(super) fn release(&mut self, id: i64) {
        if id != 0 {
            let lease = self.by_id.get_mut(&id).expect("a held lease stays");
            lease.holds -= 1;
            if lease.holds == 0 && lease.state == TargetLeaseState::Ended {
                self.by_id.remove(&id);
            }
        }
    }

    pub(super) fn is_granting(&self, id: i64) -> bool {
        matches!(self.state(id), Some(TargetLeaseState::Granting { .. }))
    }

    pub(super) fn has_ended(&self, id: i64) -> bool {
        self.state(id) == Some(TargetLeaseState::Ended)
    }

    /// Makes all leases due, and tracks them until [`TargetLeases::are_all_checked`].
    pub(super) fn check_all(&mut self) {
        for (_, id) in std::mem::take(&mut self.schedule) {
            self.schedule_at(id, 0);
        }
        let live = self.by_id.iter().filter(|(_, lease)| lease.state != TargetLeaseState::Ended);
        self.unconfirmed = live.map(|(id, _)| *id).collect();
    }

    pub(super) fn are_all_checked(&self) -> bool {
        self.unconfirmed.is_empty()
    }

    /// Starts the grants, renewals and lookups that are due.
    pub(super) fn advance(&mut self, out: &mut MirrorOutbox) {
        while self.grant_calls < MAX_CALLS && !self.ungranted.is_empty() {
            let count = self.ungranted.len().min(MAX_CALL_LEASES);
            out.call(MirrorCall::Grant(self.ungranted.drain(..count).collect()));
            self.grant_calls += 1;
        }

        while self.check_calls < MAX_CALLS {
            let due = std::iter::from_fn(|| self.pop_due(out.now_ms));
            let due = Vec::from_iter(due.take(MAX_CALL_LEASES));
            if due.is_empty() {
                return;
            }

            let (own, foreign): (Vec<_>, Vec<_>) = due.into_iter().partition(|id| self.is_own(*id));
            if !own.is_empty() {
                out.call(MirrorCall::Renew(own));
                self.check_calls += 1;
            }
            if !foreign.is_empty() {
                out.call(MirrorCall::LookUpLeases(foreign));
                self.check_calls += 1;
            }
        }
    }

    pub(super) fn on_granted(&mut self, ttls: Vec<(i64, u64)>) {
        self.grant_calls -= 1;
        for (id, ttl_ms) in ttls {
            if let Some(TargetLeaseState::Granting { since_ms }) = self.state(id) {
                self.confirm(id, since_ms, ttl_ms);
            }
        }
    }

    /// Records the results of renewals or lookups, and returns the leases that have ended.
    pub(super) fn on_checked(&mut self, ttls: Vec<(i64, Option<u64>)>) -> Vec<i64> {
        self.check_calls -= 1;
        let mut ended = Vec::new();
        for (id, ttl_ms) in ttls {
            if let Some(TargetLeaseState::Checking { since_ms }) = self.state(id) {
                match ttl_ms {
                    Some(ttl_ms) => self.confirm(id, since_ms, ttl_ms),
                    None => ended.push(id),
                }
            }
        }
        ended
    }

    /// Records that the target lacks a lease. That is no news about a lease with a grant in flight.
    pub(super) fn mark_ended(&mut self, id: i64) {
        let Some(lease) = self.by_id.get_mut(&id) else { return };
        match lease.state {
            TargetLeaseState::Granting { .. } => return,
            TargetLeaseState::Due { at_ms } => _ = self.schedule.remove(&(at_ms, id)),
            TargetLeaseState::Checking { .. } | TargetLeaseState::Ended => {}
        }

        lease.state = TargetLeaseState::Ended;
        self.unconfirmed.remove(&id);
        if lease.holds == 0 {
            self.by_id.remove(&id);
        }
    }

    /// Takes the most urgent lease that is due. Forgets the due leases that have no hold.
    fn pop_due(&mut self, now_ms: u64) -> Option<i64> {
        while let Some(&(at_ms, id)) = self.schedule.first()
            && at_ms <= now_ms
        {
            self.schedule.pop_first();
            let lease = self.by_id.get_mut(&id).expect("a scheduled lease stays");
            if lease.holds > 0 {
                lease.state = TargetLeaseState::Checking { since_ms: now_ms };
                return Some(id);
            }
            self.by_id.remove(&id);
            self.unconfirmed.remove(&id);
        }
        None
    }

    fn confirm(&mut self, id: i64, since_ms: u64, ttl_ms: u64) {
        let interval_ms =
            if self.is_own(id) { ttl_ms / RENEWALS_PER_TTL } else { POLL_INTERVAL_MS };
        self.schedule_at(id, since_ms + interval_ms);
        self.unconfirmed.remove(&id);
    }

    fn schedule_at(&mut self, id: i64, at_ms: u64) {
        self.by_id.get_mut(&id).expect("the lease is known").state =
            TargetLeaseState::Due { at_ms };
        self.schedule.insert((at_ms, id));
    }

    fn state(&self, id: i64) -> Option<TargetLeaseState> {
        self.by_id.get(&id).map(|lease| lease.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_depends_on_the_salt_and_is_never_shared() {
        let mut leases = TargetLeases::new(u64::MAX);
        let id = leases.hold_copy(1, 0);
        assert!(leases.is_own(id) && (1 << 61..1 << 62).contains(&id));
        assert_eq!(TargetLeases::new(u64::MAX).id_for(1), id);
        assert!(!TargetLeases::new(0).is_own(id));

        // The product of this number and the hash's multiplier is 1, so the two hashes are equal.
        let colliding = 1 + 0xf1de_83e1_9937_733d_u64.cast_signed();
        assert_eq!(TargetLeases::new(u64::MAX).id_for(colliding), id);
        assert_eq!(leases.hold_copy(colliding, 0), id + 1);
    }
}
