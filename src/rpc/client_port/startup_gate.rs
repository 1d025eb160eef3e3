//! The startup gate: leaves the connections of gRPC clients unread from the start of the server
//! until a leader is first known.
//!
//! Most gRPC libraries send no call before they receive the server's HTTP/2 preface, and meanwhile
//! wait or use other servers. A starting etcd sends no preface, and programs rely on that: they
//! give up after a few rejected calls, or break when a new connection closes at once. A client that
//! sends a request without waiting gets its response, which `mokv status` and health probes need.
//!
//! The gate only peeks at a held connection and consumes no bytes. The connection therefore
//! survives when a restored server re-executes itself to join its cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_lite::future::or;
use rustls::CipherSuite;
use rustls::server::Acceptor;
use tokio_util::sync::CancellationToken;

use crate::rpc::stream::{ListenerScheme, TLS_HANDSHAKE};
use crate::runtime::inherited::InheritableSocket;
use crate::runtime::{AsyncTimer, StreamSocket};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The type of the frame that begins an HTTP/2 request.
const HEADERS: u8 = 1;
/// The maximum number of bytes that are peeked at to decide whether a client is waiting for the
/// server's HTTP/2 preface. A client that has sent more is served at once, even while the server
/// starts.
const PEEK_BYTES: usize = 4 << 10;
/// The initial delay between two checks whether a client, whose connection is left unread during
/// startup, has sent a request. A timer is needed because the checks only peek: the bytes stay
/// unread, so the socket's readiness does not always signal new ones.
const MIN_PEEK_DELAY: Duration = Duration::from_millis(1);
/// The longest delay between two checks whether a client, whose connection is left unread during
/// startup, has sent a request. The delay doubles after each check.
const MAX_PEEK_DELAY: Duration = Duration::from_secs(1);

/// The extensions in every TLS ClientHello from rustls: `status_request`, `supported_groups`,
/// `signature_algorithms`, ALPN, `extended_master_secret` and `supported_versions`.
const RUSTLS_ALWAYS: [u16; 6] = [5, 10, 13, 16, 23, 43];
/// The extensions that rustls sends depending on the server's name, a resumed session, the verifier
/// or the crypto provider: `server_name`, `ec_point_formats`, `server_certificate_type`,
/// `compress_certificate`, `session_ticket`, `pre_shared_key`, `psk_key_exchange_modes`,
/// `certificate_authorities` and `key_share`.
const RUSTLS_OPTIONAL: [u16; 9] = [0, 11, 20, 27, 35, 41, 45, 47, 51];

/// Leaves the connections of gRPC clients unread until the starting server knows a leader, so that
/// they wait or use another server instead of getting errors. Clones share the state, also between
/// threads. The default value delays no connection.
#[derive(Clone, Debug, Default)]
pub struct StartupGate {
    is_holding: Arc<AtomicBool>,
    released: CancellationToken,
}

impl StartupGate {
    /// Returns a gate that leaves the connections of gRPC clients unread until
    /// [`StartupGate::release`] is called.
    #[must_use]
    pub fn holding() -> StartupGate {
        StartupGate { is_holding: Arc::new(true.into()), released: CancellationToken::new() }
    }

    /// Starts serving the connections that were left unread during startup, and all future ones.
    /// Call it once a leader is known.
    pub fn release(&self) {
        self.is_holding.store(false, Ordering::Relaxed);
        self.released.cancel();
    }

    /// Returns true while the server is still starting, so that new connections of gRPC clients are
    /// left unread.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.is_holding.load(Ordering::Relaxed)
    }

    /// Leaves `socket` unread until the server has finished starting. Returns earlier if the client
    /// disconnects, or sends a request without waiting for the server's HTTP/2 preface, as health
    /// probes do.
    pub(super) async fn hold(&self, socket: &StreamSocket, scheme: ListenerScheme) {
        // A restored server re-executes itself to join its cluster. Let the socket survive that
        // `exec`, so that the waiting client does not see its connection close.
        let _kept = InheritableSocket::new(socket);
        let needs_response = async {
            let mut first_bytes = vec![0; PEEK_BYTES];
            let mut backoff = MIN_PEEK_DELAY;
            while let Ok(len @ 1..PEEK_BYTES) = socket.peek(&mut first_bytes).await
                && awaits_server_preface(&first_bytes[..len], scheme)
                && !socket.is_closed_by_peer()
            {
                AsyncTimer::new(backoff).await;
                backoff = MAX_PEEK_DELAY.min(2 * backoff);
            }
        };
        or(self.released.cancelled(), needs_response).await;
    }
}

/// Returns true if a client that has sent these bytes may be waiting for the server's HTTP/2
/// preface before it sends a request.
#[must_use]
pub fn awaits_server_preface(first_bytes: &[u8], scheme: ListenerScheme) -> bool {
    match first_bytes {
        [TLS_HANDSHAKE, ..] => {
            scheme != ListenerScheme::Plaintext && is_grpc_client_hello(first_bytes)
        }
        _ if scheme == ListenerScheme::Tls => false,
        _ => first_bytes
            .strip_prefix(PREFACE)
            .map_or(PREFACE.starts_with(first_bytes), |frames| !has_request(frames)),
    }
}

/// Returns true if the HTTP/2 frames include a HEADERS frame, which begins a request.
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

/// Returns true if the bytes are the TLS ClientHello of a gRPC library that waits for the server's
/// preface, or a ClientHello that is still incomplete.
///
/// Such a library offers only `h2` in ALPN, whereas browsers and health probes also offer HTTP/1.1.
/// Clients built on tonic, such as mökv's own, also offer only `h2`, but do not wait for the
/// preface, so they are excluded.
fn is_grpc_client_hello(first_bytes: &[u8]) -> bool {
    let mut acceptor = Acceptor::default();
    let accepted =
        match acceptor.read_tls(&mut &*first_bytes).ok().and_then(|_| acceptor.accept().ok()) {
            Some(Some(accepted)) => accepted,
            incomplete => return incomplete.is_some(),
        };
    let hello = accepted.client_hello();
    let offers =
        |name: &[u8]| hello.alpn().is_some_and(|mut all| all.any(|protocol| protocol == name));

    offers(b"h2")
        && !offers(b"http/1.1")
        && !is_tonic_client_hello(first_bytes, hello.cipher_suites())
}

/// Returns true if the TLS ClientHello was written by rustls with tonic's settings.
///
/// tonic does not let a client add a marker to its ClientHello, and the list of cipher suites
/// cannot identify a library, since users configure it. So this checks what is hard-coded in
/// rustls: the set of extensions, and the signalling cipher suite that it adds when it offers TLS
/// 1.2. OpenSSL, BoringSSL, Go and Java each send extensions that rustls does not implement.
fn is_tonic_client_hello(record: &[u8], suites: &[CipherSuite]) -> bool {
    let Some(sent) = extensions(record) else { return false };

    suites.last() == Some(&CipherSuite::TLS_EMPTY_RENEGOTIATION_INFO_SCSV)
        && RUSTLS_ALWAYS.iter().all(|kind| sent.contains(kind))
        && sent.iter().all(|kind| RUSTLS_ALWAYS.contains(kind) || RUSTLS_OPTIONAL.contains(kind))
}

/// Returns the extension types of a ClientHello (RFC 8446, section 4.1.2), or `None` if it is not
/// complete within one TLS record.
fn extensions(record: &[u8]) -> Option<Vec<u16>> {
    // Skip the record header (5 bytes), the handshake header (4), the version (2) and the random
    // bytes (32).
    let rest = record.get(5 + 4 + 2 + 32..)?;
    let (_session_id, rest) = split_vector::<1>(rest)?;
    let (_suites, rest) = split_vector::<2>(rest)?;
    let (_compression_methods, rest) = split_vector::<1>(rest)?;
    let (mut list, _) = split_vector::<2>(rest)?;

    let mut kinds = Vec::new();
    while let Some((kind, rest)) = list.split_first_chunk() {
        kinds.push(u16::from_be_bytes(*kind));
        let (_extension_data, rest) = split_vector::<2>(rest)?;
        list = rest;
    }
    Some(kinds)
}

/// Splits `bytes` into a field that is prefixed with its big-endian length in `N` bytes, and the
/// bytes after that field.
fn split_vector<const N: usize>(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (prefix, rest) = bytes.split_first_chunk::<N>()?;
    let len = prefix.iter().fold(0, |len, byte| (len << 8) | usize::from(*byte));
    rest.split_at_checked(len)
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use rustls::crypto::CryptoProvider;
    use rustls::crypto::aws_lc_rs::{DEFAULT_CIPHER_SUITES, default_provider};
    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    use super::*;

    const SETTINGS: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x04\0\x01\0\0";
    const REQUEST: &[u8] = b"\0\0\x01\x01\x04\0\0\0\x01\x82";
    /// A ClientHello from Debian's grpcio 1.51 on OpenSSL 3.0. rustls supports all its cipher
    /// suites, and sends the same signalling suite.
    const OPENSSL_HELLO: &str = "\
        FgMBARsBAAEXAwMn2hV4ue0DRcRyRXrod0TRGY8XL6deXLHHXs1VuNfRdCDDYRlSj1Gvl2zt2bR94NmN\
        wzlOLVHawQsVV63C+wM5bwAQEwITAxMBwCvALMAvwDAA/wEAAL4AAAAOAAwAAAkxMjcuMC4wLjEACwAE\
        AwABAgAKAAQAAgAXACMAADN0AAAAEAAOAAwIZ3JwYy1leHACaDIAFgAAABcAAAANABwAGgQDBQMGAwgH\
        CAkICggLCAQIBQgGBAEFAQYBACsABQQDBAMDAC0AAgEBADMARwBFABcAQQQy04fGX9n0Jy+HrVqCS546\
        ZQp+PiA/Ie7Q7U7kBwu2iu3baJCJ7FVrChKEj7k7392Zn9JLTOdjKzlxQikWXzDy";

    /// Returns a ClientHello from rustls. With only TLS 1.3 in `versions`, it has no signalling
    /// cipher suite, like a ClientHello from Go.
    fn hello(
        protocols: &[&str],
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Vec<u8> {
        hello_with(default_provider(), "localhost", protocols, versions)
    }

    fn hello_with(
        provider: CryptoProvider,
        host: &'static str,
        protocols: &[&str],
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Vec<u8> {
        let builder =
            ClientConfig::builder_with_provider(provider.into()).with_protocol_versions(versions);
        let mut config =
            builder.unwrap().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|it| it.as_bytes().to_vec()).collect();

        let name = ServerName::try_from(host).unwrap();
        let mut hello = Vec::new();
        ClientConnection::new(config.into(), name).unwrap().write_tls(&mut hello).unwrap();
        hello
    }

    #[test]
    fn a_plaintext_client_waits_until_it_sends_a_request() {
        let sent = [PREFACE, SETTINGS, REQUEST].concat();
        let request_at = PREFACE.len() + SETTINGS.len() + 9;
        for len in 1..=sent.len() {
            assert_eq!(
                awaits_server_preface(&sent[..len], ListenerScheme::Either),
                len < request_at,
                "{len}"
            );
        }
        assert!(!awaits_server_preface(b"GET /readyz HTTP/1.1\r\n", ListenerScheme::Plaintext));
        assert!(!awaits_server_preface(b"POST", ListenerScheme::Plaintext));
    }

    #[test]
    fn under_tls_only_the_grpc_of_other_libraries_waits() {
        let modern = &[&rustls::version::TLS13];
        let all = rustls::ALL_VERSIONS;
        let waits = |hello: Vec<u8>| awaits_server_preface(&hello, ListenerScheme::Tls);

        assert!(waits(hello(&["h2"], modern)));
        assert!(waits(hello(&["http/1.1"], modern)[..100].to_vec()), "incomplete");
        assert!(!waits(hello(&["h2"], all)), "mökv's client");
        assert!(!waits(hello(&["h2", "http/1.1"], modern)));
        assert!(!waits(hello(&[], modern)));
    }

    #[test]
    fn openssl_waits_although_it_has_the_suites_of_rustls() {
        let hello = BASE64_STANDARD.decode(OPENSSL_HELLO).unwrap();
        for len in 1..=hello.len() {
            assert!(awaits_server_preface(&hello[..len], ListenerScheme::Tls), "{len}");
        }
    }

    #[test]
    fn tonic_is_served_with_any_suites_and_host() {
        let reversed = Vec::from_iter(DEFAULT_CIPHER_SUITES.iter().rev().copied());
        let only_tls_12 = reversed[..1].to_vec();
        for cipher_suites in [DEFAULT_CIPHER_SUITES.to_vec(), reversed, only_tls_12] {
            for host in ["localhost", "127.0.0.1"] {
                let provider =
                    CryptoProvider { cipher_suites: cipher_suites.clone(), ..default_provider() };
                let hello = hello_with(provider, host, &["h2"], rustls::DEFAULT_VERSIONS);
                assert!(
                    !awaits_server_preface(&hello, ListenerScheme::Tls),
                    "{host} {cipher_suites:?}"
                );
            }
        }
    }

    #[test]
    fn a_client_with_invalid_first_bytes_is_not_held() {
        let grpc = hello(&["h2"], &[&rustls::version::TLS13]);
        assert!(!awaits_server_preface(&grpc, ListenerScheme::Plaintext));
        assert!(!awaits_server_preface(PREFACE, ListenerScheme::Tls));
        assert!(!awaits_server_preface(&[TLS_HANDSHAKE; 64], ListenerScheme::Tls));
    }
}
