//! Tracks the replication state of one follower and decides what the leader sends next.
//!
//! ```text
//!              logs match                  next entry compacted
//!   +-------+ ---------> +-----------+    +----------+
//!   | Probe |            | Replicate |    | Snapshot | <-- from Probe or Replicate
//!   +-------+ <--------- +-----------+    +----------+
//!       ^     rejected,                        |
//!       |     link broke                       | installed, or the file was deleted
//!       +--------------------------------------+
//! ```
//!
//! `Probe` sends one append (a *probe*) at a time, until the leader has found where the logs match.
//! `Replicate` pipelines appends: it sends more before earlier ones are acknowledged, within a
//! window. Entries that are no longer in memory are first read from the disk.
//!
//! If no client of the follower waits for new entries, and the majority does not need the follower,
//! the leader *defers* the entries: it holds them back for up to 10 ms, to send them in one larger
//! append.
//!
//! The follower learns the commit index from appends, or from a *commit notification* if no append
//! is due. A `Commit` message covers only entries that the follower has acknowledged, because a
//! follower that gets a commit index beyond its log concludes that its disk has lost entries. An
//! append's commit index has no such meaning. So if a follower's disk is slow, the leader sends the
//! commit index early in an empty append, and the follower's clients need not wait for that disk.

use std::collections::VecDeque;

use super::config::Config;
use super::fetched::{FetchedEntries, take_up_to_bytes};
use super::latency::AckLatency;
use super::log::RaftLog;
use super::message::LogPosition;
use super::snapshot_window::OutgoingSnapshot;
use crate::types::{AdaptiveTiming, Entry, Index, SnapshotMeta};

/// The leader's view of one follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    /// The follower's log is durable and matches the leader's up to this index. It never falls
    /// within a term.
    match_index: Index,
    /// The next entry to send. In `Probe` and `Replicate`, it is always greater than `match_index`.
    next_index: Index,
    /// The highest commit index sent to the follower since pipelined replication (`Replicate`)
    /// began. If the leader's commit index passes it and no append is due, the follower needs a
    /// separate message.
    sent_commit: Index,
    /// The time at which a higher commit index was last sent to the follower. If no client of the
    /// follower is waiting, a message that carries only the next commit index is held back until
    /// `MAX_LAZY_DELAY_MS` after this.
    sent_commit_ms: u64,
    /// True if the follower has reported that none of its clients watches keys, so none would
    /// notice a late commit. The leader may then delay entries and the commit index briefly, to
    /// send fewer and larger messages.
    pub(super) allows_lazy_commit: bool,
    /// The highest index whose commit a client of the follower is waiting for. The leader delays no
    /// message to the follower until it has sent that commit index.
    pub(super) awaited_index: Index,
    /// Until this time, the leader does not hold back entries for this follower to batch them. The
    /// follower has recently served linearizable reads, and each such read must wait for all
    /// committed entries.
    pub(super) reads_until_ms: u64,
    /// The time since which the leader has held back new entries for this follower, to send them in
    /// one larger append; `None` if none are held back. The leader does that for at most
    /// `MAX_LAZY_DELAY_MS`, and only while it can commit without this follower.
    deferred_since_ms: Option<u64>,
    /// The moving average of the time that the follower takes to acknowledge an append.
    pub(super) latency: AckLatency,
    /// How long the follower took to acknowledge its last acknowledged append. If the next one
    /// takes more than about twice as long, the leader suspects that the follower's disk has
    /// stalled.
    last_append_took_ms: u64,
    /// How long entries or snapshot chunks have been in flight to the follower without any sign
    /// that they arrive. A reconnect does not reset it. If it exceeds the limit for so many
    /// followers that no majority remains, the leader steps down, because it cannot commit.
    pub(super) undelivered_ms: u64,
    /// The time at which a connection to or from the follower last broke or was replaced. Time
    /// before it is ignored when the leader compares its own disk's speed with the followers',
    /// since a disconnected follower cannot store entries.
    pub(super) link_reset_ms: u64,
    /// Entries that were read back from the disk for this follower, and are not sent yet.
    fetched: FetchedEntries,
    /// The highest round number of a heartbeat that the follower has answered. It confirms the
    /// linearizable reads of that round and of earlier ones.
    acked_round: u64,
    /// The time of the follower's last message in this term.
    contact_ms: u64,
    state: ReplicationState,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum ReplicationState {
    Probe {
        /// In `Probe`, the leader sends one append at a time to find where the logs match. This is
        /// the time at which the unanswered one was sent, or `None` if the next may be sent at
        /// once.
        sent_ms: Option<u64>,
    },
    Replicate(AppendPipeline),
    Snapshot(Box<OutgoingSnapshot>),
}

/// The unacknowledged appends to one follower, oldest first (`Inflights` in etcd/raft).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct AppendPipeline {
    inflight: VecDeque<InflightAppend>,
    /// The total size of the entries in flight.
    bytes: usize,
    /// The time of the latest of these events: an acknowledgement, an append sent while none was in
    /// flight, or a check for lost appends. If appends are unacknowledged a heartbeat interval
    /// later, the leader sends an empty append, which the follower rejects if an earlier one was
    /// lost.
    last_progress_ms: u64,
}

/// An append with entries that is not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct InflightAppend {
    last: Index,
    bytes: usize,
    sent_ms: u64,
}

/// The longest time for which the leader delays entries or a commit notification for a follower
/// that has no waiting client.
const MAX_LAZY_DELAY_MS: u64 = 10;

/// The next step in replicating to one follower: a message to send, or a disk read to request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReplicationAction {
    /// Send an append with these entries, which follow `prev`.
    Entries { prev: LogPosition, entries: Vec<Entry> },
    /// Send a `Commit` message with this commit index, because there is no append to carry it.
    Commit(Index),
    /// Read entries from the disk, starting at this index.
    Read(Index),
    /// Read a snapshot chunk from the disk, and then send it.
    Snapshot { meta: Box<SnapshotMeta>, offset: u64, max_bytes: usize },
}

/// The replication mode of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressState {
    /// The leader searches for the index where the logs match.
    Probe,
    /// The leader pipelines appends.
    Replicate,
    /// The leader sends a snapshot.
    Snapshot,
}

impl Progress {
    /// Creates the state of a follower whose log is unknown. Its contact time starts at `now_ms`.
    pub(super) fn new(next_index: Index, now_ms: u64) -> Progress {
        Progress {
            match_index: Index(0),
            next_index,
            sent_commit: Index(0),
            sent_commit_ms: 0,
            allows_lazy_commit: false,
            awaited_index: Index(0),
            reads_until_ms: 0,
            deferred_since_ms: None,
            latency: AckLatency::default(),
            last_append_took_ms: 0,
            undelivered_ms: 0,
            link_reset_ms: 0,
            fetched: FetchedEntries::default(),
            acked_round: 0,
            contact_ms: now_ms,
            state: ReplicationState::Probe { sent_ms: None },
        }
    }

    pub(super) fn match_index(&self) -> Index {
        self.match_index
    }

    /// Returns the match index that the follower is expected to reach soon: the last entry sent to
    /// it. Returns `None` if the follower is slow, overdue or not in `Replicate`.
    pub(super) fn expected_index(&self, now_ms: u64) -> Option<Index> {
        let ReplicationState::Replicate(pipeline) = &self.state else { return None };
        self.latency.is_timely(pipeline.oldest_ms(), now_ms).then_some(self.next_index.prev())
    }

    /// Holds back new entries for this follower, so that they go out in one larger append, if none
    /// of the follower's clients is watching or waiting for them. Returns true if the caller should
    /// not send them yet. After `MAX_LAZY_DELAY_MS`, it returns false.
    pub(super) fn try_defer_entries(&mut self, log: &RaftLog, now_ms: u64) -> bool {
        let may_defer = self.may_delay_messages()
            && now_ms >= self.reads_until_ms
            && matches!(self.state, ReplicationState::Replicate(_))
            && self.next_index <= log.last_index()
            && !log.is_disk_only(self.next_index);
        self.deferred_since_ms = may_defer.then(|| self.deferred_since_ms.unwrap_or(now_ms));
        self.deferred_since_ms.is_some_and(|since_ms| now_ms < since_ms + MAX_LAZY_DELAY_MS)
    }

    /// Returns whether pipelined appends or snapshot chunks were sent on the current connection and
    /// are not acknowledged yet. While they are, the leader checks that its data actually reaches
    /// the follower.
    pub(super) fn is_sending(&self) -> bool {
        match &self.state {
            ReplicationState::Probe { .. } => false,
            ReplicationState::Replicate(pipeline) => !pipeline.inflight.is_empty(),
            ReplicationState::Snapshot(transfer) => transfer.is_sending(),
        }
    }

    /// Returns whether the oldest append has been unacknowledged for much longer than the previous
    /// append took. The limit allows twice that time, because a write may queue behind another on
    /// the follower's disk.
    pub(super) fn is_overdue(&self, timing: &AdaptiveTiming, now_ms: u64) -> bool {
        let ReplicationState::Replicate(pipeline) = &self.state else { return false };
        let limit_ms = 2 * self.last_append_took_ms + timing.reply_ms();
        pipeline.oldest_ms().is_some_and(|sent_ms| now_ms >= sent_ms + limit_ms)
    }

    /// Returns whether the follower keeps up with the log: the leader pipelines appends to it, and
    /// has either sent it all committed entries or is only holding them back briefly to batch them.
    pub(super) fn is_caught_up(&self, log: &RaftLog) -> bool {
        matches!(self.state, ReplicationState::Replicate(_))
            && (self.is_deferred() || log.commit() < self.next_index)
    }

    /// Returns whether the follower is waiting for the leader to read old entries or a snapshot
    /// from the leader's disk. If that disk has stalled, such a follower counts as evidence that
    /// the leader should step down.
    pub(super) fn needs_disk(&self, log: &RaftLog) -> bool {
        match &self.state {
            ReplicationState::Probe { .. } => false,
            ReplicationState::Replicate(pipeline) => {
                pipeline.inflight.is_empty() && log.is_disk_only(self.next_index)
            }
            ReplicationState::Snapshot(transfer) => transfer.needs_disk(),
        }
    }

    pub(super) fn is_deferred(&self) -> bool {
        self.deferred_since_ms.is_some()
    }

    /// Returns the time at which deferred entries or a delayed commit notification must be sent, if
    /// there are any.
    pub(super) fn deadline_ms(&self, log: &RaftLog) -> Option<u64> {
        match self.deferred_since_ms {
            Some(since_ms) => Some(since_ms + MAX_LAZY_DELAY_MS),
            // Some entries are still unsent, because they wait for an acknowledgement to free the
            // in-flight window, or for a disk read. No timer is needed: the append that sends them
            // will also carry the commit index.
            None if self.next_index <= log.last_index() => None,
            None => {
                self.commit_notification_ms(log).or_else(|| self.early_commit_notification_ms(log))
            }
        }
    }

    pub(super) fn contact_ms(&self) -> u64 {
        self.contact_ms
    }

    /// Returns the first log entry that the follower still needs, after any snapshot that it is
    /// receiving. Returns `None` if the follower has not responded recently.
    ///
    /// A follower that is catching up from the disk or from a snapshot may be silent for longer. It
    /// is busy, and if the leader compacted the entries that it needs next, the transfer so far
    /// would be wasted.
    pub(super) fn first_needed_index(
        &self,
        log: &RaftLog,
        timing: &AdaptiveTiming,
        now_ms: u64,
    ) -> Option<Index> {
        let (last, is_catching_up) = match &self.state {
            ReplicationState::Snapshot(transfer) => (transfer.meta.index, true),
            ReplicationState::Replicate(_) => (self.match_index, log.is_disk_only(self.next_index)),
            ReplicationState::Probe { .. } => (self.match_index, false),
        };
        let timeout_ms = if is_catching_up { timing.link_ms() } else { timing.election_ms() };
        (now_ms - self.contact_ms < timeout_ms).then_some(last.next())
    }

    pub(super) fn acked_round(&self) -> u64 {
        self.acked_round
    }

    pub(super) fn state(&self) -> ProgressState {
        match self.state {
            ReplicationState::Probe { .. } => ProgressState::Probe,
            ReplicationState::Replicate(_) => ProgressState::Replicate,
            ReplicationState::Snapshot(_) => ProgressState::Snapshot,
        }
    }

    /// Records that the follower sent a message.
    pub(super) fn record_contact(&mut self, now_ms: u64) {
        self.contact_ms = now_ms;
    }

    /// Records that the follower has answered a heartbeat round. A reply to an older round changes
    /// nothing.
    pub(super) fn record_heartbeat_ack(&mut self, round: u64) {
        self.acked_round = self.acked_round.max(round);
    }

    /// Returns the next message to send or disk read to request, and updates the progress as if it
    /// were done. The caller repeats the call until it returns `None`.
    pub(super) fn next_action(
        &mut self,
        log: &RaftLog,
        config: &Config,
        now_ms: u64,
    ) -> Option<ReplicationAction> {
        self.deferred_since_ms = None;
        match &mut self.state {
            ReplicationState::Snapshot(_) | ReplicationState::Probe { sent_ms: Some(_) } => None,
            ReplicationState::Probe { sent_ms: None } => {
                Some(self.send_probe(log, Some(config.max_append_bytes), now_ms))
            }
            ReplicationState::Replicate(pipeline) => {
                debug_assert!(
                    self.next_index > self.match_index,
                    "acknowledged entries are not sent again"
                );
                if self.next_index > log.last_index() {
                    return self.next_commit_notification(log, now_ms);
                }
                let Some(prev) = log.position(self.next_index.prev()) else {
                    // The entries that the follower needs were compacted.
                    return Some(self.become_snapshot(log));
                };

                let entries = if !log.is_disk_only(self.next_index) {
                    self.fetched.clear();
                    pipeline.next_batch(log.entries_from(self.next_index), config)?
                } else if self.fetched.begin_read(self.next_index) {
                    return Some(ReplicationAction::Read(self.next_index));
                } else {
                    pipeline.next_batch(self.fetched.entries_from(self.next_index), config)?
                };

                let last = entries.last().expect("there is an entry to send").index();
                pipeline.on_sent(last, entries.iter().map(Entry::len_bytes).sum(), now_ms);
                self.next_index = last.next();
                self.record_sent_commit(log.commit().min(last), now_ms);
                Some(ReplicationAction::Entries { prev, entries })
            }
        }
    }

    /// Buffers the entries that were read from the disk for this follower, starting at `first`. If
    /// the read returned none, starts a snapshot transfer if the snapshot covers `first`, and
    /// otherwise goes back to `Probe` to retry later.
    pub(super) fn entries_read(
        &mut self,
        first: Index,
        entries: Vec<Entry>,
        log: &RaftLog,
        now_ms: u64,
    ) -> Option<ReplicationAction> {
        let has_failed = entries.is_empty()
            && first == self.next_index
            && matches!(self.state, ReplicationState::Replicate(_));
        self.fetched.finish_read(entries);
        if has_failed && first <= log.snapshot().index {
            return Some(self.become_snapshot(log));
        } else if has_failed {
            self.become_probe(first, Some(now_ms));
        }
        None
    }

    /// Returns whether the leader may briefly hold back entries and the commit index for this
    /// follower, to send fewer messages. It may if no client would notice: none watches keys on the
    /// follower, and none waits there for a commit index that was not sent yet.
    fn may_delay_messages(&self) -> bool {
        self.allows_lazy_commit && self.awaited_index <= self.sent_commit
    }

    /// Returns a message that tells the follower the new commit index, if one is due now. Only
    /// called when there are no entries left to send, whose append would otherwise carry that
    /// index.
    fn next_commit_notification(
        &mut self,
        log: &RaftLog,
        now_ms: u64,
    ) -> Option<ReplicationAction> {
        let is_due = |due_ms: u64| due_ms <= now_ms;
        if self.early_commit_notification_ms(log).is_some_and(is_due) {
            self.record_sent_commit(log.commit(), now_ms);
            self.empty_append(log)
        } else if self.commit_notification_ms(log).is_some_and(is_due) {
            self.record_sent_commit(log.commit().min(self.match_index), now_ms);
            Some(ReplicationAction::Commit(self.sent_commit))
        } else {
            None
        }
    }

    /// Returns the time at which to send the follower a `Commit` message, which tells it that
    /// entries it has acknowledged are now committed. That is 0 (at once), or slightly later if
    /// none of its clients is waiting. Returns `None` if there is no new commit index to send.
    fn commit_notification_ms(&self, log: &RaftLog) -> Option<u64> {
        let is_needed = matches!(self.state, ReplicationState::Replicate(_))
            && log.commit().min(self.match_index) > self.sent_commit;
        is_needed.then_some(if self.may_delay_messages() {
            self.sent_commit_ms + MAX_LAZY_DELAY_MS
        } else {
            0
        })
    }

    /// Returns the time at which to notify the follower that entries are committed although it has
    /// not acknowledged them yet.
    ///
    /// This notification is an empty append, which costs a reply. So it is only due once the
    /// follower's acknowledgement is later than expected.
    fn early_commit_notification_ms(&self, log: &RaftLog) -> Option<u64> {
        let ReplicationState::Replicate(pipeline) = &self.state else { return None };
        if self.may_delay_messages() || log.commit() <= self.sent_commit.max(self.match_index) {
            return None;
        }
        Some(self.latency.expected_until_ms(pipeline.oldest_ms()?))
    }

    /// Returns an empty append that follows all entries sent so far. It carries the commit index,
    /// and the follower rejects it if an earlier append was lost. Returns `None` outside of
    /// `Replicate`.
    pub(super) fn empty_append(&self, log: &RaftLog) -> Option<ReplicationAction> {
        let ReplicationState::Replicate(_) = self.state else { return None };
        let prev = log.position(self.next_index.prev())?;
        Some(ReplicationAction::Entries { prev, entries: Vec::new() })
    }

    /// Records that the follower's log is durable up to `index`.
    pub(super) fn on_appended(&mut self, index: Index, now_ms: u64) {
        if index > self.match_index {
            self.match_index = index;
            self.undelivered_ms = 0;
        }

        match &mut self.state {
            ReplicationState::Probe { .. } => self.become_replicate(),
            ReplicationState::Replicate(pipeline) => {
                if let Some(took_ms) = pipeline.on_acked(index, now_ms) {
                    self.latency.record(took_ms);
                    self.last_append_took_ms = took_ms;
                }
                self.next_index = self.next_index.max(index.next());
            }
            ReplicationState::Snapshot(transfer) => {
                if index >= transfer.meta.index {
                    self.become_replicate();
                }
            }
        }
    }

    /// Handles a rejected append. The follower's log does not hold the entry at `prev_index` and
    /// cannot match the leader's after `hint`.
    pub(super) fn on_rejected(&mut self, prev_index: Index, hint: LogPosition, log: &RaftLog) {
        let is_stale = match &self.state {
            ReplicationState::Probe { .. } => prev_index != self.next_index.prev(),
            ReplicationState::Replicate(_) => prev_index <= self.match_index,
            ReplicationState::Snapshot(_) => true,
        };
        if is_stale {
            return;
        }

        // `hint` is the last entry at which the follower's log can match the leader's. If the
        // leader has compacted that entry, keep its index anyway: the next attempt to append from
        // there will start a snapshot transfer.
        let last_possible_match = if hint.index < log.first_index().prev() {
            hint.index
        } else {
            log.find_conflict_by_term(hint).index
        };
        self.become_probe(last_possible_match.next().min(prev_index), None);
    }

    /// Handles a heartbeat reply, which shows that the follower is reachable. Retries an append or
    /// snapshot chunk whose response is overdue. `heartbeat` is the round number in the reply.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        heartbeat: u64,
        log: &RaftLog,
        config: &Config,

        now_ms: u64,
    ) -> Option<ReplicationAction> {
        let has_elapsed = |since_ms: u64, limit_ms| now_ms >= since_ms.saturating_add(limit_ms);
        match &mut self.state {
            ReplicationState::Probe { sent_ms } => {
                sent_ms.take_if(|sent_ms| has_elapsed(*sent_ms, config.timing.heartbeat_ms()))?;
                // The append that tests where the logs match is unanswered, so send it again, but
                // without entries. The first one may not be lost but still be crossing a slow link,
                // or waiting for a slow or full disk, and a second copy of the entries would add to
                // that load.
                Some(self.send_probe(log, None, now_ms))
            }
            ReplicationState::Replicate(pipeline) => {
                let is_late = !pipeline.inflight.is_empty()
                    && has_elapsed(pipeline.last_progress_ms, config.timing.heartbeat_ms());
                if !is_late {
                    return None;
                }
                pipeline.last_progress_ms = now_ms;
                self.empty_append(log)
            }
            ReplicationState::Snapshot(transfer) => {
                transfer.on_heartbeat_reply(heartbeat, &config.timing, now_ms);
                transfer.next_read()
            }
        }
    }

    /// Handles a broken link: all messages in flight are lost.
    pub(super) fn on_link_broken(&mut self, log: &RaftLog, now_ms: u64) {
        self.allows_lazy_commit = false;
        match &mut self.state {
            // After a broken link, the leader normally resumes right after the follower's match
            // index. Here that index is already compacted, for example because a new leader starts
            // it at 0. Resuming there would start a needless snapshot transfer, so retry at the
            // current `next_index`.
            ReplicationState::Probe { sent_ms } if log.position(self.match_index).is_none() => {
                *sent_ms = Some(now_ms);
            }
            ReplicationState::Probe { .. } | ReplicationState::Replicate(_) => {
                self.become_probe(self.match_index.next(), Some(now_ms));
            }
            ReplicationState::Snapshot(transfer) => transfer.on_link_broken(),
        }
    }

    /// Returns the state of the snapshot transfer to this follower, if it is waiting for the disk
    /// read of the chunk at `offset` of the snapshot `meta`. `None` means that the read is
    /// outdated, and its result must be dropped.
    pub(super) fn transfer_awaiting_read(
        &mut self,
        meta: &SnapshotMeta,
        offset: u64,
    ) -> Option<&mut OutgoingSnapshot> {
        let ReplicationState::Snapshot(transfer) = &mut self.state else { return None };
        transfer.awaits_read(meta, offset).then_some(transfer)
    }

    /// Handles the deletion of the snapshot file that was being sent. Starts to send a newer
    /// snapshot if there is one, and otherwise goes back to `Probe`.
    pub(super) fn on_snapshot_deleted(
        &mut self,
        meta: &SnapshotMeta,
        log: &RaftLog,
        now_ms: u64,
    ) -> Option<ReplicationAction> {
        if log.snapshot().index > meta.index {
            return Some(self.become_snapshot(log));
        }
        self.become_probe(self.match_index.next(), Some(now_ms));
        None
    }

    /// Handles the follower's request to continue the snapshot at `offset`.
    pub(super) fn on_chunk_ack(
        &mut self,
        index: Index,
        offset: u64,
        config: &Config,
        now_ms: u64,
    ) -> Option<ReplicationAction> {
        let ReplicationState::Snapshot(transfer) = &mut self.state else { return None };
        if transfer.meta.index == index && transfer.on_ack(offset, &config.timing, now_ms) {
            self.undelivered_ms = 0;
        }
        transfer.next_read()
    }

    /// Enters `Probe`, in which the leader sends one append at a time, starting at `next_index`, to
    /// find where the logs match. If `sent_ms` is `None`, the first append goes out at once.
    /// Otherwise it waits for a heartbeat reply at least one heartbeat interval after that time.
    fn become_probe(&mut self, next_index: Index, sent_ms: Option<u64>) {
        self.next_index = next_index.max(self.match_index.next());
        self.sent_commit = Index(0);
        self.state = ReplicationState::Probe { sent_ms };
    }

    /// Returns a probe (an append that tests whether the logs match before `next_index`), and
    /// records it as sent. The probe has at least one entry and up to `max_bytes` of entries. It is
    /// empty if `max_bytes` is `None` or the entries are only on disk. Starts a snapshot transfer
    /// instead if the next entry was compacted.
    fn send_probe(
        &mut self,
        log: &RaftLog,
        max_bytes: Option<usize>,
        now_ms: u64,
    ) -> ReplicationAction {
        let Some(prev) = log.position(self.next_index.prev()) else {
            return self.become_snapshot(log);
        };
        self.state = ReplicationState::Probe { sent_ms: Some(now_ms) };
        let entries = match max_bytes {
            Some(max_bytes) if !log.is_disk_only(self.next_index) => {
                take_up_to_bytes(log.entries_from(self.next_index), max_bytes)
            }
            Some(_) | None => Vec::new(),
        };
        ReplicationAction::Entries { prev, entries }
    }

    fn become_replicate(&mut self) {
        self.next_index = self.match_index.next();
        self.state = ReplicationState::Replicate(AppendPipeline::default());
    }

    fn become_snapshot(&mut self, log: &RaftLog) -> ReplicationAction {
        let (transfer, read) = OutgoingSnapshot::begin(log.snapshot().clone());
        self.sent_commit = Index(0);
        self.state = ReplicationState::Snapshot(transfer);
        read
    }

    fn record_sent_commit(&mut self, commit: Index, now_ms: u64) {
        if commit > self.sent_commit {
            self.sent_commit = commit;
            self.sent_commit_ms = now_ms;
        }
    }
}

impl AppendPipeline {
    /// Returns the leading `entries` that fit into the next append. Returns `None` if there are
    /// none, or if the follower already has the maximum number or size of unacknowledged appends.
    fn next_batch<'a>(
        &self,
        entries: impl Iterator<Item = &'a Entry>,
        config: &Config,
    ) -> Option<Vec<Entry>> {
        let mut entries = entries.peekable();
        let next_bytes = entries.peek()?.len_bytes();
        let free_bytes = config.max_inflight_bytes.saturating_sub(self.bytes);
        let is_open = self.inflight.is_empty()
            || (self.inflight.len() < config.max_inflight_appends && next_bytes <= free_bytes);
        is_open.then(|| take_up_to_bytes(entries, free_bytes.min(config.max_append_bytes)))
    }

    fn on_sent(&mut self, last: Index, bytes: usize, now_ms: u64) {
        debug_assert!(
            self.inflight.back().is_none_or(|newest| newest.last < last),
            "appends are sent in log order"
        );

        if self.inflight.is_empty() {
            self.last_progress_ms = now_ms;
        }
        self.inflight.push_back(InflightAppend { last, bytes, sent_ms: now_ms });
        self.bytes += bytes;
    }

    /// Returns the time at which the oldest append was sent.
    fn oldest_ms(&self) -> Option<u64> {
        self.inflight.front().map(|oldest| oldest.sent_ms)
    }

    /// Removes the appends that an acknowledgement of `index` covers. Returns the latency of the
    /// oldest of them, or `None` if there is none.
    fn on_acked(&mut self, index: Index, now_ms: u64) -> Option<u64> {
        let mut took_ms = None;
        while let Some(append) = self.inflight.pop_front_if(|append| append.last <= index) {
            self.bytes -= append.bytes;
            self.last_progress_ms = now_ms;
            took_ms.get_or_insert(now_ms - append.sent_ms);
        }
        debug_assert!(
            !self.inflight.is_empty() || self.bytes == 0,
            "an empty pipeline has no bytes"
        );
        took_ms
    }
}
