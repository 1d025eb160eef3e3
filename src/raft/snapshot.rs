//! Transfers snapshots from the leader to a follower (§7).
//!
//! ```text
//!   leader's driver        leader                        follower        follower's driver
//!   read at 0  <---------- SnapshotRead
//!   snapshot_chunk ------> SnapshotChunk 0..n  --------> SnapshotWrite -> temporary file
//!                          SnapshotRead n      <-------- SnapshotAck n
//!                          ...
//!                          SnapshotChunk last  --------> SnapshotWrite -> verify, rename, load
//!                          replicates from here <------- Appended     <-- snapshot_installed
//! ```
//!
//! A window of chunks is in flight (`chunks`). The follower names the next offset that it needs, so a transfer
//! resumes after a lost message or a broken link, and starts over after a restart of the follower.

use bytes::Bytes;

use super::config::MAX_SNAPSHOT_CHUNK_BYTES;
use super::message::{Message, Position};
use super::ready::SnapshotWrite;
use super::{Raft, Role};
use crate::types::{Index, NodeId, SnapshotMeta};

/// A snapshot being received.
#[derive(Clone, Debug)]
pub(super) struct Incoming {
    /// The sender. The same snapshot may differ byte for byte on another server.
    from: NodeId,
    meta: SnapshotMeta,
    /// All bytes before this offset were passed to the disk.
    next_offset: u64,
    /// All chunks were received and the driver is installing the snapshot. Until it is done, the
    /// log accepts no appends and returns no entries to apply.
    is_complete: bool,
}

/// A snapshot that was dropped.
#[derive(Clone, Debug)]
pub(super) struct Rejected {
    from: NodeId,
    index: Index,
    /// The time before which no chunk of that sender is accepted.
    retry_at_ms: u64,
}

impl Raft {
    /// Answers a [`SnapshotRead`](super::SnapshotRead). `chunk` holds the bytes at `offset` and
    /// whether they end the file, or `None` if the file or the offset does not exist.
    ///
    /// # Panics
    /// When the chunk has more than [`MAX_SNAPSHOT_CHUNK_BYTES`].
    pub fn snapshot_chunk(
        &mut self,
        to: NodeId,
        meta: &SnapshotMeta,
        offset: u64,
        chunk: Option<(Bytes, bool)>,
        now_ms: u64,
    ) {
        self.advance_clock(now_ms);
        let term = self.term();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&to) else { return };
        let Some(transfer) = progress.awaiting(meta, offset) else { return };
        let Some((data, last)) = chunk else {
            let restart = progress.chunk_gone(meta, &self.log, self.now_ms);
            self.send_outgoing(to, restart);
            return;
        };
        assert!(data.len() <= MAX_SNAPSHOT_CHUNK_BYTES, "a part of a snapshot is too large");
        transfer.sent(data.len(), last, leader.reads.round(), self.now_ms);
        let meta = Box::new(meta.clone());
        let next = transfer.next();
        self.send(to, Message::SnapshotChunk { term, meta, offset, data, last });
        self.send_outgoing(to, next);
    }

    /// Records that the received snapshot is durable and loaded, and restarts the log after it.
    pub fn snapshot_installed(&mut self, meta: SnapshotMeta, now_ms: u64) {
        self.advance_clock(now_ms);
        let Some(received) = self.incoming.take_if(|incoming| incoming.is_complete) else { return };
        let match_index = meta.index;
        assert_eq!(
            match_index, received.meta.index,
            "another snapshot was received than was installed"
        );
        self.log.restart(meta);
        self.durability.restart(match_index);
        if let Some(leader) = self.known_leader() {
            self.send(leader, Message::Appended { term: self.term(), match_index });
        }
    }

    /// Records that the snapshot at `index` was dropped before its end or as a whole. Its sender's chunks are
    /// ignored until `retry_at_ms`; then the transfer starts again. Another snapshot that is being
    /// received goes on.
    pub fn snapshot_rejected(&mut self, index: Index, retry_at_ms: u64) {
        if let Some(dropped) = self.incoming.take_if(|incoming| incoming.meta.index == index) {
            self.rejected = Some(Rejected { from: dropped.from, index, retry_at_ms });
        }
    }

    /// Returns whether a snapshot is arriving or being installed that covers entries to come.
    #[must_use]
    pub fn awaits_snapshot(&self) -> bool {
        self.received_bytes().is_some()
    }

    /// Returns how much of that snapshot has arrived.
    #[must_use]
    pub fn received_bytes(&self) -> Option<u64> {
        let incoming = self.incoming.as_ref()?;
        (incoming.meta.index > self.log.commit()).then_some(incoming.next_offset)
    }

    /// Returns whether the driver is installing a received snapshot.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| incoming.is_complete)
    }

    /// Asks for a dropped snapshot once the pause is over. The leader would repeat its last chunk only
    /// after a wait that has doubled with each ignored one.
    pub(super) fn retry_snapshot(&mut self, leader: NodeId) {
        let due = self.rejected.take_if(|rejected| rejected.retry_at_ms <= self.now_ms);
        if let Some(Rejected { index, .. }) = due {
            self.send(leader, Message::SnapshotAck { term: self.term(), index, offset: 0 });
        }
    }

    pub(super) fn on_snapshot_ack(&mut self, from: NodeId, index: Index, offset: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        let next = progress.chunk_acked(index, offset, &self.config, self.now_ms);
        self.send_outgoing(from, next);
    }

    pub(super) fn on_snapshot_chunk(&mut self, from: NodeId, chunk: SnapshotWrite) {
        self.follow(from);
        // Another leader has another file.
        self.rejected
            .take_if(|rejected| rejected.from != from || rejected.retry_at_ms <= self.now_ms);
        if self.is_installing() || self.rejected.is_some() {
            return;
        }
        if self.log.holds(Position { index: chunk.meta.index, term: chunk.meta.term }) {
            // The log already holds the snapshot's last entry, so it matches the leader's.
            self.log.commit_to(chunk.meta.index);
        }
        if chunk.meta.index <= self.log.commit() {
            let match_index = self.log.commit();
            self.incoming.take_if(|incoming| incoming.meta.index <= match_index);
            self.send(from, Message::Appended { term: self.term(), match_index });
            return;
        }
        self.receive(from, chunk);
    }

    fn receive(&mut self, from: NodeId, chunk: SnapshotWrite) {
        let index = chunk.meta.index;
        let len_bytes = chunk.data.len() as u64;
        let is_same = |incoming: &Incoming| {
            incoming.from == from
                && incoming.meta.index == index
                && incoming.meta.term == chunk.meta.term
        };
        let mut incoming = self.incoming.take().filter(is_same).unwrap_or_else(|| Incoming {
            from,
            meta: chunk.meta.clone(),
            next_offset: 0,
            is_complete: false,
        });
        let is_next = chunk.offset == incoming.next_offset;
        if is_next {
            incoming.next_offset += len_bytes;
            incoming.is_complete = chunk.last;
            self.outbox.snapshot_writes.push(chunk);
        }
        let offset = incoming.next_offset;
        let is_complete = incoming.is_complete;
        self.incoming = Some(incoming);
        if !is_complete {
            self.send(from, Message::SnapshotAck { term: self.term(), index, offset });
        }
    }
}
