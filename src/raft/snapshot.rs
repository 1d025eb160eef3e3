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
//! The leader keeps a window of chunks in flight (see `snapshot_window`). Each ack names the next
//! offset that the follower needs. So a transfer resumes after a lost message or a broken link, and
//! starts over after a restart of the follower.
//!
//! The *driver* is the calling code, which does the disk I/O that Raft requests.

use bytes::Bytes;

use super::config::MAX_SNAPSHOT_CHUNK_BYTES;
use super::message::{LogPosition, RaftMessage};
use super::ready::SnapshotWrite;
use super::{Raft, RaftRole};
use crate::types::{Index, NodeId, SnapshotMeta};

/// A snapshot being received.
#[derive(Clone, Debug)]
pub(super) struct IncomingSnapshot {
    /// The leader that sends the snapshot. Chunks from different senders must not be combined,
    /// because their files for the same snapshot may differ.
    from: NodeId,
    meta: SnapshotMeta,
    /// All bytes before this offset were passed to the disk.
    next_offset: u64,
    /// All chunks were received and the driver is installing the snapshot. Until it is done, the
    /// log accepts no appends and returns no entries to apply.
    is_complete: bool,
}

/// A received snapshot that the driver rejected, and whose transfer will be retried.
#[derive(Clone, Debug)]
pub(super) struct RejectedSnapshot {
    from: NodeId,
    index: Index,
    /// Chunks from the same sender are ignored until this time.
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
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&to) else { return };
        let Some(transfer) = progress.transfer_awaiting_read(meta, offset) else { return };

        let Some((data, last)) = chunk else {
            let restart = progress.on_snapshot_deleted(meta, &self.log, self.now_ms);
            self.queue_action(to, restart);
            return;
        };

        assert!(data.len() <= MAX_SNAPSHOT_CHUNK_BYTES, "a part of a snapshot is too large");
        transfer.on_sent(data.len(), last, leader.reads.round(), self.now_ms);
        let meta = Box::new(meta.clone());
        let next = transfer.next_read();
        self.send(to, RaftMessage::SnapshotChunk { term, meta, offset, data, last });
        self.queue_action(to, next);
    }

    /// Records that the received snapshot is durable and loaded, and restarts the log after it.
    pub fn snapshot_installed(&mut self, meta: SnapshotMeta, now_ms: u64) {
        self.advance_clock(now_ms);
        let Some(received) = self.incoming_snapshot.take_if(|incoming| incoming.is_complete) else {
            return;
        };
        let match_index = meta.index;
        assert_eq!(
            match_index, received.meta.index,
            "another snapshot was received than was installed"
        );

        self.log.restart(meta);
        self.durability.restart(match_index);
        if let Some(leader) = self.known_leader() {
            self.send(leader, RaftMessage::Appended { term: self.term(), match_index });
        }
    }

    /// Records that the driver has discarded the partly or fully received snapshot at `index`.
    /// Chunks from its sender are ignored until `retry_at_ms`, and then the transfer starts over.
    /// Does nothing if another snapshot is being received by now.
    pub fn snapshot_rejected(&mut self, index: Index, retry_at_ms: u64) {
        if let Some(dropped) =
            self.incoming_snapshot.take_if(|incoming| incoming.meta.index == index)
        {
            self.rejected_snapshot =
                Some(RejectedSnapshot { from: dropped.from, index, retry_at_ms });
        }
    }

    /// Returns whether a snapshot beyond the commit index is being received or installed.
    #[must_use]
    pub fn awaits_snapshot(&self) -> bool {
        self.received_bytes().is_some()
    }

    /// Returns the number of bytes received of a snapshot beyond the commit index, or `None` if no
    /// such snapshot is being received or installed.
    #[must_use]
    pub fn received_bytes(&self) -> Option<u64> {
        let incoming = self.incoming_snapshot.as_ref()?;
        (incoming.meta.index > self.log.commit()).then_some(incoming.next_offset)
    }

    /// Returns whether the driver is installing a received snapshot.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.incoming_snapshot.as_ref().is_some_and(|incoming| incoming.is_complete)
    }

    /// Asks the leader to restart a rejected snapshot once the retry delay has passed. Without this
    /// request, the leader would resend only after its retransmission timeout, which has doubled
    /// with each ignored chunk.
    pub(super) fn retry_snapshot(&mut self, leader: NodeId) {
        let due = self.rejected_snapshot.take_if(|rejected| rejected.retry_at_ms <= self.now_ms);
        if let Some(RejectedSnapshot { index, .. }) = due {
            self.send(leader, RaftMessage::SnapshotAck { term: self.term(), index, offset: 0 });
        }
    }

    pub(super) fn on_snapshot_ack(&mut self, from: NodeId, index: Index, offset: u64) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        let next = progress.on_chunk_ack(index, offset, &self.config, self.now_ms);
        self.queue_action(from, next);
    }

    pub(super) fn on_snapshot_chunk(&mut self, from: NodeId, chunk: SnapshotWrite) {
        self.follow_leader(from);
        // Stop ignoring chunks when the retry delay has passed, or when they come from a new
        // leader, which sends a different file.
        self.rejected_snapshot
            .take_if(|rejected| rejected.from != from || rejected.retry_at_ms <= self.now_ms);
        if self.is_installing() || self.rejected_snapshot.is_some() {
            return;
        }

        if self.log.contains(LogPosition { index: chunk.meta.index, term: chunk.meta.term }) {
            // The log already has the snapshot's last entry, so it matches the leader's up to
            // there, and the snapshot is not needed.
            self.log.commit_to(chunk.meta.index);
        }

        if chunk.meta.index <= self.log.commit() {
            let match_index = self.log.commit();
            self.incoming_snapshot.take_if(|incoming| incoming.meta.index <= match_index);
            self.send(from, RaftMessage::Appended { term: self.term(), match_index });
            return;
        }
        self.receive_chunk(from, chunk);
    }

    /// Passes a chunk to the disk if it is the next one of its snapshot, and acknowledges the next
    /// offset needed. A chunk of another snapshot or sender starts a new transfer. The last chunk
    /// is only acknowledged after the installation.
    fn receive_chunk(&mut self, from: NodeId, chunk: SnapshotWrite) {
        debug_assert!(!self.is_installing(), "no chunk is accepted while a snapshot is installed");

        let index = chunk.meta.index;
        let len_bytes = chunk.data.len() as u64;
        let is_same = |incoming: &IncomingSnapshot| {
            incoming.from == from
                && incoming.meta.index == index
                && incoming.meta.term == chunk.meta.term
        };
        let mut incoming = self.incoming_snapshot.take().filter(is_same).unwrap_or_else(|| {
            IncomingSnapshot { from, meta: chunk.meta.clone(), next_offset: 0, is_complete: false }
        });

        let is_next = chunk.offset == incoming.next_offset;
        if is_next {
            incoming.next_offset += len_bytes;
            incoming.is_complete = chunk.last;
            self.outbox.snapshot_writes.push(chunk);
        }

        let offset = incoming.next_offset;
        let is_complete = incoming.is_complete;
        self.incoming_snapshot = Some(incoming);
        if !is_complete {
            self.send(from, RaftMessage::SnapshotAck { term: self.term(), index, offset });
        }
    }
}
