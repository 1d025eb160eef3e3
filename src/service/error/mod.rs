//! Defines every error of a call, and the table that maps errors to what clients receive.
//!
//! A client receives a remedy for people (`message`), the cause for programs (`code`, `reason`),
//! the time to wait before a retry, and whether the call took effect (`outcome`). A retry is safe
//! without further checks only if the outcome is [`WriteOutcome::NotDone`].

mod codes;
mod quota;

use strum::{IntoStaticStr, VariantArray};

use super::admission::limits::ClientLimits;
use crate::escape::escape;
use crate::replica::{NotReadyReason, RequestFailure};
use crate::store::{AuthError, StoreError};
use crate::types::{MAX_KEY_BYTES, MAX_VALUE_BYTES, MemberChangeError};
pub use codes::GrpcCode;
use codes::{change_code, store_code};
pub use quota::PrefixQuotaError;

/// The retry delay when an election or a full queue is the cause, in milliseconds.
const RETRY_SOON: Option<u64> = Some(100);
/// The retry delay when a server must first recover or restart, in milliseconds.
const RETRY_LATER: Option<u64> = Some(1_000);
/// The maximum number of bytes of a key or a name that an error message quotes. Messages must be
/// short, because they are sent in HTTP headers.
const MAX_QUOTED_BYTES: usize = 128;

/// The reason why a call failed. The name of the variant is the `reason` that clients get, and its
/// doc comment is its text in the manual.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    thiserror::Error,
    IntoStaticStr,
    strum::EnumCount,
    strum::EnumMessage,
)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum Error {
    /// The store rejected the request.
    #[error(transparent)]
    Store(StoreError),
    // This is `AuthError::PermissionDenied` with a text that names the user and the missing
    // permission. The text may quote a key, so only the caller receives it.
    /// None of the user's roles permits the request, or the certificate does not identify a user.
    /// The `detail` metadata contains the user and the key, as does the message outside the etcd
    /// API.
    #[error("{}", AuthError::PermissionDenied)]
    #[strum(serialize = "PERMISSION_DENIED")]
    Denied(String),
    /// The key requested with `Get` of `api.KV` does not exist.
    #[error("the key has no value")]
    KeyNotFound,
    /// The key is empty or too long.
    #[error("the key has {0} bytes; a key has 1 to {MAX_KEY_BYTES}. Nothing was done")]
    InvalidKey(usize),
    /// The value is too large.
    #[error("the value has {0} bytes; a value has at most {MAX_VALUE_BYTES}. Nothing was done")]
    ValueTooLarge(usize),
    /// The write exceeds `max-request-bytes`. Split it into smaller requests.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// A request to etcd's `Put` or `Txn` contains a field that only `mokv.v1.KV/Txn` supports.
    /// Call that method instead.
    #[error(
        "etcd's methods take no add, renewal or numeric comparison, and no put with ttl, \
         remaining_ttl or version; nothing was done. Call mokv.v1.KV/Txn, or /v3/mokv/txn"
    )]
    MisplacedExtension,

    /// No leader responded in time. Retry. If the error persists, see `mokv status` and the
    /// runbook.
    #[error("no leader answered in time; nothing was done. Try again shortly")]
    NoLeader,
    /// The member does not know a leader for this administrative request, or etcd's `MoveLeader`
    /// was sent to a follower. The `leader_rpc_addr` metadata contains the leader's address, or is
    /// empty if no leader is known.
    #[error("this member does not lead; nothing was done. {}", leader_hint(.0))]
    NotLeader(String),
    /// The member lost contact with the majority, or fell far behind, during the write.
    #[error(
        "the leader changed before the answer came; the write may or may not have been done. Read \
         the key before writing it again"
    )]
    OutcomeUnknown,
    /// A queue is full or a budget is exhausted; see the `cause` metadata. Retry with fewer
    /// concurrent requests.
    #[error("{0}; nothing was done. Send fewer at once, or try again shortly")]
    Overloaded(#[from] OverloadCause),
    /// The leader or a majority of the members is out of disk space. Delete keys, or free up space.
    #[error(
        "disk full on the leader or on a majority of the members; nothing was done. Delete keys, \
         or make room on the disks"
    )]
    DiskFull,
    /// The data has reached `max-memory-bytes` or `quota-bytes`. Delete keys, or raise the limit.
    #[error(
        "memory limit reached; nothing was done. Delete keys, or raise max-memory-bytes or the quota"
    )]
    MemoryFull,
    /// A put would exceed the quota of a prefix. The message contains the prefix, and also its
    /// usage if the user can read the entire prefix. Delete keys under the prefix, or raise the
    /// quota with `mokv quota set`; retrying alone does not help.
    #[error("prefix quota exceeded: {0}")]
    PrefixQuotaExceeded(Box<PrefixQuotaError>),
    /// The server is shutting down. Use another member.
    #[error("this member is shutting down; nothing was done. Ask another member")]
    ShuttingDown,
    /// The server has not joined a cluster. Use another member.
    #[error("this member belongs to no cluster yet; nothing was done. Ask another member")]
    NotAMember,
    /// This member cannot serve requests, although others may be able to. Use another member.
    #[error("this member cannot serve, because {0}; nothing was done. Ask another member")]
    NotServing(NotReadyReason),
    // This is `NotServing` for a lost majority. Unlike that variant, it keeps its own text in
    // etcd's API.
    /// This member cannot reach a majority of the voters. Use another member, or see `mokv status`.
    #[error(
        "this member knows no leader, and reaches no majority of the voters; nothing was done. Ask \
         another member, or see `mokv status`"
    )]
    #[strum(serialize = "NOT_SERVING")]
    NoMajority,
    /// The store is in the format of an earlier release, and no leader running this release has
    /// upgraded it yet. Retry later.
    #[error(
        "the store has an old format until a leader upgrades it; nothing was done. Retry later"
    )]
    NotUpgraded,
    /// The request requires a store format that the previous release cannot read. Run `mokv upgrade
    /// finish`.
    #[error(
        "this needs the latest store format, and the upgrade is not finalized; nothing was done. Run \
         `mokv upgrade finish` first"
    )]
    #[strum(serialize = "NOT_UPGRADED")]
    UnfinishedUpgrade,
    /// A stale read was sent to a member that has not caught up since it started. Retry, or use
    /// another member.
    #[error(
        "this member has not caught up with a leader yet, so its data may be incomplete; nothing \
         was read. Try again later, or ask another member"
    )]
    NotCaughtUp,
    /// The member ran out of memory for the values that were overwritten during the backup. Retry.
    #[error(
        "too much was overwritten during the backup for the member's memory; try again, or raise \
         max-memory-bytes"
    )]
    BackupEnded,
    /// During a large response or a hash computation, the member installed a snapshot, or ran out
    /// of memory for overwritten values. Repeat the request.
    #[error(
        "too much was overwritten during the read, or a snapshot replaced this member's data; the \
         response is incomplete. Start again"
    )]
    ReadEnded,

    /// The client did not read the responses of a watch or another long-lived stream for too long.
    /// Resume the stream.
    #[error("responses to this client were not read for too long; resume the stream")]
    Stalled,
    /// A Go client's watch has lost its permission. Recreate the stream's watches; the affected
    /// watch is then rejected with the reason.
    #[error("permission denied for a watch of this stream; create the watches again")]
    WatchRevoked,
    /// `RangeStream` does not support sorting, or filtering by revision. Use `Range`.
    #[error("RangeStream does not support {0}")]
    NotStreamable(&'static str),
    /// The lease TTL is too large. Request a shorter one.
    #[error("etcdserver: too large lease TTL")]
    TtlTooLarge,
    /// The cluster has reached its lease limit, or reserves the last 10% of it for users who hold
    /// few leases. Share leases among keys.
    #[error("limit of {} leases reached; nothing was done. Share leases", ClientLimits::MAX_LEASES)]
    TooManyLeases,
    /// Leases without keys occupy a quarter of the memory limit. With authentication enabled, only
    /// users who hold few leases can create more; otherwise, grants fail once 3/4 of the limit is
    /// in use. Revoke unused leases; `mokv lease list -o table`, run as root, shows their owners.
    #[error(
        "leases without keys take a quarter of the memory limit; nothing was done. Revoke those that \
         are not needed, or raise max-memory-bytes"
    )]
    TooManyEmptyLeases,
    /// The lease has too many keys to list. Read their range instead.
    #[error("the lease has too many keys to list; read their range instead")]
    TooManyLeasedKeys,
    /// The cluster has too many leases for a single `LeaseLeases` response. List them in pages with
    /// `mokv.v1.Admin/Leases`.
    #[error(
        "more than {0} leases are too many to list at once; call mokv.v1.Admin/Leases for pages"
    )]
    TooManyListedLeases(usize),
    /// A `LeaseTtls` request contains too many ids. Split the request.
    #[error("a request may name {} leases; split it", ClientLimits::MAX_LEASE_IDS)]
    TooManyLeaseIds,
    /// The key of a waiting `Lock` or `Campaign` request was deleted, usually because its lease
    /// ended.
    #[error("mutex: session is expired")]
    SessionExpired,
    /// The caller's key in the election no longer exists.
    #[error("election: not leader")]
    NotElected,
    /// The election has no candidates.
    #[error("election: no leader")]
    NoElectedLeader,
    /// The request does not specify the leader's key.
    #[error("\"leader\" field must be provided")]
    MissingLeaderKey,
    /// No member has this name or id. See `mokv servers`.
    #[error("the cluster has no member named {0:?}")]
    NoSuchMember(String),
    /// The membership or leadership change is unsafe or impossible. The message explains why.
    #[error("{0}")]
    Refused(String),
    /// The target of `MoveLeader` is not a voter.
    #[error("etcdserver: bad leader transferee")]
    BadTransferee,
    /// The leader rejected a membership change.
    #[error(transparent)]
    Change(#[from] MemberChangeError),
    /// A membership change did not finish in time. List the members to see whether it took effect.
    #[error(
        "the members were not changed in time, and may still be; list them before trying again"
    )]
    ChangeUnfinished,
    /// The removal of a member did not finish in time. See `mokv servers`.
    #[error(
        "the member was not removed in time; that takes a leader and a majority of the other \
         voters. It stays, unless its removal is under way: see `mokv servers`"
    )]
    LeaveUnfinished,
    /// A leadership transfer did not finish in time. See `mokv servers`.
    #[error(
        "the member did not take over leadership in time; see `mokv servers`, and try again or \
         name another member"
    )]
    TransferUnfinished,
    /// The request requires a member's or an administrator's certificate.
    #[error(
        "only members, and clients named in --tls-admin-names, may change the members or the \
         leader; use such a certificate"
    )]
    NotAdmin,
    /// The client sent a password, but authentication is disabled. Continue without a token.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// A new cluster with `await-auth` is waiting for authentication to be enabled. Enable it, or
    /// restore a backup if the cluster has lost its data.
    #[error(
        "this cluster has never had a key, and takes none until access control is on; nothing was \
         done. If the cluster has lost its volumes, restore a backup. Otherwise run `mokv auth \
         apply`, as the Helm chart's Job does in each installation and upgrade"
    )]
    AwaitingAuth,

    /// The request's deadline expired. The outcome is `not_done` for a read, and for a write that
    /// had not been proposed yet.
    #[error("the call's deadline passed; {}", deadline_hint(*.0))]
    DeadlineExceeded(WriteOutcome),
    /// The client stopped reading a stream before it was complete. Repeat the request.
    #[error(
        "the client read too slowly; the response is incomplete. Start again, and read while it \
         comes"
    )]
    Unread,
    /// The write was executed, but its result was not sent because the client has too many unread
    /// responses.
    #[error(
        "the request was executed, but too many responses wait for this client. Read them, or ask \
         for less"
    )]
    Unsent,
    /// A large delete was executed, but the deleted keys could not be returned: they exceed 2 GiB,
    /// the user lost a permission in the meantime, or reading them was interrupted. Read them at
    /// the revision before the one in the message.
    #[error(
        "the request was executed at revision {0}, but the deleted keys cannot be returned ({1}); \
         read them at the revision before it"
    )]
    PrevKvsUnsent(u64, &'static str),
    /// The server does not implement this method.
    #[error("this server has no method {0}")]
    UnknownMethod(String),
    /// The request uses a compression other than gzip.
    #[error("the grpc-encoding {0:?} is not supported; use gzip or identity")]
    UnsupportedEncoding(String),
    /// The message is too large. Send a smaller request.
    #[error("the message has {0} bytes or more, {1} are allowed. Nothing was done")]
    MessageTooLarge(usize, usize),
    /// The range is too large for a pipeline. Set a limit, or send the request outside the
    /// pipeline.
    #[error("a pipeline reads ranges of up to {0} bytes; set a limit, or make a unary call")]
    RangeTooLarge(usize),
    /// The request cannot be decoded.
    #[error("the message cannot be decoded: {0}. Nothing was done")]
    MalformedMessage(String),
    /// A header cannot be decoded.
    #[error("{0}")]
    MalformedHeader(String),
    /// The client violated the gRPC protocol.
    #[error("{0}. Nothing was done")]
    ProtocolViolation(String),
    /// The health service is unknown. Specify `""`, `liveness`, `readiness`, `startup`, `integrity`
    /// or one of the server's gRPC services. Probe a starting member over HTTP, because it does not
    /// answer gRPC probes yet.
    #[error(
        "unknown health service {0:?}; ask for \"\", \"liveness\", \"readiness\", \"startup\", \
         \"integrity\" or a service of this server"
    )]
    UnknownHealthService(String),
}

/// The cause of an [`Error::Overloaded`]. The name of the variant appears in the error's metadata
/// and in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum OverloadCause {
    #[error("too many requests wait for the disk or the network")]
    Backlog,
    #[error("the memory is taken by writes in flight, or by a snapshot")]
    Memory,
    #[error("new values wait until a snapshot has freed disk space or memory")]
    Snapshot,
    #[error("timed out waiting for admission")]
    Budget,
    #[error("too many calls of this client are open")]
    OpenCalls,
    #[error("too many large requests wait")]
    WaitingRequests,
    #[error("timed out waiting for the request")]
    SlowRequest,
    #[error("too many watches are open")]
    Watches,
    #[error("too many health watches are open")]
    HealthWatches,
    #[error("the member is applying a large write")]
    LargeWrite,
    #[error("too many cancelled candidates wait to leave")]
    Withdrawals,
    #[error("the member has no memory for the list")]
    LeaseList,
    #[error("the lease of the key expired or changed during the call")]
    KeyLease,
    #[error(
        "many wrong passwords wait, and this connection has not logged in with a small request"
    )]
    Logins,
}

/// Says whether a failed call took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum WriteOutcome {
    /// The call did not take effect and never will.
    NotDone,
    /// The call may have taken effect, or may still do so.
    Unknown,
}

/// The API of a method, which determines the texts of its errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiFamily {
    /// `api.KV`, the rest of `mokv.v1` and the standard services of gRPC.
    Native,
    /// etcd's v3 API, whose clients compare codes and texts. `mokv.v1.KV` extends it, and has the
    /// same errors, so that a client library can handle both alike.
    Etcd,
}

/// An error in the form in which a client receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorStatus {
    /// The class of failure.
    pub code: GrpcCode,
    /// The cause and the remedy, for people.
    pub message: String,
    /// The cause, for programs: the `reason` of `google.rpc.ErrorInfo`.
    pub reason: &'static str,
    /// Says whether the call took effect.
    pub outcome: WriteOutcome,
    /// The time to wait before a retry, or `None` if a retry does not help.
    pub retry_after_ms: Option<u64>,
    /// An extra key and value for the `metadata` of `google.rpc.ErrorInfo`.
    pub metadata: Option<(&'static str, String)>,
}

impl Error {
    /// Returns the code, the outcome, the retry delay, and the text that etcd has for the error.
    #[rustfmt::skip]
    fn properties(&self) -> (GrpcCode, WriteOutcome, Option<u64>, Option<&'static str>) {
        use GrpcCode::*;
        use WriteOutcome::{NotDone, Unknown};
        const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
        // On this exact text, etcd's Go client retries on another endpoint, even for a write.
        const ELSEWHERE: &str = "there is no connection available";
        const LEADER_FAILED: &str =
            "etcdserver: request timed out, possibly due to previous leader failure";
        match self {
            Error::Store(error)            => (store_code(error) , NotDone, None,  None),
            Error::Denied(_)               => (PermissionDenied,   NotDone, None,  None),
            Error::KeyNotFound             => (NotFound,           NotDone, None,  None),
            Error::InvalidKey(_)           => (InvalidArgument,    NotDone, None,  None),
            Error::ValueTooLarge(_)        => (InvalidArgument,    NotDone, None,  None),
            Error::RequestTooLarge         => (InvalidArgument,    NotDone, None,  None),
            Error::MisplacedExtension      => (InvalidArgument,    NotDone, None,  None),
            Error::NoLeader                => (Unavailable,        NotDone, RETRY_SOON,  Some("etcdserver: no leader")),
            Error::NotLeader(_)            => (FailedPrecondition, NotDone, None,  Some("etcdserver: not leader")),
            Error::OutcomeUnknown          => (Unavailable,        Unknown, RETRY_SOON,  Some(LEADER_FAILED)),
            Error::Overloaded(_)           => (ResourceExhausted,  NotDone, RETRY_SOON,  Some("etcdserver: too many requests")),
            Error::DiskFull                => (ResourceExhausted,  NotDone, None,  Some(NO_SPACE)),
            Error::MemoryFull              => (ResourceExhausted,  NotDone, None,  Some(NO_SPACE)),
            Error::PrefixQuotaExceeded(_)  => (ResourceExhausted,  NotDone, None,  None),
            Error::ShuttingDown            => (Unavailable,        NotDone, RETRY_LATER, Some("etcdserver: server stopped")),
            Error::NotAMember              => (Unavailable,        NotDone, RETRY_LATER, Some(ELSEWHERE)),
            Error::NotServing(_)           => (Unavailable,        NotDone, RETRY_LATER, Some(ELSEWHERE)),
            Error::NoMajority              => (Unavailable,        NotDone, RETRY_LATER, None),
            Error::NotUpgraded             => (FailedPrecondition, NotDone, RETRY_LATER, Some("etcdserver: not capable")),
            Error::UnfinishedUpgrade       => (FailedPrecondition, NotDone, None,  None),
            Error::NotCaughtUp             => (Unavailable,        NotDone, RETRY_LATER, Some("etcdserver: no leader")),
            Error::BackupEnded             => (Unavailable,        NotDone, None,  None),
            Error::ReadEnded               => (Unavailable,        NotDone, RETRY_SOON,  None),
            Error::Stalled                 => (Unavailable,        NotDone, RETRY_SOON,  None),
            Error::WatchRevoked            => (Unavailable,        NotDone, RETRY_SOON,  None),
            Error::NotStreamable(_)        => (Unimplemented,      NotDone, None,  None),
            Error::TtlTooLarge             => (OutOfRange,         NotDone, None,  None),
            Error::TooManyLeases           => (ResourceExhausted,  NotDone, None,  None),
            Error::TooManyEmptyLeases      => (ResourceExhausted,  NotDone, None,  None),
            Error::TooManyLeasedKeys       => (ResourceExhausted,  NotDone, None,  None),
            Error::TooManyListedLeases(_)  => (ResourceExhausted,  NotDone, None,  None),
            Error::TooManyLeaseIds         => (InvalidArgument,    NotDone, None,  None),
            Error::SessionExpired          => (GrpcCode::Unknown,  NotDone, None,  None),
            Error::NotElected              => (GrpcCode::Unknown,  NotDone, None,  None),
            Error::NoElectedLeader         => (GrpcCode::Unknown,  NotDone, None,  None),
            Error::MissingLeaderKey        => (GrpcCode::Unknown,  NotDone, None,  None),
            Error::NoSuchMember(_)         => (NotFound,           NotDone, None,  Some("etcdserver: member not found")),
            Error::Refused(_)              => (FailedPrecondition, NotDone, None,  None),
            Error::BadTransferee           => (FailedPrecondition, NotDone, None,  None),
            Error::Change(error)         => (change_code(*error), NotDone, None, None),
            Error::ChangeUnfinished        => (Unavailable,        Unknown, None,  Some("etcdserver: request timed out")),
            Error::LeaveUnfinished         => (DeadlineExceeded,   Unknown, None,  None),
            Error::TransferUnfinished      => (DeadlineExceeded,   Unknown, None,  None),
            Error::NotAdmin                => (PermissionDenied,   NotDone, None,  Some("etcdserver: permission denied")),
            Error::AuthNotEnabled          => (FailedPrecondition, NotDone, None,  None),
            Error::AwaitingAuth            => (Unavailable,        NotDone, RETRY_LATER, None),
            Error::DeadlineExceeded(outcome)    => (DeadlineExceeded,   *outcome,     None,  Some("context deadline exceeded")),
            Error::Unread                  => (DeadlineExceeded,   NotDone, None,  None),
            Error::Unsent                  => (ResourceExhausted,  Unknown, None,  None),
            Error::PrevKvsUnsent(..)       => (ResourceExhausted,  Unknown, None,  None),
            Error::UnknownMethod(_)        => (Unimplemented,      NotDone, None,  None),
            Error::UnsupportedEncoding(_)  => (Unimplemented,      NotDone, None,  None),
            Error::MessageTooLarge(..)     => (ResourceExhausted,  NotDone, None,  Some("grpc: received message larger than max")),
            Error::RangeTooLarge(_)        => (ResourceExhausted,  NotDone, None,  None),
            Error::MalformedMessage(_)     => (InvalidArgument,    NotDone, None,  None),
            Error::MalformedHeader(_)      => (InvalidArgument,    NotDone, None,  None),
            Error::ProtocolViolation(_)    => (Internal,           NotDone, None,  None),
            Error::UnknownHealthService(_) => (NotFound,           NotDone, None,  None),
        }
    }

    /// Returns whether the call took effect.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        let (_, outcome, _, _) = self.properties();
        outcome
    }

    /// Returns the class of the failure.
    #[must_use]
    pub fn code(&self) -> GrpcCode {
        let (code, ..) = self.properties();
        code
    }

    /// Returns the cause as a fixed identifier for programs. It never contains text from the
    /// client.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Error::Store(StoreError::Auth(error)) => error.into(),
            Error::Store(error) => error.into(),
            Error::Change(error) => error.into(),
            _ => self.into(),
        }
    }

    /// Returns the error in the form that a client of `api` receives.
    #[must_use]
    pub fn status(&self, api: ApiFamily) -> ErrorStatus {
        let (code, outcome, retry_after_ms, etcd_text) = self.properties();
        let etcd_text = etcd_text.filter(|_| api == ApiFamily::Etcd);
        let message = match self {
            Error::Denied(detail) if api == ApiFamily::Native => format!("{self}: {detail}"),
            _ => etcd_text.map_or_else(|| self.to_string(), str::to_owned),
        };

        let metadata = match self {
            Error::InvalidKey(_) => Some(("max_key_bytes", MAX_KEY_BYTES.to_string())),
            Error::ValueTooLarge(_) => Some(("max_value_bytes", MAX_VALUE_BYTES.to_string())),
            Error::MessageTooLarge(_, max) => Some(("max_message_bytes", max.to_string())),
            Error::Overloaded(cause) => Some(("cause", <&str>::from(cause).to_owned())),
            Error::Denied(detail) => Some(("detail", detail.clone())),
            Error::PrefixQuotaExceeded(quota) => Some(("detail", quota.to_string())),
            Error::NotLeader(addr) => Some(("leader_rpc_addr", addr.clone())),
            _ => None,
        };
        ErrorStatus { code, message, reason: self.reason(), outcome, retry_after_ms, metadata }
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Error {
        match error {
            StoreError::PrefixQuotaExceeded(quota) => {
                Error::PrefixQuotaExceeded(Box::new(PrefixQuotaError::WithUsage(*quota)))
            }
            error => Error::Store(error),
        }
    }
}

impl From<AuthError> for Error {
    fn from(error: AuthError) -> Error {
        Error::Store(error.into())
    }
}

impl From<NotReadyReason> for Error {
    fn from(reason: NotReadyReason) -> Error {
        if reason == NotReadyReason::NotAdmitted {
            Error::NotAMember
        } else {
            Error::NotServing(reason)
        }
    }
}

impl From<RequestFailure> for Error {
    fn from(failure: RequestFailure) -> Error {
        match failure {
            RequestFailure::NoLeader | RequestFailure::ProposalDropped => Error::NoLeader,
            RequestFailure::OutcomeUnknown => Error::OutcomeUnknown,
            RequestFailure::Overloaded => Error::Overloaded(OverloadCause::Backlog),
            RequestFailure::DiskFull => Error::DiskFull,
            RequestFailure::NotJoined => Error::NotAMember,
            RequestFailure::ShuttingDown => Error::ShuttingDown,
            RequestFailure::MemoryFull => Error::MemoryFull,
        }
    }
}

/// Returns the start of a key or a name in quotes. Its bytes are escaped, so that they can neither
/// close the quotes nor control a terminal.
pub(super) fn quoted(text: &[u8]) -> String {
    let (start, rest) = text.split_at(text.len().min(MAX_QUOTED_BYTES));
    let ellipsis = if rest.is_empty() { "" } else { "..." };
    format!("\"{}\"{ellipsis}", escape(start).replace('"', "\\\""))
}

fn leader_hint(addr: &str) -> String {
    if addr.is_empty() { "Ask the leader".to_owned() } else { format!("The leader is at {addr}") }
}

fn deadline_hint(outcome: WriteOutcome) -> &'static str {
    match outcome {
        WriteOutcome::NotDone => "nothing was changed. Allow more time",
        WriteOutcome::Unknown => {
            "the write may or may not be done. Read the key before writing it again"
        }
    }
}
