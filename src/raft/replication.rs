//! The leader's side of replication (§5.3) and the commit index (§5.4.2).
//!
//! The leader sends entries before they are on its own disk, and counts itself once they are
//! durable (thesis §10.2.1). Appends are created when the caller takes a [`Ready`] (a batch of
//! Raft's outputs), so they combine all proposals, acknowledgements and commits since the previous
//! one.
//!
//! Each append costs a follower a wake-up and a disk write, whatever its size. So the leader sends
//! new entries at once only to the followers whose clients need them, and to as many others as a
//! majority requires. It rotates that duty among the fastest followers, and defers the entries for
//! the rest by up to 10 ms, to send them in one larger append.
//!
//! If no majority stores entries within 3 ms, nothing is deferred. With disks that slow, sending to
//! every follower lets a commit proceed when one disk stalls.

use std::collections::BTreeMap;

use thiserror::Error;

use super::config::MAX_PENDING_ENTRY_BYTES;
use super::log::RaftLog;
use super::message::{LogPosition, RaftMessage};
use super::progress::{Progress, ReplicationAction};
use super::quorum;
use super::ready::{LogRead, Ready, SnapshotRead};
use super::{Raft, RaftRole};
use crate::types::{Entry, EntryBuilder, EntryKind, Index, NodeId, Term};

/// To save disk writes, the leader sends new entries at once only to as many followers as a
/// majority needs, and rotates that among the fastest ones; the others get them slightly later in
/// larger appends. A follower counts as one of the fastest if its average append latency is at most
/// 5/4 of the best one plus this many µs.
const ROTATION_SLACK_US: u64 = 300;

/// The reason why a proposal was rejected. It was not appended to the log and will never be
/// applied.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ProposeError {
    /// This server is not the leader.
    #[error("this server does not lead; propose to the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A leadership transfer is in progress.
    #[error("leadership is being transferred to {to}; propose again soon")]
    Transferring {
        /// The target of the transfer.
        to: NodeId,
    },
    /// Too many bytes are uncommitted or not durable: see [`MAX_PENDING_ENTRY_BYTES`].
    #[error("too many uncommitted bytes; retry later")]
    Full,
}

impl Raft {
    /// Appends a batch to the log and returns its index. The batch is committed when a [`Ready`]
    /// returns that index with the current term. A later leader may replace it instead.
    ///
    /// # Errors
    /// When this server cannot accept the batch; see [`ProposeError`].
    ///
    /// # Panics
    /// When the batch is a configuration. Use
    /// [`propose_configuration`](Raft::propose_configuration).
    pub fn propose(&mut self, batch: EntryBuilder) -> Result<Index, ProposeError> {
        let RaftRole::Leader(leader) = &self.role else {
            return Err(ProposeError::NotLeader { leader: self.leader });
        };
        if let Some(transfer) = &leader.transfer {
            return Err(ProposeError::Transferring { to: transfer.to() });
        }
        if leader.pending_entry_bytes + batch.len_bytes() > MAX_PENDING_ENTRY_BYTES {
            return Err(ProposeError::Full);
        }

        let entry = batch.seal(self.log.last_index().next(), self.term());
        assert!(
            entry.kind() != EntryKind::Configuration,
            "a configuration is no batch of commands"
        );
        let index = entry.index();
        self.append_as_leader(entry);
        Ok(index)
    }

    /// Returns whether [`propose`](Raft::propose) accepts batches, apart from its size limit.
    #[must_use]
    pub fn accepts_proposals(&self) -> bool {
        match &self.role {
            RaftRole::Leader(leader) => leader.transfer.is_none(),
            RaftRole::Follower | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => false,
        }
    }

    /// Returns whether this server is the leader and `peer` keeps up with the log, rather than
    /// catching up on committed entries.
    #[must_use]
    pub fn is_caught_up(&self, peer: NodeId) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        leader.progress.get(&peer).is_some_and(|progress| progress.is_caught_up(&self.log))
    }

    /// Appends an entry to the leader's log. The next Ready sends it.
    pub(super) fn append_as_leader(&mut self, entry: Entry) {
        let RaftRole::Leader(leader) = &mut self.role else {
            panic!("only a leader appends to its own log");
        };
        leader.pending_entry_bytes += entry.len_bytes();
        self.log.append(entry);
    }

    /// Sends new entries and the commit index to the followers. If no client of a voter is watching
    /// or waiting, and the majority does not need that voter, its entries are held back briefly:
    /// one larger append costs it fewer disk writes.
    pub(super) fn replicate(&mut self) {
        self.replicate_to(|peer, progress, log, now_ms| {
            !log.configuration().is_voter(peer) || !progress.try_defer_entries(log, now_ms)
        });

        while let Some(needed) = self.follower_needed_for_quorum() {
            self.replicate_to(|peer, _, _, _| peer == needed);
        }
    }

    /// Sends everything that flow control allows to each follower that `is_chosen` accepts.
    pub(super) fn replicate_to(
        &mut self,
        is_chosen: impl Fn(NodeId, &mut Progress, &RaftLog, u64) -> bool,
    ) {
        let term = self.term();
        let RaftRole::Leader(leader) = &mut self.role else { return };
        for (&peer, progress) in &mut leader.progress {
            if is_chosen(peer, progress, &self.log, self.now_ms) {
                while let Some(action) = progress.next_action(&self.log, &self.config, self.now_ms)
                {
                    push_action(&mut self.outbox, peer, term, self.log.commit(), action);
                }
            }
        }
    }

    /// Returns a follower whose deferred (held back) entries must be sent now, so that a majority
    /// stores the whole log soon. Returns `None` if no entries are deferred, or if the appends
    /// already sent are expected to achieve that.
    fn follower_needed_for_quorum(&self) -> Option<NodeId> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        let deferred = leader.progress.iter().filter(|(_, progress)| progress.is_deferred());
        // If no entries are deferred, there is no follower to choose.
        deferred.clone().next()?;

        // Predict that a follower will soon acknowledge what it was sent only if its latency is
        // close to the fastest follower's. Counting on a slower follower for the majority would
        // delay the commit.
        let followers = leader.progress.values();
        let timely = followers.filter(|progress| progress.expected_index(self.now_ms).is_some());
        let fastest_us = timely.map(|progress| progress.latency.average_us()).min().unwrap_or(0);
        let expected = |progress: &Progress| {
            let is_in_rotation =
                progress.latency.average_us() <= fastest_us * 5 / 4 + ROTATION_SLACK_US;
            if is_in_rotation { progress.expected_index(self.now_ms) } else { None }
        };

        // Predict the index that each voter will soon have stored. If a majority will reach the end
        // of the log, no held-back entries need to be sent yet. The one voter without a `Progress`
        // is this leader.
        let last = self.log.last_index();
        let stored = |voter| match leader.progress.get(&voter) {
            Some(progress) => expected(progress).unwrap_or(progress.match_index()),
            None if self.durability.is_timely(self.now_ms) => last,
            None => self.durability.index(),
        };
        if quorum::majority_value(self.log.configuration(), stored) == Some(last) {
            return None;
        }

        // The majority needs another follower. Among those whose entries are held back, prefer a
        // low-latency one, and of those the one that is furthest behind. The fast followers thus
        // take turns at receiving entries at once.
        let needed = deferred.min_by_key(|(_, progress)| expected(progress).unwrap_or(last));
        needed.map(|(peer, _)| *peer)
    }

    /// Adds the message or disk read for follower `to`, if there is one, to the next Ready.
    pub(super) fn queue_action(&mut self, to: NodeId, action: Option<ReplicationAction>) {
        if let Some(action) = action {
            push_action(&mut self.outbox, to, self.hard_state.term, self.log.commit(), action);
        }
    }

    /// Records whether the leader may briefly delay entries and commit notifications for `peer`, to
    /// combine them into fewer messages. This is only a hint. It is reset when the term ends or the
    /// link breaks.
    pub fn set_lazy_commit(&mut self, peer: NodeId, allows_lazy_commit: bool) {
        if let Some(progress) = self.progress_of(peer) {
            progress.allows_lazy_commit = allows_lazy_commit;
        }
    }

    /// Records that a client connected to the follower `peer` is waiting for `index` to commit.
    /// Until the leader has sent that commit index to the follower, it does not hold back messages
    /// to it for batching.
    pub fn await_commit(&mut self, peer: NodeId, index: Index) {
        if let Some(progress) = self.progress_of(peer) {
            progress.awaited_index = progress.awaited_index.max(index);
        }
    }

    pub(super) fn progress_of(&mut self, peer: NodeId) -> Option<&mut Progress> {
        let RaftRole::Leader(leader) = &mut self.role else { return None };
        leader.progress.get_mut(&peer)
    }

    /// Sends a heartbeat to the followers that `is_chosen` accepts.
    pub(super) fn send_heartbeats(&mut self, is_chosen: impl Fn(NodeId) -> bool) {
        let term = self.term();
        let RaftRole::Leader(leader) = &self.role else { return };
        let round = leader.reads.round();
        for (&peer, progress) in leader.progress.iter().filter(|(peer, _)| is_chosen(**peer)) {
            // The follower's log may conflict with the leader's beyond its match index, so it must
            // not commit further than that.
            let commit = self.log.commit().min(progress.match_index());
            self.outbox.send(peer, RaftMessage::Heartbeat { term, commit, round });
        }
    }

    pub(super) fn on_appended(&mut self, from: NodeId, match_index: Index) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        assert!(
            match_index <= self.log.last_index(),
            "{from} matches entry {match_index} of a log that ends at {}",
            self.log.last_index()
        );

        progress.on_appended(match_index, self.now_ms);
        self.advance_commit();
        self.advance_transfer();
    }

    pub(super) fn on_rejected(&mut self, from: NodeId, prev_index: Index, hint: LogPosition) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        progress.on_rejected(prev_index, hint, &self.log);
    }

    pub(super) fn on_heartbeat_reply(&mut self, from: NodeId, round: u64) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        progress.record_heartbeat_ack(round);
        if round == RaftMessage::DELIVERY_CHECK_ROUND {
            progress.undelivered_ms = 0;
        }

        let overdue = progress.on_heartbeat_reply(round, &self.log, &self.config, self.now_ms);
        self.queue_action(from, overdue);
        self.finish_read_rounds();
    }

    /// Commits the entries that a majority has stored durably, if the last one is of the current
    /// term. Entries of earlier terms commit only together with it: a later leader could still
    /// overwrite them although a majority stores them (§5.4.2, figure 8).
    pub(super) fn advance_commit(&mut self) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let id = self.config.id;
        let durable = self.durability.index();
        let stored =
            |voter| if voter == id { durable } else { match_index_of(&leader.progress, voter) };
        let Some(majority_index) = quorum::majority_value(self.log.configuration(), stored) else {
            return;
        };
        if majority_index <= self.log.commit() || majority_index < leader.term_start {
            return;
        }

        self.log.commit_to(majority_index);

        // Record how long the majority took, to detect when this leader's disk is much slower than
        // theirs.
        let acked_voters = leader.progress.iter().filter(|(peer, progress)| {
            progress.match_index() >= majority_index && self.log.configuration().is_voter(**peer)
        });
        let link_reset_ms =
            acked_voters.map(|(_, progress)| progress.link_reset_ms).max().unwrap_or(0);
        self.durability.on_commit(majority_index, link_reset_ms, self.now_ms);

        self.release_pending_bytes();
        self.advance_membership();
    }

    /// Subtracts the entries that are now both committed and durable from the pending bytes that
    /// limit proposals.
    pub(super) fn release_pending_bytes(&mut self) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let durable_commit = self.log.commit().min(self.durability.index());
        debug_assert!(
            durable_commit >= leader.durable_commit,
            "a leader's commit and durable indexes never fall"
        );
        leader.pending_entry_bytes -= self.log.bytes_between(leader.durable_commit, durable_commit);
        leader.durable_commit = durable_commit;
    }
}

fn match_index_of(progress: &BTreeMap<NodeId, Progress>, voter: NodeId) -> Index {
    progress.get(&voter).map_or(Index(0), Progress::match_index)
}

fn push_action(
    outbox: &mut Ready,
    to: NodeId,
    term: Term,
    commit: Index,
    action: ReplicationAction,
) {
    match action {
        ReplicationAction::Entries { prev, entries } => {
            outbox.send(to, RaftMessage::Append { term, prev, commit, entries });
        }
        ReplicationAction::Commit(commit) => outbox.send(to, RaftMessage::Commit { term, commit }),
        ReplicationAction::Read(first) => outbox.log_reads.push(LogRead { to, first }),
        ReplicationAction::Snapshot { meta, offset, max_bytes } => {
            outbox.snapshot_reads.push(SnapshotRead { to, meta: *meta, offset, max_bytes });
        }
    }
}
