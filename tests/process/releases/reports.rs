//! Reads what `mokv status` and `mokv doctor` report about an upgrade.

use mokv_test_support::cli::at;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::site::Site;

/// Waits until `mokv status` says of each member that the way back is open, or that it is closed.
pub(super) async fn wait_for_way_back(cluster: &Cluster, is_open: bool) {
    let end = if is_open { " open" } else { " closed" };
    poll::until(&format!("the way back is{end}"), READY_LIMIT, async || {
        let ran = at(&cluster.nodes[0].rpc_addr, "status").await;
        let agreeing = ran.stdout.lines().filter(|line| line.trim_end().ends_with(end)).count();
        ensure(ran.code == Some(0) && agreeing == cluster.nodes.len(), ran)
    })
    .await;
}

pub(super) async fn doctor(site: &Site) -> String {
    let [peer, metrics] = free_ports(2)[..] else { panic!("two ports") };
    let client = site.addr('a').replace("127.0.0.1:", "");
    let ports =
        format!("--rpc-port {client} --metrics-port {metrics} --bind-addr 127.0.0.1:{peer}");
    site.run(&format!("doctor --data-dir a.etcd {ports}")).await.stdout
}
