//! Keeps the memory of the process within its limit.
//!
//! The used memory is that of the store and the log, and whatever else the kernel counted at the
//! driver's last report. As it grows, a member takes these steps:
//!
//! | of the limit | step |
//! |---|---|
//! | any | defragments a store that deletes have left smaller than its gaps |
//! | 7/8, scarce | writes a snapshot without pauses, and keeps less of the log |
//! | 1, full | makes new values wait |
//! | 1, and nothing is being freed | defragments the store; the leader compacts all history |
//! | 9/8, exceeded | accepts and applies no entries until its snapshot is written |
//!
//! A follower at the last step falls behind, and catches up after its snapshot (`node/deferral.rs`). Waiting
//! values fail once the memory has been full for two seconds with nothing being freed.
//!
//! Keys may take 7/8 of the limit. The history gives way to them, down to 1/32 of the limit, and to running
//! snapshots and backups (`upkeep`). An operator can limit the keys further (`quota`).
//!
//! A delete needs memory until it is compacted, and for a tiny value more than it frees. So the memory for a
//! delete of all keys counts as used, as far as it exceeds 1/8 of the limit. Otherwise the delete that should
//! relieve a full store could get the process killed.
//!
//! A limit under 256 MiB would leave keys little room beside the program itself, so the driver
//! charges at most 1/8 of the limit for [`BASE_BYTES`]. The process can then exceed its limit by up
//! to 32 MiB before values wait: with a limit of 128 MiB, they wait at 144 MiB.
//!
//! Far from the limit, the store is defragmented once its gaps exceed the remaining data by 32 MiB.

use super::Capacity;
use crate::raft::Raft;
use crate::replica::peers::Peers;
use crate::store::{Reader, Store};

/// The most memory that a byte of a write needs once it is applied. Tiny keys need this much.
const WRITE_FACTOR: usize = 8;
/// The time for which the memory is full with nothing being freed before all history is given up.
/// The buffers of a burst of calls are free again by then.
const LAST_RESORT_MS: u64 = 500;
/// The time after which new values then fail instead of waiting.
const EXHAUSTED_MS: u64 = 2_000;
/// The memory of a busy server without any key.
pub(crate) const BASE_BYTES: usize = 32 << 20;

/// The used memory in relation to its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    Low,
    /// Above 7/8 of the limit.
    Scarce,
    /// Above the limit.
    Full,
    /// Above 9/8 of the limit.
    Exceeded,
}

/// The memory of the store and the log at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    own_bytes: usize,
    /// The further memory that a delete of all keys needs.
    delete_bytes: usize,
    /// The store is being loaded from a snapshot.
    is_loading: bool,
}

impl Usage {
    pub(crate) fn of(store: &Store, raft: &Raft, is_loading: bool) -> Usage {
        let own_bytes = store.memory_bytes() + raft.memory_bytes();
        Usage { own_bytes, delete_bytes: store.delete_bytes(), is_loading }
    }

    pub(crate) fn own_bytes(self) -> usize {
        self.own_bytes
    }

    /// Returns the size that counts for writes of `len_bytes`, which may copy `copied_bytes` of present
    /// values. A copy takes far less than `WRITE_FACTOR` times its size, so only a part of it counts.
    pub(crate) fn pending_bytes(len_bytes: usize, copied_bytes: usize) -> usize {
        len_bytes + copied_bytes / (WRITE_FACTOR / 2)
    }
}

/// The state of the memory.
#[derive(Debug, Default)]
pub(super) struct Memory {
    max_bytes: usize,
    /// The resident memory beside the store and the log: code, buffers, and gaps between values.
    other_bytes: usize,
    /// The most memory that a snapshot or a backup keeps on any member.
    spared_bytes: usize,
    /// The last time at which the memory was not full, or some was being freed.
    relieved_at_ms: u64,
    /// The time since then, as of the last check.
    stuck_ms: u64,
    /// The bytes that the store had freed when defragmentation last began.
    defragmented_bytes: usize,
}

impl Memory {
    pub(super) fn new(max_bytes: usize) -> Memory {
        Memory { max_bytes, ..Memory::default() }
    }

    fn used_bytes(&self, Usage { own_bytes, delete_bytes, is_loading }: Usage) -> usize {
        // An emptied store accepts values, whatever else the process holds.
        let is_small = own_bytes < self.sixteenths(1) && !is_loading;
        own_bytes + self.reserved_bytes(delete_bytes) + if is_small { 0 } else { self.other_bytes }
    }

    /// Returns the memory of the keys, and that which is set aside for their delete.
    fn key_bytes(&self, store: &Store) -> usize {
        store.present_bytes() + self.reserved_bytes(store.delete_bytes())
    }

    /// Returns the memory that is set aside, so that no delete takes more than 9/8 of the limit.
    fn reserved_bytes(&self, delete_bytes: usize) -> usize {
        delete_bytes.saturating_sub(self.sixteenths(2))
    }

    /// Returns the memory above which the pressure is [`Pressure::Scarce`]. The keys may take this much.
    fn scarce_bytes(&self) -> usize {
        self.sixteenths(14)
    }

    /// Returns the memory above which the pressure is [`Pressure::Exceeded`].
    fn exceeded_bytes(&self) -> usize {
        self.sixteenths(18)
    }

    /// Returns a share of the limit.
    fn sixteenths(&self, count: usize) -> usize {
        (self.max_bytes / 16).saturating_mul(count)
    }
}

impl Capacity {
    /// Notes the resident memory of the process. Call it every few milliseconds under load.
    pub(crate) fn resident_memory(&mut self, bytes: usize, usage: Usage) {
        self.memory.other_bytes = bytes.saturating_sub(usage.own_bytes);
    }

    /// Returns the memory of the process, as of the driver's last report.
    pub(crate) fn process_bytes(&self, usage: Usage) -> usize {
        usage.own_bytes + self.memory.other_bytes
    }

    /// Returns the used memory that no compaction can free. New values are refused for good only when this is above
    /// 7/8 of the limit, so a warning at a lower share always comes first.
    pub(crate) fn occupied_bytes(&self, store: &Store, usage: Usage) -> usize {
        self.memory.used_bytes(usage).saturating_sub(store.readable_history_bytes())
    }

    pub(crate) fn pressure(&self, usage: Usage) -> Pressure {
        match self.memory.used_bytes(usage) {
            bytes if bytes <= self.memory.scarce_bytes() => Pressure::Low,
            bytes if bytes <= self.memory.sixteenths(16) => Pressure::Scarce,
            bytes if bytes <= self.memory.exceeded_bytes() => Pressure::Full,
            _ => Pressure::Exceeded,
        }
    }

    /// Returns whether this server has no memory for new values until keys are deleted.
    pub(super) fn is_exhausted(&self, store: &Store) -> bool {
        self.memory.key_bytes(store) > self.memory.scarce_bytes()
            || self.memory.stuck_ms >= EXHAUSTED_MS
    }

    /// Returns whether over 3/4 of the limit is [occupied](Capacity::occupied_bytes). That includes the program and its
    /// buffers, which can take most of a small limit.
    pub(crate) fn is_nearly_exhausted(&self, store: &Store, usage: Usage) -> bool {
        self.occupied_bytes(store, usage) > self.memory.sixteenths(12)
    }

    /// Returns whether new values are refused in this moment, while writes of [`Usage::pending_bytes`]
    /// are admitted and not applied.
    pub(crate) fn lacks_memory(
        &self,
        store: &Store,
        usage: Usage,
        pending_bytes: usize,
        now_ms: u64,
    ) -> bool {
        let free_bytes = self.memory.sixteenths(17).saturating_sub(self.memory.used_bytes(usage));
        now_ms < self.refusal.until_ms && !self.is_refused_by_quota()
            || self.is_exhausted(store)
            || self.pressure(usage) >= Pressure::Full
            || pending_bytes > free_bytes / WRITE_FACTOR
    }

    /// Returns whether a call may take this much memory beside the budgets.
    pub(crate) fn has_memory_for(&self, bytes: usize, usage: Usage) -> bool {
        self.memory.used_bytes(usage).saturating_add(bytes) <= self.memory.exceeded_bytes()
    }

    /// Returns the memory that the keys leave for the history, under a limit of `max_bytes`.
    pub(crate) fn history_room_bytes(&self, store: &Store, max_bytes: usize) -> usize {
        let memory = Memory { max_bytes, ..self.memory };
        if memory.stuck_ms >= LAST_RESORT_MS {
            return 0;
        }
        // Buffers come and go, and must not cost much history.
        let taken_bytes = memory.key_bytes(store) + memory.other_bytes.min(memory.sixteenths(2));
        let taken_bytes = taken_bytes + memory.spared_bytes.saturating_sub(memory.sixteenths(1));
        memory.scarce_bytes().saturating_sub(taken_bytes).max(memory.sixteenths(1) / 2)
    }

    /// Notes the memory that snapshots and backups keep, here and on the peers. Returns this member's, in
    /// steps that are worth a message.
    pub(crate) fn note_spared(&mut self, store: &Store, peers: &Peers) -> u64 {
        let reported = peers.connected().filter_map(|id| peers.profile_of(id));
        let own_bytes = store.spared_bytes();
        let step_bytes = (self.memory.sixteenths(1) / 4).max(1);
        self.memory.spared_bytes = reported
            .map(|it| it.spared_bytes as usize)
            .fold(own_bytes, usize::max)
            .min(self.memory.max_bytes);
        (own_bytes / step_bytes * step_bytes) as u64
    }

    /// Frees memory by the steps that need no entry in the log. Returns whether the store must be
    /// defragmented, which it never is while it `is_trimming`.
    pub(crate) fn relieve_memory(
        &mut self,
        store: &mut Store,
        pressure: Pressure,
        is_freeing: bool,
        is_trimming: bool,
        now_ms: u64,
    ) -> bool {
        let memory = &mut self.memory;
        let is_stuck = pressure >= Pressure::Full && !is_freeing;
        if !is_stuck {
            memory.relieved_at_ms = now_ms;
        }
        memory.stuck_ms = now_ms.saturating_sub(memory.relieved_at_ms);
        // Slow readers lose their views before all clients lose the history.
        if memory.stuck_ms >= LAST_RESORT_MS / 2 || pressure == Pressure::Exceeded {
            store.end_views(Reader::Backup, memory.sixteenths(1) / 8);
        }
        let (gap_bytes, due_bytes) = if pressure == Pressure::Low {
            // Defragmentation then copies fewer bytes than were freed.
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
