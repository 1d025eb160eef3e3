//! Tracks the claims that this process's `Lock` and `Campaign` calls have on keys in a lock's queue
//! (`store/lease/lock_claims.rs`).
//!
//! A call that waits for a lock has a key in that lock's queue. Its *claim* is an id that the store
//! keeps with the key, and that says that this call needs the key. A *withdrawal* is the write that
//! takes the claim back, so that the key can be deleted.
//!
//! A call that ends without the lock must withdraw its claim, or its key would block the queue. The
//! withdrawal outlives the call, and is retried after any failure until it is applied. The same
//! mechanism revokes the lease of a failed put with a TTL (`handlers/key_ttl.rs`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use crate::replica::Replica;
use crate::types::{Command, UserId};

use super::call_id::CallId;

/// New `Lock` and `Campaign` calls are rejected while this many withdrawals (writes that take an
/// ended call out of a lock's queue) wait to be applied.
const MAX_WITHDRAWALS: usize = 1 << 16;
/// The interval at which failed withdrawals are repeated.
const RETRY_MS: u64 = 20;
/// The most withdrawals that are repeated at once.
const MAX_RETRIES: usize = 1 << 10;
/// The replica reports each result under a call id, but the write that cleans up after an ended
/// call has no call. It gets a pseudo id with this `executor`, which no real call has.
const NO_EXECUTOR: u16 = u16::MAX;

#[derive(Default)]
pub(super) struct ClaimTracker {
    /// The range that contains all claim ids that this process has issued.
    own_ids: Option<RangeInclusive<u64>>,
    /// The claim ids of the calls that are still open.
    open_ids: BTreeSet<u64>,
    /// The withdrawals that are not applied yet, by the pseudo call id under which the replica
    /// reports their results.
    withdrawals: BTreeMap<CallId, Command>,
    /// The withdrawals that have failed and wait for a retry, oldest first.
    failed: VecDeque<CallId>,
    retry_at_ms: u64,
}

impl ClaimTracker {
    /// Returns a new claim id for a call, or `None` if too many withdrawals are waiting.
    pub(super) fn open(&mut self, replica: &mut Replica<CallId>) -> Option<u64> {
        if self.withdrawals.len() >= MAX_WITHDRAWALS {
            return None;
        }
        let id = replica.generate_id().cast_unsigned();
        self.own_ids = Some(self.own_ids.as_ref().map_or(id, |own_ids| *own_ids.start())..=id);
        self.open_ids.insert(id);
        Some(id)
    }

    /// Returns this process's oldest claim among the ascending `ids`, if its call was granted the
    /// lock. A call that ends without the lock withdraws its claim. So a claim was granted if its
    /// call has ended and no withdrawal is pending.
    pub(super) fn oldest_granted(&self, ids: &[u64]) -> Option<u64> {
        let own_ids = self.own_ids.as_ref()?;
        let id = *ids.get(ids.partition_point(|id| id < own_ids.start()))?;
        let may_be_withdrawn =
            self.open_ids.contains(&id) || self.withdrawals.contains_key(&reply_handle(id));
        (own_ids.contains(&id) && !may_be_withdrawn).then_some(id)
    }

    /// Records the end of the call with claim `id`, and proposes its withdrawal if it has one.
    pub(super) fn close(
        &mut self,
        id: u64,
        withdrawal: Option<Command>,
        replica: &mut Replica<CallId>,
        now_ms: u64,
    ) {
        self.open_ids.remove(&id);
        // Propose as the server: the caller may have lost its permission, and its key would then
        // block the queue.
        if let Some(command) = withdrawal.map(|command| command.with_user(UserId::SERVER)) {
            self.withdrawals.insert(reply_handle(id), command.clone());
            replica.request_write(reply_handle(id), command, now_ms);
        }
    }

    /// Records that a write was applied. Ignores writes that are not withdrawals.
    pub(super) fn on_written(&mut self, reply: CallId) {
        self.withdrawals.remove(&reply);
    }

    /// Schedules a retry for a failed write. Ignores writes that are not withdrawals.
    pub(super) fn on_failed(&mut self, reply: CallId, now_ms: u64) {
        if self.withdrawals.contains_key(&reply) {
            if self.failed.is_empty() {
                self.retry_at_ms = now_ms + RETRY_MS;
            }
            self.failed.push_back(reply);
        }
    }

    pub(super) fn next_deadline_ms(&self) -> u64 {
        if self.failed.is_empty() { u64::MAX } else { self.retry_at_ms }
    }

    /// Repeats failed withdrawals, if they are due.
    pub(super) fn tick(&mut self, replica: &mut Replica<CallId>, now_ms: u64) {
        if now_ms >= self.next_deadline_ms() {
            self.retry_at_ms = now_ms + RETRY_MS;
            for reply in self.failed.drain(..self.failed.len().min(MAX_RETRIES)) {
                replica.request_write(reply, self.withdrawals[&reply].clone(), now_ms);
            }
        }
    }

    pub(super) fn has_open_calls(&self) -> bool {
        !self.open_ids.is_empty()
    }

    pub(super) fn has_withdrawals(&self) -> bool {
        !self.withdrawals.is_empty()
    }
}

/// Returns the pseudo call id under which the replica reports the result of withdrawing claim `id`.
fn reply_handle(id: u64) -> CallId {
    CallId { executor: NO_EXECUTOR, slot: (id >> 32) as u32, generation: id as u32 }
}
