//! Executes the operations of a transaction that write or renew one key. Planning has checked them,
//! so they cannot fail.

use core::fmt::NumBuffer;

use super::{header, is_extended_put};
use crate::proto::etcdserverpb::{PutRequest, PutResponse};
use crate::proto::mokv::v1::{AddRequest, AddResponse, RenewRequest, RenewResponse};
use crate::store::lease::key_leases::KeyTtl;
use crate::store::write::PutOptions;
use crate::store::{KeyValueContent, Store, Version};
use crate::types::Revision;

impl Store {
    /// Executes a put at revision `at`. With `ignore_value` or `ignore_lease`, the value or the
    /// lease is taken from the key's previous version.
    pub(super) fn execute_put(
        &mut self,
        request: &PutRequest,
        at: Revision,
        responds: bool,
    ) -> PutResponse {
        let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease, .. } = request;
        let hash = self.newest.hash(key);
        if !(*prev_kv || *ignore_value || *ignore_lease || is_extended_put(request)) {
            self.put(hash, key, value, PutOptions { lease: *lease, writes: None }, at);
            return PutResponse { header: header(at), prev_kv: None };
        }

        let previous = self.get(key).cloned();
        // Verify a value before it is copied, or corrupt bytes would get a new, valid checksum.
        if *ignore_value && let Some(copied) = &previous {
            self.verify_version(copied);
        }
        let kept = previous.as_ref().map(Version::fields);
        let value = match kept {
            Some(kept) if *ignore_value => kept.value.unwrap_or_default(),
            _ => value,
        };
        let current_lease = kept.map_or(0, |kept| kept.lease);
        let lease = match request.ttl {
            Some(ttl) => self.lease_for_ttl(current_lease, key_ttl(ttl, request.remaining_ttl), at),
            None if *ignore_lease => current_lease,
            None => *lease,
        };
        let writes = request.version.map(i64::cast_unsigned);
        self.put(hash, key, value, PutOptions { lease, writes }, at);

        let mut returned = Vec::new();
        if let Some(previous) = previous.filter(|_| *prev_kv && responds) {
            self.add_messages(&[previous], KeyValueContent::Full, &mut returned);
        }
        PutResponse { header: header(at), prev_kv: returned.pop() }
    }

    /// Writes the `sum` of an add at revision `at`.
    pub(super) fn execute_add(&mut self, add: &AddRequest, sum: i64, at: Revision) -> AddResponse {
        let lease = match (self.get(&add.key), add.ttl) {
            (Some(current), _) => current.fields().lease,
            (None, Some(ttl)) => self.lease_for_ttl(0, key_ttl(ttl, None), at),
            (None, None) => 0,
        };

        let mut buffer = NumBuffer::new();
        let value = sum.format_into(&mut buffer).as_bytes();
        let options = PutOptions { lease, writes: None };
        self.put(self.newest.hash(&add.key), &add.key, value, options, at);
        AddResponse { header: header(at), sum }
    }

    /// Renews the lease that a key has at `revision`, which includes the transaction's earlier
    /// writes.
    pub(super) fn execute_renew(
        &mut self,
        renew: &RenewRequest,
        revision: Revision,
    ) -> RenewResponse {
        self.work.charge(2);
        let current = self.get_at(&renew.key, revision);
        let exists = current.is_some();
        let ttl_s = current.and_then(Version::lease).and_then(|id| self.renew_lease(id));
        RenewResponse { header: header(revision), exists, ttl: ttl_s.unwrap_or(0).cast_signed() }
    }
}

/// Converts the validated TTL fields of a request.
fn key_ttl(ttl: i64, remaining_ttl: Option<i64>) -> KeyTtl {
    let spent_s = remaining_ttl.map_or(0, |remaining| ttl - remaining);
    KeyTtl { ttl_s: ttl.cast_unsigned(), spent_s: spent_s.cast_unsigned() }
}
