//! Violations of the properties that must hold in every run.

use std::fmt;

/// A property that must hold in every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckedProperty {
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
    /// A server's own log durably holds an entry before the server includes it in a snapshot, stops
    /// cleanly after applying it, or applies it as a change of the members or the format.
    LogFirst,
    /// The revision that a member reports to clients never decreases, not even across restarts.
    Revisions,
    /// No revision is used again after a restore or a forced recovery. If wall clocks are wrong,
    /// the revisions after an earlier revision bump are exempt.
    FreshRevisions,
    /// At most one membership change is in progress (§6).
    OneChange,
    /// Any majority of a configuration overlaps with any majority of the next (§6).
    QuorumOverlap,
    /// No server loses its vote only because it is unreachable.
    VotersFloor,
    /// A removed server does not become a member again.
    Removal,
    /// For members that a tool manages: a reserved member entry is taken only once, a learner votes
    /// only after its promotion, and the URL of a removed member cannot rejoin until it is added
    /// again.
    ManagedMembers,
    /// One bootstrap or restore creates only one cluster that acknowledges writes.
    OneCluster,
    /// After a forced recovery, a member of the old cluster stops once it reaches the new cluster.
    /// No other member is fenced.
    Fencing,
    /// No server deletes the last copy of acknowledged data. Only the operator may do that.
    LastCopy,
    /// A server either uses a restored backup or fails to start. It never ignores the restore.
    Restore,
    /// A server that does not serve reports a remedy, and that remedy works.
    Remedy,
    /// A `force-new-cluster` flag that was rejected at one start does not take effect at a later
    /// start.
    RejectedForce,
    /// Once all steps of an unattended procedure are done, a cluster serves without further help
    /// from the operator.
    Completion,
    /// Recovery succeeds if the data directory is intact, and reports corruption otherwise.
    Recovery,
    /// Servers detect the corruption that exists, and report none that does not. No server discards
    /// its data unless a majority can do without it.
    Healing,
    /// Each response agrees with the model of the store.
    Responses,
    /// Each call ends exactly once, and then holds no budget, watcher, timer or history.
    Calls,
    /// A watch gets its events in order, exactly once and in whole revisions, or is notified that
    /// they were compacted. This also holds if it resumes below the compacted revision, or gets the
    /// progress response of a stopping member.
    Watches,
    /// A snapshot has exactly the keys and the history of its revisions, whatever is written and
    /// compacted while it is taken.
    Views,
    /// A lease lives for its TTL after each renewal, and ends once it is abandoned. No key expires
    /// earlier than its TTL after its put, and no key lease outlives the history of its key.
    Leases,
    /// An up-to-date member has exactly the leases of the model, with their kinds and remaining
    /// times.
    LeaseState,
    /// A counter is the sum of its adds, however often a client repeats those that have a receipt.
    Counters,
    /// A lock has one holder at a time, and passes to the next candidate. The server releases a
    /// lock if all lock calls of its holder ended without delivering the grant, and never withdraws
    /// a grant that was delivered.
    Locks,
    /// The used bytes of each prefix quota equal the size of its keys. No accepted write exceeds a
    /// quota, and no rejected write would have fitted.
    Quotas,
    /// Nothing is read or written without permission, and no caller with permission is rejected.
    Access,
    /// The history of the clients is linearizable (Herlihy and Wing 1990).
    Linearizability,
    /// A healthy majority commits, and a healthy cluster converges.
    Liveness,
    /// A voter that keeps reporting that it is ready also serves requests.
    Serving,
    /// When the leader fails, calls on the surviving members do not fail with it, and those members
    /// learn the outcome of their writes.
    Failover,
    /// Gossip reports connected members as alive, and failed members as dead (SWIM §3).
    Membership,
    /// No server sends a message that another must reject.
    Messages,
    /// An assertion in the code under test failed.
    Assertion,
}

/// A violated property, with details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyViolation {
    /// The violated property.
    pub property: CheckedProperty,
    /// The details of the violation.
    pub detail: String,
}

impl CheckedProperty {
    /// Returns the name of the property in reports, in `--first-failure` and in `mutations.toml`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            CheckedProperty::ElectionSafety => "election safety",
            CheckedProperty::LogMatching => "log matching",
            CheckedProperty::LeaderCompleteness => "leader completeness",
            CheckedProperty::StateMachineSafety => "state machine safety",
            CheckedProperty::Monotonicity => "monotonic term and commit",
            CheckedProperty::Durability => "durable before acknowledged",
            CheckedProperty::LogFirst => "log first",
            CheckedProperty::Revisions => "monotonic revision",
            CheckedProperty::FreshRevisions => "no revision twice",
            CheckedProperty::OneChange => "one change at a time",
            CheckedProperty::QuorumOverlap => "quorums overlap",
            CheckedProperty::VotersFloor => "no vote lost by silence",
            CheckedProperty::Removal => "removed for good",
            CheckedProperty::ManagedMembers => "managed members",
            CheckedProperty::OneCluster => "one cluster",
            CheckedProperty::Fencing => "superseded members stop",
            CheckedProperty::LastCopy => "last copy",
            CheckedProperty::Restore => "restores are used",
            CheckedProperty::Remedy => "remedies work",
            CheckedProperty::RejectedForce => "a refused force stays refused",
            CheckedProperty::Completion => "completed procedures serve",
            CheckedProperty::Recovery => "recovery",
            CheckedProperty::Healing => "healing",
            CheckedProperty::Responses => "true answers",
            CheckedProperty::Calls => "calls end",
            CheckedProperty::Watches => "watches",
            CheckedProperty::Views => "views",
            CheckedProperty::Leases => "leases",
            CheckedProperty::LeaseState => "state of leases",
            CheckedProperty::Counters => "exact sums",
            CheckedProperty::Locks => "locks",
            CheckedProperty::Quotas => "quotas",
            CheckedProperty::Access => "access control",
            CheckedProperty::Linearizability => "linearizability",
            CheckedProperty::Liveness => "liveness",
            CheckedProperty::Serving => "serving",
            CheckedProperty::Failover => "failover",
            CheckedProperty::Membership => "membership",
            CheckedProperty::Messages => "possible messages",
            CheckedProperty::Assertion => "assertion",
        }
    }
}

impl fmt::Display for CheckedProperty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for PropertyViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}
