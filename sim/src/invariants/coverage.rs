//! Coverage counters: how often a run reached each situation that the checks are about. A check
//! passes trivially if its situation never occurs, so the counts show whether it was exercised.

use std::ops::{AddAssign, Index};

macro_rules! situations {
    ($($name:ident $text:literal,)+) => {
        /// A situation whose occurrences the simulator counts, to show that a check was exercised.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum CoveragePoint {
            $(#[doc = $text] $name,)+
        }

        impl CoveragePoint {
            /// Every situation, with its name in reports.
            pub const ALL: &[(CoveragePoint, &str)] = &[$((CoveragePoint::$name, $text),)+];
        }
    };
}

situations! {
    Login "logins",
    RejectedLogin "logins refused",
    PermittedRead "reads with a permission",
    PermittedWrite "writes with a permission",
    PermittedEvents "watch responses with a permission",
    RejectedCall "calls and watches refused",
    OutdatedToken "outdated tokens refused",
    RejectedCommand "writes refused in the log",
    RevokedWatch "watches revoked",
    ShardRead "groups of gets looked up in a shard",
    ReopenedRead "groups of gets returned to the service",
    WriteGroup "groups of writes sent to the service",
    GroupResults "results of grouped writes sent to a worker",
    OffloadedStream "streams lent to a shard",
    RelayedEvents "batches of events relayed",
    ReplayFromDisk "log reads for a restart",
    FollowerFromDisk "log reads for a follower",
    WithdrawnCall "calls for locks withdrawn",
    DroppedGrant "grants cancelled on their way",
    WithdrawnKey "keys deleted by a withdrawal",
    KeyKeptAfterWithdrawal "keys kept despite a withdrawal",
    Add "adds",
    RepeatedAdd "repeated adds that found their receipt",
    Overflow "adds that would overflow",
    NotANumber "values that were no numbers",
    NumericCompare "numeric comparisons of a key",
    NumericRangeCompare "numeric comparisons of a range",
    PutWithVersion "puts with a version",
    PutWithRemainingTtl "puts with a remaining TTL",
    InvalidExtension "invalid extensions refused",
    ExtensionBeforeUpgrade "extensions refused before an upgrade",
    ExtensionAfterUpgrade "extensions sent after an upgrade",
    NewKeyLease "key leases created",
    ReusedKeyLease "key leases reused by a put",
    SkippedLeaseId "ids of ordinary leases skipped",
    RenewalByKey "leases renewed by key",
    KeptAliveKeyLease "key leases renewed by id",
    OrphanedLease "key leases orphaned",
    ReattachedLease "orphaned leases that got their key back",
    SharedKeyLease "key leases that got another key",
    DroppedOrphan "orphaned leases dropped by a compaction",
    ExpiredKeyLease "key leases expired",
    RevokedKeyLease "key leases revoked",
    LeaseLookup "lookups of many leases",
    CrashAheadOfDisk "crashes with applied entries that were not stored",
    CorruptLogEnd "logs damaged where only the mark shows it",
    DroppedLargeMessage "large messages dropped",
    NotReadyVoter "voters that a lasting fault made unready",
    AbsentInitialMember "clusters founded without a listed server",
    ClaimedReservation "reservations taken",
    PromotedByApi "learners promoted by a tool",
    Rejoin "members that rejoined after a timeout",
    RemovedByApi "members removed by a tool",
    EmptiedMember "members emptied by deleting `member`",
    CrashInDirectory "crashes between file operations",
    DeletedCopy "deletions of data that the disk keeps",
    RestoredCopy "copies restored by mokv",
    RenewedMachine "machines replaced under a new name",
    Demotion "voters that became learners",
    NonVoter "non-voters started",
    Import "restores of etcdutl taken over",
    ReplacedCopy "restored copies replaced by another",
    Force "clusters forced",
    RecoverCommand "clusters forced by `mokv recover`",
    Fenced "superseded members stopped",
    Resumed "superseded members resumed",
    AbandonedCluster "empty servers that gave their cluster up",
    ForceWhileHealing "majorities lost while a member heals",
    Salvage "salvages restored",
    CopiedDirectory "directories copied",
    ReturnedMachine "old machines back during a recovery",
    Remedy "remedies followed",
    Recovery "procedures that ended in one cluster",
    Migration "moves from etcd",
    Unattended "procedures left to a supervisor",
}

/// The number of times that each situation occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoverageCounters([u64; CoveragePoint::ALL.len()]);

impl Default for CoverageCounters {
    fn default() -> CoverageCounters {
        CoverageCounters([0; CoveragePoint::ALL.len()])
    }
}

impl CoverageCounters {
    pub(crate) fn add(&mut self, point: CoveragePoint) {
        self.0[point as usize] += 1;
    }
}

impl Index<CoveragePoint> for CoverageCounters {
    type Output = u64;

    fn index(&self, point: CoveragePoint) -> &u64 {
        &self.0[point as usize]
    }
}

impl AddAssign for CoverageCounters {
    fn add_assign(&mut self, other: CoverageCounters) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum += count);
    }
}
