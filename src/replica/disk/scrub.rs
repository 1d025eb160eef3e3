//! *Scrubs* this server's files: reads them slowly in the background to verify them. One *pass*
//! reads all files once. This module also drives the repair of corrupt files (`storage/scrub.rs`).
//!
//! The replica's periodic housekeeping starts the reads, so scrubbing adds no wake-ups to an idle
//! server.

use std::io;

use bytes::Bytes;

use super::ReplicaPersistence;
use crate::replica::action::{IntegrityEvent, ReplicaAction};
use crate::replica::config::ReplicaConfig;
use crate::replica::file_read::{FileRead, ReadPurpose};
use crate::replica::log::LogRequest;
use crate::replica::output::ReplicaOutput;
use crate::storage::{FileName, ScrubPass};

/// The size of one read. Verifying it takes about a millisecond at most.
const READ_BYTES: usize = 512 << 10;
/// The speed at which the files are read for verification: 4 MB/s.
const BYTES_PER_MS: usize = 4 << 10;

/// Schedules the passes that verify all files, and paces their reads.
#[derive(Debug)]
pub(super) struct ScrubSchedule {
    pass: ScrubPass,
    /// The time at which the last pass over all files began.
    began_ms: u64,
    /// Set if the verification of all files should begin now, without waiting for the periodic
    /// check. That happens when a snapshot is about to be sent to a follower.
    pub(super) is_requested: bool,
    /// The earliest time of the next read; `u64::MAX` while one is in flight.
    read_at_ms: u64,
    /// Set from the discovery of a corrupt file until its repair is logged. Meanwhile, no new
    /// verification of all files begins.
    is_repairing: bool,
}

impl ScrubSchedule {
    pub(super) fn new(now_ms: u64) -> ScrubSchedule {
        let pass = ScrubPass::default();
        ScrubSchedule {
            pass,
            began_ms: now_ms,
            is_requested: false,
            read_at_ms: 0,
            is_repairing: false,
        }
    }
}

impl ReplicaPersistence {
    /// Drives the background verification of the log and snapshot files. Queues the next repair
    /// step if a file is corrupt, starts to verify all files if that is due, and issues the next
    /// read.
    pub(crate) fn scrub_files<R>(
        &mut self,
        config: &ReplicaConfig,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        let is_repair = |request: &LogRequest| matches!(request, LogRequest::Repair);
        if self.storage.is_corrupt() {
            if !self.log.queue.iter().any(is_repair) {
                self.log.queue.push_back(LogRequest::Repair);
            }
        } else if std::mem::take(&mut self.scrubbing.is_repairing) {
            output.integrity(IntegrityEvent::FilesRepaired);
        }

        let is_due =
            self.scrubbing.is_requested || config.is_check_due(self.scrubbing.began_ms, now_ms);
        // Do not start to verify the files during a repair, which may replace a snapshot while it
        // is being read.
        if is_due
            && !self.scrubbing.is_repairing
            && self.scrubbing.pass.next_read(READ_BYTES).is_none()
        {
            self.scrubbing.pass = ScrubPass::new(&self.storage);
            self.scrubbing.began_ms = now_ms;
            self.scrubbing.is_requested = false;
        }

        self.read_to_scrub(output, now_ms);
    }

    /// Verifies the result of a scrub read, and schedules the next read.
    pub(crate) fn scrub_read<R>(
        &mut self,
        result: io::Result<Bytes>,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        let len_bytes = result.as_ref().map_or(0, Bytes::len);
        self.scrubbing.read_at_ms = now_ms + (len_bytes.saturating_sub(1) / BYTES_PER_MS) as u64;
        if let Some(file) = self.scrubbing.pass.verify(result, &mut self.storage) {
            self.scrubbing.is_repairing = true;
            output.integrity(IntegrityEvent::FileCorrupt(file));
        }
        self.read_to_scrub(output, now_ms);
    }

    /// Logs corruption that a read outside the scrub has found. Such a read may be repeated many
    /// times, so nothing is logged while a repair is in progress.
    pub(super) fn report_corrupt_file<R>(&mut self, file: FileName, output: &mut ReplicaOutput<R>) {
        if !std::mem::replace(&mut self.scrubbing.is_repairing, true) {
            output.integrity(IntegrityEvent::FileCorrupt(file));
        }
    }

    /// Begins the next read of the current pass over the files, if it is due.
    fn read_to_scrub<R>(&mut self, output: &mut ReplicaOutput<R>, now_ms: u64) {
        if now_ms >= self.scrubbing.read_at_ms
            && let Some((file, offset, max_bytes)) = self.scrubbing.pass.next_read(READ_BYTES)
        {
            self.scrubbing.read_at_ms = u64::MAX;
            output.push(ReplicaAction::Read(FileRead {
                file,
                offset,
                max_bytes,
                purpose: ReadPurpose::Scrub,
            }));
        }
    }
}
