//! Makes a backup from the data directory of a stopped server, without changing that directory.

use std::io::Write;
use std::path::Path;

use bytes::Bytes;

use crate::backup::{self, BackupFormat};
use crate::replica::lifecycle::startup::{RebuiltStore, SalvagedStore};
use crate::server::data_dir;
use crate::server::disk::StdDisk;
use crate::server::error::ServeError;
use crate::server::host::machine::random_u64;
use crate::server::host::memory;
use crate::storage::{
    self, DurableStorage, FileName, SEGMENT_BYTES, SalvageExtent, SalvageFinding, read_intact_parts,
};
use crate::types::{ClusterId, Entry, Index, Term};

/// Writes the store of a stopped server to `out`: its newest snapshot, with all entries of its log
/// applied. The last entries may never have been acknowledged to a client. Returns the index and
/// term of the last entry, if there is one.
///
/// # Errors
/// When a server runs in the data directory, or its data is corrupt.
pub fn copy_stopped(dir: &Path, out: &mut impl Write) -> Result<Option<(Index, Term)>, ServeError> {
    let _lock = data_dir::lock_to_read(dir)?;
    let disk = StdDisk::new(&data_dir::member_dir_of(dir));
    let recovered = DurableStorage::open(&disk, SEGMENT_BYTES)?;
    let recovered = recovered.ok_or_else(|| match data_dir::was_member(dir) {
        true => {
            "the member has set its data aside; name its folder `left-ID` or `damaged-ID` instead"
        }
        false => "no server has run in this data directory",
    })?;

    write_backup(RebuiltStore::from_files(&disk, &recovered, random_u64())?, out)?;
    Ok(recovered.last())
}

/// Makes a backup from a corrupt data directory. Writes the data within `extent` to `out`, and
/// calls `report` for each corruption and each loss of data.
///
/// # Errors
/// When a server runs in the data directory, or nothing can be saved.
pub fn salvage(
    dir: &Path,
    extent: SalvageExtent,
    out: &mut impl Write,
    mut report: impl FnMut(&SalvageFinding),
) -> Result<(), ServeError> {
    let _lock = data_dir::lock_to_read(dir)?;
    let disk = StdDisk::new(&data_dir::member_dir_of(dir));
    let salvaged = storage::salvage(&disk, extent)?;
    salvaged.findings.iter().for_each(&mut report);
    if salvaged.last() == Index(0) {
        return Err("found no state to save".into());
    }

    let entries = detach(salvaged.entries);
    let mut state = SalvagedStore::new(salvaged.cluster.unwrap_or(ClusterId(0)), random_u64());
    if salvaged.snapshot.index > Index(0) {
        let file = FileName::Snapshot(salvaged.snapshot.index);
        let missing = read_intact_parts(&disk, file, |part| state.load(part));
        state.loaded(missing == Some(0));
        if missing != salvaged.missing_versions {
            return Err(format!("two reads of {file} differ; copy it to a healthy disk").into());
        }
    }

    entries.into_iter().try_for_each(|entry| state.apply(&entry))?;

    let (state, findings) = state.finish();
    findings.iter().for_each(report);
    write_backup(state, out)
}

fn write_backup(mut state: RebuiltStore, out: &mut impl Write) -> Result<(), ServeError> {
    Ok(backup::save(&mut state.store, state.cluster, state.meta, BackupFormat::Mokv, out)?)
}

/// Copies each entry into its own allocation. The recovered entries point into the buffers of whole
/// log segments, and would keep those in memory.
fn detach(entries: Vec<Entry>) -> Vec<Entry> {
    let copy = |entry: Entry| Entry::from_copy(Bytes::copy_from_slice(entry.record()));
    let entries = entries.into_iter().map(copy).collect();
    memory::purge();
    entries
}
