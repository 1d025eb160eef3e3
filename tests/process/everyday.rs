//! Tests `mokv incr`, `edit` and `ttl`, and the hints that follow common user errors.

use std::assert_matches;
use std::fs;

use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, CommandResult, at, command};
use mokv_test_support::cluster::Cluster;
use serde_json::{Value, json};
use tokio::task::JoinSet;

fn json_of(ran: CommandResult) -> Value {
    serde_json::from_str(&ran.ok()).expect("it is JSON")
}

/// Runs `mokv edit` with a shell script as the editor. The script gets the file's path in `$0`.
async fn edit(cluster: &Cluster, key: &str, script: &str) -> CommandResult {
    let mut edit = command(&format!("edit {key}"));
    edit.env("VISUAL", format!("/bin/sh -c '{script}'")).env("EDITOR", "/missing");
    edit.env("MOKV_ENDPOINTS", &cluster.nodes[0].rpc_addr).env("MOKV", mokv());
    cli::run(edit.env("TMPDIR", cluster.directory()), b"").await
}

#[tokio::test]
async fn twenty_concurrent_increments_lose_no_count() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let incr = |addr: String| async move { at(&addr, "incr n --timeout 30s").await.ok() };
    let sums = JoinSet::from_iter((0..20).map(|_| incr(addr.clone()))).join_all().await;
    assert!((1..=20).all(|sum| sums.contains(&format!("{sum}\n"))), "{sums:?}");
    at(addr, &format!("incr n {}", i64::MAX)).await.says(1, "overflows");
    at(addr, "incr n 1.5").await.says(2, "invalid value");
    assert_eq!(
        json_of(at(addr, "incr n -21 -o json").await),
        json!({"key": "n", "value": "-1", "encoding": "utf8", "revision": 22})
    );
    at(addr, "set n many").await.ok();
    at(addr, "incr n").await.says(1, "not a 64-bit integer");
    assert_eq!(at(addr, "get n").await.ok(), "many");
}

#[tokio::test]
async fn a_dash_is_a_value_after_two_dashes_and_else_stands_for_stdin() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    for (operands, input, stored) in [
        ("-- k -", "", "-"),
        ("k -", "piped", "piped"),
        ("k -- -", "", "-"),
        ("-- k", "omitted", "omitted"),
    ] {
        let mut set = command(&format!("--endpoints {addr} set {operands}"));
        cli::run(&mut set, input.as_bytes()).await.ok();
        assert_eq!(at(addr, "get k").await.ok(), stored, "{operands}");
    }
}

#[tokio::test]
async fn a_key_keeps_its_time_to_live_through_incr_and_edit() {
    let cluster = Cluster::start(1).await;
    let run = async |line: &str| at(&cluster.nodes[0].rpc_addr, line).await;
    let id = run("lease grant 1h").await.ok().trim().to_owned();
    run(&format!("set k 1 --lease {id}")).await.ok();
    assert_eq!(edit(&cluster, "k", "echo 0 >>$0").await.ok(), "OK\n");
    assert_eq!(run("incr k").await.ok(), "11\n");
    assert_matches!(run("ttl k").await.ok().trim().parse(), Ok(3000..=3600));
    assert_eq!(json_of(run("ttl k -o json").await)["lease"], id);
    edit(&cluster, "k", &format!("echo 5 >$0; $MOKV lease revoke {id}")).await.says(1, "expired");
    run("ttl k").await.says(3, "no value");
    assert_eq!(run("incr k").await.ok(), "1\n");
    assert_eq!(run("ttl k").await.ok(), "-1\n");
    let endless = json!({"key": "k", "ttl": -1, "granted_ttl": null, "lease": null});
    assert_eq!(json_of(run("ttl k -o json").await), endless);
    for of_empty_key in [run("ttl ").await, run("incr ").await, edit(&cluster, "", "").await] {
        of_empty_key.says(1, "key is not provided");
    }
}

#[tokio::test]
async fn an_edit_that_fails_writes_nothing_and_keeps_the_text() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let edit = async |script: &str| edit(&cluster, "k", script).await;
    edit("kill -INT $PPID; echo old >$0.new; mv $0.new $0").await.ok();
    edit("echo >>$0").await.says(0, "unchanged");
    edit("exit 3").await.says(1, "code 3");
    edit(": >$0").await.says(1, "the text is empty");
    edit("rm $0").await.says(1, "No such file");
    edit("'").await.says(2, "VISUAL");
    at(&cluster.nodes[0].rpc_addr, "edit k").await.says(2, "set EDITOR");
    let mut files = fs::read_dir(cluster.directory()).expect("it exists").flatten();
    assert!(!files.any(|it| it.file_name().to_string_lossy().starts_with("mokv-edit")));
    for (rest, cause, value) in [
        ("; exit 3", "code 3", "old"),
        (".save; kill $PPID; exec sleep 60", "code 143", "old"),
        ("; truncate -s 1600K $0", "too large", "old"),
        ("; truncate -s 9M $0", "longer than", "old"),
        ("; $MOKV set k theirs", "another client", "theirs"),
    ] {
        let failed = edit(&format!("echo mine >$0{rest}")).await;
        failed.says(1, cause);
        let kept = failed.stderr.lines().find_map(|it| it.split_once("kept in ")).expect(rest).1;
        assert!(fs::read(kept).expect(kept).starts_with(b"mine\n"));
        assert_eq!(client.get("k").await.expect("it has a value").value, value);
    }
    client.set("k", &b"\xff"[..]).await.expect("the server serves");
    edit("").await.says(1, "not text");
}

#[tokio::test]
async fn only_a_likely_user_error_gets_a_hint() {
    let cluster = Cluster::start(1).await;
    for (line, stdout, hint) in [
        ("set app/$k v", "OK\n", ""),
        ("set app/$k ", "OK\n", ""),
        ("del app/", "OK\n", "nothing was removed"),
        ("del app/ b", "OK\nOK\n", "add --prefix"),
        ("del app/*", "OK\n", "not a wildcard"),
        ("del app/* --prefix", "OK\n", "not a wildcard"),
        ("ls app/*", "", "not a wildcard"),
        ("del app/$k app/$k", "OK\nOK\n", ""),
        ("ls app/", "", ""),
    ] {
        let ran = at(&cluster.nodes[0].rpc_addr, line).await;
        ran.says(0, hint);
        assert_eq!((&*ran.stdout, ran.stderr.is_empty()), (stdout, hint.is_empty()), "{line}");
    }
}
