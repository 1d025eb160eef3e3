//! A client call as the simulated client sees it: the request, the credential, how fast the client
//! reads, and the events that come back.

use bytes::Bytes;

use crate::history::ClientCall;
use mokv::prng::Prng;
use mokv::service::{AccessLevel, CallHead, CallerCredential, ClientIdentity, Error, Request};
use mokv::store::ROOT;
use mokv::types::{StoreFormat, UserNameHash};

/// A client call, and the behaviour of its client.
#[derive(Clone, Debug)]
pub(crate) struct SimCall {
    pub(crate) head: CallHead,
    pub(crate) caller: SimCredential,
    pub(crate) request: Request,
    pub(crate) read_speed: ReadSpeed,
    /// Identifies the client's connection. Calls with the same number reach the same executor. With
    /// `None`, a call reaches a random executor.
    pub(crate) connection: Option<u64>,
    /// The call's operation in the linearizability history, whose result the client gets at the
    /// end. With `None`, the client gets each [`CallEvent`] as it is sent.
    pub(crate) history_call: Option<ClientCall>,
}

/// The credential of a call.
#[derive(Clone, Debug)]
pub(crate) enum SimCredential {
    Anonymous,
    /// A certificate with this common name.
    Certificate(&'static str),
    Token(String),
}

impl SimCredential {
    /// The credential of the root user, which has all permissions at all times.
    pub(crate) const ROOT: SimCredential = SimCredential::Certificate(ROOT);
}

/// The speed at which a simulated client reads its responses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadSpeed {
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
pub(crate) enum CallEvent {
    Message(Bytes),
    End(Result<(), Error>),
}

impl SimCall {
    /// Creates a call by root, without a deadline, from a client that reads fast. `client` is the
    /// last byte of the client's IP address.
    pub(crate) fn new(client: u8, request: Request) -> SimCall {
        let (client, copies_values) = ([10, 1, 0, client].into(), client.is_multiple_of(2));
        let head = CallHead {
            client,
            access: AccessLevel::Client,
            credential: CallerCredential::None,
            timeout_ms: None,
            requires_leader: false,
            copies_values,
            is_pipelined: false,
            backup_format: Some(StoreFormat::LATEST),
            identity: Some(
                ClientIdentity { addr: Some((client, 1).into()), ..ClientIdentity::default() }
                    .into(),
            ),
            request_bytes: 0,
            request_ms: 0,
        };

        SimCall {
            head,
            caller: SimCredential::Anonymous,
            request,
            read_speed: ReadSpeed::Fast,
            connection: None,
            history_call: None,
        }
        .with_credential(SimCredential::ROOT)
    }

    /// Replaces the credential.
    pub(crate) fn with_credential(mut self, caller: SimCredential) -> SimCall {
        self.head.credential = match &caller {
            SimCredential::Anonymous => CallerCredential::None,
            SimCredential::Certificate(name) => {
                CallerCredential::CertificateName(UserNameHash::of(name).into())
            }
            SimCredential::Token(token) => CallerCredential::from_header(token.as_bytes(), None),
        };
        SimCall { caller, ..self }
    }

    /// Draws how fast the client reads, whether the call requires a leader, and its deadline.
    pub(crate) fn randomize(mut self, prng: &mut Prng) -> SimCall {
        let is_endless = self.request.method().is_endless();
        self.read_speed = match prng.below(if is_endless { 4 } else { 12 }) {
            0 => ReadSpeed::Stalling,
            1 => ReadSpeed::Slow,
            _ => ReadSpeed::Fast,
        };
        self.head.requires_leader = prng.below(8) == 0;
        self.head.timeout_ms = (prng.below(8) == 0).then(|| 1 << prng.below(13));
        self
    }
}
