//! Tests that a member which cannot serve fails every health probe, and rejects calls so that
//! clients try another member.

use std::fs;

use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::files::ballast_of;
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use mokv_test_support::site::{EtcdFlagsSite, base64};
use mokv_test_support::{cli, skip};
use serde_json::{Value, json};

/// The error message that makes etcd's Go client retry any call on another endpoint.
const ELSEWHERE: &str = "there is no connection available";
/// Enough space for two log segments.
const VOLUME_MIB: u64 = 80;

fn post(addr: &str, path: &str, body: &Value) -> String {
    let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build();
    let mut response = config.new_agent().post(format!("http://{addr}/v3/{path}")).send_json(body);
    response.as_mut().expect("it answers").body_mut().read_to_string().expect("it is text")
}

/// Checks that a member rejects calls and fails probes, with `reason` as the cause.
async fn assert_rejects_calls(addr: &str, reason: &str) {
    let key = json!({ "key": base64("k") });
    let calls = [
        ("kv/put", key.clone()),
        ("kv/range", key.clone()),
        ("kv/range", json!({ "key": base64("k"), "serializable": true })),
        ("watch", json!({ "create_request": key })),
        ("lease/keepalive", json!({ "ID": 1 })),
    ];
    for (path, body) in calls {
        let response = post(addr, path, &body);
        assert!(response.contains(ELSEWHERE) && response.contains(":14"), "{path}: {response}");
    }
    for (page, status) in [
        ("/readyz", 503),
        ("/health?exclude=NOSPACE", 503),
        ("/livez", 200),
        ("/health?exclude=NOSPACE&serializable=true", 200),
    ] {
        let response = http_get(addr, page).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{page}: {response}");
    }
    cli::at(addr, "status").await.says(1, reason);
}

#[tokio::test]
async fn a_server_that_is_not_admitted_rejects_calls() {
    let mut site = EtcdFlagsSite::bootstrap("abc", "").await;
    site.until_voters("abc").await;
    let id = json!({ "ID": site.member('a', 'c')["ID"] });
    poll::until("it is removed", READY_LIMIT, async || {
        let response = site.call('a', "cluster/member/remove", &id);
        ensure(response["header"].is_object(), response.to_string())
    })
    .await;
    site.until_exit('c').await;
    fs::remove_dir_all(site.dir('c')).expect("it exists");
    site.start('c', "abc", "--initial-cluster-state existing");
    until_logged(&site.servers[&'c'], "entered a cluster").await;
    assert_rejects_calls(&site.addr('c'), "has not joined a cluster").await;
    for order in ["cab", "acb"] {
        let endpoints = Vec::from_iter(order.chars().map(|name| site.addr(name))).join(",");
        let members = cli::at(&endpoints, "servers").await.ok();
        assert!(members.contains(&site.addr('b')), "{members}");
    }
}

#[tokio::test]
async fn a_member_whose_disk_alone_is_full_rejects_calls_until_it_has_space() {
    skip::unless!(skip::mounts());
    let mut cluster = Cluster::start_on(3, Some(4 * VOLUME_MIB)).await.with_long_timeouts();
    let full = cluster.leader().await;
    let client = cluster.client();
    let addr = cluster.nodes[full].rpc_addr.clone();
    let ballast = ballast_of(&cluster, full);
    fs::write(&ballast, vec![1; (3 * VOLUME_MIB as usize + 20) << 20]).expect("it has room");
    client.set("deleted", "").await.expect("it serves");
    for _ in 0..200 {
        client.set("k", vec![0; 200_000]).await.expect("the others take values");
    }
    assert_rejects_calls(&addr, "its disk is full").await;
    assert_eq!(client.health(&addr, "").await, Ok(false));
    let deleted = post(&addr, "kv/deleterange", &json!({ "key": base64("deleted") }));
    assert!(deleted.contains(r#""deleted":"1""#), "{deleted}");

    fs::remove_file(ballast).expect("it is there");
    cluster.wait_until_ready().await;
    assert!(post(&addr, "kv/put", &json!({ "key": base64("k") })).contains("header"));
}
