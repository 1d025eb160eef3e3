//! A client of mökv.
//!
//! Every member of a cluster serves every call, so one reachable address is enough. The client
//! discovers the other members through `GetServers`. It sends writes to the leader, which has to
//! process them anyway, and distributes reads over the other voters.
//!
//! The client uses a discovered address only while it has a connection on which that server
//! reported the same cluster id. So it also works through a tunnel, where the advertised addresses
//! are unreachable or belong to another cluster. If the cluster has a single member, the client
//! keeps using the address at which that member responded, because a server that runs on a copy of
//! a data directory may advertise the original's address.
//!
//! ```text
//!   set, delete, txn ─────────► leader        another member only if the leader is unreachable
//!   get, list, range ─────────► followers     round robin; then the leader, then the seed endpoints
//!   status, leave, health ────► the member named by the caller
//! ```
//!
//! A client binds to the first cluster that responds. It switches to another cluster only if all
//! its endpoints belong to that one and no known member of the old cluster responds, as after a
//! restore.
//!
//! | task | calls |
//! |---|---|
//! | one key | [`Client::get`], [`Client::set`], [`Client::delete`], [`Client::update`] |
//! | counters | [`Client::add`], [`Client::add_with`] |
//! | keys that expire | [`Client::set_with_ttl`], [`Client::get_and_renew`], [`Client::renew_key`], [`Client::ttl`] |
//! | many keys | [`Client::get_many`], [`Client::get_prefix`], [`Client::delete_prefix`], [`Client::pages`], [`Client::range`] |
//! | transactions | [`Client::txn`] with [`TxnRequest::new`] |
//! | changes | [`Client::watch_prefix`], [`Client::watch`], [`Client::cache`], [`Client::history`] |
//! | leases | [`Client::grant`], [`Client::set_with_lease`], [`Client::keep_alive`], [`Client::lease_ttls`] |
//! | users and roles | [`Client::user_add`], [`Client::role_grant_permission`], [`Client::auth_enable`] |
//! | locks and elections | [`Client::lock`], [`Client::try_lock`], [`Client::campaign`] with [`Candidate::lead`], [`Client::observe`] |
//!
//! Watches, caches, lease renewals, locks and observers move to another member when their member
//! fails.
//!
//! Concurrent calls for single keys are batched on one gRPC stream, a pipeline, which takes a
//! fraction of the CPU time. [`Client::without_pipelining`] turns that off.
//!
//! With access control on, [`Client::with_credentials`] makes the calls as a user.
//!
//! # Errors and retries
//!
//! An [`Error`] shows whether the data may have changed:
//!
//! - A read is retried on other members until one responds or [`Options::timeout`] has passed. The
//!   client gives up on a member that sends nothing, but not on one whose response is still
//!   arriving.
//! - A write is retried only if the last attempt certainly had no effect: the connection was
//!   refused, or the server said so. Otherwise the client returns [`Error::OutcomeUnknown`],
//!   because a retry could apply the write twice, the second time after a write of another client.
//! - A renewal, and an add with an [idempotency key](AddOptions::idempotency_key), are safe to
//!   repeat. They are retried after an unknown outcome too.
//!
//! ```no_run
//! # async fn example() -> Result<(), mokv_client::Error> {
//! use mokv_client::{Client, Options};
//!
//! let client = Client::connect(["127.0.0.1:8400"], Options::default()).await?;
//! let revision = client.set("greeting", "hello").await?;
//! assert_eq!(client.get("greeting").await?.value, "hello");
//! # let _ = revision;
//! # Ok(())
//! # }
//! ```

mod adaptive;
mod attempts;
mod auth;
mod backup;
mod batches;
mod builders;
mod cache;
mod client;
mod connection;
mod counter;
mod details;
mod etcd;
mod failure;
mod handshake;
mod keys;
mod lease;
mod list;
mod lock;
mod login;
mod maintenance;
mod options;
mod pages;
mod pipeline;
mod pool;
mod proto;
mod quotas;
mod reason;
mod request;
mod send;
mod space;
mod transfer;
mod ttl;
mod update;
mod watch;

#[cfg(test)]
mod fake;

pub use adaptive::AdaptiveLimit;
pub use backup::Backup;
pub use batches::LeaseTimes;
pub use builders::Operand;
pub use cache::Cache;
pub use client::{Client, Deleted, MAX_VALUE_BYTES, Value};
pub use counter::{AddOptions, AddOutcome, parse_number};
pub use failure::Error;
pub use keys::{Keys, prefix_end};
pub use lease::{KeepAlive, Lease};
pub use list::{Item, List};
pub use lock::{Candidate, Observer};
pub use login::Credentials;
pub use options::Options;
pub use pages::Pages;
pub use proto::api::Server;
pub use proto::authpb;
pub use proto::etcdserverpb;
pub use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
pub use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
};
pub use proto::mvccpb;
pub use proto::mvccpb::{Event, KeyValue};
pub use proto::v1::browse_request::Grouping;
pub use proto::v1::{
    AddRequest, AddResponse, BrowseEntry, BrowseQuota, BrowseRequest, BrowseResponse,
    MemberProgress, Rates, RenewRequest, RenewResponse, StatusResponse as Status, TopCall,
    TopResponse as Top, TopRow, TopWatch,
};
pub use space::Space;
pub use tonic::transport::{Certificate, ClientTlsConfig, Identity};
pub use watch::feed::{Feed, FeedSource};
pub use watch::mirror::{Mirror, MirrorUpdate};
pub use watch::{History, Past, Watch, WatchError};

/// Compiles the code in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
