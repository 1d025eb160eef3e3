//! Writes snapshots of this server's own store to the disk.
//!
//! ```text
//!   cut ──> a page of the view ──> write ──> pause ──> ... ──> rename ──> saved
//! ```
//!
//! A view of the store keeps the snapshot consistent while clients go on writing. Small
//! pages and pauses keep the server responsive, and leave most of the disk's time to the log.

use crate::replica::log::LogRequest;
use crate::replica::{DiskQueue, Event, Replica};
use crate::storage::{DiskOp, SnapshotEncoder, SnapshotSource};
use crate::store::{Reader, View, messages};
use crate::types::{Format, HistoryStart, LogRoom, SnapshotMeta};

const SOURCE: SnapshotSource = SnapshotSource::Local;
/// The payload of one page of the view. Encoding it takes some tenths of a millisecond.
const PAGE_BYTES: usize = 128 << 10;
/// The pause after a page that filled no block of the file.
const PAGE_PAUSE_MS: u64 = 1;
/// The pause after a write, as a multiple of the time that it took. The slower the disk, the more
/// of its time the log needs.
const WRITE_PAUSE_FACTOR: u64 = 2;
/// The longest such pause. A write may stall for seconds, and new values may be waiting for the memory
/// that the snapshot frees.
const MAX_WRITE_PAUSE_MS: u64 = 100;
/// The delay before the next snapshot after one was dropped because the disk is full.
const ABANDONED_PAUSE_MS: u64 = 5_000;
/// After this much log since the cut, or while memory is scarce, the writer does not pause.
const MAX_PACED_LOG_BYTES: u64 = 1 << 30;

/// A snapshot that is being written.
#[derive(Debug)]
pub(crate) struct SnapshotWriter {
    meta: SnapshotMeta,
    view: View,
    stage: Stage,
    len_bytes: u64,
    began_ms: u64,
    /// The time when the last write began.
    write_began_ms: u64,
    /// The time of the next step; `u64::MAX` while a write is in flight.
    pub(crate) continue_at_ms: u64,
}

#[derive(Debug)]
enum Stage {
    /// The pages of the view are being written.
    Writing(SnapshotEncoder),
    /// The file is complete.
    Written,
    /// The file is synced and renamed.
    Named,
    /// Older snapshots are being removed.
    Saved,
    /// The disk was full or the store was replaced or damaged, and the incomplete file is being removed. The next
    /// snapshot waits for `pause_ms` after that.
    Abandoned { pause_ms: u64 },
}

impl<R> Replica<R> {
    /// Begins to write the store as of the last applied entry to a snapshot, if one is due.
    pub(crate) fn cut_snapshot(&mut self, now_ms: u64) {
        self.snapshots.store_has(self.store.memory_bytes() as u64);
        let is_due = self.snapshots.is_due(self.storage.log_room())
            || self.storage.needs_snapshot(self.applied.index);
        // The files on disk hold the state before the damage.
        if !is_due || self.snapshot_writer.is_some() || self.store.is_damaged() {
            return;
        }
        self.shed_deletes();
        let Some((view, encoder)) = self.open_snapshot(Reader::Server, Format::LATEST) else {
            return;
        };
        self.snapshots.cut();
        self.trace_hash();
        let meta = self.applied.clone();
        let ops = self.storage.snapshot_begin(SOURCE, meta.index);
        let last = self.snapshot_writer.replace(SnapshotWriter {
            view,
            stage: Stage::Writing(encoder),
            meta,
            len_bytes: 0,
            began_ms: now_ms,
            write_began_ms: now_ms,
            continue_at_ms: u64::MAX,
        });
        assert!(last.is_none(), "one snapshot is taken at a time");
        self.write(DiskQueue::Snapshot, ops);
    }

    /// Opens a view of the store as of the last applied entry, and an encoder for its pages in the
    /// store's format, or in `latest` if that is earlier. Returns `None` if that is not possible in this moment.
    pub fn open_snapshot(
        &mut self,
        reader: Reader,
        latest: Format,
    ) -> Option<(View, SnapshotEncoder)> {
        if self.raft.is_installing() || self.is_within_entry() {
            return None;
        }
        self.applied.revision = self.store.revision();
        let (start, keys) = (self.store.history_start(), self.store.len());
        // Formats from 3 on have the same parts. One that adds a part must leave it out here.
        let start = start.map(|start| HistoryStart { format: start.format.min(latest), ..start });
        let encoder =
            SnapshotEncoder::with_keys(self.membership.cluster()?, &self.applied, start, keys);
        Some((self.store.open_snapshot(reader), encoder))
    }

    /// Notes that the last writes of the snapshot are done.
    pub(crate) fn snapshot_written(&mut self, now_ms: u64) {
        let is_paced =
            self.snapshots.uncut_bytes() <= MAX_PACED_LOG_BYTES && !self.is_memory_scarce();
        let Some(writer) = &mut self.snapshot_writer else { return };
        let took_ms = now_ms.saturating_sub(writer.write_began_ms);
        let pause_ms = match writer.stage {
            Stage::Abandoned { pause_ms } => pause_ms,
            Stage::Writing(_) if is_paced => MAX_WRITE_PAUSE_MS.min(WRITE_PAUSE_FACTOR * took_ms),
            Stage::Writing(_) | Stage::Written | Stage::Named | Stage::Saved => 0,
        };
        writer.continue_at_ms = now_ms + pause_ms;
        self.continue_snapshot(now_ms);
    }

    /// Takes the next step of the snapshot, if it is due.
    pub(crate) fn continue_snapshot(&mut self, now_ms: u64) {
        let is_due = |writer: &mut SnapshotWriter| now_ms >= writer.continue_at_ms;
        let Some(mut writer) = self.snapshot_writer.take_if(is_due) else { return };
        let (stage, ops) = match writer.stage {
            Stage::Writing(encoder) => {
                self.write_page(encoder, &mut writer.view, &mut writer.len_bytes)
            }
            Stage::Written => (Stage::Named, self.storage.snapshot_finish(SOURCE)),
            Stage::Named => (Stage::Saved, self.snapshot_saved(&writer, now_ms)),
            Stage::Saved | Stage::Abandoned { .. } => return,
        };
        writer.stage = stage;
        writer.write_began_ms = now_ms;
        writer.continue_at_ms = if ops.is_empty() { now_ms + PAGE_PAUSE_MS } else { u64::MAX };
        self.snapshot_writer = Some(writer);
        self.write(DiskQueue::Snapshot, ops);
    }

    /// Encodes the next page of the view. Returns the next stage, and the writes of the
    /// blocks that are full.
    fn write_page(
        &mut self,
        mut encoder: SnapshotEncoder,
        view: &mut View,
        len_bytes: &mut u64,
    ) -> (Stage, Vec<DiskOp>) {
        let Some(page) = self.store.next_page(view, PAGE_BYTES) else {
            // A snapshot from the leader replaced the store.
            return (Stage::Abandoned { pause_ms: 0 }, self.storage.snapshot_abandon());
        };
        if !self.store.verify(&page) {
            self.store.close(view);
            self.snapshots.abandoned();
            return (Stage::Abandoned { pause_ms: 0 }, self.storage.snapshot_abort(SOURCE));
        }
        let mut pieces = Vec::from_iter(encoder.push_leases(&page.leases));
        pieces.extend(page.auth.map(|part| encoder.push_auth(&part)));
        for item in messages(&page.versions, true) {
            pieces.extend(encoder.push(&item));
        }
        pieces.extend(page.claims.map(|part| encoder.push_claims(&part)));
        let stage = if page.is_last {
            pieces.push(encoder.finish());
            self.store.close(view);
            Stage::Written
        } else {
            Stage::Writing(encoder)
        };
        let mut ops = Vec::new();
        for piece in pieces {
            let offset = *len_bytes;
            *len_bytes += piece.len() as u64;
            let write = self.storage.snapshot_write(SOURCE, offset, piece);
            ops.extend(write.expect("the encoder makes whole blocks, one after another"));
        }
        (stage, ops)
    }

    /// Notes that the snapshot is durable, and truncates the log before it. Returns the ops that
    /// remove older snapshots.
    fn snapshot_saved(&mut self, writer: &SnapshotWriter, now_ms: u64) -> Vec<DiskOp> {
        let (index, len_bytes) = (writer.meta.index, writer.len_bytes);
        let took_ms = now_ms.saturating_sub(writer.began_ms);
        self.event(Event::SnapshotTaken { index, len_bytes, took_ms });
        // A snapshot from the leader that was installed meanwhile has restarted the log.
        if index > self.storage.snapshot_index() {
            let (first_needed, room) = (self.raft.first_needed(), self.storage.log_room());
            let first_retained = self.snapshots.saved(index, len_bytes, first_needed, room);
            self.raft.compact(writer.meta.clone(), first_retained);
            self.log.queue.push_back(LogRequest::Truncate(first_retained));
            self.snapshots.retained = (first_retained <= index).then(|| writer.meta.clone());
            self.storage.keep_spares(self.snapshots.enough_bytes());
        }
        let is_repair = self.storage.is_damaged();
        let mut ops = self.storage.snapshot_durable(SOURCE);
        if is_repair || self.storage.log_room() < LogRoom::Enough {
            ops.extend(self.storage.snapshot_abandon());
        }
        ops
    }

    /// Returns whether a snapshot is being written, which will release its view.
    pub(crate) fn is_snapshotting(&self) -> bool {
        let is_writing = |writer: &SnapshotWriter| {
            !matches!(writer.stage, Stage::Saved | Stage::Abandoned { .. })
        };
        self.snapshot_writer.as_ref().is_some_and(is_writing)
            && !self.disk.waits_for_room(DiskQueue::Snapshot)
    }

    /// Drops the log that is retained before the last snapshot.
    pub(crate) fn drop_retained_log(&mut self) {
        if let Some(meta) = self.snapshots.retained.take_if(|_| !self.raft.is_installing()) {
            self.log.queue.push_back(LogRequest::Truncate(meta.index.next()));
            self.raft.compact(meta.clone(), meta.index.next());
        }
    }

    /// Drops the snapshot, because the disk is full.
    pub(crate) fn abandon_snapshot(&mut self) {
        let writer = self.snapshot_writer.as_mut().expect("a snapshot is being written");
        writer.stage = Stage::Abandoned { pause_ms: ABANDONED_PAUSE_MS };
        self.store.close(&writer.view);
        let index = writer.meta.index;
        self.event(Event::SnapshotAbandoned(index));
        self.snapshots.abandoned();
        let ops = self.storage.snapshot_abandon();
        self.write(DiskQueue::Snapshot, ops);
    }
}
