//! Remembers what the last pull of a directory has read, in the file `last` of its home.
//!
//! A pull from cron has no memory of its own, and would take a cluster that has come back empty for the
//! latest state. The file has the revision, the prefix and the path of each file, and a zero byte after each.
//! A pull works without it, so it is neither flushed nor replaced atomically: a part of it names fewer files.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bytes::Bytes;

use super::paths::{Files, Prefix};

/// The keys that a pull has written as files, and their revision.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) revision: u64,
    pub(super) prefix: Prefix,
    pub(super) keys: Vec<Bytes>,
}

impl Record {
    /// Returns `None` if the file is missing or unreadable.
    pub(super) fn read(path: &Path) -> Option<Record> {
        Record::decode(&fs::read(path).ok()?)
    }

    pub(super) fn write(
        path: &Path,
        revision: u64,
        prefix: &Prefix,
        files: &Files,
    ) -> io::Result<()> {
        let bytes = Record::encode(revision, prefix, files);
        if fs::read(path).is_ok_and(|present| present == bytes) {
            return Ok(());
        }
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(&bytes)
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
        Some(Record { revision, prefix, keys })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_record_says_nothing_wrong() {
        let files = Files::from(["a\nb", "db/host"].map(|path| (path.into(), Bytes::new())));
        let keys = ["app/a\nb", "app/db/host"].map(Bytes::from);
        let bytes = Record::encode(120, &Prefix("app/".to_owned()), &files);
        assert_eq!(Record::decode(&bytes).expect("it is whole").keys, keys);

        for part in (0..bytes.len()).filter_map(|len| Record::decode(&bytes[..len])) {
            assert_eq!((part.revision, part.prefix.0.as_str()), (120, "app/"));
            assert!(keys.starts_with(&part.keys), "{part:?}");
        }
    }
}
