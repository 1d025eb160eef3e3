//! The logic of an archive, which holds base backups of a cluster and a log of every change since, in a directory or a bucket.
//!
//! ```text
//!   revisions   0 ──── 100 ───────────── 250 ─── 260 ──── 900 ─────── 990
//!   log         | hole  | pack | segment  ‖ segment ‖ hole |  segment  | probes |
//!   bases                 ^ 102              ^ 255           ^ 905
//!   spans                 102 ────────────────── 260         905 ──── 990
//! ```
//!
//! A *timeline* is the history of one *source* cluster. Its log is a chain of *segments*, which are later merged into *packs*. Each segment begins where its predecessor ends, and is created only if its name is free. So any number of archivers agree on one log without a lease.
//!
//! A *hole* is a range of revisions that the source compacted before they were archived. It is stored as a segment too, so that it can be distinguished from a lost object. A *probe* is a linearizable read of the source's revision. A *span* is a range of revisions that can be restored.
//!
//! A source that evidently has another history gets a new timeline. If the archiver merely cannot prove that the history is the same, it records a *reconnect point* (‖, a "seam" in the manual), which begins a new *epoch*. Each base backup belongs to one epoch. The revisions between a reconnect point and the next base backup are restored from that backup's own history, or else by a replay that is compared with that backup.
//!
//! These rules ensure that an archive reports as restorable only what it can restore:
//!
//! - Restores, `mokv archive status` and the archiver's lag use the same listing (`catalog`).
//! - Times are resolved by probes, because the arrival of a change only shows that it happened earlier (`times`).
//! - A rebuilt etcd keeps its cluster id, so each new watch of etcd begins an epoch with its own base backup (`follower`).
//! - An object expires only if two clocks agree (`clock`), and only the operator deletes a timeline's last state (`prune`).
//! - If a timeline began below the last revision of an earlier one, users must choose a timeline explicitly, for one retention (`reader`).
//! - Responses that come from another server, such as a proxy, are not taken for the bucket's (`cli/archive/answers.rs`).
//! - No object of the log is ever modified. The last segment carries the retention and the uptime clock, so archivers agree on these as they do on the log, and pruning needs no writes.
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
