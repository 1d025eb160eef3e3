//! Checks that segment versions keep earlier releases from opening a log with a format upgrade that
//! they do not support.

use std::assert_matches;

use super::SEGMENT_BYTES;
use crate::prng::Prng;
use crate::storage::{
    CrashDisk, DiskOp, DurableStorage, RecoveryError, ServerIdentity, WAL_VERSION, file_versions,
};
use crate::types::{
    ClusterId, Command, Entry, EntryBuilder, EntryKind, Index, NodeId, StoreFormat, Term,
};

fn entry(index: u64, command: &Command) -> Entry {
    let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
    builder.push(command);
    builder.seal(Index(index), Term(1))
}

/// Returns a log with one upgrade, and the ops that append another one.
fn upgrading(from: StoreFormat, to: StoreFormat) -> (CrashDisk, Vec<DiskOp>) {
    let identity = ServerIdentity { node: NodeId(1), cluster: Some(ClusterId(2)) };
    let (mut storage, mut ops) = DurableStorage::create(identity, SEGMENT_BYTES);
    ops.extend(storage.append(None, &[entry(1, &Command::Upgrade(from))]));
    let mut disk = CrashDisk::default();
    ops.iter().for_each(|op| disk.execute(op));
    (disk, storage.append(None, &[entry(2, &Command::Upgrade(to))]))
}

fn versions(disk: &CrashDisk) -> Vec<u32> {
    file_versions(disk).expect("it is readable").into_iter().map(|(_, version)| version).collect()
}

#[test]
fn no_crash_leaves_a_finalized_upgrade_in_a_log_that_earlier_releases_open() {
    for (done, seed) in (0..=2).flat_map(|done| (0..20).map(move |seed| (done, seed))) {
        let (mut disk, ops) = upgrading(StoreFormat::AUTOMATIC, StoreFormat::LATEST);
        assert_eq!((versions(&disk), ops.len()), (vec![WAL_VERSION - 1], 2));
        ops[..done].iter().for_each(|op| disk.execute(op));
        let mut prng = Prng::new(seed);
        if let Some(op) = ops.get(done) {
            disk.begin(op);
            disk.tear(op, &mut prng);
        }
        disk.lose_power(&mut prng);
        let found = DurableStorage::open_with_entries(&disk, SEGMENT_BYTES)
            .expect("no damage")
            .expect("a server");
        let is_closed = versions(&disk) == [WAL_VERSION];
        assert!(found.entries.len() == 1 && done < 2 || is_closed && found.entries.len() == 2);
        assert_eq!(found.storage.log_format() == Some(StoreFormat::LATEST), is_closed);
    }
}

#[test]
fn released_formats_keep_their_versions() {
    for (format, version, named) in [
        (2, 2, None),
        (3, 2, None),
        (4, 3, Some(StoreFormat(4))),
        (5, 4, Some(StoreFormat(5))),
        (6, 5, Some(StoreFormat(6))),
    ] {
        let (mut disk, ops) = upgrading(StoreFormat::VERSIONED, StoreFormat(format));
        ops.iter().for_each(|op| disk.execute(op));

        let found =
            DurableStorage::open(&disk, SEGMENT_BYTES).expect("no damage").expect("a server");
        assert_eq!((versions(&disk), found.storage.log_format()), (vec![version], named));
    }
}

#[test]
fn later_segments_keep_the_version_after_a_restart() {
    let (mut disk, ops) = upgrading(StoreFormat::AUTOMATIC, StoreFormat::LATEST);
    ops.iter().for_each(|op| disk.execute(op));
    let mut found =
        DurableStorage::open(&disk, SEGMENT_BYTES).expect("no damage").expect("a server");
    let value = vec![0; SEGMENT_BYTES as usize / 2].into();
    let set = Command::Set { key: "k".into(), value };
    let ops = found.storage.append(None, &[entry(3, &set), entry(4, &set)]);
    found.repairs.iter().chain(&ops).for_each(|op| disk.execute(op));
    assert_eq!(versions(&disk), [WAL_VERSION; 2]);
}

#[test]
fn a_log_with_an_unknown_format_is_rejected_but_not_as_corruption() {
    let later = StoreFormat(StoreFormat::LATEST.0 + 1);
    let (mut disk, ops) = upgrading(StoreFormat::LATEST, later);
    ops.iter().for_each(|op| disk.execute(op));
    let error = DurableStorage::open(&disk, SEGMENT_BYTES).expect_err("it is of a later release");
    assert_matches!(error, RecoveryError::Format { format, .. } if format == later);
    assert!(!error.is_corruption());
}
