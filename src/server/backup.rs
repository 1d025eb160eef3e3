//! Saves the store to a file, and restores it in a new cluster.
//!
//! ```text
//!   running member ── Maintenance.Snapshot ──┐
//!                                            +──> file ── restore ──> data directory of a new server,
//!   data directory of a stopped member ──────+                        the only member of a new cluster
//!   etcd ────────────────────────────────────┘
//! ```
//!
//! `service/backup.rs` defines the file, and `etcd` converts that of etcd.

mod bolt;
mod bump;
pub mod etcd;
mod stopped;
mod verifier;

pub use bolt::BoltError;
pub use stopped::{copy_stopped, salvage};
pub use verifier::Verifier;

use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::Serialize;

use super::disk::{DataDir, StdDisk};
use super::startup::random_u64;
use super::{ServeError, Settings, cannot_open, machine, preflight, runtime_failed};
use crate::runtime;
use crate::storage::{
    BLOCK_BYTES, Disk, FileName, Identity, SEGMENT_BYTES, SnapshotDecoder, SnapshotEncoder,
    SnapshotPart, SnapshotSource, Storage,
};
use crate::types::{ClusterId, Configuration, Index, Member, NodeId, SnapshotMeta, Term};
use bump::Bump;
use etcd::Import;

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
    source: Source,
}

enum Source {
    Backup(PathBuf),
    Etcd(Box<Import<File>>),
}

/// Returns the next part of a file or `None` at its end, and the number of bytes that were read.
type Parts = Box<dyn FnMut() -> Result<(Option<SnapshotPart>, u64), ServeError> + Send>;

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
    let mut file = File::open(path)?;
    if !bolt::is_bolt(&mut file) {
        let summary = Backup::open(path)?.verify(progress)?;
        return Ok(Verified { summary, warnings: Vec::new(), source: Source::Backup(path.into()) });
    }
    // etcd locks its database, and overwrites its pages while it runs.
    if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
        return Err("etcd is using this file; stop it, or use `etcdctl snapshot save`".into());
    }
    let (len_bytes, memory_bytes) = (file.metadata()?.len(), machine::memory_limit_bytes(0));
    let import = Import::scan(file, len_bytes, skips_hash, memory_bytes, progress)?;
    let summary = Summary {
        revision: import.revision,
        versions: import.contents.keys + import.last_events,
        bytes: import.bytes,
        cluster: "etcd".to_owned(),
        etcd: Some(import.contents.clone()),
    };
    Ok(Verified { summary, warnings: import.warnings.clone(), source: Source::Etcd(import.into()) })
}

impl Verified {
    /// Reads the file again, for a member with these settings.
    fn into_parts(self, settings: &Settings, bump: u64) -> Result<Parts, ServeError> {
        match self.source {
            Source::Backup(path) => {
                let mut backup = Backup::open(&path)?;
                if bump > 0 {
                    backup.bump = Some(Bump::plan(Backup::open(&path)?, bump)?);
                }
                let len_bytes = backup.left_bytes;
                Ok(Box::new(move || Ok((backup.next_part()?, len_bytes - backup.left_bytes))))
            }
            Source::Etcd(mut import) => {
                import.check_memory(machine::memory_limit_bytes(settings.max_memory_bytes))?;
                import.bump(bump);
                Ok(Box::new(move || Ok((import.next_part()?, import.read_bytes()))))
            }
        }
    }
}

/// A backup that is read from a file, and verified.
struct Backup {
    file: File,
    /// The size of the part that was not read, without the SHA-256.
    left_bytes: u64,
    has_digest: bool,
    digest: Context,
    decoder: SnapshotDecoder,
    bump: Option<Bump>,
}

impl Backup {
    /// Opens a backup, or a snapshot in a data directory, which has no SHA-256.
    fn open(path: &Path) -> Result<Backup, ServeError> {
        let file = File::open(path)?;
        let len_bytes = file.metadata()?.len();
        let rest = len_bytes % BLOCK_BYTES as u64;
        let has_digest = rest == SHA256_OUTPUT_LEN as u64;
        if len_bytes == 0 || rest > 0 && !has_digest {
            return Err("this is no backup, or only a part of one".into());
        }
        let left_bytes = if has_digest { len_bytes - rest } else { len_bytes };
        let (digest, decoder) = (Context::new(&SHA256), SnapshotDecoder::new());
        Ok(Backup { file, left_bytes, has_digest, digest, decoder, bump: None })
    }

    /// Reads the whole file.
    fn verify(mut self, progress: &impl Progress) -> Result<Summary, ServeError> {
        let mut summary = Summary { bytes: self.left_bytes, ..Summary::default() };
        while let Some(part) = self.next_part()? {
            match part {
                SnapshotPart::Header { cluster, meta, .. } => {
                    summary.revision = meta.revision.0;
                    summary.cluster = cluster.to_string();
                }
                SnapshotPart::Items(items) => summary.versions += items.len() as u64,
                SnapshotPart::Leases(_)
                | SnapshotPart::Auth(_)
                | SnapshotPart::Claims(_)
                | SnapshotPart::Footer => {}
            }
            progress("verifying", summary.bytes - self.left_bytes, summary.bytes);
        }
        Ok(summary)
    }

    /// Returns the next part, or `None` once the whole file is verified.
    fn next_part(&mut self) -> Result<Option<SnapshotPart>, ServeError> {
        loop {
            if let Some(mut part) = self.decoder.next_part()? {
                if let Some(bump) = &mut self.bump {
                    bump.apply(&mut part);
                }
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
    match Backup::open(path).ok().filter(|backup| backup.has_digest)?.next_part() {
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

/// Restores a backup in an empty data directory. The server that starts there is the only member of
/// a new cluster, which others can join. With a `bump` above 0, the store advances by that many
/// revisions without a change, and is then compacted.
///
/// # Errors
/// When the data directory has data or cannot be written, or the keys do not fit in the member's
/// memory. Then nothing is left of the attempt.
pub fn restore(
    settings: &Settings,
    backup: Verified,
    bump: u64,
    progress: impl Progress,
) -> Result<Identity, ServeError> {
    let (dir, len_bytes) = (&settings.data_dir, backup.summary.bytes);
    let mut parts = backup.into_parts(settings, bump)?;
    let next_part = move || {
        let (part, read_bytes) = parts()?;
        progress("restoring", read_bytes, len_bytes);
        Ok(part)
    };
    let new_dirs: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    let _lock = preflight::lock(dir).map_err(|failure| failure.to_string())?;
    if preflight::has_data(dir) {
        let dir = dir.display();
        return Err(format!("{dir} has data; move it aside, or choose another --data-dir").into());
    }
    // A restore that was killed leaves an unfinished snapshot.
    remove_files(dir)?;
    let restored = create_member(settings, next_part);
    if restored.is_err() {
        // The first error names the cause.
        let _ = remove_files(dir).and(fs::remove_file(dir.join(preflight::LOCK_FILE)));
        new_dirs.iter().for_each(|dir| _ = fs::remove_dir(dir));
    }
    restored
}

/// Removes the files that a server would use. Those of other programs stay.
fn remove_files(dir: &Path) -> io::Result<()> {
    let names = StdDisk::new(dir).list()?;
    let mut own = names.iter().filter(|name| FileName::parse(name).is_some());
    own.try_for_each(|name| fs::remove_file(dir.join(name)))
}

fn create_member(
    settings: &Settings,
    next_part: impl FnMut() -> Result<Option<SnapshotPart>, ServeError>,
) -> Result<Identity, ServeError> {
    let identity = Identity { node: NodeId(random_u64()), cluster: Some(ClusterId(random_u64())) };
    let member = Member {
        name: settings.node_name.clone(),
        peer_addr: settings.bind_addr.clone(),
        rpc_addr: settings.advertise_rpc_addr.clone(),
    };
    let configuration = Configuration {
        voters: [identity.node].into(),
        members: [(identity.node, member)].into(),
        ..Configuration::default()
    };
    let write = write_data_dir(&settings.data_dir, identity, configuration, next_part);
    runtime::block_on(settings.io, write).map_err(runtime_failed)??;
    Ok(identity)
}

async fn write_data_dir(
    dir: &Path,
    identity: Identity,
    configuration: Configuration,
    mut next_part: impl FnMut() -> Result<Option<SnapshotPart>, ServeError>,
) -> Result<(), ServeError> {
    const SOURCE: SnapshotSource = SnapshotSource::Received;
    let cluster = identity.cluster.expect("a restored server has a cluster");
    let disk = DataDir::open(dir).map_err(cannot_open)?;
    let (mut storage, first_ops) = Storage::create(identity, SEGMENT_BYTES);
    // The new cluster has one entry, which is all that was restored.
    let mut meta =
        SnapshotMeta { index: Index(1), term: Term(1), configuration, ..SnapshotMeta::default() };
    let mut ops = storage.snapshot_begin(SOURCE, meta.index);
    let (mut encoder, mut offset) = (None, 0);
    while let Some(part) = next_part()? {
        let mut pieces = Vec::new();
        match (part, &mut encoder) {
            (SnapshotPart::Header { meta: saved, compacted, keys, .. }, _) => {
                meta.revision = saved.revision;
                encoder = Some(SnapshotEncoder::with_keys(cluster, &meta, compacted, keys));
            }
            (SnapshotPart::Items(items), Some(encoder)) => {
                pieces.extend(items.iter().filter_map(|item| encoder.push(item)));
            }
            (SnapshotPart::Leases(leases), Some(encoder)) => {
                pieces.extend(encoder.push_leases(&leases))
            }
            (SnapshotPart::Auth(part), Some(encoder)) => pieces.push(encoder.push_auth(&part)),
            (SnapshotPart::Claims(part), Some(encoder)) => pieces.push(encoder.push_claims(&part)),
            (_, None) => unreachable!("a snapshot begins with its header"),
            (SnapshotPart::Footer, _) => pieces.extend(encoder.take().map(SnapshotEncoder::finish)),
        }
        for piece in pieces {
            let len_bytes = piece.len() as u64;
            ops.extend(storage.snapshot_write(SOURCE, offset, piece)?);
            offset += len_bytes;
        }
        for op in ops.drain(..) {
            disk.execute(&op).await?;
        }
    }
    // The identity comes last. Without it, no server starts here.
    for op in storage.snapshot_finish(SOURCE).iter().chain(&first_ops) {
        disk.execute(op).await?;
    }
    Ok(())
}
