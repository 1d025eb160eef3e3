//! Tracks the files of a server's data directory, and translates changes such as log appends and
//! snapshots into disk operations.
//!
//! - The log is stored in *segment* files. A *spare* is a preallocated or recycled file that can
//!   become the next segment. An *extent* is a byte range of a segment that holds consecutive
//!   entries.
//! - The identity (node id and cluster id) and the hard state (term and vote) are *dual records*:
//!   small values that are stored in two copies.
//! - The *end mark* is a file that names the log's last durable block.
//! - A *scrub* rereads the files of a running server to find corruption.
//! - The *driver* is the caller that executes the disk operations.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::dual_record::{DUAL_RECORD_BYTES, DualRecord, RecordKind};
use super::end_mark::LogEndMark;
use super::hard_state;
use super::identity::{ServerIdentity, StoredPromise};
use super::op::{BLOCK_BYTES, BlockWrite, DiskOp, DiskReader, FileName, SnapshotSource};
use super::recovery::{self, RecoveredState, RecoveryError};
use super::scrub::ScrubState;
use super::snapshot::SnapshotWriteError;
use super::wal::{LastBlock, LogExtent, WriteAheadLog};
use crate::types::{
    AcceptorState, ClusterId, Entry, HardState, Index, LogSpace, SnapshotMeta, StoreFormat,
    StoredLogSummary,
};

/// The number of snapshots kept. A transfer to a slow follower may still read the older one.
const SNAPSHOTS_KEPT: usize = 2;

/// The disk space that the log and the snapshots use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    /// The total size of all segments, spare segments and snapshots.
    pub total_bytes: u64,
    /// The space that cannot be freed: the newest snapshot, and the log up to its last block.
    pub essential_bytes: u64,
    /// The size of the files that [`DurableStorage::remove_excess`] can remove.
    pub excess_bytes: u64,
    /// The size of the largest snapshot that is being written.
    pub unfinished_bytes: u64,
}

/// The durable state of one server. Its methods do no I/O: they return [`DiskOp`]s, which the
/// caller must execute in the order that the docs of the `storage` module define.
#[derive(Debug)]
pub struct DurableStorage {
    identity: ServerIdentity,
    identity_record: DualRecord,
    /// The Paxos promise that is stored in the identity record while the server has no cluster.
    pub(super) promise: Option<StoredPromise>,
    pub(super) acceptor: AcceptorState,
    /// The last hard state written. The next one must not be older.
    hard_state: HardState,
    hard_state_record: DualRecord,
    pub(super) wal: WriteAheadLog,
    pub(super) end_mark: LogEndMark,
    pub(super) snapshots: SnapshotFiles,
    pub(super) scrub_state: ScrubState,
}

impl DurableStorage {
    /// Creates the storage of a new server in an empty directory. The directory belongs to
    /// `identity` once all returned operations are done. If the server crashes before that,
    /// recovery treats the directory as empty.
    #[must_use]
    pub fn create(identity: ServerIdentity, segment_bytes: u64) -> (DurableStorage, Vec<DiskOp>) {
        let mut ops = Vec::new();
        let file = FileName::HardState;
        let mut hard_state_record = DualRecord::new(file, RecordKind::HardState);
        ops.push(DiskOp::Create { file, len_bytes: DUAL_RECORD_BYTES });
        ops.extend(hard_state_record.update(&hard_state::encode(HardState::default())));
        ops.push(DiskOp::Sync { file });

        let wal = WriteAheadLog::create(identity.node, segment_bytes, &mut ops);

        // The identity file appears last, by a rename. Its presence proves that the other files are
        // durable.
        let temp = FileName::IdentityTemp;
        ops.push(DiskOp::Create { file: temp, len_bytes: DUAL_RECORD_BYTES });
        let mut identity_record = DualRecord::new(temp, ServerIdentity::KIND);
        ops.extend(identity_record.update(&identity.encode()));
        ops.push(DiskOp::Sync { file: temp });
        ops.push(DiskOp::Rename { from: temp, to: ServerIdentity::FILE });
        ops.push(DiskOp::SyncDir);

        let identity_record = identity_record.renamed(ServerIdentity::FILE);
        let hard_state = (HardState::default(), hard_state_record);
        let snapshots = SnapshotFiles::default();
        (
            DurableStorage::from_parts(
                (identity, identity_record),
                hard_state,
                (wal, None),
                snapshots,
            ),
            ops,
        )
    }

    /// Recovers the storage from a data directory. Returns `None` if no server has started there
    /// yet. Reads every segment, but only the header of the newest snapshot.
    ///
    /// # Errors
    /// Returns an error if durable data is missing, corrupt or unreadable.
    pub fn open(
        disk: &impl DiskReader,
        segment_bytes: u64,
    ) -> Result<Option<RecoveredState<StoredLogSummary>>, RecoveryError> {
        recovery::recover(disk, segment_bytes)
    }

    /// Recovers the storage like [`open`](DurableStorage::open), and also reads all log entries
    /// into memory, so that tests can compare them.
    ///
    /// # Errors
    /// As for [`open`](DurableStorage::open).
    pub fn open_with_entries(
        disk: &impl DiskReader,
        segment_bytes: u64,
    ) -> Result<Option<RecoveredState>, RecoveryError> {
        let Some(recovered) = DurableStorage::open(disk, segment_bytes)? else { return Ok(None) };
        let mut entries = Vec::new();
        recovered.read_entries::<RecoveryError>(disk, |entry| {
            entries.push(entry);
            Ok(())
        })?;
        assert_eq!(entries.len() as u64, recovered.entries.count(), "the extents have every entry");
        let RecoveredState { storage, identity, hard_state, snapshot, repairs, report, .. } =
            recovered;
        Ok(Some(RecoveredState {
            storage,
            identity,
            hard_state,
            snapshot,
            entries,
            repairs,
            report,
        }))
    }

    /// Returns the byte range of a segment that holds the entry at `first` and some entries after
    /// it, or `None` if the log does not contain that entry.
    #[must_use]
    pub fn find_extent(&self, first: Index) -> Option<LogExtent> {
        self.wal.find(first)
    }

    /// Returns whether the segment of `extent` is still part of the log. If it is not, its file may
    /// have been removed or reused.
    #[must_use]
    pub fn is_extent_live(&self, extent: &LogExtent) -> bool {
        self.wal.contains_segment(extent.segment())
    }

    /// Records that a read found corruption in `extent`, so that [`repair`](DurableStorage::repair)
    /// removes its segment. The segment must still be part of the log.
    pub fn record_corruption(&mut self, extent: &LogExtent) {
        self.wal.record_corruption(extent.segment());
    }

    /// Sets how many segment files are kept for reuse after the log is truncated: enough to hold
    /// `log_bytes` of log.
    pub fn set_spare_budget(&mut self, log_bytes: u64) {
        self.wal.set_spare_budget(log_bytes);
    }

    pub(super) fn from_parts(
        (identity, identity_record): (ServerIdentity, DualRecord),
        (hard_state, hard_state_record): (HardState, DualRecord),
        (wal, mark): (WriteAheadLog, Option<LastBlock>),
        snapshots: SnapshotFiles,
    ) -> DurableStorage {
        let scrub_state = ScrubState::new([identity_record, hard_state_record], &wal);
        DurableStorage {
            identity,
            identity_record,
            promise: None,
            acceptor: AcceptorState::default(),
            hard_state,
            hard_state_record,
            end_mark: LogEndMark::new(wal.last_block(), mark),
            wal,
            snapshots,
            scrub_state,
        }
    }

    /// Returns the writers of the two-copy records: first the identity, then the hard state.
    pub(super) fn records(&self) -> [DualRecord; 2] {
        [self.identity_record, self.hard_state_record]
    }

    /// Returns the bytes that each copy in `file` should contain. `file` is that of the identity or
    /// of the hard state.
    pub(super) fn record_copy(&self, file: FileName) -> Bytes {
        match file {
            ServerIdentity::FILE => {
                self.identity_record.encode(&self.identity.encode_with_promise(self.promise))
            }
            _ => self.hard_state_record.encode(&hard_state::encode(self.hard_state)),
        }
    }

    /// Returns the node id and the cluster id of this server.
    #[must_use]
    pub fn identity(&self) -> ServerIdentity {
        self.identity
    }

    /// Returns the store format (the version of the replicated data) that a release must support to
    /// read this log. Returns `None` up to format 3, which segment headers do not distinguish. The
    /// log entry that upgrades to the format may not be committed yet.
    #[must_use]
    pub fn log_format(&self) -> Option<StoreFormat> {
        self.wal.format()
    }

    /// Returns the size of the log's segments in bytes, without spares.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.wal.file_bytes()
    }

    /// Returns the length of a new segment.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.wal.segment_bytes()
    }

    /// Returns the disk space that the files will use once all operations returned so far are done.
    #[must_use]
    pub fn disk_usage(&self) -> DiskUsage {
        let kept_bytes: u64 = self.snapshots.kept.values().sum();
        let newest_bytes = self.snapshots.kept.values().next_back().copied().unwrap_or(0);
        let unfinished = self.snapshots.writing.values().map(|writing| writing.len_bytes);
        let log_bytes = self.wal.file_bytes();
        let spare_bytes = self.wal.spare_bytes();

        debug_assert!(
            self.wal.free_bytes() <= log_bytes,
            "the free space is part of the log's files"
        );
        DiskUsage {
            total_bytes: kept_bytes + unfinished.clone().sum::<u64>() + log_bytes + spare_bytes,
            essential_bytes: newest_bytes + log_bytes - self.wal.free_bytes(),
            excess_bytes: kept_bytes - newest_bytes
                + spare_bytes.saturating_sub(self.segment_bytes()),
            unfinished_bytes: unfinished.max().unwrap_or(0),
        }
    }

    /// Returns the number of the log's segments, without spares.
    #[must_use]
    pub fn log_segment_count(&self) -> usize {
        self.wal.segment_count()
    }

    /// Returns the index of the newest durable snapshot, or 0 if there is none.
    #[must_use]
    pub fn snapshot_index(&self) -> Index {
        self.snapshots.newest().unwrap_or_default()
    }

    /// Returns the size of the largest durable snapshot, or 0 if there is none.
    #[must_use]
    pub fn largest_snapshot_bytes(&self) -> u64 {
        self.snapshots.kept.values().copied().max().unwrap_or(0)
    }

    /// Returns whether the durable snapshot at `index` is still kept.
    #[must_use]
    pub fn has_snapshot(&self, index: Index) -> bool {
        self.snapshots.contains(index)
    }

    /// Stores the id of the cluster that this server bootstrapped or joined.
    ///
    /// # Panics
    /// Panics if the server already belongs to another cluster.
    #[must_use]
    pub fn join_cluster(&mut self, cluster: ClusterId) -> Vec<DiskOp> {
        let known = self.identity.cluster;
        assert!(known.is_none_or(|known| known == cluster), "a server never changes its cluster");
        self.identity.cluster = Some(cluster);
        self.drop_acceptor()
    }

    /// Returns the operations that rewrite the identity record with this Paxos promise.
    pub(super) fn store_promise(&mut self, promise: Option<StoredPromise>) -> Vec<DiskOp> {
        self.promise = promise;
        self.identity_record.update(&self.identity.encode_with_promise(promise))
    }

    /// Returns the operations that write a new term or vote, and then `entries`. Everything is
    /// durable once they are done. The entries must be consecutive and start at most one past the
    /// last index. They replace all existing entries from their first index on.
    ///
    /// # Panics
    /// Panics if the hard state is older than the last one, or if the entries leave a gap.
    #[must_use]
    pub fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> Vec<DiskOp> {
        let mut ops = Vec::new();
        if let Some(next) = hard_state {
            let last = self.hard_state;
            assert!(hard_state::may_follow(last, next), "{next:?} cannot follow {last:?}");
            self.hard_state = next;
            ops.extend(self.hard_state_record.update(&hard_state::encode(next)));
        }
        self.wal.append(entries, &mut ops);
        ops
    }

    /// Returns the background operations that create a spare segment, or `None` if no spare is
    /// needed or one is already being created. If an append needs a new segment before the spare is
    /// ready, it creates one itself.
    #[must_use]
    pub fn prepare_spare(&mut self) -> Option<Vec<DiskOp>> {
        self.wal.prepare_spare()
    }

    /// Records that the operations of the last [`prepare_spare`](DurableStorage::prepare_spare) are
    /// done.
    pub fn spare_ready(&mut self) {
        self.wal.spare_ready();
    }

    /// Records that the disk is too full to create the spare segment. The caller keeps retrying the
    /// creation.
    pub fn spare_failed_disk_full(&mut self) {
        self.wal.spare_failed_disk_full();
    }

    /// Returns how many of `entries` fit into the last segment and the spare segments, without
    /// creating a file.
    #[must_use]
    pub fn count_fitting(&self, entries: &[Entry]) -> usize {
        self.wal.count_fitting(entries)
    }

    /// Returns how many [log bytes](Entry::log_bytes) can be appended without creating a file, and
    /// thus even on a full disk.
    #[must_use]
    pub fn allocated_bytes(&self) -> usize {
        self.wal.allocated_bytes() as usize
    }

    /// Returns how much free space the log has.
    #[must_use]
    pub fn log_space(&self) -> LogSpace {
        self.wal.space()
    }

    /// Begins a snapshot of the store at `index`. Any unfinished snapshot from the same source is
    /// discarded.
    #[must_use]
    pub fn snapshot_begin(&mut self, source: SnapshotSource, index: Index) -> Vec<DiskOp> {
        let mut ops = self.snapshot_abort(source);
        self.snapshots.writing.insert(source, UnfinishedSnapshot { index, len_bytes: 0 });
        let file = FileName::SnapshotTemp(source, index);
        ops.push(DiskOp::Create { file, len_bytes: 0 });
        ops
    }

    /// Appends `data` to the snapshot that `source` has begun.
    ///
    /// # Errors
    /// Returns an error and changes nothing if `source` has begun no snapshot, if `offset` is not
    /// the current end, or if `data` is not whole blocks.
    pub fn snapshot_write(
        &mut self,
        source: SnapshotSource,
        offset: u64,
        data: Bytes,
    ) -> Result<Vec<DiskOp>, SnapshotWriteError> {
        let writing = self.snapshots.writing.get_mut(&source);
        let writing = writing.ok_or(SnapshotWriteError::NotBegun)?;
        if offset != writing.len_bytes {
            return Err(SnapshotWriteError::Misplaced { offset, expected: writing.len_bytes });
        }
        if !data.len().is_multiple_of(BLOCK_BYTES) {
            return Err(SnapshotWriteError::Unaligned { len_bytes: data.len() });
        }

        let file = FileName::SnapshotTemp(source, writing.index);
        writing.len_bytes += data.len() as u64;
        debug_assert!(
            writing.len_bytes.is_multiple_of(BLOCK_BYTES as u64),
            "a snapshot has whole blocks"
        );
        Ok(vec![DiskOp::Write(BlockWrite::new(file, offset, vec![data]))])
    }

    /// Returns the operations that make the snapshot of `source` durable under its final name. It
    /// must be completely written and, if it was received, verified. Call
    /// [`snapshot_durable`](DurableStorage::snapshot_durable) when the operations are done.
    ///
    /// # Panics
    /// Panics if `source` has begun no snapshot.
    #[must_use]
    pub fn snapshot_finish(&mut self, source: SnapshotSource) -> Vec<DiskOp> {
        let index = self.snapshots.writing(source).index;
        let from = FileName::SnapshotTemp(source, index);
        let to = FileName::Snapshot(index);
        vec![DiskOp::Sync { file: from }, DiskOp::Rename { from, to }, DiskOp::SyncDir]
    }

    /// Records that the operations of [`snapshot_finish`](DurableStorage::snapshot_finish) are
    /// done, so the snapshot now covers the log up to its index. Returns the operations that remove
    /// older snapshots that are no longer needed.
    ///
    /// # Panics
    /// Panics if `source` has begun no snapshot.
    #[must_use]
    pub fn snapshot_durable(&mut self, source: SnapshotSource) -> Vec<DiskOp> {
        let UnfinishedSnapshot { index, len_bytes } = *self.snapshots.writing(source);
        self.snapshots.writing.remove(&source);
        self.snapshots.add(index, len_bytes)
    }

    /// Drops the snapshot that `source` has begun, if any.
    #[must_use]
    pub fn snapshot_abort(&mut self, source: SnapshotSource) -> Vec<DiskOp> {
        let dropped = self.snapshots.writing.remove(&source);
        let file = dropped.map(|writing| FileName::SnapshotTemp(source, writing.index));
        file.map(|file| DiskOp::Remove { file }).into_iter().collect()
    }

    /// Frees disk space: drops the unfinished local snapshot and all but the newest durable one.
    #[must_use]
    pub fn snapshot_abandon(&mut self) -> Vec<DiskOp> {
        let mut ops = self.snapshot_abort(SnapshotSource::Local);
        ops.extend(self.snapshots.keep_newest(1));
        ops
    }

    /// Frees disk space: removes the older snapshot or, if there is none, all spare segments but
    /// one.
    #[must_use]
    pub fn remove_excess(&mut self) -> Vec<DiskOp> {
        let ops = self.snapshots.keep_newest(1);
        if ops.is_empty() { self.wal.remove_spares(1) } else { ops }
    }

    /// Removes from the log the segments that hold only entries before `first_retained`. Their
    /// files are deleted or kept for reuse.
    ///
    /// # Panics
    /// Panics if no durable snapshot covers the entries before `first_retained`.
    #[must_use]
    pub fn truncate_before(&mut self, first_retained: Index) -> Vec<DiskOp> {
        let snapshot = self.snapshot_index();
        assert!(first_retained <= snapshot.next(), "no snapshot reaches {first_retained}");
        let mut ops = Vec::new();
        self.wal.truncate_before(first_retained, &mut ops);
        ops
    }

    /// Restarts the log after an installed snapshot, and discards all entries that it held.
    ///
    /// # Panics
    /// Panics if `meta` is not the newest durable snapshot.
    #[must_use]
    pub fn reset_after(&mut self, meta: &SnapshotMeta) -> Vec<DiskOp> {
        assert!(meta.index == self.snapshot_index(), "no durable snapshot at {}", meta.index);
        let mut ops = Vec::new();
        self.wal.restart(meta.index, &mut ops);
        ops
    }

    /// Returns the last index in the log, or the index after which an empty log continues.
    #[must_use]
    pub fn last_index(&self) -> Index {
        self.wal.last()
    }
}

/// The durable snapshots and those being written.
#[derive(Debug, Default)]
pub(super) struct SnapshotFiles {
    /// The file size of each durable snapshot, by index. There are at most [`SNAPSHOTS_KEPT`].
    kept: BTreeMap<Index, u64>,
    writing: BTreeMap<SnapshotSource, UnfinishedSnapshot>,
    /// True if rereading the newest snapshot in the background (a scrub) has found corruption.
    pub(super) is_newest_corrupt: bool,
}

#[derive(Debug)]
struct UnfinishedSnapshot {
    index: Index,
    len_bytes: u64,
}

impl SnapshotFiles {
    /// Builds the list of durable snapshots from the files that recovery has found.
    pub(super) fn from_files(disk: &impl DiskReader, files: &[FileName]) -> SnapshotFiles {
        let mut snapshots = SnapshotFiles::default();
        for file in files {
            if let FileName::Snapshot(index) = file {
                // An unreadable older snapshot must not fail the start.
                let len_bytes = disk.len_bytes(*file).unwrap_or(0);
                // Ignore the returned removals: recovery removes the older snapshots itself.
                let _ = snapshots.add(*index, len_bytes);
            }
        }
        snapshots
    }

    pub(super) fn newest(&self) -> Option<Index> {
        self.kept.keys().next_back().copied()
    }

    pub(super) fn contains(&self, index: Index) -> bool {
        self.kept.contains_key(&index)
    }

    fn writing(&self, source: SnapshotSource) -> &UnfinishedSnapshot {
        self.writing.get(&source).expect("a snapshot of this source was begun")
    }

    /// Adds a durable snapshot, and returns the operations that remove those that are no longer
    /// needed.
    fn add(&mut self, index: Index, len_bytes: u64) -> Vec<DiskOp> {
        // A snapshot at the same or a later index replaces a corrupt one.
        if Some(index) >= self.newest() {
            self.is_newest_corrupt = false;
        }

        self.kept.insert(index, len_bytes);
        self.keep_newest(SNAPSHOTS_KEPT)
    }

    /// Returns the operations that remove all but the `count` newest snapshots.
    fn keep_newest(&mut self, count: usize) -> Vec<DiskOp> {
        let mut ops = Vec::new();
        while self.kept.len() > count {
            let (oldest, _) = self.kept.pop_first().expect("there are more than are kept");
            ops.push(DiskOp::Remove { file: FileName::Snapshot(oldest) });
        }
        ops
    }
}
