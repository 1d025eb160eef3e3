//! Tests that the overload limits and timeouts apply equally to gRPC, to JSON over HTTP/2, and to
//! JSON over HTTP/1.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::task::{JoinHandle, yield_now};

use super::backend::CLOSED_CALLS;
use super::client::framed;
use super::*;
use crate::proto::etcdserverpb as pb;
use crate::service::{GrpcCode, Method};

const OK: u16 = 0;
const DEADLINE_EXCEEDED: u16 = GrpcCode::DeadlineExceeded as u16;
const EXHAUSTED: u16 = GrpcCode::ResourceExhausted as u16;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Grpc,
    Json2,
    Json1,
}

/// A call whose request the test sends in parts.
struct PartialCall {
    rest: Bytes,
    parts: tokio::sync::mpsc::UnboundedSender<(Bytes, bool)>,
    /// The task that returns the call's gRPC status code, or `None` if the call is cut off.
    code: JoinHandle<Option<u16>>,
}

fn for_each_protocol<S: Future<Output = ()>>(
    limits: ClientLimits,
    test: impl Fn(Protocol, SocketAddr) -> S,
) {
    for protocol in [Protocol::Grpc, Protocol::Json2, Protocol::Json1] {
        eprintln!("{protocol:?}");
        with_limits(ClientLimits { tick_ms: 50, ..limits }, |addr| test(protocol, addr));
    }
}

impl Protocol {
    /// Opens a new connection, and sends only the headers of a put whose value has `value_bytes`.
    async fn begin_put(self, addr: SocketAddr, value_bytes: usize, timeout: &str) -> PartialCall {
        let put = pb::PutRequest {
            key: "k".into(),
            value: vec![0; value_bytes].into(),
            ..Default::default()
        };
        let json = format!(r#"{{"key":"aw==","value":"{}"}}"#, STANDARD.encode(&put.value));
        let rest = if self == Protocol::Grpc { framed(&put) } else { json.into() };
        let (parts, mut to_send) = tokio::sync::mpsc::unbounded_channel::<(Bytes, bool)>();
        let code_of = |body: &[u8]| {
            let text = String::from_utf8_lossy(body);
            let json: serde_json::Value = text[text.find('{')?..].parse().ok()?;
            Some(json["code"].as_u64().unwrap_or(0) as u16)
        };
        if self == Protocol::Json1 {
            let (mut reader, mut writer) =
                send_head(addr, "kv/put", rest.len(), timeout).await.into_split();
            tokio::spawn(async move {
                while let Some((part, _)) = to_send.recv().await {
                    let _ = writer.write_all(&part).await;
                }
            });
            let code = tokio::spawn(async move {
                let mut response = Vec::new();
                reader.read_to_end(&mut response).await.ok().and_then(|_| code_of(&response))
            });
            return PartialCall { rest, parts, code };
        }
        let mut call = self.open(addr, Method::Put, "kv/put", rest.len(), timeout).await;
        tokio::spawn(async move {
            while let Some((part, is_last)) = to_send.recv().await {
                let _ = call.body.send_data(part, is_last);
            }
        });
        let code = tokio::spawn(async move {
            let (head, mut body) = call.response.await.ok()?.into_parts();
            let data = body.data().await.transpose().ok()?.unwrap_or_default();
            if self == Protocol::Json2 {
                return code_of(&data);
            }
            let trailers = body.trailers().await.ok()?.unwrap_or(head.headers);
            trailers["grpc-status"].to_str().ok()?.parse().ok()
        });
        PartialCall { rest, parts, code }
    }

    async fn put(self, addr: SocketAddr, value_bytes: usize, timeout: &str) -> Option<u16> {
        self.begin_put(addr, value_bytes, timeout).await.finish().await
    }

    async fn open(
        self,
        addr: SocketAddr,
        method: Method,
        path: &str,
        len: usize,
        timeout: &str,
    ) -> client::PendingCall {
        let client = Client::connect(addr).await;
        if self == Protocol::Grpc {
            return client.open(method.path(), &[("grpc-timeout", timeout)]).await;
        }
        let request =
            Request::post(format!("http://server/v3/{path}")).header("content-length", len);
        client.send(request.header("grpc-timeout", timeout).body(()).unwrap()).await
    }
}

async fn send_head(
    addr: SocketAddr,
    path: &str,
    len: usize,
    timeout: &str,
) -> tokio::net::TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut socket = socket.connect(addr).await.unwrap();
    let head = format!(
        "POST /v3/{path} HTTP/1.1\r\nConnection: close\r\nGrpc-Timeout: {timeout}\r\nContent-Length: {len}\r\n\r\n"
    );
    socket.write_all(head.as_bytes()).await.unwrap();
    socket
}

impl PartialCall {
    fn send(mut self, bytes: usize) -> PartialCall {
        let _ = self.parts.send((self.rest.split_to(bytes), self.rest.is_empty()));
        self
    }

    async fn finish(self) -> Option<u16> {
        let bytes = self.rest.len();
        self.send(bytes).wait().await
    }

    async fn wait(self) -> Option<u16> {
        self.code.await.unwrap()
    }
}

#[test]
fn a_request_that_stays_incomplete_fails_at_its_deadline_or_at_the_limit() {
    for_each_protocol(
        ClientLimits { max_receiving_ms: 400, ..ClientLimits::default() },
        |protocol, addr| async move {
            assert_eq!(
                protocol.begin_put(addr, 100, "20m").await.send(10).wait().await,
                Some(DEADLINE_EXCEEDED)
            );
            assert_eq!(
                protocol.begin_put(addr, 100, "1H").await.send(10).wait().await,
                Some(EXHAUSTED)
            );
        },
    );
}

#[test]
fn a_request_over_the_limit_is_rejected_before_it_is_sent() {
    for_each_protocol(ClientLimits::default(), |protocol, addr| async move {
        let call = protocol.begin_put(addr, 2 * ClientLimits::MAX_MESSAGE_BYTES, "1H").await;
        assert_eq!(call.send(10).wait().await, Some(EXHAUSTED));
    });
}

#[test]
fn a_large_request_that_stalls_gives_way_to_those_that_wait() {
    for_each_protocol(
        ClientLimits { request_bytes: 90_000, ..ClientLimits::default() },
        |protocol, addr| async move {
            // Each request takes a third of the request budget. One address gets at most three
            // quarters, so a third request must wait.
            let first = protocol.begin_put(addr, 40_000, "1H").await.send(10_000);
            let second = protocol.begin_put(addr, 40_000, "1H").await.send(10_000);
            assert_eq!(
                protocol.put(addr, 10, "1H").await,
                Some(OK),
                "a small one needs no admission"
            );
            while !first.code.is_finished() && !second.code.is_finished() {
                assert_eq!(protocol.put(addr, 40_000, "1H").await, Some(OK));
            }
            let ended = if first.code.is_finished() { first } else { second };
            assert_eq!(ended.wait().await, Some(EXHAUSTED));
        },
    );
}

#[test]
fn open_calls_are_charged_to_their_client() {
    for_each_protocol(
        ClientLimits { buffer_bytes: 5 << 10, ..ClientLimits::default() },
        |protocol, addr| async move {
            let open = protocol.begin_put(addr, 10, "1H").await;
            let mut other = protocol.put(addr, 10, "1H").await;
            while other == Some(OK) && !open.code.is_finished() {
                other = protocol.put(addr, 10, "1H").await;
            }
            // The two calls may have reached the server in either order, so either may be the
            // rejected one.
            assert!([other, open.finish().await].contains(&Some(EXHAUSTED)));
            while protocol.put(addr, 10, "1H").await != Some(OK) {
                yield_now().await;
            }
        },
    );
}

#[test]
fn a_response_that_is_not_read_is_ended() {
    for_each_protocol(
        ClientLimits { max_unread_stream_ms: 100, ..ClientLimits::default() },
        |protocol, addr| async move {
            let client = Client::connect(addr).await;
            for key in 0..12 {
                client.set(&format!("k{key}"), vec![0; 1 << 20]).await;
            }
            let closed = client.counter(CLOSED_CALLS).await;
            let all = pb::RangeRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                ..Default::default()
            };
            let json = Bytes::from_static(br#"{"key":"AA==","range_end":"AA=="}"#);
            let _unread: Box<dyn Send> = if protocol == Protocol::Json1 {
                let mut socket = send_head(addr, "kv/range", json.len(), "1H").await;
                socket.write_all(&json).await.unwrap();
                Box::new(socket)
            } else {
                let mut call =
                    protocol.open(addr, Method::Range, "kv/range", json.len(), "1H").await;
                call.body
                    .send_data(if protocol == Protocol::Grpc { framed(&all) } else { json }, true)
                    .unwrap();
                Box::new(call)
            };
            eventually(&client, CLOSED_CALLS, closed + 1).await;
        },
    );
}

#[test]
fn a_shutdown_waits_for_an_open_call_until_the_drain_timeout() {
    for protocol in [Protocol::Grpc, Protocol::Json2, Protocol::Json1] {
        let limits = ClientLimits { drain_ms: 1_000, tick_ms: 50, ..ClientLimits::default() };
        let Server { addr, stop, executor } = Server::start(limits);
        run(async move {
            let [finished, unfinished] = [
                protocol.begin_put(addr, 10, "1H").await.send(5),
                protocol.begin_put(addr, 10, "1H").await.send(5),
            ];
            let mut idle = tokio::net::TcpStream::connect(addr).await.unwrap();
            assert_eq!(protocol.put(addr, 10, "1H").await, Some(OK), "all are accepted by now");
            drop(stop);
            let _ = idle.read_u8().await.expect_err("the drain has begun");
            assert_eq!(
                [finished.finish().await, unfinished.wait().await],
                [Some(OK), None],
                "{protocol:?}"
            );
        });
        executor.join().unwrap();
    }
}
