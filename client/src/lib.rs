//! A client of mökv.
//!
//! Every member of a cluster serves every call, so one reachable address is enough. The client
//! learns the others from `GetServers`. It sends writes to the leader, which must see them anyway,
//! and distributes reads over the other voters. It uses a learned address only while it has a
//! connection on which the server reported the same cluster id. So it also works through a tunnel,
//! where those addresses lead nowhere or to another cluster. It calls the only member of a cluster
//! where that has answered, because a copy of its directory may advertise the original's address.
//!
//! ```text
//!   set, delete, txn ─────────► leader        another member only if the leader is unreachable
//!   get, list, range ─────────► followers     in turn; then the leader, then the seed endpoints
//!   status, leave, health ────► the member named by the caller
//! ```
//!
//! A client stays with the first cluster that answers. It changes to another one only if all its
//! endpoints lead there and no known member of the old one answers, as after a restore.
//!
//! | task | calls |
//! |---|---|
//! | one key | [`Client::get`], [`Client::set`], [`Client::delete`], [`Client::update`] |
//! | many keys | [`Client::get_prefix`], [`Client::delete_prefix`], [`Client::pages`], [`Client::range`] |
//! | transactions | [`Client::txn`] with [`TxnRequest::new`] |
//! | changes | [`Client::watch_prefix`], [`Client::watch`], [`Client::cache`], [`Client::history`] |
//! | leases | [`Client::grant`], [`Client::set_with_lease`], [`Client::keep_alive`] |
//! | users and roles | [`Client::user_add`], [`Client::role_grant_permission`], [`Client::auth_enable`] |
//! | locks and elections | [`Client::lock`], [`Client::try_lock`], [`Client::campaign`] with [`Candidate::lead`], [`Client::observe`] |
//!
//! Watches, caches, renewals, locks and observers continue on another member when theirs fails.
//!
//! Concurrent calls for single keys share the messages of a pipeline, which takes a fraction of the CPU time.
//! [`Client::without_pipelining`] turns that off.
//!
//! With access control on, [`Client::with_credentials`] makes the calls as a user.
//!
//! # Errors and retries
//!
//! An [`Error`] shows whether the data may have changed:
//!
//! - A read is retried on other members until one answers or [`Options::timeout`] has passed. It leaves a
//!   member that is silent, but not one whose response is still arriving.
//! - A write is retried only if the last try certainly had no effect: the connection was refused,
//!   or the server said so. Otherwise the client returns [`Error::OutcomeUnknown`], because a retry
//!   could apply the write twice, the second time after a write of another client.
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
mod auth;
mod backup;
mod builders;
mod cache;
mod client;
mod connection;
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
mod reason;
mod request;
mod send;
mod shares;
mod space;
mod transfer;
mod tries;
mod update;
mod watch;

#[cfg(test)]
mod fake;

pub use adaptive::AdaptiveLimit;
pub use backup::Backup;
pub use builders::Operand;
pub use cache::Cache;
pub use client::{Client, Deleted, MAX_VALUE_BYTES, Value};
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
    BrowseEntry, BrowseQuota, BrowseRequest, BrowseResponse, MemberProgress, Rates,
    StatusResponse as Status, TopCall, TopResponse as Top, TopRow, TopWatch,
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
