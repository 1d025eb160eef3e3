//! Defines the reads of files that a replica requests.

use crate::raft::{LogRead, SnapshotRead};
use crate::storage::{Extent, FileName};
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
    pub(super) purpose: Purpose,
}

#[derive(Debug)]
pub(super) enum Purpose {
    /// A follower needs the chunk.
    Chunk(SnapshotRead),
    /// A whole snapshot is loaded.
    Whole,
    /// The file is verified in the background.
    Scrub,
    /// Raft needs entries.
    Log(LogRead, Extent),
    /// A starting server looks ahead in its log.
    Survey(Extent),
}

impl FileRead {
    /// Returns the server that needs the entries, if this reads the log.
    #[must_use]
    pub fn log_reader(&self) -> Option<NodeId> {
        if let Purpose::Log(read, _) = self.purpose { Some(read.to) } else { None }
    }

    /// Returns whether the file may be renamed or replaced during this read.
    #[must_use]
    pub fn may_change(&self) -> bool {
        matches!(self.purpose, Purpose::Scrub | Purpose::Log(..) | Purpose::Survey(_))
    }

    /// Returns whether this read begins the transfer of a snapshot to a follower.
    #[must_use]
    pub fn begins_transfer(&self) -> bool {
        self.offset == 0 && matches!(self.purpose, Purpose::Chunk(_))
    }

    /// Returns whether this read is one of those that go through a complete file from its start,
    /// without a gap. Only one file at a time is read that way.
    #[must_use]
    pub fn is_sequential(&self) -> bool {
        matches!(self.purpose, Purpose::Whole)
    }
}
