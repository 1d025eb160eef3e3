//! Tests `mokv migrate` on endpoints where no etcd responds. `make migrate` tests it on a real
//! etcd.

use mokv_test_support::cli::at;
use mokv_test_support::cluster::Cluster;

#[tokio::test]
async fn a_member_that_runs_mokv_or_is_down_is_neither_frozen_nor_thawed() {
    let lines = ["migrate check", "migrate freeze", "migrate thaw"];
    let mut cluster = Cluster::start(1).await;
    let addr = cluster.nodes[0].rpc_addr.clone();
    for line in lines {
        at(&addr, line).await.says(1, "already runs mokv");
        cluster.client().set("k", line).await.expect("the member takes writes");
    }
    cluster.kill(0);
    for line in lines {
        at(&addr, line).await.says(4, "nothing was changed");
    }
}
