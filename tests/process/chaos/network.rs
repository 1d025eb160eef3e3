//! Gives each member of a chaos cluster its own network namespace and volume. One bridge connects
//! the namespaces.
//!
//! No cleanup is needed: the kernel removes all of this with the namespaces of the test's process.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use mokv_test_support::cluster::Cluster;
use mokv_test_support::skip::{self, Requirement};

use super::RoundSetup;
use super::security::{self, ClientCredentials, Endpoint};

/// The /24 network of the members, whose addresses start at .1. It is reserved for benchmarks and
/// tests (RFC 2544).
const NETWORK: &str = "198.18.0";
const RPC_PORT: u16 = 8400;
const PEER_PORT: u16 = 8401;
const METRICS_PORT: u16 = 4000;
/// The size of a member's volume: the log, its spare files, two snapshots with the history of a
/// long round (150 MiB each), and the files that a replaced member has set aside.
const VOLUME_MIB: u64 = 768;
/// The longest time that a packet waits in the queue of a slow link.
const QUEUE_MS: u64 = 200;
/// The directory where the volumes are mounted.
const VOLUMES: &str = "/run/volumes";

/// The faults of one member's network link.
#[derive(Clone, Debug, Default)]
pub(super) struct LinkFaults {
    /// The peers from which the member receives nothing.
    pub(super) cut: Vec<usize>,
    /// The percentage of the member's incoming packets that are dropped.
    pub(super) loss_percent: u64,
    /// The peers from which the member receives no full-size packets, as with an MTU black hole.
    pub(super) narrow: Vec<usize>,
    /// The peers from which the member receives no UDP.
    pub(super) without_udp: Vec<usize>,
    /// The limit on the member's sending rate, in Mbit/s.
    pub(super) mbits: Option<u64>,
}

/// Checks that the programs and kernel features that this module needs are available.
pub(super) fn available() -> Requirement {
    let probe = |what, script| {
        let unshare = "unshare --map-root-user --net --mount --pid --fork --mount-proc";
        skip::succeeds(what, &format!("{unshare} sh -ec '{script}'"))
    };
    probe("user namespaces", "mount -t tmpfs tmpfs /run")?;
    probe("ip, with bridge and veth", "ip link add type bridge; ip link add type veth")?;
    probe("tc, with tbf", "tc qdisc add dev lo root tbf rate 1mbit burst 32kb latency 1ms")?;
    probe("nft", "nft add table inet probe")
}

/// Creates the bridge, with an address for the test's process.
pub(super) fn open() {
    // `ip netns` stores the names of namespaces below `/run`, so mount a private, writable one.
    run("mount", &["-t", "tmpfs", "tmpfs", "/run"], "");
    fs::create_dir_all("/run/netns").expect("it was just mounted");
    let commands = format!(
        "link set lo up
         link add name members type bridge
         address add {NETWORK}.254/24 dev members
         link set members up"
    );
    run("ip", &["-batch", "-"], &commands);
}

/// Starts a cluster whose members each have a network and a volume, with the logs in `directory`.
pub(super) async fn start_cluster(setup: RoundSetup, directory: &Path) -> (Cluster, Vec<Endpoint>) {
    let RoundSetup { size, executors, is_secure } = setup;
    let mut cluster = Cluster::empty();
    let security = is_secure.then(|| Arc::new(ClientCredentials::new(&mut cluster, size)));
    for number in 0..size {
        cluster.add_node();
        let node = &mut cluster.nodes[number];
        let name = node.name.clone();
        let host = host(number);
        node.rpc_addr = format!("{host}:{RPC_PORT}");
        node.gossip_addr = format!("{host}:{PEER_PORT}");
        node.log = directory.join(format!("{name}.log"));
        node.data_dir = Path::new(VOLUMES).join(&name);
        make_volume(&node.data_dir);
        make_namespace(&name, &host);
        node.namespace = Some(name);
    }
    let seeds: Vec<_> = cluster.nodes.iter().map(|node| node.gossip_addr.clone()).collect();
    for node in &cluster.nodes {
        let config = format!(
            "data-dir: {}\nnode-name: {}\nbind-addr: {}\nrpc-port: {RPC_PORT}\n\
             metrics-port: {METRICS_PORT}\nstart-join-addrs: [{}]\nbootstrap-expect: {size}\n\
             shards: {executors}\n{}",
            node.data_dir.display(),
            node.name,
            node.gossip_addr,
            seeds.join(", "),
            cluster.settings
        );
        fs::write(&node.config, config).expect("the test's directory is writable");
    }
    for number in 0..size {
        cluster.start_node(number);
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&(0..size).collect::<Vec<_>>()).await;
    let addrs = cluster.nodes.iter().map(|node| node.rpc_addr.clone());
    let endpoints: Vec<_> =
        addrs.map(|addr| Endpoint { addr, security: security.clone() }).collect();
    if is_secure {
        security::enable(&endpoints).await;
    }
    (cluster, endpoints)
}

/// Returns the address of a member.
pub(super) fn host(number: usize) -> String {
    format!("{NETWORK}.{}", number + 1)
}

/// Mounts an empty volume, and unmounts that of an earlier cluster.
fn make_volume(directory: &Path) {
    let path = directory.to_str().expect("it is made of ASCII");
    if directory.exists() {
        run("umount", &["--lazy", path], "");
    }
    fs::create_dir_all(directory).expect("it is below a file system in memory");
    let size = format!("size={VOLUME_MIB}m");
    run("mount", &["-t", "tmpfs", "-o", &size, "tmpfs", path], "");
}

/// Creates the network namespace of a member, or heals the link of an existing one.
fn make_namespace(name: &str, host: &str) {
    if Path::new("/run/netns").join(name).exists() {
        set_link(name, &LinkFaults::default());
        return;
    }
    let outside = format!(
        "netns add {name}
         link add name {name} type veth peer name eth0 netns {name}
         link set {name} master members up"
    );
    run("ip", &["-batch", "-"], &outside);
    let inside = format!(
        "link set lo up
         address add {host}/24 dev eth0
         link set eth0 up"
    );
    run("ip", &["-netns", name, "-batch", "-"], &inside);
}

/// Replaces the faults on the link of the member `name` by those in `link`.
pub(super) fn set_link(name: &str, link: &LinkFaults) {
    let sources: Vec<String> = link.cut.iter().map(|number| host(*number)).collect();
    let mut rules = String::new();
    if !sources.is_empty() {
        rules += &format!("ip saddr {{ {} }} counter drop\n", sources.join(", "));
    }
    for number in &link.narrow {
        rules += &format!("ip saddr {} meta length > 1450 drop\n", host(*number));
    }
    for number in &link.without_udp {
        rules += &format!("ip saddr {} meta l4proto udp drop\n", host(*number));
    }
    if link.loss_percent > 0 {
        let share = link.loss_percent;
        rules += &format!("iifname eth0 numgen random mod 100 < {share} counter drop\n");
    }
    let ruleset = format!(
        "flush ruleset
         table inet chaos {{
             chain input {{
                 type filter hook input priority 0
                 {rules}
             }}
         }}"
    );
    run("ip", &["netns", "exec", name, "nft", "-f", "-"], &ruleset);
    let queue = link.mbits.map_or("noqueue".to_owned(), |mbits| {
        format!("tbf rate {mbits}mbit burst 32kb latency {QUEUE_MS}ms")
    });
    run("tc", &["-netns", name, "-batch", "-"], &format!("qdisc replace dev eth0 root {queue}\n"));
}

/// Returns how many packets to the member `name` were dropped by a partition, and how many by
/// random loss.
pub(super) fn dropped_packets(name: &str) -> [u64; 2] {
    let rules = run("ip", &["netns", "exec", name, "nft", "list", "ruleset"], "");
    ["ip saddr", "numgen"].map(|condition| {
        let rule = rules.lines().find(|line| line.contains(condition));
        let count = rule.and_then(|rule| rule.split("counter packets ").nth(1)?.split(' ').next());
        count.map_or(0, |count| count.parse().expect("nft tells how many"))
    })
}

/// Returns how many packets have waited in the current queue of the link of the member `name`.
pub(super) fn delayed_packets(name: &str) -> u64 {
    let queue = run("tc", &["-netns", name, "-statistics", "qdisc", "show", "dev", "eth0"], "");
    let count = queue.split("overlimits ").nth(1).and_then(|text| text.split(' ').next());
    count.and_then(|text| text.parse().ok()).expect("tc tells how many waited")
}

/// Runs a program and returns its output.
fn run(program: &str, arguments: &[&str], input: &str) -> String {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{program} cannot be started: {error}"));
    let mut stdin = child.stdin.take().expect("it was asked for");
    stdin.write_all(input.as_bytes()).expect("it reads its input");
    drop(stdin);
    let output = child.wait_with_output().expect("it is a child");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?} failed: {errors}\n{input}");
    String::from_utf8_lossy_owned(output.stdout)
}
