//! Tracks the Readys that are not durable yet, and decides whether the store may run ahead of them.
//!
//! ```text
//!   ──── durable ────|──── applied ahead ────|── committed ──|── uncommitted ──|
//!                    '──────────────────────── unsynced ───────────────────────'
//! ```
//!
//! A majority has each committed entry, so a member need not wait for its own disk to apply it. These rules
//! keep that safe:
//!
//! - No file is ahead of the log. A snapshot gets its name only once the log is durable that far (`snapshot_writer`).
//!   Recovery would take a snapshot beyond the log for a received one, and discard the log.
//! - So the log must get there without that snapshot: all unsynced entries fit into files that exist.
//! - Entries stay in memory until they are durable, so they also fit into the memory for the recent log.
//! - A restarted member shows nothing until it has caught up, so that its revision never falls (`node/status.rs`).
//! - Changes of the members and of the format wait for the own disk (`raft/log.rs`), and so does a clean stop.
//!   Servers and operators act on them outside the log.
//! - Heartbeats name only acknowledged entries, because a follower takes a heartbeat beyond its log for corruption.
//!   An empty append carries a higher commit index (`raft/progress.rs`).
//!
//! Beyond these limits a member applies only what is durable, which slows a leader down to its disk. It does the same
//! while a file is repaired, after a change of the leader, the members or the format, after a broken link to the leader,
//! and as a follower whose disk is 4,096 messages behind. If a leader stays that slow, it hands over (`pace.rs`).

use std::collections::VecDeque;

use super::Persistence;
use crate::raft::{Message, ReadyNumber};
use crate::replica::action::Step;
use crate::replica::log::{LogRequest, Persist};
use crate::replica::output::Output;
use crate::types::{LogRoom, NodeId};

/// The Readys that wait for the disk.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    /// In the order of their numbers.
    readies: VecDeque<UnsyncedReady>,
    /// The most bytes that their entries take in the log, also those that later ones replace.
    log_bytes: usize,
}

#[derive(Debug)]
struct UnsyncedReady {
    number: ReadyNumber,
    log_bytes: usize,
    /// The messages to send once it is durable.
    messages: Vec<(NodeId, Message)>,
}

impl Persistence {
    /// Queues the writes of a `Ready`, and the `messages` that must wait for them and for all earlier ones.
    pub(crate) fn persist<R>(
        &mut self,
        persist: Persist,
        must_sync: bool,
        messages: Vec<(NodeId, Message)>,
        output: &mut Output<R>,
    ) {
        // A leader repeats a message while this server's disk is full. One answer is enough.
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

        persist.snapshot_writes.iter().for_each(|chunk| self.arrival.check(chunk));
        output.trace(|| Step::Persist(persist.clone()));
        self.request(LogRequest::Persist(persist));
    }

    /// Sends the messages that waited for the Persists up to `number`, which are durable.
    pub(crate) fn persisted<R>(&mut self, number: ReadyNumber, output: &mut Output<R>) {
        output.trace(|| Step::Persisted(number));

        let mut messages = Vec::new();
        while let Some(ready) = self.unsynced.readies.pop_front_if(|ready| ready.number <= number) {
            self.unsynced.log_bytes -= ready.log_bytes;
            for (to, message) in ready.messages {
                // One flush of a slow disk releases hundreds of acknowledgements.
                messages.pop_if(|(last_to, last)| *last_to == to && message.covers(last));
                messages.push((to, message));
            }
        }
        output.send_raft(messages);
    }

    /// Returns whether the disk has room and needs no repair, which gives up the rest of the last segment.
    pub(crate) fn is_healthy(&self) -> bool {
        self.storage.log_room() == LogRoom::Enough && !self.storage.is_damaged()
    }

    /// Returns whether the unsynced entries fit into the existing files, and into `memory_bytes`.
    pub(crate) fn unsynced_fit(&self, memory_bytes: usize) -> bool {
        // The other half is left for deletes, in case the disk turns out to be full.
        let disk_bytes = self.storage.allocated_bytes() / 2;
        self.unsynced.log_bytes <= disk_bytes.min(memory_bytes)
    }
}
