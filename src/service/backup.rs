//! `etcdserverpb.Maintenance/Snapshot`: sends the store as a file, and then its SHA-256.
//!
//! mökv's client gets a snapshot as members write it to their disks (`storage/snapshot`), in the latest
//! format that both know. All others get the database of etcd (`etcd_backup`).

use std::collections::VecDeque;

use bytes::Bytes;
use ring::digest::{self, SHA256};

use super::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use super::error::Error;
use super::etcd_backup::EtcdEncoder;
use super::maintenance::ETCD_VERSION;
use crate::proto::etcdserverpb::{ResponseHeader, SnapshotRequest, SnapshotResponse};
use crate::storage::SnapshotEncoder;
use crate::store::{Page, Reader, View, messages};
use crate::types::{AuthPart, Format, SnapshotMeta};

/// The most bytes of the file in one message. Most clients refuse messages above 4 MiB.
const MAX_BLOB_BYTES: usize = 1 << 20;

/// Works without a leader, so that the data of a lost cluster can be saved.
pub(super) fn snapshot(
    _: &SnapshotRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<SnapshotRequest, SnapshotResponse>> {
    cx.read(true)?;
    cx.reserve(Resource::Backups, 1)?;
    let (format, is_own) = (cx.progress.backup_format, cx.progress.backup_format.is_some());
    if !is_own && !cx.replica.has_memory_for(EtcdEncoder::memory_bytes(cx.replica.store())) {
        let advice = "too little memory is free to sort the keys for etcd's format; use `mokv snapshot \
                      save`, and then `mokv snapshot convert`";
        return Err(cx.poll_or(Error::Refused(advice.to_owned())));
    }
    let opened = cx.replica.open_snapshot(Reader::Backup, format.unwrap_or(Format::LATEST));
    let Some((view, snapshot)) = opened else {
        return Err(cx.poll_or(Error::Overloaded("the member is applying a large write")));
    };
    let (status, store) = (cx.replica.status(), cx.replica.store());
    let meta = SnapshotMeta { index: status.applied, term: status.term, ..SnapshotMeta::default() };
    let encoder = match is_own {
        true => BackupEncoder::Own(Some(Box::new(snapshot))),
        false => BackupEncoder::Etcd(Box::new(EtcdEncoder::new(&meta, view.revision()))),
    };
    Ok(Reply::Stream(Box::new(Sending {
        view,
        has_pages: true,
        file: BackupFile::new(encoder),
        header: cx.replica.header(),
        payload_bytes: store.payload_bytes() as u64,
        sent_bytes: 0,
    })))
}

struct Sending {
    view: View,
    has_pages: bool,
    file: BackupFile,
    header: ResponseHeader,
    /// An estimate of the file's size, for progress bars.
    payload_bytes: u64,
    sent_bytes: u64,
}

impl Stream<SnapshotRequest, SnapshotResponse> for Sending {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<SnapshotResponse>> {
        let (store, part_bytes) = (cx.replica.store(), cx.shared.limits.part_bytes);
        if let Some(blob) = self.file.take() {
            let (len_bytes, version) = match &self.file.encoder {
                BackupEncoder::Own(_) => (None, ""),
                BackupEncoder::Etcd(encoder) => (encoder.len_bytes(), ETCD_VERSION),
            };
            self.sent_bytes += blob.len() as u64;
            let remaining_bytes =
                len_bytes.unwrap_or(self.payload_bytes).saturating_sub(self.sent_bytes);
            let (header, version) = (Some(self.header), version.to_owned());
            return Ok(Next::More(SnapshotResponse { header, remaining_bytes, blob, version }));
        } else if self.has_pages {
            let page = store.next_page(&mut self.view, part_bytes).ok_or(Error::BackupEnded)?;
            if !store.verify(&page) {
                let advice = "this member's memory is damaged; save the backup from another member";
                return Err(Error::Refused(advice.to_owned()).into());
            }
            self.has_pages = !page.is_last;
            self.file.push(page);
        } else if matches!(self.file.encoder, BackupEncoder::Etcd(_)) && !store.is_open(&self.view)
        {
            // The store no longer counts the versions that the encoder holds.
            return Err(Error::BackupEnded.into());
        } else if !self.file.finish_some(part_bytes) {
            return Ok(Next::End);
        }
        Err(Halt::Turn)
    }

    fn shed(&mut self, max_items: usize, _: &mut Context<'_>) -> bool {
        match &mut self.file.encoder {
            BackupEncoder::Own(_) => true,
            BackupEncoder::Etcd(encoder) => encoder.shed(max_items),
        }
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        cx.replica.reader().close(&self.view);
    }
}

/// The format of a backup.
pub(crate) enum BackupEncoder {
    /// `None` after the footer.
    Own(Option<Box<SnapshotEncoder>>),
    Etcd(Box<EtcdEncoder>),
}

/// Turns the pages of a view into the bytes of a backup.
pub(crate) struct BackupFile {
    encoder: BackupEncoder,
    pieces: VecDeque<Bytes>,
    /// Covers the bytes that were taken. `None` once it is among the pieces.
    digest: Option<digest::Context>,
}

impl BackupFile {
    pub(crate) fn new(encoder: BackupEncoder) -> BackupFile {
        BackupFile { encoder, pieces: VecDeque::new(), digest: Some(digest::Context::new(&SHA256)) }
    }

    /// Adds a page.
    pub(crate) fn push(&mut self, page: Page) {
        let snapshot = match &mut self.encoder {
            BackupEncoder::Own(snapshot) => snapshot.as_mut().expect("no page follows the footer"),
            BackupEncoder::Etcd(encoder) => return encoder.push(page),
        };
        self.pieces.extend(snapshot.push_leases(&page.leases));
        if let Some(part) = page.auth {
            // With the key, the reader of a backup could make tokens for the running cluster.
            self.pieces
                .push_back(snapshot.push_auth(&AuthPart { token_key: Bytes::new(), ..*part }));
        }
        let items = messages(&page.versions, true);
        self.pieces.extend(items.iter().filter_map(|item| snapshot.push(item)));
        self.pieces.extend(page.claims.iter().map(|part| snapshot.push_claims(part)));
    }

    /// Does about `max_bytes` of the work after the last page, once all bytes so far are taken. Returns
    /// false if none was left.
    pub(crate) fn finish_some(&mut self, max_bytes: usize) -> bool {
        let piece = match &mut self.encoder {
            BackupEncoder::Own(snapshot) => snapshot.take().map(|it| it.finish()),
            BackupEncoder::Etcd(encoder) => encoder.next(max_bytes),
        };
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
}
