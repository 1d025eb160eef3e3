//! Writes a backup in either format, and then its SHA-256.

use std::collections::VecDeque;
use std::io::{self, Write};

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;

use super::error::Error;
use super::etcd::EtcdEncoder;
use super::limits::fits;
use super::select::Parts;
use super::source::{Kind, PIECE_BYTES};
use crate::storage::{SnapshotEncoder, SnapshotPart};
use crate::store::{Page, Reader, Store, Version, messages};
use crate::types::{ClusterId, HistoryStart, SnapshotMeta};

/// The maximum number of bytes of the file in one gRPC message. Most clients reject messages above 4 MiB.
const MAX_BLOB_BYTES: usize = 1 << 20;

/// Writes a backup of a store to `out` in one blocking call.
///
/// # Errors
/// When `out` fails.
pub fn save(
    store: &mut Store,
    cluster: ClusterId,
    meta: SnapshotMeta,
    kind: Kind,
    out: &mut impl Write,
) -> io::Result<()> {
    let meta = SnapshotMeta { revision: store.revision(), ..meta };
    let encoder = Encoder::new(kind, cluster, &meta, store.history_start(), store.len());
    let mut writer = Writer::new(encoder);
    let mut view = store.open_snapshot(Reader::Server);
    loop {
        let page = store.next_page(&mut view, PIECE_BYTES as usize).expect("the view is open");
        let is_last = page.is_last;
        let written = writer.write(page, out);
        if is_last || written.is_err() {
            store.close(&view);
            return written;
        }
    }
}

/// Writes snapshot parts as a backup file in the format `kind`. For etcd's format, all versions are held in memory.
///
/// # Errors
/// When the source or `out` fails.
pub fn write(mut parts: Parts, kind: Kind, out: &mut impl Write) -> Result<(), Error> {
    let Some(SnapshotPart::Header { cluster, meta, compacted, keys }) = parts.next().transpose()?
    else {
        unreachable!("a snapshot begins with its header");
    };

    let mut writer = Writer::new(Encoder::new(kind, cluster, &meta, compacted, keys));

    for part in parts {
        let mut page = Page::default();
        match part? {
            SnapshotPart::Items(items) => match &mut writer.encoder {
                Encoder::Etcd(etcd) if !items.iter().all(fits) => etcd.push_oversized(items),
                _ => page.versions = items.iter().map(Version::from).collect(),
            },
            SnapshotPart::Leases(leases) => page.leases = leases,
            SnapshotPart::Auth(part) => page.auth = Some(part.into()),
            SnapshotPart::Claims(part) => page.claims = Some(part),
            SnapshotPart::Supplement(part) => page.supplement = Some(part),
            SnapshotPart::Header { .. } => {}
            SnapshotPart::Footer => page.is_last = true,
        }
        writer.write(page, out)?;
    }
    Ok(())
}

/// The encoder for one of the two backup formats.
pub(crate) enum Encoder {
    /// Encodes mökv's format. It is `None` once the footer is written.
    Native(Option<Box<SnapshotEncoder>>),
    Etcd(Box<EtcdEncoder>),
}

impl Encoder {
    fn new(
        kind: Kind,
        cluster: ClusterId,
        meta: &SnapshotMeta,
        start: Option<HistoryStart>,
        keys: usize,
    ) -> Encoder {
        let compacted = start.map_or(meta.revision, |it| it.revision);
        match kind {
            Kind::Etcd => Encoder::Etcd(EtcdEncoder::new(meta, compacted).into()),
            Kind::Mokv => Encoder::Native(Some(
                SnapshotEncoder::with_keys(cluster, &meta.for_backup(), start, keys).into(),
            )),
        }
    }
}

/// Turns the pages of a view of the store into the bytes of a backup.
pub(crate) struct Writer {
    pub(crate) encoder: Encoder,
    pieces: VecDeque<Bytes>,
    /// The SHA-256 of the bytes that were taken so far. `None` once it is queued as the last chunk.
    digest: Option<digest::Context>,
}

impl Writer {
    pub(crate) fn new(encoder: Encoder) -> Writer {
        Writer { encoder, pieces: VecDeque::new(), digest: Some(digest::Context::new(&SHA256)) }
    }

    /// Adds a page.
    pub(crate) fn push(&mut self, page: Page) {
        let snapshot = match &mut self.encoder {
            Encoder::Native(snapshot) => snapshot.as_mut().expect("no page follows the footer"),
            Encoder::Etcd(encoder) => return encoder.push(page),
        };

        let page = page.for_backup();
        self.pieces.extend(snapshot.push_leases(&page.leases));
        self.pieces.extend(page.auth.map(|part| snapshot.push_auth(&part)));
        self.pieces.extend(page.supplement.and_then(|part| snapshot.push_supplement(&part)));
        let items = messages(&page.versions, true);
        self.pieces.extend(items.iter().filter_map(|item| snapshot.push(item)));
        self.pieces.extend(page.claims.iter().map(|part| snapshot.push_claims(part)));
    }

    /// Does about `max_bytes` of the encoding that remains after the last page. The caller must first take all queued bytes, so that the final SHA-256 covers them. Returns false once no work is left.
    pub(crate) fn finish_some(&mut self, max_bytes: usize) -> bool {
        let piece = match &mut self.encoder {
            Encoder::Native(snapshot) => snapshot.take().map(|it| it.finish()),
            Encoder::Etcd(encoder) => encoder.next(max_bytes),
        };

        // The SHA-256 follows once the encoder has no more output.
        let hash = || Some(Bytes::copy_from_slice(self.digest.take()?.finish().as_ref()));
        let Some(piece) = piece.or_else(hash) else { return false };
        self.pieces.extend(Some(piece).filter(|piece| !piece.is_empty()));
        true
    }

    /// Returns the next bytes of the file, if there are any yet.
    pub(crate) fn take(&mut self) -> Option<Bytes> {
        let mut piece = self.pieces.pop_front()?;
        if piece.len() > MAX_BLOB_BYTES {
            self.pieces.push_front(piece.split_off(MAX_BLOB_BYTES));
        }
        self.digest.iter_mut().for_each(|digest| digest.update(&piece));
        Some(piece)
    }

    /// Adds a page, and writes all bytes that are then available. After the last page, that is the rest of the file.
    fn write(&mut self, page: Page, out: &mut impl Write) -> io::Result<()> {
        let is_last = page.is_last;
        self.push(page);
        loop {
            std::iter::from_fn(|| self.take()).try_for_each(|piece| out.write_all(&piece))?;
            if !is_last || !self.finish_some(PIECE_BYTES as usize) {
                return Ok(());
            }
        }
    }
}
