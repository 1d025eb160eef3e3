//! Defines the messages that Raft servers exchange. Each message carries a term.

use std::fmt;

use bytes::Bytes;

use crate::types::{Entry, EntryKind, Index, SnapshotMeta, Term};

/// The index and term of an entry. Two logs that hold the same position are equal up to it (§5.3,
/// Log Matching).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Position {
    /// The index of the entry.
    pub index: Index,
    /// The term in which a leader created the entry.
    pub term: Term,
}

impl From<&Entry> for Position {
    fn from(entry: &Entry) -> Position {
        Position { index: entry.index(), term: entry.term() }
    }
}

/// A message between two Raft servers. Some may only be sent once the sender's state is durable; see [`Message::waits_for_disk`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// Asks for a vote in a possible campaign (thesis §9.6). It changes no state at the receiver.
    PreVote {
        /// The term in which the sender would campaign: its current term plus one.
        term: Term,
        /// The last entry of the sender's log.
        last: Position,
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
        last: Position,
        /// True if the campaign is part of a leadership transfer. Voters then respond even if they have recent contact with the leader (thesis §3.10).
        transfer: bool,
    },
    /// Answers a vote request.
    VoteReply {
        /// The voter's term.
        term: Term,
        /// Whether the voter granted its vote.
        granted: bool,
    },
    /// Replicates entries (AppendEntries, §5.3). An append without entries checks whether the logs match at `prev`, and lets the follower commit up to there.
    Append {
        /// The leader's term.
        term: Term,
        /// The position before the first of `entries`.
        prev: Position,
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
        /// The follower's last position at or before `prev` whose term is at most that of `prev`. The logs cannot match after it, so the leader skips back to there for its next probe.
        hint: Position,
    },
    /// Maintains leadership, carries the commit index, and confirms reads.
    Heartbeat {
        /// The leader's term.
        term: Term,
        /// The commit index, limited to the follower's match index.
        commit: Index,
        /// The round number, which the reply repeats. A majority of replies confirms the reads of this and all earlier rounds (thesis §6.4).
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
    /// Asks the leader for the read index of a follower's batch of reads: the index that the follower must apply before it serves them (thesis §6.4).
    ReadIndex {
        /// The follower's term.
        term: Term,
        /// The follower's number for the batch.
        batch: u64,
    },
    /// Answers a `ReadIndex` once a majority has confirmed that the sender is still the leader.
    ReadIndexReply {
        /// The leader's term.
        term: Term,
        /// The follower's number for the batch.
        batch: u64,
        /// The follower may serve the batch once this index is applied.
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
    /// Acknowledges snapshot chunks, and names the next offset that the follower needs. The last chunk is answered with [`Message::Appended`] instead, once the snapshot is installed.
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

impl Message {
    /// The round number that marks a heartbeat, and its reply, as a delivery check (see `delivery`). Such a heartbeat is sent on the same connection as the entries, so its reply proves that they arrived. It confirms no read.
    pub(super) const TRAILER: u64 = 0;

    /// Returns the term that the message carries.
    #[must_use]
    pub fn term(&self) -> Term {
        match *self {
            Message::PreVote { term, .. }
            | Message::PreVoteReply { term, .. }
            | Message::Vote { term, .. }
            | Message::VoteReply { term, .. }
            | Message::Append { term, .. }
            | Message::Appended { term, .. }
            | Message::Rejected { term, .. }
            | Message::Heartbeat { term, .. }
            | Message::HeartbeatReply { term, .. }
            | Message::Commit { term, .. }
            | Message::ReadIndex { term, .. }
            | Message::ReadIndexReply { term, .. }
            | Message::TimeoutNow { term }
            | Message::SnapshotChunk { term, .. }
            | Message::SnapshotAck { term, .. }
            | Message::NewerTerm { term } => term,
        }
    }

    /// Returns whether the message may be sent only once the sender's state is durable: it reveals
    /// a term, a vote, stored entries or snapshot bytes that a crash must not undo.
    ///
    /// Appends do not wait: a leader sends its entries at once, and counts itself towards the majority when they are durable (thesis §10.2.1). Heartbeat replies do not wait either. They only state that the sender has not voted in a later term, and a vote is never sent before it is durable.
    #[must_use]
    pub fn waits_for_disk(&self) -> bool {
        match self {
            Message::Vote { .. }
            | Message::VoteReply { .. }
            | Message::Appended { .. }
            | Message::SnapshotAck { .. } => true,
            Message::PreVote { .. }
            | Message::PreVoteReply { .. }
            | Message::Append { .. }
            | Message::Rejected { .. }
            | Message::Heartbeat { .. }
            | Message::HeartbeatReply { .. }
            | Message::Commit { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::TimeoutNow { .. }
            | Message::SnapshotChunk { .. }
            | Message::NewerTerm { .. } => false,
        }
    }

    /// Returns whether this message makes an `earlier` one redundant: both are append acknowledgements of the same term, and this one acknowledges at least as much.
    #[must_use]
    pub fn covers(&self, earlier: &Message) -> bool {
        match (self, earlier) {
            (
                Message::Appended { term, match_index },
                Message::Appended { match_index: known, .. },
            ) => *term == earlier.term() && match_index >= known,
            _ => false,
        }
    }

    /// Returns whether the message is time-critical, and should bypass the entries and snapshot chunks that are queued for its receiver.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        match self {
            Message::Heartbeat { round, .. } => *round != Message::TRAILER,
            Message::PreVote { .. }
            | Message::PreVoteReply { .. }
            | Message::Vote { .. }
            | Message::VoteReply { .. }
            | Message::HeartbeatReply { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::NewerTerm { .. } => true,
            Message::Append { .. }
            | Message::Appended { .. }
            | Message::Rejected { .. }
            | Message::Commit { .. }
            | Message::TimeoutNow { .. }
            | Message::SnapshotChunk { .. }
            | Message::SnapshotAck { .. } => false,
        }
    }

    /// Returns whether the message is a pre-vote request or a granted pre-vote. These carry a term that the candidate has not entered yet, so the receiver must not adopt it.
    pub(super) fn is_hypothetical(&self) -> bool {
        matches!(self, Message::PreVote { .. } | Message::PreVoteReply { granted: true, .. })
    }

    /// Returns whether the message is a vote request that is not part of a leadership transfer.
    pub(super) fn is_uninvited_campaign(&self) -> bool {
        matches!(self, Message::Vote { transfer: false, .. })
    }

    /// Returns whether only a leader or a candidate sends this message. If its term is outdated, the receiver responds with the current term so that the sender steps down.
    pub(super) fn claims_the_term(&self) -> bool {
        match self {
            Message::Vote { .. }
            | Message::Append { .. }
            | Message::Heartbeat { .. }
            | Message::Commit { .. }
            | Message::SnapshotChunk { .. } => true,
            Message::PreVote { .. }
            | Message::PreVoteReply { .. }
            | Message::VoteReply { .. }
            | Message::Appended { .. }
            | Message::Rejected { .. }
            | Message::HeartbeatReply { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::TimeoutNow { .. }
            | Message::SnapshotAck { .. }
            | Message::NewerTerm { .. } => false,
        }
    }
}

impl Position {
    /// Returns whether a log that ends at this position is at least as up-to-date as one that ends at `other` (§5.4.1).
    pub(super) fn is_up_to_date_with(self, other: Position) -> bool {
        (self.term, self.index) >= (other.term, other.index)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Formats the message on one line, for traces and golden scripts.
impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::PreVote { term, last } => write!(f, "PreVote t{term} last={last}"),
            Message::PreVoteReply { term, granted } => {
                write!(f, "PreVoteReply t{term} {}", grant(*granted))
            }
            Message::Vote { term, last, transfer } => {
                write!(f, "Vote t{term} last={last}{}", if *transfer { " transfer" } else { "" })
            }
            Message::VoteReply { term, granted } => {
                write!(f, "VoteReply t{term} {}", grant(*granted))
            }
            Message::Append { term, prev, commit, entries } => {
                write!(f, "Append t{term} prev={prev} commit={commit} [")?;
                fmt_entries(f, entries)?;
                f.write_str("]")
            }
            Message::Appended { term, match_index } => {
                write!(f, "Appended t{term} match={match_index}")
            }
            Message::Rejected { term, prev_index, hint } => {
                write!(f, "Rejected t{term} prev={prev_index} hint={hint}")
            }
            Message::Heartbeat { term, commit, round } => {
                write!(f, "Heartbeat t{term} commit={commit} round={round}")
            }
            Message::HeartbeatReply { term, round } => {
                write!(f, "HeartbeatReply t{term} round={round}")
            }
            Message::Commit { term, commit } => write!(f, "Commit t{term} commit={commit}"),
            Message::ReadIndex { term, .. } => write!(f, "ReadIndex t{term}"),
            Message::ReadIndexReply { term, index, .. } => {
                write!(f, "ReadIndexReply t{term} index={index}")
            }
            Message::TimeoutNow { term } => write!(f, "TimeoutNow t{term}"),
            Message::SnapshotChunk { term, meta, offset, data, last } => {
                let end = offset + data.len() as u64;
                write!(f, "SnapshotChunk t{term} {}@{} ", meta.index, meta.term)?;
                write!(f, "bytes={offset}..{end}{}", if *last { " last" } else { "" })
            }
            Message::SnapshotAck { term, index, offset } => {
                write!(f, "SnapshotAck t{term} snapshot={index} offset={offset}")
            }
            Message::NewerTerm { term } => write!(f, "NewerTerm t{term}"),
        }
    }
}

fn grant(granted: bool) -> &'static str {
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
