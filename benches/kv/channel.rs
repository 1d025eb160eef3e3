//! A gRPC client that behaves like a stock library: it uses flow control, sets a deadline, and
//! resets the stream when the deadline passes.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use tokio::net::TcpSocket;

use crate::Result;

/// The flow-control window for responses. Go's gRPC library grows its window up to this size.
const WINDOW_BYTES: u32 = 16 << 20;

/// One HTTP/2 connection. Clones share the connection.
#[derive(Clone)]
pub(crate) struct GrpcChannel(SendRequest<Bytes>);

impl GrpcChannel {
    /// Connects from the IP address `source`, by which the server identifies the client.
    pub(crate) async fn open(source: Ipv4Addr, addr: &str) -> Result<GrpcChannel> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((source, 0).into())?;
        let socket = socket.connect(addr.parse()?).await?;
        socket.set_nodelay(true)?;

        let mut builder = Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) =
            builder.max_local_error_reset_streams(None).handshake(socket).await?;
        tokio::spawn(connection);
        Ok(GrpcChannel(requests))
    }

    /// Sends a length-prefixed message, and returns the latency of the call. Fails unless the
    /// status is OK.
    pub(crate) async fn call(
        &self,
        path: &str,
        body: &Bytes,
        deadline: Duration,
    ) -> Result<Duration> {
        let began = Instant::now();
        let request = http::Request::post(format!("http://server{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("grpc-timeout", format!("{}m", deadline.as_millis()))
            .body(())?;
        tokio::time::timeout(deadline, self.exchange(request, body.clone())).await??;
        Ok(began.elapsed())
    }

    async fn exchange(&self, request: http::Request<()>, body: Bytes) -> Result<()> {
        let (response, mut stream) = self.0.clone().ready().await?.send_request(request, false)?;
        stream.send_data(body, true)?;

        let (head, mut body) = response.await?.into_parts();
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data?.len())?;
        }

        let trailers = body.trailers().await?.unwrap_or(head.headers);
        match trailers.get("grpc-status") {
            Some(status) if status == "0" => Ok(()),
            _ => Err(format!("the call failed: {trailers:?}").into()),
        }
    }
}
