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
//! `Probe` sends one append at a time, until the leader knows where the logs match. `Replicate`
//! sends appends before earlier ones are acknowledged, within a window. It has entries that are only on
//! disk read first.
//!
//! A `Commit` names only entries that the follower has acknowledged, because a restarted follower infers
//! from it that its disk has lost entries. An append makes no such claim. So a follower whose clients
//! would wait for its own disk learns the commit index from an empty append.

use std::collections::VecDeque;

use super::chunks::Chunks;
use super::config::Config;
use super::fetched::{Fetched, bounded};
use super::latency::Latency;
use super::log::Log;
use super::message::Position;
use crate::types::{Entry, Index, SnapshotMeta, Timing};

/// The leader's view of one follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    /// The follower's log is durable and matches the leader's up to this index. It never falls
    /// within a term.
    match_index: Index,
    /// The next entry to send. It is always greater than `match_index`.
    next_index: Index,
    /// The commit index last sent to the follower in `Replicate`.
    sent_commit: Index,
    /// The time at which `sent_commit` last rose.
    sent_commit_ms: u64,
    /// The follower has no watchers, so entries and commit notices may wait.
    pub(super) allows_delay: bool,
    /// The last entry whose commit a client of the follower waits for.
    pub(super) awaited: Index,
    /// The time until which the follower counts as one whose clients read. They need each entry.
    pub(super) reads_until_ms: u64,
    /// The time since which entries wait, because the quorum does not need this follower.
    held_ms: Option<u64>,
    pub(super) latency: Latency,
    /// The time that the last acknowledged append took.
    took_ms: u64,
    /// The time for which bytes have been in flight since any were known to arrive. It outlasts a link.
    pub(super) undelivered_ms: u64,
    /// The time at which a link to or from the follower last broke or was replaced.
    pub(super) linked_ms: u64,
    fetched: Fetched,
    /// The latest heartbeat that the follower answered.
    round: u64,
    /// The time of the follower's last message in this term.
    contact_ms: u64,
    state: State,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum State {
    Probe {
        /// The time at which the unanswered probe was sent.
        sent_ms: Option<u64>,
    },
    Replicate(Pipeline),
    Snapshot(Box<Chunks>),
}

/// Appends in flight, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Pipeline {
    flights: VecDeque<Flight>,
    /// The sum of the sizes.
    bytes: usize,
    /// The time at which the oldest was sent or the last acknowledgement was received.
    progress_ms: u64,
}

/// An append with entries that is not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Flight {
    last: Index,
    bytes: usize,
    sent_ms: u64,
}

/// The longest time for which entries or a commit notice wait, if no client of the follower does.
const PATIENCE_MS: u64 = 10;

/// An output for one follower.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outgoing {
    /// An append.
    Entries { prev: Position, entries: Vec<Entry> },
    /// A new commit index.
    Commit(Index),
    /// A request to read entries from this index on.
    Read(Index),
    /// A request to read a snapshot chunk and then send it.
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
            allows_delay: false,
            awaited: Index(0),
            reads_until_ms: 0,
            held_ms: None,
            latency: Latency::default(),
            took_ms: 0,
            undelivered_ms: 0,
            linked_ms: 0,
            fetched: Fetched::default(),
            round: 0,
            contact_ms: now_ms,
            state: State::Probe { sent_ms: None },
        }
    }

    pub(super) fn match_index(&self) -> Index {
        self.match_index
    }

    /// Returns the last entry that was sent, if the follower will acknowledge it in a moment.
    pub(super) fn expected_index(&self, now_ms: u64) -> Option<Index> {
        let State::Replicate(pipeline) = &self.state else { return None };
        self.latency.is_prompt(pipeline.oldest_ms(), now_ms).then_some(self.next_index.prev())
    }

    /// Makes new entries wait for a larger append, if they may. Returns whether they do.
    pub(super) fn hold(&mut self, log: &Log, now_ms: u64) -> bool {
        let may_wait = self.may_wait()
            && now_ms >= self.reads_until_ms
            && matches!(self.state, State::Replicate(_))
            && self.next_index <= log.last_index()
            && !log.is_stored(self.next_index);
        self.held_ms = may_wait.then(|| self.held_ms.unwrap_or(now_ms));
        self.held_ms.is_some_and(|since_ms| now_ms < since_ms + PATIENCE_MS)
    }

    /// Returns whether appends or a snapshot chunk were sent on the present link, and are unanswered.
    pub(super) fn is_sending(&self) -> bool {
        match &self.state {
            State::Probe { .. } => false,
            State::Replicate(pipeline) => !pipeline.flights.is_empty(),
            State::Snapshot(transfer) => transfer.is_sending(),
        }
    }

    /// Returns whether an append is unacknowledged for much longer than the last one was. A write may queue behind
    /// another, and then takes twice as long.
    pub(super) fn is_overdue(&self, timing: &Timing, now_ms: u64) -> bool {
        let State::Replicate(pipeline) = &self.state else { return false };
        let limit_ms = 2 * self.took_ms + timing.reply_ms();
        pipeline.oldest_ms().is_some_and(|sent_ms| now_ms >= sent_ms + limit_ms)
    }

    /// Returns whether the follower is not catching up: all committed entries are sent, or await its turn.
    pub(super) fn is_current(&self, log: &Log) -> bool {
        matches!(self.state, State::Replicate(_))
            && (self.is_held() || log.commit() < self.next_index)
    }

    /// Returns whether the follower needs data that only the leader's disk has.
    pub(super) fn needs_disk(&self, log: &Log) -> bool {
        match &self.state {
            State::Probe { .. } => false,
            State::Replicate(it) => it.flights.is_empty() && log.is_stored(self.next_index),
            State::Snapshot(transfer) => transfer.needs_disk(),
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.held_ms.is_some()
    }

    /// Returns when the entries or the commit notice that wait are due.
    pub(super) fn deadline_ms(&self, log: &Log) -> Option<u64> {
        match self.held_ms {
            Some(since_ms) => Some(since_ms + PATIENCE_MS),
            None if self.next_index <= log.last_index() => None,
            None => self.notice_ms(log).or_else(|| self.early_notice_ms(log)),
        }
    }

    pub(super) fn contact_ms(&self) -> u64 {
        self.contact_ms
    }

    /// Returns the first entry that the follower needs, after any snapshot in transfer, unless it is silent.
    /// One that catches up is busy, and has much to lose, so it may be silent for longer.
    pub(super) fn first_needed(&self, log: &Log, timing: &Timing, now_ms: u64) -> Option<Index> {
        let (last, catches_up) = match &self.state {
            State::Snapshot(transfer) => (transfer.meta.index, true),
            State::Replicate(_) => (self.match_index, log.is_stored(self.next_index)),
            State::Probe { .. } => (self.match_index, false),
        };
        let patience_ms = if catches_up { timing.link_ms() } else { timing.election_ms() };
        (now_ms - self.contact_ms < patience_ms).then_some(last.next())
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    pub(super) fn state(&self) -> ProgressState {
        match self.state {
            State::Probe { .. } => ProgressState::Probe,
            State::Replicate(_) => ProgressState::Replicate,
            State::Snapshot(_) => ProgressState::Snapshot,
        }
    }

    /// Records that the follower sent a message.
    pub(super) fn contacted(&mut self, now_ms: u64) {
        self.contact_ms = now_ms;
    }

    /// Records the answer to heartbeat `round`. An older one changes nothing.
    pub(super) fn confirmed(&mut self, round: u64) {
        self.round = self.round.max(round);
    }

    /// Returns the next output that may be sent now. Callers repeat the call until it is `None`.
    pub(super) fn next(&mut self, log: &Log, config: &Config, now_ms: u64) -> Option<Outgoing> {
        self.held_ms = None;
        match &mut self.state {
            State::Snapshot(_) | State::Probe { sent_ms: Some(_) } => None,
            State::Probe { sent_ms: None } => {
                Some(self.send_probe(log, Some(config.max_append_bytes), now_ms))
            }
            State::Replicate(pipeline) => {
                if self.next_index > log.last_index() {
                    return self.next_notice(log, now_ms);
                }
                let Some(prev) = log.position(self.next_index.prev()) else {
                    return Some(self.start_snapshot(log));
                };

                let entries = if !log.is_stored(self.next_index) {
                    self.fetched.clear();
                    pipeline.fitting(log.from(self.next_index), config)?
                } else if self.fetched.begin_read(self.next_index) {
                    return Some(Outgoing::Read(self.next_index));
                } else {
                    pipeline.fitting(self.fetched.from(self.next_index), config)?
                };

                let last = entries.last().expect("there is an entry to send").index();
                pipeline.depart(last, entries.iter().map(Entry::len_bytes).sum(), now_ms);
                self.next_index = last.next();
                self.note_sent_commit(log.commit().min(last), now_ms);
                Some(Outgoing::Entries { prev, entries })
            }
        }
    }

    /// Takes the entries that were read from `first` on. Without any, starts a snapshot transfer if
    /// that helps, or else tries again later.
    pub(super) fn entries_read(
        &mut self,
        first: Index,
        entries: Vec<Entry>,
        log: &Log,
        now_ms: u64,
    ) -> Option<Outgoing> {
        let has_failed = entries.is_empty()
            && first == self.next_index
            && matches!(self.state, State::Replicate(_));
        self.fetched.fill(entries);
        if has_failed && first <= log.snapshot().index {
            return Some(self.start_snapshot(log));
        } else if has_failed {
            self.probe(first, Some(now_ms));
        }
        None
    }

    fn may_wait(&self) -> bool {
        self.allows_delay && self.awaited <= self.sent_commit
    }

    /// Returns the commit notice that is due, for a follower to which all entries were sent.
    fn next_notice(&mut self, log: &Log, now_ms: u64) -> Option<Outgoing> {
        let is_due = |due_ms: u64| due_ms <= now_ms;
        if self.early_notice_ms(log).is_some_and(is_due) {
            self.note_sent_commit(log.commit(), now_ms);
            self.ask_pipeline(log)
        } else if self.notice_ms(log).is_some_and(is_due) {
            self.note_sent_commit(log.commit().min(self.match_index), now_ms);
            Some(Outgoing::Commit(self.sent_commit))
        } else {
            None
        }
    }

    /// Returns when the follower must learn of the commit of entries that it has acknowledged.
    fn notice_ms(&self, log: &Log) -> Option<u64> {
        let is_needed = matches!(self.state, State::Replicate(_))
            && log.commit().min(self.match_index) > self.sent_commit;
        is_needed.then_some(if self.may_wait() { self.sent_commit_ms + PATIENCE_MS } else { 0 })
    }

    /// Returns the same for entries that it has not. That notice costs a reply, so a prompt follower gets none.
    fn early_notice_ms(&self, log: &Log) -> Option<u64> {
        let State::Replicate(pipeline) = &self.state else { return None };
        if self.may_wait() || log.commit() <= self.sent_commit.max(self.match_index) {
            return None;
        }
        Some(self.latency.expected_until_ms(pipeline.oldest_ms()?))
    }

    /// Returns an append without entries that follows all entries sent. Its answer shows whether an
    /// append was lost, and it carries the commit index. Returns `None` outside of `Replicate`.
    pub(super) fn ask_pipeline(&self, log: &Log) -> Option<Outgoing> {
        let State::Replicate(_) = self.state else { return None };
        let prev = log.position(self.next_index.prev())?;
        Some(Outgoing::Entries { prev, entries: Vec::new() })
    }

    /// Records that the follower's log is durable up to `index`.
    pub(super) fn appended(&mut self, index: Index, now_ms: u64) {
        if index > self.match_index {
            self.match_index = index;
            self.undelivered_ms = 0;
        }
        match &mut self.state {
            State::Probe { .. } => self.replicate(),
            State::Replicate(pipeline) => {
                if let Some(took_ms) = pipeline.arrive(index, now_ms) {
                    self.latency.record(took_ms);
                    self.took_ms = took_ms;
                }
                self.next_index = self.next_index.max(index.next());
            }
            State::Snapshot(transfer) => {
                if index >= transfer.meta.index {
                    self.replicate();
                }
            }
        }
    }

    /// Handles a rejected append. The follower's log does not hold the entry at `prev_index` and
    /// cannot match the leader's after `hint`.
    pub(super) fn rejected(&mut self, prev_index: Index, hint: Position, log: &Log) {
        let is_stale = match &self.state {
            State::Probe { .. } => prev_index != self.next_index.prev(),
            State::Replicate(_) => prev_index <= self.match_index,
            State::Snapshot(_) => true,
        };
        if is_stale {
            return;
        }
        // If the hint is before the leader's first entry, `next` starts a snapshot transfer.
        let agreed = if hint.index < log.first_index().prev() {
            hint.index
        } else {
            log.last_not_above(hint).index
        };
        self.probe(agreed.next().min(prev_index), None);
    }

    /// Handles a heartbeat reply. Retries a probe, append or chunk whose answer is overdue.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        heartbeat: u64,
        log: &Log,
        config: &Config,
        now_ms: u64,
    ) -> Option<Outgoing> {
        let is_over = |since_ms: u64, limit_ms| now_ms >= since_ms.saturating_add(limit_ms);
        match &mut self.state {
            State::Probe { sent_ms } => {
                sent_ms.take_if(|sent_ms| is_over(*sent_ms, config.timing.heartbeat_ms()))?;
                // The first probe may still be on a thin link, or wait for a slow or full disk.
                Some(self.send_probe(log, None, now_ms))
            }
            State::Replicate(pipeline) => {
                let is_late = !pipeline.flights.is_empty()
                    && is_over(pipeline.progress_ms, config.timing.heartbeat_ms());
                if !is_late {
                    return None;
                }
                pipeline.progress_ms = now_ms;
                self.ask_pipeline(log)
            }
            State::Snapshot(transfer) => {
                transfer.on_heartbeat_reply(heartbeat, &config.timing, now_ms);
                transfer.next()
            }
        }
    }

    /// Handles a broken link: all messages in flight are lost.
    pub(super) fn lost(&mut self, log: &Log, now_ms: u64) {
        self.allows_delay = false;
        match &mut self.state {
            // A new leader knows no match yet. Going back must not start a needless snapshot.
            State::Probe { sent_ms } if log.position(self.match_index).is_none() => {
                *sent_ms = Some(now_ms);
            }
            State::Probe { .. } | State::Replicate(_) => {
                self.probe(self.match_index.next(), Some(now_ms));
            }
            State::Snapshot(transfer) => transfer.lost(),
        }
    }

    /// Returns the transfer, if it waits for the read of this chunk.
    pub(super) fn awaiting(&mut self, meta: &SnapshotMeta, offset: u64) -> Option<&mut Chunks> {
        let State::Snapshot(transfer) = &mut self.state else { return None };
        transfer.awaits(meta, offset).then_some(transfer)
    }

    /// Handles a deleted snapshot file: sends the newest snapshot if it is another, else probes.
    pub(super) fn chunk_gone(
        &mut self,
        meta: &SnapshotMeta,
        log: &Log,
        now_ms: u64,
    ) -> Option<Outgoing> {
        if log.snapshot().index > meta.index {
            return Some(self.start_snapshot(log));
        }
        self.probe(self.match_index.next(), Some(now_ms));
        None
    }

    /// Handles the follower's request to continue the snapshot at `offset`.
    pub(super) fn chunk_acked(
        &mut self,
        index: Index,
        offset: u64,
        config: &Config,
        now_ms: u64,
    ) -> Option<Outgoing> {
        let State::Snapshot(transfer) = &mut self.state else { return None };
        if transfer.meta.index == index && transfer.acked(offset, &config.timing, now_ms) {
            self.undelivered_ms = 0;
        }
        transfer.next()
    }

    fn probe(&mut self, next_index: Index, sent_ms: Option<u64>) {
        self.next_index = next_index.max(self.match_index.next());
        self.sent_commit = Index(0);
        self.state = State::Probe { sent_ms };
    }

    /// Returns a probe with at least one entry and up to `max_bytes` of them, or without entries if that
    /// is `None` or they are on disk. Starts a snapshot transfer if the next entry was compacted.
    fn send_probe(&mut self, log: &Log, max_bytes: Option<usize>, now_ms: u64) -> Outgoing {
        let Some(prev) = log.position(self.next_index.prev()) else {
            return self.start_snapshot(log);
        };
        self.state = State::Probe { sent_ms: Some(now_ms) };
        let max_bytes = max_bytes.filter(|_| !log.is_stored(self.next_index));
        let entries = max_bytes.map(|max_bytes| bounded(log.from(self.next_index), max_bytes));
        Outgoing::Entries { prev, entries: entries.unwrap_or_default() }
    }

    fn replicate(&mut self) {
        self.next_index = self.match_index.next();
        self.state = State::Replicate(Pipeline::default());
    }

    fn start_snapshot(&mut self, log: &Log) -> Outgoing {
        let (transfer, read) = Chunks::begin(log.snapshot().clone());
        self.sent_commit = Index(0);
        self.state = State::Snapshot(transfer);
        read
    }

    fn note_sent_commit(&mut self, commit: Index, now_ms: u64) {
        if commit > self.sent_commit {
            self.sent_commit = commit;
            self.sent_commit_ms = now_ms;
        }
    }
}

impl Pipeline {
    /// Returns those of `entries` that fit into the next append, or `None` if the first one must wait.
    fn fitting<'a>(
        &self,
        entries: impl Iterator<Item = &'a Entry>,
        config: &Config,
    ) -> Option<Vec<Entry>> {
        let mut entries = entries.peekable();
        let next_bytes = entries.peek()?.len_bytes();
        let room = config.max_inflight_bytes.saturating_sub(self.bytes);
        let is_open = self.flights.is_empty()
            || (self.flights.len() < config.max_inflight_appends && next_bytes <= room);
        is_open.then(|| bounded(entries, room.min(config.max_append_bytes)))
    }

    fn depart(&mut self, last: Index, bytes: usize, now_ms: u64) {
        if self.flights.is_empty() {
            self.progress_ms = now_ms;
        }
        self.flights.push_back(Flight { last, bytes, sent_ms: now_ms });
        self.bytes += bytes;
    }

    /// Returns the time at which the oldest append was sent.
    fn oldest_ms(&self) -> Option<u64> {
        self.flights.front().map(|oldest| oldest.sent_ms)
    }

    /// Removes the appends up to `index`. Returns the time that the oldest of them took.
    fn arrive(&mut self, index: Index, now_ms: u64) -> Option<u64> {
        let mut took_ms = None;
        while let Some(flight) = self.flights.pop_front_if(|flight| flight.last <= index) {
            self.bytes -= flight.bytes;
            self.progress_ms = now_ms;
            took_ms.get_or_insert(now_ms - flight.sent_ms);
        }
        took_ms
    }
}
