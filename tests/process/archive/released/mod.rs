//! Tests that this build and the archivers of earlier releases can use the same archive.
//! `make upgrade` runs these tests.

mod ttl_workload;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use mokv_client::KeyValue;
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::workload::{WriteLedger, Writers, verify};
use rustix::process::Signal;

use super::{Archive, state, stop};
use ttl_workload::{TtlWorkload, assert_lease_kinds};

/// The number of acknowledged writes to wait for between two steps of an upgrade.
const ACKS: usize = 300;

fn released_binary() -> OsString {
    std::env::var_os("RELEASED_BINARY").expect("`make upgrade` sets it")
}

/// Returns the executable of the release under test, if it has this version.
fn released(version: &str) -> Option<OsString> {
    let released = released_binary();
    let found = Command::new(&released).arg("--version").output().expect("it starts").stdout;
    String::from_utf8_lossy(&found).contains(version).then_some(released)
}

async fn continue_beside(released: &OsStr, is_paused: bool) {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let dir = cluster.directory().to_owned();
    let archive = Archive::at(&dir.join("archive"), &dir);
    let endpoints = format!("--endpoints={}", cluster.nodes[0].rpc_addr);
    let mut old =
        Archive { binary: released.into(), ..archive.clone() }.start("old.log", &endpoints);
    archive.until_has(1, 1).await;
    let mut states = Vec::new();
    let mut write = async |count: usize| {
        for key in 0..count {
            archive.until_has(1, client.set(key.to_string(), "v").await.expect("it serves")).await;
        }
        states.push(state(&client).await.expect("it serves"));
    };
    write(3).await;
    if is_paused {
        old.signal(Signal::STOP);
    }
    let mut new = archive.start("new.log", &endpoints);
    let logs = archive.objects("log");
    write(75).await;
    let is_merged = async || ensure(logs.iter().all(|it| !it.exists()), new.output());
    poll::until("the old segments are merged", 4 * READY_LIMIT, is_merged).await;
    old.signal(Signal::CONT);
    assert!(!poll::until_exit(&mut old, READY_LIMIT).await.success());
    assert!(old.output().contains("has format 2"), "{}", old.output());
    write(1).await;
    stop(&mut new).await;
    assert!(new.output().contains("stores no retention"), "{}", new.output());
    assert_eq!(archive.until_has(1, 1).await, [(1, 80)]);
    archive.run("archive verify URL").await.ok();
    for expected in states {
        archive.restore(&mut cluster, &format!("--at {}", expected.0)).await;
        assert_eq!(state(&cluster.client()).await, Ok(expected));
    }
}

#[tokio::test]
#[ignore = "needs a released executable; `make upgrade` runs it"]
async fn a_running_or_paused_archiver_of_format_1_stops_and_loses_no_restore_point() {
    // Only release 0.4.0 writes archive format 1.
    if let Some(released) = released(" 0.4.0") {
        continue_beside(&released, false).await;
        continue_beside(&released, true).await;
    }
}

#[tokio::test]
#[ignore = "needs a released executable; `make upgrade` runs it"]
async fn a_cluster_and_its_archive_go_forward_back_and_forward_and_are_finalized_under_load() {
    let mut cluster = Cluster::empty();
    cluster.binary = released_binary();
    let mut cluster = cluster.grow(3).await;
    let new = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let old = Archive { binary: released_binary(), ..new.clone() };
    let addrs = Vec::from_iter(cluster.nodes.iter().map(|node| node.rpc_addr.clone()));
    let endpoints = format!("--endpoints={}", addrs.join(","));
    let mut archiver = old.start("archiver.log", &endpoints);
    old.until_has(1, 1).await;

    let ledger = Arc::new(Mutex::new(WriteLedger::default()));
    let client = cluster.client();
    let mut states = Vec::new();
    let writers = Writers::start(&ledger, &client, "key", 4);
    let load = TtlWorkload::start(&cluster, [old.binary.clone(), new.binary.clone()]).await;
    let steps = async {
        for archive in [&new, &old, &new] {
            cluster.binary = archive.binary.clone();
            for number in 0..3 {
                restart(&mut cluster, number, Signal::TERM, &writers).await;
                load.wait_for_rounds().await;
                load.assert_extensions_are_rejected().await;
            }
            stop(&mut archiver).await;
            states.push(state(&client).await.expect("it serves"));
            archiver = archive.start("archiver.log", &endpoints);
        }
        let finish = async || client.finish_upgrade().await;
        poll::until("the upgrade is finished", READY_LIMIT, finish).await;
        load.assert_extensions_work().await;
        load.wait_for_rounds().await;
    };
    load.run_during(steps).await;
    writers.stop().await;
    load.renew_old_key_and_let_it_expire().await;

    let writers = Writers::start(&ledger, &client, "key-finalized", 4);
    client.set_quota("key", 1 << 30).await.expect("the format has quotas");
    rolling_restart(&mut cluster, Signal::KILL, &writers).await;
    writers.stop().await;
    assert_lease_kinds(&client).await;
    let finalized = state(&client).await.expect("it serves");

    // The ledger expects no other keys than those of its writers.
    let revisions = load.finish().await;
    ledger.lock().expect("no writer panics").other_revisions = revisions;
    verify(&ledger, &cluster).await;

    let last = state(&client).await.expect("it serves");
    assert_eq!(new.until_has(1, last.0).await, [(1, last.0)]);
    let has_base = async || ensure(new.objects("base").len() > 1, ());
    poll::until("a base backup has the quota", READY_LIMIT, has_base).await;
    stop(&mut archiver).await;
    new.run("archive verify URL").await.ok();

    assert_previous_release_refuses_the_data(&mut cluster).await;
    verify(&ledger, &cluster).await;

    for expected in states.iter().chain([&finalized, &last]) {
        restore_and_compare(&new, &mut cluster, expected).await;
    }
    assert_eq!(cluster.client().quotas("").await.map(|all| all.len()), Ok(1));
    assert_first_base_restores_in_format_6(&new, &mut cluster, &finalized).await;
}

/// Checks that the previous release exits on each member's directory, and changes none of its
/// files. Then starts the members with this build again.
async fn assert_previous_release_refuses_the_data(cluster: &mut Cluster) {
    cluster.kill_all();
    cluster.binary = released_binary();
    for number in 0..3 {
        let before = data_files(&cluster.nodes[number].data_dir);
        cluster.start_node(number);
        let mut server = cluster.take_process(number);
        let status = poll::until_exit(&mut server, READY_LIMIT).await;

        let log = server.output();
        assert!(status.code() == Some(1) && log.contains("this mokv cannot read"), "{log}");
        assert!(data_files(&cluster.nodes[number].data_dir) == before, "node-{number} has changed");
    }

    cluster.binary = mokv();
    (0..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
}

/// Returns the contents of each file of a data directory. It omits the lock, in which every server
/// writes its process id.
fn data_files(data_dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(data_dir).expect("it exists").flatten().map(|entry| entry.path());
    let read = |path: PathBuf| {
        let bytes = fs::read(&path).expect("it is a file");
        (path, bytes)
    };
    paths.filter(|path| !path.ends_with("LOCK")).map(read).collect()
}

/// Checks the restore of a `finalized` state from the archive's first base backup. The previous
/// release has written that backup, so only the log shows that the state needs store format 6.
async fn assert_first_base_restores_in_format_6(
    archive: &Archive,
    cluster: &mut Cluster,
    finalized: &(u64, Vec<KeyValue>),
) {
    for later_base in &archive.objects("base")[1..] {
        fs::remove_file(later_base).expect("it exists");
    }
    restore_and_compare(archive, cluster, finalized).await;

    let client = cluster.client();
    assert_lease_kinds(&client).await;
    assert_eq!(client.add("new", 1).await, Ok(1));
}

/// Restores the revision of an `expected` state, and compares the keys.
async fn restore_and_compare(
    archive: &Archive,
    cluster: &mut Cluster,
    expected: &(u64, Vec<KeyValue>),
) {
    archive.restore(cluster, &format!("--at {}", expected.0)).await;
    let found = state(&cluster.client()).await.expect("it serves");
    assert!(found == *expected, "revision {} differs", expected.0);
}

/// Restarts each member with the cluster's executable.
async fn rolling_restart(cluster: &mut Cluster, signal: Signal, writers: &Writers) {
    for number in 0..3 {
        restart(cluster, number, signal, writers).await;
    }
}

async fn restart(cluster: &mut Cluster, number: usize, signal: Signal, writers: &Writers) {
    cluster.stop(number, signal).await;
    cluster.start_node(number);
    cluster.wait_until_ready().await;
    writers.wait_for_acks(ACKS).await;
}

#[tokio::test]
#[ignore = "needs a released executable; `make upgrade` runs it"]
async fn a_cluster_and_its_archive_are_upgraded_and_downgraded_under_load() {
    // These releases do not support archive format 2, so the test skips them. Every later release
    // is tested.
    if [" 0.1.0", " 0.2.0", " 0.3.0", " 0.4.0"].into_iter().find_map(released).is_some() {
        return;
    }
    let released = released_binary();
    for signal in [Signal::TERM, Signal::KILL] {
        let mut cluster = Cluster::empty();
        cluster.binary = released.clone();
        let mut cluster = cluster.grow(3).await;
        let new = Archive::at(&cluster.directory().join("archive"), cluster.directory());
        let old = Archive { binary: released.clone(), ..new.clone() };
        let addrs = Vec::from_iter(cluster.nodes.iter().map(|node| node.rpc_addr.clone()));
        let endpoints = format!("--endpoints={}", addrs.join(","));
        let mut archiver = old.start("archiver.log", &endpoints);
        old.until_has(1, 1).await;
        let ledger = Arc::default();
        let client = cluster.client();
        let mut states = Vec::new();
        let writers = Writers::start(&ledger, &client, "key", 4);
        // Both the old and the new archiver must work with members of both releases.
        for archive in [&new, &old] {
            cluster.binary = archive.binary.clone();
            rolling_restart(&mut cluster, signal, &writers).await;
            archiver.signal(signal);
            poll::until_exit(&mut archiver, STOP_LIMIT).await;
            writers.wait_for_acks(ACKS).await;
            states.push(state(&client).await.expect("it serves"));
            archiver = archive.start("archiver.log", &endpoints);
            archive.until_has(1, states[states.len() - 1].0).await;
        }
        writers.stop().await;
        verify(&ledger, &cluster).await;
        let last = state(&client).await.expect("it serves");
        assert_eq!(old.until_has(1, last.0).await, [(1, last.0)]);
        stop(&mut archiver).await;
        states.push(last);
        for archive in [&new, &old] {
            archive.run("archive verify URL").await.ok();
            cluster.binary = archive.binary.clone();
            for expected in &states {
                restore_and_compare(archive, &mut cluster, expected).await;
            }
        }
    }
}
