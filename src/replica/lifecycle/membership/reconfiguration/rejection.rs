//! The reasons why [admission](super::admission) rejects a membership change, and their conversions
//! into heal responses, API errors and log events.
//!
//! A server with corrupt data asks to *heal*: to rejoin under a new id, and copy the data again.
//! The *format* is the version of the store that a server's release supports.

use thiserror::Error;

use crate::replica::action::ReplicaEvent;
use crate::replica::config::MAX_MEMBERS;
use crate::types::{HealDecision, MemberChangeError, NodeId, StoreFormat};

/// The reason why a membership change is not allowed now. A server that asks to heal receives the
/// message, and logs it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum MembershipRejection {
    #[error("this member was removed from the cluster")]
    RemovedByApi,
    #[error("a copy needs {needed_mib} MiB, and {free_mib} MiB are free")]
    NoSpace { needed_mib: u64, free_mib: u64 },
    #[error("this server is too old for the cluster")]
    FormatTooOld { known: StoreFormat, required: StoreFormat },
    #[error("this server's release is too old for the cluster")]
    ReleaseTooOld,
    #[error("the member {0} is alive")]
    NameTaken(String),
    #[error("a tool has removed the member at this address; add it again")]
    AddressBarred,
    #[error(
        "no member has this server's address; if it has moved, run `etcdctl member update`, or move its data \
         directory away and start it empty"
    )]
    UnlistedAddress,
    #[error(
        "access control is on, and the leader expects no server at {0}; to admit it, run `mokv member add {0}`"
    )]
    UnexpectedServer(String),
    #[error("{0} heals first")]
    OtherMemberHealing(String),
    #[error("the cluster cannot admit this server")]
    RemovedId,
    #[error(
        "the cluster has {MAX_MEMBERS} members, which is the limit; remove one with `mokv remove`"
    )]
    TooManyMembers,
    #[error(
        "the server's format or addresses are not known yet; check DNS, and that it reaches the leader's peer port"
    )]
    PeerInfoPending,
    #[error("the learner has not caught up")]
    LearnerBehind,
    #[error("the change could cost the quorum")]
    Unhealthy,
    #[error("the voter {0} does not keep up")]
    VoterLagging(String),
    #[error("the member is the only voter")]
    LastVoter,
    #[error("fewer than min-voters would remain")]
    TooFewVoters { remaining: usize, min_voters: usize },
    #[error("the member leads, so its successor must remove it")]
    MemberIsLeader,
    #[error(transparent)]
    Invalid(MemberChangeError),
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

impl MembershipRejection {
    /// Converts this rejection into the decision and the message for a server with corrupt data
    /// that has asked to rejoin. Unless the rejection is final, that server keeps retrying.
    pub(crate) fn to_heal_answer(&self) -> (HealDecision, String) {
        let is_final =
            matches!(self, Self::RemovedByApi | Self::NoSpace { .. } | Self::FormatTooOld { .. });
        (if is_final { HealDecision::Rejected } else { HealDecision::Pending }, self.to_string())
    }

    /// Converts this rejection into the error that etcd's member API returns.
    pub(crate) fn to_api_error(&self) -> MemberChangeError {
        match *self {
            Self::Invalid(rejection) => rejection,
            Self::TooManyMembers => MemberChangeError::TooManyMembers,
            Self::LearnerBehind => MemberChangeError::LearnerNotReady,
            Self::LastVoter => MemberChangeError::LastVoter,
            _ => MemberChangeError::Unhealthy,
        }
    }

    /// Returns the error for an operator, or `None` if the removal only has to wait.
    pub(crate) fn to_leave_error(&self) -> Option<LeaveError> {
        match *self {
            Self::LastVoter => Some(LeaveError::LastVoter),
            Self::TooFewVoters { remaining, min_voters } => {
                Some(LeaveError::TooFewVoters { remaining, min_voters })
            }
            _ => None,
        }
    }

    /// Returns the event that the leader logs when a server cannot join or be promoted, or `None`
    /// if the rejection needs no action from an operator.
    pub(super) fn to_event(&self, id: NodeId, name: String) -> Option<ReplicaEvent> {
        match *self {
            Self::FormatTooOld { known, required } => {
                Some(ReplicaEvent::TooOld { name, known, required })
            }
            Self::NameTaken(_) => Some(ReplicaEvent::NameTaken { name, id }),
            Self::VoterLagging(ref voter) => {
                Some(ReplicaEvent::PromotionBlocked { name, voter: voter.clone() })
            }
            Self::AddressBarred => Some(ReplicaEvent::RemovedAddress(name)),
            Self::TooManyMembers | Self::PeerInfoPending | Self::UnexpectedServer(_) => {
                Some(ReplicaEvent::JoinRejected { name, reason: self.to_string() })
            }
            _ => None,
        }
    }
}
