//! The reference model of leases. Each lease has its own remaining time, which the ticks in the log count down.

use bytes::Bytes;

use super::Model;
use mokv::store::{Effect, StoreError};
use mokv::types::{Lease, LeaseCommand};

impl Model {
    /// Returns the keys that were attached to a lease at a revision.
    pub(crate) fn leased_keys(&self, id: i64, at: i64) -> Vec<Bytes> {
        let all = self.within(&[0], &[0], at).into_iter();
        all.filter(|it| it.lease == id).map(|it| it.key).collect()
    }

    pub(super) fn apply_lease(&mut self, command: &LeaseCommand) -> Result<Effect, StoreError> {
        match *command {
            LeaseCommand::Grant { id, .. } if self.leases.contains_key(&id) => {
                return Err(StoreError::LeaseExists);
            }
            LeaseCommand::Grant { id, ttl_s } => {
                self.leases.insert(id, Lease { id, ttl_s, left_ms: None });
                return Ok(Effect::Granted(id));
            }
            LeaseCommand::Renew(ref ids) => {
                self.leases
                    .values_mut()
                    .filter(|it| ids.contains(&it.id))
                    .for_each(|it| it.left_ms = None);
                return Ok(Effect::Unchanged);
            }
            LeaseCommand::Revoke(id) if !self.leases.contains_key(&id) => {
                return Err(StoreError::LeaseNotFound);
            }
            LeaseCommand::Revoke(id) => {
                let before = self.revision;
                self.revoke(id);
                if self.revision == before {
                    return Ok(Effect::Unchanged);
                }
            }
            LeaseCommand::Tick(elapsed_ms) => self.tick(elapsed_ms),
        }
        Ok(Effect::Changed)
    }

    /// Expires the leases that have at most `elapsed_ms` left, in order of expiry, and counts the others down. A lease that was just granted or renewed starts its full TTL only now.
    fn tick(&mut self, elapsed_ms: u64) {
        while let Some((left_ms, id)) =
            self.leases.values().filter_map(|it| Some((it.left_ms?, it.id))).min()
            && left_ms <= elapsed_ms
        {
            self.revoke(id);
            self.expired.push(id);
        }
        for lease in self.leases.values_mut() {
            lease.left_ms =
                Some(lease.left_ms.map_or(lease.ttl_s * 1_000, |left_ms| left_ms - elapsed_ms));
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
