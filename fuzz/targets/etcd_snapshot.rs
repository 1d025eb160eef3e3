//! Overwrites parts of a real snapshot of etcd, cuts it, and imports it into a store. Reads each part as a log of etcd too.

#![no_main]

use std::io::{Cursor, Read};
use std::sync::LazyLock;

use flate2::read::GzDecoder;
use libfuzzer_sys::fuzz_target;
use mokv::server::backup::etcd::Import;
use mokv::server::backup::etcd::directory::restored_member;
use mokv::storage::SnapshotPart;
use mokv::store::Store;

/// The snapshot without its SHA-256, which would only take time.
static INTACT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (packed, mut file) = (include_bytes!("../../tests/import/users-3.7.db.gz"), Vec::new());
    GzDecoder::new(&packed[..]).read_to_end(&mut file).expect("it is gzip");
    file.truncate(file.len() - 32);
    file
});

fuzz_target!(|input: (u16, Vec<(u32, &[u8])>)| {
    let ((cut_bytes, edits), mut file) = (input, INTACT.clone());
    edits.iter().for_each(|(_, log)| _ = restored_member(log));
    for (offset, bytes) in edits {
        let rest = &mut file[offset as usize % INTACT.len()..];
        rest.iter_mut().zip(bytes).for_each(|(old, new)| *old = *new);
    }
    file.truncate(file.len().saturating_sub(cut_bytes.into()));
    let len_bytes = file.len() as u64;
    let scanned = Import::scan(Cursor::new(file), len_bytes, true, 1 << 20, &|_, _, _| {});
    let Ok(import) = scanned else { return };
    let keys = import.contents.keys;
    // The limit leaves room for some of the history.
    let Ok(parts) = import.select((24 << 10) + usize::from(cut_bytes), 0, |_| {}) else { return };
    let mut store = Store::new(0, false, usize::MAX);
    for part in parts {
        match part.expect("the first pass has accepted the file") {
            SnapshotPart::Header { meta, compacted, .. } => store.restore(meta.revision, compacted),
            SnapshotPart::Items(items) => store.load(&items),
            SnapshotPart::Leases(leases) => store.load_leases(&leases),
            SnapshotPart::Auth(part) => store.load_auth(part),
            SnapshotPart::Claims(part) => store.load_claims(&part),
            SnapshotPart::Footer => {}
        }
    }
    store.loaded();
    assert_eq!(store.len() as u64, keys);
});
