//! Stores what the last `mokv pull` has read, in three files of the pull's hidden state directory.
//!
//! Without this record, a restarted pull could not detect that the cluster has lost its data, and would replace the files with whatever the cluster has now.
//!
//! - The file `last` has the revision, the prefix and the path of each pulled file, each followed by a zero byte. It is overwritten in place, which also works on a full disk; a truncated file merely lists fewer paths. It is synced, because one power failure can both empty the cluster and restart the pull.
//! - The file `cluster` has the cluster id in hex, and a newline. A changed id reveals an emptied cluster even if that has already compacted the recorded revision. Releases up to 0.12.0 neither write nor read this file.
//! - The empty file `gone-back` records that a pull found the cluster rolled back, and lacking most of the recorded keys. A later pull could not always detect that again: a rebuilt etcd keeps its id, and may compact the recorded revision.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bytes::Bytes;

use super::paths::{Files, Prefix};

const LAST: &str = "last";
const CLUSTER: &str = "cluster";
const GONE_BACK: &str = "gone-back";

/// The cluster and the revision from which a pull has read its keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Origin {
    /// The cluster id, or 0 if it is unknown.
    pub(super) cluster_id: u64,
    pub(super) revision: u64,
}

/// The stored record of the last pull: the keys that it wrote as files, and where it read them.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) origin: Origin,
    pub(super) prefix: Prefix,
    pub(super) keys: Vec<Bytes>,
    /// True if the cluster was later found to be rolled back, and to lack most of these keys.
    pub(super) has_gone_back: bool,
}

impl Record {
    /// Returns `None` if the record is missing or unreadable.
    pub(super) fn read(home: &Path) -> Option<Record> {
        let mut record = Record::decode(&fs::read(home.join(LAST)).ok()?)?;
        record.origin.cluster_id = read_cluster_id(home).unwrap_or(0);
        record.has_gone_back = home.join(GONE_BACK).exists();
        Some(record)
    }

    /// Replaces the record, and clears the rollback marker.
    pub(super) fn write(
        home: &Path,
        origin: Origin,
        prefix: &Prefix,
        files: &Files,
    ) -> io::Result<()> {
        overwrite(&home.join(LAST), &Record::encode(origin.revision, prefix, files))?;
        overwrite(&home.join(CLUSTER), format!("{:016x}\n", origin.cluster_id).as_bytes())?;
        match fs::remove_file(home.join(GONE_BACK)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Marks the stored record to say that the cluster was rolled back.
    pub(super) fn write_gone_back(home: &Path) -> io::Result<()> {
        overwrite(&home.join(GONE_BACK), &[])
    }

    fn encode(revision: u64, prefix: &Prefix, files: &Files) -> Vec<u8> {
        let mut bytes = format!("{revision}\0{}\0", prefix.0).into_bytes();
        for path in files.keys() {
            bytes.extend_from_slice(path);
            bytes.push(0);
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Record> {
        let fields = bytes.split_inclusive(|byte| *byte == 0);
        let mut fields = fields.filter_map(|field| field.strip_suffix(&[0]));
        let revision = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let prefix = Prefix::parse(str::from_utf8(fields.next()?).ok()?).ok()?;
        let keys = fields.map(|path| prefix.key(path)).collect();
        let origin = Origin { cluster_id: 0, revision };
        Some(Record { origin, prefix, keys, has_gone_back: false })
    }
}

/// Returns `None` if the file is missing or incomplete.
fn read_cluster_id(home: &Path) -> Option<u64> {
    let text = fs::read_to_string(home.join(CLUSTER)).ok()?;
    u64::from_str_radix(text.strip_suffix('\n')?, 16).ok()
}

/// Writes `bytes` to `path` in place, and syncs the file. Does nothing if the file already has these bytes.
fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|present| present == bytes) {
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
        let home = tempfile::tempdir().unwrap();
        let read = || {
            let Origin { cluster_id, revision } = Record::read(home.path()).unwrap().origin;
            (cluster_id, revision)
        };

        // Release 0.12.0 writes only this file, and none with the cluster id.
        fs::write(home.path().join(LAST), "5\0app/\0a\0").unwrap();
        assert_eq!(read(), (0, 5));

        let origin = Origin { cluster_id: u64::MAX, revision: 6 };
        Record::write(home.path(), origin, &Prefix("app/".to_owned()), &Files::new()).unwrap();
        assert_eq!(read(), (u64::MAX, 6));

        fs::write(home.path().join(CLUSTER), "ffff").unwrap();
        assert_eq!(read(), (0, 6));
    }

    #[test]
    fn a_part_of_a_record_says_nothing_wrong() {
        let files = Files::from(["a\nb", "db/host"].map(|path| (path.into(), Bytes::new())));
        let keys = ["app/a\nb", "app/db/host"].map(Bytes::from);
        let bytes = Record::encode(120, &Prefix("app/".to_owned()), &files);
        assert_eq!(Record::decode(&bytes).expect("it is whole").keys, keys);

        for part in (0..bytes.len()).filter_map(|len| Record::decode(&bytes[..len])) {
            assert_eq!((part.origin.revision, part.prefix.0.as_str()), (120, "app/"));
            assert!(keys.starts_with(&part.keys), "{part:?}");
        }
    }
}
