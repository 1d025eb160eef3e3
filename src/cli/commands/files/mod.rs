//! Keeps settings as files: `mokv push` and `mokv pull`.
//!
//! ```text
//!   settings/db/host ── push ──> the key app/db/host ── pull ──> conf/db/host
//!      source.rs       push.rs                         pull.rs    target.rs
//! ```
//!
//! Both use only etcd's API. A push is one transaction, and a pull writes one revision, so a program never
//! gets a part of a change. Keys with a lease belong to running programs, and both commands leave them alone.

mod paths;
mod plan;
pub(in crate::cli) mod pull;
pub(in crate::cli) mod push;
mod record;
mod source;
mod target;
