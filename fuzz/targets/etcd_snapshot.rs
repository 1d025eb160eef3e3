//! Overwrites parts of a real etcd snapshot with the input, truncates it, and imports it into a
//! store. Also reads each part of the input as an etcd WAL file.

#![no_main]

use std::io::{Cursor, Read};
use std::sync::LazyLock;

use flate2::read::GzDecoder;
use libfuzzer_sys::fuzz_target;
use mokv::backup::{
    BackupFormat, BackupLabel, EtcdHashCheck, EtcdLog, RestoreTarget, StoredCluster,
    VerifiedBackup, load,
};

/// The snapshot without its trailing SHA-256, whose verification would only slow the fuzzer down.
static INTACT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let pack_any = include_bytes!("../../tests/fixtures/import/users-3.7.db.gz");
    let mut file = Vec::new();
    GzDecoder::new(&pack_any[..]).read_to_end(&mut file).expect("it is gzip");
    file.truncate(file.len() - 32);
    file
});

fuzz_target!(|input: (u16, Vec<(u32, &[u8])>)| {
    let (snapshot_start_bytes, edits) = input;
    let mut file = INTACT.clone();
    let mut log = EtcdLog::after(snapshot_start_bytes.into());
    edits.iter().for_each(|(_, file)| log.read(*file).expect("it is in memory"));
    for (offset, bytes) in edits {
        let rest = &mut file[offset as usize % INTACT.len()..];
        rest.iter_mut().zip(bytes).for_each(|(old, new)| *old = *new);
    }
    file.truncate(file.len().saturating_sub(snapshot_start_bytes.into()));
    _ = StoredCluster::read(Cursor::new(&file));
    _ = BackupLabel::read(Cursor::new(&file)).and_then(|it| it.is_continued_by(Cursor::new(&file)));
    let Ok(backup) =
        VerifiedBackup::open(Cursor::new(file), EtcdHashCheck::WarnOnly, 1 << 20, &|_, _, _| {})
    else {
        return;
    };
    let Some(keys) = backup.summary.etcd.as_ref().map(|it| it.keys) else { return };
    // Choose a memory limit that leaves space for only some of the history.
    let memory_bytes = (24 << 10) + usize::from(snapshot_start_bytes);
    let target = RestoreTarget { memory_bytes, ..RestoreTarget::unlimited(BackupFormat::Mokv) };
    let Ok((_, parts)) = backup.restore(&target, |_, _, _| {}) else { return };
    let store = load(parts).expect("the first pass has accepted the file");
    assert_eq!(store.len() as u64, keys);
});
