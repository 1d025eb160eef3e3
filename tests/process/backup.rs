//! Tests backups: taking them under load, restoring with a revision bump, rotating old files, and
//! detecting corruption.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mokv_client::etcdserverpb::{RangeRequest, WatchCreateRequest};
use mokv_client::{Client, WatchError};
use mokv_test_support::backup::{all, first_watched_write, revision_by_clock, run, start_from};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, at, command};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::keys::{overwrite, write_all};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use rustix::process::Signal;
use tokio::process::Command;

const KEYS: u64 = 20_000;

#[tokio::test]
async fn a_backup_under_load_holds_one_revision_and_is_restored_elsewhere() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    write_all(&client, KEYS).await;
    let follower = (cluster.leader().await + 1) % 3;
    let file = backup_of(&cluster);
    let endpoint = cluster.nodes[follower].rpc_addr.clone();
    let file = file.to_str().expect("the path is text");
    let latest = async || {
        let response = client.range(RangeRequest { key: "any".into(), ..RangeRequest::default() });
        response.await.expect("the cluster serves").header.expect("it has a header").revision
    };
    let filled = latest().await;
    let load = overwrite(&client, KEYS, Duration::from_secs(3));
    let save = async {
        poll::until("the load has begun", READY_LIMIT, async || {
            ensure(latest().await > filled, "no write")
        })
        .await;
        run(&["snapshot", "save", file, "--endpoints", &endpoint]).await
    };
    let (_, saved) = tokio::join!(load, save);
    let revision = saved.strip_prefix("revision ").and_then(|text| text.split(',').next());
    let revision = revision.and_then(|text| text.parse().ok()).expect("the revision is printed");
    let expected = all(&client, revision).await;
    assert_eq!(expected.len() as u64, KEYS);
    assert_ne!(expected, all(&client, 0).await, "writes went on");
    assert_eq!(run(&["snapshot", "status", file]).await, saved);

    cluster.kill_all();
    start_from(&mut cluster, file, &[]).await;
    for number in 0..3 {
        let client = Client::new([&cluster.nodes[number].rpc_addr], cluster.options.clone());
        let restored = all(&client.expect("the address is well formed"), 0).await;
        assert!(restored == expected, "node-{number} differs from revision {revision}");
    }
}

#[tokio::test]
async fn a_backup_has_all_acknowledged_writes_unless_a_stale_one_is_asked_for() {
    let mut cluster = Cluster::start(3).await;
    let addrs = Vec::from_iter(cluster.nodes.iter().map(|node| node.rpc_addr.clone()));
    cut_off_last(&mut cluster).await;
    client_of(&cluster, 0).set("k", "v").await.expect("the majority serves");
    let older = cluster.directory().join("0.mokv");
    let file = backup_of(&cluster);
    let save = async |order: &[usize], file: &Path, flags: &str| {
        let endpoints = Vec::from_iter(order.iter().map(|at| addrs[*at].as_str())).join(",");
        at(&endpoints, &format!("snapshot save {} --keep 1{flags}", file.display())).await
    };
    for order in [[2, 0, 1], [0, 2, 1], [0, 1, 2]] {
        let saved = save(&order, &older, "").await;
        assert!(saved.stderr.is_empty() && saved.stdout.starts_with("revision 2,"), "{saved:?}");
    }
    cluster.kill(1);
    let good = fs::read(&older).expect("it was saved");
    let rejected = save(&[2, 0], &older, " --timeout 2s").await;
    rejected.says(4, "no member has confirmed that it has every acknowledged write");
    rejected.says(4, "`mokv snapshot save stale.mokv --stale --endpoints=");
    assert!(fs::read(&older).expect("it is kept") == good, "old data has replaced the backup");

    for (order, newest, revision) in [(&[2, 1, 0][..], 0, 2), (&[0, 2], 0, 2), (&[1, 2], 2, 1)] {
        let saved = save(order, &file, " --stale").await;
        saved.says(0, &addrs[newest]);
        assert!(saved.stdout.starts_with(&format!("revision {revision},")), "{saved:?}");
        assert!(older.exists(), "a backup that may be old has replaced another");
    }
}

/// Isolates the last of three members: the other two remove it and move to other addresses, while
/// it keeps running.
async fn cut_off_last(cluster: &mut Cluster) {
    let client = client_of(cluster, 0);
    cluster.signal(2, Signal::STOP);
    // Restart the other two to close their connections. An open connection would buffer the removal
    // notice for the paused member.
    (0..2).for_each(|number| cluster.kill(number));
    (0..2).for_each(|number| cluster.start_node(number));
    let remove = async || match client.remove("node-2", true).await {
        Err(mokv_client::Error::NotFound) => Ok(()),
        removed => removed,
    };
    poll::until("the member is removed", 2 * READY_LIMIT, remove).await;
    cluster.wait_for_voters(&[0, 1]).await;
    let moved = Vec::from_iter(free_ports(2).iter().map(|port| format!("127.0.0.1:{port}")));
    (0..2).for_each(|number| cluster.kill(number));
    for number in 0..2 {
        let config = &cluster.nodes[number].config;
        let mut text = fs::read_to_string(config).expect("it was written");
        for (node, addr) in cluster.nodes.iter().zip(&moved) {
            text = text.replace(&node.gossip_addr, addr);
        }
        fs::write(config, text).expect("the directory is writable");
        cluster.start_node(number);
    }
    cluster.signal(2, Signal::CONT);
    poll::until("the others serve", READY_LIMIT, async || client.list().await).await;
}

#[tokio::test]
async fn a_bump_keeps_present_keys_and_leases_and_ends_all_history() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let addr = &cluster.nodes[cluster.leader().await].rpc_addr.clone();
    let lease = client.grant(Duration::from_mins(10)).await.expect("the cluster serves").id;
    for key in ["deleted", "overwritten", "again", "leased"] {
        client.set_with_lease(key, "old", lease).await.expect("the cluster serves");
    }
    for line in
        ["delete deleted again", "set overwritten new", "set again new", "set short v --ttl 3"]
    {
        at(addr, line).await.ok();
    }
    let expected = all(&client, 0).await;
    let file = &backup_of(&cluster).display().to_string();
    assert!(run(&["snapshot", "save", file, "--endpoints", addr]).await.starts_with("revision 9,"));
    let watch = client.watch(WatchCreateRequest { key: "again".into(), ..Default::default() });
    let mut watch = watch.await.expect("the cluster serves");
    cluster.kill_all();
    for flags in [
        "--bump-revision 0 --mark-compacted",
        "--bump-revision 140737488355327",
        "--bump-revision 18446744073709551615",
    ] {
        let mut restore = command(&format!("snapshot restore 1.mokv --data-dir new {flags}"));
        cli::run(restore.current_dir(cluster.directory()), b"").await.says(2, "--bump-revision");
    }
    let earliest = revision_by_clock();
    start_from(&mut cluster, file, &[]).await;

    // The client and its watch were created for the cluster before the restore.
    assert_eq!(all(&client, 0).await, expected);
    poll::until("the watch ends", READY_LIMIT, async || {
        let next = tokio::time::timeout(READY_LIMIT, watch.next()).await;
        ensure(matches!(next, Ok(Err(WatchError::Compacted { .. }))), next)
    })
    .await;
    at(addr, &format!("get again --revision {}", earliest - 1)).await.says(1, "compacted");
    at(addr, "watch again --revision 10").await.says(1, "were compacted");
    let files = fs::read_dir(&cluster.nodes[0].data_dir).expect("it was restored").flatten();
    let snapshot = files
        .filter(|it| it.file_name().to_string_lossy().contains("snap"))
        .map(|it| it.path())
        .min();
    let status =
        run(&["snapshot", "status", &snapshot.expect("it has one").to_string_lossy()]).await;
    let first = status.strip_prefix("revision ").and_then(|it| it.split_once(", 4 versions"));
    let first: u64 = first.and_then(|(number, _)| number.parse().ok()).expect(&status);
    assert!((earliest..=revision_by_clock()).contains(&first), "{status}");
    assert_eq!(client.time_to_live(lease, true).await.expect("it is kept").keys, ["leased"]);
    until_expired(&client, "short").await;
    assert_eq!(client.set("k", "v").await, Ok(first + 2));
}

#[tokio::test]
async fn repeated_restores_and_forced_recoveries_use_no_revision_twice() {
    let mut cluster = Cluster::start(1).await;
    let file = backup_of(&cluster).display().to_string();
    let addr = cluster.nodes[0].rpc_addr.clone();
    let mut revisions = vec![cluster.client().set("k", "saved").await.expect("it serves")];
    run(&["snapshot", "save", &file, "--endpoints", &addr]).await;

    for flags in [&[][..], &[], &["--bump-revision=1000000000", "--mark-compacted"]] {
        revisions.push(cluster.client().set("k", "lost").await.expect("it serves"));
        cluster.kill_all();
        start_from(&mut cluster, &file, flags).await;
    }
    revisions.push(cluster.client().set("k", "kept").await.expect("it serves"));
    assert!(revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");

    cluster.kill_all();
    let config = &cluster.nodes[0].config;
    fs::write(config, fs::read_to_string(config).unwrap() + "force-new-cluster: true\n").unwrap();
    let earliest = revision_by_clock();
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    assert_eq!(at(&addr, "get k").await.ok(), "kept");
    assert!(cluster.client().set("k", "forced").await.expect("it serves") > earliest);
}

#[tokio::test]
async fn a_watch_starts_at_the_revision_of_a_list_after_a_restore_and_a_forced_recovery() {
    let mut cluster = Cluster::start(1).await;
    let file = backup_of(&cluster).display().to_string();
    let addr = cluster.nodes[0].rpc_addr.clone();
    cluster.client().set("k", "saved").await.expect("it serves");
    run(&["snapshot", "save", &file, "--endpoints", &addr]).await;

    for is_forced in [false, true] {
        cluster.kill_all();
        if is_forced {
            let config = &cluster.nodes[0].config;
            let text = fs::read_to_string(config).unwrap() + "force-new-cluster: true\n";
            fs::write(config, text).unwrap();
            cluster.start_node(0);
            cluster.wait_until_ready().await;
        } else {
            start_from(&mut cluster, &file, &[]).await;
        }
        let listed = cluster.status(0).await.expect("it serves").revision;
        assert_eq!(first_watched_write(&cluster, listed).await, listed + 1);
    }
}

#[tokio::test]
async fn members_that_are_restored_one_after_another_form_one_cluster() {
    let mut cluster = Cluster::start(3).await;
    let saved = cluster.client().set("k", "v").await.expect("the cluster serves");
    let file = backup_of(&cluster).display().to_string();
    run(&["snapshot", "save", &file, "--endpoints", &cluster.nodes[0].rpc_addr]).await;
    cluster.kill_all();

    for node in &cluster.nodes {
        fs::remove_dir_all(&node.data_dir).expect("it was a member");
        let config = node.config.display().to_string();
        let seeds = Vec::from_iter(cluster.nodes.iter().map(|it| it.gossip_addr.as_str()));
        let text = fs::read_to_string(&config).expect("it was written");
        let own = text.split("bootstrap:").next().and_then(|it| it.split("start-join").next());
        let own = own.expect("a text has a first part");
        fs::write(&config, format!("{own}start-join-addrs: {seeds:?}\n")).expect("it is writable");
        run(&["snapshot", "restore", &file, "--config-file", &config]).await;
    }
    (0..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;

    let written = client_of(&cluster, 0).set("new", "v").await.expect("the cluster serves");
    for number in 0..3 {
        let keys = all(&client_of(&cluster, number), 0).await;
        let revisions = Vec::from_iter(keys.iter().map(|key| key.mod_revision.cast_unsigned()));
        assert_eq!(revisions, [saved, written]);
    }
}

#[tokio::test]
async fn a_lease_of_a_stopped_server_is_restored_and_then_expires() {
    let mut cluster = Cluster::start(1).await;
    at(&cluster.nodes[0].rpc_addr, "set short v --ttl 2").await.ok();
    let leases = cluster.client().leases().await.expect("the server serves");
    cluster.kill_all();
    let file = &backup_of(&cluster).display().to_string();
    run(&["snapshot", "save", file, "--data-dir", &cluster.nodes[0].data_dir.to_string_lossy()])
        .await;
    start_from(&mut cluster, file, &[]).await;
    let client = cluster.client();
    assert_eq!(client.time_to_live(leases[0], true).await.expect("it is kept").keys, ["short"]);
    until_expired(&client, "short").await;
}

#[tokio::test]
async fn only_the_last_backups_of_the_cluster_and_all_other_files_are_kept() {
    let mut cluster = Cluster::start(1).await;
    let dir = cluster.directory().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    run(&["snapshot", "save", &path("former.mokv"), "--endpoints", &cluster.nodes[0].rpc_addr])
        .await;
    cluster.kill_all();
    start_from(&mut cluster, &path("former.mokv"), &[]).await;
    // An unrelated file whose size is also valid for an etcd snapshot: whole pages plus a 32-byte
    // hash.
    fs::write(path("other.mokv"), [1; 4096 + 32]).expect("the directory is writable");
    for name in ["1.mokv", "2.mokv", "3.mokv"] {
        let endpoint = &cluster.nodes[0].rpc_addr;
        run(&["snapshot", "save", &path(name), "--endpoints", endpoint, "--keep", "2"]).await;
    }
    let exist = ["1.mokv", "2.mokv", "3.mokv"].map(|name| Path::new(&path(name)).exists());
    assert_eq!(exist, [false, true, true]);
    assert!(dir.join("former.mokv").exists() && dir.join("other.mokv").exists());
}

#[tokio::test]
async fn a_backup_goes_to_standard_output() {
    let mut cluster = Cluster::start(1).await;
    cluster.client().set("k", "v").await.expect("the server serves");
    let file = backup_of(&cluster).display().to_string();
    let endpoint = cluster.nodes[0].rpc_addr.clone();
    for source in [["--endpoints", &endpoint], ["--data-dir", "node-0"]] {
        let mut command = std::process::Command::new(mokv());
        command.args(["snapshot", "save", "-"]).args(source).current_dir(cluster.directory());
        let output = command.output().expect("mokv can be started");
        assert!(output.status.success(), "{output:?}");
        fs::write(&file, output.stdout).expect("the directory is writable");
        let status = run(&["snapshot", "status", &file]).await;
        assert!(status.contains(" 1 versions") && output.stderr.ends_with(status.as_bytes()));
        let (_, closed) = std::io::pipe().expect("a pipe can be made");
        let cut = command.stdout(closed).output().expect("mokv can be started");
        assert_eq!(cut.status.code(), Some(1), "a backup that nothing reads is a failure");
        cluster.kill_all();
    }
    assert!(!cluster.directory().join("-").exists());
}

#[tokio::test]
async fn a_corrupt_backup_is_rejected() {
    let cluster = Cluster::start(1).await;
    cluster.client().set("k", "v").await.expect("the server serves");
    let file = backup_of(&cluster);
    let path = file.to_str().expect("the path is text");
    run(&["snapshot", "save", path, "--endpoints", &cluster.nodes[0].rpc_addr]).await;
    let whole = fs::read(&file).expect("it was saved");
    for corrupt_offset in [4100, whole.len() - 1] {
        let mut corrupt = whole.clone();
        corrupt[corrupt_offset] ^= 1;
        fs::write(&file, corrupt).expect("the directory is writable");
        let data_dir = cluster.directory().join("new");
        let data_dir = data_dir.to_str().expect("the path is text");
        for args in [&["status", path][..], &["restore", path, "--data-dir", data_dir]] {
            let output = Command::new(mokv()).arg("snapshot").args(args).output().await;
            let output = output.expect("mokv can be started");
            assert_eq!(output.status.code(), Some(1), "{args:?}: {output:?}");
        }
        assert!(!Path::new(data_dir).exists(), "nothing was restored");
    }
}

async fn until_expired(client: &Client, key: &str) {
    poll::until("the key expires", READY_LIMIT, async || {
        let found = client.get(key).await;
        ensure(found == Err(mokv_client::Error::NotFound), found)
    })
    .await;
}

fn backup_of(cluster: &Cluster) -> PathBuf {
    cluster.directory().join("1.mokv")
}
