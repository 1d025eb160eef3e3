//! Remembers what the last pull of a directory has read, in three files of its home.
//!
//! A pull that starts has no memory of its own, and would take a cluster that has come back empty for the
//! latest state. The file `last` has the revision, the prefix and the path of each file, and a zero byte after each.
//! It is written in place, which also works on a full disk; a part of it names fewer files. It is flushed, since
//! one power failure can both empty the cluster and restart the pull.
//!
//! The file `cluster` has the id of the cluster in hex, and a newline. It shows an emptied cluster that has compacted
//! the revision in `last`. Releases up to 0.12.0 neither write nor read it.
//!
//! The empty file `gone-back` says that the cluster was found to lack most of these keys. A later pull could not
//! always find that out again: a rebuilt etcd keeps its id, and may compact the revision in `last`.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bytes::Bytes;

use super::paths::{Files, Prefix};

const LAST: &str = "last";
const CLUSTER: &str = "cluster";
const GONE_BACK: &str = "gone-back";

/// The state of a cluster that a pull has read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Origin {
    /// 0 if it is unknown.
    pub(super) cluster_id: u64,
    pub(super) revision: u64,
}

/// The keys that a pull has written as files, and their origin.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) origin: Origin,
    pub(super) prefix: Prefix,
    pub(super) keys: Vec<Bytes>,
    /// The cluster has gone back behind these keys.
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

    /// Adds to the present record that a cluster has gone back.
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

        // 0.12.0 writes only this file.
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
