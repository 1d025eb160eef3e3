//! Reads snapshot files: in chunks for a follower, and whole to check one or to load the store.
//!
//! ```text
//!   a follower needs a chunk         FileRead ──> file_read ──> raft
//!   a received snapshot is complete  FileRead, FileRead, ... ──> valid or damaged ──> log
//!   the store is loaded              FileRead, FileRead, ... ──> store
//! ```

use std::io;

use bytes::Bytes;

use crate::raft::{LogRead, SnapshotRead};
use crate::replica::{Action, Event, Replica};
use crate::storage::{
    Extent, FileName, RecoveryError, SnapshotDecoder, SnapshotPart, SnapshotSource,
};
use crate::types::{Index, NodeId, SnapshotMeta};

/// The size of the pieces of a whole file. Loading one into the store takes some milliseconds.
const PIECE_BYTES: usize = 1 << 20;
/// At most one key is reserved for this many bytes of the memory limit: the replaced store may still take
/// most of the memory.
const RESERVED_KEY_BYTES: usize = 256;

/// A part of a file to read.
#[derive(Debug)]
pub struct FileRead {
    /// The file.
    pub file: FileName,
    /// The offset of the first byte.
    pub offset: u64,
    /// The most bytes to read. Fewer are read only at the end of the file.
    pub max_bytes: usize,
    purpose: Purpose,
}

#[derive(Debug)]
enum Purpose {
    /// A follower needs the chunk.
    Chunk(SnapshotRead),
    /// A whole snapshot is checked or loaded.
    Whole,
    /// The file is verified in the background.
    Scrub,
    /// Raft needs entries.
    Log(LogRead, Extent),
}

impl FileRead {
    pub(crate) fn to_scrub(file: FileName, offset: u64, max_bytes: usize) -> FileRead {
        FileRead { file, offset, max_bytes, purpose: Purpose::Scrub }
    }

    pub(crate) fn of_log(read: LogRead, extent: Extent) -> FileRead {
        let (file, offset, max_bytes) = (extent.file(), extent.offset(), extent.len_bytes());
        FileRead { file, offset, max_bytes, purpose: Purpose::Log(read, extent) }
    }

    /// Returns the server that needs the entries, if this reads the log.
    #[must_use]
    pub fn log_reader(&self) -> Option<NodeId> {
        if let Purpose::Log(read, _) = self.purpose { Some(read.to) } else { None }
    }

    /// Returns whether the file may be renamed or replaced during this read.
    #[must_use]
    pub fn may_change(&self) -> bool {
        matches!(self.purpose, Purpose::Scrub | Purpose::Log(..))
    }

    /// Returns whether this read begins the transfer of a snapshot to a follower.
    #[must_use]
    pub fn begins_transfer(&self) -> bool {
        self.offset == 0 && matches!(self.purpose, Purpose::Chunk(_))
    }

    /// Returns whether this read is one of those that go through a complete file from its start,
    /// without a gap. Only one file at a time is read that way.
    #[must_use]
    pub fn is_sequential(&self) -> bool {
        matches!(self.purpose, Purpose::Whole)
    }
}

/// A snapshot that is being read as a whole.
#[derive(Debug)]
pub(crate) struct SnapshotReader {
    file: FileName,
    decoder: SnapshotDecoder,
    offset: u64,
    /// The expected snapshot, to check the file; `None` while the store is loaded from it.
    expected: Option<SnapshotMeta>,
    /// The next piece is not requested yet.
    is_paused: bool,
}

impl<R> Replica<R> {
    /// Returns whether the store is being loaded from a snapshot. At startup, only
    /// [`FileRead`](crate::replica::Input::FileRead) may be passed until that is done.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.snapshot_reader.as_ref().is_some_and(|reader| reader.expected.is_none())
    }

    /// Begins to replace the store with the durable snapshot at `index`.
    pub(crate) fn load_snapshot(&mut self, index: Index) {
        self.discard_backlog();
        let decoder = SnapshotDecoder::new();
        let file = FileName::Snapshot(index);
        self.read_on(SnapshotReader { file, decoder, offset: 0, expected: None, is_paused: false });
    }

    /// Begins to check a snapshot from the leader.
    pub(crate) fn check_snapshot(&mut self, meta: SnapshotMeta) {
        let decoder = SnapshotDecoder::new();
        let file = FileName::SnapshotTemp(SnapshotSource::Received, meta.index);
        self.read_on(SnapshotReader {
            file,
            decoder,
            offset: 0,
            expected: Some(meta),
            is_paused: false,
        });
    }

    /// Requests the next piece of a snapshot whose loading has paused for lack of memory.
    pub(crate) fn continue_loading(&mut self) {
        if let Some(reader) = self.snapshot_reader.take_if(|reader| reader.is_paused) {
            self.read_on(SnapshotReader { is_paused: false, ..reader });
        }
    }

    fn read_on(&mut self, reader: SnapshotReader) {
        let (file, offset) = (reader.file, reader.offset);
        let read = FileRead { file, offset, max_bytes: PIECE_BYTES, purpose: Purpose::Whole };
        self.actions.push_back(Action::Read(read));
        self.snapshot_reader = Some(reader);
    }

    /// Reads a chunk of a snapshot for a follower.
    pub(crate) fn read_chunk(&mut self, request: SnapshotRead) {
        let Some(request) = self.admit_chunk(request) else { return };
        // The follower would reject a damaged snapshot again and again.
        self.scrubbing.is_wanted |= request.offset == 0;
        let file = FileName::Snapshot(request.meta.index);
        // One extra byte tells whether the file continues after the chunk.
        let max_bytes = request.max_bytes.min(self.config.snapshots.max_chunk_bytes) + 1;
        let read =
            FileRead { file, offset: request.offset, max_bytes, purpose: Purpose::Chunk(request) };
        self.actions.push_back(Action::Read(read));
    }

    /// Handles the result of an [`Action::Read`].
    pub(crate) fn file_read(&mut self, read: FileRead, result: io::Result<Bytes>, now_ms: u64) {
        let request = match read.purpose {
            Purpose::Chunk(request) => request,
            Purpose::Whole => return self.piece_read(result, now_ms),
            Purpose::Scrub => return self.scrub_read(result, now_ms),
            Purpose::Log(read, extent) => return self.entries_read(read, &extent, result, now_ms),
        };
        // A snapshot that is no longer kept may have been truncated meanwhile.
        let is_kept = self.storage.keeps_snapshot(request.meta.index);
        let chunk = result.ok().filter(|_| is_kept).map(|mut bytes| {
            let is_last = bytes.len() < read.max_bytes;
            bytes.truncate(read.max_bytes - 1);
            (bytes, is_last)
        });
        self.raft.snapshot_chunk(request.to, &request.meta, request.offset, chunk, now_ms);
    }

    fn piece_read(&mut self, result: io::Result<Bytes>, now_ms: u64) {
        let reader = self.snapshot_reader.take().expect("a snapshot is being read");
        let expected = reader.expected.clone();
        match (self.take_piece(reader, result), expected) {
            (Ok(None), _) => return,
            (Ok(Some(found)), Some(expected)) => self.log.verified(found == expected),
            (Ok(Some(_)), None) => self.store.loaded(),
            (Err(error), Some(_)) => {
                self.event(Event::DamagedSnapshot(error.to_string()));
                self.log.verified(false);
            }
            // The store is incomplete, and there is no other snapshot to load.
            (Err(error), None) => return self.actions.push_back(Action::Fail(error)),
        }
        self.continue_log(now_ms);
    }

    /// Processes a piece of a whole snapshot and requests the next one. An empty piece is the end
    /// of the file: only then it returns the snapshot's metadata.
    fn take_piece(
        &mut self,
        mut reader: SnapshotReader,
        result: io::Result<Bytes>,
    ) -> Result<Option<SnapshotMeta>, RecoveryError> {
        let file = reader.file;
        let damaged = |source| RecoveryError::Snapshot { file, source };
        let piece = result.map_err(|source| RecoveryError::Read { file, source })?;
        if piece.is_empty() {
            if reader.expected.is_none() {
                self.snapshots.last_bytes = reader.offset;
            }
            return reader.decoder.finish().map(|summary| Some(summary.meta)).map_err(damaged);
        }
        let is_loading = reader.expected.is_none();
        reader.offset += piece.len() as u64;
        reader.decoder.feed(&piece);
        while let Some(part) = reader.decoder.next_part().map_err(damaged)? {
            match part {
                SnapshotPart::Header { meta, compacted, keys, .. } if is_loading => {
                    self.clear_store();
                    self.store.restore(meta.revision, compacted);
                    let max_keys = self.config.max_memory_bytes / RESERVED_KEY_BYTES;
                    self.store.reserve(keys.min(max_keys));
                }
                SnapshotPart::Items(items) if is_loading => {
                    self.store.load(&items);
                    self.publish_changes();
                }
                SnapshotPart::Leases(leases) if is_loading => self.store.load_leases(&leases),
                SnapshotPart::Auth(part) if is_loading => self.store.load_auth(part),
                SnapshotPart::Claims(part) if is_loading => self.store.load_claims(&part),
                _ => {}
            }
        }
        // The replaced store is freed meanwhile, and loading must not outrun that.
        if is_loading && self.raft.is_installing() && self.is_memory_full() {
            self.snapshot_reader = Some(SnapshotReader { is_paused: true, ..reader });
        } else {
            self.read_on(reader);
        }
        Ok(None)
    }
}
