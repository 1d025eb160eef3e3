//! Turns the events of a server into the disk ops of its data directory.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::dual_record::{DUAL_RECORD_BYTES, DualRecord, RecordKind};
use super::end_mark::EndMark;
use super::hard_state;
use super::identity::{Identity, Promise};
use super::op::{BLOCK_BYTES, BlockWrite, Disk, DiskOp, FileName, SnapshotSource};
use super::recovery::{self, Recovered, RecoveryError};
use super::scrub::Scrubbed;
use super::snapshot::SnapshotWriteError;
use super::wal::{Extent, LastBlock, Wal};
use crate::types::{
    Acceptor, ClusterId, Entry, Format, HardState, Index, LogRoom, SnapshotMeta, StoredLog,
};

/// The number of snapshots kept. A transfer to a slow follower may still read the older one.
const SNAPSHOTS_KEPT: usize = 2;

/// The disk space of the log and the snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The size of all their files.
    pub total_bytes: u64,
    /// The size of the newest snapshot, and of the log up to its last block.
    pub essential_bytes: u64,
    /// The size of the files that [`Storage::remove_surplus`] can remove.
    pub surplus_bytes: u64,
    /// The size of the largest snapshot that is being written.
    pub unfinished_bytes: u64,
}

/// Turns events into [`DiskOp`]s without waiting or failing. The module docs define their order.
#[derive(Debug)]
pub struct Storage {
    identity: Identity,
    identity_record: DualRecord,
    /// The promise in the identity's record.
    pub(super) promise: Option<Promise>,
    pub(super) acceptor: Acceptor,
    /// The last hard state written. The next one must not be older.
    hard_state: HardState,
    hard_state_record: DualRecord,
    pub(super) wal: Wal,
    pub(super) end_mark: EndMark,
    pub(super) snapshots: Snapshots,
    pub(super) scrubbed: Scrubbed,
}

impl Storage {
    /// Creates the storage of a new server in an empty directory. The directory belongs to
    /// `identity` once all ops are done. After an earlier crash, recovery treats the server as new.
    #[must_use]
    pub fn create(identity: Identity, segment_bytes: u64) -> (Storage, Vec<DiskOp>) {
        let mut ops = Vec::new();
        let file = FileName::HardState;
        let mut hard_state_record = DualRecord::new(file, RecordKind::HardState);
        ops.push(DiskOp::Create { file, len_bytes: DUAL_RECORD_BYTES });
        ops.extend(hard_state_record.update(&hard_state::encode(HardState::default())));
        ops.push(DiskOp::Sync { file });
        let wal = Wal::create(identity.node, segment_bytes, &mut ops);
        let temp = FileName::IdentityTemp;
        ops.push(DiskOp::Create { file: temp, len_bytes: DUAL_RECORD_BYTES });
        let mut identity_record = DualRecord::new(temp, Identity::KIND);
        ops.extend(identity_record.update(&identity.encode()));
        ops.push(DiskOp::Sync { file: temp });
        ops.push(DiskOp::Rename { from: temp, to: Identity::FILE });
        ops.push(DiskOp::SyncDir);
        let identity_record = identity_record.renamed(Identity::FILE);
        let hard_state = (HardState::default(), hard_state_record);
        let snapshots = Snapshots::default();
        (Storage::recovered((identity, identity_record), hard_state, (wal, None), snapshots), ops)
    }

    /// Recovers the storage from a data directory. Returns `None` if no server has started there
    /// yet. Reads every segment, but only the header of the newest snapshot.
    ///
    /// # Errors
    /// Returns an error if durable data is missing, damaged or unreadable.
    pub fn open(
        disk: &impl Disk,
        segment_bytes: u64,
    ) -> Result<Option<Recovered<StoredLog>>, RecoveryError> {
        recovery::recover(disk, segment_bytes)
    }

    /// Does the same, and reads all entries into the memory. Tests compare them.
    ///
    /// # Errors
    /// As for [`open`](Storage::open).
    pub fn recover(
        disk: &impl Disk,
        segment_bytes: u64,
    ) -> Result<Option<Recovered>, RecoveryError> {
        let Some(found) = Storage::open(disk, segment_bytes)? else { return Ok(None) };
        let mut entries = Vec::new();
        found.read_entries::<RecoveryError>(disk, |entry| {
            entries.push(entry);
            Ok(())
        })?;
        assert_eq!(entries.len() as u64, found.entries.count(), "the extents have every entry");
        let Recovered { storage, identity, hard_state, snapshot, repairs, report, .. } = found;
        Ok(Some(Recovered { storage, identity, hard_state, snapshot, entries, repairs, report }))
    }

    /// Returns the place on disk of the entries from `first` on, if the log has that one.
    #[must_use]
    pub fn find_entries(&self, first: Index) -> Option<Extent> {
        self.wal.find(first)
    }

    /// Returns whether the segment of an extent is not retired. Otherwise its file may have changed.
    #[must_use]
    pub fn keeps_entries(&self, extent: &Extent) -> bool {
        self.wal.keeps(extent.segment())
    }

    /// Notes damage in an extent that is kept, for a [repair](Storage::repair).
    pub fn note_damage(&mut self, extent: &Extent) {
        self.wal.note_damage(extent.segment());
    }

    /// Keeps retired segments as spares for this much log.
    pub fn keep_spares(&mut self, log_bytes: u64) {
        self.wal.keep_spares(log_bytes);
    }

    pub(super) fn recovered(
        (identity, identity_record): (Identity, DualRecord),
        (hard_state, hard_state_record): (HardState, DualRecord),
        (wal, mark): (Wal, Option<LastBlock>),
        snapshots: Snapshots,
    ) -> Storage {
        let scrubbed = Scrubbed::new([identity_record, hard_state_record], &wal);
        Storage {
            identity,
            identity_record,
            promise: None,
            acceptor: Acceptor::default(),
            hard_state,
            hard_state_record,
            end_mark: EndMark::new(wal.last_block(), mark),
            wal,
            snapshots,
            scrubbed,
        }
    }

    /// Returns the identity's record and that of term and vote.
    pub(super) fn records(&self) -> [DualRecord; 2] {
        [self.identity_record, self.hard_state_record]
    }

    /// Returns the bytes of a copy in the file of one of the [`records`](Storage::records).
    pub(super) fn record_copy(&self, file: FileName) -> Bytes {
        match file {
            Identity::FILE => self.identity_record.encode(&self.identity.encode_with(self.promise)),
            _ => self.hard_state_record.encode(&hard_state::encode(self.hard_state)),
        }
    }

    /// Returns the node id and the cluster id of this server.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the format that a reader of the log must know, if that is above 3. The
    /// upgrade to it may not be committed.
    #[must_use]
    pub fn log_format(&self) -> Option<Format> {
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

    /// Returns the disk space that the files take once all returned ops are done.
    #[must_use]
    pub fn space(&self) -> Space {
        let kept_bytes: u64 = self.snapshots.kept.values().sum();
        let newest_bytes = self.snapshots.kept.values().next_back().copied().unwrap_or(0);
        let unfinished = self.snapshots.writing.values().map(|writing| writing.len_bytes);
        let log_bytes = self.wal.file_bytes();
        let spare_bytes = self.wal.spare_bytes();

        Space {
            total_bytes: kept_bytes + unfinished.clone().sum::<u64>() + log_bytes + spare_bytes,
            essential_bytes: newest_bytes + log_bytes - self.wal.free_bytes(),
            surplus_bytes: kept_bytes - newest_bytes
                + spare_bytes.saturating_sub(self.segment_bytes()),
            unfinished_bytes: unfinished.max().unwrap_or(0),
        }
    }

    /// Returns the number of the log's segments, without spares.
    #[must_use]
    pub fn log_segments(&self) -> usize {
        self.wal.segments()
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
    pub fn keeps_snapshot(&self, index: Index) -> bool {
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

    /// Writes the identity with this promise.
    pub(super) fn store_promise(&mut self, promise: Option<Promise>) -> Vec<DiskOp> {
        self.promise = promise;
        self.identity_record.update(&self.identity.encode_with(promise))
    }

    /// Writes a new term or vote, then `entries`. All of it is durable when the ops are done. The
    /// entries are consecutive and begin at most one past the last index. They replace all existing
    /// entries from their first index on.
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

    /// Creates a spare segment in the background. Returns `None` if none is needed or one is
    /// already being created. An append that needs a segment earlier creates its own.
    #[must_use]
    pub fn prepare_spare(&mut self) -> Option<Vec<DiskOp>> {
        self.wal.prepare_spare()
    }

    /// Notes that the ops of the last [`prepare_spare`](Storage::prepare_spare) are done.
    pub fn spare_ready(&mut self) {
        self.wal.spare_ready();
    }

    /// Notes that the disk is too full for the spare being created. Its ops are retried.
    pub fn spare_refused(&mut self) {
        self.wal.spare_refused();
    }

    /// Returns how many of `entries` fit into the last segment and the spares.
    #[must_use]
    pub fn fitting(&self, entries: &[Entry]) -> usize {
        self.wal.fitting(entries)
    }

    /// Returns the [log bytes](Entry::log_bytes) that can be appended without a new file, and so also on a full disk.
    #[must_use]
    pub fn allocated_bytes(&self) -> usize {
        self.wal.allocated_bytes() as usize
    }

    /// Returns how much free space the log has.
    #[must_use]
    pub fn log_room(&self) -> LogRoom {
        self.wal.room()
    }

    /// Begins a snapshot of the state after `index`. Drops an unfinished one of the same source.
    #[must_use]
    pub fn snapshot_begin(&mut self, source: SnapshotSource, index: Index) -> Vec<DiskOp> {
        let mut ops = self.snapshot_abort(source);
        self.snapshots.writing.insert(source, Writing { index, len_bytes: 0 });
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
        Ok(vec![DiskOp::Write(BlockWrite::new(file, offset, vec![data]))])
    }

    /// Finishes the snapshot of `source`, which is completely written and, if received, verified.
    /// Call [`snapshot_durable`](Storage::snapshot_durable) when the ops are done.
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

    /// Notes that the ops of [`snapshot_finish`](Storage::snapshot_finish) are done: the snapshot
    /// now covers the log up to its index. The returned ops remove snapshots that are no longer
    /// needed.
    ///
    /// # Panics
    /// Panics if `source` has begun no snapshot.
    #[must_use]
    pub fn snapshot_durable(&mut self, source: SnapshotSource) -> Vec<DiskOp> {
        let Writing { index, len_bytes } = *self.snapshots.writing(source);
        self.snapshots.writing.remove(&source);
        self.snapshots.keep(index, len_bytes)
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

    /// Frees disk space: removes the older snapshot or, if there is none, all spare segments but one.
    #[must_use]
    pub fn remove_surplus(&mut self) -> Vec<DiskOp> {
        let ops = self.snapshots.keep_newest(1);
        if ops.is_empty() { self.wal.remove_spares(1) } else { ops }
    }

    /// Retires the segments that hold only entries before `first_retained`.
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
pub(super) struct Snapshots {
    /// The size of each durable one. There are at most [`SNAPSHOTS_KEPT`].
    kept: BTreeMap<Index, u64>,
    writing: BTreeMap<SnapshotSource, Writing>,
    /// Damage was found in the newest one.
    pub(super) is_damaged: bool,
}

#[derive(Debug)]
struct Writing {
    index: Index,
    len_bytes: u64,
}

impl Snapshots {
    pub(super) fn found(disk: &impl Disk, files: &[FileName]) -> Snapshots {
        let mut snapshots = Snapshots::default();
        for file in files {
            if let FileName::Snapshot(index) = file {
                // An unreadable older snapshot must not fail the start.
                let len_bytes = disk.len_bytes(*file).unwrap_or(0);
                // Recovery removes the other files itself.
                let _ = snapshots.keep(*index, len_bytes);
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

    fn writing(&self, source: SnapshotSource) -> &Writing {
        self.writing.get(&source).expect("a snapshot of this source was begun")
    }

    fn keep(&mut self, index: Index, len_bytes: u64) -> Vec<DiskOp> {
        self.is_damaged &= Some(index) < self.newest();
        self.kept.insert(index, len_bytes);
        self.keep_newest(SNAPSHOTS_KEPT)
    }

    /// Removes all but the `count` newest ones.
    fn keep_newest(&mut self, count: usize) -> Vec<DiskOp> {
        let mut ops = Vec::new();
        while self.kept.len() > count {
            let (oldest, _) = self.kept.pop_first().expect("there are more than are kept");
            ops.push(DiskOp::Remove { file: FileName::Snapshot(oldest) });
        }
        ops
    }
}
