//! Chooses what can be saved from a damaged data directory, and reports what cannot.
//!
//! ```text
//!               newest intact snapshot | entries | damage | intact entries
//!  consistent   <-------------------------------->
//!  all          <-------------------------------->        <-------------->
//! ```
//!
//! Salvage only reads. Its result is never a member's state: a
//! server that lost acknowledged entries must not vote.

use std::cell::OnceCell;
use std::io;

use bytes::Bytes;
use thiserror::Error;

use super::identity::Identity;
use super::op::{BLOCK_BYTES, Disk, FileName, UNREADABLE};
use super::recovery::{self, RecoveryError};
use super::snapshot::{self, SnapshotPart, read_intact_parts, read_snapshot};
use super::wal::{self, Run, SEGMENT_BYTES, WAL_VERSION};
use crate::types::{ClusterId, Configuration, Entry, EntryKind, Index, NodeId, SnapshotMeta};

/// The data that a backup of a damaged directory is made of.
#[derive(Debug, Default)]
pub struct Salvage {
    /// The cluster, unless the identity is lost.
    pub cluster: Option<ClusterId>,
    /// The snapshot to load with [`read_intact_parts`]. Its index is 0 if there is none.
    pub snapshot: SnapshotMeta,
    /// The number of versions that the snapshot lacks, if it is known.
    pub missing_versions: Option<u64>,
    /// The entries to apply afterwards, in ascending order.
    pub entries: Vec<Entry>,
    /// The damage, and the data that is missing.
    pub findings: Vec<Finding>,
}

/// A line of the report of a salvage.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Finding {
    /// A file is damaged. Other files may have its data.
    #[error("{0}")]
    Damage(String),
    /// The entries from the first to the second index are not saved.
    #[error("missing: the writes of log entries {0} to {1}")]
    Entries(Index, Index),
    /// So many versions in a snapshot are not saved.
    #[error("missing: {1} versions of keys in {0}")]
    Versions(FileName, u64),
    /// A snapshot lacks its footer, which has the number of its versions.
    #[error("missing: an unknown number of keys in {0}")]
    UnknownVersions(FileName),
    /// Intact data follows the damage.
    #[error("left out: intact data behind the damage; --salvage=all includes it")]
    LeftOut,
    /// So many leases of intact keys are lost, and are replaced by ones with this time to live in seconds.
    #[error(
        "missing: the time to live of {0} leases; their keys are saved, and expire after {1} s without a renewal"
    )]
    Leases(usize, u64),
    /// An intact change of users or roles cannot be applied, for this reason.
    #[error("missing: a change of users or roles in log entry {0}, which may need lost data: {1}")]
    AuthChange(Index, String),
    /// An intact entry turns access control on, but the user root or its role is lost.
    #[error(
        "missing: the user root; access control is off in this file, so turn it on before clients connect"
    )]
    Root,
    /// The end of a log can be lost without a trace.
    #[error("the last log entry found is {0}; later ones, if there were any, are missing")]
    End(Index),
}

/// The facts about its server that a damaged data directory still has.
#[derive(Debug, Default)]
pub struct Remains {
    /// The node id.
    pub node: Option<NodeId>,
    /// The cluster: `Some(None)` if the server never joined one.
    pub cluster: Option<Option<ClusterId>>,
    /// The latest configuration that can be read.
    pub configuration: Configuration,
    /// The size of the spare segments, which hold no data.
    pub spare_bytes: u64,
}

/// Reads what a server needs to find its cluster from a damaged directory.
///
/// # Errors
/// When the directory cannot be listed, a read fails for another cause than damage, or a later release
/// wrote any of its files.
pub fn remains(disk: &impl Disk) -> Result<Remains, RecoveryError> {
    let disk = Observed { disk, failure: OnceCell::new() };
    let found = intact_remains(&disk);
    disk.failure.into_inner().map_or(found, Err)
}

/// A disk that records the first read that fails without damage. Code that skips damage also skips
/// such a read, although its data may be intact.
struct Observed<'a, D> {
    disk: &'a D,
    failure: OnceCell<RecoveryError>,
}

impl<D: Disk> Disk for Observed<'_, D> {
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

fn intact_remains(disk: &impl Disk) -> Result<Remains, RecoveryError> {
    for (file, version) in recovery::file_versions(disk)? {
        let is_log = matches!(file, FileName::Segment(_));
        if version > if is_log { WAL_VERSION } else { snapshot::VERSION } {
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
    let node = identity.map(|it| it.node).or_else(|| wal::named_node(disk, &files));
    let runs = wal::intact_runs(disk, node, &files);
    let logged = runs
        .iter()
        .flat_map(|run| &run.entries)
        .rfind(|entry| entry.kind() == EntryKind::Configuration && entry.index() > meta.index);
    let logged = logged.and_then(|entry| Configuration::decode(entry.body()).ok());
    let spares = files.iter().filter(|file| matches!(file, FileName::Spare(_)));
    Ok(Remains {
        node,
        cluster: identity.map(|it| it.cluster).or(cluster.map(Some)),
        configuration: logged.unwrap_or(meta.configuration),
        spare_bytes: spares.filter_map(|file| disk.len_bytes(*file).ok()).sum(),
    })
}

/// Returns the identity, unless it is missing or damaged.
///
/// # Errors
/// When a read fails for another cause.
pub fn read_identity(disk: &impl Disk) -> io::Result<Option<Identity>> {
    match recovery::read_dual_record(disk, Identity::FILE, Identity::KIND, Identity::decode) {
        Err(RecoveryError::Read { source, .. }) if source.kind() != UNREADABLE => Err(source),
        read => Ok(read.ok().map(|(identity, _)| identity)),
    }
}

/// Finds the last state before any damage. With `skips_damage`, adds the intact data behind it.
///
/// # Errors
/// When the directory cannot be listed, or a later release wrote it.
pub fn salvage(disk: &impl Disk, skips_damage: bool) -> Result<Salvage, RecoveryError> {
    let files = recovery::list(disk)?;
    let identity = read_identity(disk).ok().flatten();
    let mut found = Salvage { cluster: identity.and_then(|it| it.cluster), ..Salvage::default() };
    match recovery::recover(disk, SEGMENT_BYTES) {
        Ok(recovered) => {
            if let Some((file, offset)) = recovered.and_then(|it| it.report.torn_block) {
                let text = format!("{file} ends with a torn or damaged block at byte {offset}");
                found.findings.push(Finding::Damage(text));
            }
        }
        Err(error) => found.note(error)?,
    }
    let damaged = found.choose_snapshot(disk, &files)?;
    let runs = wal::intact_runs(disk, identity.map(|it| it.node), &files);
    let joined = runs.iter().rev().find_map(|run| continuation(run, &found.snapshot));
    found.entries = joined.unwrap_or_default().to_vec();

    let reached = found.last();
    let mut later = damaged.iter().filter(|index| **index > reached);
    let partial = later.find_map(|index| partial_snapshot(disk, *index));
    let intact = || runs.iter().flat_map(|run| &run.entries);
    let has_more = partial.is_some() || intact().any(|entry| entry.index() > reached);
    if skips_damage {
        if let Some((meta, missing)) = partial {
            let file = FileName::Snapshot(meta.index);
            found
                .findings
                .push(missing.map_or(Finding::UnknownVersions(file), |count| {
                    Finding::Versions(file, count)
                }));
            found.snapshot = meta;
            found.missing_versions = missing;
            found.entries.clear();
        }
        intact().for_each(|entry| found.push(entry));
    }
    let known = runs.iter().map(Run::last).chain(damaged.iter().copied()).max().unwrap_or_default();
    let last = found.last();
    if known > last {
        found.findings.push(Finding::Entries(last.next(), known));
        found.findings.extend((has_more && !skips_damage).then_some(Finding::LeftOut));
    }
    found.findings.push(Finding::End(known.max(last)));
    Ok(found)
}

impl Salvage {
    /// Returns the index of the last entry that is saved.
    #[must_use]
    pub fn last(&self) -> Index {
        self.entries.last().map_or(self.snapshot.index, Entry::index)
    }

    /// Chooses the newest intact snapshot. Returns the damaged ones after it, newest first.
    fn choose_snapshot(
        &mut self,
        disk: &impl Disk,
        files: &[FileName],
    ) -> Result<Vec<Index>, RecoveryError> {
        let mut damaged = Vec::new();
        for &file in files.iter().rev() {
            let FileName::Snapshot(index) = file else { continue };
            match read_snapshot(disk, file, drop) {
                Ok(it)
                    if it.meta.index == index && self.cluster.is_none_or(|c| c == it.cluster) =>
                {
                    self.snapshot = it.meta;
                    self.missing_versions = Some(0);
                    break;
                }
                Ok(_) => self.note(RecoveryError::Foreign { file })?,
                Err(error) => {
                    self.note(error)?;
                    damaged.push(index);
                }
            }
        }
        Ok(damaged)
    }

    /// Adds an entry, unless it is saved already or a later leader has replaced it.
    fn push(&mut self, entry: &Entry) {
        let next = self.last().next();
        let term = self.entries.last().map_or(self.snapshot.term, Entry::term);
        if entry.index() < next || entry.term() < term {
            return;
        }
        if entry.index() > next {
            self.findings.push(Finding::Entries(next, entry.index().prev()));
        }
        self.entries.push(entry.clone());
    }

    fn note(&mut self, error: RecoveryError) -> Result<(), RecoveryError> {
        if matches!(error, RecoveryError::Version { .. }) {
            return Err(error);
        }
        self.findings.push(Finding::Damage(error.without_advice()));
        self.findings.dedup();
        Ok(())
    }
}

/// Returns the entries of `run` after a snapshot, if it has the same history.
fn continuation<'a>(run: &'a Run, snapshot: &SnapshotMeta) -> Option<&'a [Entry]> {
    let covered = snapshot.index.0.checked_sub(run.base?.0)?;
    let (before, after) = run.entries.split_at_checked(covered as usize)?;
    before.last().is_none_or(|entry| entry.term() == snapshot.term).then_some(after)
}

/// Returns the header of a damaged snapshot, if that is intact, and the number of lost versions.
fn partial_snapshot(disk: &impl Disk, index: Index) -> Option<(SnapshotMeta, Option<u64>)> {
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
    disk: &impl Disk,
    file: FileName,
    offset: u64,
    len_bytes: usize,
) -> Bytes {
    let by_block = |_| {
        let end = disk.len_bytes(file).unwrap_or(0).min(offset + len_bytes as u64);
        let block = |at| disk.read_at(file, at, BLOCK_BYTES).unwrap_or(vec![0; BLOCK_BYTES]);
        (offset..end).step_by(BLOCK_BYTES).flat_map(block).collect()
    };
    disk.read_at(file, offset, len_bytes).unwrap_or_else(by_block).into()
}
