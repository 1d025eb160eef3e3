//! Violations of the properties that must hold in every run.

use std::fmt;

/// A property that must hold in every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// A term has at most one leader (Raft §5.2).
    ElectionSafety,
    /// Entries with the same index and term are equal, and so are all entries before them (§5.3).
    LogMatching,
    /// A leader's log has all entries that were committed in earlier terms (§5.4).
    LeaderCompleteness,
    /// No two servers apply different entries at an index, or reach different states (§5.4.3).
    StateMachineSafety,
    /// A server's term and commit index never decrease, and its vote never changes within a term.
    Monotonicity,
    /// Acknowledged data is on the server's disk, and committed entries are on a majority of disks.
    Durability,
    /// No snapshot, clean stop, or applied change of the members or the format is ahead of the server's own log.
    LogFirst,
    /// The revision that a member shows never falls, also across restarts.
    Revisions,
    /// No revision is used again after a restore, a recovery or a force. With wrong wall clocks, that excludes the
    /// revisions of an earlier bump.
    FreshRevisions,
    /// At most one membership change is in progress (§6).
    OneChange,
    /// Any majority of a configuration overlaps with any majority of the next (§6).
    QuorumOverlap,
    /// No server loses its vote only because it is unreachable.
    VotersFloor,
    /// A removed server does not become a member again.
    Removal,
    /// A reservation is taken once, a learner waits for its promotion, and a removed URL stays out.
    Seats,
    /// One founding or restore gives one cluster that acknowledges writes.
    OneCluster,
    /// A member of a cluster that was forced anew stops once it reaches its successor. No other member does.
    Succession,
    /// Only the operator deletes the last copy of acknowledged data.
    LastCopy,
    /// A restore is used or refused, never ignored.
    Restore,
    /// A server that does not serve names a remedy, and that remedy works.
    Remedy,
    /// A force flag that was refused does not act at a later start.
    Verdict,
    /// A completed procedure ends in a serving cluster without a remedy.
    Completion,
    /// Recovery succeeds if the data directory is undamaged, and reports damage otherwise.
    Recovery,
    /// Servers find the damage that exists, and no other. None discards data without a majority.
    Healing,
    /// Each request is answered truthfully.
    Answers,
    /// Each call ends exactly once, and then holds no budget, watcher, timer or history.
    Calls,
    /// A watch gets its events in order, once and in whole revisions, or learns of their compaction. That
    /// also holds if it resumes below the compaction, or gets the progress response of a stopping member.
    Watches,
    /// A snapshot has the keys and the history of its revisions, whatever is written and compacted meanwhile.
    Views,
    /// A lease lives for its TTL after each renewal, and ends once it is abandoned.
    Leases,
    /// A lock has one holder at a time, and passes to the next candidate. It is released if all
    /// calls of its holder are withdrawn, and only then.
    Locks,
    /// The sum of each quota is that of its keys. No accepted write passes a quota, and no refused one would have fitted.
    Quotas,
    /// Nothing is read or written without the right, and no caller with the right is refused.
    Access,
    /// The history of the clients is linearizable (Herlihy and Wing 1990).
    Linearizability,
    /// A healthy majority commits, and a healthy cluster converges.
    Liveness,
    /// A voter that stays ready serves.
    Serving,
    /// A surviving member knows the outcome of its writes, and no call fails with the leader.
    Failover,
    /// Connected members consider each other alive, and failed ones dead (SWIM §3).
    Membership,
    /// No server sends a message that another must reject.
    Messages,
    /// An assertion in the code under test failed.
    Assertion,
}

/// A violated property, with details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The violated property.
    pub property: Property,
    /// The details of the violation.
    pub detail: String,
}

impl Property {
    /// Returns its name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Property::ElectionSafety => "election safety",
            Property::LogMatching => "log matching",
            Property::LeaderCompleteness => "leader completeness",
            Property::StateMachineSafety => "state machine safety",
            Property::Monotonicity => "monotonic term and commit",
            Property::Durability => "durable before acknowledged",
            Property::LogFirst => "log first",
            Property::Revisions => "monotonic revision",
            Property::FreshRevisions => "no revision twice",
            Property::OneChange => "one change at a time",
            Property::QuorumOverlap => "quorums overlap",
            Property::VotersFloor => "no vote lost by silence",
            Property::Removal => "removed for good",
            Property::Seats => "managed members",
            Property::OneCluster => "one cluster",
            Property::Succession => "superseded members stop",
            Property::LastCopy => "last copy",
            Property::Restore => "restores are used",
            Property::Remedy => "remedies work",
            Property::Verdict => "a refused force stays refused",
            Property::Completion => "completed procedures serve",
            Property::Recovery => "recovery",
            Property::Healing => "healing",
            Property::Answers => "true answers",
            Property::Calls => "calls end",
            Property::Watches => "watches",
            Property::Views => "views",
            Property::Leases => "leases",
            Property::Locks => "locks",
            Property::Quotas => "quotas",
            Property::Access => "access control",
            Property::Linearizability => "linearizability",
            Property::Liveness => "liveness",
            Property::Serving => "serving",
            Property::Failover => "failover",
            Property::Membership => "membership",
            Property::Messages => "possible messages",
            Property::Assertion => "assertion",
        }
    }
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}
