//! Writes a backup in mökv's or etcd's format, and then its SHA-256.
//!
//! The input arrives in *pages*: batches of key versions, leases or users. They come from a *view*,
//! which is a frozen state of the store, or from the parts of another backup.

use std::collections::VecDeque;
use std::io::{self, Write};

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;

use super::error::BackupError;
use super::etcd::EtcdEncoder;
use super::limits::fits_limits;
use super::select::SnapshotParts;
use super::source::{BackupFormat, CHUNK_BYTES};
use crate::storage::{SnapshotEncoder, SnapshotPart};
use crate::store::{KeyValueContent, ReaderKind, Store, Version, ViewPage, messages};
use crate::types::{ClusterId, HistoryStart, SnapshotMeta};

/// The maximum number of bytes of the file in one gRPC message. Most clients reject messages above
/// 4 MiB.
const MAX_BLOB_BYTES: usize = 1 << 20;

/// Writes a backup of a store to `out` in one blocking call.
///
/// # Errors
/// When `out` fails.
pub fn save(
    store: &mut Store,
    cluster: ClusterId,
    meta: SnapshotMeta,
    kind: BackupFormat,
    out: &mut impl Write,
) -> io::Result<()> {
    let meta = SnapshotMeta { revision: store.revision(), ..meta };
    let encoder = BackupEncoder::new(kind, cluster, &meta, store.history_start(), store.len());
    let mut writer = BackupWriter::new(encoder);
    let mut view = store.open_snapshot(ReaderKind::Snapshot);
    loop {
        let page = store.next_page(&mut view, CHUNK_BYTES as usize).expect("the view is open");
        let is_last = page.is_last;
        let written = writer.write(page, out);
        if is_last || written.is_err() {
            store.close(&view);
            return written;
        }
    }
}

/// Writes snapshot parts as a backup file in the format `kind`. For etcd's format, all versions are
/// held in memory.
///
/// # Errors
/// When the source or `out` fails.
pub fn write(
    mut parts: SnapshotParts,
    kind: BackupFormat,
    out: &mut impl Write,
) -> Result<(), BackupError> {
    let Some(SnapshotPart::Header { cluster, meta, compacted, keys }) = parts.next().transpose()?
    else {
        unreachable!("a snapshot begins with its header");
    };

    let mut writer = BackupWriter::new(BackupEncoder::new(kind, cluster, &meta, compacted, keys));

    for part in parts {
        let mut page = ViewPage::default();
        match part? {
            SnapshotPart::Items(items) => match &mut writer.encoder {
                BackupEncoder::Etcd(etcd) if !items.iter().all(fits_limits) => {
                    etcd.push_oversized(items)
                }
                _ => page.versions = items.iter().map(Version::from).collect(),
            },
            SnapshotPart::Leases(leases) => page.leases = leases,
            SnapshotPart::Auth(part) => page.auth = Some(part.into()),
            SnapshotPart::Claims(part) => page.claims = Some(part),
            SnapshotPart::Section(part) => page.section = Some(part),
            SnapshotPart::Header { .. } => {}
            SnapshotPart::Footer => page.is_last = true,
        }
        writer.write(page, out)?;
    }
    Ok(())
}

/// The encoder for one of the two backup formats.
pub(crate) enum BackupEncoder {
    /// Encodes mökv's format. It is `None` once the footer is written.
    Native(Option<Box<SnapshotEncoder>>),
    Etcd(Box<EtcdEncoder>),
}

impl BackupEncoder {
    fn new(
        kind: BackupFormat,
        cluster: ClusterId,
        meta: &SnapshotMeta,
        start: Option<HistoryStart>,
        keys: usize,
    ) -> BackupEncoder {
        let compacted = start.map_or(meta.revision, |history| history.revision);
        match kind {
            BackupFormat::Etcd => BackupEncoder::Etcd(EtcdEncoder::new(meta, compacted).into()),
            BackupFormat::Mokv => BackupEncoder::Native(Some(
                SnapshotEncoder::with_keys(cluster, &meta.for_backup(), start, keys).into(),
            )),
        }
    }
}

/// Turns the batches (pages) that are read from a frozen state of the store into the bytes of a
/// backup.
pub(crate) struct BackupWriter {
    pub(crate) encoder: BackupEncoder,
    chunks: VecDeque<Bytes>,
    /// The SHA-256 of the bytes that were taken so far. `None` once it is queued as the last chunk.
    digest: Option<digest::Context>,
}

impl BackupWriter {
    pub(crate) fn new(encoder: BackupEncoder) -> BackupWriter {
        BackupWriter {
            encoder,
            chunks: VecDeque::new(),
            digest: Some(digest::Context::new(&SHA256)),
        }
    }

    /// Adds the next batch of the store's contents.
    pub(crate) fn push(&mut self, page: ViewPage) {
        let snapshot = match &mut self.encoder {
            BackupEncoder::Native(snapshot) => {
                snapshot.as_mut().expect("no page follows the footer")
            }
            BackupEncoder::Etcd(encoder) => return encoder.push(page),
        };

        let page = page.for_backup();
        self.chunks.extend(snapshot.push_leases(&page.leases));
        self.chunks.extend(page.auth.map(|part| snapshot.push_auth(&part)));
        self.chunks.extend(page.section.and_then(|part| snapshot.push_section(&part)));
        let items = messages(&page.versions, KeyValueContent::Full);
        self.chunks.extend(items.iter().filter_map(|item| snapshot.push(item)));
        self.chunks.extend(page.claims.iter().map(|part| snapshot.push_claims(part)));
    }

    /// Does about `max_bytes` of the encoding that remains after the last page. The caller must
    /// first take all queued bytes, so that the final SHA-256 covers them. Returns false once no
    /// work is left.
    pub(crate) fn finish_some(&mut self, max_bytes: usize) -> bool {
        let chunk = match &mut self.encoder {
            BackupEncoder::Native(snapshot) => snapshot.take().map(|encoder| encoder.finish()),
            BackupEncoder::Etcd(encoder) => encoder.next(max_bytes),
        };

        // The SHA-256 follows once the encoder has no more output.
        let hash = || Some(Bytes::copy_from_slice(self.digest.take()?.finish().as_ref()));
        let Some(chunk) = chunk.or_else(hash) else { return false };
        if !chunk.is_empty() {
            self.chunks.push_back(chunk);
        }
        true
    }

    /// Returns the next bytes of the file, if there are any yet.
    pub(crate) fn take(&mut self) -> Option<Bytes> {
        let mut chunk = self.chunks.pop_front()?;
        if chunk.len() > MAX_BLOB_BYTES {
            self.chunks.push_front(chunk.split_off(MAX_BLOB_BYTES));
        }
        if let Some(digest) = &mut self.digest {
            digest.update(&chunk);
        }
        Some(chunk)
    }

    /// Adds a page, and writes all bytes that are then available. After the last page, that is the
    /// rest of the file.
    fn write(&mut self, page: ViewPage, out: &mut impl Write) -> io::Result<()> {
        let is_last = page.is_last;
        self.push(page);
        loop {
            while let Some(chunk) = self.take() {
                out.write_all(&chunk)?;
            }
            if !is_last || !self.finish_some(CHUNK_BYTES as usize) {
                return Ok(());
            }
        }
    }
}
