//! Opens the data directories and backups of each release, and compares every key and revision.
//!
//! Each fixture is a tarball with the data directory `node-0` or the file `backup.mokv`, and with
//! `expected.json`, which has the responses of the released server.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use mokv::service::Method;
use mokv_client::etcdserverpb::kv_client::KvClient;
use mokv_client::etcdserverpb::lease_client::LeaseClient;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::{self as pb, CompactionRequest, DeleteRangeRequest, RangeRequest};
use mokv_client::{Client, prefix_end};
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, STOP_LIMIT, client_of};
use mokv_test_support::files::count_snapshots;
use mokv_test_support::fixtures::start_from;
use mokv_test_support::{auth, poll};
use rustix::process::Signal;
use tokio::task::JoinHandle;

use super::contents::{
    ClusterContents, EXPECTED, ROUNDS, fill_log, if_missing, list, put, quotas_and_owners, tar,
    unpack, url, write_format_5_commands, write_leases,
};
use super::{
    FIRST, FIRST_IMPORT, SECOND, UNRELEASED, V0_3, V0_12, extensions, locks, members, releases, run,
};

/// The fixtures of data directories: stopped without a snapshot, stopped with one, and killed after
/// a restart and several snapshots.
const DIRECTORIES: [(&str, usize); 3] = [("log", 0), ("snapshot", 1), ("killed", 2)];
const BACKUP: &str = "backup.mokv";

#[tokio::test]
async fn released_data_directories_open_and_take_writes() {
    for release in releases() {
        for (name, _) in DIRECTORIES {
            let (mut cluster, expected) = unpack(&release, name);
            let client = start(&mut cluster).await;
            check_and_disable_auth(&cluster, &expected).await;
            compare(&cluster, &expected).await;
            let revision = client.set("new", "value").await.expect("the server takes writes");
            assert!(revision > expected.revision);
            cluster.kill(0);
            let client = start(&mut cluster).await;
            assert_eq!(client.get("new").await.expect("it is durable").revision, revision);
            client.delete("new").await.expect("the server takes writes");
            compare(&cluster, &expected).await;
            assert_eq!(members::reserved(&cluster.nodes[0].rpc_addr).await, expected.reserved);
            pass_locks_on(&cluster, &expected).await;
            extensions::check(&client, &expected).await;
        }
    }
}

#[tokio::test]
async fn a_released_import_keeps_a_key_that_one_revision_deleted_and_put() {
    for is_backup in [false, true] {
        let (mut cluster, expected) = unpack(FIRST_IMPORT, "imported");
        let data_dir = cluster.nodes[0].data_dir.clone();
        if is_backup {
            fs::remove_dir_all(&data_dir).expect("it was unpacked");
            restore_and_compare(&mut cluster, &expected).await;
        } else {
            start(&mut cluster).await;
            compare(&cluster, &expected).await;
        }
        let client = client_of(&cluster, 0);
        let present = keys_at(&client, expected.revision).await;
        // Overwrite `b` after the revision that will be compacted, so that the compaction must keep
        // a version that is not the key's newest.
        client.set("z", "value").await.expect("the server takes writes");
        let compacted = client.delete("z").await.expect("the server takes writes").revision;
        let revision = client.set("b", "later").await.expect("the server takes writes");
        let history = [(compacted, present), (revision, keys_at(&client, revision).await)];
        let history = history.map(|(at, keys)| (at, keys.expect("it is not compacted"))).into();
        let listed = list(&client).await;
        let leases = leases(&cluster).await;
        let expected = ClusterContents { revision, listed, history, leases, ..expected };
        compact(&cluster, compacted).await;
        compare(&cluster, &expected).await;
        // Replaying the log frees all compacted versions, and so does a backup of the directory.
        // Both must keep the same contents.
        cluster.kill(0);
        start(&mut cluster).await;
        compare(&cluster, &expected).await;
        cluster.kill(0);
        fs::remove_file(cluster.directory().join(BACKUP)).expect("it was unpacked");
        run(snapshot(&cluster, "save").arg("--data-dir").arg(&data_dir));
        fs::remove_dir_all(&data_dir).expect("it was a member");
        restore_and_compare(&mut cluster, &expected).await;
    }
}

#[tokio::test]
async fn released_data_directories_are_saved_as_backups() {
    for release in releases() {
        for (name, _) in DIRECTORIES {
            let (mut cluster, expected) = unpack(&release, name);
            run(snapshot(&cluster, "save").arg("--data-dir").arg(&cluster.nodes[0].data_dir));
            if name == "killed" {
                // A salvage must work without the identity file, and still recover all data.
                fs::remove_file(cluster.directory().join(BACKUP)).expect("it was saved");
                fs::remove_file(cluster.nodes[0].data_dir.join("identity")).expect("it exists");
                let mut salvage = snapshot(&cluster, "save");
                run(salvage.args(["--salvage", "--data-dir"]).arg(&cluster.nodes[0].data_dir));
            }
            fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("it was unpacked");
            restore_and_compare(&mut cluster, &expected).await;
        }
    }
}

#[test]
fn doctor_reports_the_format_of_released_data() {
    for release in releases() {
        let (wal, snapshot) = match &*release {
            FIRST => (1, 1),
            SECOND => (2, 2),
            FIRST_IMPORT => (2, 3),
            V0_3 => (2, 4),
            V0_12 => (4, 6),
            UNRELEASED => (5, 7),
            _ => (3, 5),
        };
        let (cluster, _) = unpack(&release, "snapshot");
        let report = run(Command::new(mokv())
            .args(["doctor", "--config-file"])
            .arg(&cluster.nodes[0].config));
        let line = format!("data format: WAL version {wal}, snapshot version {snapshot}; intact");
        assert!(report.contains(&line), "{report}");
    }
}

#[tokio::test]
async fn released_backups_are_restored() {
    for release in releases().iter().filter(|release| *release != FIRST) {
        let (mut cluster, expected) = unpack(release, "backup");
        restore_and_compare(&mut cluster, &expected).await;
    }
}

#[tokio::test]
async fn backups_of_every_format_are_restored_with_a_bump() {
    for release in releases() {
        let (mut cluster, expected) =
            unpack(&release, if release == FIRST { "snapshot" } else { "backup" });
        if release == FIRST {
            run(snapshot(&cluster, "save").arg("--data-dir").arg(&cluster.nodes[0].data_dir));
            fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("it was unpacked");
        }
        run(snapshot(&cluster, "restore").arg("--config-file").arg(&cluster.nodes[0].config));
        let client = start(&mut cluster).await;
        check_and_disable_auth(&cluster, &expected).await;
        assert_eq!(list(&client).await, expected.listed);
        assert_eq!(keys_at(&client, expected.revision + 999).await, None);
        assert!(client.set("new", "value").await.expect("it serves") > expected.revision + 1000);
        if expected.has_extensions {
            extensions::check_live_keys(&client).await;
        }
    }
}

async fn restore_and_compare(cluster: &mut Cluster, expected: &ClusterContents) {
    let status = run(&mut snapshot(cluster, "status"));
    assert!(status.starts_with(&format!("revision {},", expected.revision)), "{status}");
    let flags = ["--bump-revision=0", "--config-file"];
    run(snapshot(cluster, "restore").args(flags).arg(&cluster.nodes[0].config));
    let client = start(cluster).await;
    check_and_disable_auth(cluster, expected).await;
    compare(cluster, expected).await;
    extensions::check(&client, expected).await;
}

/// Checks the users, if there are any, and then disables access control.
async fn check_and_disable_auth(cluster: &Cluster, expected: &ClusterContents) {
    if expected.has_users {
        let addr = &cluster.nodes[0].rpc_addr;
        auth::assert_auth_enforced(addr, &auth::login(addr, "alice").await).await;
        auth::disable(addr).await;
    }
}

/// Checks that each queued candidate gets its lock in order, with its existing key.
async fn pass_locks_on(cluster: &Cluster, expected: &ClusterContents) {
    let client = client_of(cluster, 0);
    let addr = &cluster.nodes[0].rpc_addr;
    for (name, queue) in &expected.locks {
        for (at, lease) in queue.iter().enumerate() {
            let key = locks::lock(addr, "", name, *lease).await.expect("the lease exists");
            assert_eq!(locks::queue(&client, name).await.0, queue[at..]);
            locks::unlock(addr, "", key).await;
        }
        assert!(locks::queue(&client, name).await.0.is_empty());
    }
}

/// Writes two entries as a user while access control is on: a permitted put and a denied one.
async fn write_as_user(addr: &str, round: usize) {
    if round == 0 {
        auth::add_users(addr).await;
    }
    auth::enable(addr).await;
    let alice = auth::login(addr, "alice").await;
    assert_eq!(auth::put(addr, &alice, &format!("app/{round}")).await, None);
    auth::send(
        addr,
        Method::LeaseGrant,
        &alice,
        pb::LeaseGrantRequest { id: 100 + round as i64, ttl: 3600 },
    )
    .await;
    auth::assert_lease_is_rejected(addr, &alice, 3 * round as i64 + 1).await;
    auth::disable(addr).await;
}

async fn compare(cluster: &Cluster, expected: &ClusterContents) {
    let client = &client_of(cluster, 0);
    assert_eq!(leases(cluster).await, expected.leases);
    assert_eq!(list(client).await, expected.listed);
    assert_eq!(quotas_and_owners(client).await, expected.shares);
    for (revision, keys) in &expected.history {
        assert_eq!(keys_at(client, *revision).await.as_ref(), Some(keys), "revision {revision}");
    }
    if let Some(first) = expected.history.keys().next() {
        assert_eq!(keys_at(client, first - 1).await, None, "the compaction is kept");
    }
}

fn snapshot(cluster: &Cluster, verb: &str) -> Command {
    let mut command = Command::new(mokv());
    command.args(["snapshot", verb]).arg(cluster.directory().join(BACKUP));
    command
}

async fn start(cluster: &mut Cluster) -> Client {
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    client_of(cluster, 0)
}

/// Returns a line for each key at `revision`, or `None` if that is compacted.
async fn keys_at(client: &Client, revision: u64) -> Option<Vec<String>> {
    let key = "\0".into();
    let range_end = "\0".into();
    let revision = revision.cast_signed();
    let request = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
    let pairs = match client.range(request).await {
        Err(error) if error.to_string().contains("compacted") => return None,
        response => response.expect("the server serves").kvs,
    };
    let lines = pairs.iter().map(|pair| {
        let key = pair.key.escape_ascii();
        let value = pair.value.escape_ascii();
        let at = pair.mod_revision;
        let created = pair.create_revision;
        let version = pair.version;
        format!("{key} = {value} at {at}, created at {created}, version {version}")
    });
    Some(lines.collect())
}

/// Leaves a forwarded batch in the log of the only member. Returns its revision.
async fn write_through_a_follower(cluster: &mut Cluster) -> u64 {
    let follower = cluster.add_node();
    cluster.start_node(follower);
    cluster.wait_for_voters(&[0, follower]).await;
    let client = client_of(cluster, follower);
    let revision = client.set("forwarded", "by a follower").await.expect("the cluster serves");
    client.leave(&cluster.nodes[follower].rpc_addr, true).await.expect("it may leave");
    poll::until_exit(&mut cluster.take_process(follower), STOP_LIMIT).await;
    revision
}

/// Writes the fixtures of a release.
pub(super) async fn record(release: &str) {
    let has_history = release != FIRST;
    let has_leases = has_history && release != SECOND;
    for (name, snapshots) in DIRECTORIES {
        let mut cluster = Cluster::start(1).await;
        let mut client = client_of(&cluster, 0);
        let mut revision = 0;
        let mut queues = BTreeMap::new();
        let mut reserved = Vec::new();
        let mut has_extensions = false;
        if has_leases && release != FIRST_IMPORT {
            members::reserve(&cluster.nodes[0].rpc_addr).await;
            reserved = members::reserved(&cluster.nodes[0].rpc_addr).await;
        }
        for round in 0..ROUNDS {
            let mut waiter = None;
            if has_leases {
                write_leases(&cluster, round as i64).await;
                write_as_user(&cluster.nodes[0].rpc_addr, round).await;
                waiter = Some(write_locks(&cluster, format!("lock/{round}")).await);
            }
            write_format_5_commands(&client, round).await;
            has_extensions = extensions::write(&client, round).await.is_some();
            revision = write_keys(&client, round).await;
            if has_history {
                revision = write_transactions(&client, round).await;
                // Compact only a third, so that revisions from before the last snapshot remain in
                // the history.
                compact(&cluster, revision / 3).await;
            }
            while round == 1 && count_snapshots(&cluster.nodes[0].data_dir) < snapshots {
                fill_log(&client, has_history).await;
            }
            let is_killed = round == 1 && name == "killed";
            if is_killed {
                cluster.kill(0);
                client = start(&mut cluster).await;
            }
            // A cancelled call leaves the lock's queue. A call whose member was killed stays in it.
            if let Some((lock, mut queue, call)) = waiter {
                call.abort();
                queue.pop_if(|_| !is_killed);
                revision = locks::wait_for_queue(&client, &lock, &queue).await;
                queues.insert(lock, queue);
            }
        }
        if has_leases && release != FIRST_IMPORT {
            revision = write_through_a_follower(&mut cluster).await;
        }
        let leases = if has_leases { leases(&cluster).await } else { Vec::new() };
        let has_users = has_leases;
        let contents = ClusterContents {
            revision,
            leases,
            has_users,
            locks: queues,
            reserved,
            has_extensions,
            ..ClusterContents::default()
        };
        write_expected(&cluster, contents, has_history).await;
        if has_users {
            auth::enable(&cluster.nodes[0].rpc_addr).await;
        }
        cluster.stop(0, if name == "killed" { Signal::KILL } else { Signal::TERM }).await;
        if has_history && name == "snapshot" {
            run(snapshot(&cluster, "save").arg("--data-dir").arg(&cluster.nodes[0].data_dir));
            run(tar(&cluster, "-czf", release, "backup").args([EXPECTED, BACKUP]));
        }
        run(&mut pack(&cluster, release, name));
    }
}

/// Writes a fixture with the data directory that an import of an etcd snapshot created, and with a
/// backup of it.
pub(super) async fn record_import() {
    let mut cluster = start_from("repeated", "").await;
    let revision = client_of(&cluster, 0).set("new", "value").await.expect("it takes writes");
    let contents =
        ClusterContents { revision, leases: leases(&cluster).await, ..ClusterContents::default() };
    write_expected(&cluster, contents, true).await;
    run(snapshot(&cluster, "save").arg("--endpoints").arg(&cluster.nodes[0].rpc_addr));
    cluster.kill(0);
    run(pack(&cluster, FIRST_IMPORT, "imported").arg(BACKUP));
}

/// Adds the cluster's keys to `contents`, and writes the result to `expected.json`.
async fn write_expected(cluster: &Cluster, mut contents: ClusterContents, has_history: bool) {
    let client = client_of(cluster, 0);
    for at in (1..=contents.revision).filter(|_| has_history) {
        contents.history.extend(keys_at(&client, at).await.map(|keys| (at, keys)));
    }
    (contents.listed, contents.shares) = (list(&client).await, quotas_and_owners(&client).await);
    contents.save(cluster);
}

/// Returns the `tar` command that packs the data directory of a stopped member.
fn pack(cluster: &Cluster, release: &str, name: &str) -> Command {
    // Segments are mostly zeros, which a sparse archive leaves out.
    run(Command::new("find")
        .arg(&cluster.nodes[0].data_dir)
        .args("-type f -exec fallocate --dig-holes {} ;".split(' ')));
    let mut command = tar(cluster, "-cSzf", release, name);
    command.args([EXPECTED, "node-0"]);
    command
}

/// Wins an election, and fills a lock's queue with a holder, a key in the layout of etcd's client
/// library, and a waiting call. Returns the name of the lock, the leases in its queue, and the
/// waiting call.
async fn write_locks(cluster: &Cluster, name: String) -> (String, Vec<i64>, JoinHandle<()>) {
    let client = client_of(cluster, 0);
    let addr = cluster.nodes[0].rpc_addr.clone();
    let grant = async || client.grant(Duration::from_hours(1)).await.expect("it serves").id;
    let queue @ [holder, library, waiter] = [grant().await, grant().await, grant().await];
    locks::campaign(&addr, &format!("election/{name}"), holder).await;
    let released = locks::lock(&addr, "", &name, waiter).await.expect("the lock is free");
    locks::unlock(&addr, "", released).await;
    locks::lock(&addr, "", &name, holder).await.expect("the lock is free");
    let key = format!("{name}/{library:x}");
    client.set_with_lease(key, "", library).await.expect("the lease exists");
    let lock = name.clone();
    let call = tokio::spawn(async move { drop(locks::lock(&addr, "", &lock, waiter).await) });
    locks::wait_for_queue(&client, &name, &queue).await;
    (name, queue.into(), call)
}

/// Creates, overwrites and deletes single keys. Returns the last revision.
async fn write_keys(client: &Client, round: usize) -> u64 {
    let set = async |key: &str, value: &[u8]| {
        client.set(key, value.to_vec()).await.expect("the server takes writes")
    };
    for number in 0..5 {
        set(&format!("key/{round}/{number}"), format!("value {number}").as_bytes()).await;
    }
    // Write concurrently, so that several writes share one log entry.
    tokio::join!(set("empty", b""), set("binary", b"\0\xff\n"), set("mökv", b"text"));
    set(&format!("long/{round}"), &[b'x'; 5000]).await;
    for key in [&format!("key/0/{round}"), "missing", "again"] {
        client.delete(key).await.expect("the server takes writes");
    }
    set("again", round.to_string().as_bytes()).await
}

/// Runs both branches of a transaction, a nested one, and deletes of a small and a large range.
/// Returns the last revision.
async fn write_transactions(client: &Client, round: usize) -> u64 {
    let put = |key: &str| put(key, round.to_string().into());
    let delete = |prefix: &str| {
        let key = prefix.to_owned().into();
        let range_end = prefix_end(prefix.as_bytes());
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let always = |requests| if_missing("missing", requests, vec![]);
    let many = |part| always((0..100).map(|at| put(&format!("many/{part}/{at}"))).collect());
    let nested = Request::RequestTxn(if_missing("once", vec![put("never")], vec![put("nested")]));
    let mut revision = 0;
    for request in [
        if_missing("once", vec![put("once"), put("txn/a")], vec![put("txn/b"), delete("txn/a")]),
        always(vec![nested, put("few/1"), put("few/2")]),
        many(0),
        many(1),
        always(vec![delete("many/")]),
        always(vec![delete("nothing/")]),
        always(vec![delete("few/"), put("many/0/7")]),
    ] {
        let response = client.txn(request).await.expect("the server takes transactions");
        revision = response.header.expect("a response has a header").revision;
    }
    revision.cast_unsigned()
}

/// Returns a sorted line for each lease.
async fn leases(cluster: &Cluster) -> Vec<String> {
    let mut client = LeaseClient::connect(url(cluster)).await.expect("the server serves");
    let list = client.lease_leases(pb::LeaseLeasesRequest {}).await.expect("the server serves");
    let mut lines = Vec::new();
    for pb::LeaseStatus { id } in list.into_inner().leases {
        let lease = client
            .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true })
            .await
            .expect("the server serves")
            .into_inner();
        lines.push(format!(
            "{id} for {} s: {}",
            lease.granted_ttl,
            lease.keys.join(&b' ').escape_ascii()
        ));
    }
    lines.sort_unstable();
    lines
}

async fn compact(cluster: &Cluster, revision: u64) {
    let client = KvClient::connect(url(cluster)).await;
    let request = CompactionRequest { revision: revision.cast_signed(), physical: false };
    client.expect("the server serves").compact(request).await.expect("the revision exists");
}
