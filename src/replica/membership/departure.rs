//! Defines the requests to remove a member.

use thiserror::Error;

/// A request to remove a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaveRequest {
    /// Allows fewer than `min_voters` voters to remain.
    pub(crate) is_forced: bool,
    pub(crate) expires_ms: u64,
}

/// The reason why a member is not removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LeaveError {
    /// This server does not lead, and knows no leader to forward the request to.
    #[error("this server cannot forward the request; ask the leader")]
    NotLeader,
    /// Another member can be removed only if it is dead.
    #[error(
        "the member is alive; remove it with `mokv leave --endpoints` and its address, or stop it \
         and try again after some seconds"
    )]
    Alive,
    /// This server has not joined a cluster.
    #[error("this server is not a member of a cluster")]
    NotMember,
    /// The cluster would have no voter left.
    #[error("this server is the cluster's only voter; stop it instead, or delete its data")]
    LastVoter,
    /// Fewer than `min_voters` voters would remain.
    #[error(
        "{remaining} voters would remain, and min-voters is {min_voters}; add a member first, or \
         force it with --force"
    )]
    TooFewVoters {
        /// The number of voters that would remain.
        remaining: usize,
        /// See [`MembershipPolicy::min_voters`](crate::replica::MembershipPolicy::min_voters).
        min_voters: usize,
    },
    /// This server is shutting down.
    #[error("this server is shutting down")]
    ShuttingDown,
}
