//! The I/O for writing and reading archives. Their logic is in `crate::backup::archive`.
//!
//! An archive holds full backups of a cluster and a log of every change since, in a directory or a
//! cloud bucket.
//!
//! | modules | purpose |
//! |---|---|
//! | `run`, `source`, `spool`, `metrics`, `clock` | `mokv archive run`: reads the cluster, and writes the archive |
//! | `reader`, `location`, `messages` | open an archive by its location, and report to the user |
//! | `directory`, `remote`, `s3`, `azure` | implement the buckets |
//! | `agent`, `proxy`, `responses`, `retry` | send the requests to a remote bucket, validate each response, and retry |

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
