//! Network protocols: gRPC and JSON for clients, Raft messages and gossip for peers.
//!
//! ```text
//!   client_port   the port for clients        peer   the port for other members
//!            \                                /
//!             stream   a socket, with or without tls
//! ```
//!
//! This module calls the rest of the server only through three traits:
//! [`client_port::ServiceBackend`], [`client_port::CallObserver`] and [`peer::PeerEvents`]. It only
//! transports messages, and never decides what a call means for the store.

pub mod client_port;
pub(crate) mod failure_log;
mod host_addresses;
pub(crate) mod lookup;
pub mod nss;
pub mod peer;
pub(crate) mod routes;
mod stream;
pub mod tls;

pub use host_addresses::HostAddresses;
pub use stream::ListenerScheme;
