//! Moves data between the log, the store and snapshots: runs the log writer, applies committed
//! entries, takes and loads snapshots, and frees memory and disk space.
//!
//! The *backlog* is the queue of committed entries that are not applied yet. Apply works on it with
//! a budget of work per millisecond, so that other tasks can run in between. A *view* is a
//! paginated read of the store at one revision. It *pins* the overwritten values that it has yet to
//! read, so their memory cannot be freed.

use std::io;

use bytes::Bytes;

use super::Replica;
use crate::raft::{ApplyLimit, LeaderHealth, SnapshotRead};
use crate::replica::action::{DiskQueue, ReplicaAction, ReplicaEvent};
use crate::replica::capacity::{MemoryPressure, MemoryUsage};
use crate::replica::disk::SnapshotLoadStep;
use crate::replica::file_read::{FileRead, ReadPurpose};
use crate::replica::log::{LogStep, SnapshotRejection};
use crate::replica::status::CatchUpStage;
use crate::storage::{DiskOp, SnapshotEncoder, SnapshotWriteError, decode_extent};
use crate::store::{ReaderKind, StoreView};
use crate::types::{HashCheckOutcome, Index, LogSpace, Revision, SnapshotMeta, StoreFormat};

/// The time for which this server accepts no snapshot from the leader after it has rejected one. If
/// the disk had no space for that snapshot, an immediate retry would fail too.
const SNAPSHOT_RETRY_PAUSE_MS: u64 = 5_000;

impl<R> Replica<R> {
    /// Runs the log writer until it must wait. Returns whether Raft may have new output.
    pub(super) fn continue_log(&mut self, now_ms: u64) -> bool {
        let mut has_progress = false;
        while let Some(step) = self.persistence.next_step(self.is_stopping()) {
            has_progress |= !matches!(step, LogStep::Write(_) | LogStep::PrepareSpare(_));
            match step {
                LogStep::Write(ops) => {
                    self.persistence.write_log(ops, &mut self.latency, &mut self.output)
                }
                LogStep::PrepareSpare(ops) => self.persistence.prepare_spare(ops, &mut self.output),
                LogStep::Check(meta) => self.persistence.check_snapshot(&meta, &mut self.output),
                LogStep::Load(index) => self.load_snapshot(index),
                LogStep::Persisted(number) => {
                    self.persistence.persisted(number, &mut self.output);
                    self.raft.persisted(number, now_ms);
                }
                LogStep::SnapshotRejected(index, rejection) => {
                    // After a snapshot is dropped, its chunks that were already in flight fail with
                    // `NotBegun`. Those are not worth logging.
                    if rejection != SnapshotRejection::BadChunk(SnapshotWriteError::NotBegun) {
                        self.event(ReplicaEvent::SnapshotRejected(rejection));
                    }
                    self.raft.snapshot_rejected(index, now_ms + SNAPSHOT_RETRY_PAUSE_MS);
                }
                LogStep::SnapshotInstalled(meta) => self.snapshot_installed(meta, now_ms),
                LogStep::BallotStored => self.membership.join_state.stored(now_ms),
                LogStep::Entered(cluster, first) => self
                    .with_membership(now_ms, |membership, cx| {
                        membership.entered(cluster, first, cx)
                    }),
            }
        }
        has_progress
    }

    /// Handles the completion of the [`ReplicaAction::Write`] that was in flight for `queue`.
    pub(super) fn disk_done(&mut self, queue: DiskQueue, now_ms: u64) {
        self.detect_pause(now_ms);
        if queue == DiskQueue::Log {
            self.latency.flushed(self.raft.timing_mut(), now_ms);
            self.requests.log_progressed(now_ms);
        }

        if self.persistence.write_done(queue, &mut self.latency, &mut self.output) {
            if queue == DiskQueue::Snapshot {
                self.persistence.snapshot_written(self.is_memory_low(), now_ms);
                self.continue_snapshot(now_ms);
            }
            self.persistence.make_space_for_snapshot(&mut self.raft);
            self.continue_log(now_ms);
        }
    }

    /// Handles a write that failed because the disk is full. A server that is still replacing its
    /// corrupt data with a copy from its peers cannot complete that, and stops.
    pub(super) fn disk_full(&mut self, queue: DiskQueue, op: DiskOp, now_ms: u64) {
        if self.membership.join_state.is_healing()
            && !self.membership.leave_tracker.has_left()
            && !self.has_caught_up()
        {
            self.output.push(ReplicaAction::NoSpaceToHeal);
        }
        self.persistence.write_hit_full_disk(
            queue,
            op,
            self.applier.store_mut(),
            &mut self.output,
            now_ms,
        );
    }

    /// Handles the result of a [`ReplicaAction::Read`].
    pub(super) fn file_read(&mut self, read: FileRead, result: io::Result<Bytes>, now_ms: u64) {
        match read.purpose {
            ReadPurpose::Chunk(request) => self.persistence.chunk_read(
                &request,
                read.max_bytes,
                result,
                &mut self.raft,
                now_ms,
            ),
            ReadPurpose::Load => self.snapshot_chunk_loaded(result, now_ms),
            ReadPurpose::Scan(extent) => {
                match decode_extent(&extent, result)
                    .map(|entries| self.applier.scan_entries(&entries))
                {
                    Ok(Some(next)) => self.persistence.read_entries_to_scan(next, &mut self.output),
                    Ok(None) => self.persistence.continue_loading(&mut self.output),
                    Err(error) => self.output.push(ReplicaAction::Fail(error)),
                }
            }
            ReadPurpose::Scrub => self.persistence.scrub_read(result, &mut self.output, now_ms),
            ReadPurpose::Log(read, extent) => {
                self.persistence.entries_read(read, &extent, result, context!(self), now_ms)
            }
        }
    }

    /// Returns which committed entries Raft may pass to the store now: none, the locally durable
    /// ones, or all.
    pub(super) fn apply_limit(&self) -> ApplyLimit {
        if self.applier.is_full() {
            ApplyLimit::Nothing
        } else if self.raft.is_disk_behind() && self.may_apply_ahead() {
            ApplyLimit::Committed
        } else {
            ApplyLimit::Durable
        }
    }

    /// Returns whether committed entries may be applied before they are durable on this server. A
    /// majority has stored them, so clients need not wait for one slow disk. `disk/unsynced.rs` has
    /// the rules that keep this safe.
    fn may_apply_ahead(&self) -> bool {
        // A server that is shutting down may exit only once all applied entries are durable on its
        // disk. So when no request waits any more, it applies only durable entries, which lets the
        // disk catch up.
        let is_done = self.is_stopping() && self.requests.is_empty();
        !is_done
            && self.persistence.is_healthy()
            && self.persistence.unsynced_fit(self.log_memory_bytes())
    }

    /// Transfers leadership if writes keep waiting for this leader's disk, although a majority has
    /// stored them.
    pub(super) fn transfer_if_disk_is_bottleneck(&mut self, now_ms: u64) {
        // Count only a slow disk here. A leader whose disk is full transfers leadership in
        // `capacity/log_space.rs`.
        let is_bottleneck = self.is_leader()
            && self.raft.is_disk_behind()
            && self.persistence.is_healthy()
            && !self.persistence.unsynced_fit(self.log_memory_bytes());
        if !self.latency.sample_bottleneck(is_bottleneck, self.raft.timing(), now_ms) {
            return;
        }

        if let Ok(to) = self.raft.transfer_leadership(None, LeaderHealth::SlowDisk, now_ms) {
            self.event(ReplicaEvent::DiskOverloaded { successor: to });
        }
    }

    /// Applies committed entries until none is left or this millisecond's work limit is reached,
    /// and responds to the requests that waited for them. The limit lets Raft and reads run in
    /// between.
    pub(super) fn apply_backlog(&mut self, now_ms: u64) {
        self.applier.continue_sorting(self.config.tuning.apply_work, now_ms);
        while self.applier.poll_budget(self.config.tuning.apply_work, now_ms)
            && !self.waits_for_snapshot()
        {
            let progress = self.applier.apply_next(&mut self.requests, context!(self));
            self.persistence.record_applied(
                progress.commands,
                progress.work,
                progress.entry.as_ref(),
            );
            if progress.entry.is_none() {
                return;
            }

            if !self.has_caught_up() {
                let last = self.raft.summary().last.index;
                self.applier.expect_logged_keys(last, &self.config, &mut self.output);
            }
            self.fit_history();
            self.check_quota();
            self.start_snapshot_if_due(now_ms);
        }
    }

    /// Serves the reads whose read index is applied. If recovery has deferred sorting the keys,
    /// starts that sort instead, once it is needed.
    pub(super) fn serve_reads(&mut self) {
        let applied = self.applier.applied().index;
        if self.store().has_sorted_index() {
            return self.requests.serve_reads(applied, context!(self));
        }

        // Recovery has skipped updating the sorted key index. Rebuild it once reads need it, or
        // earlier if the whole log is applied and there is no leader to send more.
        let is_idle = self.leadership.leader.is_none() && applied >= self.raft.summary().last.index;
        let has_readers =
            self.requests.has_caught_up(&self.raft) || self.requests.has_due_reads(applied);
        if (is_idle || has_readers) && !self.is_loading() && !self.raft.is_installing() {
            self.applier.require_order();
        }
    }

    /// Keeps a store that is being recovered within the memory limit by dropping history, or logs a
    /// warning.
    fn fit_history(&mut self) {
        if !self.has_caught_up()
            && let Some(first) = self.applier.fit_history(&self.capacity, context!(self))
        {
            self.persistence.read_entries_to_scan(first, &mut self.output);
        }
    }

    /// Returns whether apply must wait for the running snapshot, because the memory limit is
    /// exceeded. Overwritten values stay in memory until the snapshot has read them, so applying
    /// more would need more memory.
    fn waits_for_snapshot(&self) -> bool {
        self.persistence.is_snapshotting() && self.memory_pressure() == MemoryPressure::Exceeded
    }

    /// Begins to write the store as of the last applied entry to a snapshot, if one is due.
    pub(super) fn start_snapshot_if_due(&mut self, now_ms: u64) {
        if !self.persistence.is_snapshot_due(
            self.applier.store(),
            self.applier.applied().index,
            &self.raft,
        ) {
            return;
        }

        if !self.store().has_sorted_index() && !self.is_loading() {
            self.applier.require_order();
        }
        self.applier.drop_delete_events(self.storage().log_space(), &self.capacity, &self.config);
        if let Some((view, encoder)) = self.open_snapshot(ReaderKind::Snapshot, StoreFormat::LATEST)
        {
            self.applier.trace_hash(&mut self.output);
            let meta = self.applier.applied().clone();
            self.persistence.begin_snapshot(meta, view, encoder, &mut self.output, now_ms);
        }
    }

    /// Opens a paginated read of the store as of the last applied entry, and an encoder for its
    /// pages. The encoder uses the store's format, or `latest` if that is older. Returns `None` if
    /// no consistent read is possible right now, for example in the middle of an entry.
    pub fn open_snapshot(
        &mut self,
        reader: ReaderKind,
        latest: StoreFormat,
    ) -> Option<(StoreView, SnapshotEncoder)> {
        let is_partial = self.raft.is_installing() || self.applier.is_within_entry();
        if is_partial || self.applier.is_replaying() || !self.store().has_sorted_index() {
            return None;
        }
        if latest < StoreFormat::QUOTAS && !self.store().quotas().is_empty() {
            self.output.event(ReplicaEvent::BackupLacksQuotas);
        }
        Some(self.applier.open_snapshot(self.cluster()?, reader, latest))
    }

    pub(super) fn continue_snapshot(&mut self, now_ms: u64) {
        let store = self.applier.store_mut();
        self.persistence.continue_snapshot(store, &mut self.raft, &mut self.output, now_ms);
    }

    /// Reads a chunk of a snapshot for a follower. The read is held back while the members' stores
    /// differ and no hash has a majority.
    pub(super) fn read_chunk(&mut self, request: SnapshotRead) {
        if let Some(request) = self.applier.admit_chunk(request) {
            self.persistence.read_chunk(request, &self.config.tuning.snapshots, &mut self.output);
        }
    }

    /// Handles the outcome of the leader's comparison of the store hashes.
    pub(super) fn handle_hash_outcome(&mut self, outcome: HashCheckOutcome) {
        for request in self.applier.adopt_alarm(outcome) {
            self.read_chunk(request);
        }
        self.applier.check_own_hash(outcome, &mut self.output);
    }

    /// Drives the checks for corruption in the files, and for differences between the members'
    /// stores.
    pub(super) fn check_for_corruption(&mut self, now_ms: u64) {
        self.persistence.scrub_files(&self.config, &mut self.output, now_ms);
        let outcome = self.applier.compare_stores(&self.requests, context!(self), now_ms);
        let (_, leader) = self.raft.leadership();
        if let Some(outcome) = outcome
            && leader == Some(self.id)
        {
            self.handle_hash_outcome(outcome);
        }
    }

    /// Begins to replace the store with the durable snapshot at `index`.
    pub(super) fn load_snapshot(&mut self, index: Index) {
        self.applier.discard_backlog(&mut self.requests, &mut self.output);
        self.persistence.load_snapshot(index, &mut self.output);
    }

    /// Loads a chunk of a snapshot file into the store, and requests the next one unless the load
    /// must wait.
    fn snapshot_chunk_loaded(&mut self, result: io::Result<Bytes>, now_ms: u64) {
        let load = |part| self.applier.load(part, &self.config, &mut self.output);
        match self.persistence.load_chunk(result, load) {
            SnapshotLoadStep::InProgress => {
                self.fit_history();
                if !self.must_pause_load() && !self.applier.is_scanning() {
                    self.persistence.continue_loading(&mut self.output);
                }
                return;
            }
            SnapshotLoadStep::Failed(error) => return self.output.push(ReplicaAction::Fail(error)),
            SnapshotLoadStep::Loaded => self.applier.finish_loading(),
        }
        self.continue_log(now_ms);
    }

    /// Returns the progress of this server while it loads its data or catches up, and otherwise
    /// `None`.
    #[must_use]
    pub fn catch_up(&self) -> Option<CatchUpStage> {
        let is_behind = self.leadership.leader.is_some() && !self.is_caught_up_with_leader();
        let loading = self.persistence.loaded_bytes().map(CatchUpStage::Loading);
        let snapshot = loading.or(self.raft.received_bytes().map(CatchUpStage::Receiving));
        snapshot.or(is_behind.then_some(CatchUpStage::Applying(self.applier.applied().index)))
    }

    /// Returns whether loading a snapshot from the leader must pause, because the memory is full
    /// and the replaced store is not freed yet. While the new store is still small, loading
    /// continues.
    fn must_pause_load(&self) -> bool {
        let pressure = self.capacity.pressure(MemoryUsage::of(self.store(), &self.raft));
        self.is_loading() && self.raft.is_installing() && pressure >= MemoryPressure::Full
    }

    /// Completes the installation of a snapshot from the leader, which is now durable and loaded
    /// into the store.
    fn snapshot_installed(&mut self, meta: SnapshotMeta, now_ms: u64) {
        // The snapshot may cover entries that this server's clients wait for. Those are never
        // applied one by one here, so their outcome is unknown.
        self.requests.fail_writes_in_flight(&mut self.output);
        self.persistence.snapshot_installed();
        self.applier.snapshot_installed(&meta, &mut self.output);
        self.raft.snapshot_installed(meta, now_ms);
    }

    /// Returns whether background work is in progress that will complete on its own and may free
    /// memory.
    pub(super) fn is_freeing_memory(&self) -> bool {
        self.persistence.is_snapshotting()
            || self.applier.is_trimming()
            || self.applier.has_backlog()
            || self.is_loading()
    }

    /// Frees disk space and memory by the steps that need no entry in the log, and reports
    /// shortages to the peers.
    pub(super) fn reclaim_space(&mut self, now_ms: u64) {
        self.peers.expire_log_space_reports(now_ms);

        let log_space = self.storage().log_space();
        if log_space < LogSpace::Enough {
            self.persistence.drop_retained_log(&mut self.raft);
        }
        self.persistence.make_space_for_snapshot(&mut self.raft);

        self.capacity.report_space(log_space, context!(self), now_ms);
        self.check_quota();

        // Running snapshots and backups keep overwritten values in memory. Report that amount to
        // the peers, because only the leader can compact: it shortens the history to make space for
        // the largest amount on any member.
        let pinned_bytes = self.capacity.update_pinned_bytes(self.applier.store(), &self.peers);
        if std::mem::replace(&mut self.peers.own_info.pinned_bytes, pinned_bytes) != pinned_bytes {
            self.announce_peer_info();
        }

        if self.applier.take_has_shrunk(&self.capacity, &self.config) {
            self.persistence.request_snapshot();
        }
        if self.has_caught_up() {
            self.persistence.shrink_files(&mut self.raft, now_ms);
        }

        let pressure = self.memory_pressure();
        let is_freeing_memory = self.is_freeing_memory();
        let is_trimming = self.applier.is_trimming();
        let store = self.applier.store_mut();
        if self.capacity.relieve_memory(store, pressure, is_freeing_memory, is_trimming, now_ms) {
            self.applier.begin_defragmentation();
        }
    }

    /// Starts to enforce `quota-bytes` if the store is within it. Does nothing while the store is
    /// behind the leader or an entry is partly applied, because its size is not meaningful then.
    fn check_quota(&mut self) {
        // The quota takes effect once the store has been within it. While the log is replayed, the
        // store passes through its earlier, smaller sizes. Those must not activate a quota that the
        // current data exceeds.
        let is_current = self.has_caught_up()
            || self.is_leader() && self.applier.applied().term == self.leadership.term;
        if is_current && !self.applier.is_within_entry() {
            self.capacity.check_quota(self.applier.store(), &self.leadership);
        }
    }

    /// Returns the first revision from which a watch can still be resumed at another member in the
    /// near future. The leader may compact meanwhile, so this is later than the store's first event
    /// if a compaction is nearly due.
    #[must_use]
    pub fn first_resumable_revision(&self, now_ms: u64) -> Revision {
        let limit_bytes = self
            .peers
            .lowest_memory_limit_bytes(self.raft.configuration(), self.config.max_memory_bytes);
        let forecast =
            self.applier.forecast_compaction(limit_bytes, &self.capacity, &self.config, now_ms);
        forecast.max(self.store().first_event())
    }

    /// Evicts older log entries from memory. They are read from the disk if they are needed again.
    pub(super) fn evict_entries(&mut self) {
        self.raft.evict(self.log_memory_bytes());
    }

    /// Returns the memory budget for the recent entries of the log.
    fn log_memory_bytes(&self) -> usize {
        let divisor = if self.is_memory_low() { 4 } else { 1 };
        self.config.tuning.snapshots.retained_bytes as usize / divisor
    }
}
