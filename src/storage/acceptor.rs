//! Stores a server's Paxos acceptor state while a cluster is being bootstrapped.
//!
//! Servers that have no cluster yet use Paxos to agree on one bootstrap proposal. An acceptor must
//! remember the ballot that it has promised and the proposal that it has accepted.
//!
//! The promised ballot is stored in the *identity record*, the small [file](super::identity) that
//! holds the server's node id and cluster id. The accepted proposal is too large for that record,
//! so it has its own file, named "founding", which is replaced atomically by a rename:
//!
//! ```text
//!  0        4        8        16
//!  +--------+--------+--------+----------+
//!  | crc32  | length | node   | Acceptor |      the checksum covers all that follows it
//!  +--------+--------+--------+----------+
//! ```
//!
//! The file is valid only while the identity record has a promised ballot and the same node id.
//! Otherwise it is left over, and recovery removes it.

use bytes::{Buf, BufMut};

use super::DurableStorage;
use super::identity::StoredPromise;
use super::op::{BlockWrite, DiskOp, DiskReader, FileName};
use super::recovery::{CorruptionKind, RecoveryError};
use crate::types::{AcceptorState, NodeId};

const FILE: FileName = FileName::BootstrapProposal;
/// The maximum number of bytes to read from the proposal's file. Proposals arrive by gossip, whose
/// full state exchange (push-pull) cannot carry a larger one.
const MAX_FILE_BYTES: usize = (1 << 20) + (4 << 10);

impl DurableStorage {
    /// Returns the most recently stored Paxos acceptor state. It is reset when the server joins a
    /// cluster.
    #[must_use]
    pub fn acceptor(&self) -> &AcceptorState {
        &self.acceptor
    }

    /// Returns the disk operations that store a new acceptor state. After a crash, the new promised
    /// ballot may be durable without the newly accepted proposal.
    #[must_use]
    pub fn store_acceptor(&mut self, next: AcceptorState) -> Vec<DiskOp> {
        let mut ops = Vec::new();
        if next.promised != self.acceptor.promised {
            ops = self.store_promise(Some(StoredPromise::Ballot(next.promised)));
        }
        if next.accepted != self.acceptor.accepted {
            let temp = FileName::BootstrapProposalTemp;
            let write = BlockWrite::new(temp, 0, vec![encode(self.identity().node, &next).into()]);
            ops.extend([
                DiskOp::Create { file: temp, len_bytes: write.end() },
                DiskOp::Write(write),
                DiskOp::Sync { file: temp },
                DiskOp::Rename { from: temp, to: FILE },
                DiskOp::SyncDir,
            ]);
        }
        self.acceptor = next;
        ops
    }

    /// Discards the acceptor state. Returns the operations that rewrite the identity record without
    /// the promised ballot, and remove the proposal's file.
    pub(super) fn drop_acceptor(&mut self) -> Vec<DiskOp> {
        let mut ops = self.store_promise(None);
        if std::mem::take(&mut self.acceptor).entry.is_some() {
            ops.push(DiskOp::Remove { file: FILE });
        }
        ops
    }
}

/// Reads the acceptor state of `node`, whose identity record contains `promise`. Adds the removal
/// of a left-over file to `repairs`.
pub(super) fn recover(
    disk: &impl DiskReader,
    files: &[FileName],
    (node, promise): (NodeId, Option<StoredPromise>),
    repairs: &mut Vec<DiskOp>,
) -> Result<AcceptorState, RecoveryError> {
    let promised =
        if let Some(StoredPromise::Ballot(ballot)) = promise { Some(ballot) } else { None };
    let mut stored = None;
    if files.contains(&FILE) {
        if promised.is_some() {
            let read = disk.read_at(FILE, 0, MAX_FILE_BYTES);
            let bytes = read.map_err(|source| RecoveryError::Read { file: FILE, source })?;
            let corrupt = RecoveryError::Corrupt {
                file: FILE,
                offset: 0,
                corruption: CorruptionKind::Record,
            };
            let (owner, acceptor) = decode(&bytes).ok_or(corrupt)?;
            stored = (owner == node).then_some(acceptor);
        }
        // Sync the directory before relying on the file, because its rename may not be durable yet.
        repairs.push(if stored.is_some() {
            DiskOp::SyncDir
        } else {
            DiskOp::Remove { file: FILE }
        });
    }

    let stored = stored.unwrap_or_default();
    Ok(AcceptorState { promised: promised.unwrap_or_default().max(stored.promised), ..stored })
}

fn encode(node: NodeId, acceptor: &AcceptorState) -> Vec<u8> {
    let mut covered = Vec::new();
    let body = acceptor.to_bytes();
    covered.put_u32_le(body.len() as u32);
    covered.put_u64_le(node.0);
    covered.extend(body);
    [&crc32fast::hash(&covered).to_le_bytes(), &covered[..]].concat()
}

fn decode(mut bytes: &[u8]) -> Option<(NodeId, AcceptorState)> {
    let crc = bytes.try_get_u32_le().ok()?;
    let covered = bytes;
    let len_bytes = bytes.try_get_u32_le().ok()? as usize;
    let node = bytes.try_get_u64_le().ok()?;
    let body = bytes.get(..len_bytes)?;
    let is_checksum_valid =
        crc32fast::hash(&covered[..covered.len() - bytes.len() + len_bytes]) == crc;
    let acceptor = AcceptorState::from_bytes(body)?;
    is_checksum_valid.then_some((NodeId(node), acceptor))
}
