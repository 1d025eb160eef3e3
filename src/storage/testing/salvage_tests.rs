//! Tests what salvage saves from data directories with each kind of corruption.

use std::assert_matches;
use std::io;

use super::{CLUSTER, IDENTITY, SEGMENT_BYTES, entry, meta};
use crate::proto::mvccpb::KeyValue;
use crate::storage::{
    CrashDisk, DiskOp, DiskReader, DurableStorage, FileName, SalvageExtent, SalvageFinding,
    SegmentId, ServerIdentity, SnapshotEncoder, SnapshotSource, UNREADABLE, read_metadata, salvage,
};
use crate::types::Index;

/// The middle segment of the test log, which holds the entries 4 to 6.
const MIDDLE: FileName = FileName::Segment(SegmentId(2));
/// An offset in the second entry of a segment.
const SECOND_ENTRY: usize = 13_000;

/// Returns a directory with nine entries, three per segment, and a snapshot at each of the given
/// indexes. Each snapshot has three frames with one key version each.
fn directory(snapshots: &[u64]) -> (CrashDisk, DurableStorage) {
    let (mut storage, mut ops) = DurableStorage::create(IDENTITY, SEGMENT_BYTES);
    ops.extend((1..=9).flat_map(|index| storage.append(None, &[entry(index, 1, 5000)])));
    for index in snapshots {
        let mut encoder = SnapshotEncoder::new(CLUSTER, &meta(*index, 1), None);
        let key = "key".into();
        let value = vec![1; 300_000].into();
        let item = KeyValue { key, value, mod_revision: 1, ..KeyValue::default() };
        let mut chunks: Vec<_> = (0..3).filter_map(|_| encoder.push(&item)).collect();
        chunks.push(encoder.finish());
        let source = SnapshotSource::Local;
        ops.extend(storage.snapshot_begin(source, Index(*index)));
        ops.extend(storage.snapshot_write(source, 0, chunks.concat().into()).expect("it is begun"));
        ops.extend(storage.snapshot_finish(source));
        ops.extend(storage.snapshot_durable(source));
    }
    let mut disk = CrashDisk::default();
    execute(&mut disk, &ops);
    (disk, storage)
}

fn execute(disk: &mut CrashDisk, ops: &[DiskOp]) {
    for op in ops {
        disk.begin(op);
        disk.finish(op);
    }
}

/// Salvages the disk. Returns the indexes of the saved snapshot and entries, and the findings about
/// missing data.
fn saved(disk: &impl DiskReader, extent: SalvageExtent) -> (Vec<u64>, Vec<SalvageFinding>) {
    let mut found = salvage(disk, extent).expect("the format is known");
    assert_matches!(found.findings[0], SalvageFinding::Corruption(_), "{:?}", found.findings);
    found
        .findings
        .retain(|it| !matches!(it, SalvageFinding::Corruption(_) | SalvageFinding::LogEnd(_)));
    let entries = found.entries.iter().map(|entry| entry.index().0);
    ([found.snapshot.index.0].into_iter().chain(entries).collect(), found.findings)
}

fn missing(first: u64, last: u64) -> SalvageFinding {
    SalvageFinding::MissingEntries(Index(first), Index(last))
}

#[test]
fn salvage_ends_before_a_corrupt_block_or_skips_it() {
    let (mut disk, _) = directory(&[2]);
    disk.corrupt(MIDDLE, |bytes| bytes[SECOND_ENTRY] ^= 1);
    assert_eq!(
        saved(&disk, SalvageExtent::Consistent),
        (vec![2, 3, 4], vec![missing(5, 9), SalvageFinding::LeftOut])
    );
    assert_eq!(saved(&disk, SalvageExtent::All), (vec![2, 3, 4, 6, 7, 8, 9], vec![missing(5, 5)]));
    disk.delete_durably(MIDDLE);
    assert_eq!(saved(&disk, SalvageExtent::All), (vec![2, 3, 7, 8, 9], vec![missing(4, 6)]));
}

#[test]
fn corruption_of_data_that_other_files_have_loses_nothing() {
    let (mut disk, _) = directory(&[3, 8]);
    disk.delete_durably(FileName::Identity);
    disk.delete_durably(FileName::HardState);
    disk.corrupt(MIDDLE, |bytes| bytes[..4096].fill(0));
    disk.corrupt(FileName::Segment(SegmentId(1)), |bytes| bytes[SECOND_ENTRY] ^= 1);
    disk.corrupt(FileName::Snapshot(Index(8)), |bytes| bytes[5000] ^= 1);
    for extent in [SalvageExtent::Consistent, SalvageExtent::All] {
        assert_eq!(saved(&disk, extent), ((3..=9).collect(), vec![]));
    }
}

#[test]
fn the_intact_frames_of_a_snapshot_are_saved_if_the_log_before_it_is_gone() {
    let (mut disk, mut storage) = directory(&[2, 8]);
    let file = FileName::Snapshot(Index(8));
    execute(&mut disk, &storage.truncate_before(Index(9)));
    disk.corrupt(file, |bytes| bytes[5000] ^= 1);
    assert_eq!(
        saved(&disk, SalvageExtent::Consistent),
        (vec![2], vec![missing(3, 9), SalvageFinding::LeftOut])
    );
    assert_eq!(
        saved(&disk, SalvageExtent::All),
        (vec![8, 9], vec![SalvageFinding::MissingVersions(file, 1)])
    );
    disk.corrupt(file, |bytes| bytes.truncate(700_000));
    assert_eq!(
        saved(&disk, SalvageExtent::All),
        (vec![8, 9], vec![SalvageFinding::UnknownMissingVersions(file)])
    );
}

#[test]
fn entries_that_a_leader_replaced_are_not_saved() {
    let (mut disk, mut storage) = directory(&[]);
    execute(&mut disk, &storage.append(None, &[entry(3, 2, 1)]));
    disk.corrupt(MIDDLE, |bytes| bytes[SECOND_ENTRY] ^= 1);
    let found = salvage(&disk, SalvageExtent::All).expect("the format is known");
    assert_eq!(found.entries, [entry(1, 1, 5000), entry(2, 1, 5000), entry(3, 2, 1)]);
    assert_eq!(saved(&disk, SalvageExtent::All).1, []);
}

/// A disk on which every read that covers the given offset of the given file fails with the given
/// error.
struct FailingDisk(CrashDisk, FileName, u64, io::ErrorKind);

impl DiskReader for FailingDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        self.0.len_bytes(file)
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        let FailingDisk(disk, bad, at, kind) = self;
        if file == *bad && (offset..offset + len_bytes as u64).contains(at) {
            return Err((*kind).into());
        }
        disk.read_at(file, offset, len_bytes)
    }
}

#[test]
fn an_unreadable_sector_costs_only_its_entries() {
    let disk = FailingDisk(directory(&[2]).0, MIDDLE, 5000, io::ErrorKind::Other);
    assert_eq!(saved(&disk, SalvageExtent::All), (vec![2, 3, 5, 6, 7, 8, 9], vec![missing(4, 4)]));
}

#[test]
fn reading_the_metadata_skips_corruption_but_no_other_failed_read() {
    for file in [ServerIdentity::FILE, FileName::Snapshot(Index(2)), MIDDLE] {
        let found = |kind| read_metadata(&FailingDisk(directory(&[2]).0, file, 0, kind));
        assert_eq!(found(UNREADABLE).expect("it is damage").cluster, Some(Some(CLUSTER)));
        let error = found(io::ErrorKind::TimedOut).expect_err("a later read may succeed");
        assert!(!error.is_corruption(), "{error}");
    }
}
