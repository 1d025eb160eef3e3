//! Tests of the JSON format of the gateway's requests and responses.

use super::*;

#[test]
fn fields_have_the_names_and_types_of_etcd() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    assert_eq!(client.post("lease/grant", r#"{"TTL":600,"ID":"-5"}"#).success()["ID"], "-5");
    let txn = r#"{"compare":[{"target":"CREATE","create_revision":"0","key":"YQ"}],"retry":null,
        "success":[{"requestPut":{"key":"YQ==","value":"-_8","lease":-5}}]}"#;
    assert_eq!(client.post("kv/txn", txn).success()["succeeded"], true);
    let kv = json!({
        "key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1",
        "value": "+/8=", "lease": "-5",
    });
    assert_eq!(client.request("POST /v3beta/kv/range", &[], KEY).success()["kvs"], json!([kv]));
    let member = &client.post("cluster/member/list", "").success()["members"][0];
    assert_eq!([&member["ID"], &member["clientURLs"][0]], ["1", "http://127.0.0.1:8400"]);
    let status = client.post("maintenance/status", "{}").success();
    assert!(["dbSize", "raftIndex", "raftTerm"].iter().all(|name| status[name].is_string()));
    let not_found = r#"{"code":5,"message":"etcdserver: requested lease not found"}"#;
    assert_eq!(client.post("lease/revoke", r#"{"ID":7}"#).response(), (404, not_found.to_owned()));
    let ends = server.stop().ends;
    assert_eq!(ends[0], (Method::LeaseGrant, CallEnd::Succeeded));
    assert_eq!(ends[5..], [(Method::LeaseRevoke, CallEnd::Failed(GrpcCode::NotFound))]);
}

#[test]
fn pages_take_the_options_of_etcd() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    let two_checks = "[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    for (target, status, body) in [
        ("GET /health", 200, r#"{"health":"true","reason":""}"#),
        ("GET /livez", 200, "ok\n"),
        ("GET /readyz?verbose&exclude=data_corruption&exclude=serializable_read", 200, two_checks),
        ("GET /readyz/non_learner?verbose=1", 200, "[+]non_learner ok\nok\n"),
        ("GET /livez/non_learner", 404, "404 page not found\n"),
        ("OPTIONS /", 200, ""),
        ("OPTIONS *", 200, ""),
        ("OPTIONS /ui/", 200, ""),
        ("POST /health", 405, "Method Not Allowed\n"),
        ("GET /v3/kv/put", 501, r#"{"code":12,"message":"Method Not Allowed"}"#),
        ("POST /v3/kv", 404, r#"{"code":5,"message":"Not Found"}"#),
    ] {
        assert_eq!(client.request(target, &[], "").response(), (status, body.to_owned()));
    }
    let version = client.post("maintenance/status", "").success()["version"].take();
    assert_eq!(client.send("GET /version HTTP/1.0\r\n\r\n").success()["etcdserver"], version);
    assert_eq!(server.stop().rejected, 4);
}

#[test]
fn invalid_input_gets_an_error_as_json() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    let nested = r#"{"success":[{"request_txn":"#.repeat(200) + "{}" + &"}]}".repeat(200);
    let many = format!(r#"{{"unknown":[{}0]}}"#, "0,".repeat(40_000));
    let quoted = format!(r#"{{"success":"{}"}}"#, "ö".repeat(10_000));
    for body in ["{", "x", "[]", "{]", r#"{"compare":[{"key":"!"}]}"#, &nested, &many, &quoted] {
        assert_eq!(client.post("kv/txn", body).failure(), (400, 3), "{body:.40}");
    }
    assert_eq!(client.post("auth/authenticate", r#"{"name":"a"}"#).failure(), (400, 9));
    assert_eq!(client.request("POST /v3/kv/txn", &["Grpc-Timeout: x"], "").failure(), (400, 3));
    assert_eq!(client.post("watch", "x").head(), (400, None));
    assert_eq!(client.message()["error"]["code"], 3);
    for (len, failure) in [(2_200_000, (400, 3)), (3_000_000, (429, 8)), (9_000_000, (429, 8))] {
        assert_eq!(connect(&server).post("kv/put", &put(0, len)).failure(), failure);
    }
    let chunked = "POST /v3/kv/put HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
    assert_eq!(connect(&server).send(chunked).send_chunk(&put(0, 4 << 20)).failure(), (429, 8));
    let long = format!("Long: {}", "a".repeat(64 << 10));
    assert_eq!(connect(&server).request("GET /health", &[&long], "").head().0, 431);
    server.stop();
}

#[test]
fn a_bidirectional_stream_responds_to_each_message_in_a_chunk() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    client.post("lease/grant", r#"{"TTL":600,"ID":1}"#).success();
    client.send("POST /v3/lease/keepalive HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n");
    assert_eq!(client.send_chunk(&(r#"{"ID":1} "#.repeat(300) + "{\"I")).head(), (200, None));
    (0..300).for_each(|_| assert_eq!(client.message()["result"]["TTL"], "600"));
    assert_eq!(client.send_chunk("D\":2}\n").message()["result"]["ID"], "2");
    assert_eq!(client.send_chunk("").chunk(), None);
    assert_eq!(client.post("lease/keepalive", "").response(), (200, String::new()));
    let (_, lines) = client.post("lease/keepalive", r#"{"ID":1} {"ID":"x"}"#).response();
    assert!(lines.lines().map(|line| line.starts_with("{\"result")).eq([true, false]), "{lines}");
    server.stop();
}

#[test]
fn messages_of_many_parts_arrive_whole() {
    let server = Server::start(ClientLimits { chunk_bytes: 4096, ..ClientLimits::default() });
    let mut client = connect(&server);
    (0..50).for_each(|key| drop(client.post("kv/put", &put(key, 8000)).success()));
    assert_eq!(client.post("kv/range", ALL_KEYS).success()["kvs"].as_array().unwrap().len(), 50);
    let (_, snapshot) = client.post("maintenance/snapshot", "").response();
    let blob =
        |line: &str| line.parse::<Value>().unwrap()["result"]["blob"].as_str().unwrap().len();
    assert!(snapshot.lines().map(blob).sum::<usize>() > 50 * 8000);
    let mut watch = watch(&server);
    client.post("kv/deleterange", ALL_KEYS).success();
    let last = &watch.message()["result"]["events"][49];
    assert_eq!([&last["type"], &last["prev_kv"]["key"]], ["DELETE", "0049"]);
    server.stop();
}

#[test]
fn large_messages_of_many_watches_alternate_and_only_one_beyond_the_budget_is_split() {
    let server = Server::start(ClientLimits { event_bytes: 2 << 20, ..ClientLimits::default() });
    let mut client = connect(&server);
    for (keys, is_whole) in [(10, true), (30, false)] {
        (0..keys).for_each(|key| drop(client.post("kv/put", &put(key, 100_000)).success()));
        let watches = [(); 8].map(|()| watch(&server));
        client.post("kv/deleterange", ALL_KEYS).success();
        let read = |mut watch: Client| {
            let mut line = watch.chunk().unwrap();
            assert_eq!(line.ends_with('\n'), is_whole);
            while !line.ends_with('\n') {
                line += &watch.chunk().unwrap();
            }
            assert_eq!(line.matches("prev_kv").count(), keys);
        };
        std::thread::scope(|scope| {
            watches.into_iter().for_each(|it| drop(scope.spawn(move || read(it))))
        });
    }
    server.stop();
}

#[test]
fn base64_may_have_line_breaks_and_other_text_keeps_its_own() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    let txn = r#"{"success":[{"requestPut":{"key":"YQ==\n","value":"YWJj\r\nZGVm\u000a"}}]}"#;
    client.post("kv/txn", txn).success();
    assert_eq!(client.post("kv/range", KEY).success()["kvs"][0]["value"], "YWJjZGVm");
    assert_eq!(client.post("kv/range", r#"{"key":"YQ==\n","limit":"1\n"}"#).failure(), (400, 3));
    server.stop();
}

#[test]
fn an_election_is_observed_and_a_deadline_ends_a_wait() {
    let server = Server::start(ClientLimits::default());
    let [mut client, mut observer] = [(); 2].map(|()| connect(&server));
    let name = r#"{"name":"YQ=="}"#;
    let soon = ["Grpc-Timeout: 20m"];
    let late = "{\"error\":{\"code\":4,\"message\":\"context deadline exceeded\"}}\n".to_owned();
    assert_eq!(observer.request("POST /v3/election/observe", &soon, name).response(), (504, late));
    observer.post("election/observe", name);
    client.post("lease/grant", r#"{"TTL":600,"ID":1}"#).success();
    client.post("election/campaign", r#"{"name":"YQ==","lease":1,"value":"Yg=="}"#).success();
    assert_eq!(observer.head(), (200, None));
    assert_eq!(observer.message()["result"]["kv"]["value"], "Yg==");
    server.stop();
}

#[test]
fn only_the_extended_method_takes_an_add_or_a_time_to_live() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    let add = r#"{"success":[{"request_add":{"key":"YQ==","amount":-7,"ttl":60}}]}"#;
    assert_eq!(client.post("kv/txn", add).failure(), (400, 3));
    assert_eq!(client.post("kv/put", r#"{"key":"YQ==","ttl":60}"#).failure(), (400, 3));
    assert_eq!(client.post("mokv/txn", &add.replace("ttl", "tll")).failure(), (400, 3));
    assert_eq!(client.post("mokv/txn", add).success()["responses"][0]["response_add"]["sum"], "-7");

    let stored = client.post("kv/range", KEY).success();
    let ids = json!({"ids": [stored["kvs"][0]["lease"], 7]}).to_string();
    let leases = &client.post("mokv/leasettls", &ids).success()["leases"];
    assert_eq!((&leases[0]["granted_ttl"], &leases[1]), (&json!("60"), &json!({})));
    server.stop();
}
