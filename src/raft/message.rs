//! Defines the messages that Raft servers exchange. Each message carries a term.

use std::fmt;

use bytes::Bytes;

use crate::types::{Entry, EntryKind, Index, SnapshotMeta, Term};

/// The index and term of an entry. Two logs that hold the same position are equal up to it (§5.3,
/// Log Matching).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LogPosition {
    /// The index of the entry.
    pub index: Index,
    /// The term in which a leader created the entry.
    pub term: Term,
}

impl From<&Entry> for LogPosition {
    fn from(entry: &Entry) -> LogPosition {
        LogPosition { index: entry.index(), term: entry.term() }
    }
}

/// A message between two Raft servers. Some may only be sent once the sender's state is durable;
/// see [`RaftMessage::waits_for_disk`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RaftMessage {
    /// Asks for a vote in a possible campaign (thesis §9.6). It changes no state at the receiver.
    PreVote {
        /// The term in which the sender would campaign: its current term plus one.
        term: Term,
        /// The last entry of the sender's log.
        last: LogPosition,
    },
    /// Answers a pre-vote.
    PreVoteReply {
        /// The requested term if granted, else the voter's own term.
        term: Term,
        /// Whether the voter would grant its vote.
        granted: bool,
    },
    /// Requests a vote (§5.2).
    Vote {
        /// The term of the campaign.
        term: Term,
        /// The last entry of the sender's log.
        last: LogPosition,
        /// True if the campaign is part of a leadership transfer. Voters then respond even if they
        /// have recent contact with the leader (thesis §3.10).
        transfer: bool,
    },
    /// Answers a vote request.
    VoteReply {
        /// The voter's term.
        term: Term,
        /// Whether the voter granted its vote.
        granted: bool,
    },
    /// Replicates entries (AppendEntries, §5.3). An append without entries checks whether the logs
    /// match at `prev`, and lets the follower commit up to there.
    Append {
        /// The leader's term.
        term: Term,
        /// The position before the first of `entries`.
        prev: LogPosition,
        /// The leader's commit index. It may exceed the last of `entries`.
        commit: Index,
        /// Contiguous entries that begin after `prev`.
        entries: Vec<Entry>,
    },
    /// Acknowledges entries that are durable on the follower.
    Appended {
        /// The follower's term.
        term: Term,
        /// The follower's log is durable and matches the leader's up to this index.
        match_index: Index,
    },
    /// Rejects an append because the follower's log does not hold `prev`.
    Rejected {
        /// The follower's term.
        term: Term,
        /// The index of `prev` in the rejected append.
        prev_index: Index,
        /// The follower's last position at or before `prev` whose term is at most that of `prev`.
        /// The logs cannot match after it, so the leader skips back to there for its next append.
        hint: LogPosition,
    },
    /// Maintains leadership, carries the commit index, and confirms reads.
    Heartbeat {
        /// The leader's term.
        term: Term,
        /// The commit index, limited to the follower's match index.
        commit: Index,
        /// The round number, which the reply repeats. A majority of replies confirms the reads of
        /// this and all earlier rounds (thesis §6.4).
        round: u64,
    },
    /// Answers a heartbeat and confirms that the sender still follows the leader.
    HeartbeatReply {
        /// The follower's term.
        term: Term,
        /// The round number of the heartbeat that is answered.
        round: u64,
    },
    /// Announces a new commit index when no append is due. It is not answered.
    Commit {
        /// The leader's term.
        term: Term,
        /// The commit index, limited to the follower's match index.
        commit: Index,
    },
    /// Asks the leader for the read index of a follower's batch of reads: the index that the
    /// follower must apply before it serves them (thesis §6.4).
    ReadIndex {
        /// The follower's term.
        term: Term,
        /// Identifies the follower's batch of reads. The leader repeats it in the reply, so that
        /// the follower can tell which reads are confirmed.
        batch: u64,
    },
    /// Answers a `ReadIndex` once a majority has confirmed that the sender is still the leader.
    ReadIndexReply {
        /// The leader's term.
        term: Term,
        /// The id of the follower's batch of reads, copied from the `ReadIndex` request.
        batch: u64,
        /// The read index: once the follower has applied it, it may serve the linearizable reads
        /// that it asked about.
        index: Index,
    },
    /// Makes the target of a leadership transfer campaign at once (thesis §3.10).
    TimeoutNow {
        /// The leader's term.
        term: Term,
    },
    /// Sends a chunk of a snapshot (§7).
    SnapshotChunk {
        /// The leader's term.
        term: Term,
        /// The snapshot's metadata.
        meta: Box<SnapshotMeta>,
        /// The offset of `data` in the snapshot's file.
        offset: u64,
        /// At most [`MAX_SNAPSHOT_CHUNK_BYTES`](super::MAX_SNAPSHOT_CHUNK_BYTES) bytes.
        data: Bytes,
        /// Whether this is the last chunk of the file.
        last: bool,
    },
    /// Acknowledges snapshot chunks, and names the next offset that the follower needs. The last
    /// chunk is answered with [`RaftMessage::Appended`] instead, once the snapshot is installed.
    SnapshotAck {
        /// The follower's term.
        term: Term,
        /// The snapshot's index.
        index: Index,
        /// The follower holds all bytes before this offset.
        offset: u64,
    },
    /// Reports the current term to a leader or candidate of an older term, so that it steps down.
    NewerTerm {
        /// The sender's term.
        term: Term,
    },
}

impl RaftMessage {
    /// The special round number of a heartbeat that tests whether entries reach a follower. Unlike
    /// normal heartbeats, it is sent on the same connection as the entries and behind them, so its
    /// reply proves that they arrived. That reply confirms no ReadIndex request.
    pub(super) const DELIVERY_CHECK_ROUND: u64 = 0;

    /// Returns the term that the message carries.
    #[must_use]
    pub fn term(&self) -> Term {
        match *self {
            RaftMessage::PreVote { term, .. }
            | RaftMessage::PreVoteReply { term, .. }
            | RaftMessage::Vote { term, .. }
            | RaftMessage::VoteReply { term, .. }
            | RaftMessage::Append { term, .. }
            | RaftMessage::Appended { term, .. }
            | RaftMessage::Rejected { term, .. }
            | RaftMessage::Heartbeat { term, .. }
            | RaftMessage::HeartbeatReply { term, .. }
            | RaftMessage::Commit { term, .. }
            | RaftMessage::ReadIndex { term, .. }
            | RaftMessage::ReadIndexReply { term, .. }
            | RaftMessage::TimeoutNow { term }
            | RaftMessage::SnapshotChunk { term, .. }
            | RaftMessage::SnapshotAck { term, .. }
            | RaftMessage::NewerTerm { term } => term,
        }
    }

    /// Returns whether the message may be sent only once the sender's state is durable: it reveals
    /// a term, a vote, stored entries or snapshot bytes that a crash must not undo.
    ///
    /// Appends do not wait: a leader sends its entries at once, and counts itself towards the
    /// majority when they are durable (thesis §10.2.1). Heartbeat replies do not wait either. They
    /// only state that the sender has not voted in a later term, and a vote is never sent before it
    /// is durable.
    #[must_use]
    pub fn waits_for_disk(&self) -> bool {
        match self {
            RaftMessage::Vote { .. }
            | RaftMessage::VoteReply { .. }
            | RaftMessage::Appended { .. }
            | RaftMessage::SnapshotAck { .. } => true,
            RaftMessage::PreVote { .. }
            | RaftMessage::PreVoteReply { .. }
            | RaftMessage::Append { .. }
            | RaftMessage::Rejected { .. }
            | RaftMessage::Heartbeat { .. }
            | RaftMessage::HeartbeatReply { .. }
            | RaftMessage::Commit { .. }
            | RaftMessage::ReadIndex { .. }
            | RaftMessage::ReadIndexReply { .. }
            | RaftMessage::TimeoutNow { .. }
            | RaftMessage::SnapshotChunk { .. }
            | RaftMessage::NewerTerm { .. } => false,
        }
    }

    /// Returns whether this message makes an `earlier` one redundant: both are append
    /// acknowledgements of the same term, and this one acknowledges at least as much.
    #[must_use]
    pub fn covers(&self, earlier: &RaftMessage) -> bool {
        match (self, earlier) {
            (
                RaftMessage::Appended { term, match_index },
                RaftMessage::Appended { match_index: earlier_index, .. },
            ) => *term == earlier.term() && match_index >= earlier_index,
            _ => false,
        }
    }

    /// Returns whether the message is time-critical, and should bypass the entries and snapshot
    /// chunks that are queued for its receiver.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        match self {
            RaftMessage::Heartbeat { round, .. } => *round != RaftMessage::DELIVERY_CHECK_ROUND,
            RaftMessage::PreVote { .. }
            | RaftMessage::PreVoteReply { .. }
            | RaftMessage::Vote { .. }
            | RaftMessage::VoteReply { .. }
            | RaftMessage::HeartbeatReply { .. }
            | RaftMessage::ReadIndex { .. }
            | RaftMessage::ReadIndexReply { .. }
            | RaftMessage::NewerTerm { .. } => true,
            RaftMessage::Append { .. }
            | RaftMessage::Appended { .. }
            | RaftMessage::Rejected { .. }
            | RaftMessage::Commit { .. }
            | RaftMessage::TimeoutNow { .. }
            | RaftMessage::SnapshotChunk { .. }
            | RaftMessage::SnapshotAck { .. } => false,
        }
    }

    /// Returns whether the message is a pre-vote request or a granted pre-vote. These carry a term
    /// that the candidate has not entered yet, so the receiver must not adopt it.
    pub(super) fn has_future_term(&self) -> bool {
        matches!(
            self,
            RaftMessage::PreVote { .. } | RaftMessage::PreVoteReply { granted: true, .. }
        )
    }

    /// Returns whether the message is a vote request that is not part of a leadership transfer.
    pub(super) fn is_non_transfer_vote_request(&self) -> bool {
        matches!(self, RaftMessage::Vote { transfer: false, .. })
    }

    /// Returns whether only a leader or a candidate sends this message. If its term is outdated,
    /// the receiver responds with the current term so that the sender steps down.
    pub(super) fn is_from_leader_or_candidate(&self) -> bool {
        match self {
            RaftMessage::Vote { .. }
            | RaftMessage::Append { .. }
            | RaftMessage::Heartbeat { .. }
            | RaftMessage::Commit { .. }
            | RaftMessage::SnapshotChunk { .. } => true,
            RaftMessage::PreVote { .. }
            | RaftMessage::PreVoteReply { .. }
            | RaftMessage::VoteReply { .. }
            | RaftMessage::Appended { .. }
            | RaftMessage::Rejected { .. }
            | RaftMessage::HeartbeatReply { .. }
            | RaftMessage::ReadIndex { .. }
            | RaftMessage::ReadIndexReply { .. }
            | RaftMessage::TimeoutNow { .. }
            | RaftMessage::SnapshotAck { .. }
            | RaftMessage::NewerTerm { .. } => false,
        }
    }
}

impl LogPosition {
    /// Returns whether a log that ends at this position is at least as up-to-date as one that ends
    /// at `other` (§5.4.1).
    pub(super) fn is_up_to_date_with(self, other: LogPosition) -> bool {
        (self.term, self.index) >= (other.term, other.index)
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Formats the message on one line, for traces and golden scripts.
impl fmt::Display for RaftMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RaftMessage::PreVote { term, last } => write!(f, "PreVote t{term} last={last}"),
            RaftMessage::PreVoteReply { term, granted } => {
                write!(f, "PreVoteReply t{term} {}", vote_text(*granted))
            }
            RaftMessage::Vote { term, last, transfer } => {
                write!(f, "Vote t{term} last={last}{}", if *transfer { " transfer" } else { "" })
            }
            RaftMessage::VoteReply { term, granted } => {
                write!(f, "VoteReply t{term} {}", vote_text(*granted))
            }
            RaftMessage::Append { term, prev, commit, entries } => {
                write!(f, "Append t{term} prev={prev} commit={commit} [")?;
                fmt_entries(f, entries)?;
                f.write_str("]")
            }
            RaftMessage::Appended { term, match_index } => {
                write!(f, "Appended t{term} match={match_index}")
            }
            RaftMessage::Rejected { term, prev_index, hint } => {
                write!(f, "Rejected t{term} prev={prev_index} hint={hint}")
            }
            RaftMessage::Heartbeat { term, commit, round } => {
                write!(f, "Heartbeat t{term} commit={commit} round={round}")
            }
            RaftMessage::HeartbeatReply { term, round } => {
                write!(f, "HeartbeatReply t{term} round={round}")
            }
            RaftMessage::Commit { term, commit } => write!(f, "Commit t{term} commit={commit}"),
            RaftMessage::ReadIndex { term, .. } => write!(f, "ReadIndex t{term}"),
            RaftMessage::ReadIndexReply { term, index, .. } => {
                write!(f, "ReadIndexReply t{term} index={index}")
            }
            RaftMessage::TimeoutNow { term } => write!(f, "TimeoutNow t{term}"),
            RaftMessage::SnapshotChunk { term, meta, offset, data, last } => {
                let end = offset + data.len() as u64;
                write!(f, "SnapshotChunk t{term} {}@{} ", meta.index, meta.term)?;
                write!(f, "bytes={offset}..{end}{}", if *last { " last" } else { "" })
            }
            RaftMessage::SnapshotAck { term, index, offset } => {
                write!(f, "SnapshotAck t{term} snapshot={index} offset={offset}")
            }
            RaftMessage::NewerTerm { term } => write!(f, "NewerTerm t{term}"),
        }
    }
}

fn vote_text(granted: bool) -> &'static str {
    if granted { "granted" } else { "refused" }
}

fn fmt_entries(f: &mut fmt::Formatter<'_>, entries: &[Entry]) -> fmt::Result {
    for (nth, entry) in entries.iter().enumerate() {
        let gap = if nth == 0 { "" } else { " " };
        let kind = match entry.kind() {
            EntryKind::Noop => "noop",
            EntryKind::Commands => "",
            EntryKind::Configuration => "conf",
        };
        write!(f, "{gap}{}@{}{kind}", entry.index(), entry.term())?;
    }
    Ok(())
}
