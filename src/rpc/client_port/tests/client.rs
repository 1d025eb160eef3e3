//! A low-level gRPC client for tests. It exposes headers and trailers, and can send invalid bytes.

use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::net::{TcpSocket, TcpStream};

use super::super::grpc::framing::{MessageAssembler, put_prefix};
use crate::proto::api;

/// The client's connection window. It is large, so that one unread stream does not block the other
/// streams.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The client's default stream window, which is that of HTTP/2.
const STREAM_WINDOW_BYTES: u32 = 65_535;

#[derive(Clone)]
pub(super) struct Client {
    requests: SendRequest<Bytes>,
}

/// A call in progress.
pub(super) struct PendingCall {
    pub(super) body: SendStream<Bytes>,
    pub(super) response: ResponseFuture,
}

/// A complete response.
#[derive(Debug)]
pub(super) struct FullResponse {
    pub(super) http_status: u16,
    pub(super) headers: HeaderMap,
    pub(super) messages: Vec<Bytes>,
    pub(super) trailers: HeaderMap,
}

/// The messages of a response, read one by one.
pub(super) struct Messages {
    stream: RecvStream,
    assembler: MessageAssembler,
}

impl Client {
    pub(super) async fn connect(addr: SocketAddr) -> Client {
        Client::connect_from(Ipv4Addr::LOCALHOST.into(), addr).await
    }

    /// Connects from another address of this machine.
    pub(super) async fn connect_from(source: IpAddr, addr: SocketAddr) -> Client {
        Client::handshake(source, addr, STREAM_WINDOW_BYTES).await
    }

    /// Connects with a custom flow-control window for each stream.
    pub(super) async fn connect_with_window(addr: SocketAddr, window_bytes: u32) -> Client {
        Client::handshake(Ipv4Addr::LOCALHOST.into(), addr, window_bytes).await
    }

    async fn handshake(source: IpAddr, addr: SocketAddr, window_bytes: u32) -> Client {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((source, 0).into()).unwrap();
        let socket = socket.connect(addr).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(window_bytes)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(socket)
            .await
            .unwrap();
        tokio::spawn(async move {
            // Ignore a connection error here: the calls on the connection report it.
            let _ = connection.await;
        });
        Client { requests }
    }

    /// Returns true if the server responds to a call on a new connection, and false if it closes
    /// the connection.
    pub(super) async fn is_admitted(addr: SocketAddr) -> bool {
        let socket = TcpStream::connect(addr).await.unwrap();
        let Ok((requests, connection)) = h2::client::handshake(socket).await else {
            return false;
        };
        let driver = tokio::spawn(connection);
        let Ok(mut requests) = requests.ready().await else { return false };
        let request = Request::get("http://server/").body(()).unwrap();
        let Ok((response, _)) = requests.send_request(request, true) else { return false };
        let is_admitted = response.await.is_ok();
        driver.abort();
        is_admitted
    }

    /// Begins a gRPC call. The caller sends the body.
    pub(super) async fn open(&self, path: &str, headers: &[(&str, &str)]) -> PendingCall {
        let mut request = Request::post(format!("http://server{path}"))
            .header("te", "trailers")
            .header("content-type", "application/grpc");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.send(request.body(()).unwrap()).await
    }

    /// Begins any HTTP/2 request.
    pub(super) async fn send(&self, request: Request<()>) -> PendingCall {
        let mut requests = self.requests.clone().ready().await.expect("the connection is open");
        let (response, body) = requests.send_request(request, false).unwrap();
        PendingCall { body, response }
    }

    /// Makes a call with one request message.
    pub(super) async fn call(&self, path: &str, message: &impl Message) -> FullResponse {
        self.open(path, &[]).await.finish(framed(message)).await
    }

    pub(super) async fn set(&self, key: &str, value: impl Into<Bytes>) -> FullResponse {
        let request = api::SetRequest { key: key.to_owned(), value: value.into() };
        self.call("/api.KV/Set", &request).await
    }

    pub(super) async fn get(&self, key: &str) -> FullResponse {
        self.call("/api.KV/Get", &get_request(key)).await
    }

    /// Returns the counter `key` of the test backend.
    pub(super) async fn counter(&self, key: &str) -> u64 {
        let read_response = self.get(key).await;
        let response: api::GetResponse = read_response.only();
        str::from_utf8(&response.value).unwrap().parse().unwrap()
    }
}

impl PendingCall {
    /// Sends the last bytes of the request and reads the response.
    pub(super) async fn finish(mut self, body: Bytes) -> FullResponse {
        self.body.send_data(body, true).unwrap();
        self.read_response().await
    }

    /// Reads the response, even if the request is incomplete.
    pub(super) async fn read_response(self) -> FullResponse {
        let (http_status, headers, mut messages) = self.messages().await;
        let mut read = Vec::new();
        while let Some(message) = messages.next().await {
            read.push(message);
        }
        // A Trailers-Only response has its status among the headers.
        let trailers = match messages.stream.trailers().await.unwrap() {
            Some(trailers) => trailers,
            None => headers.clone(),
        };
        FullResponse { http_status, headers, messages: read, trailers }
    }

    /// Reads the headers of the response. The caller reads its messages.
    pub(super) async fn messages(self) -> (u16, HeaderMap, Messages) {
        let (parts, stream) = self.response.await.unwrap().into_parts();
        (parts.status.as_u16(), parts.headers, Messages::new(stream))
    }
}

impl Messages {
    pub(super) fn new(stream: RecvStream) -> Messages {
        Messages { stream, assembler: MessageAssembler::default() }
    }

    /// Returns the next message, or `None` at the end.
    pub(super) async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(message) = self.assembler.next_message().unwrap() {
                return Some(message);
            }
            let data = poll_fn(|cx| self.stream.poll_data(cx)).await?.unwrap();
            self.stream.flow_control().release_capacity(data.len()).unwrap();
            self.assembler.push(data);
        }
    }

    /// Returns the status code in the trailers.
    pub(super) async fn grpc_status(&mut self) -> u16 {
        let trailers = self.stream.trailers().await.unwrap().expect("a status at the end");
        trailers["grpc-status"].to_str().unwrap().parse().unwrap()
    }
}

impl FullResponse {
    pub(super) fn grpc_status(&self) -> u16 {
        self.trailers["grpc-status"].to_str().unwrap().parse().unwrap()
    }

    /// Returns the message of a successful unary call.
    pub(super) fn only<M: Message + Default>(&self) -> M {
        assert_eq!(self.grpc_status(), 0, "{self:?}");
        assert_eq!(self.messages.len(), 1, "{self:?}");
        M::decode(self.messages[0].clone()).unwrap()
    }

    /// Returns the percent-encoded `grpc-message`.
    pub(super) fn grpc_message(&self) -> &str {
        self.trailers["grpc-message"].to_str().unwrap()
    }
}

/// Encodes a message with its prefix.
pub(super) fn framed(message: &impl Message) -> Bytes {
    let mut out = BytesMut::new();
    put_prefix(&mut out, message.encoded_len());
    message.encode(&mut out).unwrap();
    out.freeze()
}

pub(super) fn get_request(key: &str) -> api::GetRequest {
    api::GetRequest { key: key.to_owned(), stale: false }
}
