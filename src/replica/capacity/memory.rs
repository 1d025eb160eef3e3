//! Keeps the memory of the process within its limit.
//!
//! The used memory is that of the store and the log, and whatever else the kernel counted at the
//! driver's last report. As it grows, a member takes these steps:
//!
//! | of the limit | step |
//! |---|---|
//! | 7/8, scarce | writes a snapshot without pauses, and keeps less of the log |
//! | 1, full | makes new values wait |
//! | 1, and nothing is being freed | defragments the store; the leader compacts all history |
//! | 9/8, exceeded | accepts and applies no entries until its snapshot is written |
//!
//! Keys may take 7/8 of the limit. The history gives way to them (`upkeep`). An operator can
//! limit them further (`quota`).

use super::room::needed_room_of_batch;
use crate::raft;
use crate::replica::{Config, Replica};
use crate::store::Reader;
use crate::types::{Entry, EntryKind, LogRoom, QuotaState};

/// The most memory that a byte of a write needs once it is applied. Tiny keys need this much.
const WRITE_FACTOR: usize = 8;
/// The most bytes of writes in flight at which new values are admitted. The rest of the queue is
/// for deletes.
const MAX_PENDING_BYTES: usize = 56 << 20;
/// The time for which the memory is full with nothing being freed before all history is given up.
/// The buffers of a burst of calls are free again by then.
const LAST_RESORT_MS: u64 = 500;
/// The time after which new values then fail instead of waiting.
const EXHAUSTED_MS: u64 = 2_000;

/// The state of the memory.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// The resident memory beside the store and the log: code, buffers, and gaps between values.
    other_bytes: usize,
    /// Until then, the leader is taken to have no memory for new values.
    pub(crate) leader_full_until_ms: u64,
    /// The last time at which the memory was not full, or some was being freed.
    relieved_at_ms: u64,
    /// The time since then, as of the last check.
    stuck_ms: u64,
    /// The key at which defragmentation continues.
    pub(crate) defragment_from: Option<Vec<u8>>,
    /// The bytes that the store had freed when defragmentation last began.
    defragmented_bytes: usize,
    pub(super) quota: QuotaState,
}

impl Config {
    /// Lowers the limits of the log, the history and replication to their shares of the memory.
    #[must_use]
    pub fn scaled_to_memory(mut self) -> Config {
        let share = |parts: usize| (self.max_memory_bytes / parts).max(1);
        let snapshots = &mut self.snapshots;
        snapshots.min_log_bytes = snapshots.min_log_bytes.min(share(8) as u64);
        snapshots.short_log_bytes = snapshots.short_log_bytes.min(share(8) as u64);
        snapshots.retained_bytes = snapshots.retained_bytes.min(share(32) as u64);
        self.raft.max_append_bytes = self.raft.max_append_bytes.min(share(256));
        self.raft.max_inflight_bytes = self.raft.max_inflight_bytes.min(share(64));
        self.history_bytes = self.history_bytes.min(share(4));
        self
    }
}

impl<R> Replica<R> {
    /// Notes the resident memory of the process. Call it every few milliseconds under load.
    pub(crate) fn resident_memory(&mut self, bytes: usize) {
        self.memory.other_bytes = bytes.saturating_sub(self.memory_bytes());
    }

    /// Returns the memory of the process, as of the driver's last report.
    pub(crate) fn process_bytes(&self) -> usize {
        self.memory_bytes() + self.memory.other_bytes
    }

    /// Returns whether this server has no memory or quota for new values until keys are deleted.
    pub(crate) fn is_memory_exhausted(&self) -> bool {
        self.store.present_bytes() + self.reserved_bytes() > self.sixteenths(14)
            || self.memory.stuck_ms >= EXHAUSTED_MS
            || self.exceeds_quota(0)
    }

    /// Returns whether new values are refused in this moment.
    #[must_use]
    pub fn lacks_memory(&self, now_ms: u64) -> bool {
        let free_bytes = self.sixteenths(17).saturating_sub(self.used_bytes());
        now_ms < self.memory.leader_full_until_ms
            || self.is_memory_exhausted()
            || self.exceeds_quota(self.pending_bytes())
            || self.is_memory_full()
            || self.pending_bytes() > MAX_PENDING_BYTES.min(free_bytes / WRITE_FACTOR)
    }

    /// Returns the size of the writes that are admitted and not applied, with the values that they may
    /// copy. A copy takes far less than `WRITE_FACTOR` times its size, so only a part of it counts.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        let copied_bytes = self.writes.copied_bytes() + self.backlog.copied_bytes();
        self.writes.len_bytes() + self.backlog.len_bytes + copied_bytes / (WRITE_FACTOR / 2)
    }

    /// Returns whether the memory is near its limit.
    #[must_use]
    pub fn is_memory_scarce(&self) -> bool {
        self.used_bytes() > self.sixteenths(14)
    }

    /// Returns whether the memory is at its limit.
    #[must_use]
    pub fn is_memory_full(&self) -> bool {
        self.used_bytes() > self.sixteenths(16)
    }

    /// Returns whether a call may take this much memory beside the budgets.
    #[must_use]
    pub fn has_memory_for(&self, bytes: usize) -> bool {
        self.used_bytes().saturating_add(bytes) <= self.sixteenths(18)
    }

    fn is_memory_exceeded(&self) -> bool {
        self.used_bytes() > self.sixteenths(18)
    }

    /// Leaves only the recent entries of the log in memory.
    pub(crate) fn evict_entries(&mut self) {
        let parts = if self.is_memory_scarce() { 4 } else { 1 };
        self.raft.evict(self.config.snapshots.retained_bytes as usize / parts);
    }

    /// Returns whether apply waits: the view of a snapshot keeps all that is overwritten.
    pub(crate) fn waits_for_snapshot(&self) -> bool {
        self.is_snapshotting() && self.is_memory_exceeded()
    }

    /// Returns whether a message is dropped because its new values must wait for memory. The leader
    /// sends them again.
    pub(crate) fn defers(&self, message: &raft::Message) -> bool {
        let raft::Message::Append { entries, .. } = message else { return false };
        let has_values = |entry: &Entry| {
            entry.kind() == EntryKind::Commands
                && needed_room_of_batch(&self.store, &entry.body()) >= LogRoom::Short
        };
        self.is_memory_exceeded() && self.is_freeing() && entries.iter().any(has_values)
    }

    /// Returns the memory that the keys leave for the history.
    pub(crate) fn history_room_bytes(&self) -> usize {
        if self.memory.stuck_ms >= LAST_RESORT_MS {
            return 0;
        }
        // Buffers come and go, and must not cost much history.
        let other_bytes = self.memory.other_bytes.min(self.sixteenths(2));
        let taken_bytes = self.store.present_bytes() + self.reserved_bytes() + other_bytes;
        self.sixteenths(14).saturating_sub(taken_bytes).max(self.sixteenths(1) / 2)
    }

    /// Frees memory by the steps that need no entry in the log.
    pub(crate) fn relieve_memory(&mut self, now_ms: u64) {
        self.check_quota();
        let is_stuck = self.is_memory_full() && !self.is_freeing();
        if !is_stuck {
            self.memory.relieved_at_ms = now_ms;
        }
        self.memory.stuck_ms = now_ms.saturating_sub(self.memory.relieved_at_ms);
        if !self.is_memory_scarce() {
            return;
        }
        // Slow readers lose their views before all clients lose the history.
        if self.memory.stuck_ms >= LAST_RESORT_MS / 2 || self.is_memory_exceeded() {
            self.store.end_views(Reader::Backup, self.sixteenths(1) / 8);
        }
        let has_gaps = self.memory.other_bytes > self.sixteenths(if is_stuck { 1 } else { 4 });
        let freed_bytes = self.store.freed_bytes() - self.memory.defragmented_bytes;
        if has_gaps
            && freed_bytes > self.sixteenths(1) / 2
            && !self.has_garbage
            && self.memory.defragment_from.is_none()
        {
            self.memory.defragmented_bytes += freed_bytes;
            self.memory.defragment_from = Some(Vec::new());
        }
    }

    /// Takes the next step of defragmentation, if one is under way.
    pub(crate) fn defragment(&mut self) {
        if let Some(from) = self.memory.defragment_from.take_if(|_| !self.store.is_paused()) {
            self.memory.defragment_from = self.store.defragment(&from);
            self.publish_changes();
        }
    }

    /// Returns whether work is under way that ends by itself and may free memory.
    fn is_freeing(&self) -> bool {
        self.is_snapshotting()
            || self.has_garbage
            || !self.backlog.is_empty()
            || self.memory.defragment_from.is_some()
            || self.is_loading()
    }

    fn used_bytes(&self) -> usize {
        let own_bytes = self.memory_bytes();
        // An emptied store accepts values, whatever else the process holds.
        let is_small = own_bytes < self.sixteenths(1) && !self.is_loading();
        own_bytes + self.reserved_bytes() + if is_small { 0 } else { self.memory.other_bytes }
    }

    /// Returns the memory that is set aside, so that no delete takes more than 9/8 of the limit.
    fn reserved_bytes(&self) -> usize {
        self.store.delete_bytes().saturating_sub(self.sixteenths(2))
    }

    /// Returns a share of the limit.
    fn sixteenths(&self, count: usize) -> usize {
        (self.config.max_memory_bytes / 16).saturating_mul(count)
    }
}
