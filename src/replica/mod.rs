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
//! | file | what it does |
//! |---|---|
//! | `requests`, `writes`, `window`, `forwarding`, `reads`, `delegate` | handle client requests from arrival to answer |
//! | `deliver` | applies committed entries and answers their requests |
//! | `log/`, `log_reader` | order and group the writes of the log; read its older entries |
//! | `disk`, `completion`, `marking` | queue disk writes, act on what has become durable, and mark the end of the log |
//! | `serving` | says whether this server is ready, and sends clients away |
//! | `snapshot_schedule`, `snapshot_writer`, `snapshot_reader` | time, write and read snapshots |
//! | `joining`, `founding`, `seeds`, `membership`, `policy` | find or create a cluster; decide on its members |
//! | `startup/` | takes a server from the state of its data directory to a replica, and records its end |
//! | `seating` | lists the members for etcd's tools, and takes their changes |
//! | `departure` | stops this server, and removes members |
//! | `room`, `memory`, `alarms` | make room on disks and in memory, refuse writes without it, and report that |
//! | `upkeep`, `lease_clock` | compact the store, and log the time by which leases expire |
//! | `upgrade` | raises the format of the store once the way back may close |
//! | `pace` | measures the disk, the links and pauses, for the timeouts and for operators |
//! | `scrub`, `comparison`, `healing` | find damage in files and in stores; let a damaged server copy the data |
//! | `progress`, `report` | ask the leader and the other members for their state |
//! | `action`, `message`, `status`, `trace` | define actions, peer messages, the status, and the steps that the simulator checks |
//!
//! `R` is the driver's reply handle of a request. A replica returns it with the answer.

mod action;
mod apply;
mod capacity;
mod config;
mod disk;
mod healing;
mod input;
mod log;
mod majority;
mod membership;
mod message;
mod node;
mod pace;
mod progress;
mod report;
mod requests;
mod seeds;
pub mod startup;
mod status;
mod trace;
mod waiting;

pub use action::{Action, Answer, Event, Failure};
pub use apply::upgrade::Finishing;
pub use capacity::alarms::Alarms;
pub use config::{Bootstrap, Config, MAX_MEMBERS, MembershipPolicy};
pub use disk::queues::DiskQueue;
pub use disk::snapshot_reader::FileRead;
pub use disk::snapshot_schedule::SnapshotPolicy;
pub use healing::Integrity;
pub use input::Input;
pub use log::{Persist, Rejection};
pub use majority::LOST_MAJORITY_REMEDY;
pub use membership::departure::LeaveError;
pub use message::{Condition, PeerMessage, PeerMessageError, Proposal};
pub use node::Replica;
pub use pace::Slowness;
pub use progress::MemberProgress;
pub use report::{Bucket, DiskUse, Report, Traffic};
pub use requests::serving::Unready;
pub use seeds::Seeds;
pub use status::{Contents, Role, ServerView, Status};
pub use trace::Step;
pub use waiting::Waiting;
