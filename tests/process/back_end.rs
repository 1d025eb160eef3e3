//! Tests which I/O back end a server chooses, with io_uring allowed and with io_uring denied by
//! seccomp.

use std::process::Command;
use std::{env, fs};

use mokv_client::{Client, Options};
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, Node, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::process::Process;
use mokv_test_support::seccomp::without_io_uring;
use mokv_test_support::{poll, skip};

const FALLBACK: &str = "using epoll";

/// Confirms that the servers of the other tests use io_uring. If this test is skipped, those
/// servers fall back to epoll.
#[tokio::test]
async fn crash_snapshot_and_other_tests_run_on_io_uring() {
    let is_epoll = env::var_os("MOKV_IO").is_some_and(|io| io == "epoll");
    skip::unless!(skip::io_uring(), poll::ensure(!is_epoll, "MOKV_IO is epoll".to_owned()));
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    assert!(has_ring(node.id()) && !node.output().contains(FALLBACK));
}

#[tokio::test]
async fn a_server_without_io_uring_falls_back_says_so_once_and_serves() {
    let mut cluster = Cluster::empty();
    cluster.add_node();
    let node = &cluster.nodes[0];
    let server = start_denied(node, "--shards=2");
    let client = Client::new([&node.rpc_addr], Options::default()).expect("it is well formed");
    poll::until("it takes a write", READY_LIMIT, async || client.set("key", "value").await).await;
    assert_eq!(client.get("key").await.expect("it serves").value, "value");
    assert!(!has_ring(server.id()));
    assert_eq!(server.output().matches(FALLBACK).count(), 1);
}

#[tokio::test]
async fn a_server_that_must_use_io_uring_does_not_fall_back() {
    let mut cluster = Cluster::empty();
    cluster.add_node();
    let mut server = start_denied(&cluster.nodes[0], "--io=uring");
    assert_eq!(poll::until_exit(&mut server, STOP_LIMIT).await.code(), Some(1));
    assert!(server.output().contains("io_uring") && server.output().contains("--io auto"));
}

fn start_denied(node: &Node, flag: &str) -> Process {
    let mut command = Command::new(mokv());
    command.env_remove("MOKV_IO").args([flag, "--config-file"]).arg(&node.config);
    without_io_uring(|| Process::spawn(&mut command, &node.log)).expect("mokv can be started")
}

fn has_ring(process: u32) -> bool {
    let files = fs::read_dir(format!("/proc/{process}/fd")).expect("the process runs");
    let mut targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    targets.any(|target| target.as_os_str() == "anon_inode:[io_uring]")
}
