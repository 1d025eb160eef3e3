//! Tests that a server listens at each IP address of its host name, also when those addresses
//! change.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::machine::{Machine, until_logged, until_ready};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use mokv_test_support::skip;

const UNSHARE: &str = "unshare --map-root-user --mount --net";
/// The sockets of a server with the default ports, for each of its addresses.
const SOCKETS: [(&str, u16); 4] = [("tcp", 8400), ("tcp", 8401), ("udp", 8401), ("tcp", 4000)];

/// A network namespace in which host names are resolved from the machine's `hosts` file.
struct Network<'a> {
    machine: &'a Machine,
    holder: Process,
}

impl Network<'_> {
    async fn new(machine: &Machine) -> Network<'_> {
        fs::write(machine.path().join("hosts"), "").expect("a file");
        fs::write(machine.path().join("nsswitch"), "hosts: files\n").expect("a file");
        let script = "mount --bind hosts /etc/hosts; mount --bind nsswitch /etc/nsswitch.conf; \
                      ip link set lo up; echo ready; exec sleep 600";
        let mut command = Command::new("env");
        let holder = machine.spawn(command.args(UNSHARE.split(' ')).args(["sh", "-ec", script]));
        until_logged(&holder, "ready").await;
        Network { machine, holder }
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--user", "--mount", "--net", "--preserve-credentials", "--wd", "--target"]);
        command.arg(self.holder.id().to_string()).args(["sh", "-ec", script]);
        command.arg(fs::canonicalize(mokv()).expect("it exists"));
        // Without `RESOLV_MULTI`, glibc may return only the first line that matches a name.
        command.env("RESOLV_MULTI", "on").env_remove("MOKV_BINARY");
        command
    }

    /// Runs a shell script in the namespace, with the path of `mokv` in `$0`, and returns its
    /// output.
    fn run(&self, script: &str) -> String {
        let output = self.command(script).output().expect("nsenter can be started");
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy_owned(output.stdout)
    }

    fn serve(&self, flags: &str) -> Process {
        self.machine.spawn(&mut self.command(&format!("exec \"$0\" {flags}")))
    }

    fn set_names(&self, hosts: &str) {
        fs::write(self.machine.path().join("hosts"), hosts).expect("a file");
    }

    /// Waits until the servers listen on all their ports at these addresses, and nowhere else.
    async fn until_listening(&self, ips: &[&str]) {
        self.until_sockets(sockets_at(ips)).await;
    }

    async fn until_sockets(&self, expected: BTreeSet<String>) {
        poll::until(&format!("the sockets are {expected:?}"), READY_LIMIT, async || {
            let found = self.sockets();
            ensure(found == expected, found)
        })
        .await;
    }

    /// Returns the listening TCP sockets and all UDP sockets.
    fn sockets(&self) -> BTreeSet<String> {
        let mut sockets = BTreeSet::new();
        for (table, state) in [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")] {
            let text = fs::read_to_string(format!("/proc/{}/net/{table}", self.holder.id()));
            let text = text.expect("the namespace exists");
            let rows = text.lines().map(|line| Vec::from_iter(line.split_whitespace()));
            let addrs = rows.filter(|row| row[3] == state).map(|row| kernel_addr(row[1]));
            sockets.extend(addrs.map(|addr| format!("{} {addr}", &table[..3])));
        }
        sockets
    }
}

fn sockets_at(ips: &[&str]) -> BTreeSet<String> {
    let at = |ip| SOCKETS.map(|(protocol, port)| format!("{protocol} {ip}:{port}"));
    ips.iter().flat_map(at).collect()
}

/// Parses an address in `/proc/net`, which has hexadecimal words in the byte order of the machine.
fn kernel_addr(text: &str) -> SocketAddr {
    let (ip, port) = text.split_once(':').expect("it has a port");
    let word = |at| u32::from_str_radix(&ip[at..at + 8], 16).expect("a word").to_ne_bytes();
    let bytes = Vec::from_iter((0..ip.len()).step_by(8).flat_map(word));
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).expect("it is IPv6")),
    };
    SocketAddr::new(ip, u16::from_str_radix(port, 16).expect("a port"))
}

fn own_network() -> skip::Requirement {
    let script = "ip address add fd00::1/64 dev lo; mount --bind /dev/null /etc/nsswitch.conf";
    skip::succeeds("network namespaces with IPv6", &format!("{UNSHARE} sh -ec '{script}'"))
}

#[tokio::test]
async fn a_server_listens_at_each_address_of_its_name_but_no_public_one_without_client_certificates()
 {
    skip::unless!(own_network());
    let machine = Machine::new();
    let network = Network::new(&machine).await;
    network.run("for ip in 10.0.0.1 fd00::1 2001:db8::1; do ip address add $ip dev lo nodad; done");
    network.set_names("2001:db8::1 kv\nfd00::1 kv\n10.0.0.9 kv\n10.0.0.1 kv\n");
    let flags = "--bootstrap --bind-addr kv:8401 --data-dir data";

    let report = network.run(&format!("\"$0\" doctor {flags}"));
    let warning = "listening on 10.0.0.1, fd00::1; kv also has a public address; not listening on \
                   2001:db8::1";
    assert!(report.contains(warning) && report.contains("[fd00::1]:8401/udp is free"), "{report}");

    let server = network.serve(flags);
    until_ready(&server).await;
    assert!(server.output().contains(warning), "{}", server.output());
    network.until_listening(&["10.0.0.1", "[fd00::1]"]).await;
    network.run("\"$0\" set key value --endpoints [fd00::1]:8400");
    drop(server);

    machine.sign("kv", "kv");
    fs::write(machine.path().join("gossip"), mokv::rpc::tls::certificates::gossip_key())
        .expect("a file");
    let flags = format!(
        "{flags} --tls-cert-file kv.crt --tls-key-file kv.key --tls-trusted-ca-file kv-ca.crt \
         --tls-gossip-key-file gossip --tls-peer-name kv"
    );
    for open in ["", "--tls-client-cert-auth --tls-allow-plaintext"] {
        let report = network.run(&format!("\"$0\" doctor {flags} {open} || true"));
        assert!(report.contains(warning), "{open}: {report}");
    }

    let _server = network.serve(&format!("{flags} --tls-client-cert-auth"));
    let mut expected = sockets_at(&["10.0.0.1", "[fd00::1]", "[2001:db8::1]"]);
    assert!(expected.remove("tcp [2001:db8::1]:4000"), "the metrics need no certificate");
    network.until_sockets(expected).await;
}

#[tokio::test]
async fn a_server_with_the_name_of_debian_adds_the_private_address_that_routes_to_its_seed() {
    skip::unless!(own_network());
    let machine = Machine::new();
    let network = Network::new(&machine).await;
    let connect = |ip: &str, subnet: &str| {
        network
            .run(&format!("ip address add {ip} dev lo; ip route replace {subnet} dev lo src {ip}"))
    };
    connect("10.0.0.1", "10.0.0.0/24");
    connect("192.0.2.1", "192.0.2.0/24");
    network.set_names("127.0.1.1 kv\n");
    let flags =
        |seed| format!("--bind-addr kv:8401 --data-dir data --start-join-addrs {seed}:8401");

    let error = "leaves from the public address 192.0.2.1";
    let report = network.run(&format!("! \"$0\" doctor {}", flags("192.0.2.2")));
    assert!(report.contains(error) && report.contains("give --listen-ip"), "{report}");
    let mut rejected = network.serve(&flags("192.0.2.2"));
    assert!(!poll::until_exit(&mut rejected, READY_LIMIT).await.success());
    assert!(rejected.output().contains(error), "{}", rejected.output());

    let explicit_server = network.serve(&format!("{} --listen-ip 192.0.2.1", flags("192.0.2.2")));
    network.until_listening(&["192.0.2.1"]).await;
    drop(explicit_server);

    let _server = network.serve(&flags("10.0.0.2"));
    network.until_listening(&["127.0.1.1", "10.0.0.1"]).await;

    // Simulate a new DHCP lease with another address.
    network.run("ip address del 10.0.0.1/32 dev lo");
    connect("10.0.0.7", "10.0.0.0/24");
    network.until_listening(&["127.0.1.1", "10.0.0.7"]).await;
}

#[tokio::test]
async fn a_member_without_seeds_stays_isolated_while_it_can_only_bind_its_address() {
    skip::unless!(own_network());
    let machine = Machine::new();
    let network = Network::new(&machine).await;
    network.run("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind");
    network.run("for last in 1 2; do ip address add 10.0.0.$last dev lo; done");
    let first = "--node-name n1 --data-dir n1 --bind-addr 10.0.0.1:8401 --bootstrap";
    let original = network.serve(first);
    until_ready(&original).await;
    let second = network.serve(
        "--node-name n2 --data-dir n2 --bind-addr 10.0.0.2:9401 --rpc-port 9400 --metrics-port 9000 \
         --start-join-addrs 10.0.0.1:8401",
    );
    until_ready(&second).await;

    // Once the address is removed, the member looks like a copy of its directory on another
    // machine.
    drop(original);
    network.run("ip address del 10.0.0.1/32 dev lo");
    let report = network.run(&format!("\"$0\" doctor {first} || true"));
    assert!(report.contains("10.0.0.1, which this machine can bind but does not have"), "{report}");

    let copy = network.serve(&format!("{first} --listen-ip 0.0.0.0"));
    until_logged(&copy, "advertises an address that its machine does not have").await;
    let servers = network.run("\"$0\" servers --endpoints 127.0.0.1:8400 2>&1 || true");
    assert!(!servers.contains("10.0.0."), "{servers}");

    // Once the machine has the advertised address again, the member rejoins without a seed.
    network.run("ip address add 10.0.0.1 dev lo");

    // Poll, because the member may restart to use that address, which would abort a write.
    poll::until("it takes a write", READY_LIMIT, async || {
        let said = network.run("\"$0\" set key value --endpoints 10.0.0.1:8400 2>&1 || true");
        ensure(said.trim_end().ends_with("OK"), said)
    })
    .await;
}

#[tokio::test]
async fn a_member_without_seeds_stays_isolated_while_its_name_resolves_only_to_loopback() {
    skip::unless!(own_network());
    let machine = Machine::new();
    let network = Network::new(&machine).await;
    network.run("ip address add 10.0.0.2 dev lo");
    network.set_names("127.0.1.1 kv\n");
    let first = "--node-name n1 --data-dir n1 --bind-addr kv:8401 --listen-ip 0.0.0.0 --bootstrap";
    let second = "--node-name n2 --data-dir n2 --bind-addr 10.0.0.2:9401 --rpc-port 9400 \
                  --metrics-port 9000 --start-join-addrs kv:8401";
    let both = [first, second].map(|flags| network.serve(flags));
    until_ready(&both[1]).await;
    network.run("\"$0\" set key value --timeout 30s");

    // The restarted member cannot be told apart from a clone of its machine, so it must not contact
    // its peer.
    drop(both);
    let _first = network.serve(first);
    let servers = poll::until("it answers", READY_LIMIT, async || {
        let servers = network.run("\"$0\" servers 2>&1 || true");
        if servers.starts_with("NAME") { Ok(servers) } else { Err(servers) }
    })
    .await;
    assert!(!servers.contains("10.0.0.2"), "{servers}");

    let _second = network.serve(second);
    network.run("\"$0\" set key value --timeout 30s");
}

#[tokio::test]
async fn a_running_member_follows_its_name_to_other_addresses() {
    skip::unless!(own_network());
    let machine = Machine::new();
    let network = Network::new(&machine).await;
    network.run("for ip in 10.0.0.1 10.0.0.2 fd00::1; do ip address add $ip dev lo nodad; done");
    network.set_names("10.0.0.1 n1\nfd00::1 n1\n10.0.0.2 n2\nfd00::2 n2\n");
    let servers = ["n1", "n2"].map(|name| {
        network.serve(&format!(
            "--node-name {name} --data-dir {name} --bind-addr {name}:8401 --bootstrap-expect 2 \
             --start-join-addrs n1:8401,n2:8401"
        ))
    });
    until_ready(&servers[1]).await;
    network.until_listening(&["10.0.0.1", "10.0.0.2", "[fd00::1]"]).await;

    // The machine gets one of its name's addresses only later, and the other member's name
    // disappears from DNS.
    network.set_names("10.0.0.2 n2\nfd00::2 n2\n");
    network.run("ip address add fd00::2 dev lo");
    network.until_listening(&["10.0.0.1", "10.0.0.2", "[fd00::1]", "[fd00::2]"]).await;

    // The first member moves to a new address. At the removed addresses, it keeps only the sockets
    // that it opened at its start.
    network.run("ip address add 10.0.0.3 dev lo; for ip in 10.0.0.1/32 fd00::1; do ip address del $ip dev lo; done");
    network.set_names("10.0.0.3 n1\n10.0.0.2 n2\nfd00::2 n2\n");
    network.until_listening(&["10.0.0.1", "10.0.0.2", "10.0.0.3", "[fd00::2]"]).await;
    network.run("\"$0\" set key value --endpoints 10.0.0.3:8400 --timeout 30s");
}

#[tokio::test]
async fn a_retired_machine_stays_down_while_its_replacement_runs_under_the_same_host_name() {
    skip::unless!(own_network());
    let machine = Machine::new();
    let network = Network::new(&machine).await;
    network.run("for last in 1 2 3 4; do ip address add 10.0.0.$last dev lo; done");
    network.set_names("10.0.0.1 n1\n10.0.0.2 n2\n10.0.0.3 n3\n");
    let serve = |name: &str, last: u8| {
        network.serve(&format!(
            "--node-name {name} --bind-addr {name}:8401 --listen-ip 10.0.0.{last} --data-dir data{last} \
             --bootstrap-expect 3 --start-join-addrs n1:8401,n2:8401,n3:8401"
        ))
    };
    let _others = [serve("n1", 1), serve("n2", 2)];
    let mut retired = serve("n3", 3);
    until_ready(&retired).await;
    retired.kill();

    network.set_names("10.0.0.1 n1\n10.0.0.2 n2\n10.0.0.3 n3\n10.0.0.4 n3\n");
    let replacement = serve("n3", 4);
    until_ready(&replacement).await;
    poll::until("the replacement has taken its place", 2 * READY_LIMIT, async || {
        let servers = network.run("\"$0\" servers --endpoints 10.0.0.4:8400 || true");
        ensure(servers.lines().count() == 4 && !servers.contains("learner"), servers)
    })
    .await;

    let mut retired = serve("n3", 3);
    let status = poll::until_exit(&mut retired, 2 * READY_LIMIT).await;
    assert!(status.success(), "{}", retired.output());
}
