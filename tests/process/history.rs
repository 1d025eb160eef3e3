//! Tests `mokv history` on a cluster and a backup, and commands that read a large revision.

use std::process::Stdio;

use mokv_client::{Credentials, Keys, PutRequest, TxnRequest, WatchCreateRequest, WatchError};
use mokv_test_support::auth;
use mokv_test_support::cli::{self, NOT_FOUND};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::memory::status_bytes;
use mokv_test_support::poll::{self, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

type TestResult = Result<(), Box<dyn std::error::Error>>;

#[tokio::test]
async fn a_history_has_each_kept_version_and_says_how_far_back_it_reaches() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    client.set("k", "one").await?;
    client.set("k2", "other").await?;
    client.set("k", &b"\x1b\t\xff"[..]).await?;
    client.delete("k").await?;
    client.set("k", "again").await?;
    client.set("k2", "other").await?;
    let lines = [
        "2\tPUT\t1\tone\n",
        "4\tPUT\t2\t\\x1b\\t\\xff\n",
        "5\tDELETE\t0\t\n",
        "6\tPUT\t1\tagain\n",
    ];

    let all = cli::at(addr, "history k").await;
    all.says(0, "reaches back to revision 1; nothing was compacted");
    assert_eq!(all.stdout, lines.concat());
    let json = cli::at(addr, "history k -o json").await.ok();
    let expected = json!({
        "type": "PUT", "key": "k", "value": "Gwn/", "encoding": "base64", "revision": 4, "version": 2, "lease": null
    });
    assert_eq!(json.lines().nth(1).map(str::parse::<Value>).transpose()?, Some(expected));
    cli::at(addr, "history never").await.says(NOT_FOUND, "the key \"never\" has no version");
    cli::at(addr, "history ").await.says(2, "the key is empty");

    let backup = cluster.directory().join("backup.mokv");
    cli::at(addr, &format!("snapshot save {}", backup.display())).await.ok();

    // The first line is the version that the key had at the compaction, if it had one.
    for (compacted, first_line) in [(3, 0), (4, 1), (5, 3), (7, 3)] {
        client.compact(compacted).await?;
        let ran = cli::at(addr, "history k").await;
        ran.says(0, &format!("reaches back to revision {compacted}; earlier changes"));
        assert_eq!(ran.stdout, lines[first_line..].concat());
    }

    let saved = cli::at(addr, &format!("history k --from {}", backup.display())).await;
    saved.says(0, "the backup ends with revision 7");
    assert_eq!(saved.stdout, lines.concat());
    Ok(())
}

#[tokio::test]
async fn the_history_has_the_write_after_a_delete_beyond_the_history_limit() -> TestResult {
    let mut cluster = Cluster::empty().with_long_timeouts();
    cluster.settings = "history-bytes: 64KiB\n".to_owned();
    let cluster = cluster.grow(1).await;
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    client.set("k", "kept").await?;
    for hundred in 0..20 {
        let puts = (0..100).map(|n| PutRequest::new(format!("a/{hundred:0100}{n}"), "v"));
        client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
    }
    client.delete_prefix("a/").await?;

    poll::until("the member has forgotten the deletes of revision 23", READY_LIMIT, async || {
        let request = WatchCreateRequest::new(Keys::all()).start_revision(1);
        let next = client.watch(request).await.expect("it serves").next().await;
        ensure(next == Err(WatchError::Compacted { revision: 24 }), next.err())
    })
    .await;
    let idle = cli::at(addr, "history k").await;
    idle.says(0, "reaches back to revision 23;");
    assert_eq!(idle.stdout, "2\tPUT\t1\tkept\n");

    client.delete("k").await?;
    assert_eq!(cli::at(addr, "history k").await.ok(), "2\tPUT\t1\tkept\n24\tDELETE\t0\t\n");
    assert_eq!(cli::at(addr, "undo --list").await.ok(), "24\t0 puts\t1 deletes\tk\n");
    cli::at(addr, "undo --revision 23").await.says(1, "its history begins at 23;");
    Ok(())
}

#[tokio::test]
async fn a_history_continues_after_a_forced_recovery() -> TestResult {
    let mut cluster = Cluster::start(1).await.with_long_timeouts();
    cluster.client().set("k", "kept").await?;
    cluster.kill_all();
    let config = &cluster.nodes[0].config;
    std::fs::write(config, std::fs::read_to_string(config)? + "force-new-cluster: true\n")?;
    cluster.start_node(0);
    cluster.wait_until_ready().await;

    let addr = &cluster.nodes[0].rpc_addr;
    assert_eq!(cli::at(addr, "history k").await.ok(), "2\tPUT\t1\tkept\n");
    let first = cluster.client().set("k", "new").await?;
    let both = format!("2\tPUT\t1\tkept\n{first}\tPUT\t2\tnew\n");
    assert_eq!(cli::at(addr, "history k").await.ok(), both);
    assert_eq!(cli::at(addr, "undo --list").await.ok(), format!("{first}\t1 puts\t0 deletes\tk\n"));
    Ok(())
}

#[tokio::test]
async fn a_history_needs_only_the_permission_for_its_key() -> TestResult {
    let (cluster, addr) = auth::start(1, "").await;
    auth::enable(&addr).await;
    let root = cluster.client().with_credentials(Credentials::new("root", auth::PASSWORD));
    let revision = root.set("app/k", "v").await?;
    root.compact(root.set("other", "secret").await?).await?;

    let as_alice = format!("--user alice:{}", auth::PASSWORD);
    let own = cli::at(&addr, &format!("history app/k {as_alice}")).await;
    assert_eq!(own.ok(), format!("{revision}\tPUT\t1\tv\n"));
    let other = cli::at(&addr, &format!("history other {as_alice}")).await;
    assert_eq!((other.code, &*other.stdout), (Some(6), ""));
    Ok(())
}

#[tokio::test]
async fn commands_read_a_large_revision_in_parts() -> TestResult {
    const KEYS: usize = 64;
    const VALUE_BYTES: usize = 1 << 20;
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    for number in 0..KEYS {
        let put = PutRequest::new(format!("a/{number:02}"), vec![b'v'; VALUE_BYTES]);
        client.txn(TxnRequest::new().then(put)).await?;
    }
    client.delete_prefix("a/").await?;
    let revision = KEYS as u64 + 2;

    let request = WatchCreateRequest::new(Keys::all()).start_revision(revision).with_previous();
    let whole = client.watch(request.clone()).await?.next().await?;
    let mut history = client.history(request).await?;
    let mut parts = Vec::new();
    while let Some(part) = history.next_part().await? {
        parts.push(part);
    }
    assert!(whole.len() == KEYS && parts.len() == KEYS && parts.concat() == whole);

    let listed = cli::at(addr, "undo --list").await.ok();
    assert!(listed.ends_with(&format!("{revision}\t0 puts\t{KEYS} deletes\ta/00\n")), "{listed}");

    // Measure the watch's peak memory when it prints its first change. It must not have loaded the
    // whole revision by then.
    let peak_bytes = async |flags: &str| {
        let line = format!("watch a/ --prefix --revision {revision} --endpoints {addr}{flags}");
        let mut watch = cli::command(&line).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(watch.stdout.take().expect("it is a pipe")).lines();
        assert!(lines.next_line().await?.is_some_and(|line| line.contains("DELETE\ta/00")));
        std::io::Result::Ok(status_bytes(watch.id().expect("it runs"), "VmHWM:"))
    };
    let growth = peak_bytes(" --prev-kv").await?.saturating_sub(peak_bytes("").await?);
    assert!(growth < (KEYS * VALUE_BYTES / 2) as u64, "{growth} bytes");
    Ok(())
}
