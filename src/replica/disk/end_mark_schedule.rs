//! Decides when the end mark is written, and when the log waits for it. The end mark is a separate
//! file that records how far the log reaches, so that recovery can distinguish a lost tail from a
//! torn write (`storage/end_mark.rs`).
//!
//! The log consists of segment files, and is written in blocks.
//!
//! | the mark is written | the log |
//! |---|---|
//! | within 100 ms after a block | does not wait |
//! | after the first block of a segment | acknowledges that block only after the mark is written |
//! | after each block, while the server stops | acknowledges each block only after the mark is written |
//! | once a leader reveals that entries are lost | never continues; the server then stops, and gets a new copy of the data from its peers |
//!
//! The log does not wait for the mark if the disk has no space for the mark's file.

use super::ReplicaPersistence;
use crate::replica::action::{DiskQueue, ReplicaAction};
use crate::replica::output::ReplicaOutput;
use crate::types::Index;

/// The delay from a write of the log to the write of the end mark, so that one mark covers several
/// log blocks. The mark may be written up to 25 ms later, when the replica's periodic timer next
/// fires.
const DELAY_MS: u64 = 65;

/// Schedules the writes of the end mark: a separate file that records how far the log reaches, so
/// that recovery can tell a lost log tail from a torn write.
#[derive(Debug, Default)]
pub(super) struct EndMarkSchedule {
    /// The time at which the file that records the end of the log is rewritten, or `None` if no
    /// rewrite is scheduled. The delay lets one rewrite cover several log writes.
    due_ms: Option<u64>,
    /// The index of an entry that this server has acknowledged to the leader, but that its log has
    /// lost to corruption. Once set, the log accepts no more writes, and the server stops after
    /// recording the loss on disk.
    lost: Option<Index>,
}

impl ReplicaPersistence {
    /// Returns whether log writes and their acknowledgements must wait for the end mark, the file
    /// that records how far the log reaches. They wait after the first write to a new segment,
    /// whose loss recovery could not detect otherwise, and during a shutdown. After entries were
    /// lost, they wait forever.
    pub(super) fn awaits_mark(&self, is_stopping: bool) -> bool {
        let is_urgent = !self.storage.is_segment_marked() || is_stopping;
        self.end_mark.lost.is_some() || is_urgent && self.is_mark_pending()
    }

    /// Returns whether the end mark, the file that records how far the log reaches, is outdated and
    /// will be rewritten soon. Returns false while a full disk blocks that write, so that neither
    /// the log nor a shutdown waits for it.
    pub(crate) fn is_mark_pending(&self) -> bool {
        !self.storage.is_end_marked() && !self.queues.waits_for_space(DiskQueue::EndMark)
    }

    /// Rewrites the end mark, the file that records how far the log reaches, if that is due. If the
    /// log has lost acknowledged entries, stops the server once that file records the loss.
    pub(crate) fn write_mark_if_due<R>(
        &mut self,
        is_stopping: bool,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        if self.storage.needs_mark() {
            let due_ms = *self.end_mark.due_ms.get_or_insert(now_ms + DELAY_MS);
            let is_due = now_ms >= due_ms || self.awaits_mark(is_stopping);
            if is_due && !self.queues.is_busy(DiskQueue::EndMark) {
                self.end_mark.due_ms = None;
                let ops = self.storage.write_end_mark();
                self.queues.write(DiskQueue::EndMark, ops, output);
            }
        }

        if let Some(commit) = self.end_mark.lost
            && !self.is_mark_pending()
        {
            output.push(ReplicaAction::LostEntries { commit, last: self.storage.last_index() });
        }
    }

    /// Records in the end mark that the log has lost `entry`. Otherwise the server would forget the
    /// loss at a restart, and vote with an incomplete log.
    pub(crate) fn mark_loss(&mut self, entry: Index) {
        if self.end_mark.lost.is_none() {
            self.end_mark.lost = Some(entry);
            self.storage.record_lost_entry(entry);
        }
    }
}
