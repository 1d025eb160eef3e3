//! The protocol between a transport and the service, and the state of an open call.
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
//! A call is a small id, and its state is in a slab of the service.

use std::net::IpAddr;
use std::sync::Arc;

use super::admission::limits::Limits;
use super::admission::writes::Ticket;
use super::auth::token::Credential;
use super::context::{Caller, Progress, Stream, Write};
use super::error::Error;
use super::handlers::txn_admission;
use super::methods::{Access, Method, Request, Response};
use super::record::{Source, Times, Trace};
use super::user_agent::Quirk;
use crate::replica::WriteKind;
use crate::store::TxnLimits;
use crate::types::{EncodedTxn, Format, UserId};

/// The assumed time for an answer to reach its client.
const ANSWER_MS: u64 = 200;
/// The longest wait of `GetServers` for a leader. The Go program's resolver allows 5 s.
const LEADER_WAIT_MS: u64 = 4_000;

/// The caller of a method, and the options of the call.
#[derive(Clone, Debug)]
pub struct Head {
    /// The address of the client's account.
    pub client: IpAddr,
    /// The rights of the client.
    pub access: Access,
    /// The proof of the client's identity.
    pub credential: Credential,
    /// The time until the client's deadline. The transport enforces it.
    pub timeout_ms: Option<u64>,
    /// Fails the call if there has been no leader for long: etcd's `hasleader`.
    pub requires_leader: bool,
    /// The transport cannot [share](super::Encode::put_sharing) values with the store, and sends each
    /// message of a stream whole.
    pub copies_values: bool,
    /// The call is one of a pipeline, which refuses large responses.
    pub is_pipelined: bool,
    /// The latest store format of mökv's backups that the client reads. Without one, it gets etcd's format.
    pub backup_format: Option<Format>,
    /// The client, as records name it.
    pub source: Option<Arc<Source>>,
    /// The size of the request.
    pub request_bytes: u32,
    /// The time from the head of the call until its request was admitted and read.
    pub request_ms: u32,
}

impl Head {
    /// Returns whether the client has a quirk.
    pub(super) fn has(&self, quirk: Quirk) -> bool {
        self.source.as_ref().is_some_and(|source| source.agent.has(quirk))
    }
}

/// A request with its head. The transport keeps a reference until the call ends, so that the connection's
/// executor frees it.
#[derive(Debug)]
pub struct Envelope {
    /// The caller and the options.
    pub head: Head,
    /// The first message.
    pub request: Request,
    /// The encoding for the log, if the request is a small and valid transaction with writes.
    encoded_txn: Option<Vec<u8>>,
}

impl Envelope {
    /// Prepares a request for the service, with the work that needs none of its state.
    #[must_use]
    pub fn new(head: Head, request: Request, limits: TxnLimits) -> Arc<Envelope> {
        let encoded_txn = match &request {
            Request::Txn(txn) => txn_admission::encode(txn, limits),
            _ => None,
        };
        Arc::new(Envelope { head, request, encoded_txn })
    }

    pub(super) fn is_txn_encoded(&self) -> bool {
        self.encoded_txn.is_some()
    }

    /// Returns the kind of a write of this request, and its size in the log.
    pub(super) fn measure(&self, write: &Write) -> (WriteKind, usize) {
        match write {
            Write::Command(command) => (WriteKind::of(command), command.len_bytes()),
            Write::EncodedTxn(user) => {
                let txn = self.txn_by(*user);
                (WriteKind::of_txn(txn.request), txn.len_bytes())
            }
        }
    }

    /// Returns the encoded transaction as a command of `user`.
    pub(super) fn txn_by(&self, user: UserId) -> EncodedTxn<'_> {
        let (Request::Txn(request), Some(encoded)) = (&self.request, &self.encoded_txn) else {
            unreachable!("the envelope has an encoded transaction");
        };
        EncodedTxn { user: (user != UserId::NOBODY).then_some(user), request, encoded }
    }
}

/// An event of a call, for the service. Those of ended calls are ignored.
#[derive(Debug)]
pub enum Input {
    /// A call begins.
    Open(Arc<Envelope>),
    /// The transport has refused a request. The service only records that, and ends the call.
    Refused(Box<(Head, Method, Error)>),
    /// The client's next messages, or none after its last one.
    Messages(Vec<Request>),
    /// The client has taken the response of [`Output::More`].
    Credit,
    /// The server stops, so the call must end soon with [`Error::ShuttingDown`].
    Drain,
    /// The client has taken the last response, or no longer waits for it.
    Close,
    /// Does the same, and states that the client has not got the last response and never will.
    Cancel,
}

#[cfg(test)]
impl Input {
    pub(crate) fn open(head: Head, request: Request) -> Input {
        Input::Open(Envelope::new(head, request, TxnLimits::DEFAULT))
    }
}

/// An event of a call, for the transport.
#[derive(Debug)]
pub enum Output {
    /// Send this, then answer with [`Input::Credit`].
    More(Response),
    /// Answer with [`Input::Messages`].
    Receive,
    /// Send this and report success, then answer with [`Input::Close`].
    Last(Response),
    /// The call has ended. Unless it was closed, send the response, if any, and report the result.
    End(Result<Option<Response>, Error>),
}

pub(super) struct Call {
    pub(super) envelope: Arc<Envelope>,
    /// Runs in place of the request's handler.
    pub(super) stream: Option<Box<dyn Stream<Request, Response>>>,
    pub(super) progress: Progress,
    pub(super) wait: Wait,
    /// Its write, while it waits for admission or for the commit.
    pub(super) ticket: Option<Ticket>,
    /// The time of its timer, if the wait has one.
    pub(super) timer_ms: Option<u64>,
    /// The transport or the service has closed the call, which ends when its wait does.
    pub(super) is_closed: bool,
    /// The result of a closed call whose stream needs further turns to free its state.
    pub(super) result: Option<Box<Result<Option<Response>, Error>>>,
    /// [`Output::Receive`] is unanswered, or the client has sent its last message.
    pub(super) is_receiving: bool,
    pub(super) opened_ms: u64,
    pub(super) trace: Trace,
}

impl Call {
    /// Creates a call whose handler has not run.
    pub(super) fn new(envelope: Arc<Envelope>, limits: &Limits, now_ms: u64) -> Call {
        let Envelope { head, request, .. } = &*envelope;
        let patience_ms = patience_ms(head.timeout_ms, limits);
        let keeps_server_list =
            request.method() == Method::GetServers && head.has(Quirk::KeepsServerList);
        let patience_ms =
            if keeps_server_list { patience_ms.min(LEADER_WAIT_MS) } else { patience_ms };

        let progress = Progress {
            client: head.client,
            port: head.source.as_ref().and_then(|source| source.addr).map_or(0, |addr| addr.port()),
            give_up_ms: now_ms.saturating_add(patience_ms),
            has_read_index: false,
            is_txn_encoded: envelope.is_txn_encoded(),
            drops_cancel_reasons: request.method() == Method::Watch
                && head.has(Quirk::DropsCancelReasons),
            checks_lineage: request.method() == Method::Watch && head.has(Quirk::ChecksLineage),
            keeps_server_list,
            copies_values: head.copies_values,
            is_pipelined: head.is_pipelined,
            is_health_check: matches!(head.credential, Credential::Server),
            backup_format: head.backup_format,
            applied: None,
            executed_at: None,
            is_in_doubt: false,
            is_cancelled: false,
            job: None,
            caller: Caller::UNCHECKED,
            permits: None,
        };
        let times = Times { request_ms: head.request_ms, ..Times::default() };
        Call {
            envelope,
            stream: None,
            progress,
            wait: Wait::Turn,
            ticket: None,
            timer_ms: None,
            is_closed: false,
            result: None,
            is_receiving: false,
            opened_ms: now_ms,
            trace: Trace { times, since_ms: now_ms, ..Trace::default() },
        }
    }

    /// Creates a call of the same caller that has waited along with this one.
    pub(super) fn beside(&self, envelope: Arc<Envelope>, limits: &Limits) -> Call {
        let mut call = Call::new(envelope, limits, self.opened_ms);
        call.wait = self.wait;

        // The check of this call has covered only its own keys.
        call.progress.caller = Caller { checked: None, ..self.progress.caller };

        call.trace.times = Times { request_ms: call.trace.times.request_ms, ..self.trace.times };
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
pub(super) enum Wait {
    /// The store has all writes that were committed before the call.
    ReadIndex,
    /// The replica admits its write.
    Admission,
    /// Its write is applied, or fails.
    Commit,
    /// Another thread has run its job.
    Job,
    /// A budget grants its claim.
    Budget,
    /// The calls before it in the queue of turns have run.
    Turn,
    /// Its timer expires.
    Sleep,
    /// Its client sends a message, one of its watchers is woken, or its timer expires.
    Idle,
    /// The executor of its connection sends its events.
    Lent,
    /// That executor gives the stream back.
    Return,
    /// Its client takes a response that others will follow.
    Credit,
    /// Its client takes the last response.
    Close,
}

/// Returns the time for which a call with this timeout may wait, so that its client still gets a definite answer.
pub(super) fn patience_ms(timeout_ms: Option<u64>, limits: &Limits) -> u64 {
    timeout_ms.map_or(limits.max_wait_ms, |timeout_ms| timeout_ms - ANSWER_MS.min(timeout_ms / 4))
}
