//! Synchronizes a directory of configuration files with the keys below a prefix: `mokv push` and
//! `mokv pull`.
//!
//! ```text
//!   settings/db/host ── push ──> the key app/db/host ── pull ──> conf/db/host
//!      source.rs       push.rs                         pull.rs    target.rs
//! ```
//!
//! Both commands use only etcd's API. A push is one transaction, and a pull writes the keys of one
//! revision, so a program never sees half of a change. Keys with a lease belong to running
//! programs, so both commands ignore them.
//!
//! `paths` maps keys to file paths, `plan` computes the writes of a push, and `record` stores what
//! the last pull has read.

mod paths;
mod plan;
pub(in crate::cli) mod pull;
pub(in crate::cli) mod push;
mod record;
mod source;
mod target;
