//! Saves the store to a file, and restores it in a new cluster.
//!
//! ```text
//!   running member ── Maintenance.Snapshot ──┐
//!                                            +──> file ── restore ──> data directory of a new server,
//!   data directory of a stopped member ──────┘                        the only member of a new cluster
//! ```
//!
//! `service/backup.rs` defines the file.

mod bump;
mod stopped;
mod verifier;

pub use stopped::{copy_stopped, salvage};
pub use verifier::Verifier;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::Serialize;

use super::disk::{DataDir, StdDisk};
use super::startup::random_u64;
use super::{ServeError, Settings, cannot_open, preflight, runtime_failed};
use crate::runtime;
use crate::storage::{
    BLOCK_BYTES, Disk, FileName, Identity, SEGMENT_BYTES, SnapshotDecoder, SnapshotEncoder,
    SnapshotPart, SnapshotSource, Storage,
};
use crate::types::{ClusterId, Configuration, Index, Member, NodeId, SnapshotMeta, Term};
use bump::Bump;

/// The number of bytes that are read from a file at once.
const PIECE_BYTES: u64 = 1 << 20;

/// The highest revision after a bump. Revisions have 48 bits, and half of them are left for writes.
pub const MAX_BUMPED_REVISION: u64 = 1 << 47;

/// A backup that is read from a file, and verified.
pub struct Backup {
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
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn open(path: &Path) -> Result<Backup, ServeError> {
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

    /// Opens a backup as if its store had advanced by `revisions` without a change, and were then
    /// compacted. Reads the whole file first, and holds its keys in memory meanwhile.
    ///
    /// # Errors
    /// When the file cannot be read, or is damaged.
    pub fn open_bumped(path: &Path, revisions: u64) -> Result<Backup, ServeError> {
        let bump = Bump::plan(Backup::open(path)?, revisions)?;
        Ok(Backup { bump: Some(bump), ..Backup::open(path)? })
    }

    /// Returns the size of the part that was not read.
    #[must_use]
    pub fn left_bytes(&self) -> u64 {
        self.left_bytes
    }

    /// Reads the whole file. `progress` gets the number of bytes that are left.
    ///
    /// # Errors
    /// When the file is damaged, incomplete or no backup.
    pub fn verify(mut self, progress: impl Fn(u64)) -> Result<Summary, ServeError> {
        let mut summary = Summary { bytes: self.left_bytes, ..Summary::default() };
        while let Some(part) = self.next_part()? {
            match part {
                SnapshotPart::Header { cluster, meta, .. } => {
                    summary.revision = meta.revision.0;
                    summary.cluster = cluster.to_string();
                }
                SnapshotPart::Items(items) => summary.versions += items.len() as u64,
                SnapshotPart::Leases(_) | SnapshotPart::Auth(_) | SnapshotPart::Footer => {}
            }
            progress(self.left_bytes);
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
    /// The cluster that it was taken from.
    pub cluster: String,
}

/// Restores a backup in an empty data directory. The server that starts there is the only member of
/// a new cluster, which others can join. `progress` gets the number of bytes that are left.
///
/// # Errors
/// When the data directory has data, or the backup is damaged. Then no server can start there.
pub fn restore(
    settings: &Settings,
    backup: Backup,
    progress: impl Fn(u64) + Send + 'static,
) -> Result<Identity, ServeError> {
    let data_dir = settings.data_dir.clone();
    let _lock = preflight::lock(&data_dir).map_err(|failure| failure.to_string())?;
    if StdDisk::new(&data_dir).list()?.iter().any(|name| FileName::parse(name).is_some()) {
        let dir = data_dir.display();
        return Err(format!("{dir} has data; move it aside, or choose another --data-dir").into());
    }
    let identity = Identity { node: NodeId(random_u64()), cluster: Some(ClusterId(random_u64())) };
    let member = Member {
        name: settings.node_name.clone(),
        peer_addr: settings.bind_addr.clone(),
        rpc_addr: settings.advertised_rpc_addr(),
    };
    let configuration = Configuration {
        voters: [identity.node].into(),
        members: [(identity.node, member)].into(),
        ..Configuration::default()
    };
    let write = write_data_dir(&data_dir, identity, configuration, backup, progress);
    runtime::block_on(settings.io, write).map_err(runtime_failed)??;
    Ok(identity)
}

async fn write_data_dir(
    dir: &Path,
    identity: Identity,
    configuration: Configuration,
    mut backup: Backup,
    progress: impl Fn(u64),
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
    while let Some(part) = backup.next_part()? {
        let mut pieces = Vec::new();
        match (part, &mut encoder) {
            (SnapshotPart::Header { meta: saved, compacted, .. }, _) => {
                meta.revision = saved.revision;
                encoder = Some(SnapshotEncoder::new(cluster, &meta, compacted));
            }
            (SnapshotPart::Items(items), Some(encoder)) => {
                pieces.extend(items.iter().filter_map(|item| encoder.push(item)));
            }
            (SnapshotPart::Leases(leases), Some(encoder)) => {
                pieces.extend(encoder.push_leases(&leases))
            }
            (SnapshotPart::Auth(part), Some(encoder)) => pieces.push(encoder.push_auth(&part)),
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
        progress(backup.left_bytes());
    }
    // The identity comes last. Without it, no server starts here.
    for op in storage.snapshot_finish(SOURCE).iter().chain(&first_ops) {
        disk.execute(op).await?;
    }
    Ok(())
}
