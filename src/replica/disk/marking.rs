//! Decides when the end of the log is marked (`storage/end_mark.rs`), and when the log waits for that.
//!
//! | the mark is written | the log |
//! |---|---|
//! | within 100 ms after a block | goes on |
//! | after the first block of a segment | acknowledges that block only afterwards |
//! | after each block, while the server stops | does the same |
//! | once a leader shows that entries are lost | never goes on; the server then stops to heal |
//!
//! The log does not wait for a mark whose file has no room on the disk.

use super::Persistence;
use crate::replica::action::{Action, DiskQueue};
use crate::replica::output::Output;
use crate::types::Index;

/// The time for which a mark waits for further blocks. The next housekeeping adds at most 25 ms.
const DELAY_MS: u64 = 65;

/// The timing of the marks.
#[derive(Debug, Default)]
pub(super) struct Marking {
    /// The time at which the next mark is due, if a block has none.
    due_ms: Option<u64>,
    /// An entry that this server has acknowledged and lost.
    lost: Option<Index>,
}

impl Persistence {
    /// Returns whether the log must neither write nor acknowledge anything now.
    pub(super) fn awaits_mark(&self, is_stopping: bool) -> bool {
        let is_urgent = !self.storage.is_segment_marked() || is_stopping;
        self.marking.lost.is_some() || is_urgent && self.is_mark_coming()
    }

    /// Returns whether the mark is behind the log, and the disk has room for it.
    pub(crate) fn is_mark_coming(&self) -> bool {
        !self.storage.is_marked() && !self.queues.waits_for_room(DiskQueue::Mark)
    }

    /// Writes the mark if it is due. Stops a server that has marked the loss of entries.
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

    /// Records on disk that the log has lost `entry`. Otherwise a restart would forget it, and vote.
    pub(crate) fn mark_loss(&mut self, entry: Index) {
        if self.marking.lost.is_none() {
            self.marking.lost = Some(entry);
            self.storage.note_lost(entry);
        }
    }
}
