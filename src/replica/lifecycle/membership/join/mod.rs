//! Brings a server that has no cluster into one. The server either joins an existing cluster, or
//! bootstraps a new one with other servers.
//!
//! A *seed* is a configured address at which a server looks for other servers. The main risk is a
//! second cluster beside the first, so an empty server does not bootstrap while an unreachable seed
//! may belong to a cluster. The exception is a majority of an initial member list, which may
//! proceed after a wait.
//!
//! | file | what it does |
//! |---|---|
//! | `search` | gathers the inputs of the decision, and executes its result |
//! | `discovery`, `poll` | poll the seeds, and keep their last responses |
//! | `join_decision` | decides whether the server joins, bootstraps or waits |
//! | `join_filter` | decides which of the discovered clusters the server may join |
//! | `bootstrap_paxos`, `bootstrap_quorum` | let the initial members agree on the cluster's id and first entry |
//! | `bootstrap_participants` | decides which servers take part in a bootstrap, and which conflict |
//! | `restore_hash` | hashes restored data, so that the initial members can compare theirs |
//! | `lost_cluster` | decides when a member that never received data gives up its cluster |
//! | `random` | tests the bootstrap under random faults |

pub(super) mod bootstrap_participants;
pub(super) mod bootstrap_paxos;
pub(super) mod bootstrap_quorum;
pub(super) mod discovery;
pub(super) mod join_decision;
pub(crate) mod join_filter;
pub(super) mod lost_cluster;
pub(super) mod poll;
#[cfg(feature = "searches")]
pub mod random;
pub(super) mod restore_hash;
pub(super) mod search;
