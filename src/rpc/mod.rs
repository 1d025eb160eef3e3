//! Network protocols: gRPC and JSON for clients, links and gossip for peers.
//!
//! This module calls the server only through three traits, [`grpc::Backend`], [`grpc::Observer`]
//! and [`peer::PeerEvents`], and makes no decisions of the store.

pub mod certificates;
pub mod credentials;
pub mod grpc;
mod http;
pub(crate) mod lookup;
pub mod nss;
pub mod peer;
pub mod pem;
mod port;
mod short_chain;
mod stream;
