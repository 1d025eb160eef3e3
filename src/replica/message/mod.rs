//! The messages between servers on a peer link: those of Raft, and those of the replica itself.
//!
//! A follower passes its clients' writes to the leader in one of three ways. `Propose` is the usual
//! one: the follower finds the outcome in the log. `Forward` is for lease renewals: the leader
//! responds with their position in the log. `Delegate` is for a follower whose log is full: the
//! leader responds with the result.
//!
//! ```text
//!  +-----+--------+
//!  | tag | fields |
//!  +-----+--------+
//!
//!  tag  message          fields
//!   0   Raft             a Raft message, in its own encoding
//!   1   Forward          id u64, commands ...
//!   2   ForwardReply     id u64, failure u8, 0 u64
//!   3   Leave            is_forced u8
//!   4   Removed
//!   5   CancelLeave
//!   6   LogSpace         level u8
//!   7   Placed           id u64, index u64, term u64, position u32
//!   8   Remove           term u64, id u64, is_forced u8
//!   9   Transfer         term u64, to u64 (0: any voter)
//!  10   Alarms           memory u8 (2: a quota), disk u8
//!  11   Delegate         id u64, command ...
//!  12   DelegateResult   id u64, revision u64, result u8 (0: a transaction's response follows;
//!                        11: the key whose value is not a number follows)
//!  13   ProgressRequest
//!  14   Progress         (id u64, index u64, ms u64) ...
//!  15   LazyCommit       is_allowed u8
//!  16   ReportRequest
//!  17   Report           role u8, memory u8, disk u8, buckets u8,
//!                        applied u64, memory u64, memory limit u64, ms u64,
//!                        (us u64, reads u64, writes u64) for each bucket, version ...
//!  18   Received         a `ProposalReceipt`
//!  19   Propose          a `ForwardedProposal`
//!  20   PeerInfo         a `PeerInfo`
//!  21   Change           a `MemberChange`
//!  22   RemovedByApi
//!  24   HashRequest      a `google.protobuf.UInt64Value`
//!  25   Hash             a `StoreHash`
//!  26   HashOutcome      a `HashCheckOutcome`
//!  27   Condition        a `MemberCondition`
//!  28   Poll             a `google.protobuf.UInt64Value`
//!  29   PollReply        a `google.protobuf.UInt64Value`
//!  30   Finalize         a `google.protobuf.UInt64Value`
//!  31   UsageRequest
//!  32   Usage            a `mokv.v1.TopResponse`
//!  33   RemovedAsDead
//!  34   Replaced         a `google.protobuf.Empty`
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use prost::Message;
use thiserror::Error;

use super::config::MAX_MEMBERS;
use super::failure::RequestFailure;
use super::report::{LatencyBucket, MemberProgress, MemberStatusReport, TrafficStats};
use super::status::{CapacityAlarms, ServerRole};
use crate::raft;
use crate::store::{ApplyOutcome, AuthError, CommandEffect, StoreError};
use crate::types::{
    CertificateWarnings, CommandError, Entry, HashCheckOutcome, Index, LogSpace, MAX_TXN_BYTES,
    MemberChange, NodeId, PeerInfo, Revision, StoreHash, Term, decode_response, encode_response,
};

/// The position of a batch of commands in the log. One entry may contain several batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchPosition {
    /// The index of the entry that contains the batch.
    pub index: Index,
    /// The position of the batch's first command among the commands of the entry.
    pub command_offset: u32,
    /// The term of the entry.
    pub term: Term,
}

/// A batch of writes that a follower forwards. The leader logs the batch's id with it, so that the
/// follower can recognize the batch in the log.
#[derive(Clone, PartialEq, Message)]
pub struct ForwardedProposal {
    /// The only term in which the leader may append the batch.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Identifies the follower's process. With `number`, it forms the
    /// [`BatchId`](crate::types::BatchId).
    #[prost(fixed64, tag = "2")]
    pub origin: u64,
    /// The number of the batch, which ascends within the follower's process.
    #[prost(fixed64, tag = "3")]
    pub number: u64,
    /// Any number of commands, encoded as in the body of an entry.
    #[prost(bytes = "bytes", tag = "4")]
    pub commands: Bytes,
}

/// The leader's acknowledgement that it has queued a [`ForwardedProposal`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ProposalReceipt {
    /// The number of the proposal.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The most bytes of writes that the follower should have outstanding at the leader.
    #[prost(uint32, optional, tag = "2")]
    pub share_bytes: Option<u32>,
}

/// Additional status of a member, sent along with its [`MemberStatusReport`]. It is a separate
/// protobuf message because the encoding of the report cannot be extended.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct MemberCondition {
    /// The duration of a durable write if the disk is [slow](super::SlowComponents), or 0.
    #[prost(uint64, tag = "1")]
    pub slow_disk_ms: u64,
    /// The duration of a round trip or a message if a link is slow, or 0.
    #[prost(uint64, tag = "2")]
    pub slow_link_ms: u64,
    /// The node id of the member at the other end of the slow link.
    #[prost(fixed64, optional, tag = "3")]
    pub slow_peer: Option<u64>,
    /// Set if the member has raised the alarm `CORRUPT`.
    #[prost(bool, tag = "4")]
    pub is_corrupt: bool,
    /// The size of the files of the log and the snapshots.
    #[prost(uint64, tag = "5")]
    pub data_bytes: u64,
    /// The size of the filesystem, or 0 if it reports none.
    #[prost(uint64, tag = "6")]
    pub disk_bytes: u64,
    /// The free space of the disk.
    #[prost(uint64, tag = "7")]
    pub free_disk_bytes: u64,
    /// The number of the [reason](super::NotReadyReason) why the member is not ready, if there is
    /// one.
    #[prost(uint32, optional, tag = "8")]
    pub not_ready_reason: Option<u32>,
    /// The member's Unix time when it sent this.
    #[prost(uint64, optional, tag = "9")]
    pub unix_ms: Option<u64>,
    /// A lower bound on how far the receiver's clock is ahead of the sender's, as measured by the
    /// sender.
    #[prost(uint64, tag = "10")]
    pub receiver_ahead_ms: u64,
    /// The warnings about the member's TLS certificates.
    #[prost(message, optional, tag = "15")]
    pub certificate_warnings: Option<CertificateWarnings>,
}

/// A message on a peer link.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerMessage {
    /// A Raft message.
    Raft(raft::RaftMessage),
    /// A follower asks the leader to commit a batch of its clients' writes.
    Forward {
        /// The follower's number for the batch. Each process begins at a random number.
        id: u64,
        /// Commands, encoded as in the body of an entry.
        commands: Bytes,
    },
    /// Like [`PeerMessage::Forward`], but the follower learns the outcome from the log, and needs
    /// no response.
    Propose(ForwardedProposal),
    /// The leader has rejected a forwarded batch, or no longer knows its outcome.
    ForwardReply {
        /// The number of the batch.
        id: u64,
        /// The reason why the batch's writes failed, which also says whether they may still take
        /// effect.
        failure: RequestFailure,
    },
    /// The leader has appended a forwarded batch to its log. The follower responds to its clients
    /// when it applies the entry.
    Placed {
        /// The number of the batch.
        id: u64,
        /// The position of the batch in the log.
        batch_position: BatchPosition,
    },
    /// The leader has queued the batch of a [`PeerMessage::Propose`].
    Received(ProposalReceipt),
    /// The sender asks to be removed from the cluster for good.
    Leave {
        /// Allows fewer than `min_voters` voters to remain.
        is_forced: bool,
    },
    /// The sender withdraws its [`PeerMessage::Leave`].
    CancelLeave,
    /// The receiver was removed from the cluster, and cannot rejoin under its id.
    Removed,
    /// Like [`PeerMessage::Removed`], for a removal through etcd's `MemberRemove`.
    RemovedByApi,
    /// Like [`PeerMessage::Removed`], for a removal by the dead-server timeout. The receiver should
    /// join again as a new server.
    RemovedAsDead,
    /// Like [`PeerMessage::Removed`], if a later server has had the receiver's name and address.
    /// The receiver should exit with a failure.
    Replaced,
    /// The settings and the current state of the sender.
    PeerInfo(PeerInfo),
    /// A follower forwards a membership change from etcd's API, or the leader rejects one.
    Change(MemberChange),
    /// A follower reports that its disk is nearly full, and which kinds of writes still fit into
    /// its log. The leader rejects writes for which no majority has space.
    LogSpace(LogSpace),
    /// A follower forwards an operator's request to remove a dead member.
    Remove {
        /// The term of the leader. A leader of another term ignores the request.
        term: Term,
        /// The dead member.
        id: NodeId,
        /// Allows fewer than `min_voters` voters to remain.
        is_forced: bool,
    },
    /// A follower forwards an operator's request to transfer leadership.
    Transfer {
        /// The term of the leader. A leader of another term ignores the request.
        term: Term,
        /// The next leader, or `None` for the best successor.
        to: Option<NodeId>,
    },
    /// The leader rejects puts for these reasons.
    Alarms(CapacityAlarms),
    /// A follower whose log is full asks the leader to commit a command and to send its result.
    Delegate {
        /// The follower's number for the command, as in [`PeerMessage::Forward`].
        id: u64,
        /// The command, encoded as in the body of an entry.
        command: Bytes,
    },
    /// The leader's response to [`PeerMessage::Delegate`]. The follower's log is full, so it cannot
    /// apply the command itself, and passes this result to its client.
    DelegateResult {
        /// The number of the command.
        id: u64,
        /// The store's revision and the command's result, from when the leader applied it.
        applied: ApplyOutcome,
    },
    /// A follower asks the leader for [`PeerMessage::Progress`].
    ProgressRequest,
    /// The replication progress of all members, as the leader sees it.
    Progress(Vec<MemberProgress>),
    /// A follower reports whether the leader may delay commit notifications until the next append.
    LazyCommit(bool),
    /// A member asks another one for [`PeerMessage::Report`].
    ReportRequest,
    /// The state of the sender.
    Report(Box<MemberStatusReport>),
    /// Additional status of the sender, sent just before its [`PeerMessage::Report`].
    Condition(Box<MemberCondition>),
    /// The leader asks for the hash of the store at this index.
    HashRequest(u64),
    /// The response to [`PeerMessage::HashRequest`], or an unrequested report that the sender's
    /// store is corrupt.
    Hash(StoreHash),
    /// The leader announces the result of comparing the members' store hashes: the hash of the
    /// majority, if there is one, and the state of the alarm `CORRUPT`. A member with another hash
    /// stops, and replaces its data.
    HashOutcome(HashCheckOutcome),
    /// A member checks that the receiver's process still runs, before it finalizes an upgrade.
    Poll(u64),
    /// The response to [`PeerMessage::Poll`], with the same number. It shows that the sender has
    /// not been rolled back to an older release since it connected.
    PollReply(u64),
    /// A follower forwards an operator's request to finalize the upgrade, to the leader of this
    /// term.
    Finalize(u64),
    /// A member asks another one to count its clients' calls, and to send the result as
    /// [`PeerMessage::Usage`].
    UsageRequest,
    /// The sender's latest statistics of its clients' calls, as an encoded `mokv.v1.TopResponse`.
    Usage(Bytes),
}

/// An error in decoding a peer message.
#[derive(Debug, Error)]
pub enum PeerMessageError {
    /// The message is incomplete.
    #[error("a peer's message is too short: {0}")]
    Short(#[from] TryGetError),
    /// There are more bytes than the message may have.
    #[error("a peer's message has {0} bytes too many")]
    Long(usize),
    /// This release does not support the tag or code.
    #[error("a peer's message has the unknown tag {0}")]
    Tag(u8),
    /// The response to a transaction does not decode.
    #[error("a peer's response to a transaction is malformed")]
    Response(#[from] CommandError),
    /// A message in the encoding of protobuf does not decode.
    #[error("a peer's message is malformed: {0}")]
    Protobuf(#[from] prost::DecodeError),
    /// The peer info has invalid URLs, or too many.
    #[error("a peer's URLs are invalid")]
    Urls,
    /// The Raft message does not decode.
    #[error("a peer's Raft message is malformed: {0}")]
    Raft(#[from] raft::wire::WireError),
}

const RAFT: u8 = 0;
const FORWARD: u8 = 1;
const FORWARD_REPLY: u8 = 2;
const LEAVE: u8 = 3;
const REMOVED: u8 = 4;
const CANCEL_LEAVE: u8 = 5;
const LOG_SPACE: u8 = 6;
const PLACED: u8 = 7;
const REMOVE: u8 = 8;
const TRANSFER: u8 = 9;
const ALARMS: u8 = 10;
const DELEGATE: u8 = 11;
const DELEGATE_RESULT: u8 = 12;
const PROGRESS_REQUEST: u8 = 13;
const PROGRESS: u8 = 14;
const LAZY_COMMIT: u8 = 15;
const REPORT_REQUEST: u8 = 16;
const REPORT: u8 = 17;
const RECEIVED: u8 = 18;
const PROPOSE: u8 = 19;
const PEER_INFO: u8 = 20;
const CHANGE: u8 = 21;
const REMOVED_BY_API: u8 = 22;
const HASH_REQUEST: u8 = 24;
const HASH: u8 = 25;
const HASH_OUTCOME: u8 = 26;
const CONDITION: u8 = 27;
const POLL: u8 = 28;
const POLL_REPLY: u8 = 29;
const FINALIZE: u8 = 30;
const USAGE_REQUEST: u8 = 31;
const USAGE: u8 = 32;
const REMOVED_AS_DEAD: u8 = 33;
const REPLACED: u8 = 34;

/// The wire codes of the results in `PeerMessage::DelegateResult`, which the leader sends to a
/// follower whose log is too full to apply a command itself. The two results with content have
/// the codes below. Such a command has no puts or adds, and has passed validation, so no other
/// error can occur.
const RESULTS: [(u8, Result<CommandEffect, StoreError>); 10] = [
    (1, Ok(CommandEffect::Changed)),
    (2, Ok(CommandEffect::Unchanged)),
    (3, Err(StoreError::Compacted)),
    (4, Err(StoreError::FutureRevision)),
    (5, Err(StoreError::LargeTxn)),
    (6, Err(StoreError::LargeResponse)),
    (7, Err(StoreError::LeaseNotFound)),
    (8, Err(StoreError::Auth(AuthError::UserEmpty))),
    (9, Err(StoreError::Auth(AuthError::InvalidAuthToken))),
    (10, Err(StoreError::Auth(AuthError::PermissionDenied))),
];
const TXN_RESULT: u8 = 0;
/// A numeric comparison needs store format 6, so no release without this code gets it.
const NOT_A_NUMBER_RESULT: u8 = 11;

/// The most bytes of encoded commands that a follower may forward in one message: the largest
/// transaction, plus 4 KiB. A longer message is rejected as invalid.
const MAX_FORWARDED_BYTES: usize = MAX_TXN_BYTES + (4 << 10);

impl PeerMessage {
    /// Returns whether this message should overtake the others that are queued for its link.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        matches!(self, PeerMessage::Raft(message) if message.is_urgent())
    }

    /// Appends the message to `out` without the entries of a Raft append, and returns those
    /// entries. The caller must send their encoded bytes directly afterwards.
    pub fn encode_head(&self, out: &mut BytesMut) -> &[Entry] {
        let PeerMessage::Raft(message) = self else {
            self.encode(out);
            return &[];
        };
        out.put_u8(RAFT);
        raft::wire::encode_head(message, out)
    }

    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            PeerMessage::Raft(message) => {
                out.put_u8(RAFT);
                raft::wire::encode(message, out);
            }
            PeerMessage::Forward { id, commands } => encode_commands(FORWARD, *id, commands, out),
            PeerMessage::ForwardReply { id, failure } => encode_forward_reply(*id, *failure, out),
            PeerMessage::Placed { id, batch_position } => encode_placed(*id, batch_position, out),
            PeerMessage::Received(receipt) => encode_protobuf(RECEIVED, receipt, out),
            PeerMessage::Propose(proposal) => encode_protobuf(PROPOSE, proposal, out),
            PeerMessage::Leave { is_forced } => out.put_slice(&[LEAVE, u8::from(*is_forced)]),
            PeerMessage::LazyCommit(allows_lazy_commit) => {
                out.put_slice(&[LAZY_COMMIT, u8::from(*allows_lazy_commit)])
            }
            PeerMessage::Remove { term, id, is_forced } => {
                out.put_u8(REMOVE);
                out.put_u64_le(term.0);
                out.put_u64_le(id.0);
                out.put_u8(u8::from(*is_forced));
            }
            PeerMessage::Transfer { term, to } => {
                out.put_u8(TRANSFER);
                out.put_u64_le(term.0);
                out.put_u64_le(to.map_or(0, |to| to.0));
            }
            PeerMessage::ProgressRequest => out.put_u8(PROGRESS_REQUEST),
            PeerMessage::Progress(members) => encode_progress(members, out),
            PeerMessage::ReportRequest => out.put_u8(REPORT_REQUEST),
            PeerMessage::Report(report) => encode_report(report, out),
            PeerMessage::Condition(condition) => encode_protobuf(CONDITION, condition, out),
            PeerMessage::Removed => out.put_u8(REMOVED),
            PeerMessage::RemovedByApi => out.put_u8(REMOVED_BY_API),
            PeerMessage::RemovedAsDead => out.put_u8(REMOVED_AS_DEAD),
            PeerMessage::Replaced => encode_protobuf(REPLACED, &(), out),
            PeerMessage::PeerInfo(peer_info) => encode_protobuf(PEER_INFO, peer_info, out),
            PeerMessage::Change(change) => encode_protobuf(CHANGE, change, out),
            PeerMessage::CancelLeave => out.put_u8(CANCEL_LEAVE),
            PeerMessage::Delegate { id, command } => encode_commands(DELEGATE, *id, command, out),
            PeerMessage::DelegateResult { id, applied } => {
                encode_delegate_result(*id, applied, out)
            }
            PeerMessage::Alarms(alarms) => {
                out.put_u8(ALARMS);
                out.put_slice(&alarms.to_bytes());
            }
            PeerMessage::LogSpace(log_space) => {
                out.put_u8(LOG_SPACE);
                out.put_u8(*log_space as u8);
            }
            PeerMessage::HashRequest(index) => encode_protobuf(HASH_REQUEST, index, out),
            PeerMessage::Hash(hash) => encode_protobuf(HASH, hash, out),
            PeerMessage::HashOutcome(outcome) => encode_protobuf(HASH_OUTCOME, outcome, out),
            PeerMessage::Poll(number) => encode_protobuf(POLL, number, out),
            PeerMessage::PollReply(number) => encode_protobuf(POLL_REPLY, number, out),
            PeerMessage::Finalize(term) => encode_protobuf(FINALIZE, term, out),
            PeerMessage::UsageRequest => out.put_u8(USAGE_REQUEST),
            PeerMessage::Usage(report) => out.put([USAGE].chain(&report[..])),
        }
    }

    /// Decodes one message that fills `bytes`.
    ///
    /// # Errors
    /// When the bytes are not a valid message of this release. The frames of a link have checksums,
    /// so the sender then runs another release or is faulty.
    pub fn decode(mut bytes: Bytes) -> Result<PeerMessage, PeerMessageError> {
        let message = match bytes.try_get_u8()? {
            RAFT => return Ok(PeerMessage::Raft(raft::wire::decode(bytes)?)),
            FORWARD => {
                let id = bytes.try_get_u64_le()?;
                let commands = bytes.split_to(bytes.len().min(MAX_FORWARDED_BYTES));
                PeerMessage::Forward { id, commands }
            }
            FORWARD_REPLY => decode_forward_reply(&mut bytes)?,
            PLACED => decode_placed(&mut bytes)?,
            RECEIVED => PeerMessage::Received(Message::decode(&mut bytes)?),
            PROPOSE => decode_proposal(&mut bytes)?,
            LEAVE => PeerMessage::Leave { is_forced: bytes.try_get_u8()? != 0 },
            LAZY_COMMIT => PeerMessage::LazyCommit(bytes.try_get_u8()? != 0),
            REMOVE => {
                let term = Term(bytes.try_get_u64_le()?);
                let id = NodeId(bytes.try_get_u64_le()?);
                PeerMessage::Remove { term, id, is_forced: bytes.try_get_u8()? != 0 }
            }
            TRANSFER => {
                let term = Term(bytes.try_get_u64_le()?);
                let to = bytes.try_get_u64_le()?;
                PeerMessage::Transfer { term, to: (to != 0).then_some(NodeId(to)) }
            }
            PROGRESS_REQUEST => PeerMessage::ProgressRequest,
            PROGRESS => decode_progress(&mut bytes),
            REPORT_REQUEST => PeerMessage::ReportRequest,
            REPORT => decode_report(&mut bytes)?,
            CONDITION => PeerMessage::Condition(Message::decode(&mut bytes)?),
            REMOVED => PeerMessage::Removed,
            REMOVED_BY_API => PeerMessage::RemovedByApi,
            REMOVED_AS_DEAD => PeerMessage::RemovedAsDead,
            REPLACED => Message::decode(&mut bytes).map(|()| PeerMessage::Replaced)?,
            PEER_INFO => decode_peer_info(&mut bytes)?,
            CHANGE => PeerMessage::Change(Message::decode(&mut bytes)?),
            CANCEL_LEAVE => PeerMessage::CancelLeave,
            DELEGATE => {
                return Ok(PeerMessage::Delegate { id: bytes.try_get_u64_le()?, command: bytes });
            }
            DELEGATE_RESULT => decode_delegate_result(&mut bytes)?,
            ALARMS => {
                PeerMessage::Alarms(CapacityAlarms::from_bytes(bytes.try_get_u16()?.to_be_bytes()))
            }
            LOG_SPACE => {
                let log_space = bytes.try_get_u8()?;
                let known = LogSpace::from_repr(log_space.into())
                    .ok_or(PeerMessageError::Tag(log_space))?;
                PeerMessage::LogSpace(known)
            }
            HASH_REQUEST => PeerMessage::HashRequest(Message::decode(&mut bytes)?),
            HASH => PeerMessage::Hash(Message::decode(&mut bytes)?),
            HASH_OUTCOME => PeerMessage::HashOutcome(Message::decode(&mut bytes)?),
            POLL => PeerMessage::Poll(Message::decode(&mut bytes)?),
            POLL_REPLY => PeerMessage::PollReply(Message::decode(&mut bytes)?),
            FINALIZE => PeerMessage::Finalize(Message::decode(&mut bytes)?),
            USAGE_REQUEST => PeerMessage::UsageRequest,
            USAGE => return Ok(PeerMessage::Usage(bytes)),
            other => return Err(PeerMessageError::Tag(other)),
        };
        if bytes.is_empty() { Ok(message) } else { Err(PeerMessageError::Long(bytes.len())) }
    }
}

fn encode_protobuf(tag: u8, message: &impl Message, out: &mut BytesMut) {
    out.put_u8(tag);
    message.encode(out).expect("the buffer grows");
}

fn encode_commands(tag: u8, id: u64, commands: &[u8], out: &mut BytesMut) {
    out.put_u8(tag);
    out.put_u64_le(id);
    out.put_slice(commands);
}

fn encode_forward_reply(id: u64, failure: RequestFailure, out: &mut BytesMut) {
    out.put_u8(FORWARD_REPLY);
    out.put_u64_le(id);
    out.put_u8(failure as u8);
    out.put_u64_le(0);
}

fn decode_forward_reply(bytes: &mut Bytes) -> Result<PeerMessage, PeerMessageError> {
    let id = bytes.try_get_u64_le()?;
    let code = bytes.try_get_u8()?;
    bytes.try_get_u64_le()?;
    let failure = RequestFailure::from_repr(code.into()).ok_or(PeerMessageError::Tag(code))?;
    Ok(PeerMessage::ForwardReply { id, failure })
}

fn decode_proposal(bytes: &mut Bytes) -> Result<PeerMessage, PeerMessageError> {
    let proposal = ForwardedProposal::decode(bytes)?;
    match proposal.commands.len().saturating_sub(MAX_FORWARDED_BYTES) {
        0 => Ok(PeerMessage::Propose(proposal)),
        excess => Err(PeerMessageError::Long(excess)),
    }
}

fn decode_peer_info(bytes: &mut Bytes) -> Result<PeerMessage, PeerMessageError> {
    let peer_info = Some(PeerInfo::decode(bytes)?).filter(PeerInfo::is_valid);
    peer_info.map(PeerMessage::PeerInfo).ok_or(PeerMessageError::Urls)
}

fn encode_placed(
    id: u64,
    BatchPosition { index, term, command_offset: position }: &BatchPosition,
    out: &mut BytesMut,
) {
    out.put_u8(PLACED);
    [id, index.0, term.0].into_iter().for_each(|number| out.put_u64_le(number));
    out.put_u32_le(*position);
}

fn decode_placed(bytes: &mut Bytes) -> Result<PeerMessage, PeerMessageError> {
    let id = bytes.try_get_u64_le()?;
    let index = Index(bytes.try_get_u64_le()?);
    let term = Term(bytes.try_get_u64_le()?);
    let command_offset = bytes.try_get_u32_le()?;
    Ok(PeerMessage::Placed { id, batch_position: BatchPosition { index, term, command_offset } })
}

fn encode_progress(members: &[MemberProgress], out: &mut BytesMut) {
    out.put_u8(PROGRESS);
    let numbers =
        members.iter().flat_map(|member| [member.id.0, member.match_index.0, member.silent_ms]);
    numbers.for_each(|number| out.put_u64_le(number));
}

fn decode_progress(bytes: &mut Bytes) -> PeerMessage {
    let count = MAX_MEMBERS.min(bytes.len() / size_of::<[u64; 3]>());
    let member = |_| MemberProgress {
        id: NodeId(bytes.get_u64_le()),
        match_index: Index(bytes.get_u64_le()),
        silent_ms: bytes.get_u64_le(),
    };
    PeerMessage::Progress((0..count).map(member).collect())
}

fn encode_report(report: &MemberStatusReport, out: &mut BytesMut) {
    let MemberStatusReport {
        role,
        alarms,
        applied,
        memory_bytes,
        max_memory_bytes,
        traffic,
        version,
    } = report;
    let buckets = &traffic.buckets[..traffic.buckets.len().min(u8::MAX.into())];
    out.put_slice(&[REPORT, *role as u8]);
    out.put_slice(&alarms.to_bytes());
    out.put_u8(buckets.len() as u8);
    let numbers = [applied.0, *memory_bytes, *max_memory_bytes, traffic.at_ms].into_iter();
    let counts = buckets.iter().flat_map(|bucket| [bucket.max_us, bucket.reads, bucket.writes]);
    numbers.chain(counts).for_each(|number| out.put_u64_le(number));
    out.put_slice(version.as_bytes());
}

fn decode_report(bytes: &mut Bytes) -> Result<PeerMessage, PeerMessageError> {
    let [role, memory, disk, count] = bytes.try_get_u32()?.to_be_bytes();
    let mut number = || bytes.try_get_u64_le();
    let applied = Index(number()?);
    let memory_bytes = number()?;
    let max_memory_bytes = number()?;
    let mut traffic = TrafficStats { at_ms: number()?, buckets: Vec::new() };
    for _ in 0..count {
        traffic.buckets.push(LatencyBucket {
            max_us: number()?,
            reads: number()?,
            writes: number()?,
        });
    }
    let version = bytes.split_to(bytes.len().min(u8::MAX.into()));
    Ok(PeerMessage::Report(Box::new(MemberStatusReport {
        role: ServerRole::from_repr(role.into()).ok_or(PeerMessageError::Tag(role))?,
        alarms: CapacityAlarms::from_bytes([memory, disk]),
        applied,
        memory_bytes,
        max_memory_bytes,
        traffic,
        version: String::from_utf8_lossy(&version).into_owned(),
    })))
}

fn encode_delegate_result(
    id: u64,
    ApplyOutcome { revision, result }: &ApplyOutcome,
    out: &mut BytesMut,
) {
    out.put_u8(DELEGATE_RESULT);
    out.put_u64_le(id);
    out.put_u64_le(revision.0);
    if let Ok(CommandEffect::Txn(response)) = result {
        out.put_u8(TXN_RESULT);
        out.put_slice(&encode_response(response));
    } else if let Err(StoreError::NotANumber(key)) = result {
        out.put_u8(NOT_A_NUMBER_RESULT);
        out.put_slice(key);
    } else {
        // A result has no code only if a faulty peer has delegated a command that must not be
        // delegated.
        let known = RESULTS.iter().find(|(_, known)| known == result);
        out.put_u8(known.map_or(u8::MAX, |(code, _)| *code));
    }
}

fn decode_delegate_result(bytes: &mut Bytes) -> Result<PeerMessage, PeerMessageError> {
    let id = bytes.try_get_u64_le()?;
    let revision = Revision(bytes.try_get_u64_le()?);
    let result = match bytes.try_get_u8()? {
        TXN_RESULT => Ok(CommandEffect::Txn(decode_response(bytes)?)),
        NOT_A_NUMBER_RESULT => Err(StoreError::NotANumber(Box::new(std::mem::take(bytes)))),
        code => {
            RESULTS
                .into_iter()
                .find(|(known, _)| *known == code)
                .ok_or(PeerMessageError::Tag(code))?
                .1
        }
    };
    Ok(PeerMessage::DelegateResult { id, applied: ApplyOutcome { revision, result } })
}

#[cfg(test)]
mod released_tests;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use strum::VariantArray;

    use super::*;

    fn any_report() -> impl Strategy<Value = PeerMessage> {
        let parts = (proptest::sample::select(ServerRole::VARIANTS), any::<([u64; 7], [u8; 2])>());
        (parts, 0..20usize, ".{0,8}").prop_map(|((role, (numbers, alarms)), count, version)| {
            let [applied, memory_bytes, max_memory_bytes, at_ms, max_us, reads, writes] = numbers;
            PeerMessage::Report(Box::new(MemberStatusReport {
                role,
                alarms: CapacityAlarms::from_bytes(alarms),
                applied: Index(applied),
                memory_bytes,
                max_memory_bytes,
                traffic: TrafficStats {
                    at_ms,
                    buckets: vec![LatencyBucket { max_us, reads, writes }; count],
                },
                version,
            }))
        })
    }

    fn any_placed() -> impl Strategy<Value = PeerMessage> {
        any::<(u64, u64, u64, u32)>().prop_map(|(id, index, term, position)| {
            let batch_position =
                BatchPosition { index: Index(index), term: Term(term), command_offset: position };
            PeerMessage::Placed { id, batch_position }
        })
    }

    fn any_delegate_result() -> impl Strategy<Value = PeerMessage> {
        (any::<u64>(), 0..=RESULTS.len()).prop_map(|(id, at)| {
            let result =
                RESULTS.get(at).map_or(Ok(CommandEffect::Txn(Box::default())), |it| it.1.clone());
            PeerMessage::DelegateResult {
                id,
                applied: ApplyOutcome { revision: Revision(7), result },
            }
        })
    }

    fn any_message() -> impl Strategy<Value = PeerMessage> {
        prop_oneof![
            (any::<u64>(), proptest::collection::vec(any::<u8>(), 0..64)).prop_map(
                |(id, bytes)| { PeerMessage::Forward { id, commands: Bytes::from(bytes) } }
            ),
            (any::<u64>(), proptest::sample::select(RequestFailure::VARIANTS))
                .prop_map(|(id, failure)| PeerMessage::ForwardReply { id, failure }),
            any_placed(),
            any::<bool>().prop_map(|is_forced| PeerMessage::Leave { is_forced }),
            any::<(u64, u64, bool)>().prop_map(|(term, id, is_forced)| {
                PeerMessage::Remove { term: Term(term), id: NodeId(id), is_forced }
            }),
            (any::<u64>(), proptest::option::of(1..u64::MAX)).prop_map(|(term, to)| {
                PeerMessage::Transfer { term: Term(term), to: to.map(NodeId) }
            }),
            any::<(u64, Option<u32>)>().prop_map(|(number, share_bytes)| PeerMessage::Received(
                ProposalReceipt { number, share_bytes }
            )),
            any::<u64>().prop_map(PeerMessage::Poll),
            any::<u64>().prop_map(PeerMessage::PollReply),
            any::<u64>().prop_map(PeerMessage::Finalize),
            any::<[u64; 3]>().prop_map(|[term, origin, number]| {
                PeerMessage::Propose(ForwardedProposal {
                    term,
                    origin,
                    number,
                    commands: "commands".into(),
                })
            }),
            Just(PeerMessage::Removed),
            Just(PeerMessage::Replaced),
            Just(PeerMessage::CancelLeave),
            Just(PeerMessage::ProgressRequest),
            any::<bool>().prop_map(PeerMessage::LazyCommit),
            Just(PeerMessage::ReportRequest),
            Just(PeerMessage::UsageRequest),
            Just(PeerMessage::Usage("report".into())),
            any_report(),
            any::<(u64, Option<u64>)>().prop_map(|(data_bytes, slow_peer)| {
                let condition =
                    MemberCondition { data_bytes, slow_peer, ..MemberCondition::default() };
                PeerMessage::Condition(Box::new(condition))
            }),
            (any::<[u64; 3]>(), 0..=MAX_MEMBERS).prop_map(|([id, index, silent_ms], count)| {
                let id = NodeId(id);
                let match_index = Index(index);
                PeerMessage::Progress(vec![MemberProgress { id, match_index, silent_ms }; count])
            }),
            any::<u64>().prop_map(|id| PeerMessage::Delegate { id, command: "command".into() }),
            any_delegate_result(),
            [0..3u8, 0..2].prop_map(|bytes| PeerMessage::Alarms(CapacityAlarms::from_bytes(bytes))),
            (0..4usize).prop_map(|log_space| PeerMessage::LogSpace(
                LogSpace::from_repr(log_space).unwrap()
            )),
        ]
    }

    proptest! {
        #[test]
        fn reads_back_as_it_was_written(message in any_message()) {
            let mut bytes = BytesMut::new();
            message.encode(&mut bytes);
            prop_assert_eq!(PeerMessage::decode(bytes.freeze()).expect("own encoding"), message);
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..96)) {
            let _ = PeerMessage::decode(Bytes::from(bytes));
        }
    }
}
