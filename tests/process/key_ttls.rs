//! Tests that keys with a TTL keep it in backups, archives and exports, and after an undo.

use std::ops::RangeInclusive;
use std::process::Stdio;
use std::time::Duration;

use mokv::backup::{BackupFormat, save};
use mokv::store::{LEASE_BYTES, Store};
use mokv::types::{ClusterId, SnapshotMeta, StoreFormat};
use mokv_client::{Client, DeleteRangeRequest, PutRequest, TxnRequest};
use mokv_test_support::backup::start_from;
use mokv_test_support::cli::{self, CommandResult};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use serde_json::Value;
use tokio::process::{Child, Command};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const HOUR: Duration = Duration::from_hours(1);
/// The number of keys that `put_sessions` writes. They need several batches of an import.
const SESSIONS: usize = 300;
/// The seconds that a key from `session` has left during a test.
const SHORTENED: RangeInclusive<u64> = 400..=600;
/// The seconds that a key has left during a test, after its TTL of an hour has started again.
const RESTARTED: RangeInclusive<u64> = 3400..=3600;

fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = cli::command(line);
    command.current_dir(cluster.directory()).env("MOKV_ENDPOINTS", &cluster.nodes[0].rpc_addr);
    command
}

async fn run(cluster: &Cluster, line: &str) -> CommandResult {
    cli::run(&mut command(cluster, line), b"").await
}

/// Returns the put of a key with a TTL of an hour, of which `remaining_s` are left.
fn session(key: &str, remaining_s: u64) -> PutRequest {
    PutRequest::new(key, "v").with_ttl(HOUR).with_remaining_ttl(Duration::from_secs(remaining_s))
}

async fn put_sessions(client: &Client) -> TestResult {
    for hundred in 0..SESSIONS / 100 {
        let puts = (0..100).map(|number| session(&format!("s/{hundred}{number:02}"), 600));
        client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
    }
    Ok(())
}

/// Returns the lease of each key with the prefix.
async fn leases_of(client: &Client, prefix: &str) -> TestResult<Vec<i64>> {
    Ok(client.get_prefix(prefix).await?.iter().map(|pair| pair.lease).collect())
}

/// Returns the number of keys with the prefix that have their own TTL of an hour, with a remaining
/// time in `seconds`.
async fn count_sessions(
    client: &Client,
    prefix: &str,
    seconds: RangeInclusive<u64>,
) -> TestResult<usize> {
    let found = client.lease_ttls(&leases_of(client, prefix).await?).await?;
    let own = found.iter().flatten().filter(|times| times.belongs_to_key && times.granted == HOUR);
    Ok(own.filter(|times| seconds.contains(&times.remaining.as_secs())).count())
}

/// Starts an archiver, and waits for its first base backup.
async fn start_archiver(cluster: &Cluster) -> TestResult<Child> {
    let archiver = command(cluster, "archive run archive").stderr(Stdio::null()).spawn()?;
    until_archived(cluster).await?;
    Ok(archiver)
}

/// Writes a key, waits until the archive has it, and returns its revision.
async fn until_archived(cluster: &Cluster) -> TestResult<u64> {
    let revision = cluster.client().set("other", "").await?;
    poll::until("the archive has the revision", READY_LIMIT, async || {
        let ran = run(cluster, &format!("export --from archive --at {revision}")).await;
        ensure(ran.code == Some(0), ran.stderr)
    })
    .await;
    Ok(revision)
}

async fn restore(cluster: &mut Cluster, name: &str) {
    cluster.kill_all();
    let file = cluster.directory().join(name).display().to_string();
    start_from(cluster, &file, &[]).await;
}

#[tokio::test]
async fn a_restore_has_the_ttls_of_the_live_keys_and_no_other_lease() -> TestResult {
    let mut cluster = Cluster::start(1).await.with_long_timeouts();
    let mut archiver = start_archiver(&cluster).await?;
    let client = cluster.client();
    put_sessions(&client).await?;
    client.set_with_ttl("deleted", "v", HOUR).await?;
    client.delete("deleted").await?;
    until_archived(&cluster).await?;
    archiver.kill().await?;
    run(&cluster, "snapshot save b.mokv").await.ok();
    run(&cluster, "snapshot convert b.mokv b.db").await.ok();

    for (name, seconds) in [("b.mokv", SHORTENED), ("b.db", RESTARTED), ("archive", RESTARTED)] {
        restore(&mut cluster, name).await;
        let client = cluster.client();
        assert_eq!(count_sessions(&client, "s/", seconds).await?, SESSIONS, "{name}");
        assert_eq!(client.lease_count().await?, SESSIONS as u64, "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn an_import_gives_each_key_its_ttl_and_its_remaining_time() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    put_sessions(&client).await?;
    run(&cluster, "export live.jsonl").await.ok();
    run(&cluster, "snapshot save b.mokv").await.ok();
    run(&cluster, "export saved.jsonl --from b.mokv").await.ok();

    for file in ["live.jsonl", "saved.jsonl"] {
        client.delete_prefix("s/").await?;
        assert_eq!(run(&cluster, &format!("import {file}")).await.ok(), format!("{SESSIONS}\n"));
        assert_eq!(count_sessions(&client, "s/", SHORTENED).await?, SESSIONS, "{file}");
    }

    let imported = leases_of(&client, "s/").await?;
    run(&cluster, "import live.jsonl").await.says(0, "had their value already, and still expire");
    assert_eq!(leases_of(&client, "s/").await?, imported);
    assert_eq!(client.renew_key("s/000").await?, Some(HOUR));
    Ok(())
}

#[tokio::test]
async fn an_import_grants_ordinary_leases_until_the_upgrade_is_finalized() -> TestResult {
    let mut cluster = Cluster::start(1).await.with_long_timeouts();
    put_sessions(&cluster.client()).await?;
    run(&cluster, "export keys.jsonl").await.ok();

    let mut store = Store::new(0, 1);
    store.replay(mokv::types::Command::Upgrade(StoreFormat::AUTOMATIC));
    let mut file = std::fs::File::create(cluster.directory().join("old.mokv"))?;
    save(&mut store, ClusterId(1), SnapshotMeta::default(), BackupFormat::Mokv, &mut file)?;
    restore(&mut cluster, "old.mokv").await;

    run(&cluster, "import keys.jsonl").await.says(0, "gets an ordinary lease");
    let client = cluster.client();
    let found = client.lease_ttls(&leases_of(&client, "s/").await?).await?;
    let ordinary = found.iter().flatten().filter(|times| !times.belongs_to_key);
    assert_eq!(
        ordinary.filter(|times| SHORTENED.contains(&times.granted.as_secs())).count(),
        SESSIONS
    );
    Ok(())
}

#[tokio::test]
async fn an_undo_gives_keys_their_old_leases_and_deletes_a_key_created_with_a_version() -> TestResult
{
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let puts = ["s/deleted", "s/other-ttl", "s/same-ttl"].map(|key| session(key, 600));
    client.txn(puts.into_iter().fold(TxnRequest::new(), TxnRequest::then)).await?;
    let leases = leases_of(&client, "s/").await?;

    let mistake = TxnRequest::new()
        .then(DeleteRangeRequest::new("s/deleted"))
        .then(PutRequest::new("s/new", "bad").with_version(5))
        .then(PutRequest::new("s/other-ttl", "bad").with_ttl(2 * HOUR))
        .then(PutRequest::new("s/same-ttl", "bad").with_ttl(HOUR));
    let revision = client.txn(mistake).await?.revision();
    assert_eq!(
        run(&cluster, &format!("undo --revision {revision} --yes")).await.ok(),
        "create\ts/deleted\tv\ndelete\ts/new\t\nupdate\ts/other-ttl\tv\nupdate\ts/same-ttl\tv\n"
    );

    // The compaction drops only the lease that the mistake has created.
    client.compact(client.set("other", "").await?).await?;
    assert_eq!((leases_of(&client, "s/").await?, client.lease_count().await?), (leases, 3));
    assert_eq!(count_sessions(&client, "s/", SHORTENED).await?, 2);
    Ok(())
}

#[tokio::test]
async fn after_a_compaction_an_undo_gives_only_the_time_that_an_archive_proves() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    client.txn(TxnRequest::new().then(session("s/in-base", 600))).await?;
    let _archiver = start_archiver(&cluster).await?;
    for key in ["s/in-log", "s/single"] {
        client.txn(TxnRequest::new().then(session(key, 600))).await?;
    }
    let base = client.txn(TxnRequest::new().then(session("s/short", 2))).await?.revision();
    client.delete("s/single").await?;
    client.delete_prefix("s/").await?;
    run(&cluster, "snapshot save b.mokv").await.ok();
    client.compact(until_archived(&cluster).await?).await?;
    assert_eq!(client.lease_count().await?, 0);

    let undo = format!("undo --prefix s/ --to {base} --yes --from");
    run(&cluster, &format!("{undo} b.mokv")).await.says(1, "4 keys were skipped");

    let ran = run(&cluster, &format!("{undo} archive")).await;
    ran.says(1, "3 keys get a new lease");
    assert_eq!(
        ran.stdout,
        "create\ts/in-base\tv\ncreate\ts/in-log\tv\nskip\ts/short\tlease ended\ncreate\ts/single\tv\n"
    );
    assert_eq!(count_sessions(&client, "s/", SHORTENED).await?, 3);
    run(&cluster, &format!("{undo} archive")).await.says(1, "nothing was written");
    Ok(())
}

#[tokio::test]
async fn du_counts_the_lease_of_a_deleted_key_as_history() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let usage = async || -> TestResult<[Option<u64>; 2]> {
        let json: Value = run(&cluster, "du -o json").await.ok().parse()?;
        Ok(["lease_bytes", "history_bytes"].map(|name| json[name].as_u64()))
    };
    let bytes = (SESSIONS * LEASE_BYTES) as u64;

    put_sessions(&client).await?;
    let [leases, history] = usage().await?;
    assert!(leases == Some(bytes) && history < Some(bytes), "{leases:?} {history:?}");

    client.delete_prefix("s/").await?;
    let [leases, history] = usage().await?;
    assert!(leases == Some(0) && history > Some(bytes), "{leases:?} {history:?}");
    Ok(())
}
