//! Tests that leases expire, and that a lock survives the loss of the leader.

use std::time::Duration;

use mokv_test_support::cli::{self, at, command};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::coordination::{RunningCommand, until_queued};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

/// A shell script that prints its lock's key and revision, and exits with the code that it reads
/// from stdin.
const HOLDER: &str = "echo $MOKV_LOCK_KEY $MOKV_LOCK_REVISION; read code; exit $code";

#[tokio::test]
async fn keys_end_with_their_leases_unless_those_are_kept_alive() {
    let cluster = Cluster::start(1).await;
    let run = async |line: &str| at(&cluster.nodes[0].rpc_addr, line).await;
    let id = run("lease grant 2").await.ok().trim().to_owned();
    let mut keep_alive = RunningCommand::start(&cluster, 0, &format!("lease keep-alive {id}"), "");
    assert_eq!(keep_alive.line().await, format!("{id}\t2"));
    run(&format!("set kept v --lease {id}")).await.ok();
    run("set kept w --ttl 1h --if-revision 0").await.says(1, "has a value");
    run("set short v --ttl 1.5s").await.says(2, "whole seconds");
    run("set short v --ttl 2s").await.ok();
    let mut watch = RunningCommand::start(&cluster, 0, "watch short --revision 1 --prev-kv", "");
    assert_eq!(watch.line().await, "3\tPUT\tshort\tv\t");
    assert_eq!(watch.line().await, "4\tDELETE\tshort\t\tv");
    assert_eq!(run("lease list").await.ok().trim(), id);
    assert!(run(&format!("lease ttl {id} --keys")).await.ok().ends_with("\nkept\n"));
    run(&format!("lease revoke {id}")).await.ok();
    run("get kept").await.says(3, "no value");
    for line in ["lease revoke", "lease ttl", "lease keep-alive --once", "set k v --lease"] {
        run(&format!("{line} {id}")).await.says(3, &format!("no lease {id}"));
    }
    while keep_alive.next().await.is_some() {}
    assert_eq!(keep_alive.code().await, Some(3));
}

#[tokio::test]
async fn a_lock_and_its_queue_survive_a_killed_leader_and_fence_the_former_holder() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let other = &cluster.nodes[(leader + 1) % 3].rpc_addr.clone();
    let mut first = RunningCommand::start(&cluster, leader, "lock l --ttl 5", HOLDER);
    let held = first.line().await;
    let (key, revision) = held.split_once(' ').expect("two words");
    let mut second = RunningCommand::start(&cluster, leader, "lock l --ttl 5", HOLDER);
    until_queued(other, 2).await;
    at(other, "set timer v --ttl 5").await.ok();
    cluster.kill(leader);
    // Wait until the key `timer` expires. Without renewals, both leases of the lock would have
    // expired by then.
    at(other, "watch timer --revision 1 --limit 2").await.ok();
    let fenced = async || {
        let text = format!("create(\"{key}\") = \"{revision}\"\n\nput k v\n");
        cli::run(&mut command(&format!("txn --endpoints {other}")), text.as_bytes()).await
    };
    assert_eq!(fenced().await.ok(), "SUCCESS\nOK\n");
    assert!(timeout(Duration::ZERO, second.next()).await.is_err(), "the second one still waits");
    first.child.stdin.as_mut().expect("it is a pipe").write_all(b"7\n").await.expect("it reads");
    assert_eq!(first.code().await, Some(7));
    let number = |line: &str| line.rsplit(' ').next().and_then(|word| word.parse::<u64>().ok());
    assert!(number(&second.line().await) > number(&held));
    fenced().await.says(1, "a comparison is false");
    second.signal(Signal::TERM);
    assert_eq!(second.code().await, Some(128 + 15));
    assert_eq!(at(other, "lease list").await.ok(), "");
}
