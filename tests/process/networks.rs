//! Tests servers in the network setups that etcd supports: odd host names, late DNS, IPv6, Unix
//! sockets and self-signed certificates.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{READY_LIMIT, STOP_LIMIT};
use mokv_test_support::machine::{Machine, client, until_logged, until_ready};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use mokv_test_support::scrape::http_get;
use mokv_test_support::{cli, poll, skip};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

const UNSHARE: &str = "unshare --map-root-user --mount";

fn own_hosts_file() -> skip::Requirement {
    skip::succeeds("mount namespaces", &format!("{UNSHARE} mount --bind /dev/null /etc/hosts"))
}

/// Starts `mokv` with a private `/etc/hosts`, so that it resolves only the names in the file
/// `NAME.hosts`.
fn start_with_names(machine: &Machine, name: &str, hosts: &str, arguments: &str) -> Process {
    fs::write(machine.path().join(format!("{name}.hosts")), hosts).expect("a file");
    fs::write(machine.path().join("nsswitch"), "hosts: files\n").expect("a file");
    let script = format!(
        "mount --bind {name}.hosts /etc/hosts; [ ! -e /etc/nsswitch.conf ] || \
         mount --bind nsswitch /etc/nsswitch.conf; exec \"$0\" {arguments} --data-dir {name}"
    );
    let mut command = Command::new("env");
    command.args(UNSHARE.split(' ')).args(["sh", "-ec", &script]);
    command.env("RESOLV_MULTI", "on");
    machine.spawn(command.arg(fs::canonicalize(mokv()).expect("it exists")))
}

#[tokio::test]
async fn a_cluster_forms_although_each_machine_maps_its_own_name_to_loopback() {
    skip::unless!(own_hosts_file());
    for is_etcd in [true, false] {
        let machine = Machine::new();
        let ports = free_ports(3);
        let [rpc, peer, metrics] = ports[..] else { panic!("three ports") };
        let start = |own: u8| {
            let line = |n: u8| {
                format!("127.0.{} n{n}\n", if n == own { "1.1".into() } else { format!("0.{n}") })
            };
            let arguments = match is_etcd {
                true => format!(
                    "etcd --name n{own} --listen-client-urls http://127.0.0.{own}:{rpc} --listen-peer-urls \
                     http://127.0.0.{own}:{peer} --initial-cluster n1=http://n1:{peer},n2=http://n2:{peer}"
                ),
                false => format!(
                    "--node-name n{own} --bind-addr n{own}:{peer} --listen-ip 127.0.0.{own} --rpc-port {rpc} \
                     --metrics-port {metrics} --bootstrap-expect 2 --start-join-addrs n1:{peer},n2:{peer}"
                ),
            };
            start_with_names(&machine, &format!("n{own}"), &(line(1) + &line(2)), &arguments)
        };
        for server in &[start(1), start(2)] {
            until_ready(server).await;
        }
    }
}

#[tokio::test]
async fn a_member_serves_without_its_own_name_or_waits_for_it() {
    skip::unless!(own_hosts_file());
    let machine = Machine::new();
    let ports = free_ports(3);
    let [rpc, peer, metrics] = ports[..] else { panic!("three ports") };
    let native =
        format!("--bootstrap --bind-addr kv:{peer} --rpc-port {rpc} --metrics-port {metrics}");
    let of_etcd = format!(
        "etcd --listen-client-urls http://127.0.0.1:{rpc} --listen-peer-urls http://127.0.0.1:{peer} \
         --initial-advertise-peer-urls http://kv:{peer}"
    );
    let mut waiting = start_with_names(&machine, "kv", "", &native);
    until_logged(&waiting, "waiting for DNS").await;
    fs::write(machine.path().join("kv.hosts"), "127.0.0.1 kv\n").expect("a file");
    until_ready(&waiting).await;
    client(rpc, None).set("key", "kept").await.expect("a write");
    waiting.kill();
    for arguments in [of_etcd, format!("{native} --listen-ip 127.0.0.1")] {
        let server = start_with_names(&machine, "kv", "", &arguments);
        until_ready(&server).await;
        assert_eq!(cli::at(&format!("127.0.0.1:{rpc}"), "get key").await.ok().trim(), "kept");
    }
}

#[tokio::test]
async fn a_port_that_is_taken_at_an_extra_address_stops_no_start_and_is_opened_later() {
    skip::unless!(own_hosts_file());
    let machine = Machine::new();
    let ports = free_ports(3);
    let [rpc, peer, metrics] = ports[..] else { panic!("three ports") };
    let extra_addr = format!("127.0.0.2:{metrics}");
    let other = TcpListener::bind(&extra_addr).expect("the port is free");

    let flags =
        format!("--bootstrap --bind-addr kv:{peer} --rpc-port {rpc} --metrics-port {metrics}");
    let server = start_with_names(&machine, "kv", "127.0.0.1 kv\n127.0.0.2 kv\n", &flags);
    until_ready(&server).await;
    until_logged(&server, "cannot listen on a further address").await;

    drop(other);
    poll::until("the port is open", READY_LIMIT, async || TcpStream::connect(&extra_addr)).await;
    assert!(http_get(&extra_addr, "/metrics").await.contains("mokv_raft"));
}

#[tokio::test]
async fn all_addresses_include_those_of_ipv6() {
    skip::unless!(
        std::net::TcpListener::bind("[::1]:0").map(drop).map_err(|it| format!("needs IPv6: {it}"))
    );
    let machine = Machine::new();
    let ports = free_ports(6);
    let start = |own: usize| {
        let [peer, rpc, metrics] = ports[3 * own..3 * own + 3] else { panic!("three ports") };
        let arguments = format!(
            "--node-name n{own} --data-dir n{own} --bind-addr [::1]:{peer} --listen-ip 0.0.0.0 --rpc-port {rpc} \
             --metrics-port {metrics} --bootstrap-expect 2 --start-join-addrs [::1]:{},[::1]:{}",
            ports[0], ports[3]
        );
        machine.serve(&arguments)
    };
    let servers = [start(0), start(1)];
    until_ready(&servers[0]).await;
    for host in ["[::1]", "127.0.0.1"] {
        cli::at(&format!("{host}:{}", ports[1]), "set key value").await.ok();
        assert!(http_get(&format!("{host}:{}", ports[2]), "/metrics").await.contains("mokv_raft"));
    }
}

#[tokio::test]
async fn members_and_clients_use_unix_sockets_and_free_ports() {
    let machine = Machine::new();
    let start = |name: &str| {
        let flags = format!(
            "--listen-client-urls unix://{name}:1,http://127.0.0.1:0 --listen-peer-urls unix://{name}:2 \
             --initial-cluster a=unix://a:2,b=unix://b:2 --shards 2"
        );
        machine.start(name, &flags)
    };
    let mut servers = [start("a"), start("b")];
    until_ready(&servers[0]).await;
    let mut socket = UnixStream::connect(machine.path().join("a:1")).expect("it listens");
    socket.write_all(b"POST /v3/cluster/member/list HTTP/1.0\r\n\r\n").expect("it reads");
    let mut members = String::new();
    socket.read_to_string(&mut members).expect("it answers");
    assert!(members.contains(r#""peerURLs":["unix://b:2"]"#), "{members}");
    let port =
        members.split("http://127.0.0.1:").nth(1).and_then(|it| it.split('"').next()?.parse().ok());
    client(port.expect(&members), None).set("key", "value").await.expect("a write");
    servers[1].kill();
    servers[1] = start("b");
    until_ready(&servers[1]).await;
    servers[0].signal(Signal::TERM);
    assert!(poll::until_exit(&mut servers[0], STOP_LIMIT).await.success());
    assert!(!machine.path().join("a:1").exists() && !machine.path().join("a:2").exists());
}

#[tokio::test]
async fn one_self_signed_certificate_serves_members_and_clients() {
    let machine = Machine::new();
    let ports = free_ports(5);
    let mut params =
        CertificateParams::new(["127.0.0.1", "peer.mokv"].map(String::from)).expect("names");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key");
    let cert = params.self_signed(&key).expect("a certificate").pem();
    let gossip_key = mokv::rpc::tls::certificates::gossip_key();
    for (name, text) in [("c", cert), ("k", key.serialize_pem()), ("g", gossip_key)] {
        fs::write(machine.path().join(name), text).expect("a file");
    }
    let flags = |own: usize, host: &str| {
        format!(
            "--listen-client-urls https://127.0.0.1:{} --listen-peer-urls https://{host}:{} --cert-file c \
             --key-file k --trusted-ca-file c --peer-cert-file c --peer-key-file k --peer-trusted-ca-file c \
             --initial-cluster n0=https://{host}:{},n1=https://{host}:{}",
            ports[own],
            ports[2 + own],
            ports[2],
            ports[3]
        )
    };
    let dir = machine.path().display();
    let set = format!("set key value --cacert {dir}/c --cert {dir}/c --key {dir}/k");
    let servers = [0, 1].map(|own| machine.start(&format!("n{own}"), &flags(own, "127.0.0.1")));
    until_ready(&servers[0]).await;
    cli::at(&format!("127.0.0.1:{}", ports[0]), &set).await.ok();
    drop(servers);

    let server = machine.serve(&format!(
        "--bootstrap --data-dir native --rpc-port {} --bind-addr 127.0.0.1:{} --metrics-port {} --tls-cert-file c \
         --tls-key-file k --tls-trusted-ca-file c --tls-gossip-key-file g --tls-client-cert-auth",
        ports[0], ports[2], ports[4]
    ));
    until_ready(&server).await;
    cli::at(&format!("127.0.0.1:{}", ports[0]), &set).await.ok();
    drop(server);

    machine.sign("other", "127.0.0.2");
    let mut rejected = machine.start(
        "n0",
        &(flags(0, "127.0.0.1") + " --peer-cert-file other.crt --peer-key-file other.key"),
    );
    assert_eq!(poll::until_exit(&mut rejected, STOP_LIMIT).await.code(), Some(1));
    assert!(
        rejected.output().contains("--peer-cert-file other.crt: peers would refuse it"),
        "{}",
        rejected.output()
    );
}

#[tokio::test]
async fn peers_change_to_https_one_at_a_time() {
    let machine = Machine::new();
    machine.sign("peer", "127.0.0.1");
    let clients = free_ports(3);
    let peers = free_ports(3);
    let start = |own: usize, step: usize| {
        let scheme = if step == 2 { "https" } else { "http" };
        let members =
            Vec::from_iter((0..3).map(|it| format!("m{it}={scheme}://127.0.0.1:{}", peers[it])));
        let certificates =
            "--peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file peer-ca.crt";
        let flags = format!(
            "--listen-client-urls http://127.0.0.1:{} --listen-peer-urls {scheme}://127.0.0.1:{} \
             --initial-cluster {} {}",
            clients[own],
            peers[own],
            members.join(","),
            if step > 0 { certificates } else { "" }
        );
        machine.start(&format!("m{own}"), &flags)
    };
    let mut servers = [0, 1, 2].map(|own| start(own, 0));
    for server in &servers {
        until_ready(server).await;
    }
    for (step, own) in [1, 2].into_iter().flat_map(|step| [0, 1, 2].map(|own| (step, own))) {
        servers[own].signal(Signal::TERM);
        poll::until_exit(&mut servers[own], STOP_LIMIT).await;
        servers[own] = start(own, step);
        until_ready(&servers[own]).await;
        assert_eq!(servers[own].output().contains("peers may still use plaintext"), step == 1);
    }
    servers[0].kill();
    servers[0] = start(0, 0);
    until_logged(&servers[1], "cannot reach a peer").await;
    until_logged(&servers[0], "cannot reach a peer").await;
    assert!(
        !servers[0].output().contains("a link to a peer is up"),
        "no member falls back to plaintext"
    );
}

#[tokio::test]
async fn the_limit_of_connections_follows_from_the_memory() {
    const WATCHES: usize = 5_000;
    skip::unless!(skip::open_files(2 * WATCHES as u64));
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("it is allowed");
    let machine = Machine::new();
    let port = free_ports(1)[0];
    let flags = format!(
        "--listen-client-urls http://127.0.0.1:{port} --listen-peer-urls http://localhost:0 --max-memory-bytes 1Gi"
    );
    let server = machine.start("one", &flags);
    until_ready(&server).await;
    let read_until = |socket: &mut TcpStream, word: &str| {
        let mut received = String::new();
        let mut buffer = [0; 1024];
        while !received.contains(word) {
            let read = socket.read(&mut buffer).expect(word);
            assert!(read > 0, "closed before {word}");
            received += &String::from_utf8_lossy(&buffer[..read]);
        }
    };
    let watch = |_| {
        let body = r#"{"create_request":{"key":"YQ=="}}"#;
        let request =
            format!("POST /v3/watch HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("it listens");
        socket
            .set_read_timeout(Some(READY_LIMIT))
            .and_then(|()| socket.write_all(request.as_bytes()))
            .expect("it reads");
        read_until(&mut socket, "created");
        socket
    };
    let mut watches: Vec<_> = (0..WATCHES).map(watch).collect();
    client(port, None).set("a", "new").await.expect("a write");
    watches.iter_mut().for_each(|socket| read_until(socket, "events"));
}
