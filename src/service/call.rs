//! Defines the protocol between a transport (gRPC or HTTP) and the service, and the state of an
//! open call.
//!
//! ```text
//!   transport                service
//!      Open ───────────────>
//!            <───────────── More(response)     any number; each waits for the Credit before it
//!      Credit ─────────────>
//!            <───────────── Receive            two-way streams only, independent of More and Credit
//!      Messages ───────────>
//!            <───────────── Last(response)     a large last response, or the grant of a lock
//!      Drain ──────────────>                   the server stops; a stream may still send More before its End
//!      Close ──────────────>                   ends the call, at any time
//!      Cancel ─────────────>                   instead of Close, if the last response was not sent
//!            <───────────── End                exactly once; the slot is free again
//! ```
//!
//! A *call* is one request with its responses, or one stream. The transport has the client's
//! connection, on any executor (thread). The service runs on the first executor, and executes the
//! calls. Both sides refer to a call by a small id, whose *slot* is the index of the call's state
//! in a slab.
//!
//! `Credit` is flow control: it tells the service that the client has taken the previous response.
//! A *handler* is the function that implements a method. It may wait for a *budget*, which is a
//! limited resource that clients share, or for a *time slice*, which is its turn for a bounded
//! amount of work.

use std::net::IpAddr;
use std::sync::Arc;

use super::admission::limits::ClientLimits;
use super::admission::writes::WriteTicket;
use super::auth::token::CallerCredential;
use super::context::{CallState, CallStream, CallWrite, CallerAuth};
use super::error::Error;
use super::handlers::txn_admission;
use super::methods::{AccessLevel, Method, Request, Response};
use super::record::{CallTimes, CallTrace, ClientIdentity};
use super::user_agent::ClientQuirk;
use crate::replica::WriteKind;
use crate::store::TxnLimits;
use crate::types::{EncodedTxn, StoreFormat, UserId};

/// The assumed time for a response to reach its client.
const RESPONSE_TRANSIT_MS: u64 = 200;
/// The maximum time for which `GetServers` waits for a leader. The resolver in the client of mökv's
/// Go predecessor allows 5 s.
const LEADER_WAIT_MS: u64 = 4_000;

/// The caller of a method, and the options of the call.
#[derive(Clone, Debug)]
pub struct CallHead {
    /// The client's IP address, to which budgets are charged.
    pub client: IpAddr,
    /// The access level that the client's certificate grants.
    pub access: AccessLevel,
    /// The proof of the client's identity.
    pub credential: CallerCredential,
    /// The time until the client's deadline. The transport enforces it.
    pub timeout_ms: Option<u64>,
    /// Fails the call if the member has had no leader for some time. This is etcd's `hasleader`
    /// option.
    pub requires_leader: bool,
    /// True if the transport copies values instead of [sharing](super::EncodeResponse::put_sharing)
    /// them with the store, and sends each message of a stream whole. That is the case for JSON.
    pub copies_values: bool,
    /// True if the call arrived in a pipeline (a stream that carries many unary calls), which
    /// rejects large responses.
    pub is_pipelined: bool,
    /// The latest format of mökv backups that the client can read. With `None`, a backup is sent in
    /// etcd's format.
    pub backup_format: Option<StoreFormat>,
    /// The client's address, certificate name and user agent, for logs and statistics.
    pub identity: Option<Arc<ClientIdentity>>,
    /// The size of the request.
    pub request_bytes: u32,
    /// The time from the arrival of the call's headers until its request was admitted and read.
    pub request_ms: u32,
}

impl CallHead {
    /// Returns whether the client's user agent is known to have `quirk`.
    pub(super) fn has_quirk(&self, quirk: ClientQuirk) -> bool {
        self.identity.as_ref().is_some_and(|source| source.agent.has(quirk))
    }
}

/// A request with its head. The transport keeps a reference until the call ends, so that the
/// request is freed on the connection's executor and not on the service's.
#[derive(Debug)]
pub struct CallEnvelope {
    /// The caller and the options.
    pub head: CallHead,
    /// The first message.
    pub request: Request,
    /// The encoding for the log, if the request is a small and valid transaction with writes.
    encoded_txn: Option<Vec<u8>>,
}

impl CallEnvelope {
    /// Prepares a request for the service. Does the work that needs no service state, so that it
    /// runs on the connection's executor.
    #[must_use]
    pub fn new(head: CallHead, request: Request, limits: TxnLimits) -> Arc<CallEnvelope> {
        let encoded_txn = request.txn().and_then(|txn| txn_admission::encode(txn, limits));
        Arc::new(CallEnvelope { head, request, encoded_txn })
    }

    pub(super) fn is_txn_encoded(&self) -> bool {
        self.encoded_txn.is_some()
    }

    /// Returns the kind of `write`, which belongs to this request, and its size in the log.
    pub(super) fn classify_write(&self, write: &CallWrite) -> (WriteKind, usize) {
        match write {
            CallWrite::Command(command) => (WriteKind::of(command), command.len_bytes()),
            CallWrite::EncodedTxn(user) => {
                let txn = self.txn_for_user(*user);
                (WriteKind::of_txn(txn.request), txn.len_bytes())
            }
        }
    }

    /// Returns the encoded transaction as a command of `user`.
    pub(super) fn txn_for_user(&self, user: UserId) -> EncodedTxn<'_> {
        let (Some(request), Some(encoded)) = (self.request.txn(), &self.encoded_txn) else {
            unreachable!("the envelope has an encoded transaction");
        };
        EncodedTxn { user: (user != UserId::NOBODY).then_some(user), request, encoded }
    }
}

/// An event that the transport passes to the service. Events of calls that have ended are ignored.
#[derive(Debug)]
pub enum CallInput {
    /// A call begins.
    Open(Arc<CallEnvelope>),
    /// The transport has rejected a request. The service only records the rejection, and ends the
    /// call.
    Rejected(Box<(CallHead, Method, Error)>),
    /// The client's next messages on a two-way stream. An empty list means that the client has
    /// finished sending.
    Messages(Vec<Request>),
    /// The client has taken the response of [`CallOutput::More`].
    Credit,
    /// The server is stopping, so the call must end soon with [`Error::ShuttingDown`].
    Drain,
    /// The client has taken the last response, or no longer waits for it.
    Close,
    /// Like [`CallInput::Close`], but also states that the client has not received the last
    /// response and never will.
    Cancel,
}

#[cfg(test)]
impl CallInput {
    pub(crate) fn open(head: CallHead, request: Request) -> CallInput {
        CallInput::Open(CallEnvelope::new(head, request, TxnLimits::DEFAULT))
    }
}

/// An instruction from the service to the transport of a call.
#[derive(Debug)]
pub enum CallOutput {
    /// Send this response of a stream, which is not the last. Pass [`CallInput::Credit`] to the
    /// service once the client has taken it. The service produces no further response before that,
    /// so a slow client cannot fill the memory.
    More(Response),
    /// Read the client's next messages, and pass them to the service as [`CallInput::Messages`].
    Receive,
    /// Send this final response and report success. Then pass [`CallInput::Close`] to the service.
    Last(Response),
    /// The call has ended. Unless the transport has already closed it, send the response, if any,
    /// and report the result.
    End(Result<Option<Response>, Error>),
}

/// The service's state of one open call.
pub(super) struct ServiceCall {
    pub(super) envelope: Arc<CallEnvelope>,
    /// The stream that the handler returned. Once it is set, the service runs it instead of the
    /// handler.
    pub(super) stream: Option<Box<dyn CallStream<Request, Response>>>,
    pub(super) state: CallState,
    /// The event that the call waits for before it runs again.
    pub(super) wait: CallWait,
    /// Identifies the call's write in the queue of writes, by its position and size. It is set
    /// while that write waits for the replica's capacity or for its commit, and is needed to remove
    /// the write from the queue or from the count of bytes in flight.
    pub(super) ticket: Option<WriteTicket>,
    /// The time at which the current wait times out, if it has a timeout.
    pub(super) timer_ms: Option<u64>,
    /// True if the call was closed but could not end at once, for example because its write is
    /// being committed. When it next runs, it ends instead of running its handler.
    pub(super) is_closed: bool,
    /// The result of a closed call whose stream needs more time slices to free its state.
    pub(super) result: Option<Box<Result<Option<Response>, Error>>>,
    /// True while [`CallOutput::Receive`] is outstanding, and after the client's last message. No
    /// further `Receive` is sent then.
    pub(super) is_receiving: bool,
    pub(super) opened_ms: u64,
    /// The measurements of the call for the logs and `mokv top`.
    pub(super) trace: CallTrace,
}

impl ServiceCall {
    /// Creates a call whose handler has not run.
    pub(super) fn new(
        envelope: Arc<CallEnvelope>,
        limits: &ClientLimits,
        now_ms: u64,
    ) -> ServiceCall {
        let CallEnvelope { head, request, .. } = &*envelope;
        let wait_ms = wait_ms(head.timeout_ms, limits);
        let keeps_server_list =
            request.method() == Method::GetServers && head.has_quirk(ClientQuirk::KeepsServerList);
        let wait_ms = if keeps_server_list { wait_ms.min(LEADER_WAIT_MS) } else { wait_ms };

        let state = CallState {
            client: head.client,
            port: head
                .identity
                .as_ref()
                .and_then(|source| source.addr)
                .map_or(0, |addr| addr.port()),
            give_up_ms: now_ms.saturating_add(wait_ms),
            has_read_index: false,
            is_txn_encoded: envelope.is_txn_encoded(),
            drops_cancel_reasons: request.method() == Method::Watch
                && head.has_quirk(ClientQuirk::DropsCancelReasons),
            checks_lineage: request.method() == Method::Watch
                && head.has_quirk(ClientQuirk::ChecksLineage),
            keeps_server_list,
            copies_values: head.copies_values,
            is_pipelined: head.is_pipelined,
            is_health_check: matches!(head.credential, CallerCredential::Server),
            backup_format: head.backup_format,
            applied: None,
            executed_at: None,
            is_write_unresolved: false,
            is_cancelled: false,
            job_result: None,
            caller: CallerAuth::UNCHECKED,
            permits: None,
        };

        let times = CallTimes { request_ms: head.request_ms, ..CallTimes::default() };
        ServiceCall {
            envelope,
            stream: None,
            state,
            wait: CallWait::TimeSlice,
            ticket: None,
            timer_ms: None,
            is_closed: false,
            result: None,
            is_receiving: false,
            opened_ms: now_ms,
            trace: CallTrace { times, since_ms: now_ms, ..CallTrace::default() },
        }
    }

    /// Creates the call state for `envelope`, a request of the same caller that has so far waited
    /// together with this call, in a batch of gets or a group of writes. The new call waits for the
    /// same event, and inherits the start time and the measured waiting times.
    pub(super) fn new_sibling(
        &self,
        envelope: Arc<CallEnvelope>,
        limits: &ClientLimits,
    ) -> ServiceCall {
        let mut call = ServiceCall::new(envelope, limits, self.opened_ms);
        call.wait = self.wait;

        // The permission check of `self` covered only the keys in its own request. Clear
        // `checked_version`, so that the new call's keys are checked when it runs.
        call.state.caller = CallerAuth { checked_version: None, ..self.state.caller };

        call.trace.times =
            CallTimes { request_ms: call.trace.times.request_ms, ..self.trace.times };
        call.trace.since_ms = self.trace.since_ms;
        call.trace.behind_ms = self.trace.behind_ms;
        call
    }

    pub(super) fn method(&self) -> Method {
        self.envelope.request.method()
    }
}

/// The event that a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallWait {
    /// Waits until the store has all writes that were committed before the call.
    ReadIndex,
    /// Waits until the replica admits the call's write.
    Admission,
    /// Waits until the call's write is applied or fails.
    Commit,
    /// Waits until another thread has run the call's authentication job.
    Job,
    /// Waits until a budget grants the amount that the call has requested.
    Budget,
    /// Waits in the run queue for a time slice.
    TimeSlice,
    /// Waits until the call's timer expires.
    Sleep,
    /// Waits until the client sends a message, one of the call's watchers is woken, or the timer
    /// expires.
    Idle,
    /// The watch stream is offloaded: the executor that has its connection sends its events, and
    /// the service does not run it.
    Offloaded,
    /// The thread that has the connection of this watch stream has been sending its events. Waits
    /// until that thread hands the stream back, as the service has asked it to.
    Recall,
    /// Waits until the client has read a stream's previous response. The stream produces its next
    /// response only then, which limits the memory that a slow client can use.
    Credit,
    /// Waits until the client has read the call's final response. Until then, the call stays open
    /// and that response counts against the memory budget.
    Close,
}

/// Returns how long a call with this timeout may wait. The wait ends slightly before the deadline,
/// so that the client gets a definite error instead of a timeout with an unknown outcome.
pub(super) fn wait_ms(timeout_ms: Option<u64>, limits: &ClientLimits) -> u64 {
    timeout_ms.map_or(limits.max_wait_ms, |timeout_ms| {
        timeout_ms - RESPONSE_TRANSIT_MS.min(timeout_ms / 4)
    })
}
