//! Tests clusters on poor networks. It writes values of the maximum size over links of 10 Mbit/s,
//! where each value takes a second, and over links that drop full-size packets. It also tests the
//! warning about a path that drops UDP.

use mokv_test_support::binary::mokv;
use mokv_test_support::cli::run;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::environment::temporary_directory;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::{skip, wire};
use tempfile::TempDir;

use super::RoundSetup;
use super::network::{self, LinkFaults};

#[test]
fn large_values_on_thin_links_cause_no_failure_and_no_election() {
    skip::unless!(network::available());
    passes_isolated("chaos::thin_links::in_namespaces");
}

#[tokio::test]
#[ignore = "runs within namespaces of its own, which the test above makes"]
async fn in_namespaces() {
    let (cluster, _logs) = start().await;
    let leader = cluster.leader().await;
    let client = cluster.client();
    let term = cluster.status(leader).await.expect("it answers").term;
    for node in &cluster.nodes {
        network::set_link(&node.name, &LinkFaults { mbits: Some(10), ..LinkFaults::default() });
    }
    for node in &cluster.nodes {
        let value = vec![0; mokv_client::MAX_VALUE_BYTES].into();
        let request = wire::SetRequest { key: node.name.clone(), value };
        let response = wire::call(&node.rpc_addr, "/api.KV/Set", &request).await;
        wire::decode::<()>(&response.expect("it answers"));
    }
    client.set("last", "small").await.expect("it is written");
    assert_eq!(cluster.status(leader).await.expect("it answers").term, term);

    let follower = &cluster.nodes[(leader + 2) % 3];
    let report = format!("{} has a slow link to ", follower.name);
    let mut command = tokio::process::Command::new(mokv());
    let stderr = run(command.args(["status", "--endpoints", &follower.rpc_addr]), b"").await.stderr;
    assert!(stderr.contains(&report), "{stderr}");
    assert!(follower.output().contains("slow link to a peer"));
}

#[test]
fn a_leader_whose_full_size_packets_are_dropped_is_replaced() {
    skip::unless!(network::available());
    passes_isolated("chaos::thin_links::with_a_black_hole");
}

#[tokio::test]
#[ignore = "runs within namespaces of its own, which the test above makes"]
async fn with_a_black_hole() {
    let (cluster, _logs) = start().await;
    let leader = cluster.leader().await;
    let large = move |client: mokv_client::Client| async move {
        client.set("large", vec![0; 500_000]).await
    };
    // Write enough that the busy links open their second connection, which carries heartbeats.
    for _ in 0..20 {
        large(client_of(&cluster, leader)).await.expect("it is written");
    }
    for node in cluster.nodes.iter().filter(|node| node.name != cluster.nodes[leader].name) {
        network::set_link(
            &node.name,
            &LinkFaults { narrow: vec![leader], ..LinkFaults::default() },
        );
    }
    let stuck = tokio::spawn(large(client_of(&cluster, leader)));
    poll::until("the leader steps down", READY_LIMIT, async || {
        let output = cluster.nodes[leader].output();
        ensure(output.contains("stopped leading"), output)
    })
    .await;
    client_of(&cluster, (leader + 1) % 3).set("small", "").await.expect("the others serve");
    assert_ne!(cluster.leader().await, leader);
    stuck.abort();
}

#[test]
fn only_the_members_between_which_udp_is_blocked_warn_of_it() {
    skip::unless!(network::available());
    passes_isolated("chaos::thin_links::without_udp");
}

#[tokio::test]
#[ignore = "runs within namespaces of its own, which the test above makes"]
async fn without_udp() {
    let (cluster, _logs) = start().await;
    let warnings = |number: usize| {
        let output = cluster.nodes[number].output();
        Vec::from_iter(output.lines().filter(|line| line.contains("UDP")).map(str::to_owned))
    };

    network::set_link(
        &cluster.nodes[0].name,
        &LinkFaults { without_udp: vec![1], ..LinkFaults::default() },
    );
    poll::until("both ends warn", 3 * READY_LIMIT, async || {
        ensure(!warnings(0).is_empty() && !warnings(1).is_empty(), [warnings(0), warnings(1)])
    })
    .await;

    for (number, peer) in [(0, &cluster.nodes[1]), (1, &cluster.nodes[0])] {
        let lines = warnings(number);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].contains(&peer.name) && lines[0].contains(&peer.gossip_addr), "{lines:?}");
    }
    assert_eq!(warnings(2), [""; 0]);
}

async fn start() -> (Cluster, TempDir) {
    network::open();
    let logs = tempfile::tempdir_in(temporary_directory()).expect("it is writable");
    let setup = RoundSetup { size: 3, executors: 1, is_secure: false };
    (network::start_cluster(setup, logs.path()).await.0.with_long_timeouts(), logs)
}

/// Waits until no other cluster runs, and then runs an ignored test in its own namespaces.
fn passes_isolated(test: &str) {
    let _cluster_lock = Cluster::empty();
    let status = super::isolated(test).status();
    assert!(status.expect("unshare can be started").success());
}
