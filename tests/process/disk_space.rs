//! Tests how much memory and disk space the log uses, and the behaviour on a full disk.

use std::fs;
use std::ops::Range;

use mokv_client::{Client, Error};
use mokv_test_support::cli;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::files::{ballast_of, disk_bytes};
use mokv_test_support::full_cluster::{VALUE_BYTES, fill, wait_for_space};
use mokv_test_support::keys::delete_all;
use mokv_test_support::memory::resident_bytes;
use mokv_test_support::skip;
use rustix::process::Signal;

/// The number of writes of one client, each in its own log entry.
const WRITES: u64 = 20_000;
/// The size of the log entry of one write: 32 bytes of header, 7 of the command, 1 of the key, 8 of
/// the value.
const RECORD_BYTES: u64 = 48;

#[tokio::test]
async fn small_writes_take_at_most_twice_the_size_of_their_records() {
    let mut cluster = Cluster::empty();
    // Keep little history, so that overwritten values do not count in the measurement.
    cluster.settings = "history-bytes: 100000\n".to_owned();
    let cluster = cluster.grow(3).await;
    let client = cluster.client();
    // The first writes are not measured, because they include fixed costs.
    write(&client, WRITES / 4).await;
    let used = |number: usize| {
        let disk_bytes = disk_bytes(&cluster.nodes[number].data_dir);
        (resident_bytes(cluster.nodes[number].id()), disk_bytes)
    };
    let before = [0, 1, 2].map(used);
    write(&client, WRITES).await;
    for (number, (memory_before, disk_before)) in before.into_iter().enumerate() {
        let (memory, disk) = used(number);
        let memory_grown = memory.saturating_sub(memory_before);
        let disk_grown = disk.saturating_sub(disk_before);
        println!("node-{number}: {memory_grown} bytes of memory, {disk_grown} of disk");
        assert!(memory_grown <= 2 * WRITES * RECORD_BYTES, "node-{number}: {memory_grown} bytes");
        assert!(disk_grown <= 2 * WRITES * RECORD_BYTES, "node-{number}: {disk_grown} bytes");
    }
}

/// The space for each server: enough for the first two segments of the log, not for a third.
const VOLUME_MIB: u64 = 80;
/// The size of an unrelated file that takes up space on the volume.
const BALLAST_MIB: u64 = 32;

#[tokio::test]
async fn full_disks_reject_only_values_until_there_is_space() {
    skip::unless!(skip::mounts());
    let mut cluster = Cluster::start_on(3, Some(VOLUME_MIB + BALLAST_MIB)).await;
    for number in 0..3 {
        let ballast = vec![1; (BALLAST_MIB << 20) as usize];
        fs::write(ballast_of(&cluster, number), ballast).expect("the volume has room for it");
    }
    let client = cluster.client();
    let written = fill(&client, 0, "disk full").await;
    assert!(written as usize * VALUE_BYTES > 32 << 20, "{written} values are less than a segment");
    client.get("0").await.expect("reads go on");
    delete(&client, 0..1).await;
    for number in 0..3 {
        fs::remove_file(ballast_of(&cluster, number)).expect("it is there");
    }
    wait_for_space(&client).await;

    let written = fill(&client, written, "disk full").await;
    delete(&client, 0..written / 100).await;
    delete_all(&client).await;
    wait_for_space(&client).await;
    for number in 0..3 {
        assert!(cluster.is_running(number), "node-{number} ended");
        let data_dir = cluster.nodes[number].data_dir.display().to_string();
        let names_it = |line: &str| line.contains("disk full") && line.contains(&data_dir);
        let output = cluster.nodes[number].output();
        assert!(output.lines().any(names_it), "the log says which disk is full: {output}");
    }
}

#[tokio::test]
async fn a_member_starts_on_a_disk_without_a_free_block() {
    skip::unless!(skip::mounts());
    let volume = skip::Volume::new(40 << 20);
    let mut cluster = Cluster::empty();
    let number = cluster.add_node();
    std::os::unix::fs::symlink(volume.path(""), &cluster.nodes[number].data_dir).expect("a link");
    cluster.start_node(number);
    cluster.wait_until_ready().await;
    let client = cluster.client();
    client.set("key", "value").await.expect("the volume has room for it");
    cluster.stop(number, Signal::TERM).await;

    // Free the server's blocks in advance and fill the volume, to mimic XFS. Unlike tmpfs, XFS does
    // not give a file back a block that it has just freed.
    fs::write(volume.path("LOCK"), "").expect("that frees a block");
    fs::remove_file(volume.path("log-end")).expect("it is there");
    fs::write(volume.path("ballast"), vec![1; 40 << 20]).expect_err("it fills the volume");
    cluster.start_node(number);
    cluster.wait_until_ready().await;
    assert_eq!(cli::on_first_member(&cluster, "get key").await.1.trim(), "value");
    client.delete("key").await.expect("deletes go on");

    let second = cli::within(cluster.directory(), "serve --config-file node-0.yaml").await;
    second.says(cli::FAILED, "is in use by another process; stop that server");
}

/// Deletes keys. No delete may be refused for lack of disk space.
async fn delete(client: &Client, keys: Range<u64>) {
    for key in keys {
        while let Err(error) = client.delete(key.to_string()).await {
            assert!(!matches!(error, Error::Other { .. }), "a delete is refused: {error}");
        }
    }
}

async fn write(client: &Client, count: u64) {
    for _ in 0..count {
        // Retry, because on a busy machine the leader may change. A failed write may still be
        // applied.
        while client.set("k", "8 bytes.").await.is_err() {}
    }
}
