//! Checks that no member's resident memory exceeds 4/3 of its memory limit. The default limit is
//! 3/4 of the container's memory, so a member above that would be killed.

use mokv_client::Client;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::{PutRequest, RangeRequest};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::keys::delete_all;
use mokv_test_support::memory_limit::{
    KIB, LIMIT, check_peaks, delete_nine_of_ten, limit_bytes, limited, send, txn, write, write_some,
};
use mokv_test_support::poll::{self, ensure};
use tokio::task::JoinSet;

/// The number of concurrent large reads, and the maximum number of keys in each.
const READS: (usize, i64) = (4, 100_000);

#[tokio::test]
async fn the_limit_holds_through_fill_overwrites_a_transfer_and_a_restart() {
    let mut cluster = limited(3).await;
    let keys = limit_bytes().div_ceil(2 * KIB);
    write(&cluster, 0..keys, KIB).await;
    check_peaks(&cluster, "half full");

    // This member will miss so many writes that it needs a snapshot to catch up.
    let behind = (cluster.leader().await + 1) % 3;
    write(&cluster, 0..keys, KIB).await;
    check_peaks(&cluster, "overwritten");
    cluster.kill(behind);
    write(&cluster, 0..keys / 2, KIB).await;
    let others = [(behind + 1) % 3, (behind + 2) % 3];
    for (other, before) in others.map(|other| (other, newest_snapshot(&cluster, other))) {
        while newest_snapshot(&cluster, other) == before {
            write(&cluster, 0..keys / 8, KIB).await;
        }
    }
    cluster.start_node(behind);
    poll::until("it installs a snapshot", LIMIT, async || {
        let output = cluster.nodes[behind].output();
        let since_start = output.rsplit_once("recovered").unwrap_or_default().1;
        ensure(since_start.contains("installed a snapshot"), "not yet".to_owned())
    })
    .await;
    cluster.wait_until_ready().await;
    check_peaks(&cluster, "transferred");

    fill(&cluster, keys, KIB).await;
    check_peaks(&cluster, "full");
    cluster.kill_all();
    (0..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    check_peaks(&cluster, "restarted");
}

#[tokio::test]
async fn the_limit_holds_through_large_reads_of_a_full_store() {
    let cluster = limited(1).await;
    fill(&cluster, 0, KIB).await;
    read_large(&cluster.client()).await;
    check_peaks(&cluster, "read");
}

#[tokio::test]
async fn the_gaps_that_deletes_leave_are_used_for_values_of_another_size() {
    let cluster = limited(1).await;
    let keys = fill(&cluster, 0, 600).await;
    delete_nine_of_ten(&cluster.client(), keys).await;
    write(&cluster, keys..keys + limit_bytes() / 2 / 3_000, 3_000).await;
    check_peaks(&cluster, "refilled");
}

#[tokio::test]
async fn a_store_that_is_full_of_small_keys_has_the_memory_to_delete_them() {
    let cluster = limited(1).await;
    fill(&cluster, 0, 1).await;
    delete_all(&cluster.client()).await;
    write(&cluster, 0..limit_bytes() / 2 / KIB, KIB).await;
    check_peaks(&cluster, "emptied and refilled");
}

#[tokio::test]
async fn a_sole_voter_keeps_a_lowered_limit_at_its_start_and_another_member_warns() {
    for (size, line) in
        [(1, "compacted the history while loading"), (2, "exceeds the memory limit")]
    {
        let mut cluster = Cluster::empty();
        let [high, low] = [8, 1].map(|it| format!("max-memory-bytes: {}\n", it * limit_bytes()));
        cluster.settings.clone_from(&high);
        let mut cluster = cluster.with_long_timeouts().grow(size).await;
        let client = cluster.client();
        client.set("k", vec![0; 1 << 20]).await.expect("there is room");
        let again = PutRequest { key: "k".into(), ignore_value: true, ..PutRequest::default() };
        for _ in 0..3 * (limit_bytes() >> 20) / 2 {
            send(&client, txn([Request::RequestPut(again.clone())]), false).await;
        }
        cluster.kill(0);
        let settings = std::fs::read_to_string(&cluster.nodes[0].config).expect("it has a file");
        std::fs::write(&cluster.nodes[0].config, settings.replace(&high, &low))
            .expect("it is ours");
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        poll::until(line, LIMIT, async || {
            let output = cluster.nodes[0].output();
            ensure(output.contains(line), output)
        })
        .await;
        if size == 1 {
            check_peaks(&cluster, "lowered");
        }
    }
}

/// Writes keys from the number `first` on until the memory is full. Returns the first unused
/// number.
async fn fill(cluster: &Cluster, first: u64, value_bytes: u64) -> u64 {
    let end = first + limit_bytes() / value_bytes.max(32);
    let next = write_some(cluster, first..end, value_bytes, true).await;
    assert!(next < end, "no value was refused");
    next
}

async fn read_large(client: &Client) {
    let (count, limit) = READS;
    let request =
        RangeRequest { key: "k".into(), range_end: "l".into(), limit, ..RangeRequest::default() };
    let mut reads = JoinSet::new();
    for _ in 0..count {
        let client = client.clone();
        let request = request.clone();
        reads.spawn(async move { client.range(request).await.expect("a read waits its turn") });
    }
    for response in reads.join_all().await {
        assert_eq!(response.kvs.len() as i64, limit.min(response.count));
    }
}

fn newest_snapshot(cluster: &Cluster, node: usize) -> Option<String> {
    let entries = std::fs::read_dir(&cluster.nodes[node].data_dir).expect("it runs").flatten();
    let names = entries.map(|entry| entry.file_name().display().to_string());
    names.filter(|name| name.starts_with("snapshot-") && !name.contains('.')).max()
}
