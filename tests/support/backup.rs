//! Restores backups, and reads a cluster's keys for comparison.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use mokv_client::Client;
use mokv_client::etcdserverpb::{RangeRequest, WatchCreateRequest};
use mokv_client::mvccpb::KeyValue;
use tokio::process::Command;

use crate::binary::mokv;
use crate::cluster::Cluster;
use crate::site::EtcdFlagsSite;

/// Restores a backup as the first member, and starts all members with empty data directories.
pub async fn start_from(cluster: &mut Cluster, file: &str, flags: &[&str]) {
    for node in &cluster.nodes {
        fs::remove_dir_all(&node.data_dir).expect("it was a member");
    }
    let config = cluster.nodes[0].config.display().to_string();
    run(&[&["snapshot", "restore", file, "--config-file", &config], flags].concat()).await;
    for number in 0..cluster.nodes.len() {
        cluster.start_node(number);
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&cluster.running()).await;
}

/// Returns the revision at which a restore or a forced recovery would continue now: 100 times the
/// milliseconds since the start of 2026.
pub fn revision_by_clock() -> u64 {
    let start = UNIX_EPOCH + Duration::from_secs(1_767_225_600);
    100 * start.elapsed().expect("the clock is set").as_millis() as u64
}

/// Returns all keys at `revision`, or the current ones if `revision` is 0.
pub async fn all(client: &Client, revision: i64) -> Vec<KeyValue> {
    let key = Bytes::from_static(&[0]);
    let range_end = Bytes::from_static(&[0]);
    let request = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
    client.range(request).await.expect("the revision is kept").kvs
}

/// Runs a command that must succeed. Returns what it prints.
pub async fn run(args: &[&str]) -> String {
    let output = Command::new(mokv()).args(args).output().await.expect("mokv can be started");
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).expect("it prints text")
}

/// Replaces the data of a server by a backup.
pub async fn restore(site: &mut EtcdFlagsSite, name: char, file: &str, flags: &str) {
    site.servers.remove(&name);
    let _ = fs::remove_dir_all(site.dir(name));
    let line = format!("snapshot restore {file} --data-dir {name}.etcd --node-name {name} {flags}");
    site.run(line.trim_end()).await.ok();
}

/// Watches the key `k` from a revision, and writes it. Returns the revision of the first event.
pub async fn first_watched_write(cluster: &Cluster, from: u64) -> u64 {
    let client = cluster.client();
    let start_revision = from.cast_signed();
    let request = WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
    let mut watch = client.watch(request).await.expect("the cluster serves");
    client.set("k", "watched").await.expect("the cluster serves");
    let events = watch.next().await.expect("the revision is kept");
    events[0].kv.as_ref().expect("an event has a key").mod_revision.cast_unsigned()
}
