//! Finds damage in the memory of the store, and hashes the store for a comparison with others.
//!
//! Each version has a checksum from its creation on. It is verified wherever damage could get a new
//! checksum and spread: in a snapshot, in a backup, and when apply copies a value or
//! compares it with one of about its length. A much longer value is unequal, whatever its bytes are.
//!
//! Reads of clients verify nothing. Leases, users and quotas have no checksum; only the hash covers them.
//!
//! A member that finds a wrong checksum writes no more snapshots or backups, so the damage does not reach its files.

use super::meter::COMPARED_BYTES;
use super::{Page, StateHash, Store, Version};
use crate::types::{Lease, Supplement, checksum_of};

impl Store {
    /// Returns whether damage was found. Only a snapshot that replaces the store resets this: the
    /// damage may have changed the outcome of a command.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.get()
    }

    /// Verifies the versions of a page. Returns false if the store is [damaged](Store::is_damaged).
    #[must_use]
    pub fn verify(&self, page: &Page) -> bool {
        if !page.versions.iter().all(Version::is_intact) {
            self.is_damaged.set(true);
        }
        !self.is_damaged()
    }

    /// Verifies a version whose value decides the outcome of a command.
    pub(super) fn rely_on(&self, version: &Version) {
        self.work.charge(version.payload_bytes() / COMPARED_BYTES);
        if !version.is_intact() {
            self.is_damaged.set(true);
        }
    }

    /// Flips a bit of the value of `key`, as faulty memory would. This is for tests and the
    /// simulator. Returns false if there is no such bit, or a command is paused.
    pub fn flip_bit(&mut self, key: &[u8]) -> bool {
        let old = self.get(key).filter(|old| !old.value().is_empty() && !self.is_paused());
        let Some(old) = old.cloned() else { return false };
        self.relocate(&old, old.flipped());
        self.get(key) != Some(&old)
    }
}

impl Page {
    /// Returns the hash of all that the page has. The sum over a [view](Store::open_state) is the
    /// same on all members, wherever their pages end.
    #[must_use]
    pub fn state_hash(&self) -> StateHash {
        let numbers = |it: &Lease| [it.id.cast_unsigned(), it.ttl_s, it.left_ms.unwrap_or(0)];
        let leases = self.leases.iter().map(|lease| StateHash::of(&numbers(lease)));
        let parts = self.auth.iter().map(|part| checksum_of(&**part));
        let parts = parts.chain(self.claims.iter().map(checksum_of));
        let parts = parts.map(|checksum| StateHash::of(&[checksum.into()]));
        let parts = parts.chain(self.supplement.iter().map(StateHash::of_supplement));
        self.versions.iter().map(Version::state_hash).chain(leases).chain(parts).sum()
    }
}

impl StateHash {
    /// Returns the hash of a replicated supplement. That of any other is the hash of nothing.
    pub(super) fn of_supplement(part: &Supplement) -> StateHash {
        match part {
            Supplement::Quotas(part) => StateHash::of(&[checksum_of(part).into()]),
            Supplement::Owners(part) => StateHash::of(&[checksum_of(part).into()]),
            Supplement::Deletes(_) => StateHash::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::compare::CompareTarget;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
    use crate::types::{Command, Format, LeaseCommand};

    fn store(hash_seed: u64) -> Store {
        let mut store = Store::new(hash_seed, false, 8);
        store.apply(&Command::Upgrade(Format::LATEST));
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
        assert!(!store.is_damaged());
        assert_eq!(hash(&mut store, 1), None);
        assert!(store.is_damaged());
    }

    #[test]
    fn apply_finds_damage_in_a_value_that_it_compares_or_copies() {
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
            assert!(store.flip_bit(b"a") && !store.is_damaged());
            store.apply(&txn);
            assert!(store.is_damaged(), "{txn:?}");
        }
    }
}
