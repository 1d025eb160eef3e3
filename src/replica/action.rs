//! The actions that a replica requests. `server/executor/driver.rs` executes them in order.

use bytes::Bytes;

use super::advice::Caveat;
use super::config::Rejoin;
use super::failure::{Failure, Unready};
use super::file_read::FileRead;
use super::log::{Persist, Rejection};
use super::message::PeerMessage;
use super::status::Alarms;
use super::waiting::Waiting;
use crate::raft::{ReadyNumber, StepDown};
use crate::storage::{DiskOp, FileName, RecoveryError};
use crate::store::{Applied, Garbage, StateHash, Version};
use crate::types::{
    ChangeKind, ClusterId, Configuration, Corruption, Entry, Format, HardState, Index, LogRoom,
    NodeId, Revision, SnapshotMeta,
};

/// The outcome of requests. `R` is the service's handle for the reply to a client.
#[derive(Debug)]
pub enum Answer<R> {
    /// Answer these reads from the store, which has applied all entries that they must see.
    Serve(Vec<R>),
    /// Answer these writes. They are committed, with these results.
    Written(Vec<(R, Applied)>),
    /// Answer these requests with a failure.
    Failed(Vec<R>, Failure),
    /// Send the clients of these requests to other servers. The requests had no effect.
    SentAway(Vec<R>, Unready),
}

/// One action.
#[derive(Debug)]
pub enum Action {
    /// Send a message over the peer link to `to`. It may be dropped; Raft tolerates that.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// Write to the disk, then pass [`DiskDone`](super::Input::DiskDone). If the disk is full
    /// and the op can wait, pass [`DiskFull`](super::Input::DiskFull) instead. After any other
    /// failure, end the process.
    Write {
        /// The queue. At most one of its writes is in flight.
        queue: DiskQueue,
        /// The write.
        op: DiskOp,
    },
    /// Read from the disk; then pass [`FileRead`](super::Input::FileRead).
    Read(FileRead),
    /// Free this memory in small steps.
    Free(Box<Garbage>),
    /// Send a gossip datagram.
    SendPacket {
        /// The receiver.
        to: String,
        /// The datagram.
        bytes: Bytes,
    },
    /// Exchange full gossip state over a connection, then pass
    /// [`PushPullReply`](super::Input::PushPullReply).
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
    /// [`Seeds`](super::Input::Seeds).
    ResolveSeeds {
        /// `host:port` of the members in the latest configuration.
        members: Vec<String>,
    },
    /// Resolve each `host:port`, then pass [`Addresses`](super::Input::Addresses), also after a failure.
    LookUp(Vec<String>),
    /// Open the peer links. This server has entered a cluster.
    EnterCluster {
        /// Its cluster.
        cluster: ClusterId,
    },
    /// Record this [ending](super::startup::end), and end the process. Only a removed server drains first.
    End(Ending),
    /// End the process at once. An older process runs with this server's identity, and both would
    /// vote under one id.
    Duplicate {
        /// The address of the other process.
        at: String,
    },
    /// Stop at once, and heal if this [is damage](RecoveryError::is_damage). The snapshot that fills
    /// the store cannot be read.
    Fail(RecoveryError),
    /// Stop at once, and heal. The store differed from that of a majority at this index.
    Differs(Index),
    /// Stop at once, and heal. The log lacks entries that this server has acknowledged.
    LostEntries {
        /// An entry that the leader knows this server to have had.
        commit: Index,
        /// The last entry of the log.
        last: Index,
    },
    /// Delete the damaged files that were quarantined. This server has caught up.
    Healed,
    /// Delete these quarantines of a [`Rejoin`]. This server has caught up with the cluster whose data they have.
    Rejoined(Vec<String>),
    /// Call [`guard`](super::startup::guard) before any later action.
    Guard,
    /// End the process at once. The disk has no room for a copy beside the damaged files.
    NoRoomToHeal,
    /// End the process at once. The leader has sent data in this format, which only a later release knows.
    UnknownFormat(Format),
    /// Log and count this event.
    Event(Event),
    /// Check this step. It comes only if [`Tuning::traces`](super::Tuning::traces) is set.
    Trace(Step),
}

/// The reason why a replica ends by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was removed from its cluster. Its log may have entries that the cluster lacks, so it may only
    /// return as a new server.
    Removed(AfterRemoval),
    /// Another cluster has replaced its own. The text is for the operator.
    Superseded(String),
    /// It is restored, and knows its cluster now. Its process starts again.
    Founded(Box<Founded>),
    /// It has no entry, snapshot or vote, and gives its cluster up. Its process starts again as a new server,
    /// of this cluster if there is one.
    Blank(Option<ClusterId>),
}

/// The next step of a removed server, once it has quarantined its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AfterRemoval {
    /// It exits with success. If it is started again, it joins as a new server.
    Stop,
    /// It exits with success, and no server may start in its directory again.
    StayOut,
    /// It exits with a failure, so that its supervisor starts it again. Its cluster expects a server at its address.
    Fail,
    /// It was only silent for too long. Its process starts again, and joins this cluster.
    Rejoin(Rejoin),
}

/// The cluster that a server has founded or found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founded {
    /// Its id.
    pub cluster: ClusterId,
    /// The first configuration, if this server is one of its voters and has the state that it begins with.
    pub first: Option<Configuration>,
    /// The address of another member.
    pub seed: Option<String>,
}

/// A queue of writes. They are executed one after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskQueue {
    /// The log, and everything that must be written in order with it.
    Log,
    /// Spare segments for the log.
    Spare,
    /// The snapshot of this server's own store.
    Snapshot,
    /// The mark of the log's end.
    Mark,
}

/// A step that no other action shows.
#[derive(Clone, Debug)]
pub enum Step {
    /// Raft gave this to the log.
    Persist(Persist),
    /// Everything up to this number is durable, and Raft is notified.
    Persisted(ReadyNumber),
    /// A committed entry is passed on to be applied.
    Applied(Entry),
    /// After the entry at this index, the keys and the history of the store had these hashes.
    Hashed(Index, StateHash, StateHash),
    /// A snapshot of the store begins.
    ViewOpened,
    /// It gets these versions. The last ones come with its first readable revision and its last one.
    Viewed(Vec<Version>, Option<(Revision, Revision)>),
    /// The replica creates a cluster with this first entry.
    Founding(HardState, Entry),
}

/// An event to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The term or the leader changed.
    Leader {
        /// The term.
        term: u64,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This leader stepped down on its own.
    SteppedDown(StepDown),
    /// This leader transfers leadership, because its disk takes fewer writes than those of a majority.
    DiskOverloaded {
        /// The target of the transfer.
        successor: NodeId,
    },
    /// This leader transfers leadership to a voter with a higher priority.
    Preferred {
        /// The target of the transfer.
        successor: NodeId,
    },
    /// The leader proposed a change of the members.
    Proposed {
        /// The new configuration.
        target: Configuration,
        /// The reason, in words.
        reason: String,
    },
    /// A client asked for the removal of this member, or of this server.
    RemovalAsked(Option<NodeId>),
    /// That client stopped waiting before the member was removed.
    RemovalUnfinished,
    /// A new configuration was committed.
    Configured(Configuration),
    /// This server was removed from its cluster without a pending request to leave.
    Removed,
    /// This server was removed for its silence, and joins again.
    TimedOut,
    /// A member without a vote has the lowest memory limit, which bounds the history of all.
    SmallNonVoter {
        /// Its name.
        name: String,
        /// Its memory limit.
        max_memory_bytes: usize,
    },
    /// A peer's message was refused.
    BadMessage {
        /// The sender.
        from: NodeId,
        /// The cause.
        cause: String,
    },
    /// A gossip member changed.
    Member {
        /// Its name.
        name: String,
        /// Its id.
        id: NodeId,
        /// Its new state.
        state: crate::gossip::State,
    },
    /// A gossip message was refused.
    BadGossip {
        /// The sender.
        from: String,
        /// The cause.
        cause: String,
    },
    /// This server has neither found nor created a cluster yet.
    NoCluster(Waiting),
    /// A snapshot of this server's store is durable.
    SnapshotTaken {
        /// The index of its last entry.
        index: Index,
        /// Its size.
        len_bytes: u64,
        /// The time from the cut until it was durable.
        took_ms: u64,
    },
    /// The disk is full, so a snapshot of this server's store was dropped. It is retried later.
    SnapshotAbandoned(Index),
    /// A snapshot from the leader was installed.
    SnapshotInstalled(SnapshotMeta),
    /// A snapshot from the leader was dropped.
    SnapshotRejected(Rejection),
    /// A snapshot from the leader is damaged and will be dropped.
    DamagedSnapshot(String),
    /// A check for damage has a result.
    Integrity(Integrity),
    /// The alarms changed.
    Alarms {
        /// Those that are raised now.
        alarms: Alarms,
        /// The memory limit of this server.
        max_memory_bytes: usize,
    },
    /// The data that this server is loading has passed its memory limit.
    Oversized {
        /// The memory of the keys so far.
        key_bytes: usize,
        /// The memory of their history so far.
        history_bytes: usize,
        /// The limit.
        max_memory_bytes: usize,
    },
    /// This sole voter has dropped the history before this revision, to start within its memory limit.
    HistoryDropped(Revision),
    /// A client has asked for a backup in a format without quotas, and the store has some.
    BackupLacksQuotas,
    /// This server has begun to send its clients away, for this reason; or it has ceased to.
    SendsAway(Option<Unready>),
    /// This server has no leader, and has reached no majority for long. These voters are missing.
    NoMajority(Vec<String>),
    /// The operator should know this about this server.
    Caveat(Caveat),
    /// The disk has become slow, and a durable write took this many ms; or it is fast again.
    SlowDisk(Option<u64>),
    /// The link of this peer has become slow, and took this many ms; or all are fast again.
    SlowLink(Option<(u64, NodeId)>),
    /// The clock of the member with this name is ahead by this many ms, or behind; or it agrees again.
    ClockSkew(String, Option<i64>),
    /// A member answers over its link, but has answered no probe over UDP for long.
    UdpBlocked {
        /// Its name.
        name: String,
        /// The address to which the probes go.
        addr: String,
    },
    /// The room left in the log changed.
    LogRoom(LogRoom),
    /// The server with this name runs a release before the previous one, and is refused.
    Outdated(String),
    /// A server cannot join, because it does not know the cluster's format.
    TooOld {
        /// Its name.
        name: String,
        /// The latest format that it knows.
        known: Format,
        /// The format that it must know.
        required: Format,
    },
    /// This leader has found that all members run the new release, and the way back is open.
    UnfinishedUpgrade {
        /// The time after which it finishes the upgrade, if it does.
        after_ms: Option<u64>,
    },
    /// This leader has proposed the format that closes the way back.
    FinishingUpgrade(Format),
    /// Another living server has this server's name.
    Namesake {
        /// The name.
        name: String,
        /// The address of the other server.
        at: String,
    },
    /// A member of a cluster that this one has replaced keeps dialing this server.
    FormerMember {
        /// Its node id.
        id: NodeId,
        /// The host from which it dials.
        host: String,
    },
    /// A member of another cluster answers at the address of a seed or a member.
    Neighbour {
        /// Its name.
        name: String,
        /// The address that it advertises.
        at: String,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// A client of this server asks for a change of the member with this id in etcd's API.
    ChangeAsked(ChangeKind, u64),
    /// The server with this name wants to join at the address of a member that a tool has removed.
    Barred(String),
    /// This leader does not admit a server.
    JoinRefused {
        /// Its name.
        name: String,
        /// The reason, in words.
        reason: String,
    },
    /// This leader has moved, and logs no new address until the member with this name answers.
    MoveAwaits(String),
    /// A learner has caught up, and gets no vote yet.
    LearnerWaits {
        /// Its name.
        name: String,
        /// The name of a voter that does not keep up.
        voter: String,
    },
    /// A server wants to join with the name of a living member.
    NameTaken {
        /// The name.
        name: String,
        /// The id of the server that wants to join.
        id: NodeId,
    },
}

/// An event of the checks for damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// A file of this server is damaged, and will be repaired.
    FileDamaged(FileName),
    /// All damage in the files is repaired.
    FilesRepaired,
    /// A version in this server's store has a wrong checksum.
    MemoryDamaged,
    /// This leader found that a majority has the same store at this index.
    Agreed(Index),
    /// This leader found that the store of a member differs from that of a majority.
    Differs(NodeId),
    /// The alarm `CORRUPT` was raised or cleared.
    Alarm(Corruption),
}
