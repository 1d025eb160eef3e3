//! Tests the etcd settings that change what clients can do, and the metrics that monitoring tools
//! see.

use std::fs;
use std::io::{BufRead, BufReader};

use jsonwebtoken::{EncodingKey, Header};
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use mokv_test_support::site::{EtcdFlagsSite, base64};
use serde_json::{Value, json};

#[tokio::test]
async fn each_member_admits_by_its_own_limits_and_all_store_the_same() {
    let mut site = EtcdFlagsSite::new();
    site.start('a', "abc", "--max-txn-ops 16384 --max-request-bytes 104857600");
    site.start('b', "abc", "");
    site.start('c', "abc", "--max-txn-ops 2 --max-request-bytes 1000");
    site.until_ready("abc").await;
    assert!(site.servers[&'a'].output().contains("max-request-bytes is above its ceiling"));
    let puts = |count| {
        let put =
            |n: usize| json!({ "request_put": { "key": base64(n.to_string()), "value": "dg==" } });
        ("kv/txn", json!({ "success": Vec::from_iter((0..count).map(put)) }))
    };
    let value = |bytes| ("kv/put", json!({ "key": "YQ==", "value": base64("v".repeat(bytes)) }));
    for (name, (path, request), error) in [
        ('b', puts(129), "too many operations"),
        ('c', puts(3), "too many operations"),
        ('b', value(1_800_000), "request is too large"),
        ('c', value(1_001), "request is too large"),
        ('a', value(8_400_000), "request is too large"),
        ('a', puts(16_384), "revision"),
        ('a', value(8_000_000), "revision"),
    ] {
        let response = site.post(name, path, "", &request);
        assert!(response.contains(error), "{name} {path}: {response}");
    }
    site.save('a', "large.db");
    assert!(site.run("snapshot status large.db").await.ok().contains("16385 keys"));
    site.start('c', "abc", "");
    site.until_ready("c").await;
    assert_eq!((site.get('c', "a", 0).len(), site.get('b', "16383", 0)), (8_000_000, "v".into()));
}

#[tokio::test]
async fn a_jwt_is_valid_until_it_expires_or_the_users_change() {
    let mut site = EtcdFlagsSite::new();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    for (name, text) in [("key", key.serialize_pem()), ("public", key.public_key_pem())] {
        fs::write(site.machine.path().join(name), text.replace('\n', "\r\n")).expect("a file");
    }
    site.start(
        'a',
        "ab",
        "--bcrypt-cost 4 --auth-token jwt,priv-key=key,sign-method=ES256,ttl=10m",
    );
    site.start('b', "ab", "--auth-token jwt,pub-key=public,sign-method=ES256");
    site.until_ready("ab").await;
    let root = json!({ "name": "root", "password": "secret", "user": "root", "role": "root" });
    for path in ["user/add", "user/grant", "enable"] {
        site.ok('a', &format!("auth/{path}"), &root);
    }
    assert!(site.post('b', "auth/authenticate", "", &root).contains("verify-only"));
    let login = site.ok('a', "auth/authenticate", &root);
    let token = login["token"].as_str().expect("a token");
    let read = |token: &str| site.post('b', "kv/range", token, &json!({ "key": "YQ==" }));
    assert!(
        read(token).contains("header")
            && read(&token[..token.len() - 2]).contains("invalid auth token")
    );
    assert!(site.post('a', "auth/role/add", token, &json!({ "name": "app" })).contains("header"));
    assert!(read(token).contains("revision of auth store is old"));
    let issue = |claims: Value| {
        let header = Header::new(jsonwebtoken::Algorithm::ES256);
        jsonwebtoken::encode(&header, &claims, &EncodingKey::from_ec_der(&key.serialize_der()))
            .expect("it signs")
    };
    for (claims, expected) in [
        (json!({ "username": "root", "revision": 4 }), "header"),
        (json!({ "username": "root", "revision": 4, "exp": 1 }), "invalid auth token"),
        (json!({ "username": "nobody", "revision": 4 }), "permission denied"),
    ] {
        assert!(read(&issue(claims)).contains(expected), "{expected}");
    }
    let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .expect("a key")
        .public_key_pem();
    fs::write(site.machine.path().join("other"), other).expect("a file");
    for (options, cause) in [
        ("priv-key=key,pub-key=other,sign-method=ES256", "does not belong"),
        ("priv-key=key,sign-method=RS256", "RSA"),
        ("priv-key=key,sign-method=none", "is not supported"),
        ("sign-method=HS256", "give priv-key"),
    ] {
        site.start('c', "c", &format!("--auth-token jwt,{options}"));
        let (code, log) = site.until_exit('c').await;
        assert!(code == Some(1) && log.contains(cause), "{options}: {log}");
    }
}

#[tokio::test]
async fn history_is_compacted_after_its_retention() {
    let site = EtcdFlagsSite::bootstrap("a", "--auto-compaction-retention 1s").await;
    ["old", "new"].into_iter().for_each(|value| site.put('a', "key", value));
    poll::until("it is compacted", READY_LIMIT, async || {
        let value = site.get('a', "key", 2);
        ensure(value.contains("compacted"), value)
    })
    .await;
}

#[tokio::test]
async fn monitoring_finds_the_series_and_the_fields_of_etcd_unless_that_is_off() {
    let mut site = EtcdFlagsSite::new();
    site.start('a', "ab", "");
    site.start('b', "ab", "--etcd-monitoring=false");
    site.until_ready("ab").await;
    site.put('a', "key", "value");
    site.get('a', "key", 9);
    let id: u64 =
        site.member('a', 'b')["ID"].as_str().and_then(|id| id.parse().ok()).expect("an id");
    let call = |method| {
        format!(r#"grpc_method="{method}",grpc_service="etcdserverpb.KV",grpc_type="unary""#)
    };
    for series in [
        "etcd_server_has_leader 1".to_owned(),
        "etcd_mvcc_db_total_size_in_bytes 8".to_owned(),
        format!("grpc_server_started_total{{{}}} 1", call("Put")),
        format!("grpc_server_handling_seconds_count{{{}}} 1", call("Put")),
        format!(r#"grpc_server_handled_total{{grpc_code="OutOfRange",{}}} 1"#, call("Range")),
        format!(r#"etcd_network_peer_round_trip_time_seconds_count{{To="{id:x}"}}"#),
        format!(r#"etcd_network_peer_sent_failures_total{{To="{id:x}"}}"#),
    ] {
        poll::until(&series, READY_LIMIT, async || {
            ensure(http_get(&site.addr('a'), "/metrics").await.contains(&series), ())
        })
        .await;
    }
    assert!(!http_get(&site.addr('b'), "/metrics").await.contains("etcd_"));
    let lines =
        ['a', 'b'].map(|name| site.servers[&name].output().lines().next().map(str::parse::<Value>));
    let [Some(Ok(with)), Some(Ok(without))] = lines else { panic!("{lines:?}") };
    assert!(with["msg"] == with["message"] && with["ts"].is_string() && without["msg"].is_null());

    let mut command = std::process::Command::new(fs::canonicalize(mokv()).expect("it exists"));
    let server =
        site.machine.spawn(command.env("ETCD_DATA_DIR", "d").args(["--data-dir", "/dev/null/d"]));
    until_logged(&server, "ignored: ETCD_DATA_DIR").await;
}

#[tokio::test]
async fn the_series_of_monitors_count_as_those_of_etcd() {
    let site = EtcdFlagsSite::bootstrap("ab", "").await;
    let key = json!({ "key": base64("key") });

    // Use plain HTTP. The client crate's watch would add periodic reads and progress requests,
    // which would change the counts.
    let agent = ureq::Agent::config_builder().proxy(None).timeout_global(Some(READY_LIMIT)).build();
    let request = agent.new_agent().post(format!("http://{}/v3/watch", site.addr('a')));
    let response = request.send_json(json!({ "create_request": key })).expect("it serves");
    let mut responses = BufReader::new(response.into_body().into_reader()).lines();
    let mut await_response = |text| {
        let line = responses.next().expect("the watch is open").expect("it responds");
        assert!(line.contains(text), "{line}");
    };
    await_response("created");

    site.put('a', "key", "old");
    await_response("events");
    site.ok('a', "kv/txn", &json!({ "compare": [key], "failure": [{ "request_put": key }] }));
    await_response("events");
    site.ok('b', "kv/deleterange", &json!({ "key": base64("other") }));
    site.ok('b', "kv/compaction", &json!({ "revision": 3 }));
    site.get('a', "key", 0);
    http_get(&site.addr('a'), "/health").await;

    let id = |name| site.member('a', name)["ID"].as_str().and_then(|id| id.parse::<u64>().ok());
    let local = id('a').expect("it is listed");
    let remote = id('b').expect("it is listed");
    let put = r#"{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    let watch =
        r#"{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    let expected = format!(
        r#"etcd_mvcc_put_total 2
        etcd_mvcc_delete_total 1
        etcd_mvcc_txn_total 1
        etcd_mvcc_range_total 1
        etcd_debugging_mvcc_db_compaction_keys_total 1
        etcd_debugging_mvcc_events_total 2
        etcd_debugging_mvcc_pending_events_total 0
        etcd_server_health_success 1
        etcd_server_health_failures 0
        etcd_network_active_peers{{Local="{local:x}",Remote="{remote:x}"}} 1
        grpc_server_msg_received_total{put} 1
        grpc_server_msg_sent_total{put} 1
        grpc_server_msg_received_total{watch} 1
        grpc_server_msg_sent_total{watch} 3
        # TYPE etcd_server_heartbeat_send_failures_total counter
        # TYPE etcd_disk_wal_write_bytes_total gauge
        # TYPE etcd_disk_backend_snapshot_duration_seconds histogram"#
    );
    poll::until("each series has its value", READY_LIMIT, async || {
        let page = http_get(&site.addr('a'), "/metrics").await;
        let is_missing = |wanted: &&str| !page.lines().any(|line| line == *wanted);
        let missing = Vec::from_iter(expected.lines().map(str::trim).filter(is_missing));
        ensure(missing.is_empty(), missing.join("\n"))
    })
    .await;
}

/// A quota that holds three values of [`try_put`]. A fourth value exceeds it.
const QUOTA: &str = "--quota-backend-bytes 35000";

/// Puts 10 KB. Returns false if the store has no space.
fn try_put(site: &EtcdFlagsSite, name: char, key: &str) -> bool {
    let put = json!({ "key": base64(key), "value": base64("v".repeat(10_000)) });
    let response = site.post(name, "kv/put", "", &put);
    let is_full = response.contains("etcdserver: mvcc: database space exceeded");
    assert!(is_full || response.contains("revision"), "{response}");
    !is_full
}

/// Returns the number of new keys that the store takes, up to ten.
fn fill(site: &EtcdFlagsSite, name: char, prefix: &str) -> usize {
    (0..10).take_while(|number| try_put(site, name, &format!("{prefix}{number}"))).count()
}

fn delete_all(site: &EtcdFlagsSite, name: char) {
    site.ok(name, "kv/deleterange", &json!({ "key": "AA==", "range_end": "AA==" }));
}

async fn until_alarm(site: &EtcdFlagsSite, name: char, is_raised: bool) {
    let check = async || {
        let alarms = site.post(name, "maintenance/alarm", "", &json!({}));
        ensure(alarms.contains("NOSPACE") == is_raised, alarms)
    };
    poll::until("the alarm follows the size of the store", READY_LIMIT, check).await;
}

async fn until_enforced(site: &EtcdFlagsSite, name: char) {
    let check = async || fs::metadata(site.member_dir(name).join("quota-enforced"));
    poll::until("the member records that the quota applies", READY_LIMIT, check).await;
}

#[tokio::test]
async fn a_quota_stops_writers_across_restarts_until_keys_are_deleted() {
    let mut site = EtcdFlagsSite::bootstrap("abc", QUOTA).await;
    assert_eq!(fill(&site, 'b', "k"), 4);
    for name in "abc".chars() {
        until_alarm(&site, name, true).await;
        until_enforced(&site, name).await;
        until_logged(&site.servers[&name], "quota exceeded").await;
    }

    // A member that has never seen the store within the quota must enforce the quota because the
    // leader does.
    drop(site.servers.remove(&'c'));
    fs::remove_file(site.member_dir('c').join("quota-enforced")).expect("it exists");
    site.until_ready("ab").await;
    site.ok('a', "kv/range", &json!({ "key": "AA==" }));
    site.start('c', "abc", QUOTA);
    until_enforced(&site, 'c').await;

    site.servers.clear();
    "abc".chars().for_each(|name| site.start(name, "abc", QUOTA));
    site.until_ready("abc").await;
    assert!("abc".chars().all(|name| !try_put(&site, name, "more")));
    delete_all(&site, 'c');
    until_alarm(&site, 'c', false).await;
    assert!(try_put(&site, 'c', "more"));
}

#[tokio::test]
async fn a_store_above_its_new_quota_only_warns_until_it_first_falls_below() {
    let mut site = EtcdFlagsSite::bootstrap("a", "").await;
    assert_eq!(fill(&site, 'a', "old"), 10);
    for prefix in ["first", "second"] {
        site.start('a', "a", QUOTA);
        site.until_ready("a").await;
        assert_eq!(fill(&site, 'a', prefix), 10);
        until_logged(&site.servers[&'a'], "the keys and values exceed the quota").await;
    }
    delete_all(&site, 'a');
    assert_eq!(fill(&site, 'a', "new"), 4);
}
