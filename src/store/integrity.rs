//! Detects corruption in the store's memory, and hashes the store for comparison with other
//! members.
//!
//! Each *version* (one value of a key) gets a checksum when it is created. The checksum is verified
//! wherever corrupt bytes could spread under a new, valid checksum: in snapshots, in backups, and
//! when a log command copies a value or compares it with an operand of similar length. A value that
//! is much longer than the operand is not verified, because the two are unequal regardless of its
//! bytes.
//!
//! Client reads verify nothing. Leases, users and quotas have no checksum, and are covered only by
//! the hash.
//!
//! A member that finds a wrong checksum writes no more snapshots or backups, so the corruption does
//! not reach its files.

use super::work_meter::COMPARED_BYTES_PER_UNIT;
use super::{StateHash, Store, Version, ViewPage};
use crate::types::{SnapshotSection, checksum_of};

impl Store {
    /// Returns whether a checksum mismatch was found. The corruption may have changed the outcome
    /// of a command, so the flag is only reset when a snapshot replaces the whole store.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        self.is_corrupt.get()
    }

    /// Verifies the checksums of the versions in `page`. Returns false if the store is
    /// [corrupt](Store::is_corrupt).
    #[must_use]
    pub fn verify(&self, page: &ViewPage) -> bool {
        if !page.versions.iter().all(Version::is_intact) {
            self.is_corrupt.set(true);
        }
        !self.is_corrupt()
    }

    /// Verifies the checksum of a version whose value affects the outcome of a command, and marks
    /// the store as corrupt on a mismatch.
    pub(super) fn verify_version(&self, version: &Version) {
        self.work.charge(version.payload_bytes() / COMPARED_BYTES_PER_UNIT);
        if !version.is_intact() {
            self.is_corrupt.set(true);
        }
    }

    /// Flips a bit in the value of `key`, to simulate faulty memory in tests and in the simulator.
    /// Returns false if the key is missing, its value is empty, or a command is paused.
    pub fn flip_bit(&mut self, key: &[u8]) -> bool {
        let old = self.get(key).filter(|old| !old.value().is_empty() && !self.is_paused());
        let Some(old) = old.cloned() else { return false };
        self.relocate(&old, old.with_flipped_bit());
        self.get(key) != Some(&old)
    }
}

impl ViewPage {
    /// Returns the hash of this page, which is one batch of a [read of the whole
    /// store](Store::open_state). The sum over all pages is the same on members with equal data,
    /// regardless of where their pages end, so comparing the sums detects divergence.
    #[must_use]
    pub fn state_hash(&self) -> StateHash {
        let leases = self.leases.iter().map(|lease| StateHash::of(lease.hashed_numbers(0)));
        let parts = self.auth.iter().map(|part| checksum_of(&**part));
        let parts = parts.chain(self.claims.iter().map(checksum_of));
        let parts = parts.map(|checksum| StateHash::of([checksum.into()]));
        let parts = parts.chain(self.section.iter().map(StateHash::of_section));
        self.versions.iter().map(Version::state_hash).chain(leases).chain(parts).sum()
    }
}

impl StateHash {
    /// Returns the hash of a snapshot section. The section that summarizes the compacted deletes
    /// may differ between members, so it hashes to zero.
    pub(super) fn of_section(part: &SnapshotSection) -> StateHash {
        match part {
            SnapshotSection::Quotas(part) => StateHash::of([checksum_of(part).into()]),
            SnapshotSection::Owners(part) => StateHash::of([checksum_of(part).into()]),
            SnapshotSection::Deletes(_) => StateHash::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::compare::CompareTarget;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
    use crate::types::{Command, LeaseCommand, StoreFormat};

    fn store(hash_seed: u64) -> Store {
        let mut store = Store::new(hash_seed, 8);
        store.apply(&Command::Upgrade(StoreFormat::LATEST));
        for key in ["a", "b", "a"] {
            store.apply(&Command::Set { key: key.into(), value: "value".into() });
        }
        store
    }

    fn hash(store: &mut Store, page_bytes: usize) -> Option<StateHash> {
        let mut view = store.open_state();
        let mut hash = StateHash::default();
        loop {
            let page = store.next_page(&mut view, page_bytes).filter(|page| store.verify(page))?;
            hash = hash.plus(page.state_hash());
            if page.is_last {
                return Some(hash);
            }
        }
    }

    #[test]
    fn the_hash_covers_keys_and_leases_but_no_history() {
        let mut one = store(1);
        let mut other = store(2);
        other.replay(Command::Compact(other.revision()));
        let mut seen = vec![hash(&mut one, 1)];
        assert_eq!(seen, [hash(&mut other, 1 << 20)]);
        for command in [
            Command::Lease(LeaseCommand::Grant { id: 1, ttl_s: 5 }),
            Command::Lease(LeaseCommand::Tick(10)),
            Command::Delete { key: "b".into() },
        ] {
            one.apply(&command);
            assert!(!seen.contains(&hash(&mut one, 1)), "{command:?}");
            seen.push(hash(&mut one, 1));
        }
    }

    #[test]
    fn defragmentation_does_not_hide_a_flipped_bit() {
        let mut store = store(1);
        assert!(store.flip_bit(b"b"));
        assert_eq!(store.defragment(b""), None);
        assert!(!store.is_corrupt());
        assert_eq!(hash(&mut store, 1), None);
        assert!(store.is_corrupt());
    }

    #[test]
    fn apply_detects_corruption_in_a_value_that_it_compares_or_copies() {
        let key = bytes::Bytes::from("a");
        let target = CompareTarget::Value.into();
        let compare = vec![Compare { key: key.clone(), target, ..Compare::default() }];
        let put = PutRequest { key, ignore_value: true, ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let empty = TxnRequest::default;
        for txn in [TxnRequest { compare, ..empty() }, TxnRequest { success, ..empty() }] {
            let mut store = store(1);
            let txn = Command::Txn(Box::new(txn));
            store.apply(&txn);
            assert!(store.flip_bit(b"a") && !store.is_corrupt());
            store.apply(&txn);
            assert!(store.is_corrupt(), "{txn:?}");
        }
    }
}
