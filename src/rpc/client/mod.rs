//! The port for clients: gRPC, etcd's JSON gateway, `/kv/KEY`, the health pages and the console. It
//! knows no method: the `service` module has their table.
//!
//! ```text
//!   accept         gives each connection to an executor
//!      |
//!   listen         admits, evicts and drains connections        slots, lobby
//!      |           their first bytes choose the version of HTTP
//!   connection     one task each, which runs in turns           fair, turn
//!    /     \
//!  http1  http2    carry requests and responses                 exchange
//!    \     /
//!    calls         admission, deadlines, stalls, metrics        route, body, streaming, outflow, pipeline
//!    /  |  \
//!  grpc json raw   turn bytes into requests, responses into bytes      codec
//! ```
//!
//! Each rule of security or overload is in `route`, `calls` or its parts, so it holds for all codecs and
//! both versions. [`Limits`](crate::service::Limits) has the figures, and `docs/gateway.md` describes the
//! HTTP routes.
//!
//! Missing on purpose: compressed responses, WebSocket, CORS, and a task for each call.

mod accept;
mod backend;
mod body;
mod browser;
mod call;
mod call_memory;
mod calls;
mod codec;
mod connection;
mod console;
mod credential;
mod exchange;
mod fair;
mod grpc;
mod http1;
mod http2;
mod json;
mod listen;
mod lobby;
mod observe;
mod outflow;
mod port;
mod raw;
mod ready;
mod reply;
mod route;
mod slots;
mod streaming;
mod timeout;
mod turn;

/// The names of the versions of HTTP in the TLS handshake. grpc-go requires the first.
pub const ALPN: &[&[u8]] = &[b"h2", b"http/1.1", b"http/1.0"];

pub use accept::{ClientAcceptor, Incoming};
pub use backend::{Backend, Router};
pub(crate) use http2::LOG_FILTER;
pub use listen::serve;
pub use lobby::{Lobby, awaits_greeting};
pub use observe::{CallEnd, Observer};
pub use port::{PortConfig, Services, Totals};

#[cfg(test)]
mod tests;
