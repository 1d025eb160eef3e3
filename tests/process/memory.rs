//! Checks that deletes return memory, and that the replay of a log stays within the memory limit.

use std::process::Command;

use mokv_client::etcdserverpb::PutRequest;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::memory::status_bytes;
use mokv_test_support::memory_limit::{
    KIB, LIMIT, check_peaks, delete_nine_of_ten, limit_bytes, limited, send, txn, write,
};
use mokv_test_support::poll::{self, ensure};

#[tokio::test]
async fn scattered_deletes_return_their_memory_far_below_the_limit() {
    let cluster = Cluster::empty().with_long_timeouts().grow(1).await;
    let client = cluster.client();
    let keys = 32_000;
    write(&cluster, 0..keys, 4 * KIB).await;
    let resident = || status_bytes(cluster.nodes[0].id(), "VmRSS:");
    let before = resident();
    delete_nine_of_ten(&client, keys).await;
    client.compact(client.set("last", "").await.expect("it serves")).await.expect("it serves");
    poll::until("half of the values' memory is returned", LIMIT, async || {
        ensure(resident() < before - keys * 2 * KIB, format!("{} of {before} bytes", resident()))
    })
    .await;
}

#[tokio::test]
async fn a_short_log_that_makes_much_history_is_replayed_within_the_limit() {
    let mut cluster = limited(1).await;
    let client = cluster.client();
    client.set("k", vec![0; 1 << 20]).await.expect("there is room");
    let again = PutRequest { key: "k".into(), ignore_value: true, ..PutRequest::default() };
    for _ in 0..3 * (limit_bytes() >> 20) / 2 {
        send(&client, txn([Request::RequestPut(again.clone())]), false).await;
    }
    check_peaks(&cluster, "running");
    cluster.kill(0);
    // Under `ulimit -d`, allocations beyond the limit fail, so the server would crash if the replay
    // used too much memory.
    let script = format!("ulimit -d {} && exec \"$@\"", limit_bytes() / 3 * 4 / KIB);
    let mut save = Command::new("sh");
    save.args(["-c", &script, "sh"]).arg(mokv()).args(["snapshot", "save", "--data-dir"]);
    save.arg(&cluster.nodes[0].data_dir).arg(cluster.directory().join("backup"));
    let output = save.output().expect("there is a shell");
    assert!(output.status.success(), "{output:?}");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    check_peaks(&cluster, "restarted");
}
