//! Tests that a mistyped command destroys no keys, and that a failed command never exits with 0.

use std::process::Stdio;
use std::time::Duration;

use mokv_client::{PutRequest, TxnRequest};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

const USAGE: i32 = 2;
const HOUR: Duration = Duration::from_hours(1);

fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = cli::command(line);
    command.args(["--timeout=30s", "--endpoints", &cluster.nodes[0].rpc_addr]);
    command
}

async fn run(cluster: &Cluster, line: &str, input: &str) -> CommandResult {
    cli::run(&mut command(cluster, line), input.as_bytes()).await
}

/// Runs the command that an error message suggests, in a shell without environment variables.
async fn follow_advice(rejected: &CommandResult) {
    let advice = rejected.stderr.split('`').nth(1).expect(&rejected.stderr);
    let script = format!(r#"mokv() {{ "$MOKV" "$@"; }}; echo y | {advice}"#);
    let mut shell = cli::command_of("/bin/bash".as_ref(), ["-c", &script].into_iter());
    cli::run(shell.env("MOKV", mokv()), b"").await.ok();
}

#[tokio::test]
async fn a_likely_typo_changes_nothing_and_the_suggested_command_does_it_on_purpose() {
    let cluster = &Cluster::start(1).await;
    let keys = async || run(cluster, "list", "").await.ok();
    for key in ["app/item", "b", "item"] {
        run(cluster, &format!("set {key} v"), "").await.ok();
    }

    // Two consecutive spaces stand for an empty argument, as an unset shell variable would produce.
    for (mistyped_line, after_advice) in [
        ("set b", "app/item\tv\nb\t\nitem\tv\n"),
        ("set item - --if-revision 4 --ttl 1h", "app/item\tv\nb\t\nitem\t\n"),
        ("delete --prefix app/ item", "b\t\n"),
        ("undo --prefix  --to 3 --overwrite --yes", "app/item\tv\nb\tv\n"),
        ("delete --prefix ", ""),
    ] {
        let before = keys().await;
        let rejected = run(cluster, mistyped_line, "").await;
        rejected.says(USAGE, "nothing was");
        assert_eq!(keys().await, before, "{mistyped_line}");

        follow_advice(&rejected).await;
        assert_eq!(keys().await, after_advice, "{mistyped_line}");
    }
    for mistyped_line in ["delete --prefix", "delete --all b", "delete --all --prefix"] {
        run(cluster, mistyped_line, "").await.says(USAGE, "error: ");
    }
}

#[tokio::test]
async fn a_mistyped_auth_command_exposes_no_keys_and_prints_no_password() {
    let cluster = &Cluster::start(1).await;
    run(cluster, "role add app", "").await.ok();
    let permissions = async || run(cluster, "role get app -o plain", "").await.ok();

    let rejected = run(cluster, "role grant-permission app read  --prefix", "").await;
    rejected.says(USAGE, "the key is empty");
    assert_eq!(permissions().await, "");
    follow_advice(&rejected).await;
    assert_eq!(permissions().await, "app\tread\tall keys\n");
    run(cluster, "role revoke-permission app --all", "").await.ok();
    assert_eq!(permissions().await, "");

    for mistyped_line in ["user add ann hunter2", "user passwd ann hunter2", "user add :hunter2"] {
        let rejected = run(cluster, mistyped_line, "").await;
        assert!(
            rejected.code == Some(USAGE) && !rejected.stderr.contains("hunter2"),
            "{rejected:?}"
        );
    }
}

#[tokio::test]
async fn a_command_that_has_not_done_its_job_fails() {
    let cluster = &Cluster::start(1).await;
    let fenced = "create(\"lock\") = \"7\"\n\nput report done\n";
    let failed = run(cluster, "txn", fenced).await;
    assert_eq!((failed.code, &*failed.stdout), (Some(FAILED), "FAILURE\n"));
    assert_eq!(run(cluster, "txn", &format!("{fenced}\nget lock")).await.ok(), "FAILURE\n");
    for (text, cause) in [
        ("", "is empty"),
        ("\n\nput report done", "never run"),
        ("\ndel '' --prefix", "--from-key"),
    ] {
        run(cluster, "txn", text).await.says(USAGE, cause);
    }

    let without_input = command(cluster, "import").stdin(Stdio::null()).output().await.unwrap();
    assert_eq!(without_input.status.code(), Some(USAGE));
    assert_eq!(run(cluster, "import", "").await.ok(), "0\n");

    let id = run(cluster, "lease grant 1h", "").await.ok();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut renewals = command(cluster, &format!("lease keep-alive {}", id.trim()));
    assert_eq!(renewals.stdout(writer).status().await.unwrap().code(), Some(FAILED));
}

#[tokio::test]
async fn binary_keys_are_listed() {
    let cluster = &Cluster::start(1).await;
    let put = TxnRequest::new().then(PutRequest::new(b"ids/\x80", "v\n"));
    cluster.client().txn(put).await.unwrap();

    for line in ["get --prefix ids/", "get --prefix ids/ --stale", "list"] {
        assert_eq!(run(cluster, line, "").await.ok(), "ids/\\x80\tv\\n\n");
    }
    for (line, input) in [
        ("list -o json", ""),
        ("list --keys-only -o json", ""),
        ("txn -o json", "\nget ids/ --prefix"),
    ] {
        let json = run(cluster, line, input).await.ok();
        assert!(json.contains(r#""key":"aWRzL4A=""#) && json.contains("key_encoding"), "{json}");
    }
}

#[tokio::test]
async fn an_import_grants_one_lease_for_each_exported_one() {
    let cluster = &Cluster::start(1).await;
    let client = cluster.client();
    let mut leases = Vec::new();
    for keys in [&["a", "z"][..], &["b"]] {
        leases.push(client.grant(HOUR).await.unwrap().id);
        for key in keys {
            client.set_with_lease(*key, "v", *leases.last().unwrap()).await.unwrap();
        }
    }
    // The keys of the first lease are in different batches.
    let puts = (0..127).map(|number| PutRequest::new(format!("m{number:03}"), "v"));
    let revision =
        client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await.unwrap().revision();

    for (source, import) in [("export", "import"), ("list -o json", "import --if-absent")] {
        let lines = run(cluster, source, "").await.ok();
        assert_eq!(lines.matches(r#""ttl":"#).count(), 3);
        for id in leases {
            client.revoke(id).await.unwrap();
        }

        // Import twice. The second import must not grant any more leases.
        for _ in 0..2 {
            run(cluster, import, &lines).await.ok();
        }
        leases = client.leases().await.unwrap();
        let mut groups = Vec::new();
        for id in &leases {
            let mut lease = client.time_to_live(*id, true).await.unwrap();
            assert!((3000..=3600).contains(&lease.granted_ttl), "{lease:?}");
            lease.keys.sort();
            groups.push(lease.keys.concat());
        }
        groups.sort();
        assert_eq!(groups, [&b"az"[..], b"b"]);
    }

    let past = run(cluster, &format!("export --revision {revision}"), "").await.ok();
    let first: Value = serde_json::from_str(past.lines().next().unwrap()).unwrap();
    assert_eq!(first["ttl"], 0);
    client.delete_all().await.unwrap();
    let imported = run(cluster, "import", &past).await;
    imported.says(0, "skipped 3 keys whose lease has ended");
    assert_eq!(imported.stdout, "127\n");
}

#[tokio::test]
async fn a_key_whose_lease_ends_during_the_import_is_skipped() {
    let cluster = &Cluster::start(1).await;
    let client = cluster.client();
    let mut import = command(cluster, "import");
    let mut import = import.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();

    let line =
        |key: usize| format!(r#"{{"key":"{key}","value":"v","lease":"7","ttl":3600}}"#) + "\n";
    input.write_all(String::from_iter((0..130).map(line)).as_bytes()).await.unwrap();
    poll::until("the first batch is written", READY_LIMIT, async || {
        ensure(client.get("0").await.is_ok(), ())
    })
    .await;
    client.revoke(client.leases().await.unwrap()[0]).await.unwrap();
    input.write_all(br#"{"key":"last","value":"v"}"#).await.unwrap();
    drop(input);

    assert_eq!(import.wait_with_output().await.unwrap().stdout, b"128\n");
    assert_eq!(run(cluster, "list", "").await.ok(), "last\tv\n");
}
