//! The rules of an archive: snapshots of a cluster, and every change since, in a directory or a bucket.
//!
//! ```text
//!   revisions   0 ──── 100 ───────────── 250 ─── 260 ──── 900 ─────── 990
//!   log         | hole  | pack | segment  ‖ segment ‖ hole |  segment  | probes |
//!   bases                 ^ 102              ^ 255           ^ 905
//!   spans                 102 ────────────────── 260         905 ──── 990
//! ```
//!
//! The segments of a timeline form one chain: each begins where its predecessor ends, and is created only
//! if its name is absent. So any number of archivers agree on one chain without a lease. A hole is a
//! link of the chain, which tells it from a lost object.
//!
//! A source that shows another history gets a new timeline. One that cannot prove the same history gets a
//! *seam* (‖), which begins a new *era*. A base belongs to one era. The revisions from a seam to the next base
//! come from that base's own history, or else from a replay that is compared with that base.
//!
//! An archive claims only what it can restore:
//!
//! - One listing serves restores, `status` and the archiver's lag (`catalog`).
//! - Probes give the times, because the arrival of a change shows only that it happened earlier (`times`).
//! - A cluster id of etcd proves nothing, so each new watch of etcd begins an era with its own base (`follower`).
//! - Deletion needs two clocks (`clock`), and only the operator deletes a timeline's last state (`prune`).
//! - A timeline that began below the end of an earlier one must be named, for one retention (`reader`).
//! - Only the bucket's own answers count (`cli/archive/answers.rs`).
//! - No object of the log is changed. The last segment carries the retention and the steady clock, so archivers
//!   agree on them as on the log, and pruning writes nothing.
//!
//! | to | read |
//! |---|---|
//! | know the format | `layout`, `segment`, `events` |
//! | write | `start`, `archiver`, `follower`, `appender`, `clock` |
//! | read | `reader`, `moment`, `catalog`, `locate`, `times`, `seams`, `log` |
//! | delete | `merge`, `prune` |
//!
//! `cli::archive` has the clocks, the client and the buckets. `sim/src/scenarios/archive` injects faults.

mod appender;
mod archiver;
mod catalog;
mod clock;
mod events;
mod follower;
mod job;
mod layout;
mod locate;
mod log;
mod merge;
mod moment;
mod prune;
mod reader;
mod seams;
mod segment;
mod start;
#[cfg(test)]
mod tests;
mod times;

pub use appender::Spool;
pub use archiver::{Action, Archiver, Notice, Progress};
pub use catalog::{Catalog, Span};
pub use clock::{Now, RemoteClock};
pub use events::Events;
pub use follower::Source;
pub use job::{Done, Job};
pub use layout::{Base, Bucket, Error, MARKER, Timeline, marked_format, marker};
pub use log::{Log, Part};
pub use merge::{FAN_IN, Merged, merge};
pub use moment::{Crossing, Doubt, Mark, Moment, Point, Reason, Refusal};
pub use prune::{Outlived, Policy, Pruned, Pruner, prune};
pub use reader::{Host, Reader, Verified};
pub use segment::{Change, Content, DecodeError, Head, Position, Probe, Segment, VERSION};
pub use start::{End, Known, Start};
pub use times::TOLERANCE_MS;

pub use crate::proto::mvccpb::KeyValue;
