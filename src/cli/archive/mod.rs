//! Writes and reads archives. `crate::archive` has their rules.
//!
//! `run` drives an archiver, with `source` for the cluster. `reader` finds moments, and puts their backups
//! together. `directory` and `s3` are the buckets.

mod directory;
mod https;
mod location;
mod metrics;
mod reader;
pub(super) mod run;
mod s3;
mod source;
mod spool;

pub(crate) use reader::{Archive, for_client, is_archive};
