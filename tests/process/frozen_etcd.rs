//! Tests the in-place migration: starts servers in the data directories of an etcd cluster that
//! `mokv migrate` has frozen. `tests/fixtures/import/record` describes those directories.

use std::fs;

use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::fixtures::unpack_frozen;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::site::EtcdFlagsSite;

const GUARD: &str = "ffffffffffffffff-0000000000000000.wal";

async fn doctor(site: &EtcdFlagsSite, name: char) -> String {
    let urls =
        format!("--listen-client-urls http://{} --listen-peer-urls unix://d:2", site.addr('d'));
    site.run(&format!("doctor etcd --name {name} {urls}")).await.stdout
}

#[tokio::test]
async fn frozen_members_bootstrap_one_cluster_whatever_their_flags_list() {
    let mut site = EtcdFlagsSite::new();
    unpack_frozen(&site, "frozen");
    let logs = site.machine.path().join("b.wal");
    fs::rename(site.dir('b').join("member/wal"), &logs).expect("it was unpacked");
    site.start('b', "b", "--wal-dir b.wal");
    poll::until("the copy runs", READY_LIMIT, async || {
        let status = site.run(&format!("status --endpoints {}", site.addr('b'))).await;
        ensure(status.stdout.contains("joining"), format!("{status:?}"))
    })
    .await;
    assert!(!logs.join(GUARD).exists() && !site.dir('b').join("member/wal").exists());

    site.start('a', "a", "");
    let (code, log) = site.until_exit('a').await;
    assert!(code == Some(1) && log.contains("`mokv migrate freeze`"), "{log}");
    assert!(!site.dir('a').join("member/mokv").exists());

    site.start('c', "c", "");
    site.until_ready("bc").await;
    site.start('a', "a", "");
    site.until_voters("abc").await;
    assert!(logs.join(GUARD).exists());
    for name in "abc".chars() {
        assert_eq!(site.get(name, "kept", 0), "frozen");
        assert!(site.dir(name).join("member/wal").join(GUARD).exists());
        assert!(site.dir(name).join("member/snap/db.outdated").exists());
    }
}

#[tokio::test]
async fn doctor_reports_the_address_and_the_needs_of_a_migration() {
    let site = EtcdFlagsSite::new();
    unpack_frozen(&site, "frozen");
    let line = format!(
        "doctor etcd --name b --listen-client-urls http://{} --listen-peer-urls unix://b:2 \
         --initial-advertise-peer-urls unix://old --enable-v2",
        site.addr('b')
    );
    let said = site.run(&line).await.stdout;
    for text in ["unix://b:2 replaces unix://old", "import needs 65 MiB", "keys need", "no v2 keys"]
    {
        assert!(said.contains(text), "{text}: {said}");
    }
}

#[tokio::test]
async fn a_database_is_not_frozen_if_the_log_lifts_its_alarm() {
    let site = EtcdFlagsSite::new();
    for (state, expected) in [("frozen", "used by etcd, frozen"), ("thawed", "is refused, unless")]
    {
        unpack_frozen(&site, state);
        let database = fs::File::open(site.dir('b').join("member/snap/db")).expect("it exists");
        assert!(mokv::backup::StoredCluster::read(database).expect("it is intact").is_frozen());
        let said = doctor(&site, 'b').await;
        assert!(said.contains(expected), "{said}");
    }
}

#[tokio::test]
async fn a_sole_member_of_etcd_3_4_moves_after_a_second_freeze() {
    let mut site = EtcdFlagsSite::new();
    unpack_frozen(&site, "sole");
    for value in ["frozen", "later"] {
        site.start('a', "abc", "");
        site.until_ready("a").await;
        assert_eq!(site.get('a', "kept", 0), value);
        site.put('a', "kept", "later");
    }
}
