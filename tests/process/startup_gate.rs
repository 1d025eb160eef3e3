//! Tests how a member treats clients between its start and the time when it first has a leader.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv_test_support::backup::run;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll;
use mokv_test_support::scrape::http_get;
use mokv_test_support::tls::{ClusterTlsFiles, trusting};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0sentinel";

/// Returns a stopped cluster of three, whose first member is restored and needs the others.
async fn restored(authority: &CertificateAuthority) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.settings =
        ClusterTlsFiles::new(&cluster, authority).settings() + "tls-allow-plaintext: true\n";
    let mut cluster = cluster.grow(3).await;
    let file = cluster.directory().join("backup.mokv").display().to_string();
    run(&["snapshot", "save", &file, "--endpoints", &cluster.nodes[0].rpc_addr]).await;

    cluster.kill_all();
    let seeds = Vec::from_iter(cluster.nodes.iter().map(|it| it.gossip_addr.as_str())).join(", ");
    for node in &cluster.nodes {
        fs::remove_dir_all(&node.data_dir).expect("it exists");
        let config = fs::read_to_string(&node.config).expect("it was written");
        let joins =
            |line: &&str| ["bootstrap", "start-join", "  - "].iter().any(|it| line.starts_with(it));
        let kept = String::from_iter(config.split_inclusive('\n').filter(|line| !joins(line)));
        fs::write(
            &node.config,
            format!("{kept}bootstrap-expect: 3\nstart-join-addrs: [{seeds}]\n"),
        )
        .expect("it is writable");
    }
    let config = cluster.nodes[0].config.display().to_string();
    run(&["snapshot", "restore", &file, "--config-file", &config]).await;
    cluster
}

/// Returns a TLS client whose ClientHello resembles that of grpc-go: it offers only HTTP/2, and
/// lacks the signalling cipher suite by which the server recognizes rustls.
fn like_go(authority: &CertificateAuthority) -> ClientConnection {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).expect("PEM"))
        .expect("a CA");
    let builder =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).expect("it has that");
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().expect("an address"))
        .expect("valid")
}

fn is_silent(socket: &TcpStream) -> bool {
    socket.set_nonblocking(true).expect("it is open");
    let is_silent = socket.peek(&mut [0]).is_err_and(|it| it.kind() == ErrorKind::WouldBlock);
    socket.set_nonblocking(false).expect("it is open");
    is_silent
}

fn assert_answers_ping(stream: &mut (impl Read + Write)) {
    stream.write_all(PING).expect("the connection has lasted");
    let mut received = Vec::new();
    while !received.ends_with(b"sentinel") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("the server answers");
        received.extend(byte);
    }
}

#[tokio::test]
async fn grpc_clients_wait_on_one_connection_through_a_restore_while_mokv_and_probes_get_responses()
{
    let authority = CertificateAuthority::new("authority").expect("an authority");
    let mut cluster = restored(&authority).await;
    cluster.start_node(0);
    let addr = cluster.nodes[0].rpc_addr.clone();
    let connect = async || {
        let socket =
            poll::until("it listens", READY_LIMIT, async || TcpStream::connect(&addr)).await;
        socket.set_read_timeout(Some(READY_LIMIT)).expect("the time is not zero");
        socket
    };
    let mut plain = connect().await;
    let mut secure = StreamOwned::new(like_go(&authority), connect().await);
    plain.write_all(PREFACE).expect("it is open");
    secure.conn.write_tls(&mut secure.sock).expect("it is open");

    for tls in [Some(trusting(&[&authority])), None] {
        cluster.options.tls = tls;
        poll::until("mökv's client gets an answer", READY_LIMIT, async || cluster.status(0).await)
            .await;
    }
    assert!(http_get(&addr, "/version").await.contains("etcdserver"));
    assert!(is_silent(&plain) && is_silent(&secure.sock));

    (1..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    assert!(cluster.nodes[0].output().contains("restarting"), "{}", cluster.nodes[0].output());
    assert_answers_ping(&mut plain);
    secure.write_all(PREFACE).expect("the handshake goes on");
    assert_answers_ping(&mut secure);
}
