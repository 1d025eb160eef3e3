//! Stores what the last `mokv pull` has read, in three files of the pull's hidden state directory.
//!
//! Without this record, a restarted pull could not detect that the cluster has lost its data, and
//! would replace the files with whatever the cluster has now.
//!
//! - The file `last` has the revision, the prefix and the path of each pulled file, each followed
//!   by a zero byte. It is overwritten in place, which also works on a full disk; a truncated file
//!   merely lists fewer paths. It is synced, because one power failure can both empty the cluster
//!   and restart the pull.
//! - The file `cluster` has the cluster id in hex, and a newline. A changed id reveals an emptied
//!   cluster even if that has already compacted the recorded revision. Releases up to 0.12.0
//!   neither write nor read this file.
//! - The empty file `gone-back` records that a pull found the cluster rolled back, and lacking most
//!   of the recorded keys. A later pull could not always detect that again: a rebuilt etcd keeps
//!   its id, and may compact the recorded revision.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bytes::Bytes;

use super::paths::{DirPrefix, FileMap};

const LAST_FILE: &str = "last";
const CLUSTER_FILE: &str = "cluster";
const ROLLED_BACK_FILE: &str = "gone-back";

/// The cluster and the revision from which a pull has read its keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PullOrigin {
    /// The cluster id, or 0 if it is unknown.
    pub(super) cluster_id: u64,
    pub(super) revision: u64,
}

/// What the last `mokv pull` saved on disk: the keys that it wrote as files, and the cluster id and
/// revision at which it read them. The next pull uses it to detect a cluster that has lost its
/// data, and then leaves the files alone.
#[derive(Debug)]
pub(super) struct PullRecord {
    pub(super) origin: PullOrigin,
    pub(super) prefix: DirPrefix,
    pub(super) keys: Vec<Bytes>,
    /// True if a later pull found that the cluster was rebuilt or restored, and lacks most of
    /// `keys`. This is saved because the evidence can disappear: a rebuilt etcd keeps its cluster
    /// id, and may compact the saved revision.
    pub(super) is_rolled_back: bool,
}

impl PullRecord {
    /// Returns `None` if the record is missing or unreadable.
    pub(super) fn read(state_dir: &Path) -> Option<PullRecord> {
        let mut record = PullRecord::decode(&fs::read(state_dir.join(LAST_FILE)).ok()?)?;
        record.origin.cluster_id = read_cluster_id(state_dir).unwrap_or(0);
        record.is_rolled_back = state_dir.join(ROLLED_BACK_FILE).exists();
        Some(record)
    }

    /// Saves the cluster id, the revision, the prefix and the file paths of this pull in
    /// `state_dir`, so that the next pull can detect a cluster that has lost its data. Removes the
    /// marker file of any such loss that was detected earlier.
    pub(super) fn write(
        state_dir: &Path,
        origin: PullOrigin,
        prefix: &DirPrefix,
        files: &FileMap,
    ) -> io::Result<()> {
        overwrite(&state_dir.join(LAST_FILE), &PullRecord::encode(origin.revision, prefix, files))?;
        overwrite(
            &state_dir.join(CLUSTER_FILE),
            format!("{:016x}\n", origin.cluster_id).as_bytes(),
        )?;
        match fs::remove_file(state_dir.join(ROLLED_BACK_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Creates a marker file which says that the cluster has lost most of the pulled keys. Later
    /// pulls then keep protecting the files, even if the cluster's history no longer shows the
    /// loss.
    pub(super) fn write_rolled_back(state_dir: &Path) -> io::Result<()> {
        overwrite(&state_dir.join(ROLLED_BACK_FILE), &[])
    }

    fn encode(revision: u64, prefix: &DirPrefix, files: &FileMap) -> Vec<u8> {
        let mut bytes = format!("{revision}\0{}\0", prefix.0).into_bytes();
        for path in files.keys() {
            bytes.extend_from_slice(path);
            bytes.push(0);
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<PullRecord> {
        let fields = bytes.split_inclusive(|byte| *byte == 0);
        let mut fields = fields.filter_map(|field| field.strip_suffix(&[0]));
        let revision = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let prefix = DirPrefix::parse(str::from_utf8(fields.next()?).ok()?).ok()?;
        let keys = fields.map(|path| prefix.key(path)).collect();
        let origin = PullOrigin { cluster_id: 0, revision };
        Some(PullRecord { origin, prefix, keys, is_rolled_back: false })
    }
}

/// Returns `None` if the file is missing or incomplete.
fn read_cluster_id(state_dir: &Path) -> Option<u64> {
    let text = fs::read_to_string(state_dir.join(CLUSTER_FILE)).ok()?;
    u64::from_str_radix(text.strip_suffix('\n')?, 16).ok()
}

/// Writes `bytes` to `path` in place, and syncs the file. Does nothing if the file already has
/// these bytes.
fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|existing| existing == bytes) {
        return Ok(());
    }

    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_a_whole_cluster_id_is_read_with_an_unknown_one() {
        let state_dir = tempfile::tempdir().unwrap();
        let read = || {
            let PullOrigin { cluster_id, revision } =
                PullRecord::read(state_dir.path()).unwrap().origin;
            (cluster_id, revision)
        };

        // Release 0.12.0 writes only this file, and none with the cluster id.
        fs::write(state_dir.path().join(LAST_FILE), "5\0app/\0a\0").unwrap();
        assert_eq!(read(), (0, 5));

        let origin = PullOrigin { cluster_id: u64::MAX, revision: 6 };
        PullRecord::write(state_dir.path(), origin, &DirPrefix("app/".to_owned()), &FileMap::new())
            .unwrap();
        assert_eq!(read(), (u64::MAX, 6));

        fs::write(state_dir.path().join(CLUSTER_FILE), "ffff").unwrap();
        assert_eq!(read(), (0, 6));
    }

    #[test]
    fn a_truncated_record_has_no_wrong_data() {
        let files = FileMap::from(["a\nb", "db/host"].map(|path| (path.into(), Bytes::new())));
        let keys = ["app/a\nb", "app/db/host"].map(Bytes::from);
        let bytes = PullRecord::encode(120, &DirPrefix("app/".to_owned()), &files);
        assert_eq!(PullRecord::decode(&bytes).expect("it is whole").keys, keys);

        for part in (0..bytes.len()).filter_map(|len| PullRecord::decode(&bytes[..len])) {
            assert_eq!((part.origin.revision, part.prefix.0.as_str()), (120, "app/"));
            assert!(keys.starts_with(&part.keys), "{part:?}");
        }
    }
}
