//! Defines the shared types: ids, Raft's counters, and the encoding of log entries.
//!
//! A type is defined here if it is needed by two modules that must not import each other. For
//! example, `raft` orders the [`Entry`]s that `storage` writes, and `storage` keeps the
//! [`HardState`] and [`SnapshotMeta`] that `raft` reads after a restart.

mod auth;
mod bootstrap;
mod bump;
mod certificate;
mod claim;
mod command;
mod configuration;
mod discovery;
mod entry;
mod fencing;
mod healing;
mod id;
mod lease;
mod member_list;
mod release;
mod snapshot_section;
mod stored_log;
mod timing;

pub use auth::{
    AuthChange, AuthRole, AuthSnapshotPart, AuthUser, MAX_AUTH_CHANGE_BYTES, UserId, UserNameHash,
};
pub use bootstrap::{AcceptorState, ClusterProposal, PaxosBallot, RestoredState};
pub use bump::{BumpError, RevisionBump};
pub use certificate::CertificateWarnings;
pub use claim::{ClaimSnapshotPart, ClaimWithdrawal, LockClaim, StoredClaim};
pub use command::{
    BatchId, Command, CommandError, CommandIter, EncodedTxn, LeaseCommand, MAX_KEY_BYTES,
    MAX_RENEWALS, MAX_TXN_BYTES, MAX_VALUE_BYTES, RawCommand, RawCommandIter, are_renewals,
    check_commands, command_sizes, decode_response, encode_response, has_upgrade, inspect_commands,
    request_bytes, response_bytes,
};
pub use configuration::{ClusterMember, Configuration, ConfigurationError};
pub use discovery::{
    DiscoveredMember, DiscoveryReply, DiscoveryRequest, JoinedState, LifecycleState, LogEnd,
    PushPullRequest, RestoredCopy, SearchingState, ServerDescription,
};
pub use entry::{
    Entry, EntryBuilder, EntryError, EntryKind, HEADER_BYTES, LOG_HEADER_BYTES, MAX_ENTRY_BYTES,
};
pub use fencing::{ForeignDial, SuccessorCluster};
pub use healing::{
    CorruptionAlarm, HashCheckOutcome, HealDecision, HealReply, HealRequest, StoreHash,
};
pub use id::{ClusterId, Index, MAX_BUMPED_REVISION, NodeId, Revision, StoreFormat, Term};
pub use lease::{Lease, LeaseKind};
pub use member_list::{
    MAX_URLS, MemberChange, MemberChangeError, MemberChangeKind, MemberEntry, MemberList, PeerInfo,
    PredecessorLog, addresses, are_valid_urls, host_and_port, urls_overlap,
};
pub use release::{PREVIOUS_RELEASE, outdated_advice};
pub use snapshot_section::{
    DeleteSummarySection, DeletedRange, LeaseOwner, LeaseOwnerSection, PrefixQuota, QuotaSection,
    SnapshotSection,
};
pub use stored_log::StoredLogSummary;
pub use timing::{AdaptiveTiming, ELECTION_TIMEOUT_MS, HEARTBEAT_INTERVAL_MS, HUNG_DISK_MS};

/// The number of bytes that each key counts towards a quota in addition to its key and value, to
/// cover its memory in the indexes. Changing it requires a new store format.
pub const KEY_CHARGE_BYTES: usize = 128;

/// Returns the CRC-32 of the encoding of a message.
#[must_use]
pub fn checksum_of(message: &impl prost::Message) -> u32 {
    crc32fast::hash(&message.encode_to_vec())
}

/// Raft's term and vote. A server must persist them before it responds to a message (Raft §5.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// The latest term that this server has seen. It never decreases.
    pub term: Term,
    /// The candidate that received this server's vote in `term`.
    pub vote: Option<NodeId>,
}

/// Whether a server enforces the quota on the total size of its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QuotaState {
    /// It is undecided whether puts are limited: `quota-bytes` is not set, or the store has not
    /// caught up with the log since the server started, so its size is not known yet.
    #[default]
    Unknown,
    /// The store was already above the quota when the quota was first checked, for example after a
    /// restore. Puts are accepted until the store has been within the quota once, or the leader
    /// enforces its own.
    Waived,
    /// Puts are rejected while the store exceeds the quota.
    Enforced,
}

/// The amount of disk space left for a server's log, from least to most. It is below `Enough` only
/// while the disk is too full for another log segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
pub enum LogSpace {
    /// The disk is almost full, and only the log's reserved space is left. It is kept for
    /// elections, configuration changes, and deletes of large key ranges. All other writes are
    /// rejected.
    ReserveOnly = 0,
    /// Space also remains for deletes, with which clients can free space. Puts are rejected.
    DeletesOnly = 1,
    /// Space remains for all writes, but a snapshot is due so that the log can be truncated.
    Low = 2,
    /// There is enough space for all writes.
    #[default]
    Enough = 3,
}

/// The record in a snapshot that gives the store's format (the version of its rules for applying
/// the log) and its oldest readable revision. Snapshots in the oldest format keep no old revisions,
/// and lack this record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryStart {
    /// The store format at the time of the snapshot: the version of the rules by which the
    /// following log entries must be applied.
    pub format: StoreFormat,
    /// The oldest revision that can be read from the snapshot; earlier ones were compacted.
    pub revision: Revision,
}

/// The position of a snapshot in the log, and the state that must survive truncation (Raft §7).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot includes. 0 is the empty state before any entry.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The revision of the last change up to `index`.
    pub revision: Revision,
    /// The configuration at `index`. It is needed to find the peers once the configuration entries
    /// have been truncated from the log.
    pub configuration: Configuration,
}

impl SnapshotMeta {
    /// Returns the metadata to write into a backup file. It omits the list of earlier clusters that
    /// `force-new-cluster` has replaced. That list serves to stop their members, which a restored
    /// cluster does not do.
    #[must_use]
    pub fn for_backup(&self) -> SnapshotMeta {
        let mut meta = self.clone();
        meta.configuration.member_list.predecessors.clear();
        meta
    }
}
