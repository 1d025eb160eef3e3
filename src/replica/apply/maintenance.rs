//! Background maintenance of the store: compacts its history, upgrades its format, and frees its
//! memory.
//!
//! The leader logs compactions and upgrades as commands, so all members do them at the same
//! revision. A compaction only makes old revisions unreadable. Each member then *trims* its store:
//! it frees the memory of those revisions in small steps.
//!
//! History is kept for the [retention time](crate::replica::lifecycle::startup::HistoryPolicy), but
//! its size has two limits:
//!
//! - a quarter of the memory limit, or the policy's `spare_bytes` if that is more;
//! - the memory that the keys leave free.
//!
//! Up to the policy's `min_bytes` of history are kept beyond the retention time. No history is kept
//! while the disks of a quorum are full, because snapshots contain the history, and only a snapshot
//! frees disk space.
//!
//! The leader uses the lowest memory limit of all members, because a follower cannot compact on its
//! own.
//!
//! A store begins in the first format, and stored data may be in any. Below [format
//! 3](crate::types::StoreFormat::OLDEST_SERVED), requests wait for the [upgrade](super::upgrade),
//! because apply would treat them by the old rules and ignore leases and users.

use std::collections::VecDeque;

use super::StoreApplier;
use crate::replica::capacity::{CapacityMonitor, ClusterLogSpace};
use crate::replica::config::ReplicaConfig;
use crate::replica::context::{LeadershipView, ReplicaContext};
use crate::replica::requests::PendingRequests;
use crate::store::ReaderKind;
use crate::types::{Command, LogSpace, Revision, StoreFormat};

/// The number of times that the store's revision is sampled per retention time. This is the
/// resolution of a revision's age.
const AGE_SAMPLES: u64 = 60;
/// With retention by revision count, the interval at which older revisions expire, as in etcd.
const COUNT_INTERVAL_MS: u64 = 300_000;
/// How far ahead a member predicts compactions, to find the oldest revision from which a watch can
/// still be resumed. A client that loses its member is assumed to resume its watches at another one
/// within this time.
const FORECAST_MS: u64 = 30_000;
/// An automatic compaction drops about this many leases of deleted keys at most, because writes wait
/// for that. Further compactions follow.
const MAX_DROPPED_LEASES: usize = 16 << 10;
/// The least interval between two steps of freeing compacted history, which leaves the rest of the
/// time to clients.
const TRIM_INTERVAL_MS: u64 = 2;

/// The state of compaction, trimming (freeing compacted history) and defragmentation.
#[derive(Debug, Default)]
pub(super) struct StoreMaintenance {
    /// Samples of the store's revision, each with its time, oldest first.
    revisions: VecDeque<(u64, Revision)>,
    /// The last revision that is older than the time for which history is kept.
    expired: Revision,
    /// The last time at which `expired` was recomputed under the policy that keeps a fixed number
    /// of revisions. That is repeated every `COUNT_INTERVAL_MS`.
    expired_by_count_at_ms: u64,
    /// The time of the last step that freed compacted history.
    trimmed_at_ms: u64,
    /// Set if the last trim left compacted history that is still to be freed.
    has_garbage: bool,
    /// The key at which defragmentation continues, or `None` if none is in progress.
    defragment_from: Option<Vec<u8>>,
}

impl StoreMaintenance {
    pub(super) fn new(now_ms: u64) -> StoreMaintenance {
        StoreMaintenance { trimmed_at_ms: now_ms, ..StoreMaintenance::default() }
    }
}

impl<R> StoreApplier<R> {
    /// Proposes a compaction or a format upgrade, if one is due. `log_space` is the free space of
    /// this server's log.
    pub(crate) fn maintain(
        &mut self,
        log_space: LogSpace,
        capacity: &CapacityMonitor,
        requests: &mut PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        self.age_history(cx.config, now_ms);
        // A paginated read keeps the versions that it needs in memory, even after they are
        // compacted. Cancel each client read that holds a quarter of the memory limit that way.
        // Backups are cancelled only once the memory is full.
        self.store.cancel_views(ReaderKind::Client, cx.config.max_memory_bytes / 4);
        self.drop_delete_events(log_space, capacity, cx.config);

        if !self.may_maintain(requests, cx.leadership) {
            return;
        }

        if self.store.format() < StoreFormat::AUTOMATIC {
            return self.raise_old_format(requests, cx, now_ms);
        }
        self.finalize_upgrade_if_due(requests, cx, now_ms);

        let cluster_space = ClusterLogSpace::new(log_space, cx.leadership, cx.raft, cx.peers);
        let limit_bytes =
            cx.peers.lowest_memory_limit_bytes(cx.raft.configuration(), cx.config.max_memory_bytes);
        let max_bytes = self.max_history_bytes(limit_bytes, capacity, cx.config);
        let target = self.compaction_target(&cluster_space, max_bytes, cx.config);
        if target > self.store.compacted() && !requests.has_maintenance_command() {
            let target = self.store.limit_compaction(target, MAX_DROPPED_LEASES);
            requests.write_maintenance(&Command::Compact(target), now_ms);
        }
    }

    /// Returns whether this server may propose a compaction or a format upgrade now. It must be the
    /// leader, have applied an entry of its term, and have no such command pending.
    pub(super) fn may_maintain(
        &self,
        requests: &PendingRequests<R>,
        leadership: &LeadershipView,
    ) -> bool {
        // The store of a new leader may be far behind its log, so the leader first applies an entry
        // of its own term.
        leadership.is_local()
            && !requests.has_maintenance_command()
            && self.applied.term >= leadership.term
    }

    /// Frees the tombstones of the latest revision if that revision is compacted and has only
    /// deletes, and memory or disk space is short. They are normally kept for watchers until a
    /// later revision is compacted. But a full store accepts no put that would create a later
    /// revision, so it would never get that space back.
    pub(crate) fn drop_delete_events(
        &mut self,
        log_space: LogSpace,
        capacity: &CapacityMonitor,
        config: &ReplicaConfig,
    ) {
        if log_space < LogSpace::Enough
            || self.store.history_bytes()
                > self.max_history_bytes(config.max_memory_bytes, capacity, config)
        {
            self.store.discard_trailing_deletes();
        }
    }

    /// Returns the revision to compact to, so that the history takes at most `max_bytes`. If full
    /// disks leave no majority with enough space, returns the current revision: snapshots contain
    /// the history, so dropping all of it frees the most disk space.
    fn compaction_target(
        &self,
        cluster_space: &ClusterLogSpace<'_>,
        max_bytes: usize,
        config: &ReplicaConfig,
    ) -> Revision {
        if cluster_space.quorum_lacks(LogSpace::Enough) {
            return self.store.revision();
        }
        self.first_kept(max_bytes, self.maintenance.expired, config)
    }

    /// Predicts the revision up to which the leader may soon compact, so that a watch is not
    /// resumed from a revision that is about to disappear. The prediction assumes that
    /// `FORECAST_MS` pass, and that the history grows by an eighth of its maximum size.
    /// `limit_bytes` is the lowest memory limit of all members.
    pub(crate) fn forecast_compaction(
        &self,
        limit_bytes: usize,
        capacity: &CapacityMonitor,
        config: &ReplicaConfig,
        now_ms: u64,
    ) -> Revision {
        let expiring = self.maintenance.revisions.iter().take_while(|(at_ms, _)| {
            now_ms + FORECAST_MS >= at_ms.saturating_add(config.history().ms)
        });
        let expired =
            expiring.map(|(_, revision)| *revision).fold(self.maintenance.expired, Ord::max);
        let max_bytes = self.max_history_bytes(limit_bytes, capacity, config);
        self.first_kept(max_bytes / 8 * 7, expired, config)
    }

    /// Returns the oldest revision that a compaction should keep. History above `max_bytes` is
    /// compacted regardless of its age. Below that size, only the revisions up to `expired`, which
    /// are older than the retention allows, are compacted, and the configured minimum size stays.
    fn first_kept(&self, max_bytes: usize, expired: Revision, config: &ReplicaConfig) -> Revision {
        let bytes = self.store.readable_history_bytes();
        if bytes > max_bytes {
            // Compact to less than `max_bytes`, so that the next compaction is not due at once: to
            // half of it if history is kept by size only, and otherwise to 7/8.
            let eighths = if config.history().ms == 0 { 4 } else { 7 };
            self.store.compaction_target(max_bytes / 8 * eighths)
        } else if bytes > config.history().min_bytes {
            self.store.compaction_target(config.history().min_bytes).min(expired)
        } else {
            self.store.compacted()
        }
    }

    /// Returns the size above which the history of old key versions is compacted regardless of its
    /// age, for a member whose memory limit is `limit_bytes`. That is normally a quarter of the
    /// limit, and less if the current keys need the memory.
    pub(super) fn max_history_bytes(
        &self,
        limit_bytes: usize,
        capacity: &CapacityMonitor,
        config: &ReplicaConfig,
    ) -> usize {
        let quarter_bytes = limit_bytes / 4;
        let spare_bytes = (3 * quarter_bytes).saturating_sub(self.store.present_bytes());
        let max_bytes = match config.history().ms {
            0 => config.history().min_bytes.min(quarter_bytes),
            _ => quarter_bytes.max(spare_bytes.min(config.history().spare_bytes)),
        };
        max_bytes.min(capacity.history_limit_bytes(&self.store, limit_bytes))
    }

    /// Samples the current revision, and advances the last expired revision. The samples are not
    /// persisted, so after a restart all revisions count as new.
    fn age_history(&mut self, config: &ReplicaConfig, now_ms: u64) {
        let StoreMaintenance { revisions, expired, .. } = &mut self.maintenance;
        let keep_ms = config.history().ms;
        if revisions.back().is_none_or(|(at_ms, _)| now_ms > at_ms + keep_ms / AGE_SAMPLES) {
            revisions.push_back((now_ms, self.store.revision()));
        }

        while let Some((_, revision)) =
            revisions.pop_front_if(|(at_ms, _)| now_ms >= at_ms.saturating_add(keep_ms))
        {
            *expired = revision;
        }

        if let Some(kept) = config.history().revisions
            && now_ms >= self.maintenance.expired_by_count_at_ms + COUNT_INTERVAL_MS
        {
            self.maintenance.expired_by_count_at_ms = now_ms;
            self.maintenance.expired = Revision(self.store.revision().0.saturating_sub(kept));
        }
    }

    /// Returns whether compacted history is still to be freed, or a defragmentation is in progress.
    pub(crate) fn is_trimming(&self) -> bool {
        self.maintenance.has_garbage || self.maintenance.defragment_from.is_some()
    }

    /// Returns the time of the next step that frees compacted history. Steps follow without a pause
    /// if writes may be waiting for that memory.
    pub(crate) fn trim_at_ms(&self, may_writes_wait: impl FnOnce() -> bool) -> u64 {
        let is_urgent = self.maintenance.has_garbage && may_writes_wait();
        self.maintenance.trimmed_at_ms + if is_urgent { 0 } else { TRIM_INTERVAL_MS }
    }

    /// Frees a part of the compacted history, and takes the next step of defragmentation.
    pub(crate) fn trim(&mut self, now_ms: u64) {
        self.maintenance.trimmed_at_ms = now_ms;
        self.maintenance.has_garbage = self.store.trim();
        let may_move = self.store.has_sorted_index() && !self.store.is_paused();
        if let Some(from) = self.maintenance.defragment_from.take_if(|_| may_move) {
            self.maintenance.defragment_from = self.store.defragment(&from);
        }
    }

    pub(crate) fn begin_defragmentation(&mut self) {
        self.maintenance.defragment_from = Some(Vec::new());
    }
}
