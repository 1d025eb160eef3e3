//! Tests of the web console's files, and of the API calls that were added for the console.

use std::fs;
use std::path::Path;

use super::*;
use crate::rpc::client_port::console::FILES;

/// Sends a request, and returns the headers and the body of its response.
pub(super) fn fetch(server: &Server, target: &str, headers: &[&str]) -> (String, String) {
    let headers = [headers, &["Connection: close"]].concat();
    let response = connect(server).request(target, &headers, "").rest();
    let (head, body) = response.split_once("\r\n\r\n").expect("a whole head");
    (head.to_ascii_lowercase(), body.to_owned())
}

#[test]
fn every_file_is_served_with_its_type_and_the_policy() {
    let server = Server::start(ClientLimits::default());
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/console");
    let mut served = 0;
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        let content_type = match path.extension().and_then(|it| it.to_str()) {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => continue,
        };
        let name = path.file_name().unwrap().display();
        let (head, body) = fetch(&server, &format!("GET /ui/{name}?v=1"), &[]);
        assert!(body == fs::read_to_string(&path).unwrap(), "{name} is not in FILES");
        for part in [
            "http/1.1 200",
            &format!("content-type: {content_type}\r"),
            "content-security-policy: default-src 'none'; script-src 'self';",
            "frame-ancestors 'none'",
            "x-content-type-options: nosniff",
        ] {
            assert!(head.contains(part), "{name} lacks {part}:\n{head}");
        }
        assert!(!head.contains("unsafe-"), "{head}");
        served += 1;
    }
    assert_eq!(served, FILES.len());
    server.stop();
}

#[test]
fn links_may_open_the_console_but_other_names_may_not() {
    let server = Server::start(ClientLimits::default());
    let link = ["Host: localhost", "Sec-Fetch-Site: cross-site"];
    let rebound = ["Host: other.example", "Sec-Fetch-Site: none"];
    for (target, headers, status, part) in [
        ("GET /", &link[..], 302, "location: ui/"),
        ("POST /", &[][..], 404, "not found"),
        ("GET /ui", &[][..], 302, "location: ui/"),
        ("GET /ui/", &link[..], 200, "<!doctype html>"),
        ("GET /ui/", &rebound[..], 421, "host-whitelist"),
        ("POST /v3/mokv/overview", &link[..], 403, "other origins"),
        ("POST /ui/", &[][..], 405, "allow: get, head"),
        ("GET /ui/../Cargo.toml", &[][..], 404, "not found"),
        ("GET /uimain.js", &[][..], 404, "not found"),
    ] {
        let (head, body) = fetch(&server, target, headers);
        assert!(head.starts_with(&format!("http/1.1 {status}")), "{target}: {head}");
        assert!(head.contains(part) || body.contains(part), "{target}: {head}");
    }
    let (head, body) = fetch(&server, "HEAD /ui/", &[]);
    assert!(head.contains(&format!("content-length: {}", FILES[0].1.len())) && body.is_empty());
    server.stop();
}

#[test]
fn the_overview_describes_the_members() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    client.post("kv/put", KEY).success();
    let overview = client.post("mokv/overview", "").success();
    assert_eq!([&overview["keys"], &overview["revision"]], ["1", "2"]);
    let member = &overview["members"][0];
    assert_eq!([&member["node_id"], &overview["leader_id"]], [&overview["node_id"]; 2]);
    assert_eq!(member["client_url"], "http://127.0.0.1:8400");
    assert_eq!(member["report"]["role"], "leader");
    assert_eq!(member["report"]["applied_index"], member["progress"]["match_index"]);
    server.stop();
}

#[test]
fn leases_are_listed_in_pages_by_their_unsigned_id() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    for id in [-1, 5, i64::MIN, i64::MAX, 3] {
        client.post("lease/grant", &format!(r#"{{"TTL":600,"ID":"{id}"}}"#)).success();
    }
    client.post("kv/put", r#"{"key":"YQ==","lease":3}"#).success();
    let long = json!({"key": "YWFh".repeat(100), "lease": 5}).to_string();
    client.post("kv/put", &long).success();
    let leases = &client.post("mokv/leases", "").success()["leases"];
    let cut = json!("YWFh".repeat(85) + "YQ==");
    assert_eq!([0, 1, 2].map(|at| &leases[at]["first_key"]), [&json!("YQ=="), &cut, &Value::Null]);
    let first = &leases[0];
    assert_eq!([&first["granted_ttl"], &first["keys"]], [&json!("600"), &json!(1)]);
    let mut pages = Vec::new();
    let mut from = json!(0);
    while !from.is_null() {
        let request = json!({ "from": from, "limit": 2 }).to_string();
        let page = client.post("mokv/leases", &request).success();
        assert_eq!(page["count"], "5");
        let id = |lease: &Value| lease["id"].as_str().unwrap().parse::<i64>().unwrap();
        pages.push(page["leases"].as_array().unwrap().iter().map(id).collect::<Vec<_>>());
        from = page["next"].clone();
    }
    assert_eq!(pages, [vec![3, 5], vec![i64::MAX, i64::MIN], vec![-1]]);
    server.stop();
}
