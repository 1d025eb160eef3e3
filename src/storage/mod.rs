//! Defines the durable state of a server: the log, term and vote, identity and snapshots.
//!
//! This module does no I/O. Every change of the data directory is a value, a [`DiskOp`], that a
//! driver executes in order. Recovery reads through the [`DiskReader`] trait. So the same code runs
//! on io_uring in production and on a disk that loses unsynced sectors in tests.
//!
//! ```text
//!  data directory
//!  +-- identity              node id, cluster id              two copies   dual_record, identity
//!  +-- founding              accepted bootstrap proposal      replaced     acceptor
//!  +-- hard-state            term, vote                       two copies   dual_record, hard_state
//!  +-- log-end               the last durable block           one copy     end_mark
//!  +-- wal-<id>              the log, in segments             append only  wal
//!  +-- spare-<number>        zeroed or retired segments       a pool       wal
//!  +-- snapshot-<index>      the store at one index           write once   snapshot
//!  +-- snapshot-<index>.*    an unfinished snapshot           temporary    snapshot
//! ```
//!
//! The columns are the file, its contents, how it is written, and the modules that define it. A
//! *segment* is one file of the log, and a *spare* is a file that is ready to become the next
//! segment. The *end mark* in `log-end` lets recovery detect that the log has lost its end.
//!
//! # Order of operations
//! The operations of a returned list run in order: each starts after the previous one has
//! completed. The driver runs the lists in three queues, which may run at the same time:
//!
//! - the **log**: lists from `create`, `repairs`, `store_acceptor`, `join_cluster`, `append`,
//!   `truncate_before`, `reset_after` and received snapshots, in the order in which they were
//!   returned;
//! - the **background**: lists from `prepare_spare` and from local snapshots. They only touch files
//!   that the log doesn't use yet;
//! - the **end mark**: lists from `write_end_mark`.
//!
//! [`DurableStorage`] updates its state as soon as it returns an operation, without waiting for the
//! result. This is safe because a failed operation ends the process, unless it is one that [can be
//! retried on a full disk](DiskOp::can_wait_for_space).
//!
//! # Corruption
//! Storage has no clock and no retries. A running server finds corruption with a [`ScrubPass`], and
//! repairs it from the state in memory. Recovery has no such state: it reports a [`RecoveryError`],
//! and the server gets its data back from its peers. Without peers, an operator can [`salvage()`]
//! the data that is still intact.

mod acceptor;
mod crash_disk;
mod data_dir;
mod dual_record;
mod end_mark;
mod hard_state;
mod identity;
mod op;
mod recovery;
mod salvage;
mod scrub;
mod snapshot;
#[cfg(test)]
mod testing;
mod wal;

pub use crash_disk::{CrashDisk, ReplacedWrite, SECTOR_BYTES};
pub use data_dir::{DiskUsage, DurableStorage};
pub use identity::ServerIdentity;
pub use op::{BLOCK_BYTES, BlockWrite, DiskOp, DiskReader, FileName, SnapshotSource, UNREADABLE};
pub use recovery::{
    CorruptionKind, RecoveredState, RecoveryError, RecoveryReport, decode_extent, file_versions,
    verify,
};
pub use salvage::{
    ReadableMetadata, SalvageExtent, SalvageFinding, SalvagedState, read_identity, read_metadata,
    salvage,
};
pub use scrub::ScrubPass;
pub use snapshot::{
    MAX_FRAME_BYTES, SnapshotDecoder, SnapshotEncoder, SnapshotError, SnapshotPart,
    SnapshotSummary, SnapshotWriteError, VERSION as SNAPSHOT_VERSION, read_intact_parts,
    read_parts, read_snapshot, snapshot_format,
};
pub use wal::{LogExtent, SEGMENT_BYTES, SegmentId, WAL_VERSION};
