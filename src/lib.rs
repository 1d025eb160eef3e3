//! mökv: a replicated in-memory key-value store.
//!
//! The modules `types`, `raft`, `gossip`, `storage`, `store`, `replica`, `service` and `backup` do
//! no I/O: inputs and the time go in, actions come out. The modules `runtime`, `rpc`, `server` and
//! `cli` do all I/O. ARCHITECTURE.md describes the layers.

mod aligned;
pub mod backup;
// `cli` is normally compiled as part of the binary, so that editing it does not rebuild the
// library. Only the fuzz targets need it here.
#[cfg(feature = "fuzz")]
pub mod cli;
pub mod duration;
pub mod escape;
pub mod gossip;
pub mod prng;
pub mod proto;
pub mod raft;
pub mod replica;
pub mod rpc;
pub mod runtime;
pub mod server;
pub mod service;
// Unit tests cannot depend on the crate in tests/support, which depends on this crate and is not
// published. They include two of its files by path instead.
#[cfg(test)]
#[path = "../tests/support/skip.rs"]
pub mod skip;
pub mod storage;
pub mod store;
pub mod text;
pub mod types;
#[cfg(test)]
#[path = "../tests/support/version_1.rs"]
pub mod version_1;
