//! Reads entries from the log segments on disk: for a follower that is behind, and for the store
//! after a restart.
//!
//! Only the recent log is in memory; for older entries, Raft keeps only the terms
//! (`types/stored_log.rs`). Each read is verified. A failed read is ignored if its segment was
//! removed meanwhile. If a read for a follower finds corruption, the follower gets a snapshot
//! instead.

use std::io;

use bytes::Bytes;

use super::ReplicaPersistence;
use crate::raft::LogRead;
use crate::replica::action::ReplicaAction;
use crate::replica::context::ReplicaContext;
use crate::replica::file_read::{FileRead, ReadPurpose};
use crate::replica::output::ReplicaOutput;
use crate::storage::{LogExtent, decode_extent};
use crate::types::Index;

impl ReplicaPersistence {
    /// Begins to read the entries that Raft has asked for.
    pub(crate) fn read_entries<R>(
        &self,
        read: LogRead,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let Some(extent) = self.storage.find_extent(read.first) else {
            // No log segment has the entries that a follower needs. That can happen because a
            // corrupt segment is removed as soon as a snapshot covers it. Report an empty read to
            // Raft.
            assert!(read.to != cx.leadership.local, "entry {} is in no segment", read.first);
            return cx.raft.entries_read(read, Vec::new(), now_ms);
        };
        let file = extent.file();
        let offset = extent.offset();
        let max_bytes = extent.len_bytes();
        let purpose = ReadPurpose::Log(read, extent);
        cx.output.push(ReplicaAction::Read(FileRead { file, offset, max_bytes, purpose }));
    }

    /// Begins to read the log from index `first` on, to search it for transactions that read old
    /// revisions. A starting server that must drop old revisions to fit its memory limit keeps
    /// those, so that the transactions replay with the same results (`apply/replay.rs`).
    pub(crate) fn read_entries_to_scan<R>(&self, first: Index, output: &mut ReplicaOutput<R>) {
        let extent = self.storage.find_extent(first).expect("no snapshot covers the entry");
        let file = extent.file();
        let offset = extent.offset();
        let max_bytes = extent.len_bytes();
        let purpose = ReadPurpose::Scan(extent);
        output.push(ReplicaAction::Read(FileRead { file, offset, max_bytes, purpose }));
    }

    /// Passes the result of a log read to Raft. A failed read stops the server if its own store
    /// needs the entries; otherwise Raft gets no entries.
    pub(crate) fn entries_read<R>(
        &mut self,
        read: LogRead,
        extent: &LogExtent,
        result: io::Result<Bytes>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let entries = match decode_extent(extent, result) {
            Ok(entries) => entries,
            Err(_) if !self.storage.is_extent_live(extent) || cx.raft.is_installing() => Vec::new(),
            Err(error) if read.to == cx.leadership.local => {
                return cx.output.push(ReplicaAction::Fail(error));
            }
            Err(error) => {
                if error.is_corruption() {
                    self.storage.record_corruption(extent);
                    self.report_corrupt_file(extent.file(), cx.output);
                }
                Vec::new()
            }
        };
        cx.raft.entries_read(read, entries, now_ms);
    }
}
