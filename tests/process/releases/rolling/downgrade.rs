//! Tests a downgrade to the previous release under load.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;

use mokv::storage::FileName;
use mokv::types::StoreFormat;
use mokv_test_support::auth::PASSWORD;
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, CommandResult};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::files::flip;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::workload::{Writers, verify};
use rustix::process::Signal;
use tokio::process::Command;

use super::{LockWorkload, released, restart, store_format, under_load};
use crate::releases::contents::fill_log;

#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn an_upgrade_is_undone() {
    for signal in [Signal::TERM, Signal::KILL] {
        let (mut cluster, ledger) = under_load(async |load, cluster, writers| {
            undo(load, cluster, signal, writers).await;
            assert_eq!(store_format(&load.root).await, StoreFormat::AUTOMATIC);
        })
        .await;
        run(&released(), &cluster, "snapshot save last.mokv").await.ok();
        restore_in_release(&mut cluster, "last.mokv").await;
        verify(&ledger, &cluster).await;
    }
}

/// Moves the data of an upgraded cluster back to the previous release, through a backup in etcd's
/// format.
pub(super) async fn go_back_through_etcd_format(cluster: &mut Cluster) {
    run(&mokv(), cluster, "snapshot save last.mokv").await.ok();
    run(&mokv(), cluster, "snapshot convert last.mokv last.db").await.ok();
    restore_in_release(cluster, "last.db").await;
}

/// Replaces the cluster by one of the previous release, restored from the backup `file`.
async fn restore_in_release(cluster: &mut Cluster, file: &str) {
    cluster.kill_all();
    cluster.nodes.iter().for_each(|it| fs::remove_dir_all(&it.data_dir).expect("it exists"));
    let restore = format!("snapshot restore {file} --bump-revision=0 --config-file=node-0.yaml");
    run(&released(), cluster, &restore).await.ok();
    cluster.binary = released();
    (0..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
}

/// Upgrades all members, makes them write snapshots, heals one of them, and then downgrades all.
async fn undo(load: &LockWorkload, cluster: &mut Cluster, signal: Signal, writers: &Writers) {
    install(&mokv(), load, cluster, signal, writers).await;
    let before = [0, 1, 2].map(|at| newest_snapshot(cluster, at));
    while (0..3).any(|at| newest_snapshot(cluster, at) == before[at]) {
        fill_log(&load.root, true).await;
    }
    let corrupt_id = cluster.status(1).await.expect("it runs").node_id;
    cluster.kill(1);
    flip(&newest_snapshot(cluster, 1).expect("it has written one"), 0);
    cluster.start_node(1);
    poll::until("the member votes under a new id", 2 * READY_LIMIT, async || {
        let status = cluster.status(1).await.map_err(|error| error.to_string())?;
        ensure(status.node_id != corrupt_id && status.role == "follower", format!("{status:?}"))
    })
    .await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    for number in 0..3 {
        load.add_user(number).await;
    }
    run(&mokv(), cluster, "snapshot save open.mokv").await.ok();
    run(&released(), cluster, "snapshot status open.mokv").await.ok();
    install(&released(), load, cluster, signal, writers).await;
}

/// Restarts each member with an executable.
async fn install(
    binary: &OsStr,
    load: &LockWorkload,
    cluster: &mut Cluster,
    signal: Signal,
    writers: &Writers,
) {
    cluster.binary = binary.to_owned();
    for number in 0..3 {
        restart(cluster, number, signal, &load.root, writers).await;
        load.check().await;
    }
}

/// Returns the entries of a member's data directory, without its lock.
fn files(cluster: &Cluster, number: usize) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(&cluster.nodes[number].data_dir).expect("it exists").flatten();
    entries.map(|entry| entry.path()).filter(|path| !path.ends_with("LOCK"))
}

fn newest_snapshot(cluster: &Cluster, number: usize) -> Option<PathBuf> {
    let name = |path: &PathBuf| FileName::parse(path.file_name()?.to_str()?);
    files(cluster, number).filter(|path| matches!(name(path), Some(FileName::Snapshot(_)))).max()
}

/// Runs a command of an executable as root, in the cluster's directory.
async fn run(binary: &OsStr, cluster: &Cluster, line: &str) -> CommandResult {
    let mut command = Command::new(fs::canonicalize(binary).expect("it exists"));
    command.args(line.split(' ')).current_dir(cluster.directory()).env_clear();
    command.env("MOKV_ENDPOINTS", &cluster.nodes[0].rpc_addr);
    cli::run(command.env("MOKV_USER", format!("root:{PASSWORD}")), b"").await
}
