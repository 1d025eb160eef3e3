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

/// The state of a sole voter's log replay at startup, during which it may drop history to fit its
/// memory limit.
#[derive(Debug)]
pub(super) struct StartupReplay {
    /// The replay ends when the entry at this index is applied.
    last: Index,
    stage: LogReplayStage,
    /// The old revisions that the remaining entries read. Their history must not be dropped.
    reads: HistoricalReads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogReplayStage {
    /// The history has fit into memory so far, so none was dropped.
    Fitting,
    /// The rest of the log is being scanned for reads of old revisions. Loading and apply wait.
    Scanning,
    /// The scan is done, so `reads` is complete.
    Scanned,
    /// History was dropped, but that compaction is not in the log yet.
    Dropped,
    /// The compaction was proposed, as the entry at index `last`.
    Logged,
}

impl<R> StoreApplier<R> {
    /// Allows the store to drop history until the recovered log is applied, if this server is the
    /// only voter.
    pub(crate) fn begin_replay(&mut self, raft: &Raft, config: &ReplicaConfig) {
        // Servers that were restored from a backup compare the hashes of their stores, so they must
        // keep all history.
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

    /// Returns whether the store has dropped history for which no compaction entry is applied yet.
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

    /// Ends the replay once its last entry is applied. If history was dropped, first proposes the
    /// matching compaction.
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

    /// Returns true, once, when an oversized store fits into its memory limit again. The caller
    /// must then take a snapshot, or the next start would load the oversized data again.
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
