//! Keeps segments in temporary files. These have no name, so a killed process leaves nothing behind.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::archive::{KeyValue, Segment, Spool};
use crate::backup::Changes;
use crate::cli::exit::tell;

pub(super) fn temporary_file() -> io::Result<File> {
    tempfile::tempfile().map_err(in_temporary_directory)
}

pub(super) fn in_temporary_directory(error: io::Error) -> io::Error {
    let dir = std::env::temp_dir();
    io::Error::other(format!("cannot write in {} (TMPDIR): {error}", dir.display()))
}

/// Byte strings in a file.
struct Items {
    file: File,
    ranges: VecDeque<Range<u64>>,
}

impl Items {
    fn new() -> io::Result<Items> {
        Ok(Items { file: temporary_file()?, ranges: VecDeque::new() })
    }

    fn end(&self) -> u64 {
        self.ranges.back().map_or(0, |range| range.end)
    }

    fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.end()).map_err(in_temporary_directory)?;
        self.ranges.push_back(self.end()..self.end() + bytes.len() as u64);
        Ok(())
    }

    fn read(&self, range: &Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
    }
}

/// The segments that wait for the bucket. The file is emptied whenever all are stored.
pub(super) struct FileSpool {
    items: Items,
    max_bytes: u64,
    is_reported: bool,
}

impl FileSpool {
    pub(super) fn new(max_bytes: u64) -> io::Result<FileSpool> {
        Ok(FileSpool { items: Items::new()?, max_bytes, is_reported: false })
    }

    pub(super) fn len_bytes(&self) -> u64 {
        self.items.end()
    }
}

impl Spool for FileSpool {
    fn push(&mut self, bytes: &[u8]) -> bool {
        let pushed = match self.items.end() + bytes.len() as u64 <= self.max_bytes {
            true => self.items.push(bytes),
            false => Err(io::Error::other("--max-spool-bytes is reached")),
        };
        if let Err(error) = &pushed
            && !std::mem::replace(&mut self.is_reported, true)
        {
            tell(&format!("mokv: warning: {error}; the watch pauses until the bucket catches up"));
        }
        pushed.is_ok()
    }

    fn pop(&mut self) -> Option<Bytes> {
        let range = self.items.ranges.pop_front()?;
        let bytes = self.items.read(&range).unwrap_or_default();
        if self.items.ranges.is_empty() {
            self.is_reported = false;
            // This only frees space.
            let _ = self.items.file.set_len(0);
        }
        Some(bytes.into())
    }
}

/// The segments of a restore, which reads them several times.
pub(super) struct Replayed {
    items: Items,
    revisions: RangeInclusive<u64>,
    next: usize,
}

impl Replayed {
    pub(super) fn new(revisions: RangeInclusive<u64>) -> io::Result<Replayed> {
        Ok(Replayed { items: Items::new()?, revisions, next: 0 })
    }

    pub(super) fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.items.push(bytes)
    }
}

impl Changes for Replayed {
    fn rewind(&mut self) -> io::Result<()> {
        self.next = 0;
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<Vec<KeyValue>>> {
        let Some(range) = self.items.ranges.get(self.next) else { return Ok(None) };
        let segment = Segment::decode(&self.items.read(range)?).map_err(io::Error::other)?;
        self.next += 1;
        let changes = (segment.first..).zip(segment.changes);
        let wanted = changes.filter(|(revision, _)| self.revisions.contains(revision));
        Ok(Some(wanted.flat_map(|(_, change)| change.events).collect()))
    }

    fn position(&self) -> (u64, u64) {
        (self.items.ranges.get(self.next).map_or(self.items.end(), |it| it.start), self.items.end())
    }
}
