//! Recovers the state of a server from its data directory, or reports why it cannot.
//!
//! The first start creates the `identity` file last, by a rename, once all other files are durable.
//! A directory without it therefore belongs to a server that never finished starting. The exception
//! is a directory whose other files hold a term or any history: its identity was lost, which is an
//! error. If the identity exists, the hard state and the log must exist too.
//!
//! The log must continue from the newest snapshot. Let `s` be the index of that snapshot, `base`
//! the index before the log's first entry, and `last` the index of its last entry:
//!
//! ```text
//!  base > s                            entries between them are missing: an error
//!  last < s                            the snapshot is ahead of the log: restart the log after s
//!  base <= s <= last, entry s differs  the log conflicts with it: restart the log after s
//!  base <= s <= last, entry s agrees   the log continues after the snapshot
//! ```
//!
//! The two cases in the middle are caused by a crash between the installation of a snapshot and the
//! restart of the log (Raft §7, rules 6 and 7 of InstallSnapshot). Recovery finishes that restart.
//!
//! Recovery only reads. It returns the changes that it needs as *repairs*, disk operations that the
//! caller executes. The log is stored in *segment* files, which consist of checksummed *blocks* of
//! entries. The *end mark* is a separate file that names the last durable block.

use std::io;

use bytes::Bytes;
use thiserror::Error;

use super::data_dir::{DurableStorage, SnapshotFiles};
use super::dual_record::{DUAL_RECORD_BYTES, DualRecord, RecordKind, RecordRead};
use super::identity::ServerIdentity;
use super::op::{BLOCK_BYTES, DiskOp, DiskReader, FileName, UNREADABLE};
use super::snapshot::{self, MAX_HEADER_BYTES, SnapshotError, read_snapshot};
use super::wal::{self, LogExtent, ReplayedLog, SEGMENT_BYTES, SegmentId};
use super::{acceptor, end_mark, hard_state};
use crate::types::{Entry, HardState, Index, SnapshotMeta, StoreFormat, StoredLogSummary, Term};

/// The state that recovery has read from a data directory. `E` is either the log entries themselves
/// or a summary of them.
#[derive(Debug)]
pub struct RecoveredState<E = Vec<Entry>> {
    /// The storage, ready for appends once `repairs` are done.
    pub storage: DurableStorage,
    /// The node id and cluster id of the server.
    pub identity: ServerIdentity,
    /// The term and vote.
    pub hard_state: HardState,
    /// The newest snapshot. [`read_snapshot`] reads its items.
    pub snapshot: Option<SnapshotMeta>,
    /// The consecutive entries after the snapshot, from its index + 1 on.
    pub entries: E,
    /// The operations that must run before any other log operation. The server must send no message
    /// until they are done, because the data that recovery has read may not be durable yet.
    pub repairs: Vec<DiskOp>,
    /// Irregularities that recovery has handled, for the caller to log.
    pub report: RecoveryReport,
}

impl RecoveredState<StoredLogSummary> {
    /// Returns the index and term of the last log entry, or those of the snapshot if no entry
    /// follows it.
    #[must_use]
    pub fn last(&self) -> Option<(Index, Term)> {
        self.entries.last().or(self.snapshot.as_ref().map(|meta| (meta.index, meta.term)))
    }

    /// Reads the entries, and passes each to `on_entry`.
    ///
    /// # Errors
    /// When a segment cannot be read, or `on_entry` fails.
    pub fn read_entries<E: From<RecoveryError>>(
        &self,
        disk: &impl DiskReader,
        mut on_entry: impl FnMut(Entry) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut next = self.entries.first();
        while let Some(extent) = next.and_then(|next| self.storage.find_extent(next)) {
            let bytes = disk.read_at(extent.file(), extent.offset(), extent.len_bytes());
            let entries = decode_extent(&extent, bytes.map(Bytes::from))?;
            next = entries.last().map(|entry| entry.index().next());
            entries.into_iter().try_for_each(&mut on_entry)?;
        }
        Ok(())
    }
}

/// Decodes the log entries in `extent`, a byte range of a segment, from the result of reading that
/// range.
///
/// # Errors
/// When the read has failed, or the first block is corrupt.
pub fn decode_extent(
    extent: &LogExtent,
    read: io::Result<Bytes>,
) -> Result<Vec<Entry>, RecoveryError> {
    let file = extent.file();
    let offset = extent.offset();
    let entries = extent.entries(&read.map_err(|source| RecoveryError::Read { file, source })?);
    if entries.is_empty() {
        return Err(RecoveryError::Corrupt { file, offset, corruption: CorruptionKind::Block });
    }
    Ok(entries)
}

/// Irregularities that recovery has found and handled without an error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The file and offset of a block that a crash left partly written. Its entries had not been
    /// acknowledged, so they are dropped.
    pub torn_block: Option<(FileName, u64)>,
    /// The number of entries discarded because the log conflicts with the snapshot.
    pub discarded_entries: usize,
    /// Whether the two copies of term and vote differed, as after a crash between their writes.
    pub hard_state_repaired: bool,
    /// The layout version of the newest segment. If it is outdated, the repairs continue the log in
    /// a new segment.
    pub wal_version: u32,
}

/// The reason why a data directory cannot be used. Recovery has changed nothing in it.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// A file cannot be read.
    #[error("cannot read {file}: {source}")]
    Read {
        /// The file that could not be read.
        file: FileName,
        /// The error of the disk.
        source: io::Error,
    },
    /// The data directory cannot be listed.
    #[error("cannot list the data directory: {0}")]
    List(io::Error),
    /// Data that was durable is corrupt.
    #[error("{file} is damaged at byte {offset}: {corruption}. {ADVICE}")]
    Corrupt {
        /// The corrupt file.
        file: FileName,
        /// The byte offset of the corruption in the file.
        offset: u64,
        /// The kind of corruption.
        corruption: CorruptionKind,
    },
    /// The log ends before the block that the end mark records as durable, so acknowledged entries
    /// may be lost.
    #[error(
        "the end of {file} is damaged or missing: the log ends at entry {last}, but it had entry \
         {marked}. {ADVICE}. {ACCEPT_SHORTER}"
    )]
    LogTooShort {
        /// The segment that contained the missing block.
        file: FileName,
        /// The last entry that was found.
        last: Index,
        /// The last entry that was durable according to the end mark.
        marked: Index,
    },
    /// A required file is missing.
    #[error("{file} is missing. {ADVICE}")]
    Missing {
        /// The missing file.
        file: FileName,
    },
    /// Entries between the newest snapshot and the log are missing.
    #[error(
        "the log begins after entry {base} and the newest snapshot ends at {snapshot} (0: there is \
         none): a segment or a snapshot is missing. {ADVICE}"
    )]
    GapAfterSnapshot {
        /// The index before the log's first entry.
        base: Index,
        /// The newest snapshot's index.
        snapshot: Index,
    },
    /// A file belongs to another server or another cluster.
    #[error("{file} belongs to another server or cluster; check the data directory. {ADVICE}")]
    Foreign {
        /// The file that belongs to another server or cluster.
        file: FileName,
    },
    /// A file has an unknown format version.
    #[error(
        "{file} has format version {version}, which this mokv cannot read; run the one that wrote it"
    )]
    Version {
        /// The file with the unknown version.
        file: FileName,
        /// The version in the file's header.
        version: u32,
    },
    /// The log contains an upgrade to a store format that this release does not support.
    #[error(
        "{file} has entries of store format {}, which this mokv cannot read; run the one that wrote it",
        format.0
    )]
    Format {
        /// The segment that contains the upgrade.
        file: FileName,
        /// The unsupported store format.
        format: StoreFormat,
    },
    /// A snapshot is corrupt.
    #[error("{file} is damaged: {source}. {ADVICE}")]
    Snapshot {
        /// The snapshot's file.
        file: FileName,
        /// The kind of corruption.
        source: SnapshotError,
    },
}

const ADVICE: &str = "Nothing was changed. Keep this directory: it may be the last copy. If the \
    other members serve (`mokv status`), move it aside and start again to get their data. \
    Otherwise restore a backup, or save what is intact: `mokv snapshot save FILE --data-dir DIR \
    --salvage`";

const ACCEPT_SHORTER: &str = "If the cluster has no other member, you may also give up those last \
    writes: delete the file log-end in the data directory, and start again. Never do that in a \
    larger cluster";

impl RecoveryError {
    /// Returns whether the error means that this server's own data is corrupt or lost. That is not
    /// the case for a file from a later release or another server, or one that the process lacks
    /// permission to read.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        match self {
            RecoveryError::Read { source, .. } => source.kind() == UNREADABLE,
            RecoveryError::Snapshot { source, .. } => !matches!(source, SnapshotError::Version(_)),
            RecoveryError::Corrupt { .. }
            | RecoveryError::LogTooShort { .. }
            | RecoveryError::Missing { .. }
            | RecoveryError::GapAfterSnapshot { .. } => true,
            RecoveryError::List(_)
            | RecoveryError::Foreign { .. }
            | RecoveryError::Format { .. }
            | RecoveryError::Version { .. } => false,
        }
    }

    /// Converts a snapshot error. An unknown version is reported as such rather than as corruption,
    /// because a later release may have written the file.
    pub(super) fn from_snapshot_error(file: FileName, source: SnapshotError) -> RecoveryError {
        match source {
            SnapshotError::Version(version) => RecoveryError::Version { file, version },
            source => RecoveryError::Snapshot { file, source },
        }
    }

    /// Returns the error message without the advice for operators. The advice does not apply when
    /// the server is already restoring its data from its peers, or during a salvage.
    #[must_use]
    pub fn without_advice(&self) -> String {
        let mut text = self.to_string();
        text.truncate(text.find(&format!(". {ADVICE}")).unwrap_or(text.len()));
        text
    }
}

/// The kind of corruption that recovery has found in a file.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum CorruptionKind {
    /// Both copies of the identity, or of the term and vote, are invalid.
    #[error("neither copy of the record is sound")]
    BothCopies,
    /// The file of the bootstrap proposal, which has only one copy, is invalid.
    #[error("the record is not sound")]
    Record,
    /// A segment's header is invalid.
    #[error("the segment's header is not sound")]
    Header,
    /// The id or index in the header of a segment or snapshot does not match its file name.
    #[error("the segment's header names another segment")]
    Misnamed,
    /// A segment's length differs from the length in its header.
    #[error("the file has the wrong length, {0} bytes")]
    Length(u64),
    /// The entries of a block don't match its header, although later blocks exist.
    #[error("a block that was made durable is damaged")]
    Block,
    /// A block is missing, although later blocks exist.
    #[error("a block that was made durable is gone")]
    MissingBlock,
    /// A block has an unexpected sequence number.
    #[error("a block is out of order")]
    OutOfOrder,
    /// A segment has more blocks than the first sequence number of the next segment allows.
    #[error("there is a block more than the next segment says")]
    ExcessBlock,
    /// A block's entries leave a gap after those before it.
    #[error("a block's entries don't join those before it")]
    Gap,
}

/// Verifies all files that a start needs, including the whole snapshot, and changes nothing.
/// Returns `None` if no server has ever started in the directory.
///
/// # Errors
/// When the log, the newest snapshot, the identity or the hard state is missing, corrupt or
/// unreadable.
pub fn verify(disk: &impl DiskReader) -> Result<Option<RecoveryReport>, RecoveryError> {
    let Some(recovered) = recover(disk, SEGMENT_BYTES)? else { return Ok(None) };
    if let Some(meta) = recovered.snapshot {
        read_snapshot(disk, FileName::Snapshot(meta.index), drop)?;
    }
    Ok(Some(recovered.report))
}

/// Recovers a data directory. Returns `None` if no server has ever started in it.
pub(super) fn recover(
    disk: &impl DiskReader,
    segment_bytes: u64,
) -> Result<Option<RecoveredState<StoredLogSummary>>, RecoveryError> {
    let files = list(disk)?;
    if !files.contains(&FileName::Identity) {
        let mut has_started = has_seen_a_term(disk);
        for file in files {
            has_started |= holds_history(disk, file)?;
        }
        let missing = RecoveryError::Missing { file: FileName::Identity };
        return if has_started { Err(missing) } else { Ok(None) };
    }

    let (identity, identity_record) =
        read_dual_record(disk, ServerIdentity::FILE, ServerIdentity::KIND, ServerIdentity::decode)?;
    let (hard_state, hard_state_record) =
        read_dual_record(disk, FileName::HardState, RecordKind::HardState, hard_state::decode)?;

    let snapshots = SnapshotFiles::from_files(disk, &files);
    let snapshot = match snapshots.newest() {
        Some(index) => Some(read_meta(disk, index, identity)?),
        None => None,
    };

    let replay = wal::replay(disk, identity.node, segment_bytes, &files)?;
    let mark = end_mark::check(disk, identity.node, replay.wal.last_block())?;
    let mut report = RecoveryReport {
        torn_block: replay.torn,
        discarded_entries: 0,
        hard_state_repaired: hard_state_record.copies_differed,
        wal_version: replay.version,
    };

    let mut repairs = remove_leftovers(&files, &snapshots);
    repairs.extend(identity_record.repairs);
    repairs.extend(hard_state_record.repairs);
    let promise = ServerIdentity::decode_promise(&identity_record.payload);
    let acceptor = acceptor::recover(disk, &files, (identity.node, promise), &mut repairs)?;

    let (mut wal, mut entries) = reconcile(replay, snapshot.as_ref(), &mut repairs, &mut report)?;
    if identity.cluster.is_none() && entries.count() > 0 {
        // The server crashed after it stored a cluster's first entry but before it stored the
        // cluster's id. Discard that entry, or it could reappear after the server has joined
        // another cluster.
        wal.restart(Index(0), &mut repairs);
        entries = StoredLogSummary::default();
    }

    let mut storage = DurableStorage::from_parts(
        (identity, identity_record.record),
        (hard_state, hard_state_record.record),
        (wal, mark),
        snapshots,
    );
    storage.promise = promise;
    storage.acceptor = acceptor;
    Ok(Some(RecoveredState { storage, identity, hard_state, snapshot, entries, repairs, report }))
}

/// Returns the version of each segment and snapshot whose header can be read.
///
/// # Errors
/// When the directory cannot be listed.
pub fn file_versions(disk: &impl DiskReader) -> Result<Vec<(FileName, u32)>, RecoveryError> {
    let version = |file| {
        let version_of = match file {
            FileName::Segment(_) => wal::version_of,
            FileName::Snapshot(_) => snapshot::version_of,
            _ => return None,
        };
        Some((file, version_of(&disk.read_at(file, 0, MAX_HEADER_BYTES).ok()?)?))
    };
    Ok(list(disk)?.into_iter().filter_map(version).collect())
}

pub(super) fn list(disk: &impl DiskReader) -> Result<Vec<FileName>, RecoveryError> {
    let names = disk.list().map_err(RecoveryError::List)?;
    let mut files: Vec<FileName> = names.iter().filter_map(|name| FileName::parse(name)).collect();
    files.sort_unstable();
    Ok(files)
}

/// Returns whether `file` proves that a server has run in this directory. That is the case if the
/// file holds data that is only written once the identity file exists.
fn holds_history(disk: &impl DiskReader, file: FileName) -> Result<bool, RecoveryError> {
    match file {
        // The first start creates log segment 1 before the identity file, so an interrupted start
        // can leave it behind. It proves that a server has run only if it has data after its
        // header.
        FileName::Segment(SegmentId(1)) => {
            let blocks = disk.read_at(file, BLOCK_BYTES as u64, wal::SEGMENT_BYTES as usize);
            let blocks = blocks.map_err(|source| RecoveryError::Read { file, source })?;
            Ok(blocks.iter().any(|byte| *byte != 0))
        }
        FileName::Segment(_) | FileName::Snapshot(_) | FileName::SnapshotTemp(..) => Ok(true),
        // These files do not prove that the directory's identity file was lost. Earlier releases
        // leave them behind when they move the files of a corrupt directory aside to start with an
        // empty one.
        FileName::LogEnd | FileName::BootstrapProposal | FileName::BootstrapProposalTemp => {
            Ok(false)
        }
        FileName::Identity | FileName::IdentityTemp | FileName::HardState | FileName::Spare(_) => {
            Ok(false)
        }
    }
}

/// Returns whether a term or vote was ever stored, which a server does before it acknowledges
/// anything. Returns false if the hard state file is unreadable, because a crash during the first
/// start may have interrupted its creation.
fn has_seen_a_term(disk: &impl DiskReader) -> bool {
    read_dual_record(disk, FileName::HardState, RecordKind::HardState, hard_state::decode)
        .is_ok_and(|(hard_state, _)| hard_state != HardState::default())
}

/// Reads a file that holds a small value in two copies. Returns the decoded value, and the details
/// of the read, including the operations that repair the copies.
pub(super) fn read_dual_record<T>(
    disk: &impl DiskReader,
    file: FileName,
    kind: RecordKind,
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Result<(T, RecordRead), RecoveryError> {
    let bytes = disk.read_at(file, 0, DUAL_RECORD_BYTES as usize).map_err(|source| match source
        .kind()
    {
        io::ErrorKind::NotFound => RecoveryError::Missing { file },
        _ => RecoveryError::Read { file, source },
    })?;
    let corrupt =
        || RecoveryError::Corrupt { file, offset: 0, corruption: CorruptionKind::BothCopies };
    let read = DualRecord::read(file, kind, &bytes).ok_or_else(corrupt)?;
    let value = decode(&read.payload).ok_or_else(corrupt)?;
    Ok((value, read))
}

/// Reads the header of the snapshot at `index`, and checks it against the file name and the
/// server's cluster.
fn read_meta(
    disk: &impl DiskReader,
    index: Index,
    identity: ServerIdentity,
) -> Result<SnapshotMeta, RecoveryError> {
    let file = FileName::Snapshot(index);
    let bytes = disk
        .read_at(file, 0, MAX_HEADER_BYTES)
        .map_err(|source| RecoveryError::Read { file, source })?;
    let (cluster, meta) = snapshot::read_header(&bytes)
        .map_err(|source| RecoveryError::from_snapshot_error(file, source))?;
    if identity.cluster.is_some_and(|own_cluster| own_cluster != cluster) {
        return Err(RecoveryError::Foreign { file });
    }
    if meta.index != index {
        return Err(RecoveryError::Corrupt {
            file,
            offset: 0,
            corruption: CorruptionKind::Misnamed,
        });
    }
    Ok(meta)
}

/// Removes temporary files that a crash left behind, and snapshots that are not needed any more.
fn remove_leftovers(files: &[FileName], snapshots: &SnapshotFiles) -> Vec<DiskOp> {
    let outdated = |file: &FileName| match file {
        FileName::IdentityTemp | FileName::BootstrapProposalTemp | FileName::SnapshotTemp(..) => {
            true
        }
        FileName::Snapshot(index) => !snapshots.contains(*index),
        FileName::Identity
        | FileName::HardState
        | FileName::LogEnd
        | FileName::BootstrapProposal
        | FileName::Segment(_)
        | FileName::Spare(_) => false,
    };
    files.iter().copied().filter(outdated).map(|file| DiskOp::Remove { file }).collect()
}

/// Checks the log against the snapshot, and returns the entries after the snapshot. Restarts the
/// log if it ends before the snapshot or conflicts with it.
fn reconcile(
    replay: ReplayedLog,
    snapshot: Option<&SnapshotMeta>,
    repairs: &mut Vec<DiskOp>,
    report: &mut RecoveryReport,
) -> Result<(wal::WriteAheadLog, StoredLogSummary), RecoveryError> {
    let ReplayedLog { mut wal, base, mut entries, repairs: log_repairs, .. } = replay;
    repairs.extend(log_repairs);

    let snapshot_index = snapshot.map_or(Index(0), |meta| meta.index);
    let base = base.unwrap_or_default();
    if base > snapshot_index {
        return Err(RecoveryError::GapAfterSnapshot { base, snapshot: snapshot_index });
    }

    // The log agrees with the snapshot if it starts right after it, or has an entry with the same
    // index and term.
    let agrees =
        base == snapshot_index || entries.term(snapshot_index) == snapshot.map(|meta| meta.term);
    entries.drop_before(snapshot_index.next());
    if !agrees {
        report.discarded_entries = entries.count() as usize;
        wal.restart(snapshot_index, repairs);
        return Ok((wal, StoredLogSummary::default()));
    }

    debug_assert!(
        entries.first().is_none_or(|first| first == snapshot_index.next()),
        "the recovered entries start right after the snapshot"
    );
    Ok((wal, entries))
}
