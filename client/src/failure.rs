//! Classifies a failed attempt of a call: whether it may have changed the data, whether it can be
//! retried, and which error the caller gets.
//!
//! ```text
//!   evidence                                       outcome    retriable
//!   ─────────────────────────────────────────────  ─────────  ─────────────────
//!   could not connect, or the handshake failed     not done   yes
//!   REFUSED_STREAM (HTTP/2 §8.7)                   not done   yes
//!   the connection closed before it took the call  not done   yes
//!   a pipeline ended before the call began         not done   yes
//!   ErrorInfo.metadata["outcome"]                  as stated  by code and RetryInfo
//!   etcd's text for a learner                      not done   yes
//!   etcd's texts for an invalid identity           not done   after a login
//!   NOT_FOUND, INVALID_ARGUMENT, ... (rejected)    not done   no, unless RetryInfo
//!   UNAVAILABLE without details                    unknown    yes
//!   connection lost, no response in time           unknown    yes
//!   anything else                                  unknown    no
//! ```
//!
//! A read is retried if the failure is retriable, a write only if its outcome is also "not done".
//! [`CallKind`] has the writes that may be retried after an unknown outcome.

use std::error::Error as StdError;
use std::mem::discriminant;

use tonic::{Code, ConnectError};

use crate::details::StatusDetails;
use crate::handshake;
use crate::reason::ErrorReason;

/// The reason why a call failed, and whether the data may have changed.
///
/// A later release may add variants to this type and to [`WatchError`](crate::WatchError), and
/// fields to response types such as [`Status`](crate::Status) and [`Server`](crate::Server).
/// So these types are `#[non_exhaustive]`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The key has no value, or the member, lease or lock that the call names does not exist. With
    /// [`Client::with_specific_errors`](crate::Client::with_specific_errors), only a missing key
    /// gives this variant.
    #[error("the key has no value")]
    NotFound,
    /// The request is invalid. Nothing was changed, and a retry does not help.
    #[error("{message}")]
    Invalid {
        /// The reason why the request is invalid.
        message: String,
    },
    /// No member could serve the call in time. Nothing was changed.
    #[error("unavailable, nothing was changed: {message}")]
    Unavailable {
        /// The error of the last member that was tried.
        message: String,
        /// True if the TLS handshake with that member failed. The remedy may be another
        /// certificate.
        is_tls_failure: bool,
    },
    /// The write may or may not have been applied, and may still be applied shortly after this
    /// error.
    #[error("outcome unknown, it may have happened: {message}")]
    OutcomeUnknown {
        /// The reason why there is no response.
        message: String,
    },
    /// There was no response in time; nothing was changed.
    #[error("no answer in time, nothing was changed: {message}")]
    DeadlineExceeded {
        /// The error of the last member that was tried.
        message: String,
    },
    /// The server failed or rejected the caller, and a retry does not help. See
    /// [`Error::is_unauthenticated`] and [`Error::is_permission_denied`].
    #[error("{code}: {message}")]
    Other {
        /// The name of the gRPC status code, such as `INTERNAL`.
        code: String,
        /// The server's message.
        message: String,
    },
    /// The cluster was rolled back to an earlier revision, and lacks over half of the known keys
    /// that have no lease.
    ///
    /// The [`Mirror`](crate::Mirror) or [`Cache`](crate::Cache) keeps its old state, and follows
    /// the cluster again once half of those keys are back. A newly created mirror or cache accepts
    /// the cluster's keys as they are.
    #[error(
        "DATA_LOSS: the cluster was rolled back: it is at revision {revision}, and lacks {missing_keys} of the \
         {known_keys} keys that it had at revision {known_revision}"
    )]
    #[non_exhaustive]
    GoneBack {
        /// The current revision of the cluster.
        revision: u64,
        /// The number of known keys without a lease that the cluster lacks.
        missing_keys: usize,
        /// The number of all known keys without a lease.
        known_keys: usize,
        /// The revision at which the mirror or cache had the known keys.
        known_revision: u64,
    },
}

impl Error {
    /// Returns whether the call needs a user, or the name or the password is wrong. Nothing was
    /// changed.
    #[must_use]
    pub fn is_unauthenticated(&self) -> bool {
        matches!(self, Error::Other { code, .. } if code == "UNAUTHENTICATED")
    }

    /// Returns whether the caller lacks the permission to make the call. Nothing was changed.
    #[must_use]
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, Error::Other { code, .. } if code == "PERMISSION_DENIED")
    }

    /// Returns whether the [permission was denied](Error::is_permission_denied) because the call
    /// needs an administrator's client certificate. No role can grant that permission.
    #[must_use]
    pub fn is_not_admin(&self) -> bool {
        self.has_reason(ErrorReason::NotAdmin)
    }

    /// Returns whether the server does not implement the call. For example, etcd implements none of
    /// mökv's own calls.
    #[must_use]
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, Error::Other { code, .. } if code == "UNIMPLEMENTED")
    }

    /// Returns whether the cluster lacks an operation, such as an add or a put with a TTL. It then
    /// runs etcd or mökv 0.12.0, or its upgrade is not finalized. The message has the remedy.
    /// Nothing was changed.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        self.has_reason(ErrorReason::Unsupported)
    }

    /// Returns whether an add or a numeric comparison found a value that is not a
    /// [number](crate::parse_number). The message names the key. Nothing was changed.
    #[must_use]
    pub fn is_not_a_number(&self) -> bool {
        self.has_reason(ErrorReason::NotANumber)
    }

    /// Returns whether the sum of an add would not fit into an `i64`. The message names the key.
    /// Nothing was changed.
    #[must_use]
    pub fn is_overflow(&self) -> bool {
        self.has_reason(ErrorReason::NumberOverflow)
    }

    /// Returns whether a put would have exceeded the quota of a prefix. The message names the
    /// prefix. Nothing was changed, and a retry helps only after keys with that prefix are deleted.
    #[must_use]
    pub fn is_prefix_quota_exceeded(&self) -> bool {
        self.has_reason(ErrorReason::PrefixQuota)
    }

    /// Returns whether the server lacked space, or a limit was reached. Nothing was changed.
    #[must_use]
    pub fn is_resource_exhausted(&self) -> bool {
        matches!(self, Error::Other { code, .. } if code == "RESOURCE_EXHAUSTED")
    }

    /// Returns whether a key, lease, lock or member is missing. Nothing was changed.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        *self == Error::NotFound || matches!(self, Error::Other { code, .. } if code == "NOT_FOUND")
    }

    /// Returns whether the call named a revision that was compacted.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.has_reason(ErrorReason::Compacted)
    }

    /// Returns whether this is an [`Error::GoneBack`].
    #[must_use]
    pub fn is_gone_back(&self) -> bool {
        matches!(self, Error::GoneBack { .. })
    }

    /// Returns whether a peer URL in the request already belongs to a member or to a reserved
    /// member id.
    #[must_use]
    pub fn is_url_taken(&self) -> bool {
        self.has_reason(ErrorReason::UrlExists)
    }

    /// Returns whether two errors need the same remedy. For example, an outage, a failed TLS
    /// handshake, a wrong password and a missing permission are four different kinds.
    ///
    /// Use it to log each cause only once. Comparing the messages does not work, because each retry
    /// may name another member or another symptom of the same outage.
    #[must_use]
    pub fn is_same_kind(&self, other: &Error) -> bool {
        let is_tls_error =
            |error: &Error| matches!(error, Error::Unavailable { is_tls_failure: true, .. });
        match (self, other) {
            (Error::Other { code, .. }, Error::Other { code: other, .. }) => code == other,
            _ if self.is_transient() && other.is_transient() => {
                is_tls_error(self) == is_tls_error(other)
            }
            _ => discriminant(self) == discriminant(other),
        }
    }

    /// Returns whether the error is an outage or a timeout, so that a later retry of a read may
    /// succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Error::Unavailable { .. } | Error::DeadlineExceeded { .. })
    }

    /// Returns whether a server has rejected the call for `reason`.
    pub(crate) fn has_reason(&self, reason: ErrorReason) -> bool {
        let (Error::Invalid { message } | Error::Other { message, .. }) = self else {
            return false;
        };
        ErrorReason::from_message(message) == Some(reason)
    }

    /// Returns the error for a response that lacks a result, which no correct server sends.
    pub(crate) fn incomplete_response(kind: CallKind) -> Error {
        let message = "the server's response is incomplete".to_owned();
        match kind {
            CallKind::Read => Error::Other { code: "INTERNAL".to_owned(), message },
            _ => Error::OutcomeUnknown { message },
        }
    }
}

/// A lease, lock or member that a call has named, but that does not exist.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum MissingResource<'a> {
    #[error("there is no lease {0:016x}; it may have expired")]
    Lease(i64),
    #[error("a put names a lease that does not exist; it may have expired")]
    LeaseOfPut,
    #[error("the lock {0:?} is lost: the candidate's key was removed, or its lease has ended")]
    Lock(&'a str),
    #[error("the cluster has no member named {0:?}")]
    Member(&'a str),
}

/// The kind of a call: a read or a write. It decides which member gets the call, and when it is
/// retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Read,
    Write,
    /// A write that is harmless if it is applied twice. It is retried like a read.
    IdempotentWrite,
    /// A write with a receipt, which lets only one of its attempts take effect. It is retried after
    /// any unknown outcome, and that outcome stays unknown until an attempt succeeds.
    DeduplicatedWrite,
}

/// The effect of a failed attempt: it has changed no data, or it may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptOutcome {
    /// The attempt certainly had no effect.
    NotDone,
    /// The attempt may have had an effect.
    Unknown,
}

/// The outcome of a call whose pipeline stream ended before the call's result arrived. The gRPC
/// status of the stream is not used, because it says nothing about an individual call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PipelineInterruption {
    #[error("the pipeline ended before the call began")]
    NotBegun,
    #[error("{0}")]
    Unknown(String),
}

impl From<PipelineInterruption> for tonic::Status {
    fn from(cause: PipelineInterruption) -> tonic::Status {
        let mut status = tonic::Status::unavailable(cause.to_string());
        status.set_source(std::sync::Arc::new(cause));
        status
    }
}

/// One failed attempt of a call, with all that the retry decision and the final error need.
#[derive(Clone, Debug)]
pub(crate) struct AttemptFailure {
    code: Code,
    reason: Option<ErrorReason>,
    message: String,
    outcome: AttemptOutcome,
    is_transient: bool,
    /// The TLS handshake failed.
    is_tls_failure: bool,
    /// True if an earlier attempt of the same call had an unknown outcome.
    follows_unknown: bool,
    /// The last error message that a reachable member returned for an earlier attempt.
    earlier_server_error: Option<String>,
    /// True if the member was unreachable, its connection broke, or it is an etcd learner. Other
    /// calls would fail on that member too, so the pool avoids it for a while.
    pub(crate) connection_lost: bool,
}

impl AttemptFailure {
    /// Classifies the status of a failed call to `addr`, by the table in the module documentation.
    pub(crate) fn from_status(addr: &str, status: &tonic::Status) -> AttemptFailure {
        let was_never_sent = never_sent(status);
        // A status has a source only if the client's transport created it. A status from the server
        // has none.
        let is_transport_error = status.source().is_some();
        let details = StatusDetails::decode(status.details());
        // An automatic upgrade has the same reason as an unfinished one, but a retry outlasts it.
        let reason = ErrorReason::find(&details.reason, status.message())
            .filter(|reason| *reason != ErrorReason::Unsupported || !details.has_retry_info);

        let code = reason.and_then(ErrorReason::code).unwrap_or(status.code());
        let is_learner = reason == Some(ErrorReason::Learner);

        let outcome = match details.outcome.as_deref() {
            _ if was_never_sent => AttemptOutcome::NotDone,
            Some("not_done") => AttemptOutcome::NotDone,
            Some(_) => AttemptOutcome::Unknown,
            None if is_learner || !is_transport_error && is_rejection_code(code) => {
                AttemptOutcome::NotDone
            }
            None => AttemptOutcome::Unknown,
        };

        let is_transient =
            was_never_sent || is_transport_error || details.has_retry_info || is_transient(code);
        let message = if has_h2_reason(status, h2::Reason::FRAME_SIZE_ERROR) {
            format!("{addr} does not answer in HTTP/2; if it requires TLS, give its CA (--cacert)")
        } else if is_transport_error {
            format!("{addr}: {}", root_cause(status))
        } else if let Some(message) = reason.and_then(|known_reason| known_reason.to_message(addr))
        {
            match &details.detail {
                _ if reason.is_some_and(ErrorReason::needs_server_text) => {
                    format!("{message}: {}", status.message())
                }
                Some(detail) => format!("{message}: {detail}"),
                None => message,
            }
        } else {
            format!("{addr}: {}", status.message())
        };

        AttemptFailure {
            code,
            reason,
            message,
            outcome,
            is_transient,
            is_tls_failure: false,
            follows_unknown: false,
            earlier_server_error: None,
            connection_lost: is_transport_error || is_learner,
        }
    }

    /// Returns the failure of a connection attempt, before the request was sent. Adds advice if TLS
    /// may be the cause.
    pub(crate) fn cannot_connect(
        addr: &str,
        status: &tonic::Status,
        has_tls: bool,
    ) -> AttemptFailure {
        let mut failure = AttemptFailure::from_status(addr, status).not_done();
        if let Some(advice) = handshake::advice(error_chain(status)) {
            let cause = error_chain(status).find_map(handshake::verifier_reason);
            let cause = cause.unwrap_or_else(|| root_cause(status));
            failure.message = format!("{addr}: TLS handshake failed: {advice} ({cause})");
            failure.is_tls_failure = true;
        } else if !never_sent(status) && !has_h2_reason(status, h2::Reason::FRAME_SIZE_ERROR) {
            // The cause may still be TLS: the connection can close before the client reads the
            // server's alert.
            failure.message += match has_tls {
                true => "; the server may need another client certificate, see its log",
                false => "; if the server requires TLS, give its CA (--cacert)",
            };
        }
        failure
    }

    /// Returns the failure for an address whose server is not a member of this client's cluster.
    pub(crate) fn foreign_cluster(addr: &str) -> AttemptFailure {
        let message = format!("the server at {addr} is not a member of this cluster");
        AttemptFailure {
            code: Code::Unavailable,
            message,
            ..AttemptFailure::timed_out(addr).not_done()
        }
    }

    /// Returns the failure of an attempt whose address is not valid.
    pub(crate) fn invalid_address(error: &Error) -> AttemptFailure {
        let rejection = AttemptFailure::from_status("", &tonic::Status::invalid_argument(""));
        AttemptFailure { message: error.to_string(), ..rejection }
    }

    /// Returns whether the server rejected the attempt with `code`, before it had any effect.
    pub(crate) fn is_rejection(&self, code: Code) -> bool {
        self.code == code && self.outcome == AttemptOutcome::NotDone
    }

    /// Returns whether the token was rejected because users or roles have changed since it was
    /// issued.
    pub(crate) fn is_outdated_token(&self) -> bool {
        self.reason == Some(ErrorReason::OldAuthRevision)
    }

    /// Carries over two facts from the call's previous attempt: an unknown outcome, and the last
    /// error from a reachable member.
    pub(crate) fn with_previous(self, previous: Option<AttemptFailure>) -> AttemptFailure {
        let Some(previous) = previous else { return self };
        let follows_unknown =
            previous.follows_unknown || previous.outcome == AttemptOutcome::Unknown;
        let earlier_server_error = if previous.connection_lost {
            previous.earlier_server_error
        } else {
            Some(previous.message)
        };
        AttemptFailure { follows_unknown, earlier_server_error, ..self }
    }

    /// Marks the attempt as certainly without effect, because its request was never sent.
    pub(crate) fn not_done(self) -> AttemptFailure {
        AttemptFailure { outcome: AttemptOutcome::NotDone, ..self }
    }

    /// Returns the failure of an attempt that got no response from `addr` in time.
    pub(crate) fn timed_out(addr: &str) -> AttemptFailure {
        AttemptFailure {
            code: Code::DeadlineExceeded,
            reason: None,
            message: format!("{addr} did not answer"),
            outcome: AttemptOutcome::Unknown,
            is_transient: true,
            is_tls_failure: false,
            follows_unknown: false,
            earlier_server_error: None,
            connection_lost: true,
        }
    }

    /// Returns whether the attempt timed out, on the client or on the server.
    pub(crate) fn is_timeout(&self) -> bool {
        self.code == Code::DeadlineExceeded
    }

    /// Replaces the message by one that names the cause.
    pub(crate) fn with_message(self, message: String) -> AttemptFailure {
        AttemptFailure { message, ..self }
    }

    /// Returns whether a call of this kind may be sent again after this failure.
    pub(crate) fn allows_retry(&self, kind: CallKind) -> bool {
        match kind {
            CallKind::Read | CallKind::IdempotentWrite => self.is_transient,
            CallKind::Write => self.is_transient && self.outcome == AttemptOutcome::NotDone,
            CallKind::DeduplicatedWrite => {
                self.is_transient || self.outcome == AttemptOutcome::Unknown
            }
        }
    }

    /// Returns the error for the caller after the last attempt.
    pub(crate) fn into_error(self, kind: CallKind) -> Error {
        // "Connection refused" does not explain an outage, so append the last error from a
        // reachable member, such as "no leader".
        let message = match self.earlier_server_error.filter(|_| self.connection_lost) {
            Some(answer) => format!("{}; {answer}", self.message),
            None => self.message,
        };

        // Some writes are retried after an unknown outcome, so an earlier attempt may have taken
        // effect even if the last one did not.
        let is_unknown = self.outcome == AttemptOutcome::Unknown;
        let may_have_happened = match kind {
            CallKind::Read => false,
            CallKind::IdempotentWrite => is_unknown || self.follows_unknown && self.is_transient,
            CallKind::Write | CallKind::DeduplicatedWrite => is_unknown || self.follows_unknown,
        };
        if may_have_happened {
            return Error::OutcomeUnknown { message };
        }

        let is_tls_failure = self.is_tls_failure;
        match self.code {
            Code::NotFound => Error::NotFound,
            // A server sends this code with a `RetryInfo` while an upgrade is pending. It uses the
            // same code as etcd.
            Code::FailedPrecondition if self.is_transient => {
                Error::Unavailable { message, is_tls_failure }
            }
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
                Error::Invalid { message }
            }
            Code::DeadlineExceeded => Error::DeadlineExceeded { message },
            _ if self.is_transient => Error::Unavailable { message, is_tls_failure },
            code => Error::Other { code: code_name(code), message },
        }
    }
}

/// Returns whether the transport guarantees that the server did not process the request.
pub(crate) fn never_sent(status: &tonic::Status) -> bool {
    let is_unsent = |cause: &(dyn StdError + 'static)| {
        // h2 reports a graceful GOAWAY only to the streams above the server's last stream id, which
        // the server has not processed.
        let is_after_last = |error: &h2::Error| {
            error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
        };
        // hyper reports a cancellation only for a request that has not left its queue.
        cause.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || cause.downcast_ref().is_some_and(is_after_last)
            || cause.is::<ConnectError>()
            || cause.downcast_ref() == Some(&PipelineInterruption::NotBegun)
    };
    status.source().is_some_and(|source| error_chain(source).any(is_unsent))
        || has_h2_reason(status, h2::Reason::REFUSED_STREAM)
}

/// Returns whether an HTTP/2 error with this reason caused the status.
fn has_h2_reason(status: &tonic::Status, reason: h2::Reason) -> bool {
    let has_this_reason = |cause: &(dyn StdError + 'static)| {
        cause.downcast_ref::<h2::Error>().is_some_and(|error| error.reason() == Some(reason))
    };
    status.source().is_some_and(|source| error_chain(source).any(has_this_reason))
}

/// Returns an error and its causes, the outermost first.
fn error_chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&cause| cause.source())
}

/// Returns the text of the transport error behind `status`, or the status message if there is none.
pub(crate) fn root_cause(status: &tonic::Status) -> String {
    status.source().map_or_else(|| status.message().to_owned(), innermost)
}

/// Returns the text of the innermost error: "Connection refused", not "transport error".
pub(crate) fn innermost(error: &(dyn StdError + 'static)) -> String {
    error_chain(error).last().map_or_default(ToString::to_string)
}

/// Returns whether servers use this code only for requests that they reject before any effect.
fn is_rejection_code(code: Code) -> bool {
    matches!(
        code,
        Code::NotFound
            | Code::InvalidArgument
            | Code::OutOfRange
            | Code::FailedPrecondition
            | Code::ResourceExhausted
            | Code::Unimplemented
            | Code::PermissionDenied
            | Code::Unauthenticated
    )
}

pub(crate) fn is_transient(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded)
}

/// Returns the name in the gRPC documentation: `FAILED_PRECONDITION` for `FailedPrecondition`.
fn code_name(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::fake::{detailed, status};

    #[test]
    fn only_a_write_that_certainly_did_nothing_may_be_sent_again() {
        // Columns: the server's status, whether a read may be retried, whether a write may be
        // retried.
        let table = [
            (Code::Unavailable, Some("not_done"), true, true),
            (Code::Unavailable, Some("unknown"), true, false),
            (Code::Unavailable, Some("a word of the future"), true, false),
            (Code::Unavailable, None, true, false),
            (Code::DeadlineExceeded, Some("not_done"), true, true),
            (Code::DeadlineExceeded, Some("unknown"), true, false),
            (Code::InvalidArgument, Some("not_done"), false, false),
            (Code::ResourceExhausted, None, false, false),
            (Code::Internal, Some("unknown"), false, false),
            (Code::Unknown, None, false, false),
        ];
        for (code, outcome, read, write) in table {
            let failure = AttemptFailure::from_status("a:1", &status(code, outcome));
            assert_eq!(failure.allows_retry(CallKind::Read), read, "{code:?} {outcome:?}");
            assert_eq!(failure.allows_retry(CallKind::Write), write, "{code:?} {outcome:?}");
        }
    }

    #[test]
    fn a_write_is_called_unknown_unless_it_certainly_did_nothing() {
        // Columns: the server's status, the error of a read, the error of a write.
        let table = [
            (Code::Unavailable, Some("not_done"), "unavailable", "unavailable"),
            (Code::Unavailable, None, "unavailable", "outcome unknown"),
            (Code::DeadlineExceeded, Some("not_done"), "no answer in time", "no answer in time"),
            (Code::DeadlineExceeded, None, "no answer in time", "outcome unknown"),
            (Code::Internal, None, "INTERNAL", "outcome unknown"),
            (Code::Internal, Some("not_done"), "INTERNAL", "INTERNAL"),
            (Code::InvalidArgument, None, "a:1", "a:1"),
            (Code::NotFound, None, "the key has no value", "the key has no value"),
        ];
        for (code, outcome, read, write) in table {
            let failure = AttemptFailure::from_status("a:1", &status(code, outcome));
            for (kind, begins) in [(CallKind::Read, read), (CallKind::Write, write)] {
                let text = failure.clone().into_error(kind).to_string();
                assert!(text.starts_with(begins), "{code:?} {outcome:?} {kind:?}: {text}");
            }
        }
    }

    #[test]
    fn a_call_that_a_learner_has_rejected_goes_to_another_member() {
        let failure_of =
            |code, text| AttemptFailure::from_status("a:1", &tonic::Status::new(code, text));
        for code in [Code::Unavailable, Code::FailedPrecondition] {
            let failure = failure_of(code, "etcdserver: rpc not supported for learner");
            assert!(failure.allows_retry(CallKind::Read) && failure.allows_retry(CallKind::Write));
            assert_matches!(failure.into_error(CallKind::Write), Error::Unavailable { .. });
        }

        let other =
            failure_of(Code::FailedPrecondition, "etcdserver: can only promote a learner member");
        assert!(!other.allows_retry(CallKind::Read));
    }

    #[test]
    fn an_outdated_token_is_recognized_by_the_message_of_each_release() {
        let failure_of =
            |code, text| AttemptFailure::from_status("a:1", &tonic::Status::new(code, text));
        for failure in [
            failure_of(Code::InvalidArgument, "etcdserver: revision of auth store is old"),
            failure_of(Code::Unknown, "auth: revision in header is old"),
        ] {
            assert!(failure.is_outdated_token() && failure.is_rejection(Code::Unauthenticated));
        }

        let other = failure_of(Code::Unknown, "auth: something else");
        assert_matches!(other.into_error(CallKind::Write), Error::OutcomeUnknown { .. });
    }

    #[test]
    fn a_timeout_is_retried_only_for_reads() {
        let failure = AttemptFailure::timed_out("a:1");
        assert!(failure.allows_retry(CallKind::Read));
        assert!(!failure.allows_retry(CallKind::Write));
    }

    #[test]
    fn an_idempotent_write_has_an_unknown_outcome_if_any_attempt_has() {
        let refused = |previous| AttemptFailure::foreign_cluster("a:1").with_previous(previous);
        let error = |first| refused(Some(refused(first))).into_error(CallKind::IdempotentWrite);
        assert_matches!(error(None), Error::Unavailable { .. });
        assert_matches!(
            error(Some(AttemptFailure::timed_out("b:1"))),
            Error::OutcomeUnknown { .. }
        );
    }

    #[test]
    fn an_automatic_upgrade_is_an_outage_and_not_a_missing_operation() {
        use prost::Message;

        use crate::proto::rpc;

        let pending = detailed(Code::FailedPrecondition, "NOT_UPGRADED", "not_done", "retry");
        let mut details = rpc::Status::decode(pending.details()).unwrap();
        details.details.push(prost_types::Any::from_msg(&rpc::RetryInfo::default()).unwrap());
        let pending =
            tonic::Status::with_details(pending.code(), "retry", details.encode_to_vec().into());

        let error = AttemptFailure::from_status("a:1", &pending).into_error(CallKind::Write);
        assert_matches!(error, Error::Unavailable { message, .. } if message == "a:1: retry");
    }

    #[test]
    fn an_unreachable_member_does_not_hide_the_error_of_another() {
        let answer = AttemptFailure::from_status("a:1", &tonic::Status::unavailable("no majority"));
        let silent = |previous| AttemptFailure::timed_out("b:1").with_previous(Some(previous));
        let text = silent(silent(answer)).into_error(CallKind::Read).to_string();
        assert!(text.ends_with("b:1 did not answer; a:1: no majority"), "{text}");
    }

    #[test]
    fn outage_errors_are_one_kind_and_each_rejection_is_its_own_kind() {
        let of =
            |addr, status| AttemptFailure::from_status(addr, &status).into_error(CallKind::Read);
        let alert = rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA);
        let handshake = |addr| {
            let status = tonic::Status::from_error(std::io::Error::other(alert.clone()).into());
            AttemptFailure::cannot_connect(addr, &status, true).into_error(CallKind::Read)
        };
        let kinds = [
            [
                of("a:1", tonic::Status::unavailable("b:2: TLS handshake failed: at a peer")),
                AttemptFailure::timed_out("b:1").into_error(CallKind::Read),
            ],
            ["a:1", "b:1"].map(handshake),
            ["a:1", "b:1"].map(|addr| of(addr, tonic::Status::unauthenticated("wrong password"))),
            ["a:1", "b:1"].map(|addr| of(addr, tonic::Status::permission_denied("no role"))),
            ["a:1", "b:1"].map(|addr| of(addr, tonic::Status::invalid_argument("too long"))),
        ];

        for (row, [one, _]) in kinds.iter().enumerate() {
            for (column, [_, other]) in kinds.iter().enumerate() {
                assert_eq!(one.is_same_kind(other), row == column, "{one} and {other}");
            }
        }
    }

    #[test]
    fn codes_have_the_names_of_the_protocol() {
        assert_eq!(code_name(Code::FailedPrecondition), "FAILED_PRECONDITION");
        assert_eq!(code_name(Code::Ok), "OK");
    }
}
