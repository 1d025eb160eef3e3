//! The I/O for writing and reading archives. Their logic is in `crate::backup::archive`.
//!
//! `run` drives an archiver, and `source` reads the cluster for it. `reader` opens an archive for
//! the other commands. `directory` and `remote` implement the buckets. A remote bucket sends its
//! requests through `agent`, which validates each response with `responses`, and takes its retry
//! policy from `retry`.

mod agent;
mod azure;
mod clock;
mod directory;
mod location;
pub(super) mod messages;
pub(super) mod metrics;
mod proxy;
mod reader;
mod remote;
mod responses;
mod retry;
pub(super) mod run;
mod s3;
mod source;
mod spool;

pub(crate) use reader::{ArchiveHandle, ArchiveListing, LocalHost, for_client, is_archive};
