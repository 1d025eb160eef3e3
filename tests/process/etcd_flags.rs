//! Tests servers that are started with etcd's command-line flags.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;

use mokv_client::Identity;
use mokv_test_support::cluster::{READY_LIMIT, STOP_LIMIT};
use mokv_test_support::files::flip;
use mokv_test_support::machine::{Machine, client, until_logged, until_ready};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use mokv_test_support::scrape::http_get;
use mokv_test_support::site::EtcdFlagsSite;
use mokv_test_support::tls::trusting;
use mokv_test_support::{cli, poll, version_1};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustix::process::Signal;
use serde_json::json;

#[tokio::test]
async fn a_member_like_that_of_kubeadm_serves_each_url_as_its_flags_say() {
    let machine = Machine::new();
    let authority = machine.sign("server", "127.0.0.1");
    let systemd = UnixDatagram::bind(machine.path().join("notify")).expect("a socket");
    systemd.set_read_timeout(Some(READY_LIMIT)).expect("a timeout");
    let [first, second, metrics] = free_ports(3)[..] else { panic!("three ports") };
    let flags = format!(
        "--listen-client-urls=https://127.0.0.1:{first},https://localhost:{second} \
         --listen-metrics-urls http://127.0.0.1:{metrics} -listen-peer-urls http://localhost:0 \
         --cert-file server.crt --key-file server.key --trusted-ca-file server-ca.crt \
         --client-cert-auth --snapshot-count=10000 --experimental-initial-corrupt-check"
    );
    let mut server = machine.start("one", &flags);
    until_ready(&server).await;
    // A slow start first asks systemd to extend the start timeout. Skip those notifications.
    let mut notice = *b"EXTEND_";
    while &notice == b"EXTEND_" {
        systemd.recv(&mut notice).expect("systemd is notified");
    }
    assert_eq!(&notice, b"READY=1");
    assert!(
        server.output().contains("ignored: --experimental-initial-corrupt-check, --snapshot-count")
    );

    let (cert, key) = authority.sign("client", &[]).expect("a certificate");
    let tls = trusting(&[&authority]).identity(Identity::from_pem(cert, key));
    client(first, Some(tls.clone())).set("key", "value").await.expect("a write");
    let metrics = format!("127.0.0.1:{metrics}");
    for path in ["/health?serializable=true", "/livez", "/readyz", "/metrics"] {
        let response = http_get(&metrics, path).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    }
    // Neither the metrics port nor a client without a certificate may access the data.
    for request in ["POST /v3/kv/range", "GET /ui"] {
        let mut socket = TcpStream::connect(&metrics).expect("open");
        let mut response = String::new();
        write!(socket, "{request} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            .expect("it reads");
        socket.read_to_string(&mut response).expect("it answers");
        assert!(response.starts_with("HTTP/1.1 404"), "{request}: {response}");
    }
    let ca = machine.path().join("server-ca.crt");
    let anonymous = format!("get key --timeout 1s --cacert {}", ca.display());
    for (addr, line) in
        [(metrics, "get key --timeout 1s"), (format!("127.0.0.1:{first}"), &anonymous)]
    {
        let ran = cli::at(&addr, line).await;
        assert!(ran.code != Some(0) && ran.stdout.is_empty(), "{ran:?}");
    }

    server.signal(Signal::TERM);
    assert!(poll::until_exit(&mut server, STOP_LIMIT).await.success());
    let server = machine.start("one", &flags);
    until_ready(&server).await;
    assert_eq!(client(second, Some(tls)).get("key").await.expect("it was kept").value, "value");
    assert!(machine.path().join("one.etcd").is_dir());
}

#[tokio::test]
async fn a_static_cluster_with_peer_tls_forms_grows_survives_a_member_and_heals_it() {
    let machine = Machine::new();
    machine.sign("peer", "localhost");
    let clients = free_ports(4);
    let peers = free_ports(4);
    let start = |number: usize, size: usize, state: &str| {
        let members = (0..size).map(|it| format!("m{it}=https://localhost:{}", peers[it]));
        let flags = format!(
            "--listen-client-urls http://127.0.0.1:{} --listen-peer-urls https://localhost:{} \
             --initial-cluster {} --initial-cluster-state {state} --peer-cert-allowed-cn peer \
             --peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file peer-ca.crt",
            clients[number],
            peers[number],
            members.collect::<Vec<_>>().join(",")
        );
        machine.start(&format!("m{number}"), &flags)
    };
    let mut servers: Vec<Process> = (0..3).map(|number| start(number, 3, "new")).collect();
    for server in &servers {
        until_ready(server).await;
    }
    client(clients[0], None).set("key", "value").await.expect("a write");
    servers.push(start(3, 4, "existing"));
    until_ready(&servers[3]).await;
    servers[0].kill();
    let last = client(clients[3], None);
    let value = poll::until("a read succeeds", READY_LIMIT, async || last.get("key").await).await;
    assert_eq!(value.value, "value");
    assert_eq!(last.servers().await.expect("the members").len(), 4);

    // Corrupt the first member's log. It must heal, although its flags still say that the cluster
    // is new.
    flip(&machine.path().join("m0.etcd/member/mokv/wal-0000000000000001"), 20);
    servers[0] = start(0, 3, "new");
    until_ready(&servers[0]).await;
    assert!(servers[0].output().contains("set the damaged data aside"));
    assert_eq!(client(clients[0], None).get("key").await.expect("a read").value, "value");
}

#[tokio::test]
async fn a_member_keeps_its_peer_url_without_the_initial_flags_and_through_a_forced_recovery() {
    let mut site = EtcdFlagsSite::new();
    let port = free_ports(1)[0];
    let clients = site.addr('a');
    let url = format!("http://127.0.0.2:{port}");
    let listen = format!(
        "--listen-client-urls http://{clients} --listen-peer-urls http://127.0.0.1:{port},{url}"
    );
    for flags in [&format!("--initial-advertise-peer-urls {url}"), "", "--force-new-cluster"] {
        site.servers.clear();
        site.servers.insert('a', site.machine.start("a", &format!("{listen} {flags}")));
        site.until_ready("a").await;
        assert_eq!(site.members('a')[0]["peerURLs"], json!([url]), "{flags}");
    }
}

#[tokio::test]
async fn a_running_member_with_outdated_flags_follows_member_update() {
    let mut site = EtcdFlagsSite::bootstrap("a", "--listen-peer-urls unix://moved").await;
    site.ok('a', "cluster/member/add", &json!({ "peerURLs": ["unix://b:2"] }));
    let id = site.member('a', 'a')["ID"].take();
    site.ok('a', "cluster/member/update", &json!({ "ID": id, "peerURLs": ["unix://moved"] }));
    until_logged(&site.servers[&'a'], "the address that `member update` has set").await;
    let flags = "--initial-cluster a=unix://moved,b=unix://b:2 --initial-cluster-state existing";
    site.start('b', "b", flags);
    site.until_voters("ab").await;
}

#[tokio::test]
async fn a_directory_of_etcd_is_rejected_and_stays_as_it_is() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::create_dir_all(dir.path().join("member/snap")).expect("a directory");
    fs::write(dir.path().join("member/snap/db"), "data").expect("a file");
    let [client, peer, metrics] = free_ports(3)[..] else { panic!("three ports") };
    for line in [
        format!(
            "etcd --listen-client-urls http://127.0.0.1:{client} --listen-peer-urls http://127.0.0.1:{peer}"
        ),
        format!(
            "--rpc-port {client} --bind-addr 127.0.0.1:{peer} --metrics-port {metrics} --bootstrap"
        ),
    ] {
        let ran = cli::run(cli::command(&line).arg("--data-dir").arg(dir.path()), b"").await;
        ran.says(1, "`mokv migrate freeze`");
        assert_eq!(dir.path().read_dir().expect("it exists").count(), 1);
    }
}

#[tokio::test]
async fn the_version_and_the_help_are_where_tools_look_for_them() {
    let version = cli::run(&mut cli::command("etcd -version"), b"").await.ok();
    assert!(version.starts_with("etcd Version: 3."), "{version}");
    let help = cli::run(&mut cli::command("etcd --help"), b"").await.ok();
    assert!(help.contains("\n  --listen-client-urls\n"), "{help}");
}

#[tokio::test]
async fn members_and_commands_take_certificates_of_version_1_and_with_ca_true() {
    let machine = Machine::new();
    let draft = |name: &str| {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let [ca_key, key, other] = [(); 3].map(|()| KeyPair::generate().expect("a key"));
    let ca = CertifiedIssuer::self_signed(draft("ca"), ca_key).expect("a CA");
    let marked = draft("leaf").signed_by(&key, &ca).expect("a certificate");
    for (file, text) in [
        ("ca", ca.pem()),
        ("marked", marked.pem()),
        ("old", version_1::sign(&marked, version_1::FIELDS, ca.key())),
        ("key", key.serialize_pem()),
        ("other", other.serialize_pem()),
    ] {
        fs::write(machine.path().join(file), text).expect("a file");
    }
    let urls = Vec::from_iter(free_ports(4).iter().map(|it| format!("https://127.0.0.1:{it}")));
    let [a, b, of_a, of_b] = &urls[..] else { panic!("four ports") };
    let start = |name: &str, clients: &str, peers: &str, cert: &str| {
        let flags = format!(
            "--listen-client-urls {clients} --cert-file {cert} --key-file key --trusted-ca-file ca \
             --listen-peer-urls {peers} --initial-cluster a={of_a},b={of_b} \
             --peer-cert-file marked --peer-key-file key --peer-trusted-ca-file ca \
             --peer-client-cert-file {cert} --peer-client-key-file key --peer-cert-allowed-cn leaf"
        );
        machine.start(name, &flags)
    };
    let servers = [start("a", a, of_a, "marked"), start("b", b, of_b, "old")];
    for server in &servers {
        until_ready(server).await;
    }
    let set = async |url: &str, flags: &str| {
        let line = format!("set k v --endpoints {url} --cacert ca {flags}");
        cli::run(cli::command(&line).current_dir(machine.path()), b"").await
    };
    set(a, "--cert old --key key").await.ok();
    set(a, "--cert marked --key key").await.ok();
    set(a, "--cert old --key other").await.says(1, "belongs to another key");
}
