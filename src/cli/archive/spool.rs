//! Buffers *segments*, the encoded pieces of an archive's log, in a temporary file while the bucket
//! is slow or down. The file has no name, so a killed process leaves nothing behind.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::backup::archive::SegmentSpool;
use crate::cli::exit::warning;
use crate::cli::file::in_temporary_directory;

pub(super) fn temporary_file() -> io::Result<File> {
    tempfile::tempfile().map_err(in_temporary_directory)
}

/// A queue of the segments that wait for the bucket. Its file is truncated whenever the queue
/// becomes empty.
pub(super) struct FileSpool {
    file: File,
    ranges: VecDeque<Range<u64>>,
    max_bytes: u64,
    /// True if the operator was warned that a segment could not be written to the file. This
    /// suppresses further warnings until the queue has been emptied.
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

impl SegmentSpool for FileSpool {
    fn push(&mut self, bytes: &[u8]) -> bool {
        let range = self.len_bytes()..self.len_bytes() + bytes.len() as u64;
        let pushed = match range.end <= self.max_bytes {
            true => self.file.write_all_at(bytes, range.start).map_err(in_temporary_directory),
            false => Err(io::Error::other("--max-spool-bytes is reached")),
        };

        match pushed {
            Ok(()) => {
                self.ranges.push_back(range);
                true
            }
            Err(error) => {
                if !self.is_reported {
                    self.is_reported = true;
                    warning!("{error}; the watch pauses until the bucket catches up");
                }
                false
            }
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let range = self.ranges.pop_front()?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut bytes, range.start).unwrap_or_else(|_| bytes.clear());
        if self.ranges.is_empty() {
            self.is_reported = false;
            // A failure is harmless, because truncating only frees disk space.
            let _ = self.file.set_len(0);
        }
        Some(bytes.into())
    }
}
