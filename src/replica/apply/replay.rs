//! Keeps a start within a memory limit that is lower than the one under which the data was written.
//!
//! ```text
//!   load and replay ── the history outgrows its room ──> survey the rest of the log for reads of the past
//!                   ──> go on, and drop the oldest history ──> log that compaction ──> serve, take a snapshot
//! ```
//!
//! Only a sole voter can do so, because it knows that its compaction will be the next command. Until that
//! is applied, its store is ahead of its log: it starts no request, changes no member, and takes no snapshot.
//! Any other member loads all, and warns.

use super::Applier;
use crate::raft::Raft;
use crate::replica::action::Event;
use crate::replica::capacity::Capacity;
use crate::replica::config::Config;
use crate::replica::context::Context;
use crate::store::PastReads;
use crate::types::{Command, Entry, EntryBuilder, EntryKind, Index};

/// The start of a sole voter.
#[derive(Debug)]
pub(super) struct Replay {
    /// The entry with which it ends.
    last: Index,
    stage: Stage,
    reads: PastReads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The history has had room so far.
    Fitting,
    /// The log is being read, while the store waits.
    Surveying,
    /// `reads` is complete.
    Surveyed,
    /// The store has a compaction that the log lacks.
    Dropped,
    /// That compaction is the entry `last`.
    Logged,
}

impl<R> Applier<R> {
    /// Allows the store to drop history until it has the recovered log, if this server is the only voter.
    pub(crate) fn begin_replay(&mut self, raft: &Raft, config: &Config) {
        // Restored copies compare their stores.
        if raft.is_sole_voter() && config.start.restored.is_none() {
            let last = raft.outline().last.index;
            let reads = PastReads::default();
            self.replay = Some(Replay { last, stage: Stage::Fitting, reads });
        }
    }

    /// Returns whether requests, snapshots and changes of the members must wait for the end of that.
    pub(crate) fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Returns whether loading and apply must wait for the survey.
    pub(crate) fn is_surveying(&self) -> bool {
        self.replay.as_ref().is_some_and(|it| it.stage == Stage::Surveying)
    }

    /// Returns whether the store lacks history that the applied entries would have left.
    pub(super) fn is_ahead_of_log(&self) -> bool {
        self.replay.as_ref().is_some_and(|it| matches!(it.stage, Stage::Dropped | Stage::Logged))
    }

    /// Checks the size of the store after a piece of a snapshot or a whole entry. Returns the first entry to
    /// read for a survey, if one begins.
    pub(crate) fn fit_history(
        &mut self,
        capacity: &Capacity,
        cx: &mut Context<'_, R>,
    ) -> Option<Index> {
        let max_memory_bytes = cx.config.max_memory_bytes;
        let applied = self.applied.index;
        if let Some(replay) = self.replay.as_mut().filter(|it| it.stage != Stage::Logged)
            && let room_bytes = capacity.history_room_bytes(&self.store, max_memory_bytes)
            && self.store.readable_history_bytes() > room_bytes
        {
            if replay.stage == Stage::Fitting && applied < replay.last {
                replay.stage = Stage::Surveying;
                return Some(applied.next());
            } else if self.store.drop_history(room_bytes / 8 * 7, &replay.reads, applied) {
                replay.stage = Stage::Dropped;
            }
        }
        if !self.is_oversized && self.store.memory_bytes() > max_memory_bytes {
            let key_bytes = self.store.present_bytes();
            let history_bytes = self.store.readable_history_bytes();
            self.is_oversized = key_bytes + history_bytes > max_memory_bytes;
            if self.is_oversized {
                cx.output.event(Event::Oversized { key_bytes, history_bytes, max_memory_bytes });
            }
        }
        None
    }

    /// Takes the next entries of the survey. Returns the first one that is still to be read.
    pub(crate) fn survey(&mut self, entries: &[Entry]) -> Option<Index> {
        let replay = self.replay.as_mut().expect("a replay outlasts its survey");
        entries.iter().for_each(|entry| replay.reads.push(entry));
        let next = entries.last().expect("a read has entries").index().next();
        if next > replay.last {
            replay.stage = Stage::Surveyed;
        }
        (next <= replay.last).then_some(next)
    }

    /// Ends a replay whose last entry is applied, or logs its compaction first.
    pub(crate) fn end_replay(&mut self, cx: &mut Context<'_, R>) {
        let Some(replay) = self.replay.as_mut().filter(|it| self.applied.index >= it.last) else {
            return;
        };
        if replay.stage != Stage::Dropped {
            self.replay = None;
            return;
        }
        let compact = Command::Compact(self.store.compacted());
        let mut entry = EntryBuilder::new(EntryKind::Commands, compact.len_bytes());
        entry.push(&compact);
        if let Ok(index) = cx.raft.propose(entry) {
            replay.last = index;
            replay.stage = Stage::Logged;
            self.is_oversized = true;
            cx.output.event(Event::HistoryDropped(self.store.compacted()));
        }
    }

    /// Returns true, once, when an oversized store fits again. The files need a snapshot to follow it.
    pub(crate) fn has_shrunk(&mut self, capacity: &Capacity, config: &Config) -> bool {
        let has_shrunk = self.is_oversized
            && self.store.memory_bytes() <= config.max_memory_bytes
            && self.store.readable_history_bytes()
                <= self.max_history_bytes(config.max_memory_bytes, capacity, config);
        self.is_oversized &= !has_shrunk;
        has_shrunk
    }
}
