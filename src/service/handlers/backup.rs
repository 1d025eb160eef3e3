//! Handles `etcdserverpb.Maintenance/Snapshot`: sends the store as a file, followed by its SHA-256.
//!
//! mökv's client gets a snapshot like those that members write to their disks (`storage/snapshot`),
//! in the latest format that both sides support. All other clients get a database file in etcd's
//! format (`backup/etcd`).
//!
//! The backup reads a *view*, which is the store at one revision while writes continue, one *page*
//! (a bounded number of keys) at a time. The store closes a view if keeping its overwritten values
//! takes too much memory, and the backup then fails.

use crate::backup::etcd::EtcdEncoder;
use crate::backup::{BackupEncoder, BackupWriter, ETCD_STORAGE_VERSION};
use crate::proto::etcdserverpb::{ResponseHeader, SnapshotRequest, SnapshotResponse};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::{Error, OverloadCause};
use crate::store::{ReaderKind, StoreView};
use crate::types::{SnapshotMeta, StoreFormat};

/// Starts a backup. This works without a leader, so that the data of a cluster that has lost its
/// quorum can be saved.
pub(crate) fn snapshot(
    _: &SnapshotRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<SnapshotRequest, SnapshotResponse>> {
    cx.wait_until_readable(ReadConsistency::Stale)?;
    cx.reserve(BudgetKind::Backups, 1)?;

    let format = cx.state.backup_format;
    let is_native = cx.state.backup_format.is_some();
    if !is_native && !cx.replica.has_memory_for(EtcdEncoder::memory_bytes(cx.replica.store())) {
        let advice = "too little memory is free to sort the keys for etcd's format; use `mokv snapshot \
                      save`, and then `mokv snapshot convert`";
        return Err(cx.sleep_or_fail(Error::Refused(advice.to_owned())));
    }

    // For etcd's format, use a store format without quotas, because etcd's database cannot hold
    // them.
    let opened =
        cx.replica.open_snapshot(ReaderKind::Backup, format.unwrap_or(StoreFormat::OLDEST_SERVED));
    let Some((view, snapshot)) = opened else {
        return Err(cx.sleep_or_fail(Error::Overloaded(OverloadCause::LargeWrite)));
    };

    // The encoder for etcd's file format keeps all keys and values that it has read until it has
    // sorted them. So the store must keep counting the memory of those that are overwritten
    // meanwhile.
    if !is_native {
        cx.replica.reader().retain_pages(&view);
    }

    let status = cx.replica.status();
    let store = cx.replica.store();
    let index = status.applied;
    let term = status.term;
    let revision = store.revision();
    let meta = SnapshotMeta { index, term, revision, ..SnapshotMeta::default() };
    let encoder = match is_native {
        true => BackupEncoder::Native(Some(Box::new(snapshot))),
        false => BackupEncoder::Etcd(Box::new(EtcdEncoder::new(&meta, view.revision()))),
    };

    Ok(HandlerReply::Stream(Box::new(BackupStream {
        view,
        has_pages: true,
        file: BackupWriter::new(encoder),
        header: cx.replica.header(),
        payload_bytes: store.payload_bytes() as u64,
        sent_bytes: 0,
    })))
}

/// Encodes a view of the store page by page, and sends the resulting file.
struct BackupStream {
    view: StoreView,
    /// True until the last page of the view has been read.
    has_pages: bool,
    file: BackupWriter,
    header: ResponseHeader,
    /// An estimate of the file's size, for progress bars.
    payload_bytes: u64,
    sent_bytes: u64,
}

impl CallStream<SnapshotRequest, SnapshotResponse> for BackupStream {
    /// Does one step: sends the next encoded part of the file, or else encodes the next page, or
    /// else continues to finish the file.
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<SnapshotResponse>> {
        let mut store = cx.replica.reader();
        let part_bytes = cx.shared.limits.chunk_bytes;
        if let Some(blob) = self.file.take() {
            let (len_bytes, version) = match &self.file.encoder {
                BackupEncoder::Native(_) => (None, ""),
                BackupEncoder::Etcd(encoder) => (encoder.len_bytes(), ETCD_STORAGE_VERSION),
            };
            self.sent_bytes += blob.len() as u64;
            let remaining_bytes =
                len_bytes.unwrap_or(self.payload_bytes).saturating_sub(self.sent_bytes);
            let header = Some(self.header);
            let version = version.to_owned();
            return Ok(StreamStep::More(SnapshotResponse {
                header,
                remaining_bytes,
                blob,
                version,
            }));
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
            // The store has closed the point-in-time view that this backup reads, for example
            // because its overwritten values took too much memory. The encoder for etcd's format
            // still references those values, so end the backup to free them.
            return Err(Error::BackupEnded.into());
        } else if !self.file.finish_some(part_bytes) {
            return Ok(StreamStep::End);
        }
        Err(Suspend::Yield)
    }

    fn free_some(&mut self, max_items: usize, _: &mut HandlerContext<'_>) -> bool {
        match &mut self.file.encoder {
            BackupEncoder::Native(_) => true,
            BackupEncoder::Etcd(encoder) => encoder.free_some(max_items),
        }
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        cx.replica.reader().close(&self.view);
    }
}
