//! Defines the outputs of a replica: responses to client requests, actions and log events. A
//! replica does no I/O itself, so the driver (`server/executor/driver.rs`) executes its actions, in
//! order.
//!
//! Some actions make the server *heal*: it quarantines its files, by moving them aside within its
//! data directory, and gets a new copy of the data from its peers. A server is *fenced* when it has
//! learned that a forced recovery has replaced its cluster; it must then stop serving. *Seeds* are
//! the configured addresses through which a server finds its cluster.

use bytes::Bytes;

use super::advice::AdviceNote;
use super::config::RejoinPlan;
use super::failure::{NotReadyReason, RequestFailure};
use super::file_read::FileRead;
use super::log::{PersistRequest, SnapshotRejection};
use super::message::PeerMessage;
use super::status::CapacityAlarms;
use super::wait_reason::ClusterWaitReason;
use crate::raft::{ReadyNumber, StepDownReason};
use crate::storage::{DiskOp, FileName, RecoveryError};
use crate::store::{ApplyOutcome, StateHash, StoreGarbage, Version};
use crate::types::{
    ClusterId, Configuration, CorruptionAlarm, Entry, HardState, Index, LogSpace, MemberChangeKind,
    NodeId, Revision, SnapshotMeta, StoreFormat,
};

/// The outcome of one or more client requests. `R` is the handle by which the service finds the
/// client of a request.
#[derive(Debug)]
pub enum ReplicaResponse<R> {
    /// Serve these linearizable reads from the store, which has applied all entries that they must
    /// see.
    Serve(Vec<R>),
    /// These writes are committed and applied, with these results.
    Written(Vec<(R, ApplyOutcome)>),
    /// These requests have failed, for this reason.
    Failed(Vec<R>, RequestFailure),
    /// This server cannot serve these requests, so their clients should try another member. The
    /// requests had no effect.
    Rejected(Vec<R>, NotReadyReason),
}

/// An effect that the driver must execute for the replica, such as sending a message or writing to
/// the disk.
#[derive(Debug)]
pub enum ReplicaAction {
    /// Send a message over the peer link to `to`. It may be dropped; Raft tolerates that.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// Write to the disk, then pass [`DiskDone`](super::ReplicaInput::DiskDone) to the replica. If
    /// the disk is full and the operation can wait for free space, pass
    /// [`DiskFull`](super::ReplicaInput::DiskFull) instead. After any other failure, end the
    /// process.
    Write {
        /// The queue that the write belongs to. Each queue has at most one write in flight.
        queue: DiskQueue,
        /// The write.
        op: DiskOp,
    },
    /// Read from the disk; then pass [`FileRead`](super::ReplicaInput::FileRead).
    Read(FileRead),
    /// Free this memory in small steps, so that the event loop does not stall.
    Free(Box<StoreGarbage>),
    /// Send a gossip datagram.
    SendPacket {
        /// The receiver.
        to: String,
        /// The datagram.
        bytes: Bytes,
    },
    /// Exchange full gossip state over a connection, then pass
    /// [`PushPullReply`](super::ReplicaInput::PushPullReply).
    PushPull {
        /// The receiver.
        to: String,
        /// The request.
        bytes: Bytes,
    },
    /// Keep a peer link to this server, at this address.
    SetPeer {
        /// The peer.
        id: NodeId,
        /// `host:port`, resolved at each dial.
        addr: String,
    },
    /// Close the peer link to this server.
    RemovePeer {
        /// The peer.
        id: NodeId,
    },
    /// Resolve the configured seeds and these members' addresses, then pass
    /// [`Seeds`](super::ReplicaInput::Seeds).
    ResolveSeeds {
        /// `host:port` of the members in the latest configuration.
        members: Vec<String>,
    },
    /// Resolve each `host:port`, then pass [`Addresses`](super::ReplicaInput::Addresses), also
    /// after a failure.
    LookUp(Vec<String>),
    /// Open the peer links, because this server has joined or bootstrapped a cluster.
    EnterCluster {
        /// The id of the cluster.
        cluster: ClusterId,
    },
    /// [Record](super::lifecycle::startup::record_shutdown) this shutdown reason in the data
    /// directory, and end the process. A removed server first responds to its pending requests; any
    /// other stops at once.
    Shutdown(ShutdownReason),
    /// End the process at once. An older process runs with this server's identity, and both would
    /// vote under one id.
    DuplicateIdentity {
        /// The address of the other process.
        at: String,
    },
    /// Stop at once, because a snapshot or log entries that the store needs cannot be read. If the
    /// error [is corruption](RecoveryError::is_corruption), heal: replace the data with a copy from
    /// the peers.
    Fail(RecoveryError),
    /// Stop at once, and heal from the peers. At this index, the hash of the store differed from
    /// that of a majority.
    StoreDiverged(Index),
    /// Stop at once, and heal from the peers. The log lacks entries that this server has
    /// acknowledged.
    LostEntries {
        /// An index that this server has acknowledged, according to the leader.
        commit: Index,
        /// The last entry of the log.
        last: Index,
    },
    /// Delete the corrupt files that this server moved aside before it fetched a new copy of the
    /// data. It has now caught up, so they are no longer needed.
    Healed,
    /// Delete these quarantine directories, which hold this server's data from before a
    /// [`RejoinPlan`]. The server has caught up with the same cluster again, so that data is no
    /// longer needed.
    Rejoined(Vec<String>),
    /// Call [`write_etcd_guard`](super::lifecycle::startup::write_etcd_guard) before any later
    /// action. It writes a file that keeps etcd from starting in this data directory.
    WriteEtcdGuard,
    /// End the process at once. This server cannot replace its corrupt data, because the disk has
    /// no space for a new copy beside the corrupt files that were moved aside.
    NoSpaceToHeal,
    /// End the process at once. The leader has sent data in this format, which only a later release
    /// supports.
    UnknownFormat(StoreFormat),
    /// Log and count this event.
    Event(ReplicaEvent),
    /// Pass this internal step to the simulator's invariant checks. Emitted only if
    /// [`ReplicaTuning::traces`](super::ReplicaTuning::traces) is set.
    Trace(TraceStep),
}

/// The reason why a replica shuts itself down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShutdownReason {
    /// This server was removed from its cluster. Its log may have entries that the cluster lacks,
    /// so it may only return as a new server.
    Removed(AfterRemoval),
    /// This server must stop serving, because a forced recovery has replaced its cluster with a new
    /// one. The text explains this to the operator.
    Fenced(String),
    /// This server has restored data, and has now bootstrapped or discovered its cluster. The
    /// process restarts to enter it.
    Bootstrapped(Box<BootstrappedCluster>),
    /// The cluster that this server was joining has lost all its data, and this server has no log
    /// entry, snapshot or vote to lose. The process restarts with a new node id, as a server of the
    /// given replacement cluster, or of no cluster if `None`.
    RestartEmpty(Option<ClusterId>),
}

/// The next step of a removed server, once it has moved its files aside into a quarantine
/// directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AfterRemoval {
    /// Exit with success. If the server is started again, it joins as a new server.
    Stop,
    /// Exit with success, and allow no server to start in this data directory again.
    StayOut,
    /// Exit with a failure, so that the supervisor restarts the process. The cluster expects a
    /// server at this address.
    Fail,
    /// Restart and join the same cluster again. The server was removed only because it was
    /// unreachable for too long.
    Rejoin(RejoinPlan),
}

/// The cluster that a restored server has bootstrapped or discovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrappedCluster {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The initial configuration, if this server is one of its voters and has the cluster's initial
    /// data.
    pub initial_configuration: Option<Configuration>,
    /// The address of another member.
    pub seed: Option<String>,
}

/// Identifies a queue of disk writes. The writes of one queue are executed one after another;
/// different queues run concurrently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskQueue {
    /// The log, and everything that must be written in order with it.
    Log,
    /// Spare segments: preallocated files in which the log will continue.
    Spare,
    /// The snapshot of this server's own store.
    Snapshot,
    /// The end mark: a file that records how far the log reaches, so that recovery can detect a
    /// lost tail.
    EndMark,
}

/// An internal step of the replica, traced for the simulator's invariant checks because no other
/// action reveals it.
#[derive(Clone, Debug)]
pub enum TraceStep {
    /// Raft has passed this state to the log writer.
    Persist(PersistRequest),
    /// All `Ready`s up to this number are durable, and Raft is notified.
    Persisted(ReadyNumber),
    /// A committed entry is passed on to be applied.
    Applied(Entry),
    /// After the entry at this index, the store had these hashes: first that of its keys, then that
    /// of its history.
    Hashed(Index, StateHash, StateHash),
    /// This server begins to write a snapshot, and has opened a paginated read of its store at one
    /// revision.
    ViewOpened,
    /// The snapshot that this server is writing has read another page of the store, with these key
    /// versions. For the last page, the second field holds the oldest and the newest revision in
    /// the snapshot; otherwise it is `None`.
    ViewPageRead(Vec<Version>, Option<(Revision, Revision)>),
    /// The replica creates a cluster with this first entry.
    Bootstrapping(HardState, Entry),
}

/// An event to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaEvent {
    /// The term or the leader changed.
    LeaderChanged {
        /// The term.
        term: u64,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This leader stepped down on its own.
    SteppedDown(StepDownReason),
    /// This leader transfers leadership, because its disk is slower than those of a majority and
    /// delays the writes.
    DiskOverloaded {
        /// The target of the transfer.
        successor: NodeId,
    },
    /// This leader transfers leadership to a voter with a higher `leader-priority`.
    PriorityTransfer {
        /// The target of the transfer.
        successor: NodeId,
    },
    /// The leader proposed a change of the members.
    MemberChangeProposed {
        /// The new configuration.
        target: Configuration,
        /// A human-readable explanation of why the leader changes the membership.
        reason: String,
    },
    /// A client has requested the removal of the given member, or of this server if `None`.
    RemovalRequested(Option<NodeId>),
    /// A client that requested a removal stopped waiting before the member was removed.
    RemovalUnfinished,
    /// A new configuration was committed.
    ConfigurationCommitted(Configuration),
    /// This server was removed from its cluster without a pending request to leave.
    Removed,
    /// This server was removed because it was unreachable for too long, and joins again.
    RemovedAsDead,
    /// A non-voter has the lowest memory limit, which bounds the history that all members keep.
    SmallNonVoter {
        /// The name of the non-voter.
        name: String,
        /// The memory limit of the non-voter.
        max_memory_bytes: usize,
    },
    /// A peer's message was rejected as invalid.
    BadMessage {
        /// The sender.
        from: NodeId,
        /// The text of the decoding or validation error.
        cause: String,
    },
    /// Gossip has reported a change of a member.
    GossipMemberChanged {
        /// The name of the member.
        name: String,
        /// The node id of the member.
        id: NodeId,
        /// The new gossip state of the member.
        state: crate::gossip::GossipState,
    },
    /// A gossip message was rejected.
    BadGossip {
        /// The sender.
        from: String,
        /// The text of the error with which gossip rejected the message.
        cause: String,
    },
    /// This server has neither joined nor bootstrapped a cluster yet, for this reason.
    NoCluster(ClusterWaitReason),
    /// A snapshot of this server's store is durable.
    SnapshotTaken {
        /// The index of the last entry that the snapshot covers.
        index: Index,
        /// The size of the snapshot file.
        len_bytes: u64,
        /// The time from the start of the snapshot until it was durable.
        took_ms: u64,
    },
    /// The disk is full, so this server's own snapshot at this index was dropped. It is retried
    /// later.
    SnapshotAbandoned(Index),
    /// A snapshot from the leader was installed.
    SnapshotInstalled(SnapshotMeta),
    /// A snapshot from the leader was dropped.
    SnapshotRejected(SnapshotRejection),
    /// A snapshot from the leader is corrupt and will be dropped. The text describes the
    /// corruption.
    CorruptSnapshot(String),
    /// A check for corruption has a result.
    Integrity(IntegrityEvent),
    /// The alarms for full memory, an exceeded quota or a full disk have changed.
    Alarms {
        /// The alarms that are raised now.
        alarms: CapacityAlarms,
        /// The memory limit of this server.
        max_memory_bytes: usize,
    },
    /// The data that this server is loading exceeds its memory limit.
    Oversized {
        /// The bytes of memory that the current keys and values loaded so far take.
        key_bytes: usize,
        /// The memory of the keys' history so far.
        history_bytes: usize,
        /// The configured memory limit of this server.
        max_memory_bytes: usize,
    },
    /// This server, the only voter, has dropped the history before this revision in order to start
    /// within its memory limit.
    HistoryDropped(Revision),
    /// A client has requested a backup in an older format, which omits the prefix quotas that the
    /// store has.
    BackupLacksQuotas,
    /// This server has begun to reject calls for the given reason, so that clients try another
    /// member. `None` means that it accepts calls again.
    RejectsCalls(Option<NotReadyReason>),
    /// This server has no leader, and has been unable to reach a majority for a call timeout or
    /// longer. Contains the names of the unreachable voters.
    NoMajority(Vec<String>),
    /// This server is in a special situation that the operator should be told about.
    AdviceNote(AdviceNote),
    /// The disk has become slow: a durable write took this many ms. `None` means that it is fast
    /// again.
    SlowDisk(Option<u64>),
    /// The link to this peer has become slow: a round trip or a message took this many ms. `None`
    /// means that all links are fast again.
    SlowLink(Option<(u64, NodeId)>),
    /// The clock of the named member is ahead of this server's by this many ms (behind, if
    /// negative). `None` means that the clocks agree again.
    ClockSkew(String, Option<i64>),
    /// A member responds over its peer link, but has not responded to gossip probes over UDP for a
    /// long time.
    UdpBlocked {
        /// The name of the member.
        name: String,
        /// The address to which the probes go.
        addr: String,
    },
    /// The free space for the log has changed to this level.
    LogSpace(LogSpace),
    /// The server with this name is rejected, because its release is older than the previous
    /// release.
    OutdatedPeer(String),
    /// A server cannot join, because its release does not support the cluster's data format.
    TooOld {
        /// The name of the server.
        name: String,
        /// The latest format that the server supports.
        known: StoreFormat,
        /// The format that the cluster requires.
        required: StoreFormat,
    },
    /// This leader has found that all members run the new release. The upgrade is not finalized, so
    /// a rollback is still possible.
    UpgradeNotFinalized {
        /// The time after which the leader finalizes the upgrade, or `None` if an operator must do
        /// so.
        after_ms: Option<u64>,
    },
    /// This leader has proposed to raise the store to this format, which makes a rollback
    /// impossible.
    FinalizingUpgrade(StoreFormat),
    /// Another live server has the same name as this server.
    DuplicateName {
        /// The node name that both servers use.
        name: String,
        /// The address of the other server.
        at: String,
    },
    /// A member of a cluster that this one has replaced keeps dialing this server.
    FormerMember {
        /// The node id of the former member.
        id: NodeId,
        /// The host from which it dials.
        host: String,
    },
    /// A member of another cluster responds at the address of a seed or a member.
    ForeignMember {
        /// The node name of the responding server, which belongs to the other cluster.
        name: String,
        /// The address that the other cluster's server advertises.
        at: String,
        /// The id of the other cluster.
        cluster: ClusterId,
    },
    /// A client of this server has requested a change of the member that has this id in etcd's API.
    ChangeRequested(MemberChangeKind, u64),
    /// The server with this name tries to join at the address of a member that was removed through
    /// etcd's API.
    RemovedAddress(String),
    /// This leader does not admit a server.
    JoinRejected {
        /// The name of the rejected server.
        name: String,
        /// A human-readable explanation of why the server cannot join.
        reason: String,
    },
    /// This leader runs at another address than the Raft configuration records, so it may be
    /// running on a copy of another member's data directory. To keep such a copy from dialing the
    /// original cluster, it records no new addresses until the member with this name responds or is
    /// removed.
    AddressChangeBlocked(String),
    /// A learner has caught up, but is not promoted while a voter is lagging.
    PromotionBlocked {
        /// The name of the learner.
        name: String,
        /// The name of the lagging voter.
        voter: String,
    },
    /// A server wants to join with the name of a live member.
    NameTaken {
        /// The node name that the live member already uses.
        name: String,
        /// The id of the server that wants to join.
        id: NodeId,
    },
}

/// A result of the checks for corruption in the files and in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IntegrityEvent {
    /// A file of this server is corrupt, and will be repaired.
    FileCorrupt(FileName),
    /// All corrupt files are repaired.
    FilesRepaired,
    /// A version in this server's store has a wrong checksum.
    MemoryCorrupt,
    /// This leader found that a majority has the same store at this index.
    Agreed(Index),
    /// This leader found that the store of a member differs from that of a majority.
    StoreDiverged(NodeId),
    /// The alarm `CORRUPT` was raised or cleared.
    Alarm(CorruptionAlarm),
}
