//! Writes the largest values over links of 10 Mbit/s, each of which needs a second for one.

use std::path::PathBuf;

use super::Setup;
use super::network::{self, Link};
use crate::cli::run;
use crate::cluster::Cluster;
use crate::skip;

#[test]
fn large_values_on_thin_links_cause_no_failure_and_no_election() {
    skip::unless!(network::available());
    let _turn = Cluster::empty();
    let status = super::isolated("chaos::thin_links::in_namespaces").status();
    assert!(status.expect("unshare can be started").success());
}

#[tokio::test]
#[ignore = "runs within namespaces of its own, which the test above makes"]
async fn in_namespaces() {
    network::open();
    let logs =
        tempfile::tempdir_in(PathBuf::from(env!("CARGO_TARGET_TMPDIR"))).expect("it is writable");
    let setup = Setup { size: 3, executors: 1, is_secure: false };
    let cluster = network::start_cluster(setup, logs.path()).await.0.patient();
    let (leader, client) = (cluster.leader().await, cluster.client());
    let term = cluster.status(leader).await.expect("it answers").term;
    for node in &cluster.nodes {
        network::set_link(&node.name, &Link { mbits: Some(10), ..Link::default() });
    }
    for node in &cluster.nodes {
        let value = vec![0; mokv_client::MAX_VALUE_BYTES].into();
        let request = crate::wire::SetRequest { key: node.name.clone(), value };
        let answer = crate::wire::call(&node.rpc_addr, "/api.KV/Set", &request).await;
        crate::wire::decode::<()>(&answer.expect("it answers"));
    }
    client.set("last", "small").await.expect("it is written");
    assert_eq!(cluster.status(leader).await.expect("it answers").term, term);

    let follower = &cluster.nodes[(leader + 2) % 3];
    let report = format!("{} has a slow link to ", follower.name);
    let mut command = tokio::process::Command::new(crate::binary::mokv());
    let told = run(command.args(["status", "--endpoints", &follower.rpc_addr]), b"").await.stderr;
    assert!(told.contains(&report), "{told}");
    assert!(follower.output().contains("slow link to a peer"));
}
