//! One server as a state machine: Raft, gossip, client requests, the log, the store and snapshots.
//!
//! `server/executor/driver.rs` passes each input to the replica, with the time: requests, messages of peers,
//! datagrams, completed disk operations. Then it calls [`Replica::advance`] and executes the
//! [`Action`]s in order. A replica never waits, reads no clock and does no I/O. Production and the
//! simulator run the same code.
//!
//! ```text
//!   requests ──> writes, reads ──> raft ──> Send, and the log: Write ──> disk
//!   message ───> raft, forwarding    |                                     |
//!   disk_done ─> log ──> raft <──────+─────────────────────────────────────+
//!                          └──> committed entries ──> store ──> Written, Serve
//!   packet ────> gossip ──> joining, membership policy ──> raft
//! ```
//!
//! Each module in the table imports only from its own row and the rows below. `tests/tidy` forbids import cycles.
//!
//! | module | type | what it does |
//! |---|---|---|
//! | `node` | [`Replica`] | owns the components, runs them in order, and has the logic that spans several |
//! | `startup` | | decides what a start does with the data directory, before a replica exists |
//! | `membership` | `Membership` | joins or bootstraps a cluster; fences a replaced one; tracks requests to leave and to change members; decides on membership changes |
//! | `disk` | `Persistence` | writes and reads the log and the snapshots; finds corruption in the files |
//! | `apply` | `Applier` | applies committed entries to the store; compacts, upgrades and compares it; logs the ticks by which leases expire |
//! | `requests` | `Requests` | tracks the writes and reads of clients from admission to response; forwards writes |
//! | `flow` | `Flow` | decides when a write may enter and when a batch may be sent, and gives the reason for a wait |
//! | `capacity` | `Capacity` | decides whether memory, quotas and disks have capacity for puts; raises alarms |
//! | `context` | `Context` | passes the shared state to a component: the configuration, the leadership, Raft, the peers and the output |
//! | `peers` | `Peers` | keeps one record for each other server |
//! | `pace` | `Pace` | measures disk and link latencies and process pauses, for the timeouts and for operators |
//! | `output` | `Output` | queues actions and responses |
//! | `log` | `LogWriter` | orders and groups the writes of the log |
//! | `action`, `input`, `message`, `config`, `status`, `report`, `failure`, `file_read`, `seeds`, `waiting`, `advice` | | define the values that enter and leave a replica |
//!
//! The fields of a component are private to its module, and no component has access to the whole replica.
//!
//! The type parameter `R` is the caller's handle for a request. The replica returns it with the response.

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
mod log;
mod membership;
mod message;
mod node;
mod output;
mod pace;
mod peers;
mod report;
mod requests;
mod seeds;
pub mod startup;
mod status;
mod waiting;

pub use action::{Action, Answer, DiskQueue, Event, Integrity, Step};
pub use advice::{Caveat, FlagNames};
pub use apply::Finishing;
pub(crate) use capacity::BASE_BYTES;
pub use config::{
    Bootstrap, Config, MAX_MEMBERS, MAX_WINDOW_BYTES, MembershipPolicy, Presence, SnapshotPolicy,
    Standing, StartFacts, Tuning,
};
pub use failure::{Failure, LOST_MAJORITY_REMEDY, SPENT_FORCE_REMEDY, Unready};
pub use file_read::FileRead;
pub use flow::{Backpressure, WriteKind};
pub use input::Input;
pub use log::{Persist, Rejection};
pub use membership::admission::LeaveError;
pub use membership::neighbours::Neighbour;
#[cfg(feature = "searches")]
pub use membership::random as random_foundings;
pub use membership::recovery::{MemberLog, Objection, RecoveryOrder, RecoveryPlan};
pub use message::{Condition, PeerMessage, PeerMessageError, Proposal, Receipt};
pub use node::Replica;
pub use peers::MAX_SKEW_MS;
pub use report::{Bucket, DiskUse, MemberProgress, Report, Traffic};
pub use seeds::Seeds;
pub use status::{Alarms, CatchUp, Contents, Role, ServerView, Slowness, Status};
pub use waiting::Waiting;
