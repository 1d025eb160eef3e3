//! NEW FOLDER

#[cfg(feature = "searches")]
pub mod random;
pub(super) mod lost_cluster;
pub(super) mod restore_hash;
pub(super) mod search;
pub(crate) mod join_filter;
pub(super) mod join_decision;
pub(super) mod bootstrap_paxos;
pub(super) mod bootstrap_quorum;
pub(super) mod poll;
pub(super) mod discovery;
