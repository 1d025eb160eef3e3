//! Holds the connections of gRPC clients from the start of a server until it first knows a leader.
//!
//! Most gRPC libraries send no call before the server's greeting, and meanwhile use other servers or wait. A starting
//! etcd sends none, and programs rely on that: they give up after a few refusals, or break when a new connection ends
//! at once. A client that sends a request anyway gets its answer, as `mokv status` and the probes must.
//!
//! A held connection is only peeked at, so it outlasts the restart with which a restored server enters its cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_lite::future::or;
use rustls::CipherSuite;
use rustls::crypto::aws_lc_rs::ALL_CIPHER_SUITES;
use rustls::server::Acceptor;
use tokio_util::sync::CancellationToken;

use crate::rpc::stream::{Scheme, TLS_HANDSHAKE};
use crate::runtime::inherited::Kept;
use crate::runtime::{Socket, Timer};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The type of the frame with which a request of HTTP/2 begins.
const HEADERS: u8 = 1;
/// The most bytes that are looked at. A client that sends more is served.
const PEEK_BYTES: usize = 4 << 10;
/// The first and the longest pause between two looks. The kernel reports unread bytes, and not always new ones.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(1));

/// Tells whether the server is still starting. Clones share it, also between threads. The default holds nobody.
#[derive(Clone, Debug, Default)]
pub struct Lobby {
    is_holding: Arc<AtomicBool>,
    released: CancellationToken,
}

impl Lobby {
    /// Returns a lobby that holds clients until [`Lobby::release`].
    #[must_use]
    pub fn holding() -> Lobby {
        Lobby { is_holding: Arc::new(true.into()), released: CancellationToken::new() }
    }

    /// Serves all clients from now on.
    pub fn release(&self) {
        self.is_holding.store(false, Ordering::Relaxed);
        self.released.cancel();
    }

    /// Returns whether new connections may have to wait.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.is_holding.load(Ordering::Relaxed)
    }

    /// Waits until the connection is to be served.
    pub(super) async fn hold(&self, socket: &Socket, scheme: Scheme) {
        let _kept = Kept::new(socket);
        let needs_answer = async {
            let (mut first, mut pause) = (vec![0; PEEK_BYTES], PAUSES.0);
            while let Ok(len @ 1..PEEK_BYTES) = socket.peek(&mut first).await
                && awaits_greeting(&first[..len], scheme)
                && !socket.is_closed_by_peer()
            {
                Timer::new(pause).await;
                pause = PAUSES.1.min(2 * pause);
            }
        };
        or(self.released.cancelled(), needs_answer).await;
    }
}

/// Returns whether a client that has sent these bytes may be waiting for the greeting of HTTP/2.
#[must_use]
pub fn awaits_greeting(first: &[u8], scheme: Scheme) -> bool {
    match first {
        [TLS_HANDSHAKE, ..] => scheme != Scheme::Plaintext && is_hello_of_grpc(first),
        _ if scheme == Scheme::Tls => false,
        _ => first.strip_prefix(PREFACE).map_or(PREFACE.starts_with(first), |it| !has_request(it)),
    }
}

fn has_request(mut frames: &[u8]) -> bool {
    while let Some(([high, middle, low, kind, ..], rest)) = frames.split_first_chunk::<9>() {
        if *kind == HEADERS {
            return true;
        }
        let len = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
        frames = rest.get(len..).unwrap_or_default();
    }
    false
}

/// Returns whether these bytes are the hello of such a client, or the beginning of some hello.
///
/// Browsers and probes also offer HTTP/1.1. mökv's own client does not, and its library lets it add no mark. But like all
/// of tonic's, it waits for no greeting, and has the cipher suites of rustls: no others, and the signal that Go omits.
fn is_hello_of_grpc(mut first: &[u8]) -> bool {
    const SIGNAL: CipherSuite = CipherSuite::TLS_EMPTY_RENEGOTIATION_INFO_SCSV;
    let mut acceptor = Acceptor::default();
    let accepted = match acceptor.read_tls(&mut first).ok().and_then(|_| acceptor.accept().ok()) {
        Some(Some(accepted)) => accepted,
        incomplete => return incomplete.is_some(),
    };
    let hello = accepted.client_hello();
    let offers = |name: &[u8]| hello.alpn().is_some_and(|mut all| all.any(|it| it == name));
    let is_known = |suite: &CipherSuite| ALL_CIPHER_SUITES.iter().any(|it| it.suite() == *suite);
    let is_rustls = hello.cipher_suites().iter().filter(|it| !is_known(it)).eq([&SIGNAL]);

    offers(b"h2") && !offers(b"http/1.1") && !is_rustls
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    use super::*;

    const SETTINGS: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x04\0\x01\0\0";
    const REQUEST: &[u8] = b"\0\0\x01\x01\x04\0\0\0\x01\x82";

    /// Returns a hello of rustls. That of TLS 1.3 alone has no signal, like Go's.
    fn hello(
        protocols: &[&str],
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Vec<u8> {
        let provider = rustls::crypto::aws_lc_rs::default_provider().into();
        let builder =
            ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
        let mut config =
            builder.unwrap().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|it| it.as_bytes().to_vec()).collect();

        let name = ServerName::try_from("localhost").unwrap();
        let mut hello = Vec::new();
        ClientConnection::new(config.into(), name).unwrap().write_tls(&mut hello).unwrap();
        hello
    }

    #[test]
    fn a_plaintext_client_waits_until_it_sends_a_request() {
        let sent = [PREFACE, SETTINGS, REQUEST].concat();
        let request_at = PREFACE.len() + SETTINGS.len() + 9;
        for len in 1..=sent.len() {
            assert_eq!(awaits_greeting(&sent[..len], Scheme::Either), len < request_at, "{len}");
        }
        assert!(!awaits_greeting(b"GET /readyz HTTP/1.1\r\n", Scheme::Plaintext));
        assert!(!awaits_greeting(b"POST", Scheme::Plaintext));
    }

    #[test]
    fn under_tls_only_the_grpc_of_other_libraries_waits() {
        let (modern, all) = (&[&rustls::version::TLS13], rustls::ALL_VERSIONS);
        let waits = |hello: Vec<u8>| awaits_greeting(&hello, Scheme::Tls);

        assert!(waits(hello(&["h2"], modern)));
        assert!(waits(hello(&["http/1.1"], modern)[..100].to_vec()), "incomplete");
        assert!(!waits(hello(&["h2"], all)), "mökv's client");
        assert!(!waits(hello(&["h2", "http/1.1"], modern)));
        assert!(!waits(hello(&[], modern)));
    }

    #[test]
    fn a_client_that_errs_learns_it_at_once() {
        let grpc = hello(&["h2"], &[&rustls::version::TLS13]);
        assert!(!awaits_greeting(&grpc, Scheme::Plaintext));
        assert!(!awaits_greeting(PREFACE, Scheme::Tls));
        assert!(!awaits_greeting(&[TLS_HANDSHAKE; 64], Scheme::Tls));
    }
}
