//! Tests of clients with and without certificates.

use std::fs;
use std::path::Path;

use mokv_client::{Certificate, Client, ClientTlsConfig, Identity, Options};

use super::*;
use crate::rpc::tls::certificates::{CertificateAuthority, PEER_NAME, local};

/// Runs `test` against a TLS server whose certificates are in a temporary directory. `change`
/// adjusts the server's settings first.
fn with_tls<S: Future<Output = ()>>(
    change: impl FnOnce(&mut (TlsConfig, ListenerScheme)),
    test: impl FnOnce(SocketAddr, &Path, &CertificateAuthority) -> S,
) {
    let dir = tempfile::tempdir().unwrap();
    let settings = local(dir.path()).unwrap();
    let authority = CertificateAuthority::new("test").unwrap();
    let (cert, key) = authority.sign("server", &["127.0.0.1", PEER_NAME]).unwrap();
    fs::write(&settings.trusted_ca.path, authority.pem()).unwrap();
    fs::write(&settings.cert.path, cert).unwrap();
    fs::write(&settings.key.path, key).unwrap();
    let config = TlsConfig { allows_anonymous: true, admin_names: Some(Vec::new()), ..settings };
    let mut tls = (config, ListenerScheme::Tls);
    change(&mut tls);
    let server = Server::start_with(ClientLimits::default(), Some(tls));
    run(test(server.addr, dir.path(), &authority));
    server.stop();
}

fn client(addr: SocketAddr, tls: Option<ClientTlsConfig>) -> Client {
    let timeout = Duration::from_secs(10);
    let options = Options { timeout, discover: false, tls, ..Options::default() };
    Client::new([addr.to_string()], options).unwrap()
}

fn trusting(authority: &CertificateAuthority) -> ClientTlsConfig {
    ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority.pem()))
}

fn with_identity(name: &str, authority: &CertificateAuthority) -> ClientTlsConfig {
    let (cert, key) = authority.sign(name, &["client.example"]).unwrap();
    trusting(authority).identity(Identity::from_pem(cert, key))
}

/// Returns the error of a call that cannot succeed.
async fn expect_rejection(client: Client) -> String {
    client.get("key").await.expect_err("it must be refused").to_string()
}

#[test]
fn large_and_small_values_travel_encrypted() {
    with_tls(
        |_| (),
        |addr, _, authority| {
            let (client, plaintext) = (client(addr, Some(trusting(authority))), client(addr, None));
            async move {
                let large = vec![7; mokv_client::MAX_VALUE_BYTES];
                client.set("large", large.clone()).await.unwrap();
                client.set("small", "value").await.unwrap();
                assert_eq!(client.get("large").await.unwrap().value, large);
                assert_eq!(client.get("small").await.unwrap().value, "value");
                let error = expect_rejection(plaintext).await;
                assert!(error.contains("--cacert"), "{error}");
            }
        },
    );
}

#[test]
fn a_client_needs_a_certificate_of_the_trusted_authority() {
    with_tls(
        |(config, _)| config.allows_anonymous = false,
        |addr, _, authority| {
            let stranger = CertificateAuthority::new("stranger").unwrap();
            let (cert, key) = stranger.sign("client", &["client.example"]).unwrap();
            let forged = trusting(authority).identity(Identity::from_pem(cert, key));
            let [known, anonymous, forged] =
                [with_identity("client", authority), trusting(authority), forged]
                    .map(|tls| client(addr, Some(tls)));
            async move {
                known.set("key", "value").await.unwrap();
                let errors: [_; 2] =
                    tokio::join!(expect_rejection(anonymous), expect_rejection(forged)).into();
                assert!(errors[0].contains("CertificateRequired"), "{errors:?}");
                assert!(errors[1].contains("UnknownCA"), "{errors:?}");
            }
        },
    );
}

#[test]
fn only_administrators_may_change_the_members_or_the_leader() {
    with_tls(
        |(config, _)| config.admin_names = Some(vec!["ops".to_owned(), "ci".to_owned()]),
        |addr, _, authority| {
            let [anonymous, user, admin] = [
                trusting(authority),
                with_identity("user", authority),
                with_identity("ops", authority),
            ]
            .map(|tls| client(addr, Some(tls)));
            async move {
                for client in [anonymous, user] {
                    client.set("key", "value").await.unwrap();
                    let error = client.leave(&addr.to_string(), false).await.unwrap_err();
                    assert!(error.to_string().contains("--tls-admin-names"), "{error}");
                }
                let error = admin.leave(&addr.to_string(), false).await.unwrap_err();
                assert!(error.to_string().contains("only voter"), "{error}");
            }
        },
    );
}

#[test]
fn members_alone_may_change_the_members_by_default() {
    with_tls(
        |_| (),
        |addr, _, authority| {
            let (cert, key) = authority.sign("member", &["peer.mokv"]).unwrap();
            let of_member = trusting(authority).identity(Identity::from_pem(cert, key));
            let [user, member] =
                [with_identity("ops", authority), of_member].map(|tls| client(addr, Some(tls)));
            async move {
                let error = user.leave(&addr.to_string(), false).await.unwrap_err();
                assert!(error.to_string().contains("--tls-admin-names"), "{error}");
                let error = member.leave(&addr.to_string(), false).await.unwrap_err();
                assert!(error.to_string().contains("only voter"), "{error}");
            }
        },
    );
}

#[test]
fn plaintext_is_accepted_only_while_the_cluster_changes_to_tls() {
    with_tls(
        |(_, scheme)| *scheme = ListenerScheme::Either,
        |addr, _, authority| {
            let clients = [None, Some(trusting(authority))].map(|tls| client(addr, tls));
            async move {
                for client in clients {
                    client.set("key", "value").await.unwrap();
                }
            }
        },
    );
}
