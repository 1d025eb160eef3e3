//! Defines the interface to the disk: the names of the data directory's files, the operations that
//! change them, and a trait for reading them.

use std::fmt;
use std::io;

use bytes::Bytes;

use super::wal::SegmentId;
use crate::types::Index;

/// The unit of every write and of every file's length, in bytes. It satisfies the alignment that
/// `O_DIRECT` requires.
pub const BLOCK_BYTES: usize = 4096;

/// The kind of error with which a driver reports that the device cannot read stored bytes.
pub const UNREADABLE: io::ErrorKind = io::ErrorKind::InvalidData;

/// A file of the data directory. Storage ignores files with other names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileName {
    /// The node id and cluster id of this server.
    Identity,
    /// The identity file while it is being created, before its rename. Recovery removes it.
    IdentityTemp,
    /// Raft's term and vote.
    HardState,
    /// A segment of the log.
    Segment(SegmentId),
    /// A preallocated or recycled file that can become the next log segment. Its contents are
    /// ignored.
    Spare(u64),
    /// A snapshot of the store after the entry at this index.
    Snapshot(Index),
    /// An unfinished snapshot. Recovery removes it.
    SnapshotTemp(SnapshotSource, Index),
    /// The end mark, which records the log's last durable block.
    LogEnd,
    /// The bootstrap proposal that a server without a cluster has accepted in Paxos.
    BootstrapProposal,
    /// The bootstrap proposal while it is being written, before its rename. Recovery removes it.
    BootstrapProposalTemp,
}

/// The source of a snapshot. Each source writes at most one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SnapshotSource {
    /// A snapshot of this server's own store.
    Local,
    /// A snapshot that the leader sends.
    Received,
}

/// One change of the data directory.
///
/// A crash may lose bytes and names that no later [`Sync`](DiskOp::Sync) or
/// [`SyncDir`](DiskOp::SyncDir) covers, in any combination, down to single sectors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOp {
    /// Creates `file` with `len_bytes` zero bytes, which are written and not merely reserved.
    /// Replaces any file of that name. If the disk is too full, the op leaves no space allocated.
    Create {
        /// The file to create.
        file: FileName,
        /// The file's length, a multiple of [`BLOCK_BYTES`].
        len_bytes: u64,
    },
    /// Writes bytes. They are durable only after a `Sync` of the file.
    Write(BlockWrite),
    /// Writes bytes and completes when they are durable. The file's length doesn't change.
    WriteDurable(BlockWrite),
    /// Makes all bytes of `file` and its length durable.
    Sync {
        /// The file to sync.
        file: FileName,
    },
    /// Renames a file, replacing any file that has the new name.
    Rename {
        /// The old name.
        from: FileName,
        /// The new name.
        to: FileName,
    },
    /// Removes a file.
    Remove {
        /// The file to remove.
        file: FileName,
    },
    /// Makes all creations, renames and removals so far durable.
    SyncDir,
}

impl DiskOp {
    /// Returns whether the operation may be retried after it failed because the disk was full. That
    /// is safe for these operations, because no durable state depends on their files yet.
    #[must_use]
    pub fn can_wait_for_space(&self) -> bool {
        match self {
            DiskOp::Create { .. } => true,
            DiskOp::Write(write) => matches!(write.file, FileName::SnapshotTemp(..)),
            DiskOp::WriteDurable(_)
            | DiskOp::Sync { .. }
            | DiskOp::Rename { .. }
            | DiskOp::Remove { .. }
            | DiskOp::SyncDir => false,
        }
    }
}

/// A write of whole blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockWrite {
    /// The file to write to.
    pub file: FileName,
    /// The offset in the file, a multiple of [`BLOCK_BYTES`].
    pub offset: u64,
    /// The bytes, in consecutive parts. Zeros fill the last block.
    pub parts: Vec<Bytes>,
    /// The size of the write including the zero padding, a multiple of [`BLOCK_BYTES`].
    pub padded_bytes: usize,
    /// The number of leading bytes that are already durable in the file. They are rewritten
    /// unchanged to fill the first block, and must survive a crash during this write.
    pub kept_bytes: usize,
}

/// Reads a data directory for recovery, before any [`DiskOp`] is executed.
pub trait DiskReader {
    /// Returns the names of all files, in any order.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Returns the length of `file` in bytes.
    ///
    /// # Errors
    /// Returns an error if there is no such file or it cannot be read.
    fn len_bytes(&self, file: FileName) -> io::Result<u64>;

    /// Reads `len_bytes` bytes at `offset`, or fewer if the file ends before.
    ///
    /// # Errors
    /// Returns an error if there is no such file or it cannot be read.
    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>>;

    /// Returns whether this process has permission to write `file`. The default implementation
    /// returns true, for simulated disks that have no permissions.
    fn is_writable(&self, _file: FileName) -> bool {
        true
    }
}

impl BlockWrite {
    /// Creates a write of `parts`, padded with zeros to whole blocks.
    pub(super) fn new(file: FileName, offset: u64, parts: Vec<Bytes>) -> BlockWrite {
        let len: usize = parts.iter().map(Bytes::len).sum();
        assert!(offset.is_multiple_of(BLOCK_BYTES as u64), "{file}: a write starts at {offset}");
        let padded_bytes = len.next_multiple_of(BLOCK_BYTES);
        BlockWrite { file, offset, parts, padded_bytes, kept_bytes: 0 }
    }

    /// Returns the offset of the first new byte.
    #[must_use]
    pub fn start(&self) -> u64 {
        self.offset + self.kept_bytes as u64
    }

    /// Returns the offset of the write's end, including the zero padding.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset + self.padded_bytes as u64
    }
}

impl FileName {
    /// Parses a file name. Returns `None` if the file is not one of storage's.
    #[must_use]
    pub fn parse(name: &str) -> Option<FileName> {
        let file = match name {
            "identity" => FileName::Identity,
            "identity.tmp" => FileName::IdentityTemp,
            "hard-state" => FileName::HardState,
            "log-end" => FileName::LogEnd,
            "founding" => FileName::BootstrapProposal,
            "founding.tmp" => FileName::BootstrapProposalTemp,
            other => FileName::parse_numbered(other)?,
        };
        // Accept only the canonical spelling, so that each file has one name. For example, "wal-1"
        // is not segment 1.
        (file.to_string() == name).then_some(file)
    }

    fn parse_numbered(name: &str) -> Option<FileName> {
        let (kind, rest) = name.split_once('-')?;
        let (digits, suffix) = rest.split_once('.').unwrap_or((rest, ""));
        let number = u64::from_str_radix(digits, 16).ok()?;
        match (kind, suffix) {
            ("wal", "") => Some(FileName::Segment(SegmentId(number))),
            ("spare", "") => Some(FileName::Spare(number)),
            ("snapshot", "") => Some(FileName::Snapshot(Index(number))),
            ("snapshot", "local") => {
                Some(FileName::SnapshotTemp(SnapshotSource::Local, Index(number)))
            }
            ("snapshot", "received") => {
                Some(FileName::SnapshotTemp(SnapshotSource::Received, Index(number)))
            }
            (_, _) => None,
        }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileName::Identity => write!(f, "identity"),
            FileName::IdentityTemp => write!(f, "identity.tmp"),
            FileName::HardState => write!(f, "hard-state"),
            FileName::LogEnd => write!(f, "log-end"),
            FileName::BootstrapProposal => write!(f, "founding"),
            FileName::BootstrapProposalTemp => write!(f, "founding.tmp"),
            FileName::Segment(id) => write!(f, "wal-{:016x}", id.0),
            FileName::Spare(number) => write!(f, "spare-{number:016x}"),
            FileName::Snapshot(index) => write!(f, "snapshot-{:016x}", index.0),
            FileName::SnapshotTemp(SnapshotSource::Local, index) => {
                write!(f, "snapshot-{:016x}.local", index.0)
            }
            FileName::SnapshotTemp(SnapshotSource::Received, index) => {
                write!(f, "snapshot-{:016x}.received", index.0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_name_parses_back_to_its_file() {
        let files = [
            FileName::Identity,
            FileName::IdentityTemp,
            FileName::HardState,
            FileName::LogEnd,
            FileName::BootstrapProposal,
            FileName::BootstrapProposalTemp,
            FileName::Segment(SegmentId(u64::MAX)),
            FileName::Spare(0),
            FileName::Snapshot(Index(77)),
            FileName::SnapshotTemp(SnapshotSource::Local, Index(1)),
            FileName::SnapshotTemp(SnapshotSource::Received, Index(1)),
        ];
        for file in files {
            assert_eq!(FileName::parse(&file.to_string()), Some(file));
        }
    }

    #[test]
    fn a_copy_in_the_order_of_names_takes_the_mark_before_the_log() {
        assert!(FileName::LogEnd.to_string() < FileName::Segment(SegmentId(0)).to_string());
    }

    #[test]
    fn unknown_names_are_ignored() {
        let strangers =
            ["LOCK", "lost+found", "", "-", "wal-", "wal-1", "wal-000000000000000G", "snapshot-"];
        for name in strangers {
            assert_eq!(FileName::parse(name), None, "{name}");
        }
        assert_eq!(FileName::parse("snapshot-0000000000000001.tmp"), None);
    }

    proptest! {
        #[test]
        fn each_file_has_exactly_one_name(
            name in "(identity|hard-state|(wal|spare|snapshot)-[0-9a-fA-F+]{0,17})(\\.[a-z]{0,8})?",
        ) {
            if let Some(file) = FileName::parse(&name) {
                prop_assert_eq!(file.to_string(), name);
            }
        }
    }
}
