//! Tests the server's log at trace level: each event is one line, and no line contains a client's
//! keys or values.

use std::fs;

use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll;
use mokv_test_support::wire::{self, GetRequest, SetRequest};

const KEY: &str = "a-key-that-is-nobodys-business";
const VALUE: &str = "a-value\nthat-is-nobodys-business";
const MAX_VALUE_BYTES: usize = 1 << 20;

#[tokio::test]
async fn a_server_that_finds_no_cluster_names_the_flags_that_it_lacks() {
    let mut cluster = Cluster::empty();
    let node = cluster.add_node();
    let path = cluster.nodes[node].config.clone();
    let config = fs::read_to_string(&path).expect("it was written");
    fs::write(&path, config.replace("bootstrap: true\n", "")).expect("it can be written");
    cluster.start_node(node);
    poll::until("it says what it waits for", READY_LIMIT, async || {
        let output = cluster.nodes[node].output();
        let flags = ["--start-join-addrs", "--bootstrap,", "--bootstrap-expect"];
        poll::ensure(flags.iter().all(|flag| output.contains(flag)), output)
    })
    .await;
}

/// Starts three members that log in `format` at trace level.
async fn start_with_trace_log(format: &str) -> Cluster {
    let mut cluster = Cluster::empty();
    for _ in 0..3 {
        let node = cluster.add_node();
        let path = cluster.nodes[node].config.clone();
        let config = fs::read_to_string(&path).expect("it was written");
        fs::write(&path, format!("{config}log-level: trace\nlog-format: {format}\n"))
            .expect("it can be written");
        cluster.start_node(node);
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    cluster
}

/// Makes valid and invalid calls with a key and a value through every member. Then restarts a
/// member, which reads them from its disk.
async fn handle_secrets(cluster: &mut Cluster) {
    for node in &cluster.nodes {
        let too_large = VALUE.repeat(MAX_VALUE_BYTES / VALUE.len() + 1);
        for value in [VALUE.to_owned(), too_large] {
            let set = SetRequest { key: KEY.into(), value: value.into() };
            wire::call(&node.rpc_addr, "/api.KV/Set", &set).await.expect("it answers");
        }
        let get = GetRequest { key: KEY.into() };
        wire::call(&node.rpc_addr, "/api.KV/Get", &get).await.expect("it answers");
        // Two fields have the wrong types, so the message does not decode.
        let set = SetRequest { key: KEY.into(), value: VALUE.into() };
        wire::call(&node.rpc_addr, "/api.KV/TransferLeadership", &set).await.expect("it answers");
        wire::list(&node.rpc_addr).await.expect("the keys are listed");
    }
    cluster.kill(1);
    cluster.start_node(1);
    cluster.wait_until_ready().await;
    poll::until("the key is read back", READY_LIMIT, async || {
        let items = wire::list(&cluster.nodes[1].rpc_addr).await?;
        poll::ensure(items.contains_key(KEY), format!("{} keys", items.len()))
    })
    .await;
    let delete = GetRequest { key: KEY.into() };
    wire::call(&cluster.nodes[1].rpc_addr, "/api.KV/Delete", &delete).await.expect("it answers");
}

/// Returns the forms in which the start of a secret could appear in a log: as text, and as the
/// numbers that a `Vec<u8>` prints.
fn printed_forms(secret: &str) -> [String; 2] {
    let start = &secret[..7];
    let numbers = format!("{:?}", start.as_bytes());
    [start.to_owned(), numbers.trim_matches(['[', ']']).to_owned()]
}

fn assert_no_secret(cluster: &Cluster) {
    for node in &cluster.nodes {
        let output = node.output();
        assert!(output.contains("TRACE"), "{} logs at trace level", node.name);
        for disguise in [printed_forms(KEY), printed_forms(VALUE)].concat() {
            let leaking_line = output.lines().find(|line| line.contains(&disguise));
            assert_eq!(leaking_line, None, "{} tells {disguise:?}", node.name);
        }
    }
}

#[tokio::test]
async fn the_text_log_has_no_key_or_value_even_at_trace_level() {
    let mut cluster = start_with_trace_log("text").await;
    handle_secrets(&mut cluster).await;
    assert_no_secret(&cluster);
}

#[tokio::test]
async fn each_event_is_one_line_of_json_without_a_key_or_a_value() {
    let mut cluster = start_with_trace_log("json").await;
    handle_secrets(&mut cluster).await;
    assert_no_secret(&cluster);
    for node in &cluster.nodes {
        for line in node.output().lines() {
            let event: serde_json::Value = serde_json::from_str(line).expect(line);
            for field in ["timestamp", "level", "target"] {
                assert!(event.get(field).is_some(), "no {field} in {line}");
            }
        }
    }
}
