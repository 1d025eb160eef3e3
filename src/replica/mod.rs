//! One server as a state machine: Raft, gossip, client requests, the log, the store and snapshots.
//!
//! `server/executor/driver.rs` passes each input to the replica, with the time: requests, messages
//! of peers, datagrams, completed disk operations. Then it calls [`Replica::advance`] and executes
//! the [`ReplicaAction`]s in order. A replica never waits, reads no clock and does no I/O.
//! Production and the simulator run the same code.
//!
//! ```text
//!   requests ──> writes, reads ──> raft ──> Send, and the log: Write ──> disk
//!   message ───> raft, forwarding    |                                     |
//!   disk_done ─> log ──> raft <──────+─────────────────────────────────────+
//!                          └──> committed entries ──> store ──> Written, Serve
//!   packet ────> gossip ──> joining, membership policy ──> raft
//! ```
//!
//! Each module in the table imports only from its own row and the rows below. `tests/tidy` forbids
//! import cycles.
//!
//! | module | type | what it does |
//! |---|---|---|
//! | `node` | [`Replica`] | owns the components, runs them in order, and has the logic that spans several |
//! | `lifecycle::startup` | | decides what a start does with the data directory, before a replica exists |
//! | `lifecycle::membership` | `ClusterMembership` | joins or creates a cluster; stops a member whose cluster a forced recovery has replaced; tracks requests to leave and to change members; decides on membership changes |
//! | `disk` | `ReplicaPersistence` | writes and reads the log and the snapshots; finds corruption in the files |
//! | `apply` | `StoreApplier` | applies committed entries to the store; compacts it, upgrades its format, and compares its hash with the other members'; logs the elapsed time by which leases expire |
//! | `requests` | `PendingRequests` | tracks the writes and reads of clients from admission to response; forwards writes |
//! | `flow` | `FlowControl` | decides when a write may enter and when a batch may be sent, and gives the reason for a wait |
//! | `capacity` | `CapacityMonitor` | decides whether memory, quotas and disks have capacity for puts; raises alarms |
//! | `context` | `ReplicaContext` | passes the shared state to a component: the configuration, the leadership, Raft, the peers and the output |
//! | `peers` | `PeerTable` | keeps the state of the link to each other server, and what that server has reported |
//! | `latency` | `LatencyMonitor` | measures disk and link latencies and process pauses, for the timeouts and for operators |
//! | `output` | `ReplicaOutput` | queues actions and responses |
//! | `log` | `LogWriter` | orders and groups the writes of the log |
//! | `action`, `input`, `message`, `config`, `status`, `report`, `failure`, `file_read`, `seeds`, `wait_reason`, `advice` | | define the values that enter and leave a replica |
//!
//! The fields of a component are private to its module, and no component has access to the whole
//! replica.
//!
//! The type parameter `R` is the caller's handle for a request. The replica returns it with the
//! response.

mod action;
mod advice;
mod apply;
mod capacity;
mod config;
mod context;
mod disk;
mod failure;
mod file_read;
mod flow;
mod input;
mod latency;
pub mod lifecycle;
mod log;
mod message;
mod node;
mod output;
mod peers;
mod report;
mod requests;
mod seeds;
mod status;
mod wait_reason;

pub use action::{
    DiskQueue, IntegrityEvent, ReplicaAction, ReplicaEvent, ReplicaResponse, TraceStep,
};
pub use advice::{AdviceNote, FlagNames};
pub use apply::FinalizeStatus;
pub(crate) use capacity::BASE_BYTES;
pub use config::{
    AddressLocality, BootstrapPolicy, CopyStatus, MAX_MEMBERS, MAX_WINDOW_BYTES, MembershipPolicy,
    ReplicaConfig, ReplicaTuning, SnapshotPolicy, StartFacts,
};
pub use failure::{LOST_MAJORITY_REMEDY, NotReadyReason, RequestFailure, SPENT_FORCE_REMEDY};
pub use file_read::FileRead;
pub use flow::{BackpressureReason, WriteKind};
pub use input::ReplicaInput;
pub use lifecycle::membership::foreign_members::ForeignMember;
#[cfg(feature = "searches")]
pub use lifecycle::membership::join::random as random_bootstraps;
pub use lifecycle::membership::reconfiguration::admission::RemovalMode;
pub use lifecycle::membership::reconfiguration::rejection::LeaveError;
pub use lifecycle::membership::recovery::{
    MemberLog, RecoveryBlocker, RecoveryOrder, RecoveryPlan,
};
pub use log::{PersistRequest, SnapshotRejection};
pub use message::{
    ForwardedProposal, MemberCondition, PeerMessage, PeerMessageError, ProposalReceipt,
};
pub use node::Replica;
pub use peers::MAX_SKEW_MS;
pub use report::{DiskUse, LatencyBucket, MemberProgress, MemberStatusReport, TrafficStats};
pub use seeds::ResolvedSeeds;
pub use status::{
    CapacityAlarms, CatchUpStage, ReplicaStatus, ServerRole, ServerView, SlowComponents,
    StoreSummary,
};
pub use wait_reason::ClusterWaitReason;
