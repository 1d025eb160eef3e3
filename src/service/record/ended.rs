//! Defines the record of an ended call.

use std::net::SocketAddr;
use std::sync::Arc;

use strum::IntoStaticStr;

use super::subject::Subject;
use crate::replica::Backpressure;
use crate::service::error::{Code, Error, Outcome};
use crate::service::methods::Method;
use crate::service::user_agent::UserAgent;
use crate::store::{AuthError, StoreError};

/// The client of a call. The calls of a connection share it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// `None` for a Unix socket.
    pub addr: Option<SocketAddr>,
    /// The common name of the client's certificate.
    pub certificate: Option<String>,
    /// The header `user-agent`.
    pub agent: UserAgent,
}

/// One ended call.
#[derive(Clone, Debug)]
pub struct Record {
    /// Its method.
    pub method: Method,
    /// Its client.
    pub source: Option<Arc<Source>>,
    /// The user that its credential has proved.
    pub user: Option<String>,
    /// What it named, and what it changed.
    pub subject: Subject,
    /// Its result.
    pub verdict: Verdict,
    /// The size of its request.
    pub request_bytes: u64,
    /// The size of its responses.
    pub response_bytes: u64,
    /// Its duration.
    pub times: Times,
}

/// The reason why a record is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The call was slow. So were this many others, which are not logged.
    Slow(u64),
    /// One watch of its stream has ended as compacted. So have this many others, which are not logged.
    CompactedWatch(u64),
    /// It may have changed users, roles, members or the leader.
    Change,
    /// It had a wrong name or password.
    FailedLogin,
    /// It belongs in the audit log.
    Audit,
    /// A lease has expired. The record is that of a revoke without a client, and belongs in the audit log.
    Expiry,
}

/// The result of a call, with the `reason` of its error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Verdict {
    /// It was executed.
    Ok,
    /// It had no effect.
    Failed(&'static str),
    /// The same, for lack of a right or because of a limit.
    Refused(&'static str),
    /// It may have taken effect.
    Unknown(&'static str),
    /// Its client gave it up, and it had no effect.
    Cancelled,
}

/// The parts of the duration of a call, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// From its head until its request was admitted and read.
    pub request_ms: u32,
    /// Waiting for a budget, or for the admission of its write.
    pub budget_ms: u32,
    /// The last reason for which its write has waited for admission.
    pub backpressure: Option<Backpressure>,
    /// Waiting for a leader, a read index or a commit.
    pub quorum_ms: u32,
    /// Reading keys, and waiting for the store to serve other calls.
    pub store_ms: u32,
    /// Waiting for bcrypt or a signature.
    pub password_ms: u32,
    /// Waiting for the client to read.
    pub client_ms: u32,
}

/// The part of a record that grows while its call is open.
#[derive(Default)]
pub(in crate::service) struct Trace {
    pub(in crate::service) times: Times,
    /// The start of the present wait.
    pub(in crate::service) since_ms: u64,
    /// The time for which the store had been behind the log by then.
    pub(in crate::service) behind_ms: u64,
    pub(in crate::service) response_bytes: u64,
    /// The client has sent a request on its stream.
    pub(in crate::service) has_requests: bool,
    /// The last response is with the transport.
    pub(in crate::service) has_responded: bool,
    /// The record of a write, from its proposal on. The write may change the name of its own user.
    pub(in crate::service) draft: Option<Box<Record>>,
}

impl Source {
    /// Returns the address as text.
    #[must_use]
    pub fn address(&self) -> String {
        self.addr.map_or_else(|| "unix".to_owned(), |addr| addr.to_string())
    }
}

impl Verdict {
    pub(in crate::service) fn of(error: &Error) -> Verdict {
        use AuthError::{AuthFailed, OldAuthRevision};
        let is_refusal = match error {
            Error::Store(StoreError::Auth(it)) => {
                it.is_refusal() || matches!(it, AuthFailed | OldAuthRevision)
            }
            Error::NotAdmin | Error::RequestTooLarge | Error::ValueTooLarge(_) => true,
            _ => error.code() == Code::ResourceExhausted,
        };
        match error {
            // The first is an answer, and the others were executed.
            Error::KeyNotFound | Error::Unsent | Error::PrevKvsUnsent(..) => Verdict::Ok,
            _ if error.outcome() == Outcome::Unknown => Verdict::Unknown(error.reason()),
            _ if is_refusal => Verdict::Refused(error.reason()),
            _ => Verdict::Failed(error.reason()),
        }
    }

    /// Returns the reason of the error, if there was one.
    #[must_use]
    pub fn reason(self) -> Option<&'static str> {
        match self {
            Verdict::Failed(it) | Verdict::Refused(it) | Verdict::Unknown(it) => Some(it),
            Verdict::Ok | Verdict::Cancelled => None,
        }
    }
}

impl Times {
    /// Returns the whole duration.
    #[must_use]
    pub fn total_ms(self) -> u64 {
        let Times { request_ms, budget_ms, quorum_ms, store_ms, password_ms, client_ms, .. } = self;
        [request_ms, budget_ms, quorum_ms, store_ms, password_ms, client_ms]
            .map(u64::from)
            .iter()
            .sum()
    }
}
