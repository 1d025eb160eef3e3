//! Tests of the query parameters of `/kv/KEY`. The tests that must control time are in
//! `service/tests/plain_keys.rs`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::console::fetch;
use super::*;

impl Client {
    fn list(&mut self, target: &str) -> Value {
        self.request(&format!("GET /kv/{target}"), &[], "").success()
    }
}

/// Sends the requests to a new server, in order. Each row has a target and its headers, then the
/// expected status, and a part of the response in lower case.
fn assert_responses(rows: &[(&str, &[&str], u16, &str)]) {
    let server = Server::start(ClientLimits::default());
    for &(target, headers, status, part) in rows {
        let (head, body) = fetch(&server, target, headers);
        let text = format!("{head}\r\n\r\n{}", body.to_lowercase());
        assert!(text.starts_with(&format!("http/1.1 {status}")), "{target}: {text}");
        for part in [part, "nosniff", "no-store", "resource-policy: same-origin"] {
            assert!(text.contains(part), "{target}: {text}");
        }
    }
    server.stop();
}

#[test]
fn a_list_has_any_bytes_in_the_form_of_an_export() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    let text = "<b>\"\\\0€𝄞".repeat(9_000);
    let binary = STANDARD.encode([0xff; 40_001]);
    client.round_trip("PUT /kv/%22%3C", &[], &text);
    client.round_trip("PUT /kv/a", &[], "");
    client.post("kv/put", &json!({"key": "//8=", "value": binary}).to_string()).success();

    let items = json!([
        {"key": "\"<", "value": text, "encoding": "utf8", "revision": 2},
        {"key": "a", "value": "", "encoding": "utf8", "revision": 3},
        {"key": "//8=", "key_encoding": "base64", "value": binary, "encoding": "base64", "revision": 4},
    ]);
    assert!(client.list("?prefix") == json!({"revision": 4, "items": items}));
    assert_eq!(client.round_trip("HEAD /kv/?prefix", &[], "").0, 200);
    assert_eq!(
        client.list("%ff?prefix=true&keys=")["items"],
        json!([{"key": "//8=", "key_encoding": "base64", "revision": 4}])
    );
    assert_eq!(client.list("b?prefix"), json!({"revision": 4, "items": []}));
    server.stop();
}

#[test]
fn pages_show_one_state_until_it_is_compacted() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    for key in ["a", "a%26", "ab"] {
        client.round_trip(&format!("PUT /kv/{key}"), &[], &"v".repeat(400_000));
    }
    let next = client.list("a?prefix&keys&limit=2")["next"].as_str().unwrap().to_owned();
    assert_eq!(client.list("a?prefix")["next"], next, "the size also ends a page");
    client.round_trip("DELETE /kv/ab", &[], "");
    client.round_trip("PUT /kv/ac", &[], "");

    let target = format!("GET /kv/a?prefix&keys&limit=1&after={next}");
    let (head, body) = fetch(&server, &target, &[]);
    assert!(head.contains("mokv-revision: 4"), "{head}");
    assert_eq!(body, "{\"revision\":4,\"items\":[{\"key\":\"ab\",\"revision\":4}]}\n");
    assert_eq!(client.round_trip(&target.replace("/a?", "/b?"), &[], "").0, 400);

    client.post("kv/compaction", r#"{"revision":5}"#).success();
    assert_eq!(client.round_trip(&target, &[], "").0, 410);
    server.stop();
}

#[test]
fn each_query_is_served_or_rejected_with_its_cause() {
    let [host, browser] = ["Host: 10.0.0.1", "User-Agent: Gecko"];
    assert_responses(&[
        ("PUT /kv/a?ttl=1m30s", &["If-None-Match: *"], 201, "etag: \"2\""),
        ("PUT /kv/a?ttl=90", &["If-None-Match: *"], 412, "if-match"),
        ("PUT /kv/b", &["Authorization: Basic YTpi"], 204, "etag: \"3\""),
        ("POST /kv/a?renew", &[], 204, ""),
        ("POST /kv/b?renew", &[], 404, "no time to live"),
        ("POST /kv/c?renew", &[], 404, "no value"),
        ("GET /kv/a", &["Authorization: Basic ?"], 200, "mokv-revision: 3"),
        ("GET /kv/c", &[], 404, "mokv-revision: 3"),
        ("GET /kv/a?stale", &[], 200, "mokv-revision: 3"),
        ("GET /kv/a?stale=true", &["If-None-Match: *"], 304, "etag: \"2\""),
        ("GET /kv/?prefix&stale", &[], 200, "\"key\":\"b\""),
        ("GET /kv/a?stale=false", &[], 400, "without a value"),
        ("GET /kv/a?stale&since=1", &[], 400, "cannot wait"),
        ("PUT /kv/a?stale", &[], 400, "takes ttl"),
        ("GET /kv/a?since=1", &[], 200, "etag: \"2\""),
        ("GET /kv/a?since=3&wait=10ms", &["If-None-Match: \"2\""], 304, "mokv-revision: 3"),
        ("HEAD /kv/c?since=3&wait=0", &[], 404, "mokv-revision: 3"),
        ("GET /kv/?prefix", &[host, browser], 200, "application/json"),
        ("GET /kv/a?since=0", &[host, browser], 403, "this origin"),
        ("GET /kv/a?since=0", &[host, browser, "Referer: http://a/10.0.0.1"], 403, "this origin"),
        ("GET /kv/a?since=0", &[host, browser, "Referer: http://10.0.0.1/ui/"], 200, ""),
        ("GET /kv/?prefix", &[host, "Sec-Fetch-Site: cross-site"], 403, "other origins"),
        ("POST /kv/a?renew", &[host, "Origin: http://a"], 403, "other origins"),
        ("GET /kv/a#prefix", &[], 400, "%23"),
        ("GET /kv/a#&prefix", &[], 400, "%23"),
        ("GET /kv/a?prefix#", &[], 400, "%23"),
        ("PUT /kv/a#ttl=5", &[], 400, "%23"),
        ("GET /kv/a?recurse", &[], 400, "takes prefix"),
        ("DELETE /kv/a?prefix", &[], 400, "no query"),
        ("GET /kv/a?prefix=false", &[], 400, "without a value"),
        ("GET /kv/a?prefix&limit=0", &[], 400, "from 1"),
        ("GET /kv/a?prefix&after=a", &[], 400, "next of a page"),
        ("GET /kv/a?prefix", &["If-Match: *"], 400, "if-match"),
        ("GET /kv/a?keys", &[], 400, "parameter prefix"),
        ("GET /kv/a?wait=1s", &[], 400, "parameter since"),
        ("GET /kv/a?since=-1", &[], 400, "mokv-revision"),
        ("GET /kv/a?since=1&wait=61m", &[], 400, "up to 1h"),
        ("GET /kv/?since=1", &[], 400, "0 bytes"),
        ("PUT /kv/a?ttl=5&ttl=6", &[], 400, "repeated"),
        ("PUT /kv/a?ttl", &[], 400, "whole seconds"),
        ("PUT /kv/a?ttl=0", &[], 400, "whole seconds"),
        ("PUT /kv/a?ttl=1.5", &[], 400, "whole seconds"),
        ("PUT /kv/a?ttl=18446744073709551615s1000ms", &[], 400, "whole seconds"),
    ]);
}

#[test]
fn an_add_returns_its_sum_or_the_reason_why_it_did_nothing() {
    assert_responses(&[
        ("POST /kv/n?add=7&max=6", &[], 409, "mokv-value: 0\r"),
        ("POST /kv/n?add=+7&ttl=1h", &["If-None-Match: *"], 200, "\r\n\r\n7"),
        ("POST /kv/n?add=1", &["If-None-Match: *"], 412, "if-match"),
        ("POST /kv/n?add=%2B3&min=0&max=10&ttl=1", &["If-Match: \"2\""], 200, "etag: \"3\""),
        ("POST /kv/n?add=1&max=20", &["If-Match: \"2\""], 412, "if-match"),
        ("POST /kv/n?add=-11&min=0", &[], 409, "\r\n\r\n10"),
        ("GET /kv/n?renew", &[], 200, "mokv-ttl: 3600\r"),
        ("POST /kv/n?add=9223372036854775807", &[], 422, "overflow"),
        ("PUT /kv/empty", &[], 204, "etag: \"4\""),
        ("POST /kv/empty?add=1", &[], 422, "not a 64-bit integer"),
        ("POST /kv/empty?add=1&max=5", &[], 422, "not_done"),
        ("POST /kv/n?add", &[], 400, "64-bit integer"),
        ("POST /kv/n?add=1.5", &[], 400, "64-bit integer"),
        ("POST /kv/n?add=1&max=9223372036854775808", &[], 400, "max is"),
        ("POST /kv/n?add=1&min=5&max=4", &[], 400, "no sum fits"),
        ("POST /kv/n?add=1&ttl=0", &[], 400, "whole seconds"),
        ("POST /kv/n?max=5", &[], 400, "parameter add"),
        ("POST /kv/n?add=1&renew", &[], 400, "cannot be combined"),
        ("GET /kv/n?add=1", &[], 400, "takes prefix"),
        ("GET /kv/n", &[], 200, "\r\n\r\n10"),
    ]);
}

#[test]
fn a_read_reports_or_renews_the_time_to_live() {
    let [host, browser] = ["Host: 10.0.0.1", "User-Agent: Gecko"];
    assert_responses(&[
        ("PUT /kv/a?ttl=1h", &[], 204, "etag: \"2\""),
        ("GET /kv/a?ttl", &[], 200, "mokv-ttl: 3"),
        ("GET /kv/a?renew", &["If-Match: \"2\""], 200, "mokv-ttl: 3600\r"),
        ("HEAD /kv/a?renew&ttl", &["If-None-Match: \"2\""], 304, "mokv-ttl: 3600\r"),
        ("POST /kv/a?renew", &[], 204, "mokv-ttl: 3600\r"),
        ("GET /kv/a?renew", &["If-Match: \"1\""], 412, "if-match"),
        ("GET /kv/b?renew", &[], 404, "mokv-revision: 2"),
        ("GET /kv/b?ttl", &[], 404, "mokv-revision: 2"),
        ("GET /kv/a?ttl", &[host, browser], 200, ""),
        ("GET /kv/a?renew", &[host, browser], 403, "this origin"),
        ("GET /kv/a?renew", &[host, browser, "Referer: http://10.0.0.1/ui/"], 200, ""),
        ("GET /kv/a?ttl=60s", &[], 400, "without a value"),
        ("GET /kv/a?ttl&prefix", &[], 400, "cannot be combined"),
        ("GET /kv/a?renew&stale", &[], 400, "cannot be combined"),
        ("POST /kv/a?renew&ttl=5", &[], 400, "parameter add"),
    ]);
}
