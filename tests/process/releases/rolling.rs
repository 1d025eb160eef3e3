//! Upgrades running clusters of a release under load. `make upgrade` runs these tests for each
//! release, with its executable in `RELEASED_BINARY`.

use std::env;
use std::ffi::OsString;
use std::sync::{Arc, Mutex};

use rustix::process::Signal;

use super::client_of;
use super::data::{count_snapshots, fill_log, write_leases};
use crate::auth;
use crate::binary::mokv;
use crate::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use crate::poll::{self, ensure};
use crate::workload::{Ledger, Writers, verify};

const WRITERS: usize = 4;
/// The writes between two steps.
const ACKS: usize = 100;

#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn members_are_upgraded_one_at_a_time() {
    for signal in [Signal::TERM, Signal::KILL] {
        let mut cluster = Cluster::empty();
        cluster.binary = released();
        let mut cluster = cluster.grow(3).await;
        let ledger = Arc::new(Mutex::new(Ledger::default()));
        let fill = async |cluster: &Cluster| {
            fill_log(&cluster.client(), false).await;
            ledger.lock().expect("no writer panics").other_revisions += 2;
        };
        // The first release gives revision 1 to a write, which the ledger does not expect.
        fill(&cluster).await;
        // Each member gets writes, so that each release forwards to the other.
        let writers = [0, 1, 2].map(|number| {
            Writers::start(&ledger, &client_of(&cluster, number), &format!("at-{number}"), WRITERS)
        });
        while cluster.nodes.iter().any(|node| count_snapshots(&node.data_dir) == 0) {
            fill(&cluster).await;
        }
        cluster.binary = mokv();
        for number in 0..3 {
            if number > 0 {
                auth::assert_not_capable(&cluster.nodes[0].rpc_addr).await;
            }
            cluster.signal(number, signal);
            poll::until_exit(&mut cluster.take_process(number), STOP_LIMIT).await;
            writers[0].wait_for_acks(ACKS).await;
            cluster.start_node(number);
            cluster.wait_until_ready().await;
            for leader in [number, (number + 1) % 3] {
                let (client, name) = (cluster.client(), &cluster.nodes[leader].name);
                let transfer = async || client.transfer_leadership(name).await;
                poll::until("each release leads", READY_LIMIT, transfer).await;
                writers[0].wait_for_acks(ACKS).await;
            }
        }
        for writers in writers {
            writers.stop().await;
        }
        verify(&ledger, &cluster).await;
        cluster.kill_all();
        (0..3).for_each(|number| cluster.start_node(number));
        cluster.wait_until_ready().await;
        verify(&ledger, &cluster).await;
        let written = cluster.client().set_if_revision("new", "v", 0).await;
        assert!(written.expect("the cluster takes transactions").is_some());
        write_leases(&cluster, 0).await;
        let addr = &cluster.nodes[0].rpc_addr.clone();
        auth::add_users(addr).await;
        auth::enable(addr).await;
        let alice = auth::login(addr, "alice").await;
        for number in 0..3 {
            cluster.signal(number, signal);
            poll::until_exit(&mut cluster.take_process(number), STOP_LIMIT).await;
            cluster.start_node(number);
            cluster.wait_until_ready().await;
            auth::assert_guarded(&cluster.nodes[number].rpc_addr, &alice).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn a_server_that_is_too_old_joins_once_it_is_upgraded() {
    let mut cluster = Cluster::start(1).await;
    cluster.binary = released();
    let old = cluster.add_node();
    cluster.start_node(old);
    poll::until("the leader refuses it", READY_LIMIT, async || {
        ensure(cluster.nodes[0].output().contains("too old for this cluster"), ())
    })
    .await;
    cluster.wait_for_voters(&[0]).await;
    assert!(cluster.is_running(old));
    cluster.kill(old);
    cluster.binary = mokv();
    cluster.start_node(old);
    cluster.wait_for_voters(&[0, old]).await;
}

fn released() -> OsString {
    env::var_os("RELEASED_BINARY").expect("RELEASED_BINARY names a released executable")
}
