//! Keeps segments in temporary files. These have no name, so a killed process leaves nothing behind.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::backup::archive::Spool;
use crate::cli::exit::warning;
use crate::cli::file::in_temporary_directory;

pub(super) fn temporary_file() -> io::Result<File> {
    tempfile::tempfile().map_err(in_temporary_directory)
}

/// The segments that wait for the bucket. The file is emptied whenever all are stored.
pub(super) struct FileSpool {
    file: File,
    ranges: VecDeque<Range<u64>>,
    max_bytes: u64,
    is_reported: bool,
}

impl FileSpool {
    pub(super) fn new(max_bytes: u64) -> io::Result<FileSpool> {
        Ok(FileSpool {
            file: temporary_file()?,
            ranges: VecDeque::new(),
            max_bytes,
            is_reported: false,
        })
    }

    pub(super) fn len_bytes(&self) -> u64 {
        self.ranges.back().map_or(0, |range| range.end)
    }
}

impl Spool for FileSpool {
    fn push(&mut self, bytes: &[u8]) -> bool {
        let range = self.len_bytes()..self.len_bytes() + bytes.len() as u64;
        let pushed = match range.end <= self.max_bytes {
            true => self.file.write_all_at(bytes, range.start).map_err(in_temporary_directory),
            false => Err(io::Error::other("--max-spool-bytes is reached")),
        };
        if let Err(error) = &pushed
            && !std::mem::replace(&mut self.is_reported, true)
        {
            warning!("{error}; the watch pauses until the bucket catches up");
        }
        pushed.map(|()| self.ranges.push_back(range)).is_ok()
    }

    fn pop(&mut self) -> Option<Bytes> {
        let range = self.ranges.pop_front()?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut bytes, range.start).unwrap_or_else(|_| bytes.clear());
        if self.ranges.is_empty() {
            self.is_reported = false;
            // This only frees space.
            let _ = self.file.set_len(0);
        }
        Some(bytes.into())
    }
}
