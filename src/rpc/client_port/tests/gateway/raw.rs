//! Tests of `/kv/KEY`. `make curl` also tests it with real servers, users and the audit log.

use std::net::Shutdown;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::console::fetch;
use super::*;

impl Client {
    /// Makes a request, and returns its status and its body.
    pub(super) fn round_trip(
        &mut self,
        target: &str,
        headers: &[&str],
        body: &str,
    ) -> (u16, String) {
        match self.request(target, headers, body).head() {
            (status, Some(len)) if !target.starts_with("HEAD") => (status, self.text(len)),
            (status, _) => (status, String::new()),
        }
    }
}

#[test]
fn a_key_is_decoded_once_and_never_normalised() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    for (path, key) in [
        ("a%2Fb%252f+", &b"a/b%2f+"[..]),
        ("/a//./../", b"/a//./../"),
        ("../ui/", b"../ui/"),
        ("%00%ff%3F", b"\0\xff?"),
        (&"%FF".repeat(4096), &[0xff; 4096]),
    ] {
        assert_eq!(client.round_trip(&format!("PUT /kv/{path}"), &[], " \0\n").0, 204);
        assert_eq!(
            client.round_trip(&format!("GET /kv/{path}"), &[], ""),
            (200, " \0\n".to_owned())
        );
        let stored = client.post("kv/range", ALL_KEYS).success();
        assert_eq!(stored["count"], "1");
        assert_eq!(stored["kvs"][0]["key"], STANDARD.encode(key));
        assert_eq!(client.round_trip(&format!("DELETE /kv/{path}"), &[], "").0, 204);
    }
    let methods = [Method::Put, Method::Range, Method::Range, Method::DeleteRange];
    assert_eq!(server.stop().ends[..4], methods.map(|it| (it, CallEnd::Succeeded)));
}

#[test]
fn preconditions_decide_each_method() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    // In the headers, `#` stands for the key's latest ETag. Each row also has the expected status
    // of a read, and whether the precondition holds for a missing key.
    for (headers, read, passes_missing) in [
        ("Accept: */*", 200, true),
        ("If-Match: *", 200, false),
        ("If-Match: #", 200, false),
        ("If-Match: \"1\", #, \"x\"", 200, false),
        ("If-Match: \"1\"\r\nIf-Match: #", 200, false),
        ("If-Match: W/#", 412, false),
        ("If-Match: \"0\", \"1\"", 412, false),
        ("If-Match:", 412, false),
        ("If-None-Match: *", 304, true),
        ("If-None-Match: \"1\", W/#", 304, true),
        ("If-None-Match: \"0\", \"1\"", 200, true),
        ("If-Match: *\r\nIf-None-Match: *", 304, false),
        ("If-Match: *\r\nIf-None-Match: #", 304, false),
        ("If-Match: *\r\nIf-None-Match: \"1\"", 200, false),
        ("If-Match: #\r\nIf-None-Match: *", 304, false),
        ("If-Match: #\r\nIf-None-Match: #", 304, false),
        ("If-Match: #\r\nIf-None-Match: \"1\"", 200, false),
        ("If-Match: \"1\"\r\nIf-None-Match: #", 412, false),
    ] {
        let verbs = ["GET", "HEAD", "PUT", "DELETE"];
        for (verb, exists) in verbs.into_iter().flat_map(|it| [(it, true), (it, false)]) {
            let tag = client.post("kv/put", KEY).success()["header"]["revision"].to_string();
            if !exists {
                client.post("kv/deleterange", KEY).success();
            }
            let passes = if exists { read == 200 } else { passes_missing };
            let expected = match verb {
                "GET" | "HEAD" => (if exists { read } else { 404 }, exists.then_some("")),
                _ if !passes => (412, exists.then_some("")),
                "PUT" => (if headers == "If-None-Match: *" { 201 } else { 204 }, Some("new")),
                _ => (204, None),
            };
            let status = client
                .round_trip(&format!("{verb} /kv/a"), &[&headers.replace('#', &tag)], "new")
                .0;
            let (found, value) = client.round_trip("GET /kv/a", &[], "");
            let seen = (status, (found == 200).then_some(&*value));
            assert_eq!(seen, expected, "{verb}, {headers}, exists: {exists}");
        }
    }
    server.stop();
}

#[test]
fn each_response_is_private_and_each_error_has_its_outcome() {
    let server = Server::start(ClientLimits::default());
    connect(&server).round_trip("PUT /kv/a", &[], "<html>");
    let script = ["Host: other.example", "Accept-Language: en", "Sec-Fetch-Mode: cors"];
    for (target, headers, status, part) in [
        ("PUT /kv/b", &["If-None-Match: *"][..], 201, "etag: \"3\""),
        ("PUT /kv/b", &[], 204, "etag: \"4\""),
        ("GET /kv/a", &[], 200, "content-type: application/octet-stream"),
        ("HEAD /kv/a", &[], 200, "content-length: 6"),
        ("GET /kv/a", &["If-None-Match: *"], 304, "etag: \"2\""),
        ("GET /kv/c", &[], 404, "no value"),
        ("PUT /kv/a", &["If-Match: \"3\""], 412, "If-Match"),
        ("PUT /kv/a", &["If-Match: 2"], 400, "double quotes"),
        ("PUT /kv/a", &["Content-Range: bytes 0-0/6"], 400, "Content-Range"),
        ("PUT /kv/a", &["Content-Encoding: gzip"], 400, "Content-Encoding"),
        ("PUT /kv/a?lease=5", &[], 400, "%3F"),
        ("PUT /kv/a#", &[], 400, "%23"),
        ("DELETE /kv/a#b", &[], 400, "%23"),
        ("PUT /kv/a%2", &[], 400, "%25"),
        ("PUT /kv/a%+1", &[], 400, "%25"),
        ("DELETE /kv/", &[], 400, "0 bytes"),
        (&format!("PUT /kv/{}", "a".repeat(4097)), &[], 400, "4097 bytes"),
        ("POST /kv/a", &[], 405, "allow: get, head, put, delete"),
        ("DELETE /kv/a", &["Host: localhost", "Origin: null"], 403, "other origins"),
        ("GET /kv/a", &["Sec-Fetch-Site: same-site"], 403, "other origins"),
        ("GET /kv/a", &script[..1], 200, "<html>"),
        ("GET /kv/a", &script[..2], 421, "host-whitelist"),
        ("GET /kv/a", &script, 200, "etag: \"2\""),
    ] {
        let (head, body) = fetch(&server, target, headers);
        assert!(head.starts_with(&format!("http/1.1 {status}")), "{target}: {head}");
        assert!(head.contains(part) || body.contains(part), "{target}: {head}\n{body}");
        for part in ["nosniff", "no-store", "cross-origin-resource-policy: same-origin"] {
            assert!(head.contains(part), "{target}: {head}");
        }
        assert_eq!(head.contains("content-length"), !matches!(status, 204 | 304), "{head}");
        assert!(!head.contains("chunked"), "{head}");
        assert_eq!(body.contains(r#""outcome":"not_done""#), status >= 400, "{body}");
    }
    server.stop();
}

#[test]
fn a_fragment_is_rejected_after_any_body_and_a_body_keeps_its_number_signs() {
    let server = Server::start(ClientLimits::default());
    let value = "\r\n\r\nPUT /kv/c# HTTP/1.1\r\n\r\n#";
    let mut client = connect(&server);
    client.request("PUT /kv/c", &[], value).request("DELETE /kv/c#", &[], "");
    client.send("PUT /kv/c%23 HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n");
    client.send_chunk(value).send_chunk("").request("DELETE /kv/c#", &[], "");
    for _ in 0..2 {
        assert_eq!(client.head().0, 204);
        assert_eq!(client.failure(), (400, 3));
    }

    for target in ["GET /kv/c", "GET /kv/c%23"] {
        assert_eq!(client.round_trip(target, &[], ""), (200, value.to_owned()));
    }
    server.stop();
}

#[test]
fn a_body_with_another_transfer_coding_is_rejected() {
    let server = Server::start(ClientLimits::default());
    for (codings, status) in [
        ("gzip, chunked", 501),
        ("deflate\r\nTransfer-Encoding: chunked", 501),
        ("chunked, Chunked", 501),
        ("chunked, gzip", 400),
        ("gzip", 400),
    ] {
        for target in ["PUT /kv/a", "POST /v3/kv/put"] {
            let head = format!("{target} HTTP/1.1\r\nTransfer-Encoding: {codings}\r\n\r\n");
            let request = format!("{head}{:x}\r\n{KEY}\r\n0\r\n\r\n", KEY.len());
            assert_eq!(connect(&server).send(&request).head().0, status, "{target}, {codings}");
        }
    }

    assert_eq!(connect(&server).round_trip("GET /kv/a", &[], "").0, 404);
    server.stop();
}

#[test]
fn only_a_whole_body_within_the_limit_is_stored() {
    let server = Server::start(ClientLimits::default());
    let limit = ClientLimits::default().txn.bytes;
    let begin = |framing: &str, status| {
        let mut client = connect(&server);
        client.send(&format!("PUT /kv/a HTTP/1.1\r\nExpect: 100-continue\r\n{framing}\r\n\r\n"));
        assert_eq!(client.head().0, status);
        client
    };
    let chunked = "Transfer-Encoding: chunked";
    let half = "v".repeat(limit / 2 - 16);
    assert_eq!(
        begin(chunked, 100).send_chunk(&half).send_chunk(&half).send_chunk("").head().0,
        204
    );
    begin(&format!("Content-Length: {}", limit + 1), 413);
    assert_eq!(begin(chunked, 100).send_chunk(&"w".repeat(limit + 1)).failure(), (413, 8));
    assert_eq!(connect(&server).request("PUT /kv/a", &[], &"w".repeat(limit)).failure(), (413, 3));
    for framing in [chunked, "Content-Length: 100"] {
        let mut client = begin(framing, 100);
        client.send_chunk("part").socket.get_ref().shutdown(Shutdown::Write).unwrap();
        assert!(!client.rest().starts_with("HTTP/1.1 2"));
    }
    let mut client = connect(&server);
    assert_eq!(client.request("HEAD /kv/a", &[], "").head(), (200, Some(2 * half.len())));
    assert!(client.round_trip("GET /kv/a", &[], "") == (200, half.repeat(2)));
    server.stop();
}

#[test]
fn only_a_value_in_utf8_has_a_charset() {
    let server = Server::start(ClientLimits::default());
    let mut client = connect(&server);
    client.round_trip("PUT /kv/text", &[], "£9.99");
    client.post("kv/put", r#"{"key":"YQ==","value":"ozkuOTk="}"#).success();

    for (target, suffix) in [
        ("GET /kv/text", "; charset=utf-8"),
        ("HEAD /kv/text", "; charset=utf-8"),
        ("GET /kv/text?since=0", "; charset=utf-8"),
        ("HEAD /kv/a", ""),
    ] {
        let (head, _) = fetch(&server, target, &[]);
        let expected = format!("content-type: application/octet-stream{suffix}");
        assert!(head.lines().any(|line| line == expected), "{target}: {head}");
    }
    server.stop();
}
