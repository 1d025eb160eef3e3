//! Finds the last change in a snapshot of etcd, and looks for it in another snapshot. Snapshots of
//! etcd have no cluster id, so this is how two of them are recognized as having the same history.

use std::io::{Read, Seek, SeekFrom};

use bytes::Bytes;

use super::bolt::BoltReader;
use super::reader::{SECTOR_BYTES, bucket, read_meta, read_revision};
use crate::backup::error::BackupError;
use crate::backup::label::BackupLabel;

/// The last record in etcd's bucket `key`, which holds the history. All members of a cluster store
/// the same bytes for it.
#[derive(Debug)]
pub(crate) struct EtcdLastChange {
    revision: u64,
    /// The key and the value, as they are in the file.
    record: (Bytes, Bytes),
}

impl EtcdLastChange {
    /// Returns whether a snapshot has this change, or has compacted its revision.
    pub(crate) fn may_be_in(&self, file: impl Read + Seek) -> Result<bool, BackupError> {
        let mut bolt = open(file)?;
        if read_meta(&mut bolt)?.revision() >= self.revision {
            return Ok(true);
        }

        let mut cursor = bucket(&mut bolt, "key")?;
        while let Some(record) = bolt.next(&mut cursor)? {
            if record.0 >= self.record.0 {
                return Ok(record == self.record);
            }
        }
        Ok(false)
    }
}

/// Reads the revision and the last change of a snapshot, without verifying the file.
pub(crate) fn label(mut file: impl Read + Seek) -> Result<BackupLabel, BackupError> {
    let has_hash = !file.seek(SeekFrom::End(0))?.is_multiple_of(SECTOR_BYTES);
    let mut bolt = open(file)?;
    let cursor = bucket(&mut bolt, "key")?;
    let last_change = match bolt.last(cursor)? {
        Some(record) => {
            Some(EtcdLastChange { revision: read_revision(&record.0, "key")?.0, record })
        }
        None => None,
    };

    // A compaction may have removed the last change, so the revision is at least the compacted one.
    let written = last_change.as_ref().map_or(1, |change| change.revision);
    let revision = written.max(read_meta(&mut bolt)?.revision());
    Ok(BackupLabel { cluster: "etcd".to_owned(), revision, has_hash, last_change })
}

fn open<R: Read + Seek>(mut file: R) -> Result<BoltReader<R>, BackupError> {
    let len_bytes = file.seek(SeekFrom::End(0))?;
    BoltReader::open(file, len_bytes)
}
