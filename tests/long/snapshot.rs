//! Tests a million keys: the log is truncated after a snapshot, and a new member installs it.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use mokv_client::Status;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::keys::{key, value_of, write_all};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::wire;

const KEYS: u64 = 1_000_000;
/// The time limit to take, send and install a snapshot of a million keys on a small machine.
const BULK_LIMIT: Duration = Duration::from_mins(2);

#[tokio::test]
async fn a_million_keys_survive_truncation_a_fresh_member_and_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let term = cluster.status(0).await.expect("a ready member answers").term;
    let first_segment = oldest_segment(&cluster.nodes[0].data_dir);
    let began = Instant::now();
    let repeated = write_all(&cluster.client(), KEYS).await;
    println!("{KEYS} keys written in {:?}, {repeated} transactions repeated", began.elapsed());
    for number in 0..3 {
        wait_for_status(&cluster, number, "it took a snapshot", |status| {
            status.snapshot_index > 0 && status.keys == KEYS
        })
        .await;
    }
    let elections = cluster.status(0).await.expect("it answers").term - term;
    println!("{elections} elections while the keys were written and snapshots taken");
    poll::until("the log is cut behind the snapshot", BULK_LIMIT, async || {
        let oldest = oldest_segment(&cluster.nodes[0].data_dir);
        ensure(oldest != first_segment, oldest)
    })
    .await;

    let began = Instant::now();
    let fresh = cluster.add_node();
    cluster.start_node(fresh);
    cluster.wait_for_voters(&[0, 1, 2, fresh]).await;
    wait_for_status(&cluster, fresh, "it has every key from a snapshot", |status| {
        status.snapshot_index > 0 && status.keys == KEYS
    })
    .await;
    println!("a fresh member caught up and voted after {:?}", began.elapsed());

    let began = Instant::now();
    cluster.kill_all();
    for number in 0..4 {
        cluster.start_node(number);
    }
    cluster.wait_until_ready().await;
    println!("all members restarted and served after {:?}", began.elapsed());
    for number in [0, fresh] {
        let items =
            wire::list(&cluster.nodes[number].rpc_addr).await.expect("a ready member lists");
        assert_eq!(items.len() as u64, KEYS);
        for i in 0..KEYS {
            let (value, _) = items.get(&key(i)).expect("every key is there");
            assert_eq!(value, &value_of(i));
        }
    }
}

/// Returns the name of the oldest segment of a member's log.
fn oldest_segment(data_dir: &Path) -> String {
    let entries = fs::read_dir(data_dir).expect("a member has a data directory");
    let names = entries.map(|entry| entry.expect("it can be listed").file_name());
    let names = names.map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| name.starts_with("wal-")).min().expect("a member has a log")
}

async fn wait_for_status(
    cluster: &Cluster,
    number: usize,
    what: &str,
    holds: impl Fn(&Status) -> bool,
) {
    poll::until(&format!("node-{number}: {what}"), BULK_LIMIT, async || {
        let status = cluster.status(number).await.map_err(|error| error.to_string())?;
        ensure(holds(&status), format!("{status:?}"))
    })
    .await;
}
