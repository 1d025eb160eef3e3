//! Contains the handler of each method, grouped by gRPC service. A handler is a function from a
//! request to its response, and `context.rs` explains how to write one.
//!
//! Three modules are shared by several handlers: `chunked_response.rs` (large responses in chunks),
//! `txn_admission.rs` (checks and budgets of transactions) and `queue.rs` (locks and elections).

pub(super) mod admin;
pub(super) mod auth;
pub(super) mod backup;
pub(super) mod browse;
mod chunked_response;
pub(super) mod cluster;
pub(super) mod election;
pub(super) mod health;
pub(super) mod key_list;
pub(super) mod key_ttl;
pub(super) mod kv;
mod large_txn;
pub(super) mod lease;
mod legacy_ttl;
pub(super) mod lock;
pub(super) mod maintenance;
pub(super) mod native;
pub(super) mod overview;
pub(super) mod queue;
pub(super) mod quota;
pub(super) mod range;
pub(super) mod range_stream;
pub(super) mod reflection;
pub(super) mod top;
pub(super) mod txn_admission;
pub(super) mod watch;
