//! The rules of an archive: snapshots of a cluster, and every change since, in a directory or a bucket.
//!
//! ```text
//!   mokv-archive                              marks the location
//!   timeline-1/base/REVISION-TIME-USERS.gz    a backup as the source sent it, gzipped
//!   timeline-1/log/FIRST                      a segment: whole revisions from FIRST on, or a hole
//!
//!   revisions   0 ──── 100 ─────── 180 ─────── 250 ──── 900 ─────── 990
//!   log         | hole  |  segment  |  segment  |  hole  |  segment  |
//!   bases                 ^ 102         ^ 200              ^ 905
//!   spans                 102 ──────────────── 250         905 ──── 990
//! ```
//!
//! The segments of a timeline form one chain: each begins after its predecessor, and is created only
//! if its name is absent. So any number of archivers agree on one chain without a lease. A hole is a
//! link of the chain, which tells it from a lost object. A source with another history gets a new timeline.
//!
//! `archiver` decides what is written, `catalog` what can be restored, and `prune` what is deleted.
//! `cli::archive` has the clock, the client and the buckets.

mod archiver;
mod catalog;
mod follower;
mod layout;
mod prune;
mod segment;
#[cfg(test)]
mod tests;

pub use archiver::{Action, Archiver, End, Known, Progress, Spool, Start};
pub use catalog::{Catalog, Mark, Moment, Point, Segments, Span, Unrestorable};
pub use layout::{Base, Bucket, Error, MARKER, Stored, Timeline};
pub use prune::{Pruned, prune};
pub use segment::{Change, DecodeError, Segment, VERSION};

pub use crate::proto::mvccpb::KeyValue;
