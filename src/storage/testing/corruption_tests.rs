//! Checks that recovery reports corruption. A bad sector, a lost write or a missing file must never
//! shorten the log without an error. The only exception is the end of the log, as long as the end
//! mark does not cover it.

use std::assert_matches;

use super::server::{Server, StorageEvent, run_history};
use super::{SEGMENT_BYTES, meta};
use crate::storage::op::{DiskReader, FileName};
use crate::storage::{
    CrashDisk, DurableStorage, RecoveredState, RecoveryError, SegmentId, ServerIdentity,
    SnapshotEncoder,
};
use crate::types::{ClusterId, Index, NodeId};

/// Runs recovery on a disk that may be corrupt.
fn recovered(disk: &CrashDisk) -> Result<RecoveredState, RecoveryError> {
    DurableStorage::open_with_entries(disk, SEGMENT_BYTES)
        .map(|found| found.expect("there is an identity"))
}

/// Returns a server that has run the whole test history and some more appends, and the names of its
/// segments. The last block of its log holds one entry.
fn intact_server() -> (Server, Vec<FileName>) {
    let Ok(mut server) = run_history(1, u64::MAX) else { panic!("no crash was planned") };
    for size in [9000, 10, 3000, 9000, 3000, 10, 15_000, 100, 9000, 3000] {
        let first = server.model.last() + 1;
        let append = StorageEvent::Append { first, term: 7, sizes: vec![size] };
        server.apply(&append).unwrap_or_else(|_| panic!("no crash was planned"));
    }
    let segments: Vec<FileName> =
        server.disk.files().filter(|file| matches!(file, FileName::Segment(_))).collect();
    assert!(segments.len() > 3, "a log of some segments is wanted");
    (server, segments)
}

#[test]
fn a_corrupt_sector_is_an_error_or_no_loss_except_in_the_last_block() {
    let (server, segments) = intact_server();
    let tail = server.model.tail();
    for file in &segments {
        let is_last = Some(file) == segments.last();
        let mut forgiven = Vec::new();
        for sector in 0..SEGMENT_BYTES as usize / 512 {
            for offset in [0, 60, 511] {
                let mut disk = server.disk.clone();
                disk.corrupt(*file, |bytes| bytes[sector * 512 + offset] ^= 4);
                match recovered(&disk) {
                    Err(error) => assert!(error.to_string().contains(&file.to_string())),
                    Ok(found) if found.entries == tail => {}
                    Ok(found) => {
                        // Corruption in the last block is indistinguishable from a torn write, so
                        // that block is dropped.
                        assert_eq!(found.entries, tail[..tail.len() - 1]);
                        forgiven.push(sector / 8);
                    }
                }
            }
        }
        forgiven.dedup();
        assert_eq!(forgiven.len(), usize::from(is_last), "{file}: blocks {forgiven:?}");
    }
}

#[test]
fn a_lost_or_misdirected_write_is_an_error() {
    let (server, segments) = intact_server();
    let blocks: Vec<(FileName, usize)> =
        segments.iter().flat_map(|file| (1..5).map(|block| (*file, block * 4096))).collect();
    let tail = server.model.tail();
    let mut errors = 0;
    for (file, at) in &blocks {
        for (other_file, other_at) in &blocks {
            let mut disk = server.disk.clone();
            let mut stray = Vec::new();
            disk.corrupt(*other_file, |bytes| stray = bytes[*other_at..other_at + 4096].to_vec());
            disk.corrupt(*file, |bytes| bytes[*at..at + 4096].copy_from_slice(&stray));
            match recovered(&disk) {
                Err(_) => errors += 1,
                // Two blocks end in the last 4 KiB, so both may be lost.
                Ok(found) => assert!(
                    tail.starts_with(&found.entries) && found.entries.len() + 2 >= tail.len(),
                    "{file} at {at} overwritten from {other_file} at {other_at}: {:?}",
                    found.entries
                ),
            }
        }
    }
    assert!(errors > blocks.len(), "only {errors} were noticed");
}

#[test]
fn a_missing_file_is_named_unless_nothing_is_lost_with_it() {
    let (server, segments) = intact_server();
    let files: Vec<FileName> = server.disk.files().collect();
    for file in files {
        let mut disk = server.disk.clone();
        disk.delete_durably(file);
        match recovered(&disk) {
            Err(error) => assert!(error.to_string().contains("missing"), "{error}"),
            // Without an end mark, no other file shows that the newest segment existed, so its loss
            // goes undetected.
            Ok(found) if Some(&file) == segments.last() => {
                let shorter = found.entries.len();
                assert_eq!(found.entries, server.model.tail()[..shorter]);
            }
            Ok(found) => {
                assert!(server.model.matches(&found), "{file}: data was lost without an error");
                let needed = [FileName::Identity, FileName::HardState];
                assert!(!needed.contains(&file), "{file} is needed");
            }
        }
    }
}

#[test]
fn a_log_without_any_other_file_is_no_empty_directory() {
    let Ok(mut server) = Server::start(1, u64::MAX) else { panic!("no crash was planned") };
    let append = StorageEvent::Append { first: 1, term: 1, sizes: vec![10] };
    server.apply(&append).unwrap_or_else(|_| panic!("no crash was planned"));
    server.disk.delete_durably(FileName::Identity);
    server.disk.delete_durably(FileName::HardState);
    let found = DurableStorage::open_with_entries(&server.disk, SEGMENT_BYTES);
    assert_matches!(found, Err(RecoveryError::Missing { file: FileName::Identity }));
}

#[test]
fn no_corruption_shortens_a_marked_log() {
    let (mut server, segments) = intact_server();
    server.mark();
    let is_whole =
        |disk: &CrashDisk| recovered(disk).is_ok_and(|it| it.entries == server.model.tail());
    let newest = *segments.last().expect("there are segments");
    assert!(is_whole(&server.disk));
    for at in (0..SEGMENT_BYTES as usize).step_by(61) {
        let corruptions: [fn(&mut [u8]); 2] = [|rest| rest[0] ^= 4, |rest| rest.fill(0)];
        for corruption in corruptions {
            let mut disk = server.disk.clone();
            disk.corrupt(newest, |bytes| corruption(&mut bytes[at..]));
            assert!(
                is_whole(&disk) || recovered(&disk).is_err_and(|it| it.is_corruption()),
                "byte {at}"
            );
        }
    }
    server.disk.delete_durably(newest);
    let found = recovered(&server.disk);
    assert_matches!(found, Err(RecoveryError::LogTooShort { file, .. }) if file == newest);
}

#[test]
fn the_mark_of_another_server_proves_nothing() {
    let (mut server, _) = intact_server();
    server.mark();
    let mut disk = server.disk.clone();
    server
        .disk
        .files()
        .filter(|file| *file != FileName::LogEnd)
        .for_each(|file| disk.delete_durably(file));
    assert_matches!(
        DurableStorage::open_with_entries(&disk, SEGMENT_BYTES),
        Ok(None),
        "it is a new server"
    );
    let (_, ops) =
        DurableStorage::create(ServerIdentity { node: NodeId(99), cluster: None }, SEGMENT_BYTES);
    ops.iter().for_each(|op| disk.execute(op));
    assert!(recovered(&disk).expect("it has no damage").storage.needs_mark());
}

#[test]
fn a_file_of_another_server_is_foreign() {
    let (server, segments) = intact_server();
    let mut other = CrashDisk::default();
    let identity = ServerIdentity { node: NodeId(99), cluster: None };
    let (_, ops) = DurableStorage::create(identity, SEGMENT_BYTES);
    ops.iter().for_each(|op| other.execute(op));
    let segment = FileName::Segment(SegmentId(1));
    let theirs = other.read_at(segment, 0, SEGMENT_BYTES as usize).expect("there is a segment");
    let mut disk = server.disk.clone();
    disk.corrupt(segments[0], |bytes| *bytes = theirs);
    assert_matches!(recovered(&disk), Err(RecoveryError::Foreign { file }) if file == segments[0]);
}

#[test]
fn a_snapshot_of_another_cluster_is_foreign() {
    let (server, _) = intact_server();
    let (index, term) = server.model.snapshot;
    let theirs = SnapshotEncoder::new(ClusterId(99), &meta(index, term), None).finish();
    let mut disk = server.disk.clone();
    let snapshot = FileName::Snapshot(Index(index));
    disk.corrupt(snapshot, |bytes| *bytes = theirs.to_vec());
    assert_matches!(recovered(&disk), Err(RecoveryError::Foreign { file }) if file == snapshot);
}
