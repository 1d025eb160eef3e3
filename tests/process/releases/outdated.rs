//! Tests clusters that mix this build with releases older than the previous one. `make upgrade`
//! runs these tests.
//!
//! The peer handshake rejects both of the releases tested here because of their store format. The
//! simulator covers an outdated release that passes the handshake and is detected only by its peer
//! info.

use std::sync::{Arc, Mutex};

use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, at};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::workload::{WriteLedger, Writers, verify};
use rustix::process::Signal;

use super::{V0_3, V0_11, executable};

const STEP: &str = "a release before 0.12.0; upgrade all members to 0.12.0 first, or stop all and upgrade them together";
/// The number of acknowledged writes to wait for between two steps.
const ACKS: usize = 100;

#[tokio::test]
#[ignore = "needs released executables; run `make upgrade`"]
async fn a_rollout_stops_at_its_first_member_which_can_be_downgraded() {
    for release in [V0_3, V0_11] {
        let (mut cluster, ledger, writers) = under_load(release).await;
        cluster.stop(0, Signal::TERM).await;
        cluster.binary = mokv();
        cluster.start_node(0);

        poll::until("its status names both others", READY_LIMIT, async || {
            let status = cluster
                .client()
                .status(&cluster.nodes[0].rpc_addr)
                .await
                .map_err(|error| error.to_string())?;
            let has_names = ["node-1", "node-2", STEP].iter().all(|it| status.unready.contains(it));
            ensure(has_names && status.unready_reason == "OUTDATED", status.unready)
        })
        .await;
        writers.wait_for_acks(ACKS).await;
        let addr = &cluster.nodes[0].rpc_addr;
        assert_eq!(cluster.client().health(addr, "").await, Ok(false));
        at(addr, "status").await.says(1, STEP);
        let recover =
            format!("recover --dry-run --config-file={}", cluster.nodes[0].config.display());
        cli::run(&mut cli::command(&recover), b"")
            .await
            .says(1, "has a leader, so the cluster works");
        let log = cluster.nodes[0].output();
        assert!(
            log.contains(&format!("node-1 runs {STEP}")) && !log.contains("mokv recover"),
            "{log}"
        );

        cluster.stop(0, Signal::TERM).await;
        cluster.binary = executable(release);
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        writers.wait_for_acks(ACKS).await;
        writers.stop().await;
        verify(&ledger, &cluster).await;
    }
}

#[tokio::test]
#[ignore = "needs released executables; run `make upgrade`"]
async fn a_forgotten_member_is_rejected_until_it_is_upgraded() {
    for release in [V0_3, V0_11] {
        let (mut cluster, ledger, writers) = under_load(release).await;
        cluster.kill_all();
        cluster.binary = mokv();
        (1..3).for_each(|number| cluster.start_node(number));
        writers.wait_for_acks(ACKS).await;

        cluster.binary = executable(release);
        cluster.start_node(0);
        poll::until("the status names it", READY_LIMIT, async || {
            let ran = at(&cluster.nodes[1].rpc_addr, "status").await;
            ensure(ran.code == Some(1) && ran.stderr.contains(&format!("node-0 runs {STEP}")), ran)
        })
        .await;
        writers.wait_for_acks(ACKS).await;
        assert_eq!(cluster.client().health(&cluster.nodes[0].rpc_addr, "").await, Ok(false));

        cluster.kill(0);
        cluster.binary = mokv();
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        writers.stop().await;
        verify(&ledger, &cluster).await;
    }
}

/// Returns three members of a release, with writers at the second one.
async fn under_load(release: &str) -> (Cluster, Arc<Mutex<WriteLedger>>, Writers) {
    let mut cluster = Cluster::empty();
    cluster.binary = executable(release);
    let cluster = cluster.grow(3).await;

    let ledger = Arc::default();
    let writers = Writers::start(&ledger, &client_of(&cluster, 1), "key", 4);
    writers.wait_for_acks(ACKS).await;
    (cluster, ledger, writers)
}
