//! Tests that a bulk load on a saturated disk does not outrun the zeroing of the log's next
//! segment.
//!
//! The test checks the order of the server's writes, not their timing, so a busy machine cannot
//! make it fail.

use std::fs;
use std::process::Command;

use bytes::Bytes;
use mokv::storage::SEGMENT_BYTES;
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::skip;
use tokio::task::JoinSet;

const WRITERS: usize = 16;
const VALUE_BYTES: usize = 100_000;

/// A script that builds `slow_disk.c`, and writes a wrapper `server` that starts `$MOKV` with that
/// library preloaded.
const BUILD: &str = r#"cc -std=gnu23 -shared -fPIC -Wall -Werror -o slow_disk.so "$SOURCE"
printf '#!/bin/sh\nLD_PRELOAD="%s/slow_disk.so" WRITES="%s/writes" MOKV_IO=epoll exec "%s" "$@"\n' "$PWD" "$PWD" "$MOKV" >server
chmod +x server"#;

#[tokio::test]
async fn the_next_segment_is_ready_before_a_bulk_load_has_filled_the_present_one() {
    let mut cluster = Cluster::empty().with_long_timeouts();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/slow_disk.c");
    let mut build = Command::new("sh");
    build.args(["-ec", BUILD]).current_dir(cluster.directory());
    assert!(build.env("SOURCE", source).env("MOKV", mokv()).status().expect("sh runs").success());
    cluster.binary = cluster.directory().join("server").into();
    let cluster = cluster.grow(1).await;

    let trace = cluster.directory().join("writes");
    skip::unless!(
        fs::metadata(&trace).map(drop).map_err(|_| "needs a dynamically linked server".to_owned())
    );
    let earlier_lines = fs::read_to_string(&trace).expect("it is text").lines().count();

    // Write a little more than one segment, so that the log needs the next one.
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = cluster.client();
        let value = Bytes::from(vec![7; VALUE_BYTES]);
        writers.spawn(async move {
            for _ in 0..SEGMENT_BYTES as usize / VALUE_BYTES / WRITERS + 2 {
                client.set(format!("key/{writer}"), value.clone()).await.expect("it is written");
            }
        });
    }
    writers.join_all().await;

    let mut logged_bytes = 0;
    let mut zeroed_bytes = 0;
    let trace = fs::read_to_string(&trace).expect("it is text");
    for line in trace.lines().skip(earlier_lines) {
        let (count, path) = line.split_once(' ').expect("a size and a path");
        let count: u64 = count.parse().expect("a number");
        if path.contains("/spare-") {
            zeroed_bytes += count;
        } else if path.contains("/wal-") {
            logged_bytes += count;
        }
        if zeroed_bytes >= SEGMENT_BYTES {
            break;
        }
    }
    assert!(zeroed_bytes >= SEGMENT_BYTES, "only {zeroed_bytes} bytes of zeros were written");
    assert!(logged_bytes < SEGMENT_BYTES / 16 * 15, "the log had {logged_bytes} bytes by then");
}
