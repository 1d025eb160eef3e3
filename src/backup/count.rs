//! Counts the keys in a backup, so that a save can detect that the file it would replace has many
//! more keys than the new one.

use std::collections::BTreeSet;
use std::io::{Read, Seek};

use super::error::BackupError;
use super::limits::hash;
use super::source::{BackupFormat, EtcdHashCheck, PartReader, ProgressFn};
use super::verified::kind_of;
use super::{etcd, native};
use crate::storage::SnapshotPart;

/// Returns the number of keys without a lease at the last revision of a backup. The file does not
/// need a SHA-256.
///
/// Only a 64-bit hash of each key is held, because a scheduled save may have far less memory than
/// its cluster. `max_memory_bytes` limits the leases and users in a file of etcd.
///
/// # Errors
/// When the file is corrupt, incomplete or not a backup.
pub fn count_unleased_keys(
    mut file: impl Read + Seek,
    max_memory_bytes: usize,
    progress: &impl ProgressFn,
) -> Result<u64, BackupError> {
    match kind_of(&mut file) {
        BackupFormat::Mokv => count(native::NativeBackupReader::open(file)?),
        BackupFormat::Etcd => count(
            etcd::EtcdSnapshotReader::open(
                file,
                EtcdHashCheck::WarnOnly,
                max_memory_bytes,
                progress,
            )?
            .0,
        ),
    }
}

fn count(mut source: impl PartReader) -> Result<u64, BackupError> {
    let mut keys = BTreeSet::new();
    source.rewind()?;
    while let Some(part) = source.next_part()? {
        let SnapshotPart::Items(versions) = part else { continue };
        for version in versions {
            let is_delete = version.version == 0;
            if is_delete || version.lease != 0 {
                keys.remove(&hash(&version.key));
            } else {
                keys.insert(hash(&version.key));
            }
        }
    }
    Ok(keys.len() as u64)
}
