//! Shared code of the commands that write many keys: `import`, `mirror`, `push` and `undo`.
//!
//! `txn_limits` fits the writes into transactions that a server accepts. `request_window` keeps
//! several of those in flight, so that a command does not wait for each round trip. `quota_phase`
//! orders the writes after a quota has rejected one.

pub(super) mod quota_phase;
pub(super) mod request_window;
pub(super) mod txn_limits;
