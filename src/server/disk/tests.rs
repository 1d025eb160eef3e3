//! Tests the disk on a real executor, in a temporary directory.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;

use super::{AsyncDisk, StdDisk};
use crate::proto::mvccpb::KeyValue;
use crate::runtime::{self, IoBackend};
use crate::storage::{
    DiskOp, DurableStorage, FileName, RecoveredState, ServerIdentity, SnapshotEncoder,
    SnapshotSource, read_snapshot,
};
use crate::types::{
    ClusterId, Command, Entry, EntryBuilder, EntryKind, HardState, Index, NodeId, SnapshotMeta,
    Term,
};

/// A small segment size, so that a test fills several segments quickly.
const SEGMENT_BYTES: u64 = 64 << 10;

fn on_executor<F: Future<Output = ()>>(test: impl FnOnce() -> F) {
    runtime::block_on(IoBackend::Auto, test()).expect("an executor");
}

fn recover(dir: &Path) -> RecoveredState {
    let disk = StdDisk::new(dir);
    let recovered = DurableStorage::open_with_entries(&disk, SEGMENT_BYTES);
    recovered.expect("a sound directory").expect("a used directory")
}

fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    let entry = |index| {
        let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
        let value = Bytes::from(vec![index as u8; 3000]);
        builder.push(&Command::Set { key: Bytes::from_static(b"key"), value });
        builder.seal(Index(index), Term(term))
    };
    range.map(entry).collect()
}

async fn run(disk: &AsyncDisk, ops: Vec<DiskOp>) {
    for op in &ops {
        disk.execute(op).await.expect("the disk works");
        disk.inspect().await.expect("the server's own changes are no loss");
    }
}

/// Fills several segments of a log, takes a snapshot, truncates the log, and reads everything back.
async fn write_and_recover(disk: AsyncDisk, dir: &Path) {
    let identity = ServerIdentity { node: NodeId(7), cluster: Some(ClusterId(3)) };
    let (mut storage, ops) = DurableStorage::create(identity, SEGMENT_BYTES);
    run(&disk, ops).await;
    let hard_state = HardState { term: Term(1), vote: Some(NodeId(7)) };
    run(&disk, storage.append(Some(hard_state), &[])).await;
    for index in 1..60 {
        run(&disk, storage.append(None, &entries(index..index + 1, 1))).await;
        if let Some(ops) = storage.prepare_spare() {
            run(&disk, ops).await;
            storage.spare_ready();
        }
    }
    let meta = SnapshotMeta { index: Index(50), term: Term(1), ..SnapshotMeta::default() };
    let mut encoder = SnapshotEncoder::new(ClusterId(3), &meta, None);
    let pushed = encoder.push(&KeyValue { key: Bytes::from_static(b"key"), ..KeyValue::default() });
    assert_eq!(pushed, None);
    let bytes = encoder.finish();
    let source = SnapshotSource::Local;
    run(&disk, storage.snapshot_begin(source, meta.index)).await;
    let written = storage.snapshot_write(source, 0, bytes.clone()).expect("in order");
    run(&disk, written).await;
    run(&disk, storage.snapshot_finish(source)).await;
    run(&disk, storage.snapshot_durable(source)).await;
    let log_bytes = storage.log_bytes();
    run(&disk, storage.truncate_before(Index(51))).await;
    assert!(storage.log_bytes() < log_bytes);
    let read = disk.read_at(FileName::Snapshot(meta.index), 4096, 1 << 20).await.expect("read");
    assert_eq!(read, bytes.slice(4096..));

    let found = recover(dir);
    assert_eq!((found.identity, found.hard_state), (identity, hard_state));
    assert_eq!(found.snapshot, Some(meta));
    assert_eq!(found.entries, entries(51..60, 1));
    let mut keys = Vec::new();
    let file = FileName::Snapshot(Index(50));
    let summary = read_snapshot(&StdDisk::new(dir), file, |item| keys.push(item.key));
    assert_eq!(summary.expect("a sound snapshot").items, 1);
    assert_eq!(keys, [Bytes::from_static(b"key")]);

    // A recovered server continues its log.
    let mut storage = found.storage;
    run(&disk, found.repairs).await;
    run(&disk, storage.append(None, &entries(60..62, 2))).await;
    assert_eq!(recover(dir).entries.len(), 11);
}

#[test]
fn what_was_written_is_read_back_after_a_restart() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    on_executor(move || async move {
        let disk = AsyncDisk::open(dir.path()).expect("a disk");
        write_and_recover(disk, dir.path()).await;
    });
}

#[test]
fn the_disk_works_on_tmpfs() {
    let Ok(dir) = tempfile::tempdir_in("/dev/shm") else { return };
    on_executor(move || async move {
        let disk = AsyncDisk::open(dir.path()).expect("a disk");
        write_and_recover(disk, dir.path()).await;
    });
}

#[test]
fn the_disk_works_on_epoll() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = AsyncDisk::open(dir.path()).expect("a disk");
    runtime::block_on(IoBackend::Epoll, write_and_recover(disk, dir.path())).expect("an executor");
}

#[test]
fn a_file_that_is_deleted_emptied_or_replaced_is_noticed() {
    let corruptions: [fn(&Path) -> std::io::Result<()>; 3] = [
        |path| fs::remove_file(path),
        |path| fs::write(path, ""),
        |path| fs::remove_file(path).and_then(|()| fs::write(path, "another file")),
    ];
    for corrupt in corruptions {
        let dir = tempfile::tempdir().expect("a temporary directory");
        on_executor(async || {
            let disk = AsyncDisk::open(dir.path()).expect("a disk");
            let identity = ServerIdentity { node: NodeId(7), cluster: None };
            let (mut storage, ops) = DurableStorage::create(identity, SEGMENT_BYTES);
            run(&disk, ops).await;
            run(&disk, storage.append(Some(HardState { term: Term(1), vote: None }), &[])).await;
            corrupt(&dir.path().join("hard-state")).expect("the file exists");
            let error = disk.inspect().await.expect_err("the file is gone").to_string();
            assert!(error.contains("hard-state was deleted, moved or replaced"), "{error}");
        });
    }
}

#[test]
fn empty_and_large_files_can_be_removed() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    on_executor(move || async move {
        let disk = AsyncDisk::open(dir.path()).expect("a disk");
        for (number, len_bytes) in [(1, 0), (2, 40 << 20)] {
            let file = FileName::Spare(number);
            let create = DiskOp::Create { file, len_bytes };
            run(&disk, vec![create, DiskOp::Remove { file }]).await;
            let error = disk.read_at(file, 0, 1).await.expect_err("it is gone");
            assert_eq!(error.kind(), ErrorKind::NotFound);
        }
    });
}

#[test]
fn the_error_of_a_failed_op_names_the_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    on_executor(move || async move {
        let disk = AsyncDisk::open(dir.path()).expect("a disk");
        let file = FileName::Spare(1);
        let error =
            disk.execute(&DiskOp::Remove { file }).await.expect_err("there is no such file");
        assert_eq!(error.kind(), ErrorKind::NotFound);
        assert!(error.to_string().contains(&file.to_string()), "{error}");
    });
}

#[test]
fn a_file_too_large_for_the_disk_is_not_created_and_can_be_retried() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    on_executor(move || async move {
        let disk = AsyncDisk::open(dir.path()).expect("a disk");
        let file = FileName::Spare(1);
        let too_large = DiskOp::Create { file, len_bytes: 1 << 62 };
        let error = disk.execute(&too_large).await.expect_err("no disk is that large");
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert!(error.to_string().starts_with("disk full"), "{error}");
        let path = dir.path().join(file.to_string());
        assert!(error.to_string().contains(&path.display().to_string()) && !path.exists());
        run(&disk, vec![DiskOp::Create { file, len_bytes: 4096 }]).await;
    });
}

#[test]
fn a_failed_read_does_not_poison_the_disk() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    on_executor(move || async move {
        let disk = AsyncDisk::open(dir.path()).expect("a disk");
        let gone = disk.read_at(FileName::Snapshot(Index(1)), 0, 4096).await;
        assert_eq!(gone.expect_err("there is no such file").kind(), ErrorKind::NotFound);
        run(&disk, vec![DiskOp::SyncDir]).await;
    });
}

#[test]
fn a_start_waits_for_each_file_that_is_open_for_writes_and_keeps_its_time() {
    let temporary = FileName::SnapshotTemp(SnapshotSource::Local, Index(1));
    for file in [FileName::Identity, FileName::LogEnd, FileName::Spare(1), temporary] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(file.to_string());
        let next = StdDisk::new(dir.path());
        on_executor(async || {
            let disk = AsyncDisk::open(dir.path()).unwrap();
            run(&disk, vec![DiskOp::Create { file, len_bytes: 4096 }, DiskOp::Sync { file }]).await;
            assert!(!next.wait_for_pending_writes(|| true).unwrap(), "{file}");
        });
        fs::File::open(&path).unwrap().set_modified(UNIX_EPOCH).unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        assert!(next.wait_for_pending_writes(|| Instant::now() > deadline).unwrap(), "{file}");
        assert_eq!(path.metadata().unwrap().modified().unwrap(), UNIX_EPOCH);
    }
}
