//! Tests of the gateway's budgets and timeouts, and of disconnects and the shutdown.

use super::*;

/// Sends the headers of a put, and waits until the server starts to read its body.
fn begin_put(server: &Server, len: usize) -> Client {
    let mut client = connect(server);
    client.send(&format!("POST /v3/kv/put HTTP/1.1\r\nContent-Length: {len}\r\n"));
    assert_eq!(client.send("Expect: 100-continue\r\n\r\n").head().0, 100);
    client
}

#[test]
fn a_client_that_disconnects_leaves_the_queue_of_a_lock() {
    let server = Server::start(ClientLimits { tick_ms: 50, ..ClientLimits::default() });
    let mut watch = watch(&server);
    let mut event = || watch.message()["result"]["events"][0]["type"].take();
    for id in [1, 2] {
        connect(&server)
            .post("lease/grant", &json!({ "TTL": 600, "ID": id }).to_string())
            .success();
    }
    connect(&server).post("lock/lock", r#"{"name":"YQ==","lease":1}"#).success();
    assert_eq!(event(), Value::Null);
    for trailing in ["", "\r\n"] {
        let mut waiter = connect(&server);
        waiter.post("lock/lock", r#"{"name":"YQ==","lease":2}"#).send(trailing);
        assert_eq!(event(), Value::Null);
        drop(waiter);
        assert_eq!(event(), "DELETE");
    }
    assert!(server.stop().ends.contains(&(Method::Lock, CallEnd::Cancelled)));
}

#[test]
fn silent_clients_time_out_but_a_watch_does_not() {
    let server = Server::start(ClientLimits {
        max_receiving_ms: 500,
        tick_ms: 50,
        ..ClientLimits::default()
    });
    let mut watch = watch(&server);
    let [mut idle, mut in_head] = [(); 2].map(|()| connect(&server));
    idle.post("kv/range", KEY).success();
    in_head.send("GET /health HTTP/1.1\r\n");
    assert_eq!(begin_put(&server, 10).failure(), (429, 8));
    assert_eq!([idle.rest(), in_head.rest()], ["", ""]);
    connect(&server).post("kv/put", KEY).success();
    assert_eq!(watch.message()["result"]["events"][0]["kv"]["key"], "YQ==");
    server.stop();
}

#[test]
fn large_requests_wait_for_admission() {
    let server = Server::start(ClientLimits { request_bytes: 90_000, ..ClientLimits::default() });
    let body = put(0, 40_000);
    let mut small = connect(&server);
    let mut holders = [(); 2].map(|()| begin_put(&server, body.len()));
    for holder in &mut holders {
        holder.send(&body[..10_000]);
    }
    let soon = ["Grpc-Timeout: 200m"];
    eventually(|| connect(&server).request("POST /v3/kv/put", &soon, &body).head().0 == 504);
    let mut waiter = begin_put(&server, body.len());
    waiter.send(&body);
    small.post("kv/put", KEY).success();
    for holder in &mut holders {
        holder.send(&body[10_000..]).success();
    }
    waiter.success();
    server.stop();
}

#[test]
fn an_idle_connection_is_evicted_before_a_watch() {
    let server = Server::start(ClientLimits {
        max_connections: 2,
        min_idle_ms: 0,
        ..ClientLimits::default()
    });
    let mut watch = watch(&server);
    let mut idle = connect(&server);
    assert_eq!(idle.request("GET /none", &[], "").response().0, 404);
    connect(&server).post("kv/put", KEY).success();
    assert_eq!(idle.rest(), "");
    assert!(watch.message()["result"]["events"].is_array());
    server.stop();
}

#[test]
fn a_shutdown_ends_watches_and_lets_other_calls_finish() {
    let server = Server::start(ClientLimits { drain_ms: 60_000, ..ClientLimits::default() });
    let mut watch = watch(&server);
    let mut idle = connect(&server);
    idle.post("kv/range", KEY).success();
    let mut unfinished = begin_put(&server, KEY.len());
    let stopping = std::thread::spawn(|| server.stop());
    let stopped = json!({ "code": 14, "message": "etcdserver: server stopped" });
    assert_eq!(watch.message()["error"], stopped);
    assert_eq!([watch.rest(), idle.rest()], ["0\r\n\r\n", ""]);
    unfinished.send(KEY).success();
    stopping.join().unwrap();
}

#[test]
fn a_call_that_outlasts_the_drain_is_cut_off() {
    let server = Server::start(ClientLimits { drain_ms: 50, ..ClientLimits::default() });
    let mut unfinished = begin_put(&server, 10);
    assert_eq!(server.stop().ends, [(Method::Put, CallEnd::Cancelled)]);
    assert_eq!(unfinished.rest(), "");
}
