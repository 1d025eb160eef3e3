//! etcd's JSON gateway and health pages: a second codec over the table of methods.
//!
//! ```text
//!   connection   HTTP/1.1, over hyper. For HTTP/2, `grpc` hands over the streams that are not gRPC
//!   gateway      one task for each request                  route, browser
//!   console      the files of the page at /ui
//!   call         the call of a request in the service
//!   reader       request body -> JSON messages -> protobuf
//!   encoder      protobuf -> JSON, a part at a time         schema
//!   writer       sends no faster than the client reads
//! ```
//!
//! An exchange is a request with its response. `docs/gateway.md` describes the protocol.
//!
//! Missing on purpose: WebSocket, CORS and compression.

mod browser;
mod call;
mod connection;
mod console;
mod encoder;
mod gateway;
mod reader;
mod route;
mod schema;
mod writer;

/// The names of HTTP/1 in the TLS handshake.
pub(super) const ALPN: [&[u8]; 2] = [b"http/1.1", b"http/1.0"];

pub(super) use connection::serve_connection;
pub(super) use gateway::Gateway;
pub(super) use reader::Source;
pub(super) use writer::Sink;

#[cfg(test)]
mod tests;
