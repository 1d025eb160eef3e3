//! Records and checks what store format 6 adds to the fixtures: adds, numeric comparisons,
//! renewals, puts with a version, and key leases in each of their states.
//!
//! Each round of a recording writes its own keys, so a snapshot or a base backup has the early
//! rounds, and the log has the last one. The checks state their values here, and do not take them
//! from `expected.json`. So they also prove that a fixture has all of these things.

use std::time::Duration;

use mokv_client::{
    AddRequest, Client, Compare, DeleteRangeRequest, Error, KeyValue, LeaseTimes, PutRequest,
    RangeRequest, RenewRequest, TxnRequest,
};
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use rustix::process::Signal;

use super::contents::{ClusterContents, EXPECTED, ROUNDS, list, tar, unpack};
use super::{fixtures, releases, run};

/// The name of the fixture with an archive, and of the archive's directory in it.
const ARCHIVE: &str = "archive";
const TTL: Duration = Duration::from_hours(10);
/// The `remaining_ttl` of the puts that have one.
const REMAINING: Duration = Duration::from_hours(2);

/// The live keys of each round: the name, the value and the version, and if the key has a lease,
/// whether that belongs to the key.
const KEYS: [(&str, &str, i64, Option<bool>); 9] = [
    ("counter", "42", 3, None),
    ("limit", "1", 1, Some(true)),
    ("session", "v", 1, Some(true)),
    ("copied", "v", 77, Some(true)),
    ("renewed", "v", 1, Some(true)),
    ("shared", "v", 1, Some(false)),
    ("sharing", "v", 1, Some(false)),
    ("overwritten", "plain", 2, None),
    ("versioned", "v", 1 << 40, None),
];

#[tokio::test]
async fn released_archives_are_restored_with_their_key_leases() {
    let has_archive = |it: &String| fixtures().join(format!("{it}/{ARCHIVE}.tar.gz")).exists();
    let releases = Vec::from_iter(releases().into_iter().filter(has_archive));
    assert!(!releases.is_empty(), "no fixture has the operations of store format 6");

    for release in releases {
        let (mut cluster, expected) = unpack(&release, ARCHIVE);
        let mut restore = cli::command("snapshot restore --bump-revision=0 --config-file");
        restore.arg(&cluster.nodes[0].config).arg(cluster.directory().join(ARCHIVE));
        cli::run(&mut restore, b"").await.ok();
        cluster.start_node(0);
        cluster.wait_until_ready().await;

        let client = cluster.client();
        assert_eq!(list(&client).await, expected.listed);
        check_live_keys(&client).await;
    }
}

/// Writes the fixture of an archive, if the release supports the extensions. Its base backup has
/// the first round, and its log the others.
pub(super) async fn record_archive(release: &str) {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    if write(&client, 0).await.is_none() {
        return;
    }

    let url = cluster.directory().join(ARCHIVE);
    let mut command = cli::command("archive run --endpoints");
    command.arg(&cluster.nodes[0].rpc_addr).arg(&url);
    let log = cluster.directory().join("archiver.log");
    let mut archiver = Process::spawn(command.as_std_mut(), &log).expect("mokv can be started");
    let wait_for_archive = async |prefix: &str| {
        poll::until("the archive can be restored", READY_LIMIT, async || {
            let ran = cli::run(cli::command("snapshot status").arg(&url), b"").await;
            ensure(ran.stdout.starts_with(prefix), ran)
        })
        .await;
    };
    wait_for_archive("revision ").await;

    let mut revision = 0;
    for round in 1..ROUNDS {
        revision = write(&client, round).await.expect("the release supports them");
    }
    wait_for_archive(&format!("revision {revision},")).await;
    archiver.signal(Signal::TERM);
    assert!(poll::until_exit(&mut archiver, STOP_LIMIT).await.success(), "{}", archiver.output());

    let listed = list(&client).await;
    ClusterContents { revision, listed, ..ClusterContents::default() }.save(&cluster);
    run(tar(&cluster, "-czf", release, ARCHIVE).args([EXPECTED, ARCHIVE]));
}

/// Writes the keys of one round. Returns the last revision, or `None` if the release does not
/// support the extensions.
pub(super) async fn write(client: &Client, round: usize) -> Option<u64> {
    let key = |name: &str| key(round, name);
    let put = |name: &str| PutRequest::new(key(name), "v");
    let add = |amount: i64| AddRequest::new(key("counter"), amount);
    let counter = || Compare::number(key("counter"));
    let txn = async |request: TxnRequest| client.txn(request).await.expect("the server serves");

    match client.add(key("counter"), 7).await {
        Err(error) if error.is_unsupported() => return None,
        added => assert_eq!(added, Ok(7)),
    }
    txn(TxnRequest::new().when(counter().equals(7)).then(add(-9))).await;
    txn(TxnRequest::new().when(counter().greater_than(-1)).otherwise(add(44))).await;

    client.set_with_ttl(key("session"), "v", TTL).await.expect("the server serves");
    client.add(key("session"), 1).await.expect_err("the value is not a number");

    let creations = TxnRequest::new()
        .then(AddRequest::new(key("limit"), 1).with_ttl(TTL))
        .then(put("copied").with_ttl(TTL).with_remaining_ttl(REMAINING).with_version(77))
        .then(put("renewed").with_ttl(TTL).with_remaining_ttl(REMAINING))
        .then(put("shared").with_ttl(TTL))
        .then(put("deleted").with_ttl(TTL))
        .then(put("overwritten").with_ttl(TTL))
        .then(put("versioned").with_version(1 << 40));
    txn(creations).await;
    txn(TxnRequest::new().then(RenewRequest::new(key("renewed")))).await;

    // Make one key lease ordinary, and orphan two.
    let shared = read(client, &key("shared"), 0).await.lease;
    let changes = TxnRequest::new()
        .then(put("sharing").lease(shared))
        .then(DeleteRangeRequest::new(key("deleted")))
        .then(PutRequest::new(key("overwritten"), "plain"));
    Some(txn(changes).await.revision())
}

/// Checks everything that [`write()`] has written, if the fixture has it. The store must have its
/// history. The checks write and compact, so they must be the last ones of a test.
pub(super) async fn check(client: &Client, expected: &ClusterContents) {
    if !expected.has_extensions {
        return;
    }

    for round in 0..ROUNDS {
        for (name, recorded) in [("copied", REMAINING), ("renewed", TTL)] {
            let left = client.ttl(key(round, name)).await.expect("the key exists");
            let is_close = left.is_some_and(|left| left.abs_diff(recorded) < REMAINING / 2);
            assert!(is_close, "{name} of round {round} has {left:?} left");
        }
    }
    check_live_keys(client).await;
    check_orphaned_leases(client).await;
}

/// Checks the live keys and their leases, and that renewals and adds continue from them. An
/// archive, and a restore that drops the history, keep only this much.
pub(super) async fn check_live_keys(client: &Client) {
    for round in 0..ROUNDS {
        for (name, value, version, belongs_to_key) in KEYS {
            let key = key(round, name);
            let pair = read(client, &key, 0).await;
            assert_eq!((&pair.value[..], pair.version), (value.as_bytes(), version), "{key}");

            let times = lease_times(client, pair.lease).await;
            assert_eq!(times.map(|times| times.belongs_to_key), belongs_to_key, "{key}");
            assert_eq!(client.renew_key(&key).await, Ok(belongs_to_key.map(|_| TTL)), "{key}");
        }
        assert_eq!(client.get(key(round, "deleted")).await, Err(Error::NotFound));
        assert_eq!(client.add(key(round, "counter"), 1).await, Ok(43));
    }
}

/// Checks that an orphaned lease still recognizes its key, and that a compaction drops one.
async fn check_orphaned_leases(client: &Client) {
    // A recording compacts the first round.
    for round in 1..ROUNDS {
        let [deleted, overwritten] = ["deleted", "overwritten"].map(|name| key(round, name));
        let orphaned_at = read(client, &overwritten, 0).await.revision();
        let returning = read(client, &deleted, orphaned_at - 1).await.lease;
        let dropped = read(client, &overwritten, orphaned_at - 1).await.lease;
        let belongs_to_key =
            async |id: i64| lease_times(client, id).await.map(|times| times.belongs_to_key);

        client.set_with_lease(deleted, "v", returning).await.expect("the lease exists");
        client.compact(orphaned_at - 1).await.expect("the revision exists");
        assert_eq!(belongs_to_key(dropped).await, Some(true), "round {round}");

        client.compact(orphaned_at).await.expect("the revision exists");
        assert_eq!(belongs_to_key(dropped).await, None, "round {round}");
        assert_eq!(belongs_to_key(returning).await, Some(true), "round {round}");
    }
}

fn key(round: usize, name: &str) -> String {
    format!("extended/{round}/{name}")
}

/// Reads a key that exists at `revision`, which is the current one if it is 0.
async fn read(client: &Client, key: &str, revision: u64) -> KeyValue {
    let found = client.range(RangeRequest::new(key).at_revision(revision)).await;
    found.expect("the server serves").kvs.pop().unwrap_or_else(|| panic!("{key} is missing"))
}

async fn lease_times(client: &Client, id: i64) -> Option<LeaseTimes> {
    client.lease_ttls(&[id]).await.expect("the server serves").pop().flatten()
}
