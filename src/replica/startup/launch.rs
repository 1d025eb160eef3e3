//! Defines the results of a start: the state for its replica, and the events for the log.

use super::address::Advertised;
use super::layout::Home;
use crate::raft;
use crate::replica::config::StartFacts;
use crate::storage::{DiskOp, FileName, Storage};
use crate::types::{ClusterId, Index, NodeId, Revision};

/// All that the replica of a start needs.
#[derive(Debug)]
pub struct Launch {
    /// The folder of its files.
    pub home: Home,
    /// Its address for peers.
    pub advertised: Advertised,
    /// The findings for its configuration.
    pub facts: StartFacts,
    /// Its storage.
    pub storage: Storage,
    /// Must be durable before the server sends any message.
    pub first_ops: Vec<DiskOp>,
    /// Its log.
    pub recovered: raft::Recovered,
    /// Addresses of other servers, beside the configured seeds.
    pub seeds: Vec<String>,
    /// It has no cluster, and founds none.
    pub is_former_member: bool,
    /// The outcome of `mokv recover`: the first revision of the new cluster, or the reason why there is none.
    pub recovery: Option<Result<Revision, String>>,
}

/// An event of a start, for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// It has staged the data of etcd, at this revision and for this many members.
    Imported(Revision, usize),
    /// It has missed the freeze of etcd, and this cluster reserves its seat.
    Seated(ClusterId),
    /// It keeps the data of release 0.3.0 beside an older restore.
    RestoreIgnored,
    /// It has staged a forced cluster at this revision.
    Forced(Revision),
    /// `force-new-cluster` has had its verdict at an earlier start.
    ForceIgnored,
    /// A restored server belongs to this cluster. With `true`, its copy is the cluster's first state.
    Adopted(ClusterId, bool),
    /// It has moved the files of the former server into this quarantine.
    Quarantined(String),
    /// It has found this damage, and asks to heal.
    Damaged(String),
    /// It may not heal, for this reason.
    CannotHeal(String),
    /// It has moved the damaged files into this quarantine.
    Healing(String),
    /// The directory has no data, and the server gets this id.
    New(NodeId),
    /// A crash had cut the write at this offset short.
    Torn(FileName, u64),
    /// It has recovered this server, with so many entries after the snapshot at this index.
    Recovered(NodeId, u64, Index),
    /// It cannot write a mark that only later starts need.
    Unmarked(String),
}
