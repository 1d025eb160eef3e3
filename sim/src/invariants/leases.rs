//! No lease expires early: it lives for its TTL from the sending of its last acknowledged renewal.
//!
//! The times are those of the simulation. A member that is behind may acknowledge a renewal after
//! the expiry, so both orders are checked.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub(super) struct Lifetimes {
    /// The time until which each lease must live.
    promised_us: BTreeMap<i64, u64>,
    /// The time when a server first applied the expiry of each lease.
    expired_us: BTreeMap<i64, u64>,
}

impl Lifetimes {
    pub(super) fn promises(&mut self, lease: i64, until_us: u64) -> Result<(), String> {
        let promised_us = self.promised_us.entry(lease).or_default();
        *promised_us = until_us.max(*promised_us);
        self.check(lease)
    }

    pub(super) fn expires(&mut self, lease: i64, now_us: u64) -> Result<(), String> {
        self.expired_us.insert(lease, now_us);
        self.check(lease)
    }

    fn check(&self, lease: i64) -> Result<(), String> {
        match (self.promised_us.get(&lease), self.expired_us.get(&lease)) {
            (Some(promised_us), Some(expired_us)) if expired_us < promised_us => Err(format!(
                "lease {lease:x} expires {} ms early",
                (promised_us - expired_us) / 1_000
            )),
            _ => Ok(()),
        }
    }
}
