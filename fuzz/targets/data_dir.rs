//! Recovers a data directory that the input has corrupted by overwriting bytes, truncating files
//! and removing files.

#![no_main]

use std::sync::LazyLock;

use arbitrary::Arbitrary;
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mokv::proto::mvccpb::KeyValue;
use mokv::storage::{
    CrashDisk, DiskOp, DurableStorage, FileName, SalvageExtent, ServerIdentity, SnapshotEncoder,
    SnapshotSource, read_snapshot, salvage,
};
use mokv::types::{
    ClusterId, Command, Configuration, Entry, EntryBuilder, EntryKind, HardState, HistoryStart,
    Index, NodeId, Revision, SnapshotMeta, StoreFormat, Term,
};

const SEGMENT_BYTES: u64 = 16 << 10;
const CLUSTER: ClusterId = ClusterId(7);

#[derive(Arbitrary, Debug)]
enum Corruption<'a> {
    Overwritten { file: u8, offset: u16, bytes: &'a [u8] },
    Truncated { file: u8, len_bytes: u16 },
    Lost { file: u8 },
}

fuzz_target!(|corruptions: Vec<Corruption<'_>>| {
    let mut disk = sound_directory();
    for corruption in corruptions {
        let files: Vec<FileName> = disk.files().collect();
        let named = |number: u8| files.get(usize::from(number) % files.len().max(1)).copied();
        match corruption {
            Corruption::Overwritten { file, offset, bytes } => {
                let Some(file) = named(file) else { continue };
                disk.corrupt(file, |contents| {
                    let rest = contents.get_mut(usize::from(offset)..).unwrap_or_default();
                    rest.iter_mut().zip(bytes).for_each(|(old, new)| *old = *new);
                });
            }
            Corruption::Truncated { file, len_bytes } => {
                let Some(file) = named(file) else { continue };
                disk.corrupt(file, |contents| contents.truncate(len_bytes.into()));
            }
            Corruption::Lost { file } => drop(named(file).map(|file| disk.delete_durably(file))),
        }
    }
    if let Ok(found) = salvage(&disk, SalvageExtent::All) {
        assert!(found.entries.is_sorted_by(|a, b| a.index() < b.index()), "entries ascend");
    }
    let Ok(Some(recovered)) = DurableStorage::open_with_entries(&disk, SEGMENT_BYTES) else {
        return;
    };
    for entry in &recovered.entries {
        assert!(entry.commands().count() <= entry.len_bytes(), "a command has a length");
    }
    if let Some(meta) = &recovered.snapshot {
        let _ = read_snapshot(&disk, FileName::Snapshot(meta.index), drop);
    }
    execute(&mut disk, recovered.repairs);
    let again = DurableStorage::open_with_entries(&disk, SEGMENT_BYTES)
        .expect("the repaired directory is sound");
    assert_eq!(again.expect("it has an identity").entries, recovered.entries);
});

/// Returns a directory with a snapshot and entries after it, in several segments.
fn sound_directory() -> CrashDisk {
    static SOUND: LazyLock<CrashDisk> = LazyLock::new(|| {
        let mut disk = CrashDisk::default();
        let (mut storage, ops) = DurableStorage::create(
            ServerIdentity { node: NodeId(1), cluster: None },
            SEGMENT_BYTES,
        );
        execute(&mut disk, ops);
        execute(&mut disk, storage.join_cluster(CLUSTER));
        let hard_state = HardState { term: Term(1), vote: Some(NodeId(1)) };
        execute(&mut disk, storage.append(Some(hard_state), &[entry(1), entry(2), entry(3)]));
        let configuration = Configuration::default();
        let meta =
            SnapshotMeta { index: Index(2), term: Term(1), revision: Revision(2), configuration };
        let source = SnapshotSource::Local;
        execute(&mut disk, storage.snapshot_begin(source, meta.index));
        let start = HistoryStart { format: StoreFormat::LATEST, revision: Revision(1) };
        let mut snapshot = SnapshotEncoder::new(CLUSTER, &meta, Some(start));
        let key = "key".into();
        let value = "value".into();
        let early = snapshot.push(&KeyValue { key, value, mod_revision: 2, ..KeyValue::default() });
        assert!(early.is_none(), "one item fills no chunk");
        let written = storage.snapshot_write(source, 0, snapshot.finish());
        execute(&mut disk, written.expect("the snapshot has begun"));
        execute(&mut disk, storage.snapshot_finish(source));
        execute(&mut disk, storage.snapshot_durable(source));
        for index in 4..10 {
            execute(&mut disk, storage.append(None, &[entry(index)]));
        }
        disk
    });
    SOUND.clone()
}

fn entry(index: u64) -> Entry {
    let mut commands = EntryBuilder::new(EntryKind::Commands, 0);
    let value = Bytes::from(vec![b'v'; 3000]);
    commands.push(&Command::Set { key: Bytes::from_static(b"key"), value });
    commands.seal(Index(index), Term(1))
}

fn execute(disk: &mut CrashDisk, ops: Vec<DiskOp>) {
    for op in ops {
        disk.begin(&op);
        disk.finish(&op);
    }
}
