//! Encodes and decodes Raft messages. The peer connection adds framing and a checksum; each entry
//! also has its own checksum.
//!
//! ```text
//!  +-----+------+--------------------------------------------------------------------------+
//!  | tag | term |  fields of the message, in the order of their declaration                |
//!  +-----+------+--------------------------------------------------------------------------+
//!    u8    u64
//!
//!  index, round, batch, offset   u64          position   index, term
//!  bool                          u8: 0 or 1   entries    consecutive records, to the end
//!  meta                          position, revision u64, length u32, configuration
//!  data                          to the end
//! ```
//!
//! A *record* is one log entry in the encoding that it also has on disk. `meta` describes a
//! snapshot, and `data` is a chunk of its file.
//!
//! Integers are little-endian. Fields of variable length come last and end with the frame. So the
//! decoder never allocates memory for a length field, which a corrupt message could make huge.

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use thiserror::Error;

use super::config::MAX_SNAPSHOT_CHUNK_BYTES;
use super::message::{LogPosition, RaftMessage};
use crate::types::{
    CommandError, Configuration, ConfigurationError, Entry, EntryError, EntryKind, Index, Revision,
    SnapshotMeta, StoreFormat, Term, check_commands,
};

/// The largest index and revision that a received snapshot may have. No real log reaches it, and it
/// leaves enough headroom that later indexes and revisions cannot overflow.
const MAX_LOG_INDEX: u64 = 1 << 60;

/// The reason why a message could not be decoded.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum WireError {
    /// The message is truncated.
    #[error("the message is cut short")]
    Short,
    /// Extra bytes follow the message.
    #[error("{0} bytes follow the message")]
    Trailing(usize),
    /// The message's tag is unknown to this release.
    #[error("unknown message tag {0}")]
    Tag(u8),
    /// A boolean field is neither 0 nor 1.
    #[error("a flag has the value {0}")]
    Flag(u8),
    /// A snapshot chunk exceeds its size limit.
    #[error("a part of a snapshot has {0} bytes, more than {MAX_SNAPSHOT_CHUNK_BYTES}")]
    Chunk(usize),
    /// An entry is corrupt.
    #[error("an entry is damaged: {0}")]
    Entry(#[from] EntryError),
    /// An entry does not follow the one before it.
    #[error("entry {0} does not follow the one before it")]
    Order(Index),
    /// A configuration is corrupt.
    #[error("a configuration is damaged: {0}")]
    Configuration(#[from] ConfigurationError),
    /// The commands of an entry are corrupt.
    #[error("the commands of an entry are damaged: {0}")]
    Commands(#[from] CommandError),
    /// The number of commands in an entry differs from the count in its header.
    #[error("entry {0} does not hold as many commands as it says")]
    Count(Index),
    /// A snapshot's index or revision is too large.
    #[error("a snapshot ends at entry {0}, which no log reaches")]
    Snapshot(Index),
}

impl From<TryGetError> for WireError {
    fn from(_: TryGetError) -> WireError {
        WireError::Short
    }
}

const PRE_VOTE: u8 = 1;
const PRE_VOTE_REPLY: u8 = 2;
const VOTE: u8 = 3;
const VOTE_REPLY: u8 = 4;
const APPEND: u8 = 5;
const APPENDED: u8 = 6;
const REJECTED: u8 = 7;
const HEARTBEAT: u8 = 8;
const HEARTBEAT_REPLY: u8 = 9;
const COMMIT: u8 = 10;
const READ_INDEX: u8 = 11;
const READ_INDEX_REPLY: u8 = 12;
const TIMEOUT_NOW: u8 = 13;
const SNAPSHOT_CHUNK: u8 = 14;
const SNAPSHOT_ACK: u8 = 15;
const NEWER_TERM: u8 = 16;

/// Appends the encoded message to `out`. Its log entries are already encoded, and are copied
/// unchanged.
pub fn encode(message: &RaftMessage, out: &mut BytesMut) {
    for entry in encode_head(message, out) {
        out.put_slice(entry.record());
    }
}

/// Appends the encoded message to `out` without its entries, and returns those entries. The caller
/// must send the [`Entry::record`] of each directly afterwards.
pub fn encode_head<'a>(message: &'a RaftMessage, out: &mut BytesMut) -> &'a [Entry] {
    out.put_u8(tag(message));
    out.put_u64_le(message.term().0);
    match message {
        RaftMessage::PreVote { last, .. } => put_position(out, *last),
        RaftMessage::PreVoteReply { granted, .. } | RaftMessage::VoteReply { granted, .. } => {
            out.put_u8(u8::from(*granted));
        }
        RaftMessage::Vote { last, transfer, .. } => {
            put_position(out, *last);
            out.put_u8(u8::from(*transfer));
        }
        RaftMessage::Append { prev, commit, entries, .. } => {
            put_position(out, *prev);
            out.put_u64_le(commit.0);
            return entries;
        }
        RaftMessage::Appended { match_index, .. } => out.put_u64_le(match_index.0),
        RaftMessage::Rejected { prev_index, hint, .. } => {
            out.put_u64_le(prev_index.0);
            put_position(out, *hint);
        }
        RaftMessage::Heartbeat { commit, round, .. } => {
            out.put_u64_le(commit.0);
            out.put_u64_le(*round);
        }
        RaftMessage::HeartbeatReply { round, .. } => out.put_u64_le(*round),
        RaftMessage::Commit { commit, .. } => out.put_u64_le(commit.0),
        RaftMessage::ReadIndex { batch, .. } => out.put_u64_le(*batch),
        RaftMessage::ReadIndexReply { batch, index, .. } => {
            out.put_u64_le(*batch);
            out.put_u64_le(index.0);
        }
        RaftMessage::SnapshotChunk { meta, offset, data, last, .. } => {
            put_meta(out, meta);
            out.put_u64_le(*offset);
            out.put_u8(u8::from(*last));
            out.put_slice(data);
        }
        RaftMessage::SnapshotAck { index, offset, .. } => {
            out.put_u64_le(index.0);
            out.put_u64_le(*offset);
        }
        RaftMessage::TimeoutNow { .. } | RaftMessage::NewerTerm { .. } => {}
    }
    &[]
}

/// Decodes a message from the whole of `bytes`. Its entries and data share the memory of `bytes`.
///
/// # Errors
/// When the bytes are not a message, or its entries are corrupt, out of order, or of a later term
/// than the message.
pub fn decode(mut bytes: Bytes) -> Result<RaftMessage, WireError> {
    let input = &mut bytes;
    let tag = input.try_get_u8()?;
    let term = Term(input.try_get_u64_le()?);

    let message = match tag {
        PRE_VOTE => RaftMessage::PreVote { term, last: read_position(input)? },
        PRE_VOTE_REPLY => RaftMessage::PreVoteReply { term, granted: read_flag(input)? },
        VOTE => {
            RaftMessage::Vote { term, last: read_position(input)?, transfer: read_flag(input)? }
        }
        VOTE_REPLY => RaftMessage::VoteReply { term, granted: read_flag(input)? },
        APPEND => {
            let prev = read_position(input)?;
            let commit = read_log_index(input)?;
            RaftMessage::Append { term, prev, commit, entries: read_entries(input, prev, term)? }
        }
        APPENDED => RaftMessage::Appended { term, match_index: read_log_index(input)? },
        REJECTED => RaftMessage::Rejected {
            term,
            prev_index: read_log_index(input)?,
            hint: read_position(input)?,
        },
        HEARTBEAT => RaftMessage::Heartbeat {
            term,
            commit: read_log_index(input)?,
            round: input.try_get_u64_le()?,
        },
        HEARTBEAT_REPLY => RaftMessage::HeartbeatReply { term, round: input.try_get_u64_le()? },
        COMMIT => RaftMessage::Commit { term, commit: read_log_index(input)? },
        READ_INDEX => RaftMessage::ReadIndex { term, batch: input.try_get_u64_le()? },
        READ_INDEX_REPLY => RaftMessage::ReadIndexReply {
            term,
            batch: input.try_get_u64_le()?,
            index: read_log_index(input)?,
        },
        TIMEOUT_NOW => RaftMessage::TimeoutNow { term },
        SNAPSHOT_CHUNK => read_snapshot_chunk(input, term)?,
        SNAPSHOT_ACK => RaftMessage::SnapshotAck {
            term,
            index: read_log_index(input)?,
            offset: input.try_get_u64_le()?,
        },
        NEWER_TERM => RaftMessage::NewerTerm { term },
        other => return Err(WireError::Tag(other)),
    };

    if bytes.is_empty() { Ok(message) } else { Err(WireError::Trailing(bytes.len())) }
}

fn tag(message: &RaftMessage) -> u8 {
    match message {
        RaftMessage::PreVote { .. } => PRE_VOTE,
        RaftMessage::PreVoteReply { .. } => PRE_VOTE_REPLY,
        RaftMessage::Vote { .. } => VOTE,
        RaftMessage::VoteReply { .. } => VOTE_REPLY,
        RaftMessage::Append { .. } => APPEND,
        RaftMessage::Appended { .. } => APPENDED,
        RaftMessage::Rejected { .. } => REJECTED,
        RaftMessage::Heartbeat { .. } => HEARTBEAT,
        RaftMessage::HeartbeatReply { .. } => HEARTBEAT_REPLY,
        RaftMessage::Commit { .. } => COMMIT,
        RaftMessage::ReadIndex { .. } => READ_INDEX,
        RaftMessage::ReadIndexReply { .. } => READ_INDEX_REPLY,
        RaftMessage::TimeoutNow { .. } => TIMEOUT_NOW,
        RaftMessage::SnapshotChunk { .. } => SNAPSHOT_CHUNK,
        RaftMessage::SnapshotAck { .. } => SNAPSHOT_ACK,
        RaftMessage::NewerTerm { .. } => NEWER_TERM,
    }
}

fn put_position(out: &mut BytesMut, position: LogPosition) {
    out.put_u64_le(position.index.0);
    out.put_u64_le(position.term.0);
}

fn put_meta(out: &mut BytesMut, meta: &SnapshotMeta) {
    put_position(out, LogPosition { index: meta.index, term: meta.term });
    out.put_u64_le(meta.revision.0);
    let mut configuration = BytesMut::new();
    meta.configuration.encode(&mut configuration);
    out.put_u32_le(configuration.len() as u32);
    out.put_slice(&configuration);
}

fn read_log_index(input: &mut Bytes) -> Result<Index, WireError> {
    Ok(Index(input.try_get_u64_le()?))
}

fn read_position(input: &mut Bytes) -> Result<LogPosition, WireError> {
    Ok(LogPosition { index: read_log_index(input)?, term: Term(input.try_get_u64_le()?) })
}

fn read_flag(input: &mut Bytes) -> Result<bool, WireError> {
    match input.try_get_u8()? {
        0 => Ok(false),
        1 => Ok(true),
        other => Err(WireError::Flag(other)),
    }
}

/// Decodes the entries of an append. They must be contiguous after `prev`, with terms that never
/// decrease and do not exceed `term`.
fn read_entries(input: &mut Bytes, prev: LogPosition, term: Term) -> Result<Vec<Entry>, WireError> {
    let mut entries = Vec::new();
    let mut previous = prev;
    while !input.is_empty() {
        let entry = Entry::decode(input)?;
        let follows = previous.index.0.checked_add(1) == Some(entry.index().0)
            && (previous.term..=term).contains(&entry.term());
        if !follows {
            return Err(WireError::Order(entry.index()));
        }

        if entry.upgrade() > Some(StoreFormat::LATEST) {
            // This entry upgrades the store to a format that this release does not support, so
            // later entries may have unknown commands. Skip them, and return this entry as the last
            // one. The receiving code checks the last entry for such an upgrade, and then does not
            // pass the message to Raft.
            input.clear();
            entries.push(entry);
            break;
        }

        let count = match entry.kind() {
            EntryKind::Commands => check_commands(&entry.body())?,
            EntryKind::Configuration => Configuration::decode(entry.body()).map(|_| 0)?,
            EntryKind::Noop => 0,
        };
        if count != entry.count() {
            return Err(WireError::Count(entry.index()));
        }

        previous = LogPosition::from(&entry);
        entries.push(entry);
    }
    Ok(entries)
}

fn read_snapshot_chunk(input: &mut Bytes, term: Term) -> Result<RaftMessage, WireError> {
    let meta = Box::new(read_meta(input)?);
    let offset = input.try_get_u64_le()?;
    let last = read_flag(input)?;
    if input.len() > MAX_SNAPSHOT_CHUNK_BYTES {
        return Err(WireError::Chunk(input.len()));
    }
    let data = std::mem::take(input);
    Ok(RaftMessage::SnapshotChunk { term, meta, offset, data, last })
}

fn read_meta(input: &mut Bytes) -> Result<SnapshotMeta, WireError> {
    let LogPosition { index, term } = read_position(input)?;
    let revision = Revision(input.try_get_u64_le()?);
    if index.0.max(revision.0) > MAX_LOG_INDEX {
        return Err(WireError::Snapshot(index));
    }
    let len = input.try_get_u32_le()? as usize;
    if input.len() < len {
        return Err(WireError::Short);
    }
    let configuration = Configuration::decode(input.split_to(len))?;
    Ok(SnapshotMeta { index, term, revision, configuration })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{ClusterMember, Command, EntryBuilder, HEADER_BYTES, NodeId};

    fn any_term() -> impl Strategy<Value = Term> {
        any::<u64>().prop_map(Term)
    }

    fn any_index() -> impl Strategy<Value = Index> {
        any::<u64>().prop_map(Index)
    }

    fn any_position() -> impl Strategy<Value = LogPosition> {
        (any_index(), any_term()).prop_map(|(index, term)| LogPosition { index, term })
    }

    fn configuration_of(id: u64) -> Configuration {
        let label = || format!("node-{id}:1");
        let member = ClusterMember { name: label(), peer_addr: label(), rpc_addr: label() };
        Configuration {
            voters: [NodeId(id)].into(),
            members: [(NodeId(id), member)].into(),
            ..Configuration::default()
        }
    }

    /// Generates appends with consecutive indexes and terms that never decrease.
    fn any_append() -> impl Strategy<Value = RaftMessage> {
        (0u64..1000, 0u64..100, any_index(), vec((0u64..3, 0u8..3), 0..6)).prop_map(
            |(index, term, commit, steps)| {
                let prev = LogPosition { index: Index(index), term: Term(term) };
                let mut last = prev;
                let mut entries = Vec::new();
                for (step, kind) in steps {
                    last = LogPosition { index: last.index.next(), term: Term(last.term.0 + step) };
                    entries.push(match kind {
                        0 => Entry::noop(last.index, last.term),
                        _ => configuration_of(step + 1).to_entry().seal(last.index, last.term),
                    });
                }
                RaftMessage::Append { term: last.term, prev, commit, entries }
            },
        )
    }

    fn any_chunk() -> impl Strategy<Value = RaftMessage> {
        let data = vec(any::<u8>(), 0..64).prop_map(Bytes::from);
        (any_term(), any_position(), any::<u64>(), any::<u64>(), data, any::<bool>()).prop_map(
            |(term, at, revision, offset, data, last)| {
                let revision = revision % MAX_LOG_INDEX;
                let meta = Box::new(SnapshotMeta {
                    index: Index(at.index.0 % MAX_LOG_INDEX),
                    term: at.term,
                    revision: Revision(revision),
                    configuration: configuration_of(revision.max(1)),
                });
                RaftMessage::SnapshotChunk { term, meta, offset, data, last }
            },
        )
    }

    fn any_small() -> impl Strategy<Value = RaftMessage> {
        let parts = (any_term(), any_position(), any_index(), any::<u64>(), any::<bool>());
        (0..14, parts).prop_map(|(kind, (term, position, index, number, is_set))| match kind {
            0 => RaftMessage::PreVote { term, last: position },
            1 => RaftMessage::PreVoteReply { term, granted: is_set },
            2 => RaftMessage::Vote { term, last: position, transfer: is_set },
            3 => RaftMessage::VoteReply { term, granted: is_set },
            4 => RaftMessage::Appended { term, match_index: index },
            5 => RaftMessage::Rejected { term, prev_index: index, hint: position },
            6 => RaftMessage::Heartbeat { term, commit: index, round: number },
            7 => RaftMessage::HeartbeatReply { term, round: number },
            8 => RaftMessage::Commit { term, commit: index },
            9 => RaftMessage::ReadIndex { term, batch: number },
            10 => RaftMessage::ReadIndexReply { term, batch: number, index },
            11 => RaftMessage::TimeoutNow { term },
            12 => RaftMessage::SnapshotAck { term, index, offset: number },
            _ => RaftMessage::NewerTerm { term },
        })
    }

    fn encoded(message: &RaftMessage) -> Bytes {
        let mut out = BytesMut::new();
        encode(message, &mut out);
        out.freeze()
    }

    proptest! {
        #[test]
        fn a_message_reads_back_as_it_was_written(
            message in prop_oneof![any_small(), any_append(), any_chunk()]
        ) {
            prop_assert_eq!(decode(encoded(&message)), Ok(message));
        }

        #[test]
        fn a_truncated_message_never_decodes_to_the_original(
            message in prop_oneof![any_small(), any_append(), any_chunk()],
            cut in any::<prop::sample::Index>(),
        ) {
            let whole = encoded(&message);
            let shorter = whole.slice(..cut.index(whole.len()));
            prop_assert_ne!(decode(shorter), Ok(message));
        }

        #[test]
        fn a_corrupt_message_never_panics(
            message in prop_oneof![any_small(), any_append(), any_chunk()],
            at in any::<prop::sample::Index>(),
            flip in 1u8..,
        ) {
            let mut corrupt = encoded(&message).to_vec();
            let at = at.index(corrupt.len());
            corrupt[at] ^= flip;
            prop_assert_ne!(decode(Bytes::from(corrupt)), Ok(message));
        }

        #[test]
        fn garbage_never_panics(bytes in vec(any::<u8>(), 0..256)) {
            let _ = decode(Bytes::from(bytes));
        }
    }

    #[test]
    fn entries_that_do_not_follow_each_other_are_rejected() {
        let prev = LogPosition { index: Index(4), term: Term(2) };
        let append =
            |entries| RaftMessage::Append { term: Term(3), prev, commit: Index(0), entries };
        let gap = append(vec![Entry::noop(Index(6), Term(3))]);
        assert_eq!(decode(encoded(&gap)), Err(WireError::Order(Index(6))));
        let falling = append(vec![Entry::noop(Index(5), Term(1))]);
        assert_eq!(decode(encoded(&falling)), Err(WireError::Order(Index(5))));
        let future = append(vec![Entry::noop(Index(5), Term(4))]);
        assert_eq!(decode(encoded(&future)), Err(WireError::Order(Index(5))));
    }

    #[test]
    fn nothing_after_an_upgrade_to_an_unknown_format_is_decoded() {
        let upgrade = |index, format| {
            let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
            builder.push(&Command::Upgrade(format));
            builder.push_encoded(&[99; 16], 1);
            builder.seal(Index(index), Term(3))
        };
        let prev = LogPosition { index: Index(4), term: Term(2) };
        let append =
            |entries| RaftMessage::Append { term: Term(3), prev, commit: Index(0), entries };
        let later = [5, 6].map(|index| upgrade(index, StoreFormat(StoreFormat::LATEST.0 + 1)));
        assert_eq!(decode(encoded(&append(later.to_vec()))), Ok(append(later[..1].to_vec())));
        assert!(decode(encoded(&append(vec![upgrade(5, StoreFormat::LATEST)]))).is_err());
    }

    /// Returns an entry of one command whose record was modified, with a valid checksum.
    fn forged(change: impl FnOnce(&mut [u8])) -> Entry {
        let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
        builder.push(&Command::Delete { key: "k".into() });
        let mut record = builder.seal(Index(5), Term(3)).record().to_vec();
        change(&mut record);
        let crc = crc32fast::hash(&record[4..]);
        record[..4].copy_from_slice(&crc.to_le_bytes());
        Entry::from_copy(record.into())
    }

    #[test]
    fn entries_whose_commands_cannot_be_applied_are_rejected() {
        let decoded = |entry| {
            let prev = LogPosition { index: Index(4), term: Term(2) };
            let entries = vec![entry];
            decode(encoded(&RaftMessage::Append { term: Term(3), prev, commit: Index(5), entries }))
        };
        assert!(decoded(forged(|_| {})).is_ok());
        assert_eq!(decoded(forged(|record| record[24] = 7)), Err(WireError::Count(Index(5))));
        let unknown = WireError::Commands(CommandError::Kind(99));
        assert_eq!(decoded(forged(|record| record[HEADER_BYTES] = 99)), Err(unknown));
    }

    #[test]
    fn a_snapshot_index_over_the_limit_is_rejected() {
        let meta = Box::new(SnapshotMeta { index: Index(u64::MAX), ..SnapshotMeta::default() });
        let chunk = RaftMessage::SnapshotChunk {
            term: Term(1),
            meta,
            offset: 0,
            data: Bytes::new(),
            last: false,
        };
        assert_eq!(decode(encoded(&chunk)), Err(WireError::Snapshot(Index(u64::MAX))));
    }

    #[test]
    fn a_snapshot_chunk_over_the_limit_is_rejected() {
        let data = Bytes::from(vec![0; MAX_SNAPSHOT_CHUNK_BYTES + 1]);
        let meta = Box::default();
        let chunk =
            RaftMessage::SnapshotChunk { term: Term(1), meta, offset: 0, data, last: false };
        let refused = Err(WireError::Chunk(MAX_SNAPSHOT_CHUNK_BYTES + 1));
        assert_eq!(decode(encoded(&chunk)), refused);
    }
}
