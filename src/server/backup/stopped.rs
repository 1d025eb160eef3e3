//! Makes a backup from the data directory of a stopped server, which it only reads.

use std::io::Write;
use std::path::Path;

use bytes::Bytes;

use crate::server::disk::StdDisk;
use crate::server::startup::random_u64;
use crate::server::{ServeError, memory, preflight};
use crate::service::BackupEncoder;
use crate::storage::{
    self, FileName, Finding, SEGMENT_BYTES, SnapshotEncoder, SnapshotPart, Storage,
    read_intact_parts, read_parts,
};
use crate::store::{Reader, Store};
use crate::types::{ClusterId, Command, Entry, Format, Index, SnapshotMeta, UserId};

/// The payload of one page of a view.
const PAGE_BYTES: usize = 1 << 20;

/// Writes the store of a stopped server to `out`: its newest snapshot, with all entries of its log.
/// The last ones may not have been acknowledged.
///
/// # Errors
/// When a server runs in the data directory, or its data is damaged.
pub fn copy_stopped(data_dir: &Path, out: &mut impl Write) -> Result<(), ServeError> {
    let _lock = preflight::lock_to_read(data_dir).map_err(|failure| failure.to_string())?;
    let disk = StdDisk::new(data_dir);
    let found = Storage::recover(&disk, SEGMENT_BYTES)?;
    let found = found.ok_or("no server has run in this data directory")?;
    let cluster = found.identity.cluster.ok_or("this server was in no cluster, and has no data")?;
    let entries = detach(found.entries);
    let mut state = State::new(cluster);
    if let Some(meta) = found.snapshot {
        read_parts(&disk, FileName::Snapshot(meta.index), |part| state.load(part))?;
        state.store.loaded();
    }
    entries.into_iter().try_for_each(|entry| state.apply(&entry))?;
    state.write(out)
}

/// Writes the last state before any damage to `out`, or with `skips_damage` all intact data.
/// `report` gets the damage, and what is missing.
///
/// # Errors
/// When a server runs in the data directory, or nothing can be saved.
pub fn salvage(
    data_dir: &Path,
    skips_damage: bool,
    out: &mut impl Write,
    report: impl FnMut(&Finding),
) -> Result<(), ServeError> {
    let _lock = preflight::lock_to_read(data_dir).map_err(|failure| failure.to_string())?;
    let disk = StdDisk::new(data_dir);
    let found = storage::salvage(&disk, skips_damage)?;
    found.findings.iter().for_each(report);
    if found.last() == Index(0) {
        return Err("found no state to save".into());
    }
    let entries = detach(found.entries);
    let mut state = State::new(found.cluster.unwrap_or(ClusterId(0)));
    if found.snapshot.index > Index(0) {
        let file = FileName::Snapshot(found.snapshot.index);
        let missing = read_intact_parts(&disk, file, |part| state.load(part));
        state.store.loaded();
        state.has_gap = missing != Some(0);
        if missing != found.missing_versions {
            return Err(format!("two reads of {file} differ; copy it to a healthy disk").into());
        }
    }
    entries.into_iter().try_for_each(|entry| state.apply(&entry))?;
    state.write(out)
}

/// Copies recovered entries, which would keep whole segments in memory.
fn detach(entries: Vec<Entry>) -> Vec<Entry> {
    let copy = |entry: Entry| Entry::from_copy(Bytes::copy_from_slice(entry.record()));
    let entries = entries.into_iter().map(copy).collect();
    memory::purge();
    entries
}

/// A store that is rebuilt from files.
struct State {
    cluster: ClusterId,
    meta: SnapshotMeta,
    store: Store,
    /// Entries or parts of the snapshot are lost.
    has_gap: bool,
}

impl State {
    fn new(cluster: ClusterId) -> State {
        let store = Store::new(random_u64(), false, usize::MAX);
        State { cluster, meta: SnapshotMeta::default(), store, has_gap: false }
    }

    fn load(&mut self, part: SnapshotPart) {
        match part {
            SnapshotPart::Header { cluster, meta, compacted, .. } => {
                self.store.restore(meta.revision, compacted);
                (self.cluster, self.meta) = (cluster, meta);
            }
            SnapshotPart::Items(items) => self.store.load(&items),
            SnapshotPart::Leases(leases) => self.store.load_leases(&leases),
            SnapshotPart::Auth(part) => self.store.load_auth(part),
            SnapshotPart::Claims(part) => self.store.load_claims(&part),
            SnapshotPart::Footer => {}
        }
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), ServeError> {
        if entry.index() > self.meta.index.next() {
            // The lost entries may have had the upgrade that later commands need.
            self.store.replay(Command::Upgrade(Format::VERSIONED));
            self.has_gap = true;
        }
        for command in entry.commands() {
            // The user of a write, or the grant that allowed it, may be among the lost data.
            self.store.replay(if self.has_gap { command?.by(UserId::SERVER) } else { command? });
        }
        self.meta.index = entry.index();
        Ok(())
    }

    fn write(self, out: &mut impl Write) -> Result<(), ServeError> {
        let State { cluster, mut meta, mut store, .. } = self;
        meta.revision = store.revision();
        let mut file = BackupEncoder::new(SnapshotEncoder::with_keys(
            cluster,
            &meta,
            store.history_start(),
            store.len(),
        ));
        let mut view = store.open_snapshot(Reader::Server);
        loop {
            let page = store.next_page(&mut view, PAGE_BYTES).expect("the view is open");
            file.push(&page).iter().try_for_each(|piece| out.write_all(piece))?;
            if page.is_last {
                break;
            }
        }
        file.finish().iter().try_for_each(|piece| out.write_all(piece))?;
        Ok(())
    }
}
