//! Lets a server start with a lower memory limit than its data was written under, by dropping old
//! history while it replays its log.
//!
//! ```text
//!   load and replay ── the history exceeds its limit ──> scan the rest of the log for reads of old revisions
//!                   ──> continue, dropping the oldest history ──> log that compaction ──> serve, take a snapshot
//! ```
//!
//! The scan finds the logged transactions that read an old revision. The history that they read is
//! kept, or they would have another result than when they were first applied.
//!
//! Only a sole voter can do this, because only it can be sure that its compaction will be the next
//! command in the log. Until that command is applied, the store is ahead of the log, so the server
//! starts no request, changes no member, and takes no snapshot. Any other member loads all its
//! data, and logs a warning.

use super::StoreApplier;
use crate::raft::Raft;
use crate::replica::action::ReplicaEvent;
use crate::replica::capacity::CapacityMonitor;
use crate::replica::config::ReplicaConfig;
use crate::replica::context::ReplicaContext;
use crate::store::HistoricalReads;
use crate::types::{Command, Entry, EntryBuilder, EntryKind, Index};

/// The state of the log replay at startup, on a server that is its cluster's only voter. Such a
/// server may drop old revisions during the replay, so that it can start under a lower memory limit
/// than its data was written with.
#[derive(Debug)]
pub(super) struct StartupReplay {
    /// The index of the entry whose application ends the startup replay: the last recovered entry,
    /// or the compaction that is proposed afterwards if old revisions were dropped.
    last: Index,
    stage: LogReplayStage,
    /// The old revisions that transactions in the rest of the log read. They must not be dropped to
    /// save memory, or those transactions would have other results than before the restart.
    reads: HistoricalReads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogReplayStage {
    /// The old revisions replayed so far fit into the memory limit, so none had to be dropped.
    Fitting,
    /// The rest of the log is being scanned for reads of old revisions. Loading and apply wait.
    Scanning,
    /// The rest of the log has been searched for transactions that read old revisions, and `reads`
    /// lists them. All other old revisions may now be dropped to save memory.
    Scanned,
    /// Old revisions were dropped to save memory. A matching compaction must still be proposed, so
    /// that the log yields the same store.
    Dropped,
    /// The compaction that matches the dropped revisions was proposed, as the entry at index
    /// `last`. The replay ends once that is applied.
    Logged,
}

impl<R> StoreApplier<R> {
    /// Allows the store to drop old revisions while it replays the log at startup, if they would
    /// exceed the memory limit. Only a sole voter may do so, because only it can be sure that the
    /// matching compaction will be the next command in the log.
    pub(crate) fn begin_replay(&mut self, raft: &Raft, config: &ReplicaConfig) {
        // Servers that were restored from a backup compare the hashes of their stores to check that
        // they have the same data. So they must not drop old revisions.
        if raft.is_sole_voter() && config.start.restored.is_none() {
            let last = raft.summary().last.index;
            let reads = HistoricalReads::default();
            self.replay = Some(StartupReplay { last, stage: LogReplayStage::Fitting, reads });
        }
    }

    /// Returns whether the startup replay is in progress. Requests, snapshots and membership
    /// changes wait for its end.
    pub(crate) fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Returns whether the log is being scanned for reads of old revisions. Loading and apply must
    /// wait for the scan.
    pub(crate) fn is_scanning(&self) -> bool {
        self.replay.as_ref().is_some_and(|replay| replay.stage == LogReplayStage::Scanning)
    }

    /// Returns whether the startup replay has dropped old revisions to save memory, and the
    /// matching compaction entry is not applied yet. The store then differs from what the log alone
    /// would yield.
    pub(super) fn is_ahead_of_log(&self) -> bool {
        self.replay.as_ref().is_some_and(|replay| {
            matches!(replay.stage, LogReplayStage::Dropped | LogReplayStage::Logged)
        })
    }

    /// Drops history if it exceeds its memory limit during a replay, and warns once if the store is
    /// still too large. Call it after each snapshot chunk and each whole entry. If the rest of the
    /// log must be scanned first, returns the index at which that scan starts.
    pub(crate) fn fit_history(
        &mut self,
        capacity: &CapacityMonitor,
        cx: &mut ReplicaContext<'_, R>,
    ) -> Option<Index> {
        let max_memory_bytes = cx.config.max_memory_bytes;
        let applied = self.applied.index;

        if let Some(replay) =
            self.replay.as_mut().filter(|active| active.stage != LogReplayStage::Logged)
            && let space_bytes = capacity.history_limit_bytes(&self.store, max_memory_bytes)
            && self.store.readable_history_bytes() > space_bytes
        {
            if replay.stage == LogReplayStage::Fitting && applied < replay.last {
                replay.stage = LogReplayStage::Scanning;
                return Some(applied.next());
            } else if self.store.drop_history(space_bytes / 8 * 7, &replay.reads, applied) {
                replay.stage = LogReplayStage::Dropped;
            }
        }

        if !self.is_oversized && self.store.memory_bytes() > max_memory_bytes {
            let key_bytes = self.store.present_bytes();
            let history_bytes = self.store.readable_history_bytes();
            self.is_oversized = key_bytes + history_bytes > max_memory_bytes;
            if self.is_oversized {
                cx.output.event(ReplicaEvent::Oversized {
                    key_bytes,
                    history_bytes,
                    max_memory_bytes,
                });
            }
        }
        None
    }

    /// Scans the next entries of the log for reads of old revisions. Returns the next index to
    /// read, or `None` if the scan is complete.
    pub(crate) fn scan_entries(&mut self, entries: &[Entry]) -> Option<Index> {
        let replay = self.replay.as_mut().expect("a replay outlasts its survey");
        for entry in entries {
            replay.reads.push(entry);
        }
        let next = entries.last().expect("a read has entries").index().next();
        if next > replay.last {
            replay.stage = LogReplayStage::Scanned;
        }
        if next <= replay.last { Some(next) } else { None }
    }

    /// Ends the log replay at startup once all recovered entries are applied. If the replay has
    /// dropped old revisions to save memory, first proposes a compaction of those revisions, so
    /// that the log yields the same store.
    pub(crate) fn end_replay(&mut self, cx: &mut ReplicaContext<'_, R>) {
        let Some(replay) = self.replay.as_mut().filter(|active| self.applied.index >= active.last)
        else {
            return;
        };
        if replay.stage != LogReplayStage::Dropped {
            self.replay = None;
            return;
        }

        let compact = Command::Compact(self.store.compacted());
        let mut entry = EntryBuilder::new(EntryKind::Commands, compact.len_bytes());
        entry.push(&compact);
        if let Ok(index) = cx.raft.propose(entry) {
            replay.last = index;
            replay.stage = LogReplayStage::Logged;
            self.is_oversized = true;
            cx.output.event(ReplicaEvent::HistoryDropped(self.store.compacted()));
        }
    }

    /// Returns true, once, when the store fits into its memory limit again after the data loaded
    /// from disk has exceeded it. The caller must then take a snapshot, or the next start would
    /// load the same excess data again.
    pub(crate) fn take_has_shrunk(
        &mut self,
        capacity: &CapacityMonitor,
        config: &ReplicaConfig,
    ) -> bool {
        let has_shrunk = self.is_oversized
            && self.store.memory_bytes() <= config.max_memory_bytes
            && self.store.readable_history_bytes()
                <= self.max_history_bytes(config.max_memory_bytes, capacity, config);
        self.is_oversized &= !has_shrunk;
        has_shrunk
    }
}
