//! Describes ended calls: who made them, what they named, how they ended, and where their time
//! went. Such a description is a *record*. It goes to the logs, and calls are also counted for
//! `mokv top`, the command that shows who causes the load.
//!
//! | event | goes to | module |
//! |---|---|---|
//! | any call ends while `mokv top` runs | the counters that `Admin/Top` reports | `counters`, `table` |
//! | a slow call ends | the log | `slow` |
//! | a change of users or members ends | the log | |
//! | a watch ends because its events are compacted | the log | `compacted` |
//! | a write ends, a call is rejected, or a lease expires | the audit log | |
//!
//! `ended` defines the record, and `subject` extracts the keys and names from a request.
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
