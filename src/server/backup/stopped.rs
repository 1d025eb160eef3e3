//! Makes a backup without a running server: from a data directory, which it only reads, or from a backup
//! in the other format.

use std::io::Write;
use std::path::Path;

use bytes::Bytes;

use super::{Progress, Verified};
use crate::server::disk::StdDisk;
use crate::server::host::memory;
use crate::server::startup::random_u64;
use crate::server::{ServeError, preflight};
use crate::service::{BackupEncoder, BackupFile, EtcdEncoder};
use crate::storage::{
    self, FileName, Finding, SEGMENT_BYTES, SnapshotEncoder, SnapshotPart, Storage,
    read_intact_parts, read_parts,
};
use crate::store::{Page, Reader, Store, Version};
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
    copy_locked(data_dir, out)
}

/// Does the same for a caller that has locked the directory.
pub(in crate::server) fn copy_locked(
    data_dir: &Path,
    out: &mut impl Write,
) -> Result<(), ServeError> {
    let disk = StdDisk::new(data_dir);
    let found = Storage::open(&disk, SEGMENT_BYTES)?;
    let found = found.ok_or("no server has run in this data directory")?;
    let cluster = found.identity.cluster.ok_or("this server was in no cluster, and has no data")?;
    let mut state = State::new(cluster);
    if let Some(meta) = &found.snapshot {
        read_parts(&disk, FileName::Snapshot(meta.index), |part| state.load(part))?;
        state.store.loaded();
    }
    found.read_entries(&disk, |entry| state.apply(&entry))?;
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

/// Writes a backup of mökv as a snapshot of etcd, for which it holds all versions in memory, or the reverse.
///
/// # Errors
/// When a file cannot be read or written.
pub fn convert(
    backup: Verified,
    out: &mut impl Write,
    progress: impl Progress,
) -> Result<(), ServeError> {
    let is_for_etcd = backup.summary.etcd.is_none();
    let mut parts =
        backup.select(usize::MAX, 0, move |_, done, total| progress("converting", done, total))?;
    let Some(SnapshotPart::Header { cluster, meta, compacted, keys }) = parts.next().transpose()?
    else {
        unreachable!("a snapshot begins with its header");
    };
    let mut file = BackupFile::new(match is_for_etcd {
        true => BackupEncoder::Etcd(
            EtcdEncoder::new(&meta, compacted.map_or(meta.revision, |it| it.revision)).into(),
        ),
        false => BackupEncoder::Own(Some(
            SnapshotEncoder::with_keys(cluster, &meta, compacted, keys).into(),
        )),
    });
    for part in parts {
        let mut page = Page::default();
        match part? {
            SnapshotPart::Items(items) => page.versions = items.iter().map(Version::from).collect(),
            SnapshotPart::Leases(leases) => page.leases = leases,
            SnapshotPart::Auth(part) => page.auth = Some(part.into()),
            SnapshotPart::Header { .. } | SnapshotPart::Claims(_) => {}
            SnapshotPart::Footer => page.is_last = true,
        }
        write_page(&mut file, page, out)?;
    }
    Ok(())
}

/// Adds a page to a file, and writes the bytes that follow from it.
pub(super) fn write_page(
    file: &mut BackupFile,
    page: Page,
    out: &mut impl Write,
) -> Result<(), ServeError> {
    let is_last = page.is_last;
    file.push(page);
    loop {
        std::iter::from_fn(|| file.take()).try_for_each(|piece| out.write_all(&piece))?;
        if !is_last || !file.finish_some(PAGE_BYTES) {
            return Ok(());
        }
    }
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
        if let Some(Format(format)) = entry.upgrade().filter(|format| *format > Format::LATEST) {
            let advice = "which this mokv cannot read; run the one that wrote it";
            return Err(format!("the log has entries of store format {format}, {advice}").into());
        }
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
        let encoder =
            SnapshotEncoder::with_keys(cluster, &meta, store.history_start(), store.len());
        let mut file = BackupFile::new(BackupEncoder::Own(Some(encoder.into())));
        let mut view = store.open_snapshot(Reader::Server);
        loop {
            let page = store.next_page(&mut view, PAGE_BYTES).expect("the view is open");
            let is_last = page.is_last;
            write_page(&mut file, page, out)?;
            if is_last {
                return Ok(());
            }
        }
    }
}
