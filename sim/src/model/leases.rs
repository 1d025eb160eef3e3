//! The reference model of leases. Each lease has its own remaining time, which the ticks in the log
//! count down.

use bytes::Bytes;

use super::StoreModel;
use mokv::store::{CommandEffect, StoreError};
use mokv::types::{Lease, LeaseCommand};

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
                self.leases.insert(id, Lease { id, ttl_s, left_ms: None });
                return Ok(CommandEffect::Granted(id));
            }
            LeaseCommand::Renew(ref ids) => {
                self.leases
                    .values_mut()
                    .filter(|lease| ids.contains(&lease.id))
                    .for_each(|lease| lease.left_ms = None);
                return Ok(CommandEffect::Unchanged);
            }
            LeaseCommand::Revoke(id) if !self.leases.contains_key(&id) => {
                return Err(StoreError::LeaseNotFound);
            }
            LeaseCommand::Revoke(id) => {
                let before = self.revision;
                self.revoke(id);
                if self.revision == before {
                    return Ok(CommandEffect::Unchanged);
                }
            }
            LeaseCommand::Tick(elapsed_ms) => self.tick(elapsed_ms),
        }
        Ok(CommandEffect::Changed)
    }

    /// Expires the leases that have at most `elapsed_ms` left, in order of expiry, and counts the
    /// others down. A lease that was just granted or renewed starts its full TTL only now.
    fn tick(&mut self, elapsed_ms: u64) {
        while let Some((left_ms, id)) =
            self.leases.values().filter_map(|lease| Some((lease.left_ms?, lease.id))).min()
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
