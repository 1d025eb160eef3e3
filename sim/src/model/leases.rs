//! The reference model of leases. Each lease has its own remaining time, which the ticks in the log
//! count down.

use bytes::Bytes;

use super::StoreModel;
use mokv::store::{CommandEffect, StoreError};
use mokv::types::{Lease, LeaseCommand};

/// A change of a lease, which the invariant checker checks or counts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaseEvent {
    /// A client has been granted the lease with this id.
    Granted(i64),
    /// A put or an add has given its key `left_s` seconds, with a new lease or with the key's own.
    Started { id: i64, left_s: u64, is_reused: bool },
    /// A new key lease has passed over the id of an ordinary lease.
    IdSkipped,
    /// A transaction has renewed the lease of a key.
    RenewedByKey { id: i64, ttl_s: u64 },
    /// A key lease has lost its key.
    Orphaned,
    /// An orphaned lease has got its key back.
    Reattached,
    /// A key lease has got another key, and is ordinary.
    Shared,
    /// A compaction has removed an orphaned lease.
    Dropped,
    /// A tick has ended this lease.
    Expired(Lease),
    /// A client has ended this lease.
    Revoked(Lease),
}

impl StoreModel {
    /// Returns the keys that were attached to a lease at a revision.
    pub(crate) fn leased_keys(&self, id: i64, at: i64) -> Vec<Bytes> {
        let all = self.keys_in_range(&[0], &[0], at).into_iter();
        all.filter(|kv| kv.lease == id).map(|kv| kv.key).collect()
    }

    pub(super) fn apply_lease(
        &mut self,
        command: &LeaseCommand,
    ) -> Result<CommandEffect, StoreError> {
        match *command {
            LeaseCommand::Grant { id, .. } if self.leases.contains_key(&id) => {
                return Err(StoreError::LeaseExists);
            }
            LeaseCommand::Grant { id, ttl_s } => {
                self.leases.insert(id, Lease::new(id, ttl_s));
                self.lease_events.push(LeaseEvent::Granted(id));
                return Ok(CommandEffect::Granted(id));
            }
            LeaseCommand::Renew(ref ids) => {
                ids.iter().for_each(|id| _ = self.renew(*id));
                return Ok(CommandEffect::Unchanged);
            }
            LeaseCommand::Revoke(id) if !self.leases.contains_key(&id) => {
                return Err(StoreError::LeaseNotFound);
            }
            LeaseCommand::Revoke(id) => {
                let before = self.revision;
                self.lease_events.push(LeaseEvent::Revoked(self.leases[&id]));
                self.revoke(id);
                if self.revision == before {
                    return Ok(CommandEffect::Unchanged);
                }
            }
            LeaseCommand::Tick(elapsed_ms) => self.tick(elapsed_ms),
        }
        Ok(CommandEffect::Changed)
    }

    /// Restarts the TTL of a lease. Returns that TTL, or `None` if the lease does not exist.
    pub(super) fn renew(&mut self, id: i64) -> Option<u64> {
        let lease = self.leases.get_mut(&id)?;
        lease.left_ms = None;
        lease.spent_s = 0;
        Some(lease.ttl_s)
    }

    /// Expires the leases that have at most `elapsed_ms` left, in order of expiry, and counts the
    /// others down. A lease that was just granted or renewed starts its TTL only now.
    fn tick(&mut self, elapsed_ms: u64) {
        while let Some((left_ms, id)) =
            self.leases.values().filter_map(|lease| Some((lease.left_ms?, lease.id))).min()
            && left_ms <= elapsed_ms
        {
            self.lease_events.push(LeaseEvent::Expired(self.leases[&id]));
            self.revoke(id);
        }
        for lease in self.leases.values_mut() {
            let first_ms = (lease.ttl_s - std::mem::take(&mut lease.spent_s)) * 1_000;
            lease.left_ms = Some(lease.left_ms.map_or(first_ms, |left_ms| left_ms - elapsed_ms));
        }
    }

    fn revoke(&mut self, id: i64) {
        self.leases.remove(&id);
        let keys = self.leased_keys(id, self.revision);
        if !keys.is_empty() {
            self.revision += 1;
        }
        keys.iter().for_each(|key| self.delete(key));
    }
}
