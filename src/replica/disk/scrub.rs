//! Reads this server's files slowly in the background to verify them, and drives the repair of corrupt files (`storage/scrub.rs`). The periodic housekeeping starts the reads, so scrubbing adds no wake-ups to an idle server.

use std::io;

use bytes::Bytes;

use super::Persistence;
use crate::replica::action::{Action, Integrity};
use crate::replica::config::Config;
use crate::replica::file_read::{FileRead, Purpose};
use crate::replica::log::LogRequest;
use crate::replica::output::Output;
use crate::storage::{FileName, Scrub};

/// The size of one read. Verifying it takes about a millisecond at most.
const PIECE_BYTES: usize = 512 << 10;
/// The speed of the reads: 4 MB/s.
const BYTES_PER_MS: usize = 4 << 10;

/// Schedules the passes that verify all files, and paces their reads.
#[derive(Debug)]
pub(super) struct Scrubbing {
    pass: Scrub,
    /// The time at which the last pass began.
    began_ms: u64,
    /// Set if the next pass should begin as soon as possible.
    pub(super) is_wanted: bool,
    /// The earliest time of the next read; `u64::MAX` while one is in flight.
    read_at_ms: u64,
    /// Set from the report of a corrupt file until the report of its repair.
    is_repairing: bool,
}

impl Scrubbing {
    pub(super) fn new(now_ms: u64) -> Scrubbing {
        let pass = Scrub::default();
        Scrubbing { pass, began_ms: now_ms, is_wanted: false, read_at_ms: 0, is_repairing: false }
    }
}

impl Persistence {
    /// Continues the repairs, and begins the next read if it is due.
    pub(crate) fn scrub_files<R>(&mut self, config: &Config, output: &mut Output<R>, now_ms: u64) {
        let is_repair = |request: &LogRequest| matches!(request, LogRequest::Repair);
        if self.storage.is_damaged() {
            if !self.log.queue.iter().any(is_repair) {
                self.log.queue.push_back(LogRequest::Repair);
            }
        } else if std::mem::take(&mut self.scrubbing.is_repairing) {
            output.integrity(Integrity::FilesRepaired);
        }

        let is_due =
            self.scrubbing.is_wanted || config.is_check_due(self.scrubbing.began_ms, now_ms);
        // A pass must not read a snapshot while a repair replaces it.
        if is_due
            && !self.scrubbing.is_repairing
            && self.scrubbing.pass.next_read(PIECE_BYTES).is_none()
        {
            self.scrubbing.pass = Scrub::new(&self.storage);
            self.scrubbing.began_ms = now_ms;
            self.scrubbing.is_wanted = false;
        }

        self.read_to_scrub(output, now_ms);
    }

    /// Verifies the result of a scrub read, and schedules the next read.
    pub(crate) fn scrub_read<R>(
        &mut self,
        result: io::Result<Bytes>,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        let len_bytes = result.as_ref().map_or(0, Bytes::len);
        self.scrubbing.read_at_ms = now_ms + (len_bytes.saturating_sub(1) / BYTES_PER_MS) as u64;
        if let Some(file) = self.scrubbing.pass.verify(result, &mut self.storage) {
            self.scrubbing.is_repairing = true;
            output.integrity(Integrity::FileDamaged(file));
        }
        self.read_to_scrub(output, now_ms);
    }

    /// Logs corruption that a read outside the scrub has found. Such a read may be repeated many times, so nothing is logged while a repair is in progress.
    pub(super) fn file_damaged<R>(&mut self, file: FileName, output: &mut Output<R>) {
        if !std::mem::replace(&mut self.scrubbing.is_repairing, true) {
            output.integrity(Integrity::FileDamaged(file));
        }
    }

    fn read_to_scrub<R>(&mut self, output: &mut Output<R>, now_ms: u64) {
        if now_ms >= self.scrubbing.read_at_ms
            && let Some((file, offset, max_bytes)) = self.scrubbing.pass.next_read(PIECE_BYTES)
        {
            self.scrubbing.read_at_ms = u64::MAX;
            output.push(Action::Read(FileRead {
                file,
                offset,
                max_bytes,
                purpose: Purpose::Scrub,
            }));
        }
    }
}
