//! Tests that clients never switch to another cluster than that of their endpoints, and that
//! `mokv status` reports that cluster's health correctly.

use std::fs;

use mokv_client::{Client, Options};
use mokv_test_support::cli::at;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};

/// Starts a member after removing the seeds from its config file and appending `lines`.
fn start_with(cluster: &mut Cluster, number: usize, lines: &str) {
    let path = &cluster.nodes[number].config;
    let config = fs::read_to_string(path).expect("it was written");
    let is_kept =
        |line: &&str| !["start-join", "  - ", "bootstrap"].iter().any(|it| line.starts_with(it));
    let kept: String = config.split_inclusive('\n').filter(is_kept).collect();
    fs::write(path, kept + lines).expect("it can be written");
    cluster.start_node(number);
}

/// Repeats a command until it exits with `code` and prints `text` on stderr.
async fn until_says(endpoints: &str, line: &str, code: i32, text: &str) {
    poll::until(line, READY_LIMIT, async || {
        let ran = at(endpoints, line).await;
        ensure(ran.code == Some(code) && ran.stderr.contains(text), format!("{ran:?}"))
    })
    .await;
}

#[tokio::test]
async fn every_command_works_through_a_follower_if_the_advertised_addresses_lead_elsewhere() {
    let mut cluster = Cluster::start(1).await;
    let near = cluster.nodes[0].rpc_addr.clone();
    for _ in 0..3 {
        let number = cluster.add_node();
        let seed = &cluster.nodes[1].gossip_addr;
        let is_first = number == 1;
        let lines = format!(
            "advertise-rpc-addr: {near}\nstart-join-addrs: {seed}\nbootstrap: {is_first}\n"
        );
        start_with(&mut cluster, number, &lines);
    }
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let far = &cluster.nodes[2].rpc_addr.clone();
    assert_eq!(at(far, "servers").await.ok().matches(&near).count(), 3);
    until_says(far, "status", 0, "2 of 3 members are alive but cannot be reached").await;
    at(&format!("{far},{near}"), "status").await.says(1, "belong to different clusters");

    let client = Client::connect([far], Options::default()).await.expect("it answers");
    for value in ["1", "2", "3"] {
        client.set("k", value).await.expect("the follower forwards it");
        assert_eq!(client.get("k").await.expect("it was written").value, value);
    }
    assert_eq!(at(&near, "list").await.ok(), "");

    at(far, "remove node-0").await.says(3, "no member named \"node-0\"");
    at(far, "transfer-leadership nobody").await.says(3, "no member named \"nobody\"");
    until_says(far, "transfer-leadership node-3", 0, "").await;
    assert_eq!(cluster.status(3).await.expect("it answers").role, "leader");
    at(far, "remove node-1 --force").await.says(1, "is alive");
    cluster.signal(1, rustix::process::Signal::STOP);
    at(far, "status").await.says(1, "the address of node-1");
    cluster.kill(1);
    at(&cluster.nodes[3].rpc_addr, "status").await.says(1, "the address of node-1");
    until_says(far, "remove node-1", 1, "min-voters").await;
    at(far, "remove node-1 --force --timeout 20s").await.ok();
    cluster.wait_for_voters(&[2, 3]).await;
}

#[tokio::test]
async fn a_client_stops_using_an_address_that_another_cluster_has_taken() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let client = Client::connect([&cluster.nodes[leader].rpc_addr], Options::default()).await;
    let client = client.expect("it answers");
    client.set("k", "ours").await.expect("the cluster serves");
    let seeded = cluster.client();
    seeded.servers().await.expect("the cluster serves");
    let follower = (leader + 1) % 3;
    let stranger = cluster.add_node();
    let addr = cluster.nodes[follower].rpc_addr.clone();
    let port = |addr: &str| format!("rpc-port: {}", addr.rsplit(':').next().expect("a port"));
    let node = &cluster.nodes[stranger];
    let config = fs::read_to_string(&node.config).expect("it was written");
    fs::write(&node.config, config.replace(&port(&node.rpc_addr), &port(&addr))).expect("writable");
    cluster.kill(follower);
    start_with(&mut cluster, stranger, "bootstrap: true\n");
    until_says(&addr, "set k theirs", 0, "").await;
    for _ in 0..10 {
        assert_eq!(client.get("k").await.expect("two members serve").value, "ours");
        assert_eq!(seeded.servers().await.expect("two members serve").len(), 3);
        assert_eq!(seeded.get("k").await.expect("two members serve").value, "ours");
    }
}

#[tokio::test]
async fn status_counts_a_member_once_and_names_one_that_responds_but_is_stuck() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let alias = format!("http://{}/", cluster.nodes[leader].rpc_addr);
    assert_eq!(at(&alias, "status -o plain").await.ok().lines().count(), 3);
    let follower = (leader + 1) % 3;
    cluster.kill(follower);
    at(&alias, "status").await.says(1, "1 of 3 members did not answer");
    let both = format!("{alias},http://{}/", cluster.nodes[follower].rpc_addr);
    at(&both, "status").await.says(1, "1 of 3 members did not answer");
    // The follower now listens on another address than the one that its peers dial.
    start_with(&mut cluster, follower, "listen-ip: 127.0.0.2\n");
    let stuck = cluster.nodes[follower].rpc_addr.replace("127.0.0.1", "127.0.0.2");
    let fault = format!("mokv: node-{follower} ({stuck}) knows no leader");
    until_says(&format!("{alias},{stuck}"), "status", 1, &fault).await;
}
