//! Raft consensus: replicates one log on a majority of servers, despite crashes and lost messages.
//!
//! This is the algorithm of Ongaro and Ousterhout, "In Search of an Understandable Consensus
//! Algorithm" (2014; cited as §), with the extensions of Ongaro's dissertation "Consensus: Bridging
//! Theory and Practice" (2014; cited as thesis §). It is a state machine without a clock, a disk or
//! a network. Inputs are method calls that carry the time; outputs are collected in a [`Ready`].
//!
//! ```text
//!   tick, step, propose, read_index ...            +------+   entries, term, vote -> disk
//!   ------------------------------------> Raft --> |Ready |   messages ------------> peers
//!   persisted, snapshot_installed ...              +------+   committed entries ---> state machine
//! ```
//!
//! The driver is the calling code. After each input it executes Readys until there are none, in the
//! order that `ready` documents. It calls `tick` no later than `next_deadline_ms`.
//!
//! # How it works
//! Time is divided into *terms*. Each term has at most one leader, because a server votes once a
//! term, durably, and a leader needs the votes of a majority. The leader appends proposals to its
//! log and sends them to the followers. An entry of the current term is *committed*, with all
//! entries before it, when a majority has stored it durably. Every later leader has it, because
//! voters reject a candidate whose log is less up-to-date than their own. All servers apply the
//! committed entries in the same order.
//!
//! ```text
//!                   election timeout        pre-votes of majority   votes of majority
//!     +----------+ ----------------> +--------------+ ---> +-----------+ ---> +--------+
//!     | Follower |                   | PreCandidate |      | Candidate |      | Leader |
//!     +----------+ <---------------- +--------------+      +-----------+      +--------+
//!          ^        leader, newer term or rejections            |                 |
//!          +----------------------------------------------------+-----------------+
//!           newer term; leader only: no majority, undelivered entries, stalled disk, or removal
//! ```
//!
//! - `election`: pre-votes, votes, leader stickiness, check-quorum (§5.2, §5.4.1, thesis §6.2,
//!   §9.6).
//! - `liveness`: refused connections, partly received messages, and pauses of this process.
//! - `delivery`: makes a leader step down if its entries do not reach the followers.
//! - `disk_stall`: makes a leader step down if only its own disk has stalled.
//! - `replication`: the leader's pipelined appends and the commit index (§5.3, §5.4.2, thesis
//!   §10.2.1); `progress` tracks one follower, and `latency` its speed.
//! - `follower`: received appends, heartbeats and commit notifications.
//! - `membership`: joint consensus and learners (§6, thesis §4.2.1).
//! - `read_index`: linearizable reads without log entries (thesis §6.4); `spacing` limits the rate
//!   of their heartbeat rounds.
//! - `transfer`: leadership transfer (thesis §3.10); `rank` chooses the successor.
//! - `snapshot`: transfer of snapshots to followers that need compacted entries (§7);
//!   `snapshot_window` has its flow control.
//! - `check`: rejects messages that no correct member can have sent.
//! - `log`, `fetched`, `durability`, `quorum`: the log, entries read back from the disk, the
//!   durable part of the log, and majorities.
//! - `config`, `ready`, `status`: the settings, the outputs, and the state that callers can
//!   inspect.
//! - `message`, `wire`: the messages between servers, and their encoding.
//!
//! # Architecture invariants
//! There is no clock, no I/O, and no randomness except the seeded [`Prng`]. A message that a crash
//! could contradict is sent only after the state that it reports is durable:
//! [`RaftMessage::waits_for_disk`] identifies these messages, and [`Ready`] has a separate list for
//! them. Time may jump: every deadline is counted from the time at which it is set, so a long stall
//! causes one timeout, not several.
//!
//! Not implemented: sessions and exactly-once writes, which belong to the state machine (§8), and
//! leader leases (thesis §6.4.1).

mod check;
mod config;
mod delivery;
mod disk_stall;
mod durability;
mod election;
mod fetched;
mod follower;
mod latency;
mod liveness;
mod log;
mod membership;
mod message;
mod progress;
mod quorum;
mod rank;
mod read_index;
mod ready;
mod replication;
mod snapshot;
mod snapshot_window;
mod spacing;
mod status;
mod transfer;
pub mod wire;

#[cfg(any(test, feature = "searches"))]
pub mod testing;

use std::collections::BTreeMap;

pub use check::ImpossibleMessage;
pub use config::{
    Config, MAX_COMMITTED_BYTES, MAX_PENDING_ENTRY_BYTES, MAX_PENDING_READS,
    MAX_SNAPSHOT_CHUNK_BYTES, RecoveredRaftState,
};
pub use membership::ConfChangeError;
pub use message::{LogPosition, RaftMessage};
pub use progress::ProgressState;
pub use rank::{LeaderHealth, LeaderRank};
pub use read_index::ReadIndexError;
pub use ready::{
    ApplyLimit, LogRead, ReadLost, ReadState, Ready, ReadyNumber, SnapshotRead, SnapshotWrite,
    StepDownReason,
};
pub use replication::ProposeError;
pub use spacing::BatchSpacing;
pub use status::{PeerStatus, RaftStatus, RaftSummary, RoleName};
pub use transfer::TransferError;

use disk_stall::DiskStallDetector;
use durability::DurabilityTracker;
use election::{CandidateState, CompetingCandidates, VoteTracker};
use log::RaftLog;
use progress::Progress;
use read_index::{ForwardedReads, ReadRounds};
use snapshot::IncomingSnapshot;
use status::RecentCommits;
use transfer::LeaderTransfer;

use crate::prng::Prng;
use crate::types::{Entry, HardState, Index, NodeId, SnapshotMeta, Term};

/// The Raft state machine of one server.
#[derive(Clone, Debug)]
pub struct Raft {
    config: Config,
    prng: Prng,
    /// The latest time passed to any call, in ms. It never decreases.
    now_ms: u64,
    /// The current term and vote. The term never falls, and the vote is set at most once a term.
    hard_state: HardState,
    /// The term and vote that were last returned in a Ready to be written to disk.
    submitted_hard_state: HardState,
    role: RaftRole,
    /// The leader of the current term, if known.
    leader: Option<NodeId>,
    /// The time of the last message from the leader.
    leader_contact_ms: u64,
    /// The term of the last message from a leader; `None` if there has been none since the start.
    leader_contact_term: Option<Term>,
    /// Until this time, a failed pre-vote is retried after about two round trips instead of an
    /// election timeout, to replace a crashed leader quickly. It is set when a connection to the
    /// leader is refused, which shows that its process is dead.
    fast_election_until_ms: u64,
    /// The time at which this server voted for another server. It is cleared by contact with a
    /// leader and by a new term. For a while after voting, this server grants no pre-vote, so that
    /// the election can finish.
    voted_at_ms: Option<u64>,
    /// The term that this server recovered from its disk when it started. While it is still in this
    /// term and has heard from no leader, its election timeout is capped, so that the first
    /// election is not delayed.
    startup_term: Term,
    /// The time at which a server that is not the leader starts a new pre-vote.
    election_deadline_ms: u64,
    /// Before this time, the server takes no part in elections: it starts no pre-vote, and grants
    /// neither votes nor pre-votes. The caller sets it with `abstain_until`.
    abstains_until_ms: u64,
    /// True if this server is a learner and has rejected a pre-vote because its own log has a newer
    /// term. The candidate may be unable to win without that vote, so this learner campaigns at its
    /// next election deadline.
    blocks_election: bool,
    competitors: CompetingCandidates,
    /// The health and priority of each voter, which decide the preferred leader.
    ranks: BTreeMap<NodeId, LeaderRank>,
    log: RaftLog,
    durability: DurabilityTracker,
    /// The snapshot being received.
    incoming_snapshot: Option<IncomingSnapshot>,
    /// The last received snapshot that the driver rejected, until its transfer is retried.
    rejected_snapshot: Option<snapshot::RejectedSnapshot>,
    apply_limit: ApplyLimit,
    /// Reads that this server forwards to the leader.
    forwarded_reads: ForwardedReads,
    /// The number of the last Ready that was returned to the driver.
    last_ready_number: ReadyNumber,
    /// The outputs collected for the next Ready.
    outbox: Ready,
}

/// The role of a server in its term. Learners are followers without a vote in the configuration.
#[derive(Clone, Debug)]
enum RaftRole {
    Follower,
    PreCandidate(VoteTracker),
    Candidate(CandidateState),
    Leader(Box<LeaderState>),
}

/// The state that only a leader has.
#[derive(Clone, Debug)]
struct LeaderState {
    /// The replication progress of all other members. A removed member stays until its removal is
    /// committed.
    progress: BTreeMap<NodeId, Progress>,
    /// The index of the no-op entry that begins this leader's term. Earlier entries are not
    /// committed by counting replicas (§5.4.2). Until this entry commits, the leader's commit index
    /// may be lower than that of the previous leader.
    term_start: Index,
    /// The entries up to this index are both committed and durable on this server. Those after it
    /// make up `pending_entry_bytes`, which limits new proposals.
    durable_commit: Index,
    /// The total size of the entries that are uncommitted or not yet durable on this server.
    /// Proposals are rejected when it would exceed [`MAX_PENDING_ENTRY_BYTES`].
    pending_entry_bytes: usize,
    /// The time of the next periodic heartbeat. The extra heartbeats that confirm reads do not
    /// postpone it, because the leader's periodic checks must also run under constant reads.
    heartbeat_deadline_ms: u64,
    recent_commits: RecentCommits,
    reads: ReadRounds,
    transfer: Option<LeaderTransfer>,
    /// The targets of recent leadership transfers that failed, each with the time of the failure.
    /// The next transfer prefers another target.
    failed_transfers: BTreeMap<NodeId, u64>,
    disk_stall: DiskStallDetector,
}

impl Raft {
    /// Starts a server with the state recovered from its disk.
    ///
    /// # Panics
    /// When the settings are invalid, or entries after the snapshot are missing.
    #[must_use]
    pub fn new(config: Config, recovered: RecoveredRaftState, now_ms: u64) -> Raft {
        config.validate();
        let log = RaftLog::recover(recovered.snapshot, recovered.stored, recovered.entries);
        let mut prng = Prng::new(config.seed);

        let mut raft = Raft {
            now_ms,
            hard_state: recovered.hard_state,
            submitted_hard_state: recovered.hard_state,
            role: RaftRole::Follower,
            leader: None,
            leader_contact_ms: now_ms,
            leader_contact_term: None,
            fast_election_until_ms: 0,
            voted_at_ms: None,
            startup_term: recovered.hard_state.term,
            election_deadline_ms: now_ms,
            abstains_until_ms: 0,
            blocks_election: false,
            competitors: CompetingCandidates::default(),
            ranks: BTreeMap::new(),
            durability: DurabilityTracker::recovered(recovered.hard_state, log.last_index()),
            log,
            incoming_snapshot: None,
            rejected_snapshot: None,
            apply_limit: ApplyLimit::Durable,
            forwarded_reads: ForwardedReads::new(prng.next_u64()),
            last_ready_number: ReadyNumber(0),
            outbox: Ready::default(),
            config,
            prng,
        };

        // A crash may have left entries of a new term on disk before the hard state with that term
        // was written.
        raft.enter_term(raft.log.last().term);

        // A sole voter keeps its expired deadline, so it elects itself at the first tick.
        if !raft.is_sole_voter() {
            raft.reset_election_deadline();
        }
        raft
    }

    /// Returns the latest time at which [`tick`](Raft::tick) must be called.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        match &self.role {
            RaftRole::Leader(leader) => {
                let delayed =
                    leader.progress.values().filter_map(|progress| progress.deadline_ms(&self.log));
                let round_ms = leader.reads.deadline_ms(self.now_ms);
                delayed.fold(leader.heartbeat_deadline_ms.min(round_ms), u64::min)
            }
            RaftRole::Follower | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                let expiry_ms = self.forwarded_reads.expiry_ms(self.read_timeout_ms());
                let election_ms = self.election_deadline_ms.max(self.abstains_until_ms);
                expiry_ms.map_or(election_ms, |ms| ms.min(election_ms))
            }
        }
    }

    /// Handles timeouts that are due. Calls may come early, late or with long gaps.
    pub fn tick(&mut self, now_ms: u64) {
        self.advance_clock(now_ms);
        self.config.timing.decay(self.now_ms);
        match self.role {
            RaftRole::Leader(_) => self.tick_leader(),
            RaftRole::Follower | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                self.expire_forwarded_reads();
                self.tick_election();
            }
        }
    }

    /// Handles a message. It may be old, repeated, out of order, or from a non-member.
    ///
    /// # Errors
    /// When no correct member can have sent the message. The message then has no effect, with one
    /// exception: a term that is too far ahead raises this server's term by the maximum step, so
    /// that servers with distant terms eventually converge.
    pub fn step(
        &mut self,
        from: NodeId,
        message: RaftMessage,
        now_ms: u64,
    ) -> Result<(), ImpossibleMessage> {
        self.advance_clock(now_ms);

        if let Err(error) = self.validate_message(from, &message) {
            if let ImpossibleMessage::Term { .. } = error {
                self.accept_term(from, &message);
            }
            return Err(error);
        }

        if from == self.config.id || !self.accept_term(from, &message) {
            return Ok(());
        }

        // Record the contact for check-quorum. A pre-vote request does not count, because it shows
        // that its sender no longer receives this leader's messages.
        if let RaftRole::Leader(leader) = &mut self.role
            && !message.has_future_term()
            && let Some(progress) = leader.progress.get_mut(&from)
        {
            progress.record_contact(self.now_ms);
        }

        match message {
            RaftMessage::PreVote { term, last } => self.on_pre_vote(from, term, last),
            RaftMessage::PreVoteReply { term, granted } => {
                self.on_pre_vote_reply(from, term, granted)
            }
            RaftMessage::Vote { last, .. } => self.on_vote(from, last),
            RaftMessage::VoteReply { granted, .. } => self.on_vote_reply(from, granted),
            RaftMessage::Append { prev, commit, entries, .. } => {
                self.on_append(from, prev, commit, entries);
            }
            RaftMessage::Appended { match_index, .. } => self.on_appended(from, match_index),
            RaftMessage::Rejected { prev_index, hint, .. } => {
                self.on_rejected(from, prev_index, hint)
            }
            RaftMessage::Heartbeat { commit, round, .. } => self.on_heartbeat(from, commit, round),
            RaftMessage::HeartbeatReply { round, .. } => self.on_heartbeat_reply(from, round),
            RaftMessage::Commit { commit, .. } => self.on_commit(from, commit),
            RaftMessage::ReadIndex { batch, .. } => self.on_read_index(from, batch),
            RaftMessage::ReadIndexReply { batch, index, .. } => {
                self.on_read_index_reply(batch, index)
            }
            RaftMessage::TimeoutNow { .. } => self.on_timeout_now(from),
            RaftMessage::SnapshotChunk { meta, offset, data, last, .. } => {
                self.on_snapshot_chunk(from, SnapshotWrite { meta: *meta, offset, data, last });
            }
            RaftMessage::SnapshotAck { index, offset, .. } => {
                self.on_snapshot_ack(from, index, offset)
            }
            RaftMessage::NewerTerm { .. } => {}
        }
        Ok(())
    }

    /// Returns the collected outputs, or `None` if there are none. Appends, and the heartbeats that
    /// confirm reads, are only created here. So all proposals and reads since the previous call are
    /// batched into the same messages.
    #[must_use]
    pub fn ready(&mut self) -> Option<Ready> {
        self.start_read_round();
        self.forward_reads();
        self.replicate();

        // Collect the entries to apply before marking the new entries as submitted to the disk, so
        // that no entry is first written and applied by the same Ready. The caller may allow
        // applying entries that are not durable yet, but it decided that before it saw the new
        // entries.
        self.collect_committed();
        self.outbox.entries = self.log.take_unsubmitted();
        if self.hard_state != self.submitted_hard_state {
            self.outbox.hard_state = Some(self.hard_state);
            self.submitted_hard_state = self.hard_state;
        }
        if self.outbox.is_empty() {
            return None;
        }

        self.log.assert_order(self.durability.index());
        self.last_ready_number = ReadyNumber(self.last_ready_number.0 + 1);
        let ready = Ready { number: self.last_ready_number, ..std::mem::take(&mut self.outbox) };
        if ready.must_sync() {
            let last = self.log.last_index();
            self.durability.submit(ready.number, ready.hard_state, last, self.now_ms);
        }
        Some(ready)
    }

    /// Adds the next committed entries to the outputs, and requests a disk read if the entries to
    /// apply are not in memory.
    fn collect_committed(&mut self) {
        if self.is_installing() {
            // A snapshot from the leader is about to replace the state machine's contents, so hand
            // out no entries to apply until it is installed.
            return;
        }

        let durable = self.durability.index();
        self.outbox.committed =
            self.log.take_committed(self.apply_limit, durable, MAX_COMMITTED_BYTES);
        if let Some(first) = self.log.begin_read() {
            self.outbox.log_reads.push(LogRead { to: self.config.id, first });
        }
    }

    /// Sets which committed entries later Readys may return to be applied: none, only those that
    /// are durable on this server, or also those that it is still writing. The initial limit is
    /// [`ApplyLimit::Durable`].
    pub fn set_apply_limit(&mut self, limit: ApplyLimit) {
        self.apply_limit = limit;
    }

    /// Records that every Ready up to `number` is durable.
    ///
    /// # Panics
    /// When no Ready with that `number` has been returned yet.
    pub fn persisted(&mut self, number: ReadyNumber, now_ms: u64) {
        self.advance_clock(now_ms);
        assert!(number <= self.last_ready_number, "Ready {} was never taken", number.0);
        self.durability.confirm(number, self.now_ms);
        match self.role {
            RaftRole::Candidate(_) => self.count_own_vote(),
            RaftRole::Leader(_) => {
                self.release_pending_bytes();
                self.advance_commit();
                self.advance_transfer();
            }
            RaftRole::Follower | RaftRole::PreCandidate(_) => {}
        }
    }

    /// Records a durable snapshot at `meta.index` and drops the log before `first_retained`.
    /// Retaining some entries before the snapshot lets a slow follower catch up without a snapshot
    /// transfer.
    ///
    /// # Panics
    /// When the snapshot exceeds the applied or the durable entries, or entries after it would be
    /// dropped.
    pub fn compact(&mut self, meta: SnapshotMeta, first_retained: Index) {
        self.log.compact(meta, first_retained);
        self.log.assert_order(self.durability.index());
    }

    /// Handles a broken link to or from `peer`; messages in either direction may be lost. A leader
    /// checks again how much of its log that follower has. A follower of `peer` reports the reads
    /// that it has forwarded as lost.
    pub fn on_link_broken(&mut self, peer: NodeId) {
        if self.known_leader() == Some(peer) {
            self.forwarded_reads.fail_all(&mut self.outbox.read_states);
        }
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(progress) = leader.progress.get_mut(&peer)
        {
            progress.on_link_broken(&self.log, self.now_ms);
            progress.link_reset_ms = self.now_ms;
            leader.reads.reset_fastest_peers();
        }
    }

    /// Evicts applied, durable entries from memory while the entries in memory exceed `max_bytes`.
    /// They can still be read back from the disk.
    pub fn evict(&mut self, max_bytes: usize) {
        self.log.evict(self.durability.index(), max_bytes);
    }

    /// Completes a [`LogRead`] with consecutive entries from the disk, or with none if they were
    /// deleted or are corrupt. In that case the follower that needs them is sent a snapshot, if one
    /// covers them.
    pub fn entries_read(&mut self, read: LogRead, mut entries: Vec<Entry>, now_ms: u64) {
        self.advance_clock(now_ms);
        // The log may have been truncated or compacted during the read. Keep the entries whose
        // index and term are still in the log: those are unchanged (§5.3).
        entries.truncate(
            entries.iter().take_while(|entry| self.log.contains((*entry).into())).count(),
        );

        if read.to == self.config.id {
            self.log.end_read(entries);
        } else if let RaftRole::Leader(leader) = &mut self.role
            && let Some(progress) = leader.progress.get_mut(&read.to)
        {
            let snapshot = progress.entries_read(read.first, entries, &self.log, self.now_ms);
            self.queue_action(read.to, snapshot);
        }
    }

    /// Returns whether a committed entry is not yet available to be applied on this server.
    ///
    /// `committed` is a commit index that the caller has learned elsewhere; Raft's own commit index
    /// counts too. Returns false while a snapshot is being installed, which will supply the
    /// entries.
    #[must_use]
    pub fn is_missing_committed(&self, committed: Index) -> bool {
        !self.is_installing() && committed.max(self.log.commit()) > self.available_index()
    }

    /// Returns the highest index that this server can apply without waiting for the network or a
    /// disk write: the last entry that is committed and durable, or was already returned to be
    /// applied.
    #[must_use]
    pub fn available_index(&self) -> Index {
        self.log.commit().min(self.durability.index()).max(self.log.applying())
    }

    /// Returns the index up to which the log is durable on this server.
    #[must_use]
    pub fn durable_index(&self) -> Index {
        self.durability.index()
    }

    /// Returns whether some committed entries are not yet durable on this server.
    #[must_use]
    pub fn is_disk_behind(&self) -> bool {
        self.durability.index() < self.log.commit()
    }

    /// Returns the size of the entries in memory.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.log.memory_bytes()
    }

    /// Returns the lowest index that a responsive follower still needs, so that compaction can
    /// retain it. Returns `None` if this server is not the leader or no follower is responsive.
    #[must_use]
    pub fn first_needed_index(&self) -> Option<Index> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        let needed = |progress: &Progress| {
            progress.first_needed_index(&self.log, &self.config.timing, self.now_ms)
        };
        leader.progress.values().filter_map(needed).min()
    }

    fn term(&self) -> Term {
        self.hard_state.term
    }

    fn advance_clock(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    fn send(&mut self, to: NodeId, message: RaftMessage) {
        self.outbox.send(to, message);
    }
}
