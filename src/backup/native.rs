//! Reads a backup in mökv's format: a snapshot as on disk (`storage/snapshot`), and then its
//! SHA-256.
//!
//! A snapshot consists of blocks of a fixed size. They decode to *parts*: a header, batches of key
//! versions, leases, users and a footer. A snapshot in a data directory has no SHA-256, and can be
//! restored too.

use std::io::{Read, Seek, SeekFrom};

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use super::error::BackupError;
use super::label::BackupLabel;
use super::scan::BackupScan;
use super::source::{BackupSummary, CHUNK_BYTES, PartReader};
use crate::storage::{BLOCK_BYTES, SnapshotDecoder, SnapshotPart, SnapshotSummary};
use crate::types::{SnapshotSection, StoreFormat};

/// Verifies a backup that arrives in chunks of any size.
pub(crate) struct NativeBackupDecoder {
    /// The bytes after the last whole block. At the end of the file, they are its SHA-256.
    rest: Vec<u8>,
    bytes: u64,
    digest: Context,
    snapshot: SnapshotDecoder,
}

/// The bytes that follow the last block of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackupTrailer {
    /// The SHA-256 of all blocks, which must match.
    Sha256,
    /// The file ends with its last block.
    Absent,
}

impl Default for NativeBackupDecoder {
    fn default() -> NativeBackupDecoder {
        let digest = Context::new(&SHA256);
        let snapshot = SnapshotDecoder::new();
        NativeBackupDecoder { rest: Vec::new(), bytes: 0, digest, snapshot }
    }
}

impl NativeBackupDecoder {
    /// Adds the next bytes. The caller must first have taken all parts that the earlier bytes
    /// completed.
    pub(crate) fn feed(&mut self, mut bytes: Vec<u8>) {
        // Pass on only whole blocks, and hold the remainder back: it may be the SHA-256.
        bytes.splice(..0, self.rest.drain(..));
        self.rest.extend(bytes.drain(bytes.len() / BLOCK_BYTES * BLOCK_BYTES..));
        self.bytes += bytes.len() as u64;
        self.digest.update(&bytes);
        self.snapshot.feed(bytes);
    }

    /// Returns the next part, or `None` if more bytes are needed.
    pub(crate) fn next_part(&mut self) -> Result<Option<SnapshotPart>, BackupError> {
        Ok(self.snapshot.next_part()?)
    }

    /// Checks the end of the backup. Returns a summary, and a hash of the contents.
    pub(crate) fn finish(
        self,
        trailer: BackupTrailer,
    ) -> Result<(BackupSummary, u64), BackupError> {
        let SnapshotSummary { cluster, meta, items: versions } = self.snapshot.finish()?;
        let digest = self.digest.finish();
        if trailer == BackupTrailer::Sha256 && digest.as_ref() != self.rest {
            return Err(BackupError::HashMismatch);
        }
        let revision = meta.revision.0;
        let cluster = cluster.to_string();
        let hash = u64::from_le_bytes(*digest.as_ref().first_chunk().expect("32 bytes"));
        Ok((BackupSummary { revision, versions, bytes: self.bytes, cluster, etcd: None }, hash))
    }
}

/// Reads a backup file in mökv's format, in as many passes as the caller needs.
pub(super) struct NativeBackupReader<R> {
    file: R,
    len_bytes: u64,
    read_bytes: u64,
    decoder: NativeBackupDecoder,
}

impl<R: Read + Seek> NativeBackupReader<R> {
    pub(super) fn open(mut file: R) -> Result<NativeBackupReader<R>, BackupError> {
        let len_bytes = file.seek(SeekFrom::End(0))?;
        if len_bytes == 0 || ![0, SHA256_OUTPUT_LEN].contains(&(len_bytes as usize % BLOCK_BYTES)) {
            return Err(BackupError::NotABackup);
        }
        file.rewind()?;
        Ok(NativeBackupReader {
            file,
            len_bytes,
            read_bytes: 0,
            decoder: NativeBackupDecoder::default(),
        })
    }

    /// Verifies a file that was just opened, in constant memory. Returns a summary, a hash of the
    /// contents, and statistics whose sizes are only estimates.
    pub(super) fn verify(
        &mut self,
        progress: impl Fn(u64, u64),
    ) -> Result<(BackupSummary, u64, BackupScan), BackupError> {
        let mut scan = BackupScan::default();
        while let Some(part) = self.decode()? {
            match part {
                SnapshotPart::Header { meta, compacted, .. } => {
                    scan.format = Some(compacted.map_or(StoreFormat::FIRST, |start| start.format));
                    scan.compacted = compacted.map_or(meta.revision, |start| start.revision).0;
                    scan.revision = meta.revision.0;
                }
                SnapshotPart::Items(items) => {
                    for item in &items {
                        scan.stats.estimate(item);
                    }
                }
                SnapshotPart::Leases(leases) => scan.stats.estimate_leases(leases.len()),
                SnapshotPart::Auth(auth) => scan.is_auth_enabled |= auth.is_enabled,
                SnapshotPart::Section(SnapshotSection::Quotas(_)) => scan.has_quotas = true,
                _ => {}
            }
            progress(self.read_bytes, self.len_bytes);
        }
        self.finish().map(|(summary, hash)| (summary, hash, scan))
    }

    /// Returns the next part, reading as much of the file as that takes, or `None` at its end.
    fn decode(&mut self) -> Result<Option<SnapshotPart>, BackupError> {
        loop {
            let part = self.decoder.next_part()?;
            let left_bytes = self.len_bytes - self.read_bytes;
            if part.is_some() || left_bytes == 0 {
                return Ok(part);
            }
            let mut chunk = vec![0; left_bytes.min(CHUNK_BYTES) as usize];
            self.file.read_exact(&mut chunk)?;
            self.read_bytes += chunk.len() as u64;
            self.decoder.feed(chunk);
        }
    }

    fn finish(&mut self) -> Result<(BackupSummary, u64), BackupError> {
        let trailer = if self.has_digest() { BackupTrailer::Sha256 } else { BackupTrailer::Absent };
        std::mem::take(&mut self.decoder).finish(trailer)
    }

    fn has_digest(&self) -> bool {
        !self.len_bytes.is_multiple_of(BLOCK_BYTES as u64)
    }
}

impl<R: Read + Seek> PartReader for NativeBackupReader<R> {
    fn rewind(&mut self) -> Result<(), BackupError> {
        self.read_bytes = 0;
        self.decoder = NativeBackupDecoder::default();
        Ok(self.file.rewind()?)
    }

    fn next_part(&mut self) -> Result<Option<SnapshotPart>, BackupError> {
        match self.decode()? {
            None => self.finish().map(|_| None),
            part => Ok(part),
        }
    }

    fn read_bytes(&self) -> u64 {
        self.read_bytes
    }
}

/// Reads the header of a backup.
pub(super) fn label(file: impl Read + Seek) -> Result<BackupLabel, BackupError> {
    let mut reader = NativeBackupReader::open(file)?;
    let Some(SnapshotPart::Header { cluster, meta, .. }) = reader.decode()? else {
        return Err(BackupError::NotABackup);
    };
    let cluster = cluster.to_string();
    let revision = meta.revision.0;
    Ok(BackupLabel { cluster, revision, has_hash: reader.has_digest(), last_change: None })
}
