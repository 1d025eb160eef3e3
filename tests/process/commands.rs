//! Tests `mokv export` and `mokv import` on a real server.

use std::fs;

use mokv_client::{PutRequest, RangeRequest};
use mokv_test_support::cli::{self, FAILED, at, command, on_first_member};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll;
use mokv_test_support::site::EtcdFlagsSite;

#[tokio::test]
async fn a_failed_export_or_backup_changes_no_file() {
    let mut cluster = Cluster::start(1).await;
    cluster.client().set("k", "v").await.expect("the server serves");
    let dir = cluster.directory().join("out");
    let addr = cluster.nodes[0].rpc_addr.clone();
    fs::create_dir(&dir).expect("writable");
    for (link, target) in [("link", "file"), ("output", "/proc/self/fd/1")] {
        std::os::unix::fs::symlink(target, dir.join(link)).expect("writable");
    }
    let in_dir = |line: &str| {
        let mut command = command(&format!("{line} --endpoints {addr}"));
        command.current_dir(&dir);
        command
    };
    cli::run(&mut in_dir("export link"), b"").await.ok();
    let exported = fs::read_to_string(dir.join("file")).expect("the link was followed");
    assert_eq!(exported.lines().count(), 1);
    cluster.kill_all();
    for (line, code) in [
        ("export link", 4),
        ("export output", 4),
        ("export /dev/stdout", 4),
        ("snapshot save link", 4),
        ("snapshot save output", 2),
    ] {
        let output = fs::File::options().append(true).open(dir.join("file")).expect("it exists");
        let status = in_dir(line).arg("--timeout=50ms").stdout(output).status().await;
        assert_eq!(status.expect("mokv can be started").code(), Some(code), "{line}");
        assert_eq!(fs::read_to_string(dir.join("link")).expect(line), exported, "{line}");
        assert_eq!(fs::read_dir(&dir).expect("readable").count(), 3, "{line}");
    }
}

#[tokio::test]
async fn an_import_of_an_export_has_the_same_bytes() {
    let cluster = Cluster::start(1).await;
    let run = async |line: &str, input: &str| {
        let mut command = command(&format!("{line} --endpoints {}", cluster.nodes[0].rpc_addr));
        cli::run(command.current_dir(cluster.directory()), input.as_bytes()).await
    };
    let contents = async || {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let found = cluster.client().range(all).await.expect("the server serves").kvs;
        found.into_iter().map(|pair| (pair.key, pair.value)).collect::<Vec<_>>()
    };
    // Keys of the maximum length, each on two lines.
    let line = |n: usize| format!("{{\"key\":\"{:04096}\",\"value\":\"{n}\"}}\n", n / 2);
    assert_eq!(run("import", &(0..400).map(line).collect::<String>()).await.ok(), "400\n");
    run("txn", "\nput \"\\xff\\n\" \"\\x00\\xfe\"\nput empty ''\nput odd \"\\u009b\\u202e\"")
        .await
        .ok();
    for key in ["large-1", "large-2"] {
        cluster.client().set(key, vec![0; 1 << 20]).await.expect("the server serves");
    }
    let before = contents().await;
    assert_eq!(before[0].1, "1");
    run("export keys.jsonl", "").await.says(0, "exported 205 keys");
    let text = fs::read_to_string(cluster.directory().join("keys.jsonl")).expect("it was written");
    assert!(run("export -", "").await.ok() == text);
    assert!(text.contains(r"\u009b\u202e"), "no control reaches a terminal");
    run("delete --all", "").await.ok();
    fs::write(cluster.directory().join("cut.jsonl"), &text[..text.len() - 9]).expect("writable");
    run("import cut.jsonl", "").await.says(FAILED, "cut.jsonl: line 205");
    assert!(contents().await.is_empty());
    assert_eq!(run("import keys.jsonl", "").await.ok(), "205\n");
    assert!(contents().await == before);
}

#[tokio::test]
async fn an_export_of_a_revision_fills_only_the_gaps_with_if_absent() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let import = async |flags: &str, input: &str| {
        cli::run(&mut command(&format!("import {flags} --endpoints {addr}")), input.as_bytes())
            .await
    };
    let line = |n: usize| format!("{{\"key\":\"{:03}\",\"value\":\"{n}\"}}\n", n / 2);
    let first = import("--if-absent", &(0..600).map(line).collect::<String>()).await;
    first.says(0, "skipped 300 keys");
    assert_eq!(first.stdout, "300\n");
    let client = cluster.client();
    let before = on_first_member(&cluster, "list").await.1;
    assert!(before.ends_with("299\t598\n"), "the first line of a key counts");
    let revision = client.delete("missing").await.expect("the server serves").revision;
    client.delete_all().await.expect("the server serves");
    let last = client.set("299", "later").await.expect("the server serves");
    let export = format!("export --revision {revision}");
    let second = import("--if-absent -o json", &at(addr, &export).await.ok()).await.ok();
    assert_eq!(second, "{\"keys\":299,\"skipped\":1}\n");
    assert_eq!(on_first_member(&cluster, "list").await.1, before.replace("598", "later"));
    client.compact(last).await.expect("the server serves");
    at(addr, &export).await.says(FAILED, "compacted");
}

#[tokio::test]
async fn an_import_reads_an_export_of_consul_and_says_what_it_drops() {
    let cluster = Cluster::start(1).await;
    let export = r#"[{"key":"a/","flags":0,"value":""},{"key":"a/b","flags":7,"value":"ODA="}]"#;
    let mut import = command(&format!("import --endpoints {}", cluster.nodes[0].rpc_addr));
    cli::run(&mut import, export.as_bytes()).await.says(0, "dropped Consul's flags of a/b");
    assert_eq!(on_first_member(&cluster, "list").await.1, "a/\t\na/b\t80\n");
}

#[tokio::test]
async fn an_import_accepts_every_value_size_that_the_server_accepts() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let client = cluster.client();
    let import = async |line: &str, input: &str| {
        cli::run(&mut command(&format!("{line} --endpoints {addr}")), input.as_bytes()).await
    };
    // The two large values do not fit into one request together.
    let large = "x".repeat((3 << 19) - 100);
    for (key, value) in [("a", "x".repeat(1000)), ("b", large.clone())] {
        client.send_put(PutRequest::new(key, value)).await.expect("it is within the limit");
    }
    let exported = at(addr, "export").await.ok();
    for line in ["import", "import --if-absent"] {
        client.delete_all().await.expect("the server serves");
        assert_eq!(import(line, &exported).await.ok(), "2\n");
        assert!(client.get("b").await.expect("it was imported").value == large);
    }
    let beyond = format!(r#"{{"key":"c","value":"{}"}}"#, "x".repeat(3 << 19));
    import("import", &beyond).await.says(FAILED, "too large");
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let line = format!("import {}", file.path().display());
    client.delete_all().await.expect("the server serves");
    std::fs::write(&file, format!("{exported}{beyond}")).expect("it can be written");
    import(&line, "").await.says(FAILED, "the value of c has 1572864 bytes");
    assert_eq!(at(addr, "export").await.ok(), "");
    std::fs::write(&file, &exported).expect("it can be written");
    assert_eq!(import(&format!("{line} --if-absent"), "").await.ok(), "2\n");
}

#[tokio::test]
async fn an_import_into_a_full_store_does_not_blame_the_size_of_a_value() {
    let site = EtcdFlagsSite::bootstrap("a", "--quota-backend-bytes 1000").await;
    let addr = site.addr('a');
    let file = tempfile::NamedTempFile::new().expect("a temporary file");

    // Each attempt uses a new key, because a full store still accepts a put that does not grow its
    // key.
    let mut key = 0;
    let rejected = poll::until("the store is full", READY_LIMIT, async || {
        key += 1;
        let line = format!(r#"{{"key":"{key}","value":"{}"}}"#, "x".repeat(300_000));
        fs::write(&file, line).expect("it can be written");
        let ran = at(&addr, &format!("import {}", file.path().display())).await;
        if ran.code == Some(0) { Err(ran) } else { Ok(ran) }
    })
    .await;

    rejected.says(FAILED, "space exceeded");
    assert!(!rejected.stderr.contains("max-request-bytes"), "{rejected:?}");
}
