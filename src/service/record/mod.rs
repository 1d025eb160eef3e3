//! Describes ended calls: who made them, what they named, how they ended, and where their time went.
//!
//! ```text
//!                     +── while somebody asks ──────────> tally ──> Admin/Top
//!   a call ends ──────+── if it was slow ── slow ───────> the log
//!                     +── a change of users or members ─> the log <── compacted ── a watch ends as compacted
//!                     +── a write, or a refusal ────────> the audit log <── a lease expires
//! ```
//!
//! A call that none of these wants costs a few comparisons. No record has a value, a password or a token.
//!
//! The audit line of a revoked lease names its keys, and that of a lock or a campaign its name. The
//! removal of a cancelled lock's key has no line. A request that is too large or cannot be decoded
//! has a line without its user and keys.

mod compacted;
mod ended;
mod slow;
mod subject;
mod table;
mod tally;

pub(super) use compacted::CompactedWatches;
pub(super) use ended::Trace;
pub use ended::{Occasion, Record, Source, Times, Verdict};
pub(super) use slow::SlowCalls;
pub use subject::{Operation, Span, Subject};
pub(super) use subject::{is_administrative, is_change, is_write};
pub(super) use table::{Sample, Usage};
pub(super) use tally::Tally;
