//! Writes snapshots of this server's own store to the disk.
//!
//! ```text
//!   start ──> a page of the view ──> write ──> pause ──> ... ──> wait for the log ──> rename ──> saved
//! ```
//!
//! The writer reads the store through a *view*: a paginated read at one revision. That keeps the
//! snapshot consistent while clients go on writing, but overwritten values stay in memory until the
//! view has read them. Small pages and pauses keep the server responsive, and leave most of the
//! disk's time to the log.

use super::ReplicaPersistence;
use crate::raft::Raft;
use crate::replica::action::{DiskQueue, ReplicaEvent, TraceStep};
use crate::replica::log::LogRequest;
use crate::replica::output::ReplicaOutput;
use crate::storage::{DiskOp, SnapshotEncoder, SnapshotSource};
use crate::store::{KeyValueContent, Store, StoreView, messages};
use crate::types::{Index, LogSpace, SnapshotMeta};

const SOURCE: SnapshotSource = SnapshotSource::Local;
/// The amount of the store that is encoded in one step. That takes a few tenths of a millisecond.
const PAGE_BYTES: usize = 128 << 10;
/// The pause after a page that did not complete a block of the file, and so caused no write.
const PAGE_PAUSE_MS: u64 = 1;
/// The pause after a write, as a multiple of the time that it took. The slower the disk, the more
/// of its time the log needs.
const WRITE_PAUSE_FACTOR: u64 = 2;
/// The longest pause after a write. A write may stall for seconds, and puts may be waiting for the
/// memory that the end of the snapshot frees.
const MAX_WRITE_PAUSE_MS: u64 = 100;
/// The interval at which a completely written snapshot checks whether the log is durable up to its
/// index.
const LOG_WAIT_MS: u64 = 10;
/// The delay before a snapshot is retried, after one failed on a full disk and a quick retry is
/// unlikely to fit.
const ABANDONED_PAUSE_MS: u64 = 5_000;
/// The delay before the retry of a snapshot that found the disk full although it should have fit.
/// It is short because puts may wait meanwhile.
const RETRY_PAUSE_MS: u64 = 500;
/// The snapshot writer normally pauses between its writes, to leave disk time to the log. It stops
/// pausing once the log has grown by about this much since the snapshot began, or if memory or disk
/// space is low. Under load a slow snapshot is costly, because it keeps overwritten values in
/// memory.
const PACED_LOG_BYTES: u64 = 32 << 20;
/// Lets a large snapshot keep pausing between its writes for longer. The log may grow by
/// `PACED_LOG_BYTES`, plus the snapshot's written size divided by this number, before the pauses
/// stop.
const PACED_LOG_SHARE: u64 = 16;

/// A snapshot that is being written.
#[derive(Debug)]
pub(super) struct SnapshotWriter {
    meta: SnapshotMeta,
    view: StoreView,
    stage: SnapshotWriteStage,
    len_bytes: u64,
    /// Set while the writer pauses between its steps, to leave disk time to the log.
    is_paced: bool,
    began_ms: u64,
    /// The time when the last write began.
    write_began_ms: u64,
    /// The time of the next step; `u64::MAX` while a write is in flight.
    continue_at_ms: u64,
}

#[derive(Debug)]
enum SnapshotWriteStage {
    /// The pages of the store are being written.
    Writing(SnapshotEncoder),
    /// The file is complete.
    Written,
    /// The file is being synced and renamed to its final name.
    Renamed,
    /// The snapshot is durable, and older snapshots are being removed.
    Saved,
    /// The snapshot was given up, and its incomplete file is being removed. Either the disk is
    /// full, the store is corrupt, or a snapshot from the leader has replaced the store. The next
    /// snapshot may begin `pause_ms` after the removal.
    Abandoned { pause_ms: u64 },
}

impl ReplicaPersistence {
    /// Returns whether a snapshot of the store, which has the entries up to `applied`, should
    /// begin.
    pub(crate) fn is_snapshot_due(&mut self, store: &Store, applied: Index, raft: &Raft) -> bool {
        self.schedule.record_store_size(store.snapshot_bytes() as u64);
        self.shrink.record_store_size(self.schedule.store_bytes());

        // Low disk space alone starts no snapshot while this follower expects one from the leader.
        // The leader's snapshot frees the log too, and the disk may not hold both.
        let is_due = self.schedule.is_due(self.storage.log_space())
            && !self.waits_for_follower(raft)
            || self.is_snapshot_urgent() && !raft.awaits_snapshot()
            || self.storage.needs_snapshot(applied);

        // Never take a snapshot of a corrupt store. It would replace the files on disk, which still
        // hold the state before the corruption.
        is_due && self.writer.is_none() && !store.is_corrupt()
    }

    /// Returns whether a due snapshot is postponed, because a follower still needs the log up to
    /// the last snapshot, so that a new one would free nothing.
    fn waits_for_follower(&self, raft: &Raft) -> bool {
        let first = self.storage.snapshot_index().next();
        raft.first_needed_index().is_some_and(|needed| needed <= first)
            && self.schedule.may_wait(self.storage.log_space())
            && self.is_disk_size_known()
            && !self.is_space_tight()
    }

    /// Begins to write the snapshot that `meta` describes. `view` reads the store as of that
    /// snapshot's last entry.
    pub(crate) fn begin_snapshot<R>(
        &mut self,
        meta: SnapshotMeta,
        view: StoreView,
        encoder: SnapshotEncoder,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        self.schedule.snapshot_started();
        output.trace(|| TraceStep::ViewOpened);
        let ops = self.storage.snapshot_begin(SOURCE, meta.index);
        let last = self.writer.replace(SnapshotWriter {
            view,
            stage: SnapshotWriteStage::Writing(encoder),
            meta,
            len_bytes: 0,
            is_paced: true,
            began_ms: now_ms,
            write_began_ms: now_ms,
            continue_at_ms: u64::MAX,
        });
        assert!(last.is_none(), "one snapshot is taken at a time");
        self.reserve_space();
        self.queues.write(DiskQueue::Snapshot, ops, output);
    }

    /// Returns the time of the next step of the snapshot.
    pub(crate) fn deadline_ms(&self) -> u64 {
        self.writer.as_ref().map_or(u64::MAX, |writer| writer.continue_at_ms)
    }

    /// Handles the completion of the snapshot's queued writes, and schedules its next step.
    pub(crate) fn snapshot_written(&mut self, is_memory_low: bool, now_ms: u64) {
        let is_urgent = is_memory_low || self.is_space_tight();
        let Some(writer) = &mut self.writer else { return };

        let paced_bytes = PACED_LOG_BYTES + writer.len_bytes / PACED_LOG_SHARE;
        let is_paced = self.schedule.log_bytes_since_snapshot() <= paced_bytes && !is_urgent;
        writer.is_paced = is_paced;

        let took_ms = now_ms.saturating_sub(writer.write_began_ms);
        let pause_ms = match writer.stage {
            SnapshotWriteStage::Abandoned { pause_ms } => pause_ms,
            SnapshotWriteStage::Writing(_) if is_paced => {
                MAX_WRITE_PAUSE_MS.min(WRITE_PAUSE_FACTOR * took_ms)
            }
            SnapshotWriteStage::Writing(_)
            | SnapshotWriteStage::Written
            | SnapshotWriteStage::Renamed
            | SnapshotWriteStage::Saved => 0,
        };
        writer.continue_at_ms = now_ms + pause_ms;
    }

    /// Takes the next step of the snapshot, if it is due.
    pub(crate) fn continue_snapshot<R>(
        &mut self,
        store: &mut Store,
        raft: &mut Raft,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        let is_due = |writer: &mut SnapshotWriter| now_ms >= writer.continue_at_ms;
        let Some(mut writer) = self.writer.take_if(is_due) else { return };

        let mut pause_ms = if writer.is_paced { PAGE_PAUSE_MS } else { 0 };
        let (stage, ops) = match writer.stage {
            SnapshotWriteStage::Writing(encoder) => {
                let meta = &writer.meta;
                let view = &mut writer.view;
                let len_bytes = &mut writer.len_bytes;
                self.write_page(store, encoder, (meta, view), len_bytes, output)
            }
            // Do not finish the snapshot until the log is durable up to its index, which it may not
            // be because entries can be applied before they are durable here. After a crash,
            // recovery would mistake a snapshot beyond the log for one from the leader, and discard
            // the log (`unsynced.rs`).
            SnapshotWriteStage::Written if raft.durable_index() < writer.meta.index => {
                pause_ms = LOG_WAIT_MS;
                (SnapshotWriteStage::Written, Vec::new())
            }
            SnapshotWriteStage::Written => {
                (SnapshotWriteStage::Renamed, self.storage.snapshot_finish(SOURCE))
            }
            SnapshotWriteStage::Renamed => {
                (SnapshotWriteStage::Saved, self.snapshot_saved(&writer, raft, output, now_ms))
            }
            SnapshotWriteStage::Saved | SnapshotWriteStage::Abandoned { .. } => return,
        };

        writer.stage = stage;
        writer.write_began_ms = now_ms;
        writer.continue_at_ms = if ops.is_empty() { now_ms + pause_ms } else { u64::MAX };
        self.writer = Some(writer);
        self.queues.write(DiskQueue::Snapshot, ops, output);
    }

    /// Encodes the next page of the view. Returns the next stage, and the writes of the
    /// blocks that are full.
    fn write_page<R>(
        &mut self,
        store: &mut Store,
        mut encoder: SnapshotEncoder,
        (meta, view): (&SnapshotMeta, &mut StoreView),
        len_bytes: &mut u64,
        output: &mut ReplicaOutput<R>,
    ) -> (SnapshotWriteStage, Vec<DiskOp>) {
        let Some(page) = store.next_page(view, PAGE_BYTES) else {
            // The read of the store was cancelled, because a snapshot from the leader has replaced
            // the store. Give up the snapshot that this server was writing.
            return (
                SnapshotWriteStage::Abandoned { pause_ms: 0 },
                self.storage.snapshot_abandon(),
            );
        };
        if !store.verify(&page) {
            store.close(view);
            self.schedule.abandoned();
            return (
                SnapshotWriteStage::Abandoned { pause_ms: 0 },
                self.storage.snapshot_abort(SOURCE),
            );
        }

        output.trace(|| {
            TraceStep::ViewPageRead(
                page.versions.clone(),
                page.is_last.then_some((view.revision(), meta.revision)),
            )
        });

        let mut chunks = Vec::from_iter(encoder.push_leases(&page.leases));
        chunks.extend(page.auth.map(|part| encoder.push_auth(&part)));
        for item in messages(&page.versions, KeyValueContent::Full) {
            chunks.extend(encoder.push(&item));
        }
        chunks.extend(page.claims.map(|part| encoder.push_claims(&part)));
        chunks.extend(page.section.and_then(|part| encoder.push_section(&part)));
        let stage = if page.is_last {
            chunks.push(encoder.finish());
            store.close(view);
            SnapshotWriteStage::Written
        } else {
            SnapshotWriteStage::Writing(encoder)
        };

        let mut ops = Vec::new();
        for chunk in chunks {
            let offset = *len_bytes;
            *len_bytes += chunk.len() as u64;
            let write = self.storage.snapshot_write(SOURCE, offset, chunk);
            ops.extend(write.expect("the encoder makes whole blocks, one after another"));
        }
        (stage, ops)
    }

    /// Records that the snapshot is durable, and truncates the log before it. Returns the ops that
    /// remove older snapshots.
    fn snapshot_saved<R>(
        &mut self,
        writer: &SnapshotWriter,
        raft: &mut Raft,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) -> Vec<DiskOp> {
        let index = writer.meta.index;
        let len_bytes = writer.len_bytes;
        let took_ms = now_ms.saturating_sub(writer.began_ms);
        output.event(ReplicaEvent::SnapshotTaken { index, len_bytes, took_ms });
        self.reserve.release();

        // Skip the truncation if a newer snapshot from the leader was installed while this one was
        // written. That has already replaced the log.
        if index > self.storage.snapshot_index() {
            let log_space = self.storage.log_space();
            let first_retained = self.schedule.saved(
                index,
                len_bytes,
                raft.first_needed_index(),
                log_space,
                self.is_disk_size_known(),
            );
            raft.compact(writer.meta.clone(), first_retained);
            self.request(LogRequest::Truncate(first_retained));
            self.schedule.retained = (first_retained <= index).then(|| writer.meta.clone());
            self.storage.set_spare_budget(self.schedule.threshold_bytes());
        }

        let is_repair = self.storage.is_corrupt();
        let mut ops = self.storage.snapshot_durable(SOURCE);
        if is_repair || self.storage.log_space() < LogSpace::Enough {
            ops.extend(self.storage.snapshot_abandon());
        }
        ops
    }

    /// Returns whether a snapshot is being written and is not waiting for disk space. Such a
    /// snapshot will end on its own, and release the overwritten values that it keeps in memory.
    pub(crate) fn is_snapshotting(&self) -> bool {
        let is_writing = |writer: &SnapshotWriter| {
            !matches!(
                writer.stage,
                SnapshotWriteStage::Saved | SnapshotWriteStage::Abandoned { .. }
            )
        };
        self.writer.as_ref().is_some_and(is_writing)
            && !self.queues.waits_for_space(DiskQueue::Snapshot)
    }

    /// Drops the log that is retained before the last snapshot.
    pub(crate) fn drop_retained_log(&mut self, raft: &mut Raft) {
        if let Some(meta) = self.schedule.retained.take_if(|_| !raft.is_installing()) {
            self.request(LogRequest::Truncate(meta.index.next()));
            raft.compact(meta.clone(), meta.index.next());
        }
    }

    /// Drops the snapshot, because the disk is full.
    pub(super) fn abandon_snapshot<R>(&mut self, store: &mut Store, output: &mut ReplicaOutput<R>) {
        let pause_ms = if self.reserve_for_retry() { RETRY_PAUSE_MS } else { ABANDONED_PAUSE_MS };
        let writer = self.writer.as_mut().expect("a snapshot is being written");
        writer.stage = SnapshotWriteStage::Abandoned { pause_ms };
        store.close(&writer.view);
        let index = writer.meta.index;
        output.event(ReplicaEvent::SnapshotAbandoned(index));
        self.schedule.abandoned();
        let ops = self.storage.snapshot_abandon();
        self.queues.write(DiskQueue::Snapshot, ops, output);
    }
}
