//! Keeps the memory of the process within its limit.
//!
//! The used memory is that of the store and the log, plus the rest of the resident memory at the
//! driver's last measurement. As it grows, a member takes these steps:
//!
//! | share of the limit | step |
//! |---|---|
//! | any | defragments the store if deletes have left more gaps than data |
//! | 7/8, near the limit | writes snapshots without pauses, and keeps less of the log in memory |
//! | 1, full | makes puts wait |
//! | 1, and nothing is being freed | defragments the store; the leader compacts all history |
//! | 9/8, exceeded | accepts and applies no entries until its snapshot is written |
//!
//! A follower at the last step falls behind, and catches up after its snapshot
//! (`node/put_backpressure.rs`). Waiting puts fail once the memory has been full for two seconds
//! with nothing being freed.
//!
//! Keys may take 7/8 of the limit. A running snapshot or backup *pins* memory: the overwritten
//! values that it has yet to read cannot be freed. The history is compacted to make space for the
//! keys and the pinned memory, down to 1/32 of the limit (`apply/maintenance.rs`). An operator can
//! limit the keys further (`quota.rs`).
//!
//! A delete needs memory for its tombstone until it is compacted, and for a tiny value that is more
//! than it frees. So the memory for a delete of all keys counts as used, as far as it exceeds 1/8
//! of the limit. Otherwise the delete that should relieve a full store could get the process
//! killed.
//!
//! A limit under 256 MiB would leave little space for keys beside the program itself, so the driver
//! charges at most 1/8 of the limit for [`BASE_BYTES`]. The process can then exceed its limit by up
//! to 32 MiB before puts wait: with a limit of 128 MiB, they wait at 144 MiB.
//!
//! Far from the limit, the store is defragmented once its gaps exceed the remaining data by 32 MiB.

use super::CapacityMonitor;
use crate::raft::Raft;
use crate::replica::peers::PeerTable;
use crate::store::{ReaderKind, Store};

/// The most bytes of memory that one byte of a write needs once it is applied. Tiny keys reach this
/// factor.
const WRITE_AMPLIFICATION: usize = 8;
/// All history is compacted once the memory has been full for this long with nothing being freed.
/// The delay lets a burst of calls release its buffers first.
const LAST_RESORT_MS: u64 = 500;
/// Puts fail instead of waiting once the memory has been full for this long with nothing being
/// freed.
const EXHAUSTED_MS: u64 = 2_000;
/// The memory that a server under load needs even if its store is empty, for the program and its
/// buffers.
pub(crate) const BASE_BYTES: usize = 32 << 20;

/// The used memory in relation to its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MemoryPressure {
    Normal,
    /// Above 7/8 of the limit.
    NearLimit,
    /// Above the limit.
    Full,
    /// Above 9/8 of the limit.
    Exceeded,
}

/// The current memory use of the store and the in-memory Raft log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryUsage {
    /// The memory of the store and the in-memory log.
    own_bytes: usize,
    /// The extra memory that a delete of all keys would need for its tombstones. Part of it counts
    /// as used, so that emptying a full store cannot get the process killed.
    delete_bytes: usize,
    /// The store is being loaded from a snapshot.
    is_loading: bool,
}

impl MemoryUsage {
    /// Measures the memory of the store and of the in-memory Raft log. `is_loading` is false;
    /// `with_loading` sets it while a snapshot is being loaded.
    pub(crate) fn of(store: &Store, raft: &Raft) -> MemoryUsage {
        let own_bytes = store.memory_bytes() + raft.memory_bytes();
        MemoryUsage { own_bytes, delete_bytes: store.delete_all_bytes(), is_loading: false }
    }

    pub(crate) fn with_loading(self, is_loading: bool) -> MemoryUsage {
        MemoryUsage { is_loading, ..self }
    }

    pub(crate) fn own_bytes(self) -> usize {
        self.own_bytes
    }

    /// Returns the size with which unapplied writes count against the free memory. `len_bytes` is
    /// their encoded size, and `copied_bytes` the size of the existing values that they may copy
    /// (puts with `ignore_value`). Only a quarter of the latter counts, because the memory check
    /// multiplies the result by `WRITE_AMPLIFICATION`, which is too high for a copied value.
    pub(crate) fn pending_bytes(len_bytes: usize, copied_bytes: usize) -> usize {
        len_bytes + copied_bytes / (WRITE_AMPLIFICATION / 2)
    }
}

/// The memory limit, and the measurements that are compared with it.
#[derive(Debug, Default)]
pub(super) struct MemoryState {
    max_bytes: usize,
    /// The resident memory beside the store and the log: code, buffers, and gaps between values.
    other_bytes: usize,
    /// The most memory that a running snapshot or backup keeps from being freed, on any member.
    pinned_bytes: usize,
    /// The last time at which the memory was below its limit, or background work was freeing some.
    /// `stuck_ms` counts from here.
    relieved_at_ms: u64,
    /// How long the memory has been above its limit with no background work freeing any. As this
    /// grows, slow reads are cancelled, then all history is compacted, and finally puts fail
    /// instead of waiting.
    stuck_ms: u64,
    /// The value of `Store::freed_bytes` when the last defragmentation began. The next one is
    /// worthwhile only after the store has freed enough beyond that.
    defragmented_bytes: usize,
}

impl MemoryState {
    pub(super) fn new(max_bytes: usize) -> MemoryState {
        MemoryState { max_bytes, ..MemoryState::default() }
    }

    /// Returns the memory that counts against the limit.
    fn used_bytes(
        &self,
        MemoryUsage { own_bytes, delete_bytes, is_loading }: MemoryUsage,
    ) -> usize {
        // While the store and the log take under 1/16 of the limit, ignore the rest of the
        // process's memory, such as code and buffers. Otherwise a nearly empty store could reject
        // puts, and no delete could fix that.
        let is_small = own_bytes < self.sixteenths(1) && !is_loading;
        own_bytes + self.reserved_bytes(delete_bytes) + if is_small { 0 } else { self.other_bytes }
    }

    /// Returns the memory of the keys, plus the memory that is reserved for deleting them.
    fn key_bytes(&self, store: &Store) -> usize {
        store.present_bytes() + self.reserved_bytes(store.delete_all_bytes())
    }

    /// Returns the memory to keep free for a delete whose tombstones need `delete_bytes`. The
    /// process may exceed its memory limit by 1/8, so only the amount beyond that eighth is
    /// reserved.
    fn reserved_bytes(&self, delete_bytes: usize) -> usize {
        delete_bytes.saturating_sub(self.sixteenths(2))
    }

    /// Returns the memory above which the pressure is [`MemoryPressure::NearLimit`]. The keys may
    /// take this much.
    fn near_limit_bytes(&self) -> usize {
        self.sixteenths(14)
    }

    /// Returns the memory above which the pressure is [`MemoryPressure::Exceeded`].
    fn exceeded_bytes(&self) -> usize {
        self.sixteenths(18)
    }

    /// Returns `count` sixteenths of the memory limit.
    fn sixteenths(&self, count: usize) -> usize {
        (self.max_bytes / 16).saturating_mul(count)
    }
}

impl CapacityMonitor {
    /// Records the resident memory of the process. Call it every few milliseconds under load.
    pub(crate) fn set_resident_memory(&mut self, bytes: usize, usage: MemoryUsage) {
        self.memory.other_bytes = bytes.saturating_sub(usage.own_bytes);
    }

    /// Returns the memory of the process, as of the driver's last report.
    pub(crate) fn process_bytes(&self, usage: MemoryUsage) -> usize {
        usage.own_bytes + self.memory.other_bytes
    }

    /// Returns the used memory that no compaction can free. Puts are rejected permanently only when
    /// this exceeds 7/8 of the limit, so a warning at a lower share always comes first.
    pub(crate) fn occupied_bytes(&self, store: &Store, usage: MemoryUsage) -> usize {
        self.memory.used_bytes(usage).saturating_sub(store.readable_history_bytes())
    }

    pub(crate) fn pressure(&self, usage: MemoryUsage) -> MemoryPressure {
        match self.memory.used_bytes(usage) {
            bytes if bytes <= self.memory.near_limit_bytes() => MemoryPressure::Normal,
            bytes if bytes <= self.memory.sixteenths(16) => MemoryPressure::NearLimit,
            bytes if bytes <= self.memory.exceeded_bytes() => MemoryPressure::Full,
            _ => MemoryPressure::Exceeded,
        }
    }

    /// Returns whether this server has no memory for puts until keys are deleted.
    pub(super) fn is_exhausted(&self, store: &Store) -> bool {
        self.memory.key_bytes(store) > self.memory.near_limit_bytes()
            || self.memory.stuck_ms >= EXHAUSTED_MS
    }

    /// Returns whether over 3/4 of the limit is [occupied](CapacityMonitor::occupied_bytes). That
    /// includes the program and its buffers, which can take most of a small limit.
    pub(crate) fn is_nearly_exhausted(&self, store: &Store, usage: MemoryUsage) -> bool {
        self.occupied_bytes(store, usage) > self.memory.sixteenths(12)
    }

    /// Returns whether there is no memory for another put right now. `pending_bytes` is the
    /// [size](MemoryUsage::pending_bytes) of the writes that are admitted but not yet applied.
    pub(crate) fn lacks_memory(
        &self,
        store: &Store,
        usage: MemoryUsage,
        pending_bytes: usize,
        now_ms: u64,
    ) -> bool {
        let free_bytes = self.memory.sixteenths(17).saturating_sub(self.memory.used_bytes(usage));
        now_ms < self.rejection.until_ms && !self.is_rejected_by_quota()
            || self.is_exhausted(store)
            || self.pressure(usage) >= MemoryPressure::Full
            || pending_bytes > free_bytes / WRITE_AMPLIFICATION
    }

    /// Returns whether a call may allocate `bytes` outside the service's budgets without taking the
    /// process above 9/8 of the limit.
    pub(crate) fn has_memory_for(&self, bytes: usize, usage: MemoryUsage) -> bool {
        self.memory.used_bytes(usage).saturating_add(bytes) <= self.memory.exceeded_bytes()
    }

    /// Returns the memory that the keys leave for the history, under a limit of `max_bytes`.
    pub(crate) fn history_limit_bytes(&self, store: &Store, max_bytes: usize) -> usize {
        let memory = MemoryState { max_bytes, ..self.memory };
        if memory.stuck_ms >= LAST_RESORT_MS {
            return 0;
        }

        // The memory outside the store reduces the space for the history by at most 1/8 of the
        // limit. Much of it is short-lived buffers, and a burst of calls should not cause a large
        // compaction.
        let taken_bytes = memory.key_bytes(store) + memory.other_bytes.min(memory.sixteenths(2));
        let taken_bytes = taken_bytes + memory.pinned_bytes.saturating_sub(memory.sixteenths(1));
        memory.near_limit_bytes().saturating_sub(taken_bytes).max(memory.sixteenths(1) / 2)
    }

    /// Records the largest amount of overwritten values that running snapshots and backups keep in
    /// memory on any member. The history is shortened to make space for it. Returns this server's
    /// own amount, to be sent to the peers. That is rounded down to 1/64 of the memory limit, so
    /// that small changes cause no message.
    pub(crate) fn update_pinned_bytes(&mut self, store: &Store, peers: &PeerTable) -> u64 {
        let reported = peers.connected().filter_map(|id| peers.info_of(id));
        let own_bytes = store.pinned_bytes();
        let step_bytes = (self.memory.sixteenths(1) / 4).max(1);
        self.memory.pinned_bytes = reported
            .map(|peer_info| peer_info.pinned_bytes as usize)
            .fold(own_bytes, usize::max)
            .min(self.memory.max_bytes);
        (own_bytes / step_bytes * step_bytes) as u64
    }

    /// Reacts to memory pressure with the local measures, which need no Raft entry: cancels slow
    /// reads and backups, and decides on defragmentation. Returns whether the caller must start to
    /// defragment the store.
    ///
    /// `is_freeing` says that background work, such as a snapshot, will soon free memory.
    /// `is_trimming` says that the store is still freeing compacted history or defragmenting; the
    /// result is then false.
    pub(crate) fn relieve_memory(
        &mut self,
        store: &mut Store,
        pressure: MemoryPressure,
        is_freeing: bool,
        is_trimming: bool,
        now_ms: u64,
    ) -> bool {
        let memory = &mut self.memory;
        let is_stuck = pressure >= MemoryPressure::Full && !is_freeing;
        if !is_stuck {
            memory.relieved_at_ms = now_ms;
        }
        memory.stuck_ms = now_ms.saturating_sub(memory.relieved_at_ms);

        // The memory stays full, or is far above its limit. Cancel the slow reads and backups that
        // keep compacted versions in memory. This happens before all history is compacted at
        // `LAST_RESORT_MS`, because that would affect all clients.
        if memory.stuck_ms >= LAST_RESORT_MS / 2 || pressure == MemoryPressure::Exceeded {
            store.cancel_views(ReaderKind::Backup, memory.sixteenths(1) / 8);
        }

        // Freed values leave gaps in the heap, which show up as resident memory outside the store.
        // Defragment once that memory exceeds `gap_bytes`, and the store has freed more than
        // `due_bytes` since the last defragmentation.
        let (gap_bytes, due_bytes) = if pressure == MemoryPressure::Normal {
            // Far from the memory limit, wait until the freed bytes exceed the live data.
            // Defragmentation then copies fewer bytes than were freed, so its cost is amortized.
            (store.memory_bytes() + BASE_BYTES, store.memory_bytes().max(BASE_BYTES))
        } else {
            (memory.sixteenths(if is_stuck { 1 } else { 4 }), memory.sixteenths(1) / 2)
        };

        let freed_bytes = store.freed_bytes() - memory.defragmented_bytes;
        let defragments = memory.other_bytes > gap_bytes && freed_bytes > due_bytes && !is_trimming;
        if defragments {
            memory.defragmented_bytes += freed_bytes;
        }
        defragments
    }
}
