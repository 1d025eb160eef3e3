//! Reads snapshots: in chunks for a follower, as they arrive from the leader, and whole for the
//! store.
//!
//! ```text
//!   a follower needs a chunk   read_chunk ──> the driver reads ──> chunk_read ──> Raft sends it
//!   a snapshot arrives         check, for each chunk ──> check_snapshot ──> the log writer installs or drops it
//!   the store is loaded        load_snapshot ──> the driver reads ──> load_chunk ──> store, until the file ends
//! ```

use std::io;

use bytes::Bytes;

use super::ReplicaPersistence;
use crate::raft::{Raft, SnapshotRead, SnapshotWrite};
use crate::replica::action::{ReplicaAction, ReplicaEvent};
use crate::replica::config::SnapshotPolicy;
use crate::replica::file_read::{FileRead, ReadPurpose};
use crate::replica::output::ReplicaOutput;
use crate::storage::{
    FileName, RecoveryError, SnapshotDecoder, SnapshotError, SnapshotPart, SnapshotSource,
};
use crate::types::{Index, SnapshotMeta};

/// The size of one read while a snapshot is loaded. Loading that much into the store takes a few
/// milliseconds.
const LOAD_CHUNK_BYTES: usize = 1 << 20;

/// A snapshot that is being loaded into the store.
#[derive(Debug)]
pub(super) struct SnapshotReader {
    file: FileName,
    decoder: SnapshotDecoder,
    offset: u64,
    /// Set while no read is in flight, because the next chunk has not been requested yet.
    is_paused: bool,
}

/// Verifies a snapshot from the leader chunk by chunk, as it arrives.
#[derive(Debug, Default)]
pub(super) struct IncomingSnapshotCheck {
    decoder: SnapshotDecoder,
    corruption: Option<SnapshotError>,
}

/// The result of loading one chunk of a snapshot file into the store.
#[derive(Debug)]
pub(crate) enum SnapshotLoadStep {
    /// The file may have more data. The reader is paused until the next chunk is requested.
    InProgress,
    /// The store has all parts of the snapshot.
    Loaded,
    /// The store is incomplete, and there is no other snapshot to load.
    Failed(RecoveryError),
}

impl IncomingSnapshotCheck {
    /// Verifies the next chunk, and keeps the first error. A chunk at offset 0 starts a new
    /// snapshot.
    pub(super) fn check(&mut self, chunk: &SnapshotWrite) {
        if chunk.offset == 0 {
            *self = IncomingSnapshotCheck::default();
        }
        self.corruption =
            self.corruption.or_else(|| self.decoder.decode(chunk.data.clone(), drop).err());
    }
}

impl ReplicaPersistence {
    /// Returns whether the store is being loaded from a snapshot.
    pub(crate) fn is_loading(&self) -> bool {
        self.reader.is_some()
    }

    /// Returns how many bytes of the snapshot are loaded, or `None` if no load is in progress.
    pub(crate) fn loaded_bytes(&self) -> Option<u64> {
        self.reader.as_ref().map(|reader| reader.offset)
    }

    /// Begins to read the durable snapshot at `index` for the store.
    pub(crate) fn load_snapshot<R>(&mut self, index: Index, output: &mut ReplicaOutput<R>) {
        let file = FileName::Snapshot(index);
        let decoder = SnapshotDecoder::new();
        self.reader = Some(SnapshotReader { file, decoder, offset: 0, is_paused: true });
        self.continue_loading(output);
    }

    /// Reports to the log writer whether the snapshot from the leader is complete, not corrupt, and
    /// the `expected` one.
    pub(crate) fn check_snapshot<R>(
        &mut self,
        expected: &SnapshotMeta,
        output: &mut ReplicaOutput<R>,
    ) {
        let IncomingSnapshotCheck { decoder, corruption } =
            std::mem::take(&mut self.incoming_snapshot);
        let found = corruption.map_or_else(|| decoder.finish(), Err);
        self.log.verified(found.as_ref().is_ok_and(|found| found.meta == *expected));
        if let Err(source) = found {
            let file = FileName::SnapshotTemp(SnapshotSource::Received, expected.index);
            output.event(ReplicaEvent::CorruptSnapshot(
                RecoveryError::Snapshot { file, source }.to_string(),
            ));
        }
    }

    /// Requests the next chunk of the snapshot that is being loaded, if its reader is paused.
    pub(crate) fn continue_loading<R>(&mut self, output: &mut ReplicaOutput<R>) {
        if let Some(reader) = self.reader.as_mut().filter(|reader| reader.is_paused) {
            reader.is_paused = false;
            let file = reader.file;
            let offset = reader.offset;
            let read =
                FileRead { file, offset, max_bytes: LOAD_CHUNK_BYTES, purpose: ReadPurpose::Load };
            output.push(ReplicaAction::Read(read));
        }
    }

    /// Decodes a chunk of the snapshot that is being loaded, and passes its parts to `load`. An
    /// empty chunk is the end of the file.
    pub(crate) fn load_chunk(
        &mut self,
        result: io::Result<Bytes>,
        load: impl FnMut(SnapshotPart),
    ) -> SnapshotLoadStep {
        let mut reader = self.reader.take().expect("a snapshot is being read");
        let file = reader.file;
        let decoded = match result {
            Err(source) => return SnapshotLoadStep::Failed(RecoveryError::Read { file, source }),
            Ok(chunk) if chunk.is_empty() => {
                self.schedule.last_snapshot_bytes = reader.offset;
                reader.decoder.finish().map(|_| SnapshotLoadStep::Loaded)
            }
            Ok(chunk) => {
                reader.offset += chunk.len() as u64;
                reader.is_paused = true;
                let decoded = reader.decoder.decode(chunk, load);
                self.reader = decoded.is_ok().then_some(reader);
                decoded.map(|()| SnapshotLoadStep::InProgress)
            }
        };
        decoded.unwrap_or_else(|source| {
            SnapshotLoadStep::Failed(RecoveryError::Snapshot { file, source })
        })
    }

    /// Reads a chunk of a snapshot for a follower.
    pub(crate) fn read_chunk<R>(
        &mut self,
        request: SnapshotRead,
        policy: &SnapshotPolicy,
        output: &mut ReplicaOutput<R>,
    ) {
        // Verify the files when a transfer starts. If the snapshot is corrupt and is not repaired,
        // the follower would reject it again and again.
        self.scrubbing.is_requested |= request.offset == 0;
        let file = FileName::Snapshot(request.meta.index);
        let offset = request.offset;
        // Read one extra byte, to detect whether the file continues after the chunk.
        let max_bytes = request.max_bytes.min(policy.max_chunk_bytes) + 1;
        let purpose = ReadPurpose::Chunk(request);
        output.push(ReplicaAction::Read(FileRead { file, offset, max_bytes, purpose }));
    }

    /// Passes a chunk that was read for a follower to Raft. `max_bytes` is the size of the read,
    /// including the extra byte that detects the end of the file.
    pub(crate) fn chunk_read(
        &self,
        request: &SnapshotRead,
        max_bytes: usize,
        result: io::Result<Bytes>,
        raft: &mut Raft,
        now_ms: u64,
    ) {
        debug_assert!(max_bytes > 0, "a read includes the extra byte");

        // The file of a snapshot that is no longer kept may have been truncated during the read, so
        // the result is discarded.
        let is_kept = self.storage.has_snapshot(request.meta.index);
        let chunk = if is_kept { result.ok() } else { None };
        let chunk = chunk.map(|mut bytes| {
            let is_last = bytes.len() < max_bytes;
            bytes.truncate(max_bytes - 1);
            (bytes, is_last)
        });
        raft.snapshot_chunk(request.to, &request.meta, request.offset, chunk, now_ms);
    }
}
