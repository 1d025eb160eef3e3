//! Tests that a paused leader serves no stale read when it resumes, before it has learned that a
//! new leader exists.

use std::time::Duration;

use mokv_client::{Client, Options};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll;
use mokv_test_support::wire::{self, GetRequest, GetResponse};
use rustix::process::Signal;

const ROUNDS: usize = 5;
const OK: u32 = 0;

#[tokio::test]
async fn a_leader_that_was_paused_serves_no_stale_read() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().set("key", "round 0").await.expect("a healthy cluster takes a write");
    for round in 1..=ROUNDS {
        let leader = cluster.leader().await;
        cluster.signal(leader, Signal::STOP);
        let value = format!("round {round}");
        write_without(&cluster, leader, &value).await;

        // Send the reads while the old leader is paused, so that they are in its sockets before any
        // message of the new leader.
        let addr = cluster.nodes[leader].rpc_addr.clone();
        let reads: Vec<_> = (0..16)
            .map(|_| {
                let addr = addr.clone();
                tokio::spawn(async move {
                    wire::call(&addr, "/api.KV/Get", &GetRequest { key: "key".to_owned() }).await
                })
            })
            .collect();
        tokio::task::yield_now().await;
        cluster.signal(leader, Signal::CONT);
        for read in reads {
            // The old leader may also refuse the read or close the connection.
            if let Ok(response) = read.await.expect("a read does not panic")
                && response.status == Some(OK)
            {
                let read = wire::decode::<GetResponse>(&response).value;
                assert_eq!(read, value, "the woken leader answered from its past");
            }
        }
        cluster.wait_until_ready().await;
    }
}

/// Writes through the members that are not paused, once they have a leader.
async fn write_without(cluster: &Cluster, paused: usize, value: &str) {
    let others = cluster.running().into_iter().filter(|number| *number != paused);
    let addrs: Vec<String> = others.map(|number| cluster.nodes[number].rpc_addr.clone()).collect();
    let options = Options {
        timeout: Duration::from_secs(1),
        try_timeout: Duration::from_millis(300),
        ..Options::default()
    };
    poll::until("a write without the paused leader", READY_LIMIT, async || {
        // Each attempt uses a new client, because a client that has cached the old leader would
        // wait for it.
        let client = Client::new(addrs.clone(), options.clone())?;
        client.set("key", value.to_owned()).await
    })
    .await;
}
