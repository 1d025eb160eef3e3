//! Makes single gRPC calls over HTTP/2 without generated code, so that tests can send malformed
//! calls.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{RecvStream, client};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::net::TcpStream;

/// A raw gRPC request.
#[derive(Clone, Debug)]
pub struct RawGrpcRequest<'a> {
    /// The path, such as `/api.KV/Get`.
    pub path: &'a str,
    /// The headers in addition to those of every gRPC call.
    pub headers: &'a [(&'static str, &'a str)],
    /// The body, with the five-byte prefix of its message.
    pub body: Bytes,
}

/// A raw gRPC response.
#[derive(Clone, Debug)]
pub struct RawGrpcResponse {
    /// The `grpc-status`; `None` when the stream ended without one.
    pub status: Option<u32>,
    /// The `grpc-message`, still percent-encoded.
    pub message: String,
    /// All data of the response, prefixes included.
    pub body: Bytes,
}

/// Returns a message with its five-byte prefix.
pub fn framed(message: &[u8]) -> Bytes {
    let mut body = BytesMut::with_capacity(5 + message.len());
    body.put_u8(0);
    body.put_u32(u32::try_from(message.len()).expect("a message is smaller than 4 GiB"));
    body.put_slice(message);
    body.freeze()
}

/// Takes the first message of a stream from `input`, once all of it has arrived.
pub fn take_message<M: Message + Default>(input: &mut BytesMut) -> Option<M> {
    let end = 5 + input.get(1..5)?.get_u32() as usize;
    let message = (end <= input.len()).then(|| input.split_to(end).freeze().slice(5..))?;
    Some(M::decode(message).expect("a member sends valid messages"))
}

/// Makes a call on a new connection.
pub async fn call(addr: &str, call: &RawGrpcRequest<'_>) -> io::Result<RawGrpcResponse> {
    let socket = TcpStream::connect(addr).await?;
    let (sender, connection) = client::handshake(socket).await.map_err(io::Error::other)?;
    let driver = tokio::spawn(connection);
    let response = exchange(sender, addr, call).await;
    driver.abort();
    response.map_err(io::Error::other)
}

/// Makes a call on an open connection.
pub async fn exchange(
    sender: client::SendRequest<Bytes>,
    addr: &str,
    call: &RawGrpcRequest<'_>,
) -> Result<RawGrpcResponse, h2::Error> {
    let mut request = Request::post(format!("http://{addr}{}", call.path))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    for (name, value) in call.headers {
        request = request.header(*name, *value);
    }
    let request = request.body(()).expect("the path and the headers are well formed");
    let (response, mut stream) = sender.ready().await?.send_request(request, false)?;
    // A server may respond before it has read the body, and reset the stream, so a send error is
    // not yet a failure.
    let sent = stream.send_data(call.body.clone(), true);
    let response = response.await?;
    sent?;
    let headers = response.headers().clone();
    let mut stream = response.into_body();
    let body = read_body(&mut stream).await?;
    // A response without a body has its status in the headers and no trailers.
    let trailers = stream.trailers().await?.unwrap_or(headers);
    Ok(RawGrpcResponse { status: status(&trailers), message: message(&trailers), body })
}

async fn read_body(stream: &mut RecvStream) -> Result<Bytes, h2::Error> {
    let mut body = BytesMut::new();
    while let Some(data) = stream.data().await {
        let data = data?;
        stream.flow_control().release_capacity(data.len())?;
        body.put(data);
    }
    Ok(body.freeze())
}

fn status(headers: &HeaderMap) -> Option<u32> {
    headers.get("grpc-status")?.to_str().ok()?.parse().ok()
}

fn message(headers: &HeaderMap) -> String {
    let message = headers.get("grpc-message").and_then(|value| value.to_str().ok());
    message.unwrap_or_default().to_owned()
}
