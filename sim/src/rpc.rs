//! A client call as the simulated client sees it: the request, the credential, how fast the client reads, and the events that come back.

use bytes::Bytes;

use crate::history::Call;
use mokv::prng::Prng;
use mokv::service::{Access, Credential, Error, Head, Request, Source};
use mokv::store::ROOT;
use mokv::types::{Format, NameHash};

/// A client call, and the behaviour of its client.
#[derive(Clone, Debug)]
pub(crate) struct Rpc {
    pub(crate) head: Head,
    pub(crate) caller: Caller,
    pub(crate) request: Request,
    pub(crate) pace: Pace,
    /// Identifies the client's connection. Calls with the same number reach the same executor. With `None`, a call reaches a random executor.
    pub(crate) connection: Option<u64>,
    /// The call's operation in the linearizability history, whose result the client gets at the end. With `None`, the client gets each [`Reply`] as it is sent.
    pub(crate) recorded: Option<Call>,
}

/// The credential of a call.
#[derive(Clone, Debug)]
pub(crate) enum Caller {
    Nobody,
    /// A certificate with this common name.
    Certificate(&'static str),
    Token(String),
}

impl Caller {
    /// The credential of the root user, which has all permissions at all times.
    pub(crate) const ROOT: Caller = Caller::Certificate(ROOT);
}

/// The speed at which a simulated client reads its responses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pace {
    Fast,
    Slow,
    /// Some responses stay unread for seconds.
    Stalling,
    /// The client never reads a response.
    #[cfg(test)]
    Stalled,
}

/// An event that a client receives on its call: a response message, or the end with its status.
#[derive(Debug)]
pub(crate) enum Reply {
    Message(Bytes),
    End(Result<(), Error>),
}

impl Rpc {
    /// Creates a call by root, without a deadline, from a client that reads fast. `client` is the last byte of the client's IP address.
    pub(crate) fn new(client: u8, request: Request) -> Rpc {
        let (client, copies_values) = ([10, 1, 0, client].into(), client.is_multiple_of(2));
        let head = Head {
            client,
            access: Access::Client,
            credential: Credential::None,
            timeout_ms: None,
            requires_leader: false,
            copies_values,
            is_pipelined: false,
            backup_format: Some(Format::LATEST),
            source: Some(Source { addr: Some((client, 1).into()), ..Source::default() }.into()),
            request_bytes: 0,
            request_ms: 0,
        };

        Rpc {
            head,
            caller: Caller::Nobody,
            request,
            pace: Pace::Fast,
            connection: None,
            recorded: None,
        }
        .by(Caller::ROOT)
    }

    /// Replaces the credential.
    pub(crate) fn by(mut self, caller: Caller) -> Rpc {
        self.head.credential = match &caller {
            Caller::Nobody => Credential::None,
            Caller::Certificate(name) => Credential::Name(NameHash::of(name).into()),
            Caller::Token(token) => Credential::of_header(token.as_bytes(), None),
        };
        Rpc { caller, ..self }
    }

    /// Draws how fast the client reads, whether the call requires a leader, and its deadline.
    pub(crate) fn vary(mut self, prng: &mut Prng) -> Rpc {
        let is_endless = self.request.method().is_endless();
        self.pace = match prng.below(if is_endless { 4 } else { 12 }) {
            0 => Pace::Stalling,
            1 => Pace::Slow,
            _ => Pace::Fast,
        };
        self.head.requires_leader = prng.below(8) == 0;
        self.head.timeout_ms = (prng.below(8) == 0).then(|| 1 << prng.below(13));
        self
    }
}
