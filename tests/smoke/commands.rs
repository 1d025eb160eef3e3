//! Tests conditional writes, prefixes and transactions through the `mokv` commands for keys.

use mokv_test_support::cli::{self, FAILED, NOT_FOUND, at, command, on_first_member};
use mokv_test_support::cluster::Cluster;

#[tokio::test]
async fn a_key_is_written_only_at_the_revision_that_was_read() {
    let cluster = Cluster::start(1).await;
    let run = async |args: &str| on_first_member(&cluster, args).await;
    assert_eq!(run("set k 1 --if-revision 0").await, (Some(0), "OK\n".to_owned()));
    assert_eq!(run("set k 2 --if-revision 0").await, (Some(FAILED), String::new()));
    let revision = cluster.client().get("k").await.expect("it was written").revision;
    assert_eq!(run(&format!("set k 3 --if-revision {revision}")).await.0, Some(0));
    assert_eq!(run(&format!("set k 4 --if-revision {revision}")).await.0, Some(FAILED));
    assert_eq!(run("get k").await, (Some(0), "3".to_owned()));
    assert_eq!(run(&format!("get k --revision {revision}")).await, (Some(0), "1".to_owned()));
    assert_eq!(run(&format!("get k --prefix --revision {revision}")).await.1, "k\t1\n");
    assert_eq!(run(&format!("delete k --if-revision {revision}")).await.0, Some(FAILED));
    let revision = cluster.client().get("k").await.expect("it was not removed").revision;
    assert_eq!(run(&format!("delete k --if-revision {revision}")).await.0, Some(0));
    assert_eq!(run("get k").await.0, Some(NOT_FOUND));
}

#[tokio::test]
async fn keys_with_a_prefix_are_listed_and_removed() {
    let cluster = Cluster::start(1).await;
    let run = async |args: &str| on_first_member(&cluster, args).await;
    let client = cluster.client();
    for number in 0..300 {
        client.set(format!("a{number:03}"), "v").await.expect("the server serves");
    }
    client.set("b", "v").await.expect("the server serves");
    let (_, listed) = run("list --prefix a").await;
    let expected: String = (0..300).map(|number| format!("a{number:03}\tv\n")).collect();
    assert_eq!(listed, expected);
    assert_eq!(run("ls a").await.1, expected);
    assert_eq!(run("ls a --prefix b").await.0, Some(2));
    assert_eq!(run("get --prefix a").await.1, expected);
    assert_eq!(run("get --prefix a --stale").await.1, expected);
    assert_eq!(run("get --prefix c").await, (Some(NOT_FOUND), String::new()));
    assert_eq!(run("list --keys-only --limit 2").await.1, "a000\na001\n");
    assert_eq!(run("list --limit 1").await.1, "a000\tv\n");
    assert_eq!(run("delete --prefix a").await, (Some(0), "OK\n".to_owned()));
    assert_eq!(run("list").await, (Some(0), "b\tv\n".to_owned()));
    assert_eq!(run("delete b missing").await, (Some(0), "OK\nOK\n".to_owned()));
    assert_eq!(run("get b").await, (Some(NOT_FOUND), String::new()));
    for key in ["c", "d"] {
        client.set(key, "v").await.expect("the server serves");
    }
    let all = at(&cluster.nodes[0].rpc_addr, "delete --all").await;
    all.says(0, "removed 2 keys");
    assert_eq!(all.stdout, "OK\n");
}

#[tokio::test]
async fn a_transaction_is_read_from_stdin() {
    let cluster = Cluster::start(1).await;
    let run = async |text: &str| {
        let mut txn = command(&format!("txn --endpoints {}", cluster.nodes[0].rpc_addr));
        cli::run(&mut txn, text.as_bytes()).await.ok()
    };
    let create = "mod(\"k\") = \"0\"\n\nput k 'the value'\n\nget k\n";
    assert_eq!(run(create).await, "SUCCESS\nOK\n");
    assert_eq!(run(create).await, "FAILURE\nk\tthe value\n");
    // A read-only transaction takes another path, because it is never written to the log.
    assert_eq!(run("\nget k\n").await, "SUCCESS\nk\tthe value\n");
}
