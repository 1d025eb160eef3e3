//! Tracks the Raft `Ready`s that are not durable yet, and decides whether the store may apply
//! entries ahead of this server's disk.
//!
//! ```text
//!   ──── durable ────|──── applied ahead ────|── committed ──|── uncommitted ──|
//!                    '──────────────────────── unsynced ───────────────────────'
//! ```
//!
//! A majority has each committed entry, so a member need not wait for its own disk to apply it.
//! These rules keep that safe:
//!
//! - No file is ahead of the log. A snapshot is renamed to its final name only once the log is
//!   durable up to its index (`snapshot_writer`). Recovery would take a snapshot beyond the log for
//!   one from the leader, and discard the log.
//! - The log must therefore reach that index without the disk space that the snapshot frees: all
//!   unsynced entries must fit into files that already exist.
//! - Entries stay in memory until they are durable, so they must also fit into the memory for the
//!   recent log.
//! - A restarted member exposes no data until it has caught up, so that its revision never
//!   decreases (`node/status.rs`).
//! - Changes of the membership and of the format wait for the local disk (`raft/log.rs`), and so
//!   does a clean stop. Servers and operators act on those outside the log.
//! - The commit index of a heartbeat covers only acknowledged entries, because a follower treats a
//!   heartbeat beyond its log as corruption. An empty append carries a higher commit index
//!   (`raft/progress.rs`).
//!
//! Beyond these limits a member applies only what is durable, which slows a leader down to the
//! speed of its disk. If a leader stays that slow, it transfers leadership (`latency.rs`). A member
//! also applies only what is durable:
//!
//! - while a file is repaired;
//! - after a change of the leader, the members or the format;
//! - after a broken link to the leader;
//! - as a follower whose disk is 4,096 messages behind.

use std::collections::VecDeque;

use super::ReplicaPersistence;
use crate::raft::{RaftMessage, ReadyNumber};
use crate::replica::action::TraceStep;
use crate::replica::log::{LogRequest, PersistRequest};
use crate::replica::output::ReplicaOutput;
use crate::types::{LogSpace, NodeId};

/// The Raft `Ready`s whose writes are not durable yet.
#[derive(Debug, Default)]
pub(super) struct UnsyncedReadies {
    /// The pending `Ready`s, in ascending order of their numbers.
    readies: VecDeque<UnsyncedReady>,
    /// An upper bound on the log space that the entries in `readies` need, including entries that
    /// later ones overwrite. Entries are applied before they are durable only while this is small
    /// enough.
    log_bytes: usize,
}

#[derive(Debug)]
struct UnsyncedReady {
    number: ReadyNumber,
    log_bytes: usize,
    /// The messages to send once this `Ready` is durable.
    messages: Vec<(NodeId, RaftMessage)>,
}

impl ReplicaPersistence {
    /// Queues the writes of a `Ready`, and the `messages` that must wait for them and for all
    /// earlier ones.
    pub(crate) fn persist<R>(
        &mut self,
        persist: PersistRequest,
        must_sync: bool,
        messages: Vec<(NodeId, RaftMessage)>,
        output: &mut ReplicaOutput<R>,
    ) {
        // While this server's disk is full, its responses wait here, and the leader keeps resending
        // the same message. Skip a response that equals the last queued one, so that the queue does
        // not grow.
        let is_repeated = |last: &UnsyncedReady| last.messages == messages;
        if !must_sync
            && (messages.is_empty() || self.unsynced.readies.back().is_some_and(is_repeated))
        {
            return;
        }

        let ready =
            UnsyncedReady { number: persist.number, log_bytes: persist.log_bytes(), messages };
        self.unsynced.log_bytes += ready.log_bytes;
        self.unsynced.readies.push_back(ready);

        for chunk in &persist.snapshot_writes {
            self.incoming_snapshot.check(chunk);
        }
        output.trace(|| TraceStep::Persist(persist.clone()));
        self.request(LogRequest::Persist(persist));
    }

    /// Sends the messages that waited for the `Ready`s up to `number`, which are now durable.
    pub(crate) fn persisted<R>(&mut self, number: ReadyNumber, output: &mut ReplicaOutput<R>) {
        output.trace(|| TraceStep::Persisted(number));

        let mut messages = Vec::new();
        while let Some(ready) = self.unsynced.readies.pop_front_if(|ready| ready.number <= number) {
            debug_assert!(ready.log_bytes <= self.unsynced.log_bytes, "each ready is counted");
            self.unsynced.log_bytes -= ready.log_bytes;
            for (to, message) in ready.messages {
                // One flush of a slow disk can release hundreds of acknowledgements. Drop each that
                // the next one makes redundant.
                messages.pop_if(|(last_to, last)| *last_to == to && message.covers(last));
                messages.push((to, message));
            }
        }
        output.send_raft(messages);
    }

    /// Returns whether the disk has enough free space, and no corrupt file needs a repair. Only
    /// then may entries be applied before they are durable, because they must be sure to fit into
    /// the log. A repair gives up the unused rest of the last log segment.
    pub(crate) fn is_healthy(&self) -> bool {
        self.storage.log_space() == LogSpace::Enough && !self.storage.is_corrupt()
    }

    /// Returns whether the entries that are not durable yet fit into the preallocated log segments,
    /// and into `memory_bytes`. Only then may committed entries be applied before this server's
    /// disk has them.
    pub(crate) fn unsynced_fit(&self, memory_bytes: usize) -> bool {
        // Entries that are not durable yet may use half of the log's preallocated free space. The
        // other half is left for deletes, in case the disk fills up.
        let disk_bytes = self.storage.allocated_bytes() / 2;
        self.unsynced.log_bytes <= disk_bytes.min(memory_bytes)
    }
}
