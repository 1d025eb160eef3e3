//! The gRPC transport, over `h2`. It knows no method: the `service` module has their table.
//!
//! ```text
//!   server       accepts and drains connections
//!   connection   one task per connection, runs in turns     io, frames, authority, turn, keepalive
//!   calls        the open calls of a connection             route, timeout, call_memory, ready
//!   streaming, body, respond                                framing, trailers
//!   shared       the budgets and the connection slots of an executor
//!   backend      the interface to the service
//!   observe      the interface to the metrics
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
mod backend;
mod body;
mod call_memory;
mod calls;
mod connection;
mod frames;
mod framing;
mod io;
mod keepalive;
mod observe;
mod ready;
mod respond;
mod route;
mod server;
mod shared;
mod streaming;
mod timeout;
mod trailers;
mod turn;

/// The name of HTTP/2 in the TLS handshake. grpc-go requires it.
pub(super) const ALPN: &[u8] = b"h2";

/// The log filter of this module: any client can cause the warnings of `h2`, as often as it likes.
pub(crate) const LOG_FILTER: &str = "h2=error";

pub use backend::{Backend, Router};
pub use observe::{CallEnd, Observer};
pub use server::serve;

#[cfg(test)]
mod tests;
