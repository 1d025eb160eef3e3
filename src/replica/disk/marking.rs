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

use crate::replica::node::departure::Departure;
use crate::replica::{Action, DiskQueue, Replica};
use crate::types::Index;

/// The time for which a mark waits for further blocks. The next housekeeping adds at most 25 ms.
const DELAY_MS: u64 = 65;

/// The timing of the marks.
#[derive(Debug, Default)]
pub(crate) struct Marking {
    /// The time at which the next mark is due, if a block has none.
    due_ms: Option<u64>,
    /// An entry that this server has acknowledged and lost.
    lost: Option<Index>,
}

impl<R> Replica<R> {
    /// Returns whether the log must neither write nor acknowledge anything now.
    pub(crate) fn awaits_mark(&self) -> bool {
        let is_urgent = !self.storage.is_segment_marked() || self.departure != Departure::Staying;
        self.marking.lost.is_some() || is_urgent && self.is_mark_coming()
    }

    /// Returns whether the mark is behind the log, and the disk has room for it.
    pub(crate) fn is_mark_coming(&self) -> bool {
        !self.storage.is_marked() && !self.disk.waits_for_room(DiskQueue::Mark)
    }

    /// Writes the mark if it is due. Stops a server that has marked the loss of entries.
    pub(crate) fn mark_log(&mut self, now_ms: u64) {
        if self.storage.needs_mark() {
            let due_ms = *self.marking.due_ms.get_or_insert(now_ms + DELAY_MS);
            let is_due = now_ms >= due_ms || self.awaits_mark();
            if is_due && !self.disk.is_busy[DiskQueue::Mark as usize] {
                self.marking.due_ms = None;
                let ops = self.storage.mark();
                self.write(DiskQueue::Mark, ops);
            }
        }
        if let Some(commit) = self.marking.lost.filter(|_| !self.is_mark_coming()) {
            self.actions.push_back(Action::LostEntries { commit, last: self.storage.last_index() });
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
