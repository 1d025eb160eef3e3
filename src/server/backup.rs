//! Saves the store to a file, and restores it in a new cluster.
//!
//! ```text
//!   running member ── Maintenance.Snapshot ──┐
//!                                            +──> file ── restore ──> data directory of a new cluster
//!   data directory of a stopped member ──────+     │
//!   etcd ────────────────────────────────────┘     └── convert ──> file in the other format
//! ```
//!
//! `service/backup.rs` writes both formats, and `etcd` reads that of etcd. `replay` adds the log of an archive.
//!
//! A backup in mökv's format is a snapshot as on disk. Restored, it is the first snapshot of a new
//! cluster (`replica/startup/stage.rs`). A snapshot of etcd is converted to the same parts as it is
//! read.

mod bolt;
pub mod etcd;
mod history;
mod replay;
mod restore;
mod stopped;
mod verifier;
mod versions;

pub use bolt::BoltError;
pub use replay::Changes;
pub(super) use restore::import;
pub use restore::restore;
pub use stopped::{convert, copy_stopped, salvage};
pub use verifier::Verifier;

use std::fs::{File, TryLockError};
use std::io::{Read, Seek};
use std::path::Path;

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::Serialize;

use super::ServeError;
use super::host::machine;
use crate::replica::startup::Parts;
use crate::storage::{BLOCK_BYTES, SnapshotDecoder, SnapshotPart};
use etcd::Import;
use history::{Compaction, PartReader, Survey};

/// The number of bytes that are read from a file at once.
const PIECE_BYTES: u64 = 1 << 20;

/// The highest revision after a bump. Revisions have 48 bits, and half of them are left for writes.
pub const MAX_BUMPED_REVISION: u64 = 1 << 47;

/// Gets the name of a stage, the bytes that it has read, and the size of the file.
pub trait Progress: Fn(&'static str, u64, u64) + Send + 'static {}
impl<F: Fn(&'static str, u64, u64) + Send + 'static> Progress for F {}

/// A file that can be restored.
pub struct Verified {
    /// The contents of the file.
    pub summary: Summary,
    /// Warnings about the data, for the user.
    pub warnings: Vec<String>,
    /// A hash of the contents.
    origin: u64,
    source: Source,
}

enum Source {
    Backup {
        file: Box<Backup>,
        compacted: u64,
        /// The most memory that all its versions need in a store.
        stored_bytes: usize,
    },
    Etcd(Box<Import<File>>),
    Replay(Box<replay::Replay>),
}

/// Reads a whole backup, or a snapshot of etcd. With `skips_hash`, the latter needs no valid SHA-256.
///
/// # Errors
/// When the file is damaged, incomplete, beyond the limits, or neither of these kinds.
pub fn verify(
    path: &Path,
    skips_hash: bool,
    progress: &impl Progress,
) -> Result<Verified, ServeError> {
    // Opening a pipe would wait for a writer.
    if !path.metadata()?.is_file() {
        let hint = if path.join("member").is_dir() { ", such as member/snap/db in it" } else { "" };
        return Err(format!("this is not a regular file; name one{hint}").into());
    }
    verify_file(File::open(path)?, skips_hash, progress)
}

/// Verifies a backup of either kind with little memory, and returns its revision. Checks no limits.
///
/// # Errors
/// When the file is damaged, incomplete, or neither of these kinds.
pub fn revision_of(file: &File) -> Result<u64, ServeError> {
    let mut file = file.try_clone()?;
    file.rewind()?;
    match bolt::is_bolt(&mut file) {
        true => Ok(etcd::revision_of(file.metadata()?.len(), file)?),
        false => Ok(Backup::new(file)?.verify(&|_, _, _| {})?.summary.revision),
    }
}

/// Does what [`verify`] does, for an open file.
///
/// # Errors
/// As for [`verify`].
pub fn verify_file(
    mut file: File,
    skips_hash: bool,
    progress: &impl Progress,
) -> Result<Verified, ServeError> {
    file.rewind()?;
    if !bolt::is_bolt(&mut file) {
        return Backup::new(file)?.verify(progress);
    }
    // etcd locks its database, and overwrites its pages while it runs.
    if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
        return Err("etcd is using this file; stop it, or use `etcdctl snapshot save`".into());
    }
    let (len_bytes, memory_bytes) = (file.metadata()?.len(), machine::memory_limit_bytes(0));
    let import = Import::scan(file, len_bytes, skips_hash, memory_bytes, progress)?;
    let summary = Summary {
        revision: import.revision,
        versions: import.survey.versions,
        bytes: import.bytes,
        cluster: "etcd".to_owned(),
        etcd: Some(import.contents.clone()),
    };
    Ok(Verified {
        summary,
        warnings: import.warnings.clone(),
        origin: import.origin,
        source: Source::Etcd(import.into()),
    })
}

impl Verified {
    /// Reads the file again, for a member with this memory limit. With a `bump`, the revision is raised
    /// and has no history.
    fn select(
        self,
        limit_bytes: usize,
        bump: u64,
        progress: impl Progress,
    ) -> Result<Parts, ServeError> {
        let Summary { revision, bytes, .. } = self.summary;
        let progress = move |read_bytes| progress("restoring", read_bytes, bytes);
        match self.source {
            Source::Etcd(import) => import.select(limit_bytes, bump, progress),
            Source::Replay(replay) => replay.select(limit_bytes, bump, progress),
            Source::Backup { mut file, compacted, stored_bytes } => {
                let first = match bump {
                    0 if stored_bytes <= history::share(limit_bytes) => compacted,
                    0 => Survey::of(&mut *file, compacted, revision)?.first_kept(limit_bytes),
                    _ => revision + bump,
                };
                let plan = (first > compacted)
                    .then(|| Compaction::plan(&mut *file, first, revision + bump));
                selected(*file, plan.transpose()?, progress)
            }
        }
    }
}

/// Returns the parts of a file after a compaction. `progress` gets the bytes that were read.
fn selected(
    mut file: impl PartReader + Send + 'static,
    mut compaction: Option<Compaction>,
    progress: impl Fn(u64) + Send + 'static,
) -> Result<Parts, ServeError> {
    file.rewind()?;
    let mut next = move || {
        let Some(mut part) = file.next_part()? else { return Ok(None) };
        compaction.iter_mut().try_for_each(|compaction| compaction.apply(&mut part))?;
        progress(file.read_bytes());
        Ok(Some(part))
    };
    Ok(Box::new(std::iter::from_fn(move || next().transpose())))
}

/// A backup that is read from a file, and verified.
struct Backup {
    file: File,
    /// The size without the SHA-256, and of the part of that which was not read.
    len_bytes: u64,
    left_bytes: u64,
    has_digest: bool,
    digest: Context,
    decoder: SnapshotDecoder,
}

impl Backup {
    /// Opens a backup, or a snapshot in a data directory, which has no SHA-256.
    fn new(mut file: File) -> Result<Backup, ServeError> {
        file.rewind()?;
        let len_bytes = file.metadata()?.len();
        let rest = len_bytes % BLOCK_BYTES as u64;
        let has_digest = rest == SHA256_OUTPUT_LEN as u64;
        if len_bytes == 0 || rest > 0 && !has_digest {
            return Err("this is no backup, or only a part of one".into());
        }
        let left_bytes = if has_digest { len_bytes - rest } else { len_bytes };
        let (digest, decoder) = (Context::new(&SHA256), SnapshotDecoder::new());
        Ok(Backup { file, len_bytes: left_bytes, left_bytes, has_digest, digest, decoder })
    }

    /// Reads the whole file.
    fn verify(mut self, progress: &impl Progress) -> Result<Verified, ServeError> {
        let mut summary = Summary { bytes: self.len_bytes, ..Summary::default() };
        let (mut compacted, mut stored_bytes) = (0, 0);
        while let Some(part) = self.next_part()? {
            if let SnapshotPart::Header { cluster, meta, compacted: start, .. } = part {
                (summary.revision, summary.cluster) = (meta.revision.0, cluster.to_string());
                compacted = start.map_or(meta.revision, |start| start.revision).0;
            } else if let SnapshotPart::Items(items) = part {
                summary.versions += items.len() as u64;
                stored_bytes += items.iter().map(history::stored_bytes).sum::<usize>();
            }
            progress("verifying", self.read_bytes(), summary.bytes);
        }
        let origin = u64::from_le_bytes(
            *self.digest.clone().finish().as_ref().first_chunk().expect("32 bytes"),
        );
        let source = Source::Backup { file: Box::new(self), compacted, stored_bytes };
        Ok(Verified { summary, warnings: Vec::new(), origin, source })
    }
}

impl PartReader for Backup {
    fn rewind(&mut self) -> Result<(), ServeError> {
        (self.left_bytes, self.digest, self.decoder) =
            (self.len_bytes, Context::new(&SHA256), SnapshotDecoder::new());
        Ok(self.file.rewind()?)
    }

    fn read_bytes(&self) -> u64 {
        self.len_bytes - self.left_bytes
    }

    /// The whole file is verified once this returns `None`.
    fn next_part(&mut self) -> Result<Option<SnapshotPart>, ServeError> {
        loop {
            if let Some(part) = self.decoder.next_part()? {
                return Ok(Some(part));
            }
            if self.left_bytes == 0 {
                break;
            }
            let mut piece = vec![0; self.left_bytes.min(PIECE_BYTES) as usize];
            self.file.read_exact(&mut piece)?;
            self.left_bytes -= piece.len() as u64;
            self.digest.update(&piece);
            self.decoder.feed(&piece);
        }
        std::mem::take(&mut self.decoder).finish()?;
        let mut expected = Vec::new();
        self.file.read_to_end(&mut expected)?;
        if self.has_digest && self.digest.clone().finish().as_ref() != expected {
            return Err("the file does not have the SHA-256 at its end".into());
        }
        Ok(None)
    }
}

/// Returns the cluster in the header of a backup, or `None` for any other file.
#[must_use]
pub fn cluster_of(path: &Path) -> Option<String> {
    match Backup::new(File::open(path).ok()?).ok().filter(|backup| backup.has_digest)?.next_part() {
        Ok(Some(SnapshotPart::Header { cluster, .. })) => Some(cluster.to_string()),
        _ => None,
    }
}

/// The contents of a verified backup.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// The revision of the last change.
    pub revision: u64,
    /// The number of versions of keys, deleted ones included.
    pub versions: u64,
    /// The size of the file without its SHA-256.
    pub bytes: u64,
    /// The cluster that it was taken from, or `etcd`, whose snapshots name none.
    pub cluster: String,
    /// The contents of a snapshot of etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<etcd::Contents>,
}
