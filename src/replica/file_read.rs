//! Defines the file reads that a replica requests. A replica does no I/O itself: its driver
//! executes each read, and returns the request together with the result.

use crate::raft::{LogRead, SnapshotRead};
use crate::storage::{FileName, LogExtent};
use crate::types::NodeId;

/// A part of a file to read.
#[derive(Debug)]
pub struct FileRead {
    /// The file.
    pub file: FileName,
    /// The offset of the first byte.
    pub offset: u64,
    /// The most bytes to read. Fewer are read only at the end of the file.
    pub max_bytes: usize,
    pub(super) purpose: ReadPurpose,
}

/// The reason for a read, which decides where its result goes.
#[derive(Debug)]
pub(super) enum ReadPurpose {
    /// A follower needs this chunk of a snapshot.
    Chunk(SnapshotRead),
    /// A snapshot is being loaded into the store.
    Load,
    /// The file is verified in the background.
    Scrub,
    /// Raft needs entries that are no longer in memory, from this part of a log segment.
    Log(LogRead, LogExtent),
    /// A starting server scans the rest of its log for transactions that read old revisions, whose
    /// history it must keep.
    Scan(LogExtent),
}

impl FileRead {
    /// Returns the server for which Raft reads log entries: a lagging follower, or this server
    /// itself. Returns `None` for any other kind of read.
    #[must_use]
    pub fn log_reader(&self) -> Option<NodeId> {
        if let ReadPurpose::Log(read, _) = self.purpose { Some(read.to) } else { None }
    }

    /// Returns whether the file may be renamed or replaced around this read. The driver must then
    /// open the file for this read alone, and not keep it open for later ones.
    #[must_use]
    pub fn may_change(&self) -> bool {
        matches!(self.purpose, ReadPurpose::Scrub | ReadPurpose::Log(..) | ReadPurpose::Scan(_))
    }

    /// Returns whether this read begins the transfer of a snapshot to a follower.
    #[must_use]
    pub fn begins_transfer(&self) -> bool {
        self.offset == 0 && matches!(self.purpose, ReadPurpose::Chunk(_))
    }

    /// Returns whether this read is part of a sequential pass over a whole file, from its start and
    /// without gaps. Only one file at a time is read that way.
    #[must_use]
    pub fn is_sequential(&self) -> bool {
        matches!(self.purpose, ReadPurpose::Load)
    }
}
