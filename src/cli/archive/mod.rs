//! Writes and reads archives. `crate::backup::archive` has their rules.
//!
//! `run` drives an archiver, with `source` for the cluster. `reader` opens a location for the other
//! commands. `directory` and `remote` are the buckets; the latter sends through `agent`,
//! which checks the `answers`, and repeats requests with `patience`.

mod agent;
mod answers;
mod azure;
mod clock;
mod directory;
mod location;
pub(super) mod messages;
pub(super) mod metrics;
mod patience;
mod proxy;
mod reader;
mod remote;
pub(super) mod run;
mod s3;
mod source;
mod spool;

pub(crate) use reader::{Archive, Listing, ThisMachine, for_client, is_archive};
