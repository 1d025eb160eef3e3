//! Makes a backup without a running server: from a data directory, which it only reads, or from a backup
//! in the other format.

use std::io::Write;
use std::path::Path;

use bytes::Bytes;

use super::{Progress, Verified};
use crate::replica::startup::{Parts, Rebuilt};
use crate::server::disk::StdDisk;
use crate::server::host::memory;
use crate::server::plan::random_u64;
use crate::server::{ServeError, data_dir};
use crate::service::{BackupEncoder, BackupFile, EtcdEncoder};
use crate::storage::{
    self, FileName, Finding, SEGMENT_BYTES, SnapshotEncoder, SnapshotPart, Storage,
    read_intact_parts,
};
use crate::store::{Page, Version};
use crate::types::{ClusterId, Entry, Index};

/// The payload of one page of a view.
const PAGE_BYTES: usize = 1 << 20;

/// Writes the store of a stopped server to `out`: its newest snapshot, with all entries of its log.
/// The last ones may not have been acknowledged.
///
/// # Errors
/// When a server runs in the data directory, or its data is damaged.
pub fn copy_stopped(dir: &Path, out: &mut impl Write) -> Result<(), ServeError> {
    let (_lock, disk) = (data_dir::lock_to_read(dir)?, StdDisk::new(&data_dir::home_of(dir)));
    let found = Storage::open(&disk, SEGMENT_BYTES)?;
    let found = found.ok_or_else(|| match data_dir::was_member(dir) {
        true => {
            "the member has set its data aside; name its folder `left-ID` or `damaged-ID` instead"
        }
        false => "no server has run in this data directory",
    })?;
    write(Rebuilt::of(&disk, &found, random_u64())?.into_parts(), false, out)
}

/// Writes the last state before any damage to `out`, or with `skips_damage` all intact data.
/// `report` gets the damage, and what is missing.
///
/// # Errors
/// When a server runs in the data directory, or nothing can be saved.
pub fn salvage(
    dir: &Path,
    skips_damage: bool,
    out: &mut impl Write,
    report: impl FnMut(&Finding),
) -> Result<(), ServeError> {
    let (_lock, disk) = (data_dir::lock_to_read(dir)?, StdDisk::new(&data_dir::home_of(dir)));
    let found = storage::salvage(&disk, skips_damage)?;
    found.findings.iter().for_each(report);
    if found.last() == Index(0) {
        return Err("found no state to save".into());
    }
    let entries = detach(found.entries);
    let mut state = Rebuilt::new(found.cluster.unwrap_or(ClusterId(0)), random_u64());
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
    write(state.into_parts(), false, out)
}

/// Writes a backup in mökv's format or in etcd's, for which it holds all versions in memory.
///
/// # Errors
/// When a file cannot be read or written.
pub fn convert(
    backup: Verified,
    is_for_etcd: bool,
    out: &mut impl Write,
    progress: impl Progress,
) -> Result<(), ServeError> {
    let parts =
        backup.select(usize::MAX, 0, move |_, done, total| progress("converting", done, total))?;
    write(parts, is_for_etcd, out)
}

/// Writes a backup in one of the two formats.
fn write(mut parts: Parts, is_for_etcd: bool, out: &mut impl Write) -> Result<(), ServeError> {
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
            SnapshotPart::Claims(part) => page.claims = Some(part),
            SnapshotPart::Header { .. } => {}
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
