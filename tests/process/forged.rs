//! Tests forged peer messages. Without TLS they take effect, which shows that they are well formed.
//! With TLS they must be rejected.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use mokv::raft::RaftMessage;
use mokv::replica::PeerMessage;
use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv::types::Term;
use mokv_client::{Identity, Status};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::tls::{ClusterTlsFiles, trusting};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// The codes in a member's response to the handshake of a peer connection.
const ACCEPTED: u8 = 0;
const NO_MEMBERS_CERTIFICATE: u8 = 6;

/// A member that a forged message names as its sender or has as its receiver.
struct Member {
    addr: String,
    status: Status,
}

async fn members(cluster: &Cluster) -> Vec<Member> {
    let mut members = Vec::new();
    for (number, node) in cluster.nodes.iter().enumerate() {
        let status = cluster.status(number).await.expect("it serves");
        members.push(Member { addr: node.gossip_addr.clone(), status });
    }
    members
}

/// Sends `message` on a connection that claims to come from the member `from`. Returns the code of
/// the handshake response.
fn forge(
    link: &mut (impl Read + Write),
    from: &Member,
    to: &Member,
    message: &PeerMessage,
) -> io::Result<u8> {
    let mut hello = BytesMut::from(&b"MOKV\x01\0\x01\x05"[..]);
    for id in [&from.status.cluster_id, &from.status.node_id, &to.status.node_id] {
        hello.put_u64_le(u64::from_str_radix(id, 16).expect("ids are hexadecimal"));
    }
    send_frame(link, &hello)?;
    let mut response = [0; 32];
    link.read_exact(&mut response)?;
    let mut body = BytesMut::new();
    message.encode(&mut body);
    send_frame(link, &body)?;
    Ok(response[14])
}

fn send_frame(link: &mut impl Write, body: &[u8]) -> io::Result<()> {
    let mut frame = BytesMut::new();
    frame.put_u32_le(u32::try_from(body.len()).expect("the messages are short"));
    frame.put_u32_le(crc32fast::hash(body));
    frame.put_slice(body);
    link.write_all(&frame)?;
    link.flush()
}

#[tokio::test]
async fn without_tls_anyone_can_send_the_messages_of_members() {
    let mut cluster = Cluster::start(3).await;
    let members = members(&cluster).await;
    // The real member reconnects at once, and its connection may replace the forged one before the
    // message is read. So the test retries.
    let link = |from: usize, to: usize, message| {
        let mut link = TcpStream::connect(&members[to].addr).ok()?;
        assert_eq!(forge(&mut link, &members[from], &members[to], &message).ok()?, ACCEPTED);
        Some(link)
    };

    let leader = cluster.leader().await;
    let term = members[leader].status.term + 1;
    poll::until("the term is newer", READY_LIMIT, async || {
        let newer = PeerMessage::Raft(RaftMessage::NewerTerm { term: Term(term) });
        let _newer = link((leader + 1) % 3, leader, newer);
        let status = cluster.status(leader).await.map_err(|error| error.to_string())?;
        ensure(status.term >= term, format!("{status:?}"))
    })
    .await;

    let leader = cluster.leader().await;
    let [leaving, staying] = [(leader + 1) % 3, (leader + 2) % 3];
    poll::until("a member is removed", READY_LIMIT, async || {
        let _leave = link(leaving, leader, PeerMessage::Leave { is_forced: true });
        let servers = cluster.servers_of(&cluster.nodes[leader].rpc_addr).await?;
        ensure(servers.len() == 2, format!("{servers:?}"))
    })
    .await;

    let mut removals = Vec::new();
    poll::until("a member stops", STOP_LIMIT, async || {
        removals.push(link(leader, staying, PeerMessage::Removed));
        ensure(!cluster.is_running(staying), "it runs")
    })
    .await;
}

#[tokio::test]
async fn with_tls_only_members_can_send_peer_messages() {
    let mut cluster = Cluster::empty();
    let authority = CertificateAuthority::new("authority").expect("an authority");
    cluster.settings = ClusterTlsFiles::new(&cluster, &authority).settings();
    let (cert, key) = authority.sign("user", &["client.example"]).expect("valid names");
    let identity = Identity::from_pem(&cert, &key);
    cluster.options.tls = Some(trusting(&[&authority]).identity(identity));
    for _ in 0..3 {
        let node = cluster.add_node();
        cluster.start_node(node);
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;

    let before = members(&cluster).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let term = Term(before[leader].status.term + 1);
    for (from, to, message) in [
        (other, leader, PeerMessage::Raft(RaftMessage::NewerTerm { term })),
        (other, leader, PeerMessage::Leave { is_forced: true }),
        (leader, other, PeerMessage::Removed),
    ] {
        let socket = || TcpStream::connect(&before[to].addr).expect("the port is open");
        let mut of_user = StreamOwned::new(as_client(&authority, &cert, &key), socket());
        let response = forge(&mut of_user, &before[from], &before[to], &message);
        assert_eq!(response.expect("an answer"), NO_MEMBERS_CERTIFICATE, "{message:?}");
        forge(&mut socket(), &before[from], &before[to], &message).expect_err("it has no TLS");
    }
    cluster.client().set("key", "value").await.expect("the cluster serves");
    cluster.wait_for_voters(&[0, 1, 2]).await;
    for (before, after) in before.iter().zip(members(&cluster).await) {
        assert_eq!(after.status.term, before.status.term);
    }
}

/// Returns the TLS connection of a client with this certificate.
fn as_client(authority: &CertificateAuthority, cert: &str, key: &str) -> ClientConnection {
    let certificate =
        |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate in PEM");
    let mut roots = RootCertStore::empty();
    roots.add(certificate(&authority.pem())).expect("an authority");
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key in PEM");
    let config = ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .expect("the provider has all of them")
    .with_root_certificates(roots)
    .with_client_auth_cert(vec![certificate(cert)], key)
    .expect("the key fits the certificate");
    let name = "127.0.0.1".try_into().expect("an address");
    ClientConnection::new(Arc::new(config), name).expect("a valid configuration")
}
