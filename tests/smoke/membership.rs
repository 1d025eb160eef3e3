//! Tests the members of a cluster after a restart, and after the loss of a disk.

use std::fs;
use std::sync::{Arc, Mutex};

use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::workload::{WriteLedger, Writers, verify};

const WRITERS: usize = 16;
/// The writes that must succeed between two changes.
const ACKS: usize = 300;

#[tokio::test]
async fn a_member_that_lost_its_disk_comes_back_as_a_new_voter() {
    let mut cluster = Cluster::start(3).await;
    let ledger = Arc::new(Mutex::new(WriteLedger::default()));
    let writers = Writers::start(&ledger, &cluster.client(), "wiped", WRITERS);
    writers.wait_for_acks(ACKS).await;
    // Choose a follower other than the first member, which would bootstrap a new cluster if it lost
    // its disk.
    let lost = if cluster.leader().await == 1 { 2 } else { 1 };
    let old_id = cluster.status(lost).await.expect("it answers").node_id;

    cluster.kill(lost);
    fs::remove_dir_all(&cluster.nodes[lost].data_dir).expect("it has a data directory");
    cluster.start_node(lost);
    poll::until("a new self votes, the old one is gone", READY_LIMIT, async || {
        let survivor = &cluster.nodes[(lost + 1) % 3].rpc_addr;
        let servers = cluster.servers_of(survivor).await?;
        let replaced = servers.iter().any(|server| {
            server.id == cluster.nodes[lost].name && server.node_id != old_id && server.is_voter
        });
        let gone = servers.iter().all(|server| server.node_id != old_id);
        ensure(replaced && gone && servers.len() == 3, format!("{servers:?}"))
    })
    .await;
    cluster.wait_until_ready().await;
    writers.wait_for_acks(ACKS).await;
    writers.stop().await;
    verify(&ledger, &cluster).await;
}

#[tokio::test]
async fn a_restart_changes_no_membership() {
    let mut cluster = Cluster::start(3).await;
    let before = cluster.servers_of(&cluster.nodes[0].rpc_addr).await.expect("it answers");
    let identities = |servers: &[mokv_client::Server]| {
        let mut ids: Vec<_> = servers
            .iter()
            .map(|server| (server.id.clone(), server.node_id.clone(), server.is_voter))
            .collect();
        ids.sort();
        ids
    };
    for number in 0..3 {
        cluster.kill(number);
        cluster.start_node(number);
        cluster.wait_until_ready().await;
    }
    let after = cluster.servers_of(&cluster.nodes[0].rpc_addr).await.expect("it answers");
    assert_eq!(identities(&before), identities(&after));
}
