//! Defines the results of a start: the initial state of the replica, and the events to log.
//!
//! A *seed* is an address at which a server looks for its cluster. *Staged* files are written to a
//! separate folder before they replace a member's files, which are then kept in a *quarantine
//! directory*. A server with corrupt data *heals* by copying the data again from the other members.

use super::address::AdvertisedAddress;
use super::directory::layout::MemberDir;
use crate::raft;
use crate::replica::config::StartFacts;
use crate::storage::{DiskOp, DurableStorage, FileName};
use crate::types::{ClusterId, Index, NodeId, Revision};

/// Everything that is needed to create the replica, once a start has prepared the data directory.
#[derive(Debug)]
pub struct ReplicaStart {
    /// The folder that contains the member's files.
    pub member_dir: MemberDir,
    /// The peer address that the replica advertises.
    pub advertised: AdvertisedAddress,
    /// What the start has found out about the directory and the machine, for the replica's
    /// configuration.
    pub facts: StartFacts,
    /// The storage layer's state for the recovered or newly created files.
    pub storage: DurableStorage,
    /// The disk operations that create or repair the files. They must be durable before the server
    /// sends any message.
    pub first_ops: Vec<DiskOp>,
    /// The recovered Raft state and log.
    pub recovered: raft::RecoveredRaftState,
    /// The addresses of other servers to use as seeds, in addition to the configured seeds.
    pub seeds: Vec<String>,
    /// The directory has belonged to a cluster before and has none now, so the server may join a
    /// cluster but not bootstrap one.
    pub is_former_member: bool,
    /// The outcome of `mokv recover`: the first revision of the new cluster, or the reason why
    /// there is none.
    pub recovery: Option<Result<Revision, String>>,
}

/// An event during a start, which the driver logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartEvent {
    /// etcd's data was staged for an import, at this revision and for this many members.
    Imported(Revision, usize),
    /// The other members have migrated from etcd without this server. It joins their cluster, which
    /// has this id and has reserved the server's member id.
    JoinedMigratedCluster(ClusterId),
    /// The directory has both a member's data from mökv 0.3.0 and an older snapshot that `etcdutl`
    /// restored. The start keeps the member's data, and does not import the snapshot.
    RestoreIgnored,
    /// A forced recovery has staged a new cluster, at this revision.
    Forced(Revision),
    /// `force-new-cluster` is ignored, because an earlier start has already executed or rejected
    /// it.
    ForceIgnored,
    /// A server that was restored from a backup has become a member of this cluster. The flag is
    /// true if the cluster begins with this server's data, and false if the server must copy the
    /// data from the leader.
    Adopted(ClusterId, bool),
    /// The files of the previous server were moved into this quarantine directory.
    Quarantined(String),
    /// This corruption was found, and the server asks the cluster for permission to heal.
    Corrupt(String),
    /// The server may not heal, for this reason.
    CannotHeal(String),
    /// Healing has begun, and the corrupt files were moved into this quarantine directory.
    Healing(String),
    /// The directory has no data, and the server gets this id.
    NewServer(NodeId),
    /// A crash had interrupted the write at this offset of this file.
    TornWrite(FileName, u64),
    /// The server has read its existing files. The fields are its node id, the number of log
    /// entries after its snapshot, and the index of that snapshot.
    Recovered(NodeId, u64, Index),
    /// A marker file could not be written, for this reason. Only later starts need it, so this
    /// start continues.
    MarkerWriteFailed(String),
}
