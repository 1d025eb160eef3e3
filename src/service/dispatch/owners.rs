//! Sends key changes and gets to the workers that own those keys.
//!
//! The *service* runs on the first executor (thread), and has the whole store. A *worker* is any
//! other executor. Each worker keeps a *shard*, which is a copy of the current versions of some
//! keys, and is the *owner* of those keys. It looks up the gets (reads of one key) for them, which
//! saves the service that work.
//!
//! Waking a worker costs more than a put. So the changes for an owner wait in its *backlog*, and
//! are *published* (sent) when gets need them, when the backlog is full, or after at most a second.
//! A large revision is sent in several chunks while it is being applied.
//!
//! The service looks gets up itself if their owner is behind or has only a part of a revision. It
//! also does so if the gets are too few to be worth waking the owner.

use std::collections::VecDeque;

use super::{ClientService, ServiceAction};
use crate::service::call_id::SERVICE_EXECUTOR;
use crate::service::shards::gets::{BatchedGet, ShardGets};
use crate::service::shards::layout::ExecutorLayout;
use crate::service::shards::messages::ExecutorMessage;
use crate::store::Version;
use crate::types::Revision;

/// The maximum time for which a change waits to be sent to the worker that has a copy of its key.
/// Until then, that copy keeps the replaced value in memory.
const PUBLISH_MS: u64 = 1_000;
/// Each worker thread keeps a copy of some keys, whose changes are buffered before they are sent to
/// it. They are sent once they and the values that they replace take
/// [`shard_bytes`](crate::service::ClientLimits::shard_bytes) divided by this number, because the
/// copy keeps those old values in memory.
const PINNED_DIVISOR: usize = 4;
/// A worker thread counts as behind if its unprocessed key changes and gets exceed this multiple of
/// `keys_per_slice`. Gets are then looked up in the store, instead of queueing for that worker's
/// copy of the keys.
const MAX_LAG_SLICES: usize = 8;

/// Tracks the key changes that must still be sent to the worker threads. Each worker keeps a copy
/// of some keys (its shard), from which it serves single-key reads.
pub(super) struct ShardOwners {
    /// The state of each thread's copy of some keys, indexed by thread. The entry of the thread
    /// that has the store stays empty, because that thread needs no copy.
    all: Vec<ShardOwner>,
    /// The time at which all buffered key changes are sent to the worker threads that keep copies
    /// of those keys, or `u64::MAX` if none are due.
    pub(super) publish_at_ms: u64,
}

#[derive(Default)]
struct ShardOwner {
    executor: usize,
    /// The new versions of the keys that this worker thread keeps a copy of. They are buffered and
    /// sent in bulk, because waking the thread costs more than a put.
    backlog: Vec<Version>,
    /// The memory of the unsent versions in `backlog`, and of the old versions that the worker's
    /// copy keeps alive until it receives them. The backlog is sent early if this grows too large.
    pinned_bytes: usize,
    /// The latest revision among the changes of this worker's keys, sent or not. If it is above the
    /// store's revision, it is only partly applied, and gets must not read the worker's copy.
    last_revision: Revision,
    /// The number of key changes and gets that were sent to this worker thread, and that it has not
    /// reported as processed. While it is high, gets are looked up in the store instead.
    unprocessed_keys: usize,
}

impl ShardOwners {
    pub(super) fn new(layout: ExecutorLayout) -> ShardOwners {
        let all =
            (0..layout.executors).map(|executor| ShardOwner { executor, ..ShardOwner::default() });
        ShardOwners { all: all.collect(), publish_at_ms: u64::MAX }
    }

    pub(super) fn record_processed(&mut self, owner: usize, keys: usize) {
        let unprocessed = &mut self.all[owner].unprocessed_keys;
        *unprocessed =
            unprocessed.checked_sub(keys).expect("an owner handles only what it was sent");
    }
}

impl ShardOwner {
    fn publish(&mut self, actions: &mut VecDeque<ServiceAction>) {
        if !self.backlog.is_empty() {
            debug_assert_ne!(
                self.executor, SERVICE_EXECUTOR,
                "the service's executor has no shard"
            );
            let changes = std::mem::take(&mut self.backlog);
            self.pinned_bytes = 0;
            self.unprocessed_keys += changes.len();
            actions
                .push_back(ServiceAction::Send(self.executor, ExecutorMessage::Changes(changes)));
        }
    }
}

impl ClientService {
    /// Returns whether key changes are buffered for the thread `worker`, so that its copy of those
    /// keys is not up to date.
    #[must_use]
    pub fn has_backlog_for(&self, worker: usize) -> bool {
        !self.owners.all[worker].backlog.is_empty()
    }

    /// Takes the store's latest key changes, and buffers each for the worker thread that keeps a
    /// copy of that key. Sends a worker its buffer once that is full.
    pub(super) fn collect_changes(&mut self, now_ms: u64) {
        let Some(changes) = self.replica.reader().take_changes() else { return };
        let ShardOwners { all, publish_at_ms } = &mut self.owners;
        let limits = &self.shared.limits;

        if changes.is_cleared {
            for owner in &mut all[self.layout.workers()] {
                *owner = ShardOwner {
                    backlog: Vec::new(),
                    pinned_bytes: 0,
                    last_revision: Revision(0),
                    ..*owner
                };
                self.actions.push_back(ServiceAction::Send(owner.executor, ExecutorMessage::Clear));
            }
        }

        for (version, pinned_bytes) in changes.versions {
            let owner = &mut all[self.layout.owner(version.key())];
            if owner.executor == SERVICE_EXECUTOR {
                continue;
            }

            owner.last_revision = owner.last_revision.max(version.revision());
            owner.pinned_bytes += pinned_bytes;
            owner.backlog.push(version);
            if owner.backlog.len() >= limits.keys_per_slice
                || owner.pinned_bytes >= limits.shard_bytes / PINNED_DIVISOR
            {
                owner.publish(&mut self.actions);
            }
        }
        *publish_at_ms = (*publish_at_ms).min(now_ms + PUBLISH_MS);
    }

    /// Sends all worker threads the buffered changes of the keys that they keep copies of, once the
    /// oldest change has waited for `PUBLISH_MS`.
    pub(super) fn tick_owners(&mut self, now_ms: u64) {
        if now_ms >= self.owners.publish_at_ms {
            self.owners.publish_at_ms = u64::MAX;
            self.owners.all.iter_mut().for_each(|owner| owner.publish(&mut self.actions));
        }
    }

    /// Sends gets to the thread `executor`, which keeps a copy of their keys, after first sending
    /// it all buffered changes of those keys. Looks them up in the store instead if they are too
    /// few to be worth waking that thread, if it is behind, or if its copy would show a partly
    /// applied revision.
    pub(super) fn look_up(&mut self, executor: usize, mut group: ShardGets, now_ms: u64) {
        self.collect_changes(now_ms);

        let store = self.replica.store();
        let limits = &self.shared.limits;
        let owner = &mut self.owners.all[executor];
        let is_small = group.gets.len() <= limits.small_group_gets;
        let is_behind = owner.unprocessed_keys > MAX_LAG_SLICES * limits.keys_per_slice;
        // The store applies a large revision in several steps, and publishes it only at the end.
        // The worker's copy of the keys may get the first part earlier, and gets must not see that
        // part.
        let is_within_revision = owner.last_revision > store.revision();

        if executor == SERVICE_EXECUTOR || is_small || is_behind || is_within_revision {
            let prefetch =
                |gets: &[BatchedGet]| store.prefetch_reads(gets.iter().map(BatchedGet::key));
            group.look_up(prefetch, |key| store.get(key));
            self.actions
                .push_back(ServiceAction::Send(group.origin(), ExecutorMessage::Found(group)));
        } else {
            owner.publish(&mut self.actions);
            owner.unprocessed_keys += group.gets.len();
            self.actions.push_back(ServiceAction::Send(executor, ExecutorMessage::LookUp(group)));
        }
    }
}
