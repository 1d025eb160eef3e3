//! The logic of an archive, which holds *base backups* (full backups) of a cluster and a log of
//! every change since, in a directory or a bucket. An *archiver* is a process that watches the
//! cluster and writes the archive.
//!
//! ```text
//!   revisions   0 ──── 100 ───────────── 250 ─── 260 ──── 900 ─────── 990
//!   log         | hole  | pack | segment  ‖ segment ‖ hole |  segment  | probes |
//!   bases                 ^ 102              ^ 255           ^ 905
//!   spans                 102 ────────────────── 260         905 ──── 990
//! ```
//!
//! A *timeline* is the history of one *source* cluster. Its log is a chain of *segments*, which are
//! later merged into *packs*. Each segment begins where its predecessor ends, and is created only
//! if its name is free. So any number of archivers agree on one log without a lease.
//!
//! A *hole* is a range of revisions that the source compacted before they were archived. It is
//! stored as a segment too, so that it can be distinguished from a lost object. A *probe* is a
//! linearizable read of the source's revision. A *span* is a range of revisions that can be
//! restored.
//!
//! A source that evidently has another history gets a new timeline. If the archiver merely cannot
//! prove that the history is the same, it records a *reconnect point* (‖, a "seam" in the manual),
//! which begins a new *epoch*. Each base backup belongs to one epoch. The revisions between a
//! reconnect point and the next base backup are restored from that backup's own history, or else by
//! a replay that is compared with that backup.
//!
//! These rules ensure that an archive reports as restorable only what it can restore:
//!
//! - Restores, `mokv archive status` and the archiver's lag use the same listing (`catalog`).
//! - A restore to a time relies on probes. The arrival of a change only shows that the change
//!   happened at some earlier time (`times`).
//! - A rebuilt etcd keeps its cluster id, so each new watch of etcd begins an epoch with its own
//!   base backup (`segment_builder`).
//! - An object expires only if both the date and the running time of archivers, the *uptime clock*,
//!   show that its retention has passed (`clock`). Only the operator deletes a timeline's last
//!   state (`prune`).
//! - If a timeline began below the last revision of an earlier one, the cluster may have lost its
//!   data. For one retention period, users must then choose a timeline explicitly (`reader`).
//! - Responses that come from another server, such as a proxy, are not taken for the bucket's
//!   (`cli/archive/responses.rs`).
//! - No object of the log is ever modified. The last segment carries the retention and the uptime
//!   clock, so archivers agree on these as they do on the log, and pruning needs no writes.
//!
//! | to | read |
//! |---|---|
//! | know the format | `layout`, `segment`, `events` |
//! | write | `start`, `archiver`, `segment_builder`, `appender`, `job`, `clock` |
//! | read | `reader`, `restore_point`, `catalog`, `locate`, `times`, `reconnect`, `log`, `key_ttls` |
//! | delete | `merge`, `prune` |
//!
//! `cli::archive` has the clocks, the client and the buckets. `sim/src/scenarios/archive` injects
//! faults.

mod appender;
mod archiver;
mod catalog;
mod clock;
mod events;
mod job;
mod key_ttls;
mod layout;
mod locate;
mod log;
mod merge;
mod prune;
mod reader;
mod reconnect;
mod restore_point;
mod segment;
mod segment_builder;
mod start;
#[cfg(test)]
mod tests;
mod times;

pub use appender::SegmentSpool;
pub use archiver::{ArchiverAction, ArchiverNotice, ArchiverStatus, TimelineArchiver};
pub use catalog::{RestorableSpan, TimelineCatalog};
pub use clock::{ClockReading, RemoteClock};
pub use events::EncodedEvents;
pub use job::{BucketJob, BucketJobResult};
pub use layout::{
    ArchiveBucket, ArchiveError, ArchiveTimeline, BaseBackup, MARKER, marked_format, marker,
};
pub use log::{ArchiveLogReader, SegmentSlice};
pub use merge::{FAN_IN, LogMergeOutcome, merge};
pub use prune::{ExpiredTimeline, PruneInitiator, PruneOptions, PruneOutcome, prune};
pub use reader::{ArchiveReader, ArchiveReaderHost, ArchiveVerifyReport};
pub use restore_point::{
    ReplayPath, ResolvedPoint, RestorePoint, RestoreWarning, TimedRevision, UnrestorablePoint,
    UnrestorableReason,
};
pub use segment::{
    ArchivePosition, ArchiveSegment, ArchiveSegmentHeader, ArchivedRevision, RevisionProbe,
    SegmentContent, SegmentDecodeError, VERSION,
};
pub use segment_builder::SourceStatus;
pub use start::{ArchiverCarryOver, ArchiverEndReason, ArchiverStart};
pub use times::TOLERANCE_MS;

pub use crate::proto::mvccpb::KeyValue;
