//! Tests writes to a cluster whose memory is full.

use std::time::{Duration, Instant};

use mokv_test_support::cli;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::full_cluster::{VALUE_BYTES, fill, wait_for_space};
use mokv_test_support::keys::delete_all;

/// The memory limit in a container of 128 MiB.
const SMALL_MEMORY: &str = "max-memory-bytes: 100663296\n";
/// The memory counts as filled by keys alone once puts have been rejected for this long.
const FULL_TIME: Duration = Duration::from_secs(3);
/// The number of clients that overwrite keys. Together, their keys take half of the memory limit.
const WRITERS: u64 = 32;
const KEYS_OF_WRITER: u64 = 24;
/// The number of overwrites by each client. In total they write 256 MiB.
const OVERWRITES: u64 = 128;

#[tokio::test]
async fn full_memory_rejects_only_values_until_keys_are_deleted() {
    let mut cluster = Cluster::empty();
    cluster.settings = SMALL_MEMORY.to_owned();
    let cluster = cluster.grow(3).await;
    let client = cluster.client();
    let mut written = 0;
    let mut full_since = Instant::now();
    // Keep trying, because a snapshot frees memory for some more values.
    while full_since.elapsed() < FULL_TIME {
        let next = fill(&client, written, "memory").await;
        if next > written {
            written = next;
            full_since = Instant::now();
        }
    }
    assert!(written as usize * VALUE_BYTES > 64 << 20, "{written} values fill the memory");
    cli::at(&cluster.nodes[0].rpc_addr, "status").await.says(1, "the memory is full");
    delete_all(&client).await;
    wait_for_space(&client).await;
}

#[tokio::test]
async fn overwrites_wait_while_the_log_and_the_history_fill_the_memory() {
    let mut cluster = Cluster::empty();
    cluster.settings = SMALL_MEMORY.to_owned();
    let cluster = cluster.grow(3).await;
    let overwrite = |writer: u64| {
        let client = cluster.client();
        tokio::spawn(async move {
            for number in 0..OVERWRITES {
                let key = (writer + WRITERS * (number % KEYS_OF_WRITER)).to_string();
                let began = Instant::now();
                let result = client.set(key, vec![0; VALUE_BYTES]).await;
                result.unwrap_or_else(|error| panic!("after {:?}: {error}", began.elapsed()));
            }
        })
    };
    for task in (0..WRITERS).map(overwrite).collect::<Vec<_>>() {
        task.await.expect("all values are taken");
    }
}
