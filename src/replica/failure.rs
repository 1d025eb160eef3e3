//! Defines the reasons why a request fails, and the reasons why a replica is not ready to serve.

use strum::{IntoStaticStr, VariantArray};
use thiserror::Error;

use crate::types::HUNG_DISK_MS;

/// The advice for a cluster that has lost its majority.
pub const LOST_MAJORITY_REMEDY: &str = "start the missing members, or repair the network; if they \
    are lost for good, run `mokv recover` on a survivor's machine, or recover with --force-new-cluster \
    (docs/lost-majority.md)";

/// The advice for a server that still has `force-new-cluster` set after it was applied or rejected.
pub const SPENT_FORCE_REMEDY: &str = "force-new-cluster is spent, and is ignored; to use it again, \
    first start this server once without it, or delete its file `forced`";

/// The advice for a fenced member, whose cluster was replaced by a forced recovery.
pub(crate) const FENCED_REMEDY: &str = "To join the new cluster, run `mokv recover --rejoin` here \
    with this member's --config-file or --data-dir, or move its data \
    directory aside and start it with an empty one, and with a member of that cluster among its seeds; \
    under etcd's flags, run `etcdctl member add` \
    first. If that cluster is a mistake, stop all its members, run `mokv resume --data-dir DIR` here, \
    and start this member again";

/// The reason why a request failed. Metrics use the variant's name in snake case, and peer messages
/// use its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray, strum::FromRepr)]
#[strum(serialize_all = "snake_case")]
pub enum RequestFailure {
    /// No leader responded in time. The request had no effect.
    NoLeader = 1,
    /// The write was proposed or forwarded, and it is unknown whether it was committed.
    OutcomeUnknown = 2,
    /// The leader's disk, or the disks of a majority, are full. The write had no effect.
    DiskFull = 3,
    /// Too many requests are queued. The request had no effect.
    Overloaded = 4,
    /// This server has not joined a cluster. The request had no effect.
    NotJoined = 5,
    /// This server is shutting down. The request had no effect.
    ShuttingDown = 6,
    /// The store has reached its memory limit or its quota. The write had no effect.
    MemoryFull = 8,
    /// The committed log shows that the write can never be committed, so it had no effect. Peers
    /// never send this.
    #[strum(serialize = "superseded")]
    ProposalDropped = 9,
}

/// The reason why a server is not ready. Peer messages use the variant's number, and clients get
/// its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, IntoStaticStr, strum::FromRepr)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum NotReadyReason {
    #[error("it is shutting down")]
    Stopping = 0,
    #[error("no cluster has admitted it yet")]
    NotAdmitted = 1,
    #[error("it knows no leader")]
    NoLeader = 2,
    #[error("its disk is full")]
    DiskFull = 3,
    #[error("committed entries do not reach its disk")]
    Stalled = 4,
    #[error("its writes do not reach the leader")]
    Undelivered = 5,
    #[error("it has not caught up with the leader")]
    CatchingUp = 6,
    #[error("it does not vote yet")]
    NotVoting = 7,
    #[error("it knows no leader, and reaches no majority of the voters; {LOST_MAJORITY_REMEDY}")]
    NoMajority = 8,
    #[error(
        "it is restored and lacks a majority (start the other members, empty or with the same backup)"
    )]
    Restored = 9,
    #[error("its disk has not completed a write for {} s", HUNG_DISK_MS / 1_000)]
    DiskHung = 10,
    #[error("it refuses the other members, whose release is too old")]
    Outdated = 11,
}

impl NotReadyReason {
    /// Returns the failure for requests that are rejected because the server is not ready for this
    /// reason.
    pub(crate) fn failure(self) -> RequestFailure {
        match self {
            NotReadyReason::NotAdmitted => RequestFailure::NotJoined,
            NotReadyReason::DiskFull => RequestFailure::DiskFull,
            _ => RequestFailure::NoLeader,
        }
    }
}
