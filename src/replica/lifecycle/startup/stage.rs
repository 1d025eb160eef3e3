//! *Stages* the files of a restored, forced or newly bootstrapped member: writes them into a
//! separate folder, so that a crash leaves the current files intact. `directory/switch.rs` later
//! moves them into place.
//!
//! The staged files are the member's identity, a snapshot at index 1 if it begins with data, and
//! its *marker files*, which each record one fact for later starts. The old files are then deleted,
//! or kept in a *quarantine directory*.

use std::io;

use bytes::Bytes;

use super::address::AdvertisedAddress;
use super::directory::files::{
    BoxedError, DataDirFiles, DurableFileOps, FileOp, RestoreInput, SnapshotPartStream, join,
};
use super::directory::layout::{self, MemberDir, QuarantineDir};
use super::table::StartOptions;
use crate::replica::config::RestoreRecord;
use crate::storage::{
    BLOCK_BYTES, DiskOp, DurableStorage, ServerIdentity, SnapshotDecoder, SnapshotEncoder,
    SnapshotError, SnapshotPart, SnapshotSource,
};
use crate::types::{Configuration, Index, MemberEntry, MemberList, Revision, SnapshotMeta, Term};

/// The number of bytes that are read from a file at once.
const READ_CHUNK_BYTES: u64 = 1 << 20;
const UNFINISHED: &str = "the snapshot ends before its footer";

/// The reason why the files of a new member were not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum StageError {
    /// The data directory cannot be read or written.
    #[error(transparent)]
    Disk(#[from] io::Error),
    /// The state to write is corrupt, or its source cannot be read.
    #[error(transparent)]
    State(BoxedError),
}

impl StageError {
    fn state(cause: impl Into<BoxedError>) -> StageError {
        StageError::State(cause.into())
    }
}

/// The contents of the files to stage for a new member.
pub(super) struct StagedMember {
    pub(super) identity: ServerIdentity,
    /// The source of the keys, and the Raft configuration, from which the member's first snapshot
    /// is written. `None` if the member starts empty and receives both from the leader.
    pub(super) first: Option<(StagedOrigin, Configuration)>,
    /// The names and contents of the member's marker files.
    pub(super) markers: Vec<(&'static str, Vec<u8>)>,
    /// The subfolder in which the previous member's files are kept once the new files replace them.
    /// `None` if the old files hold no other data than the new ones, and can be deleted.
    pub(super) quarantine: Option<QuarantineDir>,
}

/// The source of the state that is staged: a stream of snapshot parts, or a file in the data
/// directory.
pub(super) enum StagedOrigin {
    Parts(SnapshotPartStream),
    SnapshotFile(Box<SnapshotFileSource>),
}

/// A snapshot or backup file in the data directory, which is read and decoded in chunks.
pub(super) struct SnapshotFileSource {
    path: String,
    read_bytes: u64,
    decoder: SnapshotDecoder,
}

impl SnapshotFileSource {
    /// Feeds chunks of the file to the decoder until `take` returns a value.
    fn read<T>(
        &mut self,
        files: &impl DataDirFiles,
        mut take: impl FnMut(&mut SnapshotDecoder) -> Result<Option<T>, SnapshotError>,
    ) -> Result<T, StageError> {
        loop {
            if let Some(taken) = take(&mut self.decoder).map_err(StageError::state)? {
                return Ok(taken);
            }
            // Read only whole blocks, because a backup has a trailing hash after its last block.
            let left_bytes = files.len_bytes(&self.path)?.saturating_sub(self.read_bytes);
            let len_bytes = left_bytes.min(READ_CHUNK_BYTES) as usize / BLOCK_BYTES * BLOCK_BYTES;
            if len_bytes == 0 {
                return Err(StageError::state(UNFINISHED));
            }
            self.decoder.feed(files.read_at(&self.path, self.read_bytes, len_bytes)?);
            self.read_bytes += len_bytes as u64;
        }
    }
}

impl StagedOrigin {
    pub(super) fn from_file(path: String) -> StagedOrigin {
        StagedOrigin::SnapshotFile(
            SnapshotFileSource { path, read_bytes: 0, decoder: SnapshotDecoder::new() }.into(),
        )
    }

    fn next(&mut self, files: &impl DataDirFiles) -> Result<SnapshotPart, StageError> {
        match self {
            StagedOrigin::Parts(parts) => {
                parts.next().unwrap_or_else(|| Err(UNFINISHED.into())).map_err(StageError::State)
            }
            StagedOrigin::SnapshotFile(file) => file.read(files, SnapshotDecoder::next_part),
        }
    }

    /// Reads the next part of the source snapshot, passes it to `encoder`, and returns the bytes to
    /// write to the new snapshot file. The header must have been read already. As with [`encode`],
    /// `encoder` becomes `None` after the footer.
    fn copy(
        &mut self,
        files: &impl DataDirFiles,
        encoder: &mut Option<SnapshotEncoder>,
    ) -> Result<Vec<Bytes>, StageError> {
        let (StagedOrigin::SnapshotFile(file), Some(open)) = (&mut *self, &mut *encoder) else {
            return Ok(encode(encoder, self.next(files)?));
        };
        let (chunk, is_last) = file.read(files, |decoder| decoder.copy_part(open))?;
        encoder.take_if(|_| is_last);
        Ok(vec![chunk])
    }

    /// Reads the source to its end. Some sources verify their file only then, so this can still
    /// report corruption.
    fn finish(self) -> Result<(), StageError> {
        let StagedOrigin::Parts(mut parts) = self else { return Ok(()) };
        parts.try_for_each(|part| part.map(drop)).map_err(StageError::State)
    }
}

impl StagedMember {
    /// Returns a member without data.
    pub(super) fn blank(identity: ServerIdentity) -> Self {
        StagedMember { identity, first: None, markers: Vec::new(), quarantine: None }
    }

    /// Returns the only member of a new cluster that begins with `state`.
    pub(super) fn alone(
        identity: ServerIdentity,
        options: &StartOptions,
        advertised: &AdvertisedAddress,
        state: StagedOrigin,
        mut member_list: MemberList,
    ) -> Self {
        member_list.entries.extend(advertised.member_entry(identity.node));
        let configuration = Configuration {
            voters: [identity.node].into(),
            members: [(identity.node, options.to_member(&advertised.addr))].into(),
            member_list,
            ..Configuration::default()
        };
        StagedMember { first: Some((state, configuration)), ..StagedMember::blank(identity) }
    }

    /// Returns a restored server, which has yet to bootstrap or find its cluster.
    pub(super) fn restored(
        identity: ServerIdentity,
        options: &StartOptions,
        advertised: &AdvertisedAddress,
        backup: RestoreInput,
    ) -> StagedMember {
        let RestoreInput { parts, origin, bytes, listed, others: reservations, etcd_id } = backup;
        let others = reservations.iter().filter_map(MemberEntry::overridden_addr).collect();
        let node = identity.node.0;
        let marker =
            RestoreRecord { node, origin, bytes, listed, others, etcd_id, is_forced: false };
        let marker = serde_json::to_vec(&marker).expect("these are plain values");
        let member_list = MemberList { entries: reservations, origin, ..MemberList::default() };
        let alone = StagedMember::alone(
            identity,
            options,
            advertised,
            StagedOrigin::Parts(parts),
            member_list,
        );
        StagedMember { markers: vec![(layout::RESTORED, marker)], ..alone }
    }

    /// Writes all files into the staging folder of `member_dir`, marks them as ready, and returns
    /// the revision of the state. If writing the files fails, the staging folder is deleted.
    pub(super) fn stage(
        self,
        files: &mut impl DataDirFiles,
        member_dir: MemberDir,
        segment_bytes: u64,
    ) -> Result<Revision, StageError> {
        let dir = member_dir.path(layout::STAGED);
        let quarantine = self.quarantine.map_or_default(QuarantineDir::name);
        files.remove_if_exists(&dir)?;
        // Ignore an error from the cleanup, because the first error names the real cause.
        let revision = self
            .write(files, &dir, segment_bytes)
            .inspect_err(|_| drop(files.remove_if_exists(&dir)))?;
        files.replace_atomically(&join(&dir, layout::READY), quarantine)?;
        Ok(revision)
    }

    /// Writes the snapshot, the other storage files and the marker files into `dir`, and makes them
    /// durable. Returns the revision of the snapshot, or the default if there is none.
    fn write(
        self,
        files: &mut impl DataDirFiles,
        dir: &str,
        segment_bytes: u64,
    ) -> Result<Revision, StageError> {
        files.make_dirs(dir)?;
        let (mut storage, ops) = DurableStorage::create(self.identity, segment_bytes);
        let first = self.first.map(|first| write_snapshot(files, dir, &mut storage, first));
        let revision = first.transpose()?.unwrap_or_default();
        execute(files, dir, ops)?;
        for (name, bytes) in self.markers {
            files.execute(&FileOp::Put(join(dir, name), bytes.into()))?;
        }
        files.sync(dir)?;
        Ok(revision)
    }
}

/// Writes the guard file, which stops etcd from starting on this directory, if the member's files
/// are in `member/mokv`. A guard file that a failed attempt has left incomplete is written again.
pub fn write_etcd_guard(files: &mut impl DataDirFiles, member_dir: MemberDir) -> io::Result<()> {
    if member_dir == MemberDir::DataDir {
        return Ok(());
    } else if files
        .len_bytes(layout::GUARD)
        .is_ok_and(|len_bytes| len_bytes >= layout::GUARD_TEXT.len() as u64)
    {
        return files.sync("member/wal");
    }
    // Create `member/snap` too, because some start scripts for etcd empty a data directory that
    // lacks it.
    files.make_dirs("member/snap")?;
    files.make_dirs("member/wal")?;
    files.replace_atomically(layout::GUARD, layout::GUARD_TEXT)
}

/// Writes `state` as the snapshot at index 1 and term 1 of a new cluster. Returns its revision.
fn write_snapshot(
    files: &mut impl DataDirFiles,
    dir: &str,
    storage: &mut DurableStorage,
    (mut state, configuration): (StagedOrigin, Configuration),
) -> Result<Revision, StageError> {
    const SOURCE: SnapshotSource = SnapshotSource::Received;
    let cluster = storage.identity().cluster.expect("a server with a state has a cluster");
    let SnapshotPart::Header { meta, compacted, keys, .. } = state.next(files)? else {
        unreachable!("a snapshot begins with its header");
    };

    let meta = SnapshotMeta { index: Index(1), term: Term(1), configuration, ..meta };
    execute(files, dir, storage.snapshot_begin(SOURCE, meta.index))?;
    let mut encoder = Some(SnapshotEncoder::with_keys(cluster, &meta, compacted, keys));

    let mut offset = 0;
    while encoder.is_some() {
        for chunk in state.copy(files, &mut encoder)? {
            let len_bytes = chunk.len() as u64;
            let ops = storage.snapshot_write(SOURCE, offset, chunk).map_err(StageError::state)?;
            execute(files, dir, ops)?;
            offset += len_bytes;
        }
    }

    state.finish()?;
    execute(files, dir, storage.snapshot_finish(SOURCE))?;
    Ok(meta.revision)
}

/// Returns the size of the snapshot that has these parts.
///
/// # Errors
/// When a part cannot be read.
pub fn snapshot_bytes<E>(parts: impl Iterator<Item = Result<SnapshotPart, E>>) -> Result<u64, E> {
    let mut encoder = None;
    let mut bytes = 0;
    for part in parts {
        match part? {
            SnapshotPart::Header { cluster, meta, compacted, keys } => {
                encoder = Some(SnapshotEncoder::with_keys(cluster, &meta, compacted, keys));
            }
            part => bytes += encode(&mut encoder, part).iter().map(Bytes::len).sum::<usize>(),
        }
    }
    Ok(bytes as u64)
}

/// Encodes a snapshot part other than the header. The footer finishes the snapshot, and leaves
/// `encoder` as `None`.
fn encode(encoder: &mut Option<SnapshotEncoder>, part: SnapshotPart) -> Vec<Bytes> {
    let open = encoder.as_mut().expect("the snapshot has begun, and has not ended");
    match part {
        SnapshotPart::Header { .. } => unreachable!("a snapshot has one header"),
        SnapshotPart::Items(items) => items.iter().filter_map(|item| open.push(item)).collect(),
        SnapshotPart::Leases(leases) => Vec::from_iter(open.push_leases(&leases)),
        SnapshotPart::Auth(part) => vec![open.push_auth(&part)],
        SnapshotPart::Claims(part) => vec![open.push_claims(&part)],
        SnapshotPart::Section(part) => Vec::from_iter(open.push_section(&part)),
        SnapshotPart::Footer => Vec::from_iter(encoder.take().map(SnapshotEncoder::finish)),
    }
}

fn execute(files: &mut impl DataDirFiles, dir: &str, ops: Vec<DiskOp>) -> io::Result<()> {
    ops.into_iter().try_for_each(|op| files.execute(&FileOp::Storage(dir.to_owned(), op)))
}
