//! Tests etcd's procedures for recovering a cluster, and backups in etcd's format.

use std::fs;
use std::process::Command;

use mokv_test_support::backup::{restore, revision_by_clock};
use mokv_test_support::cli;
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::site::{EtcdFlagsSite, base64, url};
use rustix::process::Signal;
use serde_json::json;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

fn cluster_id(site: &EtcdFlagsSite, name: char) -> String {
    site.ok(name, "kv/txn", &json!({}))["header"]["cluster_id"].to_string()
}

#[tokio::test]
async fn a_restored_member_serves_alone_if_it_expects_no_other() {
    let mut site = EtcdFlagsSite::bootstrap("d", "").await;
    site.put('d', "saved", "yes");
    site.save('d', "etcd.db");
    restore(&mut site, 'a', "etcd.db", "").await;
    site.start('a', "a", "MOKV_RESTORE_EXPECT=2");
    until_logged(&site.servers[&'a'], "waiting for a majority").await;
    site.start('a', "a", "MOKV_RESTORE_EXPECT=1");
    site.until_ready("a").await;
    site.put('a', "alone", "yes");
    assert_eq!(site.get('a', "saved", 0), "yes");
}

#[tokio::test]
async fn an_etcdutl_restore_is_adopted_by_a_majority_and_stays() {
    let mut site = EtcdFlagsSite::new();
    site.unpack_etcdutl();
    let database = site.dir('a').join("member/snap/db");
    let before = fs::read(&database).expect("it was unpacked");
    // The flags list only `a`. The server must take the other members from the restored files.
    site.start('a', "a", "");
    until_logged(&site.servers[&'a'], "waiting for a majority").await;
    "bc".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_voters("abc").await;
    assert_eq!(site.get('b', "kept", 0), "v");
    site.put('a', "kept", "changed");
    "abc".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("abc").await;
    assert_eq!(site.get('a', "kept", 0), "changed");
    let outdated = fs::read(database.with_extension("outdated")).expect("it stays");
    assert!(outdated == before && !database.exists(), "no backup script finds it");

    // An etcd operator restores by replacing only the `member` directory.
    site.servers.clear();
    "abc"
        .chars()
        .for_each(|name| fs::remove_dir_all(site.dir(name).join("member")).expect("it exists"));
    site.unpack_etcdutl();
    "abc".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("abc").await;
    assert_eq!(site.get('c', "kept", 0), "v");
}

fn revision(site: &EtcdFlagsSite, name: char) -> u64 {
    let header = &site.ok(name, "kv/txn", &json!({}))["header"];
    header["revision"].as_str().and_then(|it| it.parse().ok()).expect("it is a number")
}

#[tokio::test]
async fn a_bumped_etcdutl_restore_gets_a_revision_from_the_clock_once() {
    let mut site = EtcdFlagsSite::new();
    let earliest = revision_by_clock();
    site.unpack_bumped();
    "ab".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("ab").await;
    let first = revision(&site, 'a');
    assert!((earliest..=revision_by_clock()).contains(&first), "{first}");

    // These members start later, so their clocks would give a higher revision. The cluster must
    // keep the first one.
    "ca".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_voters("abc").await;
    for name in "abc".chars() {
        assert_eq!((revision(&site, name), site.get(name, "kept", first)), (first, "v".into()));
    }
}

#[tokio::test]
async fn an_etcdutl_restore_without_a_bump_keeps_its_revision_and_history() {
    let mut site = EtcdFlagsSite::new();
    site.unpack_etcdutl();
    "abc".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("abc").await;
    assert_eq!((revision(&site, 'a'), site.get('a', "x-large", 5)), (5, String::new()));
}

#[tokio::test]
async fn a_restore_with_its_log_elsewhere_is_taken_over_once() {
    let mut site = EtcdFlagsSite::new();
    site.unpack_etcdutl();
    for name in "ab".chars() {
        let logs = site.machine.path().join(format!("{name}.wal"));
        fs::rename(site.dir(name).join("member/wal"), logs).expect("it was unpacked");
        site.start(name, "abc", &format!("--wal-dir {name}.wal"));
    }
    site.until_ready("ab").await;
    assert!(site.machine.path().join("a.wal/ffffffffffffffff-0000000000000000.wal").exists());
    site.put('a', "kept", "changed");
    "ab".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("ab").await;
    assert_eq!(site.get('b', "kept", 0), "changed");
}

#[tokio::test]
async fn the_log_of_another_etcd_gets_no_guard() {
    let mut site = EtcdFlagsSite::new();
    let logs = site.machine.path().join("old.wal");
    fs::create_dir(&logs).expect("it is new");
    fs::write(logs.join("0000000000000000-0000000000000000.wal"), "log").expect("there is room");
    site.start('a', "a", "--wal-dir old.wal");
    site.until_ready("a").await;
    assert_eq!(logs.read_dir().expect("it exists").count(), 1);
}

#[tokio::test]
async fn the_tools_of_etcd_copy_roll_back_and_empty_a_member_by_its_folder() {
    let mut site = EtcdFlagsSite::bootstrap("a", "").await;
    let shell = |site: &mut EtcdFlagsSite, script: &str| {
        site.servers.clear();
        let status =
            Command::new("sh").args(["-ec", script]).current_dir(site.machine.path()).status();
        assert!(status.expect("a shell").success());
        site.start('a', "a", "");
    };
    site.put('a', "key", "copy");
    shell(
        &mut site,
        "test \"$(ls a.etcd)\" = member; ls a.etcd/member/wal/*.wal >/dev/null; cp -r a.etcd copy",
    );
    site.until_ready("a").await;
    (0..40).for_each(|_| site.put('a', "key", &"later".repeat(100_000)));
    shell(&mut site, "rm -r a.etcd/member; cp -rT copy a.etcd");
    site.until_ready("a").await;
    assert_eq!(site.get('a', "key", 0), "copy");
    let former = cluster_id(&site, 'a');
    shell(&mut site, "rm -r a.etcd/member");
    site.until_ready("a").await;
    assert!(site.get('a', "key", 0).is_empty() && cluster_id(&site, 'a') != former);

    // A supervisor has restarted the server between `rm` and `mv`, so `mv` puts the backup inside a
    // new `member` directory.
    shell(&mut site, "mkdir -p member/snap; touch member/snap/db; mv member a.etcd/member");
    assert!(site.until_exit('a').await.1.contains("one folder too deep"));
}

#[tokio::test]
async fn a_new_cluster_is_forced_once_and_never_beside_a_working_one() {
    const FORCE: &str = "--force-new-cluster";
    let mut site = EtcdFlagsSite::bootstrap("abc", "").await;
    ["old", "new"].into_iter().for_each(|value| site.put('a', "kept", value));
    let former = cluster_id(&site, 'a');

    // A member may acknowledge a committed write before its own disk has it. Stop it cleanly, so
    // that the write is stored.
    site.servers.get_mut(&'a').expect("it runs").signal(Signal::TERM);
    site.until_exit('a').await;
    site.start('a', "a", FORCE);
    let (code, log) = site.until_exit('a').await;
    assert!(code == Some(1) && log.contains("has a leader") && log.contains("is spent"), "{log}");

    site.servers.clear();
    site.start('a', "a", FORCE);
    until_logged(&site.servers[&'a'], "on this server: force-new-cluster is spent").await;
    cli::at(&site.addr('a'), "status").await.says(1, "force-new-cluster is spent");
    fs::remove_file(site.member_dir('a').join("forced")).expect("the refusal has written it");
    site.start('a', "a", FORCE);
    site.until_voters("a").await;
    let forced = cluster_id(&site, 'a');
    assert!(
        forced != former
            && site.get('a', "kept", 3) == COMPACTED
            && site.get('a', "kept", 0) == "new"
    );
    site.ok('a', "cluster/member/add", &json!({ "peerURLs": [url('d')] }));
    site.start('d', "ad", "--initial-cluster-state existing");
    site.until_voters("ad").await;
    site.start('a', "a", FORCE);
    site.until_voters("ad").await;
    assert_eq!(cluster_id(&site, 'a'), forced);
}

#[tokio::test]
async fn a_forced_cluster_fences_the_former_members_until_they_are_resumed() {
    let mut site = EtcdFlagsSite::bootstrap("abc", "").await;
    site.servers.remove(&'a');
    poll::until("two members take a write", READY_LIMIT, async || {
        let put =
            site.call('b', "kv/put", &json!({ "key": base64("later"), "value": base64("yes") }));
        ensure(put["header"].is_object(), put.to_string())
    })
    .await;
    site.servers.clear();
    site.start('a', "abc", "--force-new-cluster");
    site.until_ready("a").await;
    site.start('b', "abc", "--force-new-cluster");
    assert!(site.until_exit('b').await.1.contains("was forced from this one"));
    "bc".chars().for_each(|name| site.start(name, "abc", ""));
    for (name, cause) in [('b', "was forced from this one"), ('c', "This member has later writes")]
    {
        let (code, log) = site.until_exit(name).await;
        assert!(code != Some(0) && log.contains(cause) && !log.contains("fatal"), "{log}");
    }
    let log = site.servers.remove(&'a').expect("it runs").output();
    assert!(!log.contains("needs an empty"), "{log}");

    site.start('b', "abc", "");
    let (code, log) = site.until_exit('b').await;
    assert!(code == Some(1) && log.contains("mokv resume"), "{log}");
    for name in "bc".chars() {
        site.run(&format!("resume --data-dir {name}.etcd")).await.ok();
        site.start(name, "abc", "");
    }
    site.until_ready("bc").await;
    assert_eq!(site.get('c', "later", 0), "yes");
}

#[tokio::test]
async fn servers_with_a_leftover_address_bootstrap_their_own_cluster_and_report_the_other() {
    let mut site = EtcdFlagsSite::bootstrap("a", "").await;
    site.put('a', "kept", "v");
    let flags = format!("--initial-cluster b={},c={},x={}", url('b'), url('c'), url('a'));
    "bc".chars().for_each(|name| site.start(name, "bc", &flags));
    site.until_ready("bc").await;
    assert_eq!((site.members('a').len(), &*site.get('b', "kept", 0)), (1, ""));
    until_logged(&site.servers[&'b'], "a second cluster answers").await;
    site.run(&format!("status --endpoints {}", site.addr('b'))).await.says(0, "a at unix://a:2");

    let flags = format!("--initial-cluster d={},x={} MOKV_CONFIRM_JOINS=false", url('d'), url('a'));
    site.start('d', "d", &flags);
    site.until_voters("ad").await;
}

#[tokio::test]
async fn a_directory_at_a_new_address_stays_isolated_until_member_update_names_it() {
    let mut site = EtcdFlagsSite::bootstrap("abc", "").await;
    let id = site.member('a', 'c')["ID"].take();
    site.servers.remove(&'c');
    site.start('d', "d", "--data-dir c.etcd");
    until_logged(&site.servers[&'d'], "etcdctl member update").await;
    assert_eq!(site.member('a', 'c')["ID"], id);
    site.ok('a', "cluster/member/update", &json!({ "ID": id, "peerURLs": [url('d')] }));
    site.until_voters("abd").await;
}

#[tokio::test]
async fn both_formats_have_history_leases_and_users_and_convert_into_each_other() {
    let mut site = EtcdFlagsSite::bootstrap("a", "--bcrypt-cost 4").await;
    site.ok('a', "lease/grant", &json!({ "ID": -7, "TTL": 1000 }));
    // Write the keys in descending order, so that the order of the compacted keys differs from the
    // order of their revisions.
    (0..3000).rev().step_by(100).for_each(|first| {
        let put = |n| json!({ "request_put": { "key": base64(format!("k{}", first - n)), "value": "dg==" } });
        site.ok('a', "kv/txn", &json!({ "success": Vec::from_iter((0..100).map(put)) }));
    });
    ["32", "33", "34"].into_iter().for_each(|value| site.put('a', "key", value));
    site.ok('a', "kv/deleterange", &json!({ "key": base64("k1"), "range_end": base64("k2") }));
    site.ok('a', "kv/put", &json!({ "key": base64("leased"), "lease": -7 }));
    site.ok('a', "kv/compaction", &json!({ "revision": 33 }));
    site.ok('a', "auth/user/add", &json!({ "name": "alice", "password": "secret" }));
    site.ok('a', "auth/role/add", &json!({ "name": "app" }));
    site.ok(
        'a',
        "auth/role/grant",
        &json!({ "name": "app", "perm": { "key": "YQ==", "permType": "WRITE" } }),
    );
    site.ok('a', "auth/user/grant", &json!({ "user": "alice", "role": "app" }));
    let state = |site: &EtcdFlagsSite, name| {
        let all = |revision| {
            ("kv/range", json!({ "key": "AA==", "range_end": "AA==", "revision": revision }))
        };
        let others = [
            ("lease/timetolive", json!({ "ID": -7, "keys": true })),
            ("auth/user/get", json!({ "name": "alice" })),
            ("auth/role/get", json!({ "role": "app" })),
            ("auth/status", json!({})),
        ];
        Vec::from_iter((32..38).map(all).chain(others).map(|(path, request)| {
            let mut response = site.call(name, path, &request);
            response["header"] = response["header"]["revision"].take();
            response["TTL"] = json!(0);
            response
        }))
    };
    let expected = state(&site, 'a');
    assert_eq!([32, 33].map(|revision| site.get('a', "key", revision)), [COMPACTED, "33"]);
    site.save('a', "live.db");
    site.run(&format!("snapshot save live.mokv --endpoints {}", site.addr('a'))).await.ok();
    site.run("snapshot convert live.db converted.mokv").await.ok();
    site.run("snapshot convert live.mokv converted.db").await.ok();
    for file in ["live.db", "live.mokv", "converted.db", "converted.mokv"] {
        let status = site.run(&format!("snapshot status {file}")).await.ok();
        assert_eq!(status.contains("from etcd"), file.ends_with(".db"), "{file}");
        restore(&mut site, 'b', file, "--bump-revision=0").await;
        site.start('b', "b", "");
        site.until_ready("b").await;
        assert!(state(&site, 'b') == expected, "{file}");
    }
}

#[tokio::test]
async fn a_restore_keeps_the_newest_history_that_fits() {
    let mut site = EtcdFlagsSite::bootstrap("a", "").await;
    (2..50).for_each(|revision| site.put('a', "key", &format!("{revision:100}").repeat(1000)));
    site.save('a', "etcd.db");
    site.run("snapshot convert etcd.db own.mokv").await.ok();
    for file in ["etcd.db", "own.mokv"] {
        restore(&mut site, 'b', file, "--max-memory-bytes 2Mi --bump-revision=0").await;
        site.start('b', "b", "");
        site.until_ready("b").await;
        let kept =
            Vec::from_iter((2..50).filter(|revision| site.get('b', "key", *revision) != COMPACTED));
        // The history may use three quarters of the memory limit, which is enough for fifteen
        // values.
        assert_eq!(kept, Vec::from_iter(35..50), "{file}");
        assert!(site.get('b', "key", 35).trim_start().starts_with("35 "));
    }
}
