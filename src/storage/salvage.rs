//! Chooses which data can be saved from a corrupt data directory, and reports what is lost.
//!
//! ```text
//!               newest intact snapshot | entries | corruption | intact entries
//!  consistent   <-------------------------------->
//!  all          <-------------------------------->            <-------------->
//! ```
//!
//! The two lines show what each [`SalvageExtent`] saves. A *run* is a sequence of consecutive log
//! entries from intact blocks of the log.
//!
//! Salvage never writes to the directory. Its result is only used to make a backup, never as a
//! member's state, because a server that has lost acknowledged entries must not vote.

use std::cell::OnceCell;
use std::io;

use bytes::Bytes;
use thiserror::Error;

use super::identity::ServerIdentity;
use super::op::{BLOCK_BYTES, DiskReader, FileName, UNREADABLE};
use super::recovery::{self, RecoveryError};
use super::snapshot::{self, SnapshotPart, read_intact_parts, read_snapshot};
use super::wal::{self, IntactRun, SEGMENT_BYTES, WAL_VERSION};
use crate::types::{ClusterId, Configuration, Entry, EntryKind, Index, NodeId, SnapshotMeta};

/// Selects how much of a corrupt directory a salvage saves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SalvageExtent {
    /// The last consistent state before any corruption.
    Consistent,
    /// That state, and also the intact data after the corruption.
    All,
}

/// The data that was salvaged from a corrupt directory, from which a backup can be made.
#[derive(Debug, Default)]
pub struct SalvagedState {
    /// The cluster's id, unless the identity file is lost.
    pub cluster: Option<ClusterId>,
    /// The snapshot to load with [`read_intact_parts`]. Its index is 0 if there is none.
    pub snapshot: SnapshotMeta,
    /// The number of key versions that are missing from the snapshot, if known.
    pub missing_versions: Option<u64>,
    /// The log entries to apply after the snapshot, in ascending order.
    pub entries: Vec<Entry>,
    /// The corruption that was found, and the data that is missing.
    pub findings: Vec<SalvageFinding>,
}

/// A line of the report of a salvage.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SalvageFinding {
    /// A file is corrupt. Its data may still exist in other files.
    #[error("{0}")]
    Corruption(String),
    /// The log entries from the first to the second index, inclusive, could not be saved.
    #[error("missing: the writes of log entries {0} to {1}")]
    MissingEntries(Index, Index),
    /// This number of key versions in the snapshot could not be saved.
    #[error("missing: {1} versions of keys in {0}")]
    MissingVersions(FileName, u64),
    /// The snapshot's footer is lost, so the number of missing key versions is unknown.
    #[error("missing: an unknown number of keys in {0}")]
    UnknownMissingVersions(FileName),
    /// Intact data follows the corruption, but was left out to keep the result consistent.
    #[error("left out: intact data behind the damage; --salvage=all includes it")]
    LeftOut,
    /// Some leases of intact keys are lost and were replaced. The fields are their number, and the
    /// replacements' time to live in seconds.
    #[error(
        "missing: the time to live of {0} leases; their keys are saved, and expire after {1} s without a renewal"
    )]
    MissingLeases(usize, u64),
    /// The change of users or roles at this index is intact but cannot be applied. The string is
    /// the reason.
    #[error("missing: a change of users or roles in log entry {0}, which may need lost data: {1}")]
    AuthChange(Index, String),
    /// An intact entry enables access control, but the user root or its role is lost.
    #[error(
        "missing: the user root; access control is off in this file, so turn it on before clients connect"
    )]
    MissingRootUser,
    /// The index of the last entry that was found. It is always reported, because the loss of later
    /// entries may be undetectable.
    #[error("the last log entry found is {0}; later ones, if there were any, are missing")]
    LogEnd(Index),
}

/// The information about a server that can still be read from its corrupt data directory.
#[derive(Debug, Default)]
pub struct ReadableMetadata {
    /// The server's node id, if it is readable.
    pub node: Option<NodeId>,
    /// The server's cluster: `None` if it is unreadable, and `Some(None)` if the server never
    /// joined one.
    pub cluster: Option<Option<ClusterId>>,
    /// The latest configuration that can be read.
    pub configuration: Configuration,
    /// The size of the spare files, which are preallocated for the log and hold no data.
    pub spare_bytes: u64,
}

/// Reads from a corrupt directory the ids and the configuration that a server needs to find its
/// cluster again.
///
/// # Errors
/// When the directory cannot be listed, a read fails for a reason other than corruption, or a later
/// release wrote any of its files.
pub fn read_metadata(disk: &impl DiskReader) -> Result<ReadableMetadata, RecoveryError> {
    let disk = ErrorRecordingDisk { disk, failure: OnceCell::new() };
    let metadata = read_intact_metadata(&disk);
    disk.failure.into_inner().map_or(metadata, Err)
}

/// Wraps a disk, and records the first read error that does not indicate corruption. The salvage
/// code skips every failed read, so without this a transient error would make intact data look
/// lost.
struct ErrorRecordingDisk<'a, D> {
    disk: &'a D,
    failure: OnceCell<RecoveryError>,
}

impl<D: DiskReader> DiskReader for ErrorRecordingDisk<'_, D> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        self.disk.len_bytes(file)
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        self.disk.read_at(file, offset, len_bytes).map_err(|source| {
            let kind = source.kind();
            if ![io::ErrorKind::NotFound, UNREADABLE].contains(&kind) {
                self.failure.get_or_init(|| RecoveryError::Read { file, source });
            }
            kind.into()
        })
    }
}

/// Collects the ids and the configuration from whichever files are intact. The ids come from the
/// identity file, or else from the header of a segment or snapshot. The configuration is the last
/// one in the log after the snapshot, or else the snapshot's.
fn read_intact_metadata(disk: &impl DiskReader) -> Result<ReadableMetadata, RecoveryError> {
    for (file, version) in recovery::file_versions(disk)? {
        let is_log = matches!(file, FileName::Segment(_));
        let latest_version = if is_log { WAL_VERSION } else { snapshot::VERSION };
        if version > latest_version {
            return Err(RecoveryError::Version { file, version });
        }
    }

    let files = recovery::list(disk)?;
    let identity = read_identity(disk).ok().flatten();
    let header =
        files.iter().rev().filter(|file| matches!(file, FileName::Snapshot(_))).find_map(|file| {
            snapshot::read_header(&read_or_zeros(disk, *file, 0, snapshot::MAX_HEADER_BYTES)).ok()
        });
    let (cluster, meta) = header.unzip();
    let meta = meta.unwrap_or_default();

    let node = identity.map(|ids| ids.node).or_else(|| wal::named_node(disk, &files));
    let runs = wal::intact_runs(disk, node, &files);
    let logged = runs
        .iter()
        .flat_map(|run| &run.entries)
        .rfind(|entry| entry.kind() == EntryKind::Configuration && entry.index() > meta.index);
    let logged = logged.and_then(|entry| Configuration::decode(entry.body()).ok());

    let spares = files.iter().filter(|file| matches!(file, FileName::Spare(_)));
    Ok(ReadableMetadata {
        node,
        cluster: identity.map(|identity| identity.cluster).or(cluster.map(Some)),
        configuration: logged.unwrap_or(meta.configuration),
        spare_bytes: spares.filter_map(|file| disk.len_bytes(*file).ok()).sum(),
    })
}

/// Returns the server's identity, or `None` if its file is missing or corrupt.
///
/// # Errors
/// When the read fails for a reason other than corruption.
pub fn read_identity(disk: &impl DiskReader) -> io::Result<Option<ServerIdentity>> {
    match recovery::read_dual_record(
        disk,
        ServerIdentity::FILE,
        ServerIdentity::KIND,
        ServerIdentity::decode,
    ) {
        Err(RecoveryError::Read { source, .. }) if source.kind() != UNREADABLE => Err(source),
        read => Ok(read.ok().map(|(identity, _)| identity)),
    }
}

/// Finds the data within `extent` that can be saved from a corrupt directory.
///
/// # Errors
/// When the directory cannot be listed, or a later release wrote it.
pub fn salvage(
    disk: &impl DiskReader,
    extent: SalvageExtent,
) -> Result<SalvagedState, RecoveryError> {
    let files = recovery::list(disk)?;
    let identity = read_identity(disk).ok().flatten();
    let mut salvaged =
        SalvagedState { cluster: identity.and_then(|ids| ids.cluster), ..SalvagedState::default() };

    // Run a normal recovery only to report what is wrong.
    match recovery::recover(disk, SEGMENT_BYTES) {
        Ok(recovered) => {
            if let Some((file, offset)) =
                recovered.and_then(|recovered| recovered.report.torn_block)
            {
                let text = format!("{file} ends with a torn or damaged block at byte {offset}");
                salvaged.findings.push(SalvageFinding::Corruption(text));
            }
        }
        Err(error) => salvaged.record_error(error)?,
    }

    // The consistent state is the newest intact snapshot plus the entries that directly follow it.
    let corrupt_snapshots = salvaged.choose_snapshot(disk, &files)?;
    let runs = wal::intact_runs(disk, identity.map(|identity| identity.node), &files);
    let joined = runs.iter().rev().find_map(|run| entries_after_snapshot(run, &salvaged.snapshot));
    salvaged.entries = joined.unwrap_or_default().to_vec();

    // Look for intact data beyond that state: parts of a newer snapshot, or later entries.
    let reached = salvaged.last();
    let mut later = corrupt_snapshots.iter().filter(|index| **index > reached);
    let partial = later.find_map(|index| partial_snapshot(disk, *index));
    let intact = || runs.iter().flat_map(|run| &run.entries);
    let has_more = partial.is_some() || intact().any(|entry| entry.index() > reached);

    if extent == SalvageExtent::All {
        if let Some((meta, missing)) = partial {
            let file = FileName::Snapshot(meta.index);
            salvaged.findings.push(
                missing.map_or(SalvageFinding::UnknownMissingVersions(file), |count| {
                    SalvageFinding::MissingVersions(file, count)
                }),
            );
            salvaged.snapshot = meta;
            salvaged.missing_versions = missing;
            salvaged.entries.clear();
        }
        for entry in intact() {
            salvaged.push(entry);
        }
    }

    // Intact log blocks and the names of corrupt snapshots show how far the log once reached.
    // Report the entries up to there that the salvaged data lacks.
    let highest_index = runs
        .iter()
        .map(IntactRun::last)
        .chain(corrupt_snapshots.iter().copied())
        .max()
        .unwrap_or_default();
    let last = salvaged.last();
    if highest_index > last {
        salvaged.findings.push(SalvageFinding::MissingEntries(last.next(), highest_index));
        if has_more && extent == SalvageExtent::Consistent {
            salvaged.findings.push(SalvageFinding::LeftOut);
        }
    }
    salvaged.findings.push(SalvageFinding::LogEnd(highest_index.max(last)));
    Ok(salvaged)
}

impl SalvagedState {
    /// Returns the index of the last entry that is saved.
    #[must_use]
    pub fn last(&self) -> Index {
        self.entries.last().map_or(self.snapshot.index, Entry::index)
    }

    /// Chooses the newest intact snapshot. Returns the indexes of the newer, corrupt snapshots,
    /// newest first.
    fn choose_snapshot(
        &mut self,
        disk: &impl DiskReader,
        files: &[FileName],
    ) -> Result<Vec<Index>, RecoveryError> {
        let mut corrupt_snapshots = Vec::new();
        for &file in files.iter().rev() {
            let FileName::Snapshot(index) = file else { continue };
            match read_snapshot(disk, file, drop) {
                Ok(summary)
                    if summary.meta.index == index
                        && self.cluster.is_none_or(|c| c == summary.cluster) =>
                {
                    self.snapshot = summary.meta;
                    self.missing_versions = Some(0);
                    break;
                }
                Ok(_) => self.record_error(RecoveryError::Foreign { file })?,
                Err(error) => {
                    self.record_error(error)?;
                    corrupt_snapshots.push(index);
                }
            }
        }
        Ok(corrupt_snapshots)
    }

    /// Adds an entry, unless its index is already saved. Also skips an entry whose term is lower
    /// than that of the last saved entry, because a later leader has replaced such an entry.
    fn push(&mut self, entry: &Entry) {
        let next = self.last().next();
        let term = self.entries.last().map_or(self.snapshot.term, Entry::term);
        if entry.index() < next || entry.term() < term {
            return;
        }
        if entry.index() > next {
            self.findings.push(SalvageFinding::MissingEntries(next, entry.index().prev()));
        }
        self.entries.push(entry.clone());
    }

    /// Adds `error` to the findings. A file from a later release is not corruption, so that error
    /// is returned instead.
    fn record_error(&mut self, error: RecoveryError) -> Result<(), RecoveryError> {
        if matches!(error, RecoveryError::Version { .. }) {
            return Err(error);
        }
        self.findings.push(SalvageFinding::Corruption(error.without_advice()));
        self.findings.dedup();
        Ok(())
    }
}

/// Returns those of the consecutive entries in `run` that follow `snapshot`, or `None` if the run
/// does not connect to the snapshot or conflicts with it.
fn entries_after_snapshot<'a>(run: &'a IntactRun, snapshot: &SnapshotMeta) -> Option<&'a [Entry]> {
    let covered = snapshot.index.0.checked_sub(run.base?.0)?;
    let (before, after) = run.entries.split_at_checked(covered as usize)?;
    before.last().is_none_or(|entry| entry.term() == snapshot.term).then_some(after)
}

/// Returns the header of a corrupt snapshot if the header is intact, and the number of lost key
/// versions if it is known.
fn partial_snapshot(disk: &impl DiskReader, index: Index) -> Option<(SnapshotMeta, Option<u64>)> {
    let file = FileName::Snapshot(index);
    let mut header = None;
    let missing = read_intact_parts(disk, file, |part| {
        if let SnapshotPart::Header { meta, .. } = part {
            header = Some(meta);
        }
    });
    Some((header.filter(|meta| meta.index == index)?, missing))
}

/// Reads up to `len_bytes`, with zeros for each block that the disk cannot read.
pub(super) fn read_or_zeros(
    disk: &impl DiskReader,
    file: FileName,
    offset: u64,
    len_bytes: usize,
) -> Bytes {
    let read_block_by_block = |_| {
        let end = disk.len_bytes(file).unwrap_or(0).min(offset + len_bytes as u64);
        let block = |at| disk.read_at(file, at, BLOCK_BYTES).unwrap_or(vec![0; BLOCK_BYTES]);
        (offset..end).step_by(BLOCK_BYTES).flat_map(block).collect()
    };
    disk.read_at(file, offset, len_bytes).unwrap_or_else(read_block_by_block).into()
}
