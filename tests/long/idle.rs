//! Runs a cluster with millions of keys for half an hour, once without clients and once under load.

use std::fs;
use std::path::Path;
use std::time::Duration;

use mokv_test_support::cluster::Cluster;
use mokv_test_support::environment::setting;
use mokv_test_support::files::disk_bytes;
use mokv_test_support::keys::{overwrite, write_all};
use mokv_test_support::memory::resident_mib;

/// The number of keys, unless `MOKV_IDLE_KEYS` is set.
const KEYS: u64 = 3_000_000;
/// The length of each test in minutes, unless `MOKV_IDLE_MINUTES` is set.
const MINUTES: u64 = 30;
/// The minutes for which the store's memory may grow, until it holds its ten minutes of history.
const GROWING_MINUTES: usize = 10;
const MINUTE: Duration = Duration::from_mins(1);

#[tokio::test]
#[ignore = "takes half an hour and 4 GB of memory: make idle"]
async fn an_idle_cluster_has_no_election() {
    let (cluster, term) = cluster_with_keys().await;
    for minute in 1..=setting("MOKV_IDLE_MINUTES", MINUTES) {
        tokio::time::sleep(MINUTE).await;
        observe(&cluster, term, minute).await;
    }
}

#[tokio::test]
#[ignore = "takes half an hour and 4 GB of memory: make idle"]
async fn a_cluster_under_steady_load_has_no_election_and_does_not_grow() {
    let keys = setting("MOKV_IDLE_KEYS", KEYS);
    let minutes = setting("MOKV_IDLE_MINUTES", MINUTES);
    assert!(minutes as usize >= GROWING_MINUTES + 2, "too short to tell a leak from the history");
    let (cluster, term) = cluster_with_keys().await;
    let mut seen = Vec::new();
    for minute in 1..=minutes {
        overwrite(&cluster.client(), keys, MINUTE).await;
        seen.push(observe(&cluster, term, minute).await);
    }
    let settled = &seen[GROWING_MINUTES..];
    let (first, second) = settled.split_at(settled.len() / 2);
    for (i, node) in cluster.nodes.iter().enumerate() {
        let before = least(first, i);
        let after = least(second, i);
        assert!(10 * after <= 11 * before, "memory grew from {before} to {after} MiB: {seen:?}");
        // The disk may hold two snapshots, a third that is being written, and a log that is smaller
        // than a snapshot.
        let used = disk_bytes(&node.data_dir);
        let snapshot = largest_file_bytes(&node.data_dir);
        assert!(used <= 4 * snapshot, "{used} bytes on disk, with snapshots of {snapshot}");
    }
}

/// Returns the minimum of the memory samples of member `i`. The minimum is used because memory
/// rises and falls with snapshots.
fn least(seen: &[Vec<u64>], i: usize) -> u64 {
    seen.iter().map(|sizes| sizes[i]).min().expect("there were minutes")
}

fn largest_file_bytes(directory: &Path) -> u64 {
    let files = fs::read_dir(directory).expect("the directory exists");
    let sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    sizes.max().expect("it has files")
}

/// Starts a cluster with millions of keys, and returns it with its term.
async fn cluster_with_keys() -> (Cluster, u64) {
    let cluster = Cluster::start(3).await;
    write_all(&cluster.client(), setting("MOKV_IDLE_KEYS", KEYS)).await;
    let term = cluster.status(0).await.expect("it answers").term;
    (cluster, term)
}

/// Checks that there was no election since `term`. Returns each member's memory in MiB.
async fn observe(cluster: &Cluster, term: u64, minute: u64) -> Vec<u64> {
    for number in 0..cluster.nodes.len() {
        let status = cluster.status(number).await.expect("every member lives");
        assert_eq!(status.term, term, "there was an election in minute {minute}");
    }
    let memory = resident_mib(cluster);
    let disk: Vec<u64> =
        cluster.nodes.iter().map(|node| disk_bytes(&node.data_dir) >> 20).collect();
    println!("minute {minute}: {memory:?} MiB of memory, {disk:?} MiB on disk");
    memory
}
