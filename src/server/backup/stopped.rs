//! Makes a backup from the data directory of a stopped server, without changing that directory.

use std::io::Write;
use std::path::Path;

use bytes::Bytes;

use crate::backup::{self, Kind};
use crate::replica::startup::{Rebuilt, Salvaged};
use crate::server::data_dir;
use crate::server::disk::StdDisk;
use crate::server::error::ServeError;
use crate::server::host::machine::random_u64;
use crate::server::host::memory;
use crate::storage::{self, FileName, Finding, SEGMENT_BYTES, Storage, read_intact_parts};
use crate::types::{ClusterId, Entry, Index, Term};

/// Writes the store of a stopped server to `out`: its newest snapshot, with all entries of its log applied. The last entries may never have been acknowledged to a client. Returns the index and term of the last entry, if there is one.
///
/// # Errors
/// When a server runs in the data directory, or its data is corrupt.
pub fn copy_stopped(dir: &Path, out: &mut impl Write) -> Result<Option<(Index, Term)>, ServeError> {
    let _lock = data_dir::lock_to_read(dir)?;
    let disk = StdDisk::new(&data_dir::home_of(dir));
    let found = Storage::open(&disk, SEGMENT_BYTES)?;
    let found = found.ok_or_else(|| match data_dir::was_member(dir) {
        true => {
            "the member has set its data aside; name its folder `left-ID` or `damaged-ID` instead"
        }
        false => "no server has run in this data directory",
    })?;

    write(Rebuilt::of(&disk, &found, random_u64())?, out)?;
    Ok(found.last())
}

/// Makes a backup from a corrupt data directory. Writes the last state before the first corruption to `out`, or all intact data if `skips_damage` is set. Calls `report` for each corruption and each loss of data.
///
/// # Errors
/// When a server runs in the data directory, or nothing can be saved.
pub fn salvage(
    dir: &Path,
    skips_damage: bool,
    out: &mut impl Write,
    mut report: impl FnMut(&Finding),
) -> Result<(), ServeError> {
    let _lock = data_dir::lock_to_read(dir)?;
    let disk = StdDisk::new(&data_dir::home_of(dir));
    let found = storage::salvage(&disk, skips_damage)?;
    found.findings.iter().for_each(&mut report);
    if found.last() == Index(0) {
        return Err("found no state to save".into());
    }

    let entries = detach(found.entries);
    let mut state = Salvaged::new(found.cluster.unwrap_or(ClusterId(0)), random_u64());
    if found.snapshot.index > Index(0) {
        let file = FileName::Snapshot(found.snapshot.index);
        let missing = read_intact_parts(&disk, file, |part| state.load(part));
        state.loaded(missing == Some(0));
        if missing != found.missing_versions {
            return Err(format!("two reads of {file} differ; copy it to a healthy disk").into());
        }
    }

    entries.into_iter().try_for_each(|entry| state.apply(&entry))?;

    let (state, findings) = state.finish();
    findings.iter().for_each(report);
    write(state, out)
}

fn write(mut state: Rebuilt, out: &mut impl Write) -> Result<(), ServeError> {
    Ok(backup::save(&mut state.store, state.cluster, state.meta, Kind::Mokv, out)?)
}

/// Copies each entry into its own allocation. The recovered entries point into the buffers of whole log segments, and would keep those in memory.
fn detach(entries: Vec<Entry>) -> Vec<Entry> {
    let copy = |entry: Entry| Entry::from_copy(Bytes::copy_from_slice(entry.record()));
    let entries = entries.into_iter().map(copy).collect();
    memory::purge();
    entries
}
