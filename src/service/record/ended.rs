//! Defines the *record* of an ended call: the description of it that goes to the logs.
//!
//! A record divides the call's duration by what it waited for. A *budget* is a limited resource
//! that clients share, such as memory for responses. The *admission* of a write is the moment at
//! which the replica has capacity for it.

use std::net::SocketAddr;
use std::sync::Arc;

use strum::IntoStaticStr;

use super::subject::CallSubject;
use crate::replica::BackpressureReason;
use crate::service::error::{Error, GrpcCode, WriteOutcome};
use crate::service::methods::Method;
use crate::service::user_agent::UserAgent;
use crate::store::{AuthError, StoreError};

/// Identifies the client of a call. All calls of a connection share one value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The client's address, or `None` for a Unix socket.
    pub addr: Option<SocketAddr>,
    /// The common name of the client's certificate.
    pub certificate: Option<String>,
    /// The header `user-agent`.
    pub agent: UserAgent,
}

/// The description of an ended call, for the slow-call log and the audit log.
#[derive(Clone, Debug)]
pub struct CallRecord {
    /// The method that was called.
    pub method: Method,
    /// The client that made the call.
    pub identity: Option<Arc<ClientIdentity>>,
    /// The user that the call's credential authenticated.
    pub user: Option<String>,
    /// The keys, users and other objects that the call named or changed.
    pub subject: CallSubject,
    /// The result of the call.
    pub outcome: CallOutcome,
    /// The size of the request.
    pub request_bytes: u64,
    /// The total size of the responses.
    pub response_bytes: u64,
    /// The duration of the call, by the kind of wait.
    pub times: CallTimes,
}

/// The reason why a record is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogReason {
    /// The call was slow. The number counts other slow calls that were not logged.
    Slow(u64),
    /// A watch of the call's stream ended as compacted. The number counts other such watches that
    /// were not logged.
    CompactedWatch(u64),
    /// The call may have changed users, roles, quotas, members or the leader.
    Change,
    /// The call had a wrong user name or password.
    FailedLogin,
    /// The call belongs in the audit log.
    Audit,
    /// A lease has expired. It is written to the audit log as a `LeaseRevoke` without a client.
    Expiry,
}

/// The result of a call, with the `reason` of its error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CallOutcome {
    /// The call was executed.
    Ok,
    /// The call failed, and had no effect.
    Failed(&'static str),
    /// The call was rejected for lack of permission or because of a limit, and had no effect.
    Refused(&'static str),
    /// The call failed, but may have taken effect.
    Unknown(&'static str),
    /// The client cancelled the call, and it had no effect.
    Cancelled,
}

/// The parts of the duration of a call, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallTimes {
    /// The time from the arrival of the call's headers until its request was admitted and read.
    pub request_ms: u32,
    /// The time spent waiting for a budget, or for the admission of the call's write.
    pub budget_ms: u32,
    /// The most recent reason why the call's write had to wait for admission.
    pub backpressure: Option<BackpressureReason>,
    /// The time spent waiting for a leader, a read index or a commit.
    pub quorum_ms: u32,
    /// The time spent reading keys, and waiting while the store served other calls.
    pub store_ms: u32,
    /// The time spent waiting for bcrypt, or for the signature of a JWT.
    pub password_ms: u32,
    /// The time spent waiting for the client to read.
    pub client_ms: u32,
}

/// The measurements that are collected while a call is open, and become its record when it ends.
#[derive(Default)]
pub(in crate::service) struct CallTrace {
    pub(in crate::service) times: CallTimes,
    /// The time at which the call's current wait began.
    pub(in crate::service) since_ms: u64,
    /// A reading of the member's running total of the time in which committed entries were waiting
    /// to be applied, taken when the call's current wait began. Its growth during that wait is
    /// reported as time in the store (`store_ms`), not as time waiting for the quorum.
    pub(in crate::service) behind_ms: u64,
    pub(in crate::service) response_bytes: u64,
    /// True if the client has sent a request on this two-way stream. `mokv top` counts each such
    /// request as a call, and so does not count the stream itself.
    pub(in crate::service) has_requests: bool,
    /// True once the last response has been passed to the transport.
    pub(in crate::service) has_responded: bool,
    /// The unfinished log record of the call's write, if it will be logged. It is created at the
    /// proposal, while the caller's name can still be looked up: the write may delete that user or
    /// change its id.
    pub(in crate::service) draft: Option<Box<CallRecord>>,
}

impl ClientIdentity {
    /// Returns the address as text.
    #[must_use]
    pub fn address(&self) -> String {
        self.addr.map_or_else(|| "unix".to_owned(), |addr| addr.to_string())
    }
}

impl CallOutcome {
    pub(in crate::service) fn of(error: &Error) -> CallOutcome {
        use AuthError::{AuthFailed, OldAuthRevision};
        let is_rejection = match error {
            Error::Store(StoreError::Auth(auth_error)) => {
                auth_error.is_access_denied() || matches!(auth_error, AuthFailed | OldAuthRevision)
            }
            Error::NotAdmin | Error::RequestTooLarge | Error::ValueTooLarge(_) => true,
            _ => error.code() == GrpcCode::ResourceExhausted,
        };
        match error {
            // A missing key is a normal result, and the two other errors report writes that were
            // executed.
            Error::KeyNotFound | Error::Unsent | Error::PrevKvsUnsent(..) => CallOutcome::Ok,
            _ if error.outcome() == WriteOutcome::Unknown => CallOutcome::Unknown(error.reason()),
            _ if is_rejection => CallOutcome::Refused(error.reason()),
            _ => CallOutcome::Failed(error.reason()),
        }
    }

    /// Returns the reason of the error, if there was one.
    #[must_use]
    pub fn reason(self) -> Option<&'static str> {
        match self {
            CallOutcome::Failed(reason)
            | CallOutcome::Refused(reason)
            | CallOutcome::Unknown(reason) => Some(reason),
            CallOutcome::Ok | CallOutcome::Cancelled => None,
        }
    }
}

impl CallTimes {
    /// Returns the whole duration.
    #[must_use]
    pub fn total_ms(self) -> u64 {
        let CallTimes {
            request_ms, budget_ms, quorum_ms, store_ms, password_ms, client_ms, ..
        } = self;
        [request_ms, budget_ms, quorum_ms, store_ms, password_ms, client_ms]
            .map(u64::from)
            .iter()
            .sum()
    }
}
