//! `etcdserverpb.Maintenance/Snapshot`: sends the store as a file.
//!
//! The file is a snapshot as members write it to their disks (`storage/snapshot`), and then its
//! SHA-256, as `etcdctl snapshot save` expects.

use std::collections::VecDeque;

use bytes::Bytes;
use ring::digest::{self, SHA256};

use super::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use super::error::Error;

use crate::proto::etcdserverpb::{ResponseHeader, SnapshotRequest, SnapshotResponse};
use crate::storage::SnapshotEncoder;
use crate::store::{Page, Reader, View, messages};
use crate::types::AuthPart;

/// Works without a leader, so that the data of a lost cluster can be saved.
pub(super) fn snapshot(
    _: &SnapshotRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<SnapshotRequest, SnapshotResponse>> {
    cx.read(true)?;
    cx.reserve(Resource::Backups, 1)?;
    let Some((view, snapshot)) = cx.replica.open_snapshot(Reader::Backup) else {
        return Err(cx.poll_or(Error::Overloaded("the member is applying a large write")));
    };
    Ok(Reply::Stream(Box::new(Sending {
        view,
        encoder: Some(BackupEncoder::new(snapshot)),
        pieces: VecDeque::new(),
        header: cx.replica.header(),
        remaining_bytes: cx.replica.store().payload_bytes() as u64,
    })))
}

struct Sending {
    view: View,
    /// `None` after the last page.
    encoder: Option<BackupEncoder>,
    pieces: VecDeque<Bytes>,
    header: ResponseHeader,
    /// An estimate, for progress bars.
    remaining_bytes: u64,
}

impl Stream<SnapshotRequest, SnapshotResponse> for Sending {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<SnapshotResponse>> {
        if let Some(blob) = self.pieces.pop_front() {
            self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
            let (header, remaining_bytes) = (Some(self.header), self.remaining_bytes);
            return Ok(Next::More(SnapshotResponse { header, remaining_bytes, blob }));
        }
        let Some(encoder) = &mut self.encoder else { return Ok(Next::End) };
        let page = cx.replica.store().next_page(&mut self.view, cx.shared.limits.part_bytes);
        let page = page.ok_or(Error::BackupEnded)?;
        if !cx.replica.store().verify(&page) {
            let advice = "this member's memory is damaged; save the backup from another member";
            return Err(Error::Refused(advice.to_owned()).into());
        }
        self.pieces.extend(encoder.push(&page));
        if let Some(encoder) = self.encoder.take_if(|_| page.is_last) {
            self.pieces.extend(encoder.finish());
        }
        Err(Halt::Turn)
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        cx.replica.reader().close(&self.view);
    }
}

/// Encodes a backup.
pub(crate) struct BackupEncoder {
    snapshot: SnapshotEncoder,
    digest: digest::Context,
}

impl BackupEncoder {
    pub(crate) fn new(snapshot: SnapshotEncoder) -> BackupEncoder {
        BackupEncoder { snapshot, digest: digest::Context::new(&SHA256) }
    }

    /// Adds a page. Returns the next pieces of the file.
    pub(crate) fn push(&mut self, page: &Page) -> Vec<Bytes> {
        let mut pieces = Vec::from_iter(self.snapshot.push_leases(&page.leases));
        if let Some(part) = page.auth.clone() {
            // With the key, the reader of a backup could make tokens for the running cluster.
            pieces.push(self.snapshot.push_auth(&AuthPart { token_key: Bytes::new(), ..*part }));
        }
        pieces.extend(
            messages(&page.versions, true).iter().filter_map(|message| self.snapshot.push(message)),
        );
        pieces.extend(page.claims.iter().map(|part| self.snapshot.push_claims(part)));
        pieces.iter().for_each(|piece| self.digest.update(piece));
        pieces
    }

    /// Returns the last piece of the snapshot, and the SHA-256.
    pub(crate) fn finish(mut self) -> [Bytes; 2] {
        let end = self.snapshot.finish();
        self.digest.update(&end);
        [end, Bytes::copy_from_slice(self.digest.finish().as_ref())]
    }
}
