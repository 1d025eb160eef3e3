//! Tests servers with the same flags, like the pods of a StatefulSet: they form one cluster, and a
//! dead member is removed and joins again as a new server.

use std::fs;

use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};

#[tokio::test]
async fn servers_that_expect_each_other_form_one_cluster_once_all_run() {
    let mut cluster = with_same_settings(3, "bootstrap-expect: 3\n");
    for number in [0, 1] {
        cluster.start_node(number);
    }
    for number in [0, 1] {
        let log = || cluster.nodes[number].output();
        poll::until("they have met", READY_LIMIT, async || {
            let other = format!("name=\"node-{}\"", 1 - number);
            ensure(log().contains(&other), log())
        })
        .await;
        let status = cluster.status(number).await.expect("it answers");
        assert_eq!(status.cluster_id, "", "two of three make no cluster");
    }
    cluster.start_node(2);
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    let mut ids = Vec::new();
    for number in 0..3 {
        ids.push(cluster.status(number).await.expect("it answers").cluster_id);
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[tokio::test]
async fn initial_members_with_one_name_are_rejected_until_each_has_its_own() {
    let mut cluster = with_same_settings(3, "bootstrap-expect: 3\n");
    let mut configs = Vec::new();
    for number in 0..3 {
        let path = &cluster.nodes[number].config;
        configs.push(fs::read_to_string(path).expect("it was written"));
        let clone = configs[number].replace(&format!("name: node-{number}"), "name: node-0");
        fs::write(path, clone).expect("it can be written");
        cluster.start_node(number);
    }
    for node in &cluster.nodes {
        poll::until("each explains why it waits", READY_LIMIT, async || {
            let lines = ["another server has this server's name", "waiting for a cluster"];
            ensure(lines.iter().all(|line| node.output().contains(line)), node.output())
        })
        .await;
    }
    for number in [1, 2] {
        assert_eq!(cluster.status(number).await.expect("it answers").cluster_id, "");
        cluster.kill(number);
        fs::write(&cluster.nodes[number].config, &configs[number]).expect("it can be written");
        cluster.start_node(number);
    }
    cluster.wait_for_voters(&[0, 1, 2]).await;
}

#[tokio::test]
async fn a_server_that_was_removed_while_it_was_dead_comes_back_as_a_new_one() {
    let mut cluster =
        with_same_settings(3, "bootstrap-expect: 3\nmin-voters: 2\ndead-server-timeout-ms: 1000\n");
    for number in 0..3 {
        cluster.start_node(number);
    }
    cluster.wait_until_ready().await;
    let dead = (cluster.leader().await + 1) % 3;
    let old_id = cluster.status(dead).await.expect("it answers").node_id;
    cluster.kill(dead);
    cluster.wait_for_voters(&cluster.running()).await;

    cluster.start_node(dead);
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    assert_ne!(cluster.status(dead).await.expect("it answers").node_id, old_id);

    let quarantine = cluster.nodes[dead].data_dir.join(format!("left-{old_id}"));
    poll::until("its old data goes", READY_LIMIT, async || {
        ensure(!quarantine.exists(), "it stays")
    })
    .await;
    assert!(cluster.nodes[dead].output().contains(&format!("left-{old_id} has ")));
}

#[tokio::test]
async fn listeners_may_bind_another_address_than_the_one_to_dial() {
    let mut cluster = with_same_settings(2, "bootstrap-expect: 2\nlisten-ip: 0.0.0.0\n");
    for number in [0, 1] {
        // Both servers are dialed at another address than the one that they bind.
        let path = &cluster.nodes[number].config;
        let config = fs::read_to_string(path).expect("it was written");
        fs::write(path, config.replace("127.0.0.1", "127.0.0.2")).expect("it can be written");
        cluster.start_node(number);
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1]).await;
    let servers = cluster.servers_of(&cluster.nodes[0].rpc_addr).await.expect("it answers");
    assert!(servers.iter().all(|server| server.rpc_addr.starts_with("127.0.0.2:")), "{servers:?}");
}

/// Returns servers that are not started yet. Each has all of them as its seeds, and the extra
/// settings `more`.
fn with_same_settings(size: usize, more: &str) -> Cluster {
    let mut cluster = Cluster::empty();
    for _ in 0..size {
        cluster.add_node();
    }
    let seeds: String =
        cluster.nodes.iter().map(|node| format!("  - {}\n", node.gossip_addr)).collect();
    for node in &cluster.nodes {
        let config = fs::read_to_string(&node.config).expect("it was written");
        let own = config.split("bootstrap:").next().expect("there is a first part");
        let own = own.split("start-join-addrs:").next().expect("there is a first part");
        let config = format!("{own}start-join-addrs:\n{seeds}{more}");
        fs::write(&node.config, config).expect("it can be written");
    }
    cluster
}
