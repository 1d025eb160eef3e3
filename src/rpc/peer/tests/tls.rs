//! Tests of peers with certificates, and of others that try to reach them.

use std::fs;

use tempfile::TempDir;

use super::super::seal::OVERHEAD_BYTES;
use super::*;
use crate::rpc::tls::PeerRule;
use crate::rpc::tls::certificates::{CertificateAuthority, local};

/// The files of one server, which a test may change.
struct Files {
    settings: TlsConfig,
    _dir: TempDir,
}

impl Files {
    fn new() -> Files {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = local(dir.path()).expect("the files are written");
        Files { settings, _dir: dir }
    }

    /// Replaces the certificate by one for `names`, of the same or of another authority.
    fn sign(&self, authority: &CertificateAuthority, names: &[&str]) {
        let (cert, key) = authority.sign("test", names).expect("valid names");
        fs::write(&self.settings.cert.path, cert).expect("a file");
        fs::write(&self.settings.key.path, key).expect("a file");
    }
}

fn member(node: NodeId, tls: Option<&TlsConfig>) -> Node {
    listening(
        node,
        tls,
        if tls.is_some() { ListenerScheme::Tls } else { ListenerScheme::Plaintext },
    )
}

fn listening(node: NodeId, tls: Option<&TlsConfig>, scheme: ListenerScheme) -> Node {
    let mut config = config(node, tls);
    config.listeners[0].1 = scheme;
    let node = Node::with(config).expect("a free port");
    node.transport.set_cluster(CLUSTER);
    node
}

/// Returns the error with which `from` fails to get a reply from `to`.
async fn refused(from: &Node, to: &Node) -> String {
    from.transport.push_pull(to.target(), Bytes::from_static(b"hello"));
    from.replies(1).await.remove(0).expect_err("it must be refused")
}

#[test]
fn members_exchange_messages_and_packets_with_tls() {
    run(async {
        let files = Files::new();
        let [a, b] = [A, B].map(|id| member(id, Some(&files.settings)));
        a.link_to(B, &b).await;
        let large = vec![7; MAX_FRAME_BYTES];
        assert!(a.send(B, &large) && a.send(B, b"small"));
        until("both came", || b.recorded.bodies().len() == 2).await;
        assert_eq!(b.recorded.bodies()[0], large);
        a.transport.push_pull(b.target(), Bytes::from_static(b"hello"));
        assert_eq!(a.replies(1).await, [Ok(Bytes::from_static(b"you said hello"))]);
        a.transport.send_packet(b.target(), Bytes::from(vec![1; MAX_PACKET_BYTES]));
        until("the packet came", || !b.recorded.packets.borrow().is_empty()).await;
        assert_eq!(b.recorded.packets.borrow()[0].1, vec![1; MAX_PACKET_BYTES]);
    });
}

#[test]
fn large_appends_arrive_whole_after_partial_writes_with_tls() {
    run_on_both(async || {
        let files = Files::new();
        let [a, b] = [A, B].map(|id| member(id, Some(&files.settings)));
        exchange_large_appends(&a, &b).await;
    });
}

#[test]
fn a_non_member_and_the_certificate_of_a_client_do_not_open_the_peer_port() {
    run(async {
        let files = Files::new();
        let authority = CertificateAuthority::new("test").expect("an authority");
        fs::write(&files.settings.trusted_ca.path, authority.pem()).expect("a file");
        files.sign(&authority, &["peer.mokv"]);
        let b = member(B, Some(&files.settings));
        let plaintext = member(A, None);
        assert!(!refused(&plaintext, &b).await.is_empty());

        let foreign = member(A, Some(&Files::new().settings));
        assert!(refused(&foreign, &b).await.contains("certificate"));

        // A client has a certificate of the same authority, and pretends to be a member.
        files.sign(&authority, &["client.example", "*.mokv"]);
        let peer_rule = PeerRule::Name("client.example".to_owned());
        let client = member(A, Some(&TlsConfig { peer_rule, ..files.settings.clone() }));
        assert!(refused(&client, &b).await.contains("certificate"));
        assert!(refused(&b, &client).await.contains("certificate"), "nor can it serve a member");
        assert!(b.recorded.callers.borrow().is_empty());
    });
}

#[test]
fn recorded_and_forged_packets_are_dropped() {
    run(async {
        let files = Files::new();
        let a = member(A, Some(&files.settings));
        let recorder = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
        a.transport.send_packet(
            recorder.local_addr().expect("bound").to_string(),
            Bytes::from_static(b"news"),
        );
        let mut packet = [0; 100];
        let (length, _) = loop {
            recorder.set_nonblocking(true).expect("a socket");
            match recorder.recv_from(&mut packet) {
                Ok(received) => break received,
                Err(_) => AsyncTimer::new(Duration::from_millis(1)).await,
            };
        };
        assert_eq!(length, 4 + OVERHEAD_BYTES);
        let b = member(B, Some(&files.settings));
        recorder.send_to(b"news", b.addr()).expect("sent");
        for _ in 0..3 {
            recorder.send_to(&packet[..length], b.addr()).expect("sent");
        }
        a.transport.send_packet(b.target(), Bytes::from_static(b"more"));
        let bodies = || {
            let packets = b.recorded.packets.borrow();
            packets.iter().map(|(_, bytes)| bytes.clone()).collect::<Vec<_>>()
        };
        until("the last one came", || bodies().contains(&Bytes::from_static(b"more"))).await;
        assert_eq!(bodies(), ["news", "more"], "the recorded packet counts once");
    });
}

#[test]
fn plaintext_members_are_reached_while_the_cluster_changes_to_tls() {
    run(async {
        let files = Files::new();
        let tls = Some(&files.settings);
        let strict = member(A, tls);
        let plaintext = member(B, None);
        assert!(!refused(&strict, &plaintext).await.is_empty(), "it never falls back");
        // Three stages of a rolling change to TLS: the other member is still plaintext, accepts
        // both, or accepts only TLS.
        for (of_b, scheme) in [
            (None, ListenerScheme::Plaintext),
            (tls, ListenerScheme::Either),
            (tls, ListenerScheme::Tls),
        ] {
            let a = listening(A, tls, ListenerScheme::Either);
            let b = listening(B, of_b, scheme);
            a.link_to(B, &b).await;
            b.link_to(A, &a).await;
            for (from, to) in [(&a, &b), (&b, &a)] {
                from.transport.send_packet(to.target(), Bytes::from_static(b"news"));
                let is_expected_packet = |(_, bytes): &(_, Bytes)| bytes == "news";
                until("news came", || to.recorded.packets.borrow().iter().any(is_expected_packet))
                    .await;
            }
        }
    });
}
