//! Checks that no lease expires early: it must live for its TTL, counted from when the client sent
//! the last renewal that was acknowledged.
//!
//! All times are the simulation's true time. A member that lags behind may acknowledge a renewal
//! after another member has applied the expiry, so the check runs on both events.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub(super) struct LeaseChecker {
    /// For each lease, the time until which a client may rely on it.
    guaranteed_until_us: BTreeMap<i64, u64>,
    /// The time when a server first applied the expiry of each lease.
    expired_us: BTreeMap<i64, u64>,
}

impl LeaseChecker {
    pub(super) fn on_acknowledged(&mut self, lease: i64, until_us: u64) -> Result<(), String> {
        let guaranteed_until_us = self.guaranteed_until_us.entry(lease).or_default();
        *guaranteed_until_us = until_us.max(*guaranteed_until_us);
        self.check(lease)
    }

    pub(super) fn on_expired(&mut self, lease: i64, now_us: u64) -> Result<(), String> {
        self.expired_us.insert(lease, now_us);
        self.check(lease)
    }

    fn check(&self, lease: i64) -> Result<(), String> {
        match (self.guaranteed_until_us.get(&lease), self.expired_us.get(&lease)) {
            (Some(guaranteed_until_us), Some(expired_us)) if expired_us < guaranteed_until_us => {
                Err(format!(
                    "lease {lease:x} expires {} ms early",
                    (guaranteed_until_us - expired_us) / 1_000
                ))
            }
            _ => Ok(()),
        }
    }
}
