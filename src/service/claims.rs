//! Tracks the claims that this process's `Lock` and `Campaign` calls have on keys in a lock's queue
//! (`store/lease/lock_claims.rs`).
//!
//! A call that waits for a lock has a key in that lock's queue. Its *claim* is an id that the store
//! keeps with the key, and that says that this call needs the key. A *withdrawal* is the write that
//! takes the claim back, so that the key can be deleted.
//!
//! A call that ends without the lock must withdraw its claim, or its key would block the queue. The
//! withdrawal outlives the call, and is retried after any failure until it is applied. The same
//! mechanism revokes the lease of a failed put with a TTL (`handlers/legacy_ttl.rs`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use crate::replica::Replica;
use crate::types::{Command, UserId};

use super::call_id::CallId;

/// New `Lock` and `Campaign` calls are rejected while this many withdrawals (writes that take an
/// ended call out of a lock's queue) wait to be applied.
const MAX_WITHDRAWALS: usize = 1 << 16;
/// The interval at which the server retries a failed write that removes an ended `Lock` or
/// `Campaign` call from the lock's queue.
const RETRY_MS: u64 = 20;
/// The maximum number of failed clean-up writes, which remove ended `Lock` and `Campaign` calls
/// from their queues, that are retried in one interval of `RETRY_MS`.
const MAX_RETRIES: usize = 1 << 10;
/// The replica reports each result under a call id, but the write that cleans up after an ended
/// call has no call. It gets a pseudo id with this `executor`, which no real call has.
const NO_EXECUTOR: u16 = u16::MAX;

#[derive(Default)]
pub(super) struct ClaimTracker {
    /// The range of the ids that this process has given to its `Lock` and `Campaign` calls. The
    /// store keeps such ids with each key in a lock's queue, and the range distinguishes them from
    /// those of other processes.
    own_ids: Option<RangeInclusive<u64>>,
    /// The ids of this process's `Lock` and `Campaign` calls that are still open. The store keeps
    /// these ids with the calls' keys in the lock's queue.
    open_ids: BTreeSet<u64>,
    /// The writes that remove ended `Lock` and `Campaign` calls from their queues, kept for retries
    /// until they are applied. Each has a pseudo call id, under which the replica reports its
    /// result.
    withdrawals: BTreeMap<CallId, Command>,
    /// The keys in `withdrawals` of the clean-up writes that have failed, oldest first. They are
    /// retried, because the key of an ended `Lock` call would otherwise block the lock.
    failed: VecDeque<CallId>,
    retry_at_ms: u64,
}

impl ClaimTracker {
    /// Returns a new id for a `Lock` or `Campaign` call, under which the store records that the
    /// call needs its key in the lock's queue. Returns `None`, so that the call is rejected, while
    /// too many ended calls still wait to be removed from their queues.
    pub(super) fn open(&mut self, replica: &mut Replica<CallId>) -> Option<u64> {
        if self.withdrawals.len() >= MAX_WITHDRAWALS {
            return None;
        }
        let id = replica.generate_id().cast_unsigned();
        self.own_ids = Some(self.own_ids.as_ref().map_or(id, |own_ids| *own_ids.start())..=id);
        self.open_ids.insert(id);
        Some(id)
    }

    /// Takes the ascending `ids` of the `Lock` and `Campaign` calls that share one key in a lock's
    /// queue. Returns the oldest id from this process, if its call has obtained the lock. The store
    /// must then keep the key when the other calls are cancelled.
    ///
    /// A call that ends without the lock proposes a write that removes its id. So a call has
    /// obtained the lock if it has ended and no such write is pending.
    pub(super) fn oldest_granted(&self, ids: &[u64]) -> Option<u64> {
        let own_ids = self.own_ids.as_ref()?;
        let id = *ids.get(ids.partition_point(|id| id < own_ids.start()))?;
        let may_be_withdrawn =
            self.open_ids.contains(&id) || self.withdrawals.contains_key(&reply_handle(id));
        (own_ids.contains(&id) && !may_be_withdrawn).then_some(id)
    }

    /// Records that the `Lock` or `Campaign` call with this `id` has ended. If it ended without the
    /// lock, `withdrawal` is the write that removes it from the lock's queue. That write is
    /// proposed now, and retried until it is applied.
    pub(super) fn close(
        &mut self,
        id: u64,
        withdrawal: Option<Command>,
        replica: &mut Replica<CallId>,
        now_ms: u64,
    ) {
        self.open_ids.remove(&id);
        // Propose the removal from the lock's queue as the server, not as the call's user. That
        // user may have lost its permission, and the key would then stay and block the lock.
        if let Some(command) = withdrawal.map(|command| command.with_user(UserId::SERVER)) {
            self.withdrawals.insert(reply_handle(id), command.clone());
            replica.request_write(reply_handle(id), command, now_ms);
        }
    }

    /// Stops retrying the write with the id `reply`, which was applied. Does nothing unless it is
    /// one of the writes that clean up after ended calls, such as the removal of a cancelled `Lock`
    /// from its queue.
    pub(super) fn on_written(&mut self, reply: CallId) {
        self.withdrawals.remove(&reply);
    }

    /// Schedules a retry of the failed write with the id `reply`, if it cleans up after an ended
    /// call, as the removal of a cancelled `Lock` from its queue does. Ignores other writes.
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

    /// Once `RETRY_MS` has passed, proposes again the failed writes that remove ended `Lock` and
    /// `Campaign` calls from their queues.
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

/// Returns a pseudo call id for the write that removes the ended `Lock` or `Campaign` call `id`
/// from its queue. The replica reports each result under a call id, and this write has no open
/// call.
fn reply_handle(id: u64) -> CallId {
    CallId { executor: NO_EXECUTOR, slot: (id >> 32) as u32, generation: id as u32 }
}
