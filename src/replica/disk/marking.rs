//! Decides when the end mark is written, and when the log waits for it. The end mark is a separate file that records how far the log reaches, so that recovery can distinguish a lost tail from a torn write (`storage/end_mark.rs`).
//!
//! | the mark is written | the log |
//! |---|---|
//! | within 100 ms after a block | does not wait |
//! | after the first block of a segment | acknowledges that block only after the mark is written |
//! | after each block, while the server stops | acknowledges each block only after the mark is written |
//! | once a leader reveals that entries are lost | never continues; the server then stops to heal |
//!
//! The log does not wait for the mark if the disk has no space for the mark's file.

use super::Persistence;
use crate::replica::action::{Action, DiskQueue};
use crate::replica::output::Output;
use crate::types::Index;

/// The delay of the end mark, so that one write of it covers several log blocks. The next housekeeping adds at most 25 ms.
const DELAY_MS: u64 = 65;

/// Tracks when the log's end mark must be written next.
#[derive(Debug, Default)]
pub(super) struct Marking {
    /// The time at which the next mark is due, if the log has blocks beyond the current mark.
    due_ms: Option<u64>,
    /// An entry that this server has acknowledged and lost.
    lost: Option<Index>,
}

impl Persistence {
    /// Returns whether the log must wait for the end mark before it writes or acknowledges anything.
    pub(super) fn awaits_mark(&self, is_stopping: bool) -> bool {
        let is_urgent = !self.storage.is_segment_marked() || is_stopping;
        self.marking.lost.is_some() || is_urgent && self.is_mark_coming()
    }

    /// Returns whether the end mark is behind the log and will be written, which needs space on the disk.
    pub(crate) fn is_mark_coming(&self) -> bool {
        !self.storage.is_marked() && !self.queues.waits_for_room(DiskQueue::Mark)
    }

    /// Writes the end mark if it is due. If entries were lost, stops the server once the mark records that loss.
    pub(crate) fn mark_log<R>(&mut self, is_stopping: bool, output: &mut Output<R>, now_ms: u64) {
        if self.storage.needs_mark() {
            let due_ms = *self.marking.due_ms.get_or_insert(now_ms + DELAY_MS);
            let is_due = now_ms >= due_ms || self.awaits_mark(is_stopping);
            if is_due && !self.queues.is_busy(DiskQueue::Mark) {
                self.marking.due_ms = None;
                let ops = self.storage.mark();
                self.queues.write(DiskQueue::Mark, ops, output);
            }
        }

        if let Some(commit) = self.marking.lost.filter(|_| !self.is_mark_coming()) {
            output.push(Action::LostEntries { commit, last: self.storage.last_index() });
        }
    }

    /// Records in the end mark that the log has lost `entry`. Otherwise the server would forget the loss at a restart, and vote with an incomplete log.
    pub(crate) fn mark_loss(&mut self, entry: Index) {
        if self.marking.lost.is_none() {
            self.marking.lost = Some(entry);
            self.storage.note_lost(entry);
        }
    }
}
