//! Tests non-voters, the forced recovery from a standby, and new servers that replace dead members.

use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_test_support::backup::revision_by_clock;
use mokv_test_support::cli::exits_with;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use mokv_test_support::workload::{WriteLedger, Writers, verify};
use rustix::process::Signal;

/// Starts the voters 0 to 2, and the non-voters 3 and 4.
async fn with_non_voters() -> Cluster {
    let mut cluster = Cluster::start(3).await;
    cluster.settings = "non-voter: true\n".to_owned();
    for _ in 0..2 {
        let number = cluster.add_node();
        cluster.start_node(number);
    }
    cluster.wait_until_ready().await;
    cluster
}

/// Runs a command at one member, and returns all that it prints.
async fn command(cluster: &Cluster, at: usize, words: &[&str], code: i32) -> String {
    let output =
        exits_with(&[words, &["--endpoints", &cluster.nodes[at].rpc_addr]].concat(), code).await;
    String::from_utf8_lossy_owned([output.stdout, output.stderr].concat())
}

#[tokio::test]
async fn a_non_voter_is_ready_shows_its_role_and_serves_the_clients_that_name_it() {
    let mut cluster = with_non_voters().await;
    let status = command(&cluster, 0, &["status"], 0).await;
    assert!(status.contains("the non-voter node-3 has a lag of"), "{status}");
    assert_eq!(command(&cluster, 0, &["servers"], 0).await.matches("non-voter").count(), 2);
    assert!(http_get(&cluster.nodes[3].rpc_addr, "/readyz").await.starts_with("HTTP/1.1 200"));

    command(&cluster, 3, &["set", "key", "value"], 0).await;
    assert_eq!(command(&cluster, 3, &["get", "key"], 0).await.trim(), "value");
    (0..3).for_each(|voter| cluster.kill(voter));
    assert_eq!(command(&cluster, 3, &["get", "--stale", "key"], 0).await.trim(), "value");
}

#[tokio::test]
async fn a_non_voter_refuses_to_bootstrap() {
    let output = exits_with(&["config", "--non-voter", "--bootstrap"], 2).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("a non-voter cannot bootstrap"));
}

#[tokio::test]
async fn a_forced_standby_has_all_that_it_applied_and_fences_the_voters() {
    let mut cluster = with_non_voters().await;
    let ledger = Arc::new(Mutex::new(WriteLedger::default()));
    let writers = Writers::start(&ledger, &cluster.client(), "before", 8);
    writers.wait_for_acks(300).await;
    writers.stop().await;
    verify(&ledger, &cluster).await;

    let applied = cluster.status(3).await.unwrap().revision;
    let earliest = revision_by_clock();
    (0..3).for_each(|voter| cluster.kill(voter));
    cluster.stop(3, Signal::TERM).await;
    let config = &cluster.nodes[3].config;
    fs::write(config, fs::read_to_string(config).unwrap() + "force-new-cluster: true\n").unwrap();
    cluster.start_node(3);

    // The other non-voter has kept running, and must be fenced first. Then the old voters restart,
    // and must be fenced too.
    for former in [4, 0, 1, 2] {
        if former == 0 {
            (0..3).for_each(|voter| cluster.start_node(voter));
        }
        let mut process = cluster.take_process(former);
        assert!(!poll::until_exit(&mut process, READY_LIMIT).await.success());
        assert!(cluster.nodes[former].data_dir.join("superseded").exists(), "{}", process.output());
    }

    fs::remove_dir_all(&cluster.nodes[4].data_dir).unwrap();
    cluster.start_node(4);
    cluster.wait_until_ready().await;
    assert_eq!(cluster.status(4).await.unwrap().role, "non-voter");
    let bumped = cluster.status(3).await.unwrap().revision;
    assert!(bumped >= earliest, "{bumped}");
    ledger.lock().unwrap().other_revisions = bumped - applied;
    verify(&ledger, &cluster).await;
}

#[tokio::test]
async fn a_joiner_takes_the_vote_of_a_dead_member_which_votes_again_on_its_return() {
    let mut cluster = Cluster::start(3).await;
    let id = cluster.status(2).await.unwrap().node_id;
    cluster.kill(2);
    let added = cluster.add_node();
    cluster.start_node(added);
    cluster.wait_until_ready().await;
    let servers = cluster.servers_of(&cluster.nodes[added].rpc_addr).await.unwrap();
    assert!(servers.iter().all(|server| server.is_voter == (server.node_id != id)), "{servers:?}");

    cluster.start_node(2);
    cluster.wait_for_voters(&[0, 1, 2, 3]).await;
    assert_eq!(cluster.status(2).await.unwrap().node_id, id);
}

#[tokio::test]
async fn the_log_the_probe_and_the_status_say_why_a_server_waits() {
    const REASON: &str = "has another cluster-name";
    let mut cluster = Cluster::empty();
    cluster.settings = "cluster-name: shop\n".to_owned();
    let mut cluster = cluster.grow(1).await;
    cluster.settings = "cluster-name: blog\n".to_owned();
    let added = cluster.add_node();
    cluster.start_node(added);

    poll::until("the log has the reason", READY_LIMIT, async || {
        let log = cluster.nodes[added].output();
        ensure(log.contains(REASON), log)
    })
    .await;
    assert!(http_get(&cluster.nodes[added].rpc_addr, "/readyz").await.contains(REASON));
    assert!(command(&cluster, added, &["status"], 1).await.contains(REASON));
}

#[tokio::test]
async fn the_preferred_voter_becomes_the_leader() {
    let mut cluster = Cluster::start(2).await;
    cluster.settings = "leader-priority: 10\n".to_owned();
    let preferred = cluster.add_node();
    cluster.start_node(preferred);
    cluster.wait_until_ready().await;

    poll::until("the preferred voter leads", Duration::from_mins(2), async || {
        let leader = cluster.leader().await;
        ensure(leader == preferred, leader)
    })
    .await;
}
