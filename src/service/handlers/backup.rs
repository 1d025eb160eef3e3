//! Handles `etcdserverpb.Maintenance/Snapshot`: sends the store as a file, followed by its SHA-256.
//!
//! mökv's client gets a snapshot like those that members write to their disks (`storage/snapshot`), in the latest format that both sides support. All other clients get a database file in etcd's format (`backup/etcd`).

use crate::backup::etcd::EtcdEncoder;
use crate::backup::{ETCD_STORAGE_VERSION, Encoder, Writer};
use crate::proto::etcdserverpb::{ResponseHeader, SnapshotRequest, SnapshotResponse};
use crate::service::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use crate::service::error::{Error, Overload};
use crate::store::{Reader, View};
use crate::types::{Format, SnapshotMeta};

/// Starts a backup. This works without a leader, so that the data of a cluster that has lost its quorum can be saved.
pub(crate) fn snapshot(
    _: &SnapshotRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<SnapshotRequest, SnapshotResponse>> {
    cx.read(true)?;
    cx.reserve(Resource::Backups, 1)?;

    let format = cx.progress.backup_format;
    let is_own = cx.progress.backup_format.is_some();
    if !is_own && !cx.replica.has_memory_for(EtcdEncoder::memory_bytes(cx.replica.store())) {
        let advice = "too little memory is free to sort the keys for etcd's format; use `mokv snapshot \
                      save`, and then `mokv snapshot convert`";
        return Err(cx.poll_or(Error::Refused(advice.to_owned())));
    }

    // For etcd's format, use a store format without quotas, because etcd's database cannot hold them.
    let opened = cx.replica.open_snapshot(Reader::Backup, format.unwrap_or(Format::SERVED));
    let Some((view, snapshot)) = opened else {
        return Err(cx.poll_or(Error::Overloaded(Overload::LargeWrite)));
    };
    if !is_own {
        cx.replica.reader().retain_pages(&view);
    }

    let status = cx.replica.status();
    let store = cx.replica.store();
    let index = status.applied;
    let term = status.term;
    let revision = store.revision();
    let meta = SnapshotMeta { index, term, revision, ..SnapshotMeta::default() };
    let encoder = match is_own {
        true => Encoder::Native(Some(Box::new(snapshot))),
        false => Encoder::Etcd(Box::new(EtcdEncoder::new(&meta, view.revision()))),
    };

    Ok(Reply::Stream(Box::new(Sending {
        view,
        has_pages: true,
        file: Writer::new(encoder),
        header: cx.replica.header(),
        payload_bytes: store.payload_bytes() as u64,
        sent_bytes: 0,
    })))
}

/// Encodes a view of the store page by page, and sends the resulting file.
struct Sending {
    view: View,
    has_pages: bool,
    file: Writer,
    header: ResponseHeader,
    /// An estimate of the file's size, for progress bars.
    payload_bytes: u64,
    sent_bytes: u64,
}

impl Stream<SnapshotRequest, SnapshotResponse> for Sending {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<SnapshotResponse>> {
        let mut store = cx.replica.reader();
        let part_bytes = cx.shared.limits.part_bytes;
        if let Some(blob) = self.file.take() {
            let (len_bytes, version) = match &self.file.encoder {
                Encoder::Native(_) => (None, ""),
                Encoder::Etcd(encoder) => (encoder.len_bytes(), ETCD_STORAGE_VERSION),
            };
            self.sent_bytes += blob.len() as u64;
            let remaining_bytes =
                len_bytes.unwrap_or(self.payload_bytes).saturating_sub(self.sent_bytes);
            let header = Some(self.header);
            let version = version.to_owned();
            return Ok(Next::More(SnapshotResponse { header, remaining_bytes, blob, version }));
        } else if self.has_pages {
            let page = store.next_page(&mut self.view, part_bytes).ok_or(Error::BackupEnded)?;
            if !store.verify(&page) {
                let advice = "this member's memory is damaged; save the backup from another member";
                return Err(Error::Refused(advice.to_owned()).into());
            }
            self.has_pages = !page.is_last;
            self.file.push(page);
        } else if matches!(self.file.encoder, Encoder::Etcd(_)) && !store.is_open(&self.view) {
            // The store has closed the view, so it no longer accounts for the memory of the versions that the encoder holds.
            return Err(Error::BackupEnded.into());
        } else if !self.file.finish_some(part_bytes) {
            return Ok(Next::End);
        }
        Err(Halt::Turn)
    }

    fn shed(&mut self, max_items: usize, _: &mut Context<'_>) -> bool {
        match &mut self.file.encoder {
            Encoder::Native(_) => true,
            Encoder::Etcd(encoder) => encoder.shed(max_items),
        }
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        cx.replica.reader().close(&self.view);
    }
}
