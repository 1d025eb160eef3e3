//! Tests how the log is written, and how a member starts and catches up after `kill -9`.

use std::fs;

use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::wire::{self, StaleGetRequest};
use nix::libc::{O_DSYNC, O_SYNC};
use rustix::process::Signal;

#[tokio::test]
async fn the_log_is_open_with_o_dsync_and_without_o_sync() {
    let cluster = Cluster::start(1).await;
    cluster.client().set("key", "value").await.expect("it serves");
    let process = format!("/proc/{}", cluster.nodes[0].id());
    let sync_flags = |fd: fs::DirEntry| {
        let path = fs::read_link(fd.path()).ok()?;
        let name = path.file_name()?.to_str()?;
        let info =
            fs::read_to_string(format!("{process}/fdinfo/{}", fd.file_name().display())).ok()?;
        let flags = i32::from_str_radix(info.split_whitespace().nth(3)?, 8).ok()?;
        let is_written = flags & nix::libc::O_RDWR != 0;
        (is_written && (name.starts_with("wal-") || name == "hard-state")).then_some(flags & O_SYNC)
    };
    let open = fs::read_dir(format!("{process}/fd")).expect("the process runs");
    assert_eq!(Vec::from_iter(open.flatten().filter_map(sync_flags)), [O_DSYNC; 2]);
}

#[tokio::test]
async fn a_server_starts_only_after_the_writes_of_its_predecessor_and_can_be_stopped_before() {
    let mut cluster = Cluster::start(1).await;
    cluster.client().set("key", "value").await.expect("it serves");
    // Hold the file lock that an in-flight write of the killed process would hold.
    let written = fs::File::open(cluster.nodes[0].data_dir.join("log-end")).expect("it exists");
    written.lock_shared().expect("the server's lock is shared");
    cluster.kill(0);
    cluster.start_node(0);
    let mut waiting = cluster.take_process(0);
    until_logged(&waiting, "waiting for a write of an earlier process").await;
    assert!(std::net::TcpStream::connect(&cluster.nodes[0].rpc_addr).is_err());
    waiting.signal(Signal::TERM);
    assert!(poll::until_exit(&mut waiting, STOP_LIMIT).await.success());
    cluster.start_node(0);
    drop(written);
    cluster.wait_until_ready().await;
    assert_eq!(cluster.client().get("key").await.expect("it serves").value, "value");
}

#[tokio::test]
async fn a_follower_that_is_killed_while_it_catches_up_gets_the_log_from_the_disks_of_leaders() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.kill(follower);
    // Write more than the log keeps in memory, but too little to trigger a snapshot.
    let client = cluster.client();
    let value = |number: u8| vec![number; 128 << 10];
    for number in 0..160 {
        client.set(number.to_string(), value(number)).await.expect("a majority takes a write");
    }
    // Restarting the other members empties their in-memory logs, so they must read every entry from
    // disk.
    for restarts_others in [true, false] {
        cluster.start_node(follower);
        poll::until("it applies entries", READY_LIMIT, async || {
            let status = cluster.status(follower).await.map_err(|error| error.to_string())?;
            ensure(status.applied_index > 0, format!("{status:?}"))
        })
        .await;
        cluster.kill(follower);
        for other in cluster.running().into_iter().filter(|_| restarts_others) {
            cluster.kill(other);
            cluster.start_node(other);
        }
    }
    cluster.start_node(follower);
    cluster.wait_until_ready().await;
    let items = wire::list(&cluster.nodes[follower].rpc_addr).await.expect("a ready member lists");
    assert!((0..160).all(|number| items[&number.to_string()].0 == value(number)));
    assert_eq!(cluster.status(follower).await.expect("it answers").snapshot_index, 0);
}

#[tokio::test]
async fn a_member_that_restarts_alone_does_not_say_that_a_key_has_no_value() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().set("key", "value").await.expect("a healthy cluster takes a write");
    cluster.kill_all();
    cluster.start_node(0);
    // The read is a raw call, because a client would try the other members, too.
    let addr = cluster.nodes[0].rpc_addr.clone();
    let request = StaleGetRequest { key: "key".to_owned(), stale: true };
    let read = async || wire::call(&addr, "/api.KV/Get", &request).await;
    poll::until("it says that its data may be incomplete", READY_LIMIT, async || {
        let response = read().await.map_err(|error| error.to_string())?;
        ensure(response.message.contains("may be incomplete"), response.message)
    })
    .await;
    cluster.start_node(1);
    poll::until("a stale read has an answer", READY_LIMIT, async || {
        let response = read().await.map_err(|error| error.to_string())?;
        ensure(response.status == Some(0), response.message)
    })
    .await;
}
