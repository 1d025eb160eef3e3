//! Reads snapshot files: in chunks for a follower, and whole to check one or to load the store.
//!
//! ```text
//!   a follower needs a chunk         FileRead ──> file_read ──> raft
//!   a received snapshot is complete  FileRead, FileRead, ... ──> valid or damaged ──> log
//!   the store is loaded              FileRead, FileRead, ... ──> store
//! ```

use std::io;

use bytes::Bytes;

use super::Persistence;
use crate::raft::{Raft, SnapshotRead};
use crate::replica::action::Action;
use crate::replica::config::SnapshotPolicy;
use crate::replica::file_read::{FileRead, Purpose};
use crate::replica::output::Output;
use crate::storage::{FileName, RecoveryError, SnapshotDecoder, SnapshotPart, SnapshotSource};
use crate::types::{Index, SnapshotMeta};

/// The size of the pieces of a whole file. Loading one into the store takes some milliseconds.
const PIECE_BYTES: usize = 1 << 20;

/// A snapshot that is being read as a whole.
#[derive(Debug)]
pub(super) struct SnapshotReader {
    file: FileName,
    decoder: SnapshotDecoder,
    offset: u64,
    /// The expected snapshot, to check the file; `None` while the store is loaded from it.
    expected: Option<SnapshotMeta>,
    /// The next piece is not requested yet.
    is_paused: bool,
}

/// The result of reading a piece of a whole snapshot.
#[derive(Debug)]
pub(crate) enum Piece {
    /// The file may go on. The reader is paused.
    More,
    /// The store has all parts of the snapshot.
    Loaded,
    /// The store is incomplete, and there is no other snapshot to load.
    NotLoaded(RecoveryError),
    /// The check of a snapshot from the leader is over, and the log writer has its result.
    Checked(Result<(), RecoveryError>),
}

impl SnapshotReader {
    /// Decodes a piece, and passes its parts to `load` unless the snapshot is only checked. An empty
    /// piece is the end of the file: only then it returns the snapshot's metadata.
    fn take(
        &mut self,
        result: io::Result<Bytes>,
        mut load: impl FnMut(SnapshotPart),
    ) -> Result<Option<SnapshotMeta>, RecoveryError> {
        let file = self.file;
        let damaged = |source| RecoveryError::Snapshot { file, source };
        let piece = result.map_err(|source| RecoveryError::Read { file, source })?;
        if piece.is_empty() {
            let decoder = std::mem::take(&mut self.decoder);
            return decoder.finish().map(|summary| Some(summary.meta)).map_err(damaged);
        }
        self.offset += piece.len() as u64;
        self.decoder.feed(&piece);
        while let Some(part) = self.decoder.next_part().map_err(damaged)? {
            if self.expected.is_none() {
                load(part);
            }
        }
        Ok(None)
    }
}

impl Persistence {
    /// Returns whether the store is being loaded from a snapshot.
    pub(crate) fn is_loading(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.expected.is_none())
    }

    /// Begins to read the durable snapshot at `index` for the store.
    pub(crate) fn load_snapshot<R>(&mut self, index: Index, output: &mut Output<R>) {
        self.read_whole(FileName::Snapshot(index), None, output);
    }

    /// Begins to check a snapshot from the leader.
    pub(crate) fn check_snapshot<R>(&mut self, meta: SnapshotMeta, output: &mut Output<R>) {
        let file = FileName::SnapshotTemp(SnapshotSource::Received, meta.index);
        self.read_whole(file, Some(meta), output);
    }

    fn read_whole<R>(
        &mut self,
        file: FileName,
        expected: Option<SnapshotMeta>,
        output: &mut Output<R>,
    ) {
        let decoder = SnapshotDecoder::new();
        self.reader = Some(SnapshotReader { file, decoder, offset: 0, expected, is_paused: true });
        self.continue_loading(output);
    }

    /// Requests the next piece of a whole snapshot, if its reader is paused.
    pub(crate) fn continue_loading<R>(&mut self, output: &mut Output<R>) {
        if let Some(reader) = self.reader.as_mut().filter(|reader| reader.is_paused) {
            reader.is_paused = false;
            let (file, offset) = (reader.file, reader.offset);
            let read = FileRead { file, offset, max_bytes: PIECE_BYTES, purpose: Purpose::Whole };
            output.push(Action::Read(read));
        }
    }

    /// Handles a piece of a whole snapshot. `load` gets the parts that are for the store.
    pub(crate) fn piece_read(
        &mut self,
        result: io::Result<Bytes>,
        load: impl FnMut(SnapshotPart),
    ) -> Piece {
        let mut reader = self.reader.take().expect("a snapshot is being read");
        let Some(found) = reader.take(result, load).transpose() else {
            self.reader = Some(SnapshotReader { is_paused: true, ..reader });
            return Piece::More;
        };
        match reader.expected {
            Some(expected) => {
                self.log.verified(found.as_ref().is_ok_and(|found| *found == expected));
                Piece::Checked(found.map(drop))
            }
            None => {
                self.schedule.last_bytes = reader.offset;
                found.map_or_else(Piece::NotLoaded, |_| Piece::Loaded)
            }
        }
    }

    /// Reads a chunk of a snapshot for a follower.
    pub(crate) fn read_chunk<R>(
        &mut self,
        request: SnapshotRead,
        policy: &SnapshotPolicy,
        output: &mut Output<R>,
    ) {
        // The follower would reject a damaged snapshot again and again.
        self.scrubbing.is_wanted |= request.offset == 0;
        let (file, offset) = (FileName::Snapshot(request.meta.index), request.offset);
        // One extra byte tells whether the file continues after the chunk.
        let max_bytes = request.max_bytes.min(policy.max_chunk_bytes) + 1;
        let purpose = Purpose::Chunk(request);
        output.push(Action::Read(FileRead { file, offset, max_bytes, purpose }));
    }

    /// Passes the result of that read, which asked for `max_bytes`, to Raft.
    pub(crate) fn chunk_read(
        &self,
        request: &SnapshotRead,
        max_bytes: usize,
        result: io::Result<Bytes>,
        raft: &mut Raft,
        now_ms: u64,
    ) {
        // A snapshot that is no longer kept may have been truncated meanwhile.
        let is_kept = self.storage.keeps_snapshot(request.meta.index);
        let chunk = result.ok().filter(|_| is_kept).map(|mut bytes| {
            let is_last = bytes.len() < max_bytes;
            bytes.truncate(max_bytes - 1);
            (bytes, is_last)
        });
        raft.snapshot_chunk(request.to, &request.meta, request.offset, chunk, now_ms);
    }
}
