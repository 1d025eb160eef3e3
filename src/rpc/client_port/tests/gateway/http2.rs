//! Tests of the gateway over HTTP/2.

use std::future::poll_fn;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{Request, Response};

use super::*;
use crate::rpc::client_port::tests::run;

async fn handshake(server: &Server) -> SendRequest<Bytes> {
    let socket = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (requests, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    requests
}

async fn post(
    client: &SendRequest<Bytes>,
    path: &str,
    body: &str,
) -> (Response<RecvStream>, SendStream<Bytes>) {
    let request = Request::post(format!("http://server/v3/{path}")).body(()).unwrap();
    let (response, mut stream) =
        client.clone().ready().await.unwrap().send_request(request, false).unwrap();
    stream.send_data(body.to_owned().into(), true).unwrap();
    (response.await.unwrap(), stream)
}

/// Reads one JSON message, which ends at a line break or at the end of the body.
async fn message(response: &mut Response<RecvStream>) -> Value {
    let body = response.body_mut();
    let mut json = Vec::new();
    while !json.ends_with(b"\n")
        && let Some(data) = body.data().await.transpose().unwrap()
    {
        body.flow_control().release_capacity(data.len()).unwrap();
        json.extend(data);
    }
    serde_json::from_slice(&json).unwrap()
}

#[test]
fn calls_share_a_connection_and_a_reset_ends_one() {
    let server = Server::start(ClientLimits::default());
    run(async {
        let client = handshake(&server).await;
        let (mut watch, mut watching) = post(&client, "watch", WATCH_ALL).await;
        assert_eq!(message(&mut watch).await["result"]["created"], true);
        assert_eq!(post(&client, "kv/put", &put(0, 400_000)).await.0.status(), 200);
        assert_eq!(message(&mut watch).await["result"]["events"][0]["kv"]["key"], "0000");
        watching.send_reset(h2::Reason::CANCEL);
        assert_eq!(message(&mut post(&client, "unknown", "").await.0).await["code"], 5);
        assert_eq!(message(&mut post(&client, "kv/range", ALL_KEYS).await.0).await["count"], "1");
    });
    let ends = [(Method::Watch, CallEnd::Cancelled), (Method::Range, CallEnd::Succeeded)];
    assert_eq!(server.stop().ends[1..], ends);
}

#[test]
fn a_response_that_is_not_read_is_cut_off() {
    let server = Server::start(ClientLimits {
        max_unread_stream_ms: 100,
        tick_ms: 50,
        ..ClientLimits::default()
    });
    connect(&server).post("kv/put", &put(0, 100_000)).success();
    run(async {
        let client = handshake(&server).await;
        let (_unread, mut stream) = post(&client, "kv/range", ALL_KEYS).await;
        assert_eq!(poll_fn(|cx| stream.poll_reset(cx)).await.unwrap(), h2::Reason::INTERNAL_ERROR);
    });
    assert_eq!(server.stop().ends[1], (Method::Range, CallEnd::Failed(GrpcCode::DeadlineExceeded)));
}

#[test]
fn a_raw_put_gets_100_continue_and_is_stored_only_when_complete() {
    let server = Server::start(ClientLimits::default());
    run(async {
        let client = handshake(&server).await;
        let send = async |verb: &str| {
            let request = Request::builder().method(verb).uri("http://server/kv/a");
            let request = request.header("expect", "100-continue").body(()).unwrap();
            client.clone().ready().await.unwrap().send_request(request, verb != "PUT").unwrap()
        };
        for reset in [Some(h2::Reason::CANCEL), Some(h2::Reason::NO_ERROR), None] {
            let (mut response, mut stream) = send("PUT").await;
            let interim = poll_fn(|cx| response.poll_informational(cx)).await;
            assert_eq!(interim.unwrap().unwrap().status(), 100);
            stream.send_data("12".into(), false).unwrap();
            assert_eq!(send("GET").await.0.await.unwrap().status(), 404);
            if let Some(reason) = reset {
                stream.send_reset(reason);
            } else {
                stream.send_data("3".into(), true).unwrap();
                assert_eq!(response.await.unwrap().headers()["etag"], "\"2\"");
            }
        }
        assert_eq!(message(&mut send("GET").await.0.await.unwrap()).await, 123);
    });
    server.stop();
}

#[test]
fn a_rejected_upload_is_reset_only_after_a_tick() {
    let server = Server::start(ClientLimits { tick_ms: 50, ..ClientLimits::default() });
    run(async {
        let client = handshake(&server).await;
        let request = Request::put("http://server/kv/a").header("content-length", 1 << 30);
        let mut ready = client.clone().ready().await.unwrap();
        let began = Instant::now();
        let (response, mut stream) = ready.send_request(request.body(()).unwrap(), false).unwrap();
        assert_eq!(response.await.unwrap().status(), 413);
        assert_eq!(poll_fn(|cx| stream.poll_reset(cx)).await.unwrap(), h2::Reason::NO_ERROR);
        assert!(began.elapsed().as_millis() >= 50);
    });
    server.stop();
}
