//! The server's side of client connections: gRPC, etcd's JSON gateway, `/kv/KEY`, the health pages
//! and the web console. It implements no API method; the `service` module has the table of methods
//! and their handlers.
//!
//! ```text
//!   accept         hands each connection to an executor
//!      |
//!   listen         admits, evicts and drains connections        slots, startup_gate
//!      |           their first bytes select the HTTP version
//!   connection     one task each, which runs in time slices     scheduler, coalescing_waker
//!    /     \
//!  http1  http2    carry requests and responses                 exchange
//!    \     /
//!    calls         admission, deadlines, stalls, metrics        route, body, streaming, response_writer, backend
//!    /  |  \
//!  grpc json raw   decode requests and encode responses         codec
//! ```
//!
//! The right column names the helper modules of each layer. An executor is a thread that runs
//! tasks, and a time slice is one poll of a connection's task. Admission makes a large request wait
//! until its memory budget has room. Each connection checks for slow and dead clients periodically,
//! by default every 5 s; that check is called a tick.
//!
//! Every rule about security or overload is in `route`, `calls` or the modules that `calls` uses,
//! so it holds for all codecs and both HTTP versions.
//! [`ClientLimits`](crate::service::ClientLimits) has the figures, and `docs/gateway.md` describes
//! the HTTP routes.
//!
//! Deliberately not implemented: compressed responses, WebSocket, CORS, and a separate task per
//! call.

mod accept;
mod backend;
mod body;
mod browser;
mod call;
mod call_memory;
mod calls;
mod coalescing_waker;
mod codec;
mod connection;
mod console;
mod credential;
mod exchange;
mod grpc;
mod http1;
mod http2;
mod json;
mod listen;
mod observe;
mod port;
mod raw;
mod ready;
mod reply;
mod response_writer;
mod route;
mod scheduler;
mod slots;
mod startup_gate;
mod streaming;
mod timeout;

/// The ALPN protocol names that the server offers in the TLS handshake. grpc-go requires `h2`.
pub const ALPN: &[&[u8]] = &[b"h2", b"http/1.1", b"http/1.0"];

pub use accept::{ClientAcceptor, IncomingConnections};
pub use backend::{LastResponse, OutputRouter, ServiceBackend};
pub use listen::serve;
pub use observe::{CallEnd, CallObserver};
pub use port::{ListenerServices, PortConfig, SharedUsageCounters};
pub use startup_gate::{StartupGate, awaits_server_preface};

#[cfg(test)]
mod tests;
