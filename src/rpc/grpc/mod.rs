//! The gRPC transport, over `h2`. It knows no method: the `service` module has their table.
//!
//! ```text
//!   server       accepts and drains connections
//!   connection   one task per connection, runs in turns     io, frames, authority, turn, keepalive
//!   calls        the open calls of a connection             route, call_memory, ready
//!   streaming, body, respond                                framing, trailers
//!   handover     passes streams that are not gRPC to the JSON gateway
//! ```
//!
//! The protocol is gRPC over HTTP/2 (`PROTOCOL-HTTP2.md` of the gRPC project). A call is a stream.
//! Its request is HEADERS and DATA. Its response is HEADERS, DATA and trailing HEADERS with the
//! status.
//!
//! [`Limits`](crate::service::Limits) has the limits of calls. Those of HTTP/2 itself are:
//!
//! ```text
//!  bytes for the socket               256 KiB                the connection waits
//!  silence in and after a handshake   10 s, 50 s             closed, logged
//!  frames that belong to no call      some 8,000 in 5 s      ENHANCE_YOUR_CALM
//! ```
//!
//! Missing on purpose: compressed responses, and a task for each call.

mod authority;
mod body;
mod call_memory;
mod calls;
mod connection;
mod frames;
mod framing;
mod handover;
mod io;
mod keepalive;
mod ready;
mod respond;
mod route;
mod server;
mod streaming;
mod trailers;
mod turn;

/// The name of HTTP/2 in the TLS handshake. grpc-go requires it.
pub(super) const ALPN: &[u8] = b"h2";

/// The log filter of this module: any client can cause the warnings of `h2`, as often as it likes.
pub(crate) const LOG_FILTER: &str = "h2=error";

pub use crate::rpc::port::{Backend, CallEnd, Observer, Offer, Router, Scheme, Security};
pub use server::serve;

#[cfg(test)]
pub(super) mod tests;
