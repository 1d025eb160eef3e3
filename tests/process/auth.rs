//! Tests access control: the permission that each method requires, tokens on all members, and
//! client certificates.

use std::fs;
use std::sync::Arc;

use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::v3electionpb::{LeaderKey, ResignRequest};
use mokv::proto::{api, etcdserverpb as pb};
use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv::service::{Method, RequiredPermission};
use mokv_client::{Client, Identity, Options};
use mokv_test_support::auth::{
    BAD_TOKEN, DENIED, NO_USER, PASSWORD, SETTINGS, add_users, assert_auth_enforced, call, enable,
    login, put, send, start,
};
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::files::count_snapshots;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use mokv_test_support::tls::{ClusterTlsFiles, trusting};
use prost::Message;
use rustix::process::Signal;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use strum::VariantArray;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The methods that need no credentials.
const PUBLIC: [Method; 8] = [
    Method::Pipeline,
    Method::GetServers,
    Method::Authenticate,
    Method::AuthStatus,
    Method::Status,
    Method::HealthCheck,
    Method::HealthWatch,
    Method::Reflection,
];
/// The methods that a user without a role may call.
const ANY_USER: &[Method] = &[
    Method::LeaseGrant,
    Method::LeaseTtls,
    Method::MemberList,
    Method::EtcdStatus,
    Method::MemberProgress,
    Method::Overview,
    Method::Quotas,
];

fn post_text(path: &str, token: &str, json: &str) -> String {
    let token =
        if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
    let head = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}", json.len());
    format!("POST /v3/{path} HTTP/1.1\r\n{token}{head}\r\n\r\n{json}")
}

/// Sends a POST to the JSON gateway and returns the response. For a watch, returns only the
/// response up to its first line.
async fn post(addr: &str, path: &str, token: &str, json: &str) -> String {
    let mut socket = TcpStream::connect(addr).await.expect("the port is open");
    socket.write_all(post_text(path, token, json).as_bytes()).await.expect("the server reads");
    let mut response = Vec::new();
    while !response.windows(2).any(|pair| pair == b"}\n")
        && let read = timeout(READY_LIMIT, socket.read_buf(&mut response)).await
        && read.expect("the server answers in time").is_ok_and(|count| count > 0)
    {}
    String::from_utf8(response).expect("it is text")
}

/// Returns a request for `method` that requires the method's permission, encoded for gRPC and as
/// JSON. Assumes that lease 7 has a key attached.
fn request_of(method: Method) -> (Vec<u8>, &'static str) {
    match method {
        Method::Txn | Method::ExtendedTxn => {
            let compare = vec![pb::Compare { key: "a".into(), ..Default::default() }];
            let txn = pb::TxnRequest { compare, ..Default::default() };
            (txn.encode_to_vec(), r#"{"compare":[{"key":"YQ=="}]}"#)
        }
        Method::Watch => {
            let request_union = Some(RequestUnion::CreateRequest(Default::default()));
            (pb::WatchRequest { request_union }.encode_to_vec(), r#"{"create_request":{}}"#)
        }
        Method::LeaseRevoke | Method::LeaseKeepAlive => {
            (pb::LeaseRevokeRequest { id: 7 }.encode_to_vec(), r#"{"ID":7}"#)
        }
        Method::LeaseTimeToLive => (
            pb::LeaseTimeToLiveRequest { id: 7, keys: true }.encode_to_vec(),
            r#"{"ID":7,"keys":true}"#,
        ),
        Method::Proclaim | Method::Resign => {
            let leader = Some(LeaderKey { key: "a".into(), ..Default::default() });
            (ResignRequest { leader }.encode_to_vec(), r#"{"leader":{"key":"YQ=="}}"#)
        }
        Method::Alarm => {
            let disarm = pb::AlarmRequest { action: 2, ..Default::default() };
            (disarm.encode_to_vec(), r#"{"action":"DEACTIVATE"}"#)
        }
        _ => (Vec::new(), "{}"),
    }
}

#[tokio::test]
async fn each_method_is_public_or_rejects_a_caller_without_permission() {
    let (cluster, addr) = &start(1, "log-level: trace\n").await;
    send(addr, Method::LeaseGrant, "", pb::LeaseGrantRequest { id: 7, ttl: 600 }).await;
    send(addr, Method::Put, "", pb::PutRequest { key: "a".into(), lease: 7, ..Default::default() })
        .await;
    enable(addr).await;
    let nobody = login(addr, "nobody").await;
    let has_grpc_path = |method: &Method| Method::by_path(method.path()).is_some();
    for method in Method::VARIANTS.iter().copied().filter(has_grpc_path) {
        let is_public = PUBLIC.contains(&method);
        assert_eq!(
            method.properties().permission == RequiredPermission::Public,
            is_public,
            "{method:?}"
        );
        let (message, json) = request_of(method);
        for (token, error) in [("", NO_USER), ("forged", BAD_TOKEN), (&nobody, DENIED)] {
            let is_allowed = is_public || token == nobody && ANY_USER.contains(&method);
            let response = call(addr, method, token, &message).await;
            let mut responses =
                vec![response.map_or_else(|text| text, |it| it.escape_ascii().to_string())];
            for path in method.http_paths() {
                responses.push(post(addr, path, token, json).await);
            }
            for response in responses {
                let found =
                    [NO_USER, BAD_TOKEN, DENIED].into_iter().find(|it| response.contains(it));
                assert_eq!(found, (!is_allowed).then_some(error), "{method:?}: {response}");
            }
        }
    }
    assert!(post(addr, "kv/range", "forged", "{}").await.starts_with("HTTP/1.1 401"));
    for page in ["/health", "/livez", "/readyz", "/version"] {
        assert!(http_get(addr, page).await.starts_with("HTTP/1.1 200"), "{page}");
    }
    let log = poll::until("the server warns", READY_LIMIT, async || {
        let log = cluster.nodes[0].output();
        ensure(log.contains("the peer port is open"), ()).map(|()| log)
    })
    .await;
    assert!([PASSWORD, &nobody, "$2a$"].iter().all(|secret| !log.contains(secret)));
}

#[tokio::test]
async fn with_await_auth_a_new_cluster_is_ready_and_takes_no_keys_until_access_control_is_on() {
    const AWAITING: &str = "takes none until access control is on";
    let (cluster, addr) = &start(2, "await-auth: true\nshards: 2\n").await;
    let has_keys = |method: &Method| {
        method.properties().permission == RequiredPermission::Keys
            || [Method::Watch, Method::Snapshot].contains(method)
    };
    let has_grpc_path = |method: &Method| Method::by_path(method.path()).is_some();

    for member in cluster.nodes.iter().map(|node| &node.rpc_addr) {
        for method in Method::VARIANTS.iter().copied().filter(has_keys).filter(has_grpc_path) {
            let (message, json) = request_of(method);
            let error = call(member, method, "", &message).await.expect_err(method.as_ref());
            assert!(error.contains(AWAITING), "{method:?}: {error}");
            for path in method.http_paths() {
                let response = post(member, path, "", json).await;
                assert!(response.contains(AWAITING), "{path}: {response}");
            }
        }
        for path in ["/kv/a", "/kv/a?stale"] {
            let response = http_get(member, path).await;
            assert!(
                response.starts_with("HTTP/1.1 503") && response.contains(AWAITING),
                "{response}"
            );
        }
        for page in ["/health", "/livez", "/readyz"] {
            assert!(http_get(member, page).await.starts_with("HTTP/1.1 200"), "{page}");
        }
    }
    cli::at(addr, "status").await.ok();
    cli::at(addr, "set a 1 --timeout 3s").await.says(4, AWAITING);

    // The other member may not have applied this change yet. It must still not reject the calls
    // below as if access control were off.
    enable(addr).await;
    let other = &cluster.nodes[1].rpc_addr;
    assert!(put(other, "", "app/1").await.is_some_and(|error| error.contains(NO_USER)));
    assert_eq!(put(other, &login(other, "alice").await, "app/1").await, None);
}

#[tokio::test]
async fn await_auth_stops_no_cluster_that_has_had_a_key_and_no_new_member_of_it() {
    let (mut cluster, addr) = start(1, "").await;
    cluster.client().set("a", "1").await.expect("it is open");
    cluster.client().delete("a").await.expect("it is open");

    cluster.stop(0, Signal::TERM).await;
    let config = &cluster.nodes[0].config;
    let settings = fs::read_to_string(config).expect("it was written");
    fs::write(config, settings + "await-auth: true\n").expect("it can be written");
    cluster.settings += "await-auth: true\n";
    let joiner = cluster.add_node();
    cluster.start_node(0);
    cluster.start_node(joiner);
    cluster.wait_until_ready().await;

    for member in [&addr, &cluster.nodes[joiner].rpc_addr] {
        send(member, Method::Put, "", pb::PutRequest { key: "a".into(), ..Default::default() })
            .await;
    }
}

#[tokio::test]
async fn no_executor_serves_a_read_without_permission() {
    let (_cluster, addr) = &start(1, "shards: 4\n").await;
    // Each call opens a new connection, so each executor receives calls for the keys of both
    // executors.
    let keys: Vec<_> = (0..16).map(|number| format!("app/{number}")).collect();
    for key in &keys {
        assert_eq!(put(addr, "", key).await, None);
    }
    enable(addr).await;
    let [alice, nobody] = [login(addr, "alice").await, login(addr, "nobody").await];
    for (key, stale) in keys.iter().flat_map(|key| [(key, true), (key, false)]) {
        let get = api::GetRequest { key: key.clone(), stale }.encode_to_vec();
        let range =
            pb::RangeRequest { key: key.clone().into(), serializable: stale, ..Default::default() };
        for (method, message) in [(Method::Get, get), (Method::Range, range.encode_to_vec())] {
            assert!(call(addr, method, &alice, &message).await.is_ok());
            assert!(
                call(addr, method, &nobody, &message).await.is_err_and(|it| it.contains(DENIED))
            );
            assert!(call(addr, method, "", &message).await.is_err_and(|it| it.contains(NO_USER)));
        }
    }
}

#[tokio::test]
async fn users_and_tokens_reach_every_member_and_survive_snapshots_restarts_and_a_restore() {
    let (mut cluster, addr) = start(3, "max-memory-bytes: 256Mi\n").await;
    // The failure branch never runs, so its large value fills the log but not the store. That
    // triggers snapshots. The transaction's result does not matter.
    let filler =
        pb::PutRequest { key: "a".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
    let failure = vec![pb::RequestOp { request: Some(Request::RequestPut(filler)) }];
    let filler = pb::TxnRequest { failure, ..Default::default() }.encode_to_vec();
    poll::until("each member has a snapshot", 10 * READY_LIMIT, async || {
        let failure = call(&addr, Method::Txn, "", &filler).await.err();
        ensure(cluster.nodes.iter().all(|node| count_snapshots(&node.data_dir) > 0), failure)
    })
    .await;
    // A follower receives a call with a token before it has applied the entry that enables access
    // control.
    let leader = cluster.leader().await;
    let [ahead, behind] = [leader, (leader + 1) % 3].map(|it| cluster.nodes[it].rpc_addr.clone());
    cluster.signal((leader + 1) % 3, Signal::STOP);
    enable(&ahead).await;
    let alice = login(&ahead, "alice").await;
    let wake = async { cluster.signal((leader + 1) % 3, Signal::CONT) };
    tokio::join!(assert_auth_enforced(&behind, &alice), wake);

    let fresh = cluster.add_node();
    let peer_urls = vec![format!("http://{}", cluster.nodes[fresh].gossip_addr)];
    let add = pb::MemberAddRequest { peer_urls, is_learner: false };
    send(&ahead, Method::MemberAdd, &login(&ahead, "root").await, add).await;
    cluster.start_node(fresh);
    cluster.wait_for_voters(&cluster.running()).await;
    assert!(cluster.status(fresh).await.expect("it answers").snapshot_index > 0);
    assert_auth_enforced(&cluster.nodes[fresh].rpc_addr, &alice).await;
    cluster.kill_all();
    (0..4).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    for node in &cluster.nodes {
        assert_auth_enforced(&node.rpc_addr, &alice).await;
    }

    cluster.kill_all();
    let file = cluster.directory().join("backup");
    let node = &cluster.nodes[0];
    let snapshot = |verb, flag, path| {
        let mut command = std::process::Command::new(&cluster.binary);
        let output = command.args(["snapshot", verb]).arg(&file).arg(flag).arg(path).output();
        assert!(output.as_ref().is_ok_and(|it| it.status.success()), "{output:?}");
    };
    snapshot("save", "--data-dir", &node.data_dir);
    fs::remove_dir_all(&node.data_dir).expect("it was a member");
    snapshot("restore", "--config-file", &node.config);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    assert_auth_enforced(&addr, &login(&addr, "alice").await).await;
    let error = put(&addr, &alice, "app/1").await;
    assert!(error.is_some_and(|it| it.contains(BAD_TOKEN)), "a backup has no key for tokens");
}

#[tokio::test]
async fn a_common_name_is_a_user_of_grpc_but_not_of_the_gateway() {
    let mut cluster = Cluster::empty();
    let authority = CertificateAuthority::new("authority").expect("an authority");
    let tls = ClusterTlsFiles::new(&cluster, &authority).settings();
    cluster.settings =
        format!("{SETTINGS}{tls}tls-client-cert-auth: true\ntls-admin-names: alice\n");
    cluster.settings += "tls-allow-plaintext: true\n";
    let cluster = cluster.grow(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    add_users(addr).await;
    enable(addr).await;
    let sign = |name| authority.sign(name, &["client.example"]).expect("valid names");
    let client = |name| {
        let (cert, key) = sign(name);
        let tls = Some(trusting(&[&authority]).identity(Identity::from_pem(cert, key)));
        Client::new([addr], Options { discover: false, tls, ..Options::default() }).expect("valid")
    };
    client("alice").set("app/1", "value").await.expect("alice may write the key");
    for (name, key) in [("alice", "other"), ("mallory", "app/1")] {
        let error = client(name).set(key, "value").await.expect_err("the right is missing");
        assert!(error.to_string().contains(DENIED), "{error}");
    }
    for (name, text) in [("alice", DENIED), ("root", "tls-admin-names")] {
        let error = client(name).leave(addr, true).await.expect_err("a leave needs both");
        assert!(error.to_string().contains(text), "{error}");
    }
    let response = post_with_certificate(addr, &authority.pem(), &sign("root"));
    assert!(response.contains(NO_USER), "{response}");
}

#[tokio::test]
async fn optional_certificates_serve_a_certificate_beside_a_password_but_no_foreign_one() {
    let mut cluster = Cluster::empty();
    let [own, foreign] =
        ["own", "foreign"].map(|it| CertificateAuthority::new(it).expect("an authority"));
    let tls = ClusterTlsFiles::new(&cluster, &own).settings();
    cluster.settings =
        format!("{SETTINGS}{tls}tls-client-cert-auth: optional\ntls-allow-plaintext: true\n");
    let cluster = cluster.grow(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    add_users(addr).await;
    enable(addr).await;

    let client = |signer: Option<&CertificateAuthority>| {
        let pair = signer.map(|it| it.sign("alice", &["client.example"]).expect("valid names"));
        let identity = pair.map(|(cert, key)| Identity::from_pem(cert, key));
        let tls = Some(identity.into_iter().fold(trusting(&[&own]), |tls, it| tls.identity(it)));
        Client::new([addr], Options { discover: false, tls, ..Options::default() }).expect("valid")
    };
    let password = mokv_client::Credentials::new("alice", mokv_test_support::auth::PASSWORD);
    client(Some(&own)).set("app/1", "").await.expect("the certificate names the user");
    client(None)
        .with_credentials(password.clone())
        .set("app/2", "")
        .await
        .expect("the password does");
    client(None).set("app/3", "").await.expect_err("it has no user");
    client(Some(&foreign))
        .with_credentials(password)
        .set("app/4", "")
        .await
        .expect_err("it is invalid");
}

/// Requests the list of users from the JSON gateway, with a client certificate.
fn post_with_certificate(addr: &str, authority: &str, (cert, key): &(String, String)) -> String {
    use std::io::{Read, Write};

    let parse = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(parse(authority)).expect("an authority");
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    )
    .with_safe_default_protocol_versions()
    .expect("the provider has them")
    .with_root_certificates(roots);
    let config = config.with_client_auth_cert(vec![parse(cert)], key).expect("they match");
    let name = "127.0.0.1".try_into().expect("an address");
    let tls = rustls::ClientConnection::new(Arc::new(config), name).expect("valid");
    let socket = std::net::TcpStream::connect(addr).expect("the port is open");
    socket.set_read_timeout(Some(READY_LIMIT)).expect("the time is not zero");
    let mut stream = rustls::StreamOwned::new(tls, socket);
    let mut response = Vec::new();
    stream.write_all(post_text("auth/user/list", "", "{}").as_bytes()).expect("the server reads");
    // The server may close the connection without a TLS close_notify, which is a read error.
    let _ = stream.read_to_end(&mut response);
    String::from_utf8(response).expect("it is text")
}
