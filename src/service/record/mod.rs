//! Describes ended calls for the logs and for `mokv top`: who made them, what they named, how they
//! ended, and where their time went.
//!
//! ```text
//!                     +── while `mokv top` runs ────────> counters ──> Admin/Top
//!   a call ends ──────+── if it was slow ── slow ───────> the log
//!                     +── a change of users or members ─> the log <── compacted ── a watch ends as compacted
//!                     +── a write, or a rejection ──────> the audit log <── a lease expires
//! ```
//!
//! A call that goes to none of these outputs costs only a few comparisons. A record never contains
//! a value, a password or a token.
//!
//! The audit line of a revoked lease lists its keys, and the line of a lock or a campaign has the
//! lock's name. Removing the key of a cancelled lock is not audited. A request that is too large or
//! cannot be decoded is audited without its user and keys.

mod compacted;
mod counters;
mod ended;
mod slow;
mod subject;
mod table;

pub(super) use compacted::CompactedWatches;
pub(super) use counters::CallCounters;
pub(super) use ended::CallTrace;
pub use ended::{CallOutcome, CallRecord, CallTimes, ClientIdentity, LogReason};
pub(super) use slow::SlowCalls;
pub use subject::{CallSubject, KeySpan, SpanOperation};
pub(super) use subject::{is_admin_change, is_administrative, is_write};
pub(super) use table::{CallLoad, CallSample};
