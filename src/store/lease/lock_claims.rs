//! Tracks which `Lock` and `Campaign` calls depend on the key of a lock or election candidate.
//!
//! As in etcd, each waiter for a lock has its own key, which is named after the lock and the
//! waiter's lease. Several calls can still share one key: when a client cancels a call and retries
//! it with the same lease, both calls use the same key, perhaps on different members. If the
//! cancelled call simply deleted the key, it would remove the retry from the lock's queue.
//!
//! So each call logs a *claim*, which creates the key if it is missing and adds the call's id to
//! the key's claims. If the call ends without the lock, its member logs a *withdrawal*, which
//! removes that id. The key is deleted with the withdrawal of its last claim.
//!
//! ```text
//!   no key ── claim ──> claimed ── withdrawal of the last claim ──> no key
//!                          |
//!                          | another command writes the key, or a new claim reports
//!                          | that one of the key's calls has obtained the lock
//!                          v
//!                      unclaimed: withdrawals do not delete the key
//! ```
//!
//! All claims on a key are dropped when a transaction has a put of that key in either branch,
//! because etcd's client libraries take over an existing key with such a transaction.
//!
//! A member may not know whether the claim of a cancelled call was committed. That claim could
//! reach the log after its withdrawal, and would then never be withdrawn. To prevent that, the
//! store has a counter called the *epoch*, and each claim carries the epoch at which it was
//! proposed. The withdrawal of such an unresolved claim raises the epoch, and claims that arrive
//! with an earlier epoch are ignored. Other calls whose claims are ignored for that reason log them
//! again.

use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::proto::etcdserverpb::request_op::Request;
use crate::store::work_meter::VISIT_BYTES;
use crate::store::{ApplyOutcome, CommandEffect, StateHash, Store, Version, VersionFields};
use crate::types::{
    ClaimSnapshotPart, ClaimWithdrawal, Command, LockClaim, Revision, StoreFormat, StoredClaim,
    UserId,
};

/// The maximum number of calls that may claim one lock key. If one more does, all claims on the key
/// are dropped, and the key then stays until its lease ends.
const MAX_KEY_CLAIMS: usize = 1 << 16;
/// The maximum number of claims in one snapshot part. With the longest keys, such a part takes
/// about 1 MiB, which fits into one frame of the snapshot file.
const MAX_PART_CLAIMS: usize = 256;
/// The memory overhead of a claimed key, excluding the key's bytes.
const KEY_OVERHEAD_BYTES: usize = 112;
/// The memory of one claim, including the copy that a running snapshot holds.
const CLAIM_BYTES: usize = 56;

/// The ids of the `Lock` and `Campaign` calls that have claimed one key, in ascending order.
type ClaimIds = SmallVec<u64, 2>;

/// The claims of `Lock` and `Campaign` calls, by key. Every claimed key exists and has a lease.
#[derive(Debug, Default)]
pub(in crate::store) struct LockClaims {
    /// A fencing number. Each claim carries the value that its member saw when it proposed the
    /// claim, and is ignored if that is lower than this. A cancelled `Lock` call can raise the
    /// number, so that its delayed claim cannot create a key that nothing would delete.
    epoch: u64,
    by_key: BTreeMap<Bytes, ClaimIds>,
    memory_bytes: usize,
}

impl LockClaims {
    /// Removes the claims on a key, and returns them.
    pub(in crate::store) fn take(&mut self, key: &[u8]) -> ClaimIds {
        let Some(ids) = self.by_key.remove(key) else { return ClaimIds::new() };
        self.memory_bytes -= memory_bytes(key, &ids);
        ids
    }

    /// Sets the claims on a key, which must have none.
    fn set(&mut self, key: &[u8], ids: ClaimIds) {
        debug_assert!(!self.by_key.contains_key(key), "the old claims must be taken first");
        debug_assert!(ids.is_sorted(), "claim ids are looked up by binary search");

        if !ids.is_empty() {
            self.memory_bytes += memory_bytes(key, &ids);
            // Copy the key: a shared slice would keep the whole log entry in memory.
            self.by_key.insert(Bytes::copy_from_slice(key), ids);
        }
    }

    /// Forgets which `Lock` and `Campaign` calls rely on each key that a transaction puts in either
    /// branch. A client now manages such a key directly, so cancelling one of those calls must no
    /// longer delete it.
    pub(in crate::store) fn drop_taken_over(&mut self, command: &Command) {
        let Command::Txn(txn) = command else { return };
        for operation in txn.success.iter().chain(&txn.failure) {
            if let Some(Request::RequestPut(put)) = &operation.request {
                self.take(&put.key);
            }
        }
    }

    pub(in crate::store) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Frees the entry of one lock key. The contents of a cleared store are freed in such small
    /// steps to avoid blocking the thread. Returns false if nothing was left.
    pub(in crate::store) fn free_one(&mut self) -> bool {
        self.by_key.pop_last().is_some()
    }

    /// Splits the claims, which record the `Lock` and `Campaign` calls that rely on each key, into
    /// parts for a snapshot. Every part also stores `epoch`, the fencing number that rejects
    /// delayed claims. If that is above 0, there is one part even without claims, so that it is not
    /// lost.
    pub(in crate::store) fn snapshot_parts(&self) -> Vec<ClaimSnapshotPart> {
        let all = self.by_key.iter().flat_map(|(key, ids)| ids.iter().map(move |id| (key, *id)));
        let mut all = all.map(|(key, id)| StoredClaim { key: key.clone(), id }).peekable();
        let mut parts = Vec::new();
        while all.peek().is_some() || parts.is_empty() && self.epoch > 0 {
            let claims = all.by_ref().take(MAX_PART_CLAIMS).collect();
            parts.push(ClaimSnapshotPart { epoch: self.epoch, claims });
        }
        parts
    }

    /// Returns the hash of all claims and the epoch. In a store that has never had claims it is
    /// zero, and so does not change the store's hash.
    pub(in crate::store) fn state_hash(&self) -> StateHash {
        let claims = self.by_key.iter().map(|(key, ids)| {
            let key = Version::new(&VersionFields::tombstone(key, Revision(0)));
            key.state_hash().plus(StateHash::of(ids.iter().copied()))
        });
        claims.chain((self.epoch > 0).then(|| StateHash::of([self.epoch]))).sum()
    }
}

impl Store {
    /// Returns the ids of the `Lock` and `Campaign` calls that rely on a key, in ascending order.
    #[must_use]
    pub fn claims(&self, key: &[u8]) -> &[u64] {
        self.leases.claims.by_key.get(key).map_or(&[], |ids| ids)
    }

    /// Returns the fencing number that a `Lock` or `Campaign` call must include in its claim, the
    /// log command that creates its key. A cancelled call can raise the number, so that claims that
    /// are still on their way to the log are ignored.
    #[must_use]
    pub fn claim_epoch(&self) -> u64 {
        self.leases.claims.epoch
    }

    /// Loads lock claims from a snapshot. The keys must be loaded first, because claims on missing
    /// keys are dropped.
    pub fn load_claims(&mut self, ClaimSnapshotPart { epoch, claims }: &ClaimSnapshotPart) {
        self.leases.claims.epoch = *epoch;
        for StoredClaim { key, id } in claims {
            let ids = self.leases.claims.take(key);
            self.set_claims(key, with_id(ids, *id));
        }
    }

    /// Applies the log command of a `Lock` or `Campaign` call: creates the call's key if it is
    /// missing, and records the call's id on that key. The command is ignored, with the effect
    /// `Unchanged`, if its fencing number (`epoch`) is outdated, because its call may have been
    /// cancelled already.
    pub(in crate::store) fn claim(&mut self, claim: &LockClaim) -> ApplyOutcome {
        // Store formats before `LOCK_CLAIMS` do not have this command, but a faulty peer may have
        // logged it.
        if self.format < StoreFormat::LOCK_CLAIMS || claim.epoch < self.claim_epoch() {
            return self.finish_unchanged();
        }

        let is_new = self.get(&claim.key).is_none();
        let mut ids = self.leases.claims.take(&claim.key);
        let applied = self.apply(&Command::Txn(Box::new(claim.txn())).with_user(UserId::SERVER));

        // Record the call on the key only if the key is new or other waiting calls are recorded on
        // it. Otherwise something else relies on the key, such as the lock's holder, and cancelling
        // this call must not delete it.
        if applied.result.is_ok() && (is_new || !ids.is_empty()) {
            // `granted` names an earlier call that has obtained the lock. If that call is recorded
            // on this key, the key must stay even if all other calls are cancelled. Drop all ids
            // then, because a cancellation never deletes a key that has none.
            let is_granted = claim.granted.is_some_and(|id| ids.binary_search(&id).is_ok());
            let is_unclaimed = is_granted || ids.len() >= MAX_KEY_CLAIMS;
            ids = if is_unclaimed { ClaimIds::new() } else { with_id(ids, claim.id) };
        }

        self.set_claims(&claim.key, ids);
        applied
    }

    /// Removes a claim, and deletes its key if that was the only claim. A repeated withdrawal has
    /// no effect.
    pub(in crate::store) fn withdraw(
        &mut self,
        ClaimWithdrawal { key, id, min_epoch }: ClaimWithdrawal,
    ) -> ApplyOutcome {
        if self.format < StoreFormat::LOCK_CLAIMS {
            return self.finish_unchanged();
        }

        let claims = &mut self.leases.claims;
        claims.epoch = claims.epoch.max(min_epoch);
        let mut ids = claims.take(&key);
        if ids[..] == [id] {
            return self.apply(&Command::Delete { key }.with_user(UserId::SERVER));
        }

        if let Ok(at) = ids.binary_search(&id) {
            ids.remove(at);
        }
        self.set_claims(&key, ids);
        self.finish_unchanged()
    }

    /// Stores the claims on a key, unless the key is missing or has no lease. The key may be
    /// missing if the data was salvaged from a corrupt directory.
    fn set_claims(&mut self, key: &[u8], ids: ClaimIds) {
        self.work.charge(size_of_val(&ids[..]) / VISIT_BYTES);
        if self.get(key).is_some_and(|version| version.lease().is_some()) {
            self.leases.claims.set(key, ids);
        }
    }

    fn finish_unchanged(&mut self) -> ApplyOutcome {
        self.work.charge(1);
        self.finish(Ok(CommandEffect::Unchanged))
    }
}

fn with_id(mut ids: ClaimIds, id: u64) -> ClaimIds {
    if let Err(at) = ids.binary_search(&id) {
        ids.insert(at, id);
    }
    ids
}

fn memory_bytes(key: &[u8], ids: &ClaimIds) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + ids.len() * CLAIM_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{KeyValueContent, ReaderKind, messages};
    use crate::types::LeaseCommand;

    const KEY: Bytes = Bytes::from_static(b"a/1");

    fn store() -> Store {
        let mut store = Store::new(1, 16);
        store.apply(&Command::Upgrade(StoreFormat::LOCK_CLAIMS));
        store.apply(&Command::Lease(LeaseCommand::Grant { id: 1, ttl_s: 60 }));
        store
    }

    fn call(id: u64) -> LockClaim {
        LockClaim { key: KEY, lease: 1, id, ..LockClaim::default() }
    }

    fn claim(store: &mut Store, claim: LockClaim) {
        store.apply(&Command::Claim(Box::new(claim)));
    }

    /// Withdraws claim `id`. Returns whether the key still exists afterwards.
    fn withdraw(store: &mut Store, id: u64, min_epoch: u64) -> bool {
        store.apply(&Command::Withdraw(Box::new(ClaimWithdrawal { key: KEY, id, min_epoch })));
        store.get(&KEY).is_some()
    }

    #[test]
    fn the_last_withdrawal_deletes_the_key_and_only_create_and_delete_take_revisions() {
        let mut store = store();
        let empty_bytes = store.present_bytes();
        [2, 1].into_iter().for_each(|id| claim(&mut store, call(id)));
        assert_eq!([1, 1, 3].map(|id| withdraw(&mut store, id, 0)), [true; 3]);
        assert_eq!(store.revision(), Revision(2));
        assert!(!withdraw(&mut store, 2, 0));
        assert_eq!((store.revision(), store.present_bytes()), (Revision(3), empty_bytes));
    }

    #[test]
    fn a_late_withdrawal_keeps_a_recreated_key() {
        let mut store = store();
        claim(&mut store, call(1));
        store.apply(&Command::Delete { key: KEY });
        claim(&mut store, call(2));
        assert!(withdraw(&mut store, 1, 0));
        assert!(!withdraw(&mut store, 2, 0));
    }

    #[test]
    fn a_withdrawal_keeps_a_key_that_a_transaction_created_or_took_over() {
        let commands = [Command::Claim(Box::new(call(1))), Command::Txn(Box::new(call(0).txn()))];
        for order in [[0, 1], [1, 0]] {
            let mut store = store();
            order.into_iter().for_each(|at| drop(store.apply(&commands[at])));
            assert!(withdraw(&mut store, 1, 0), "{order:?}");
        }
    }

    #[test]
    fn a_claim_that_arrives_after_its_withdrawal_has_no_effect() {
        let mut store = store();
        withdraw(&mut store, 1, 1);
        claim(&mut store, call(1));
        assert!(store.is_empty());
        claim(&mut store, LockClaim { epoch: 1, ..call(2) });
        assert_eq!(store.claims(&KEY), [2]);
    }

    #[test]
    fn only_a_granted_claim_on_the_current_key_drops_the_other_claims() {
        let mut store = store();
        claim(&mut store, call(2));
        claim(&mut store, LockClaim { granted: Some(1), ..call(3) });
        assert_eq!(store.claims(&KEY), [2, 3]);
        claim(&mut store, LockClaim { granted: Some(2), ..call(4) });
        assert!(store.claims(&KEY).is_empty() && withdraw(&mut store, 4, 0));
    }

    #[test]
    fn a_snapshot_and_the_hash_have_the_claims() {
        let mut store = store();
        claim(&mut store, call(0));
        store.apply(&Command::Delete { key: KEY });
        for id in 1..=2 * MAX_PART_CLAIMS as u64 + 1 {
            claim(&mut store, LockClaim { value: Some((id / 100).to_string().into()), ..call(id) });
        }
        for min_epoch in [0, 7] {
            let before = store.history_hash();
            withdraw(&mut store, 1, min_epoch);
            assert_ne!(store.history_hash(), before);
        }
        let mut view = store.open_snapshot(ReaderKind::Snapshot);
        let mut copy = Store::new(2, 16);
        copy.begin_load(store.revision(), store.history_start());
        while let Some(page) = store.next_page(&mut view, 1 << 10) {
            copy.load_leases(&page.leases);
            copy.load(&messages(&page.versions, KeyValueContent::Full));
            page.claims.inspect(|part| copy.load_claims(part));
            if page.is_last {
                store.close(&view);
            }
        }
        copy.finish_load();
        assert_eq!((copy.claims(&KEY), copy.claim_epoch()), (store.claims(&KEY), 7));
        assert_eq!(copy.history_hash(), store.history_hash());
    }
}
