//! Tests of the gateway with TLS, and of its checks of requests from browsers.

use std::fs;
use std::io::BufReader;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};

use super::*;
use crate::rpc::ListenerScheme;
use crate::rpc::tls::TlsConfig;
use crate::rpc::tls::certificates::local;

#[test]
fn a_browser_needs_the_same_origin_and_an_allowed_host() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    for (host, header, status) in [
        ("service.example", "User-Agent: Mozilla/5.0 PowerShell/7", 200),
        ("localhost:1", "Origin: http://localhost:1", 200),
        ("[::1]:1", "Origin: http://[::1]:1", 200),
        ("127.0.0.1", "Sec-Fetch-Site: none", 200),
        ("KV.example:1", "Origin: https://kv.example:1", 200),
        ("localhost:1", "Origin: http://localhost:2", 403),
        ("localhost:1", "Origin: null", 403),
        ("localhost:1", "Sec-Fetch-Site: same-site", 403),
        ("other.example", "Origin: http://other.example", 421),
        ("127.0.0.1.example", "User-Agent: Mozilla/5.0 (like Gecko)", 421),
    ] {
        client.request("POST /v3/kv/txn", &[&format!("Host: {host}"), header], "");
        assert_eq!(client.response().0, status, "{host}, {header}");
    }
    assert_eq!(server.stop().ends.len(), 5);
}

#[test]
fn with_tls_the_certificate_decides_and_the_host_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let settings = local(dir.path()).unwrap();
    let [ca, cert, key] = [&settings.trusted_ca.path, &settings.cert.path, &settings.key.path]
        .map(|file| fs::read(file).unwrap());
    let server = Server::start_with(
        ClientLimits::default(),
        Some((
            TlsConfig { allows_anonymous: true, admin_names: Some(Vec::new()), ..settings },
            ListenerScheme::Tls,
        )),
    );
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&ca).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("the provider has them")
        .with_root_certificates(roots);
    let mut anonymous = builder.clone().with_no_client_auth();
    anonymous.alpn_protocols = vec![b"http/1.1".to_vec()];
    let chain = vec![CertificateDer::from_pem_slice(&cert).unwrap()];
    let member = builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(&key).unwrap());
    for (config, failure) in [(anonymous, (403, 7)), (member.unwrap(), (404, 5))] {
        let tls = ClientConnection::new(Arc::new(config), server.addr.ip().into()).unwrap();
        let socket = BufReader::new(StreamOwned::new(tls, connect(&server).socket.into_inner()));
        let mut client = Client { socket };
        client.post("kv/put", &put(0, 400_000)).success();
        assert_eq!(client.post("kv/range", ALL_KEYS).success()["count"], "1");
        assert_eq!(client.post("cluster/member/remove", r#"{"ID":9}"#).failure(), failure);
        for (origin, status) in [("Origin: https://other", 200), ("Origin: http://other", 403)] {
            assert_eq!(
                client.request("GET /livez", &["Host: other", origin], "").response().0,
                status
            );
        }
    }
    server.stop();
}

#[test]
fn the_key_exchange_is_post_quantum_or_else_the_cheapest_that_the_client_offers() {
    let dir = tempfile::tempdir().unwrap();
    let settings = TlsConfig { allows_anonymous: true, ..local(dir.path()).unwrap() };
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&settings.trusted_ca.path).unwrap()).unwrap();
    let of_go = [X25519MLKEM768, X25519, SECP256R1, SECP384R1];

    for scheme in [ListenerScheme::Tls, ListenerScheme::Either] {
        let server = Server::start_with(ClientLimits::default(), Some((settings.clone(), scheme)));
        for (version, offered, expected) in [
            (&TLS13, &of_go[..], X25519MLKEM768),
            (&TLS12, &of_go, X25519),
            (&TLS13, &of_go[1..], X25519),
            (&TLS13, &[SECP256R1, SECP384R1], SECP256R1),
            (&TLS13, &[SECP384R1, X25519, SECP256R1], X25519),
            (&TLS13, &[SECP384R1], SECP384R1),
            (&TLS12, &[SECP384R1], SECP384R1),
        ] {
            let provider = CryptoProvider { kx_groups: offered.to_vec(), ..default_provider() };
            let builder = ClientConfig::builder_with_provider(provider.into());
            let builder = builder.with_protocol_versions(&[version]).unwrap();
            let mut config = builder.with_root_certificates(roots.clone()).with_no_client_auth();
            // Small fragments make the ClientHello span several TLS records.
            config.max_fragment_size = Some(64);
            let tls = ClientConnection::new(config.into(), server.addr.ip().into()).unwrap();
            let socket = StreamOwned::new(tls, connect(&server).socket.into_inner());
            let mut client = Client { socket: BufReader::new(socket) };
            client.post("kv/put", &put(0, 4)).success();

            let tls = &client.socket.get_ref().conn;
            let chosen = tls.negotiated_key_exchange_group().unwrap();
            assert_eq!(chosen.name(), expected.name(), "{version:?}, {offered:?}");
            // A client sends a key share only for its first group, so the server needs a
            // HelloRetryRequest to choose another one.
            let has_retried =
                tls.handshake_kind() == Some(HandshakeKind::FullWithHelloRetryRequest);
            assert_eq!(has_retried, version == &TLS13 && offered[0].name() != expected.name());
        }
        server.stop();
    }
}
