//! The interface between the gRPC server and the store: requests and replies without HTTP.
//!
//! ```text
//!  connection task ----- Backend::submit(Request, ReplyHandle) -----> server
//!         ^                                                              |
//!         +------------ reply queue <---- ReplyHandle::send(Reply) <-----+
//! ```

use std::net::IpAddr;
use std::rc::Rc;

use bytes::Bytes;
use tokio::sync::mpsc::{self, Receiver, Sender};

use super::etcd::LargeRange;
use super::reply::ReplyHandle;
use super::status::Status;
use crate::proto::etcdserverpb::{
    HashKvResponse, RangeRequest, RangeResponse, ResponseHeader, SnapshotResponse, TxnRequest,
};
use crate::replica::{self, ServerView};
use crate::store::{Effect, Version};
use crate::types::{Command, Revision};

/// The store, as the gRPC server calls it. Each executor has one.
pub trait Backend: 'static {
    /// Starts a request. Never blocks. Every result, errors included, is sent through `reply`,
    /// either during this call or later.
    ///
    /// Keys and values are within the limits of [`crate::types`]. Their bytes may share a large
    /// receive buffer, so an implementation that stores them must copy them.
    fn submit(self: &Rc<Self>, request: Request, reply: ReplyHandle);

    /// Returns true if `service` is serving. Called often, so it must be cheap.
    fn health(&self, service: HealthService) -> bool;
}

/// A client's request to the store.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Reads one key. The reply is [`Reply::Value`] or [`Status::not_found`].
    Get {
        /// 1 to [`crate::types::MAX_KEY_BYTES`] bytes of UTF-8.
        key: Bytes,
        /// Allows a stale read: the server answers from its own state, however old. It refuses if
        /// it has not caught up since it started.
        stale: bool,
    },
    /// Changes the store. The reply is [`Reply::Written`], even if a deleted key had no value.
    Write(Command),
    /// Reads a range of keys. The reply is [`Reply::Range`] or [`Reply::LargeRange`].
    Range {
        /// The range and its options.
        request: Box<RangeRequest>,
        /// The address by which the client is known.
        client: IpAddr,
    },
    /// Reads a transaction without writes. The reply is [`Reply::Written`].
    ReadTxn(Box<TxnRequest>),
    /// Hashes all keys. The reply is [`Reply::Hash`].
    Hash {
        /// The revision at which they are read, or `None` for the latest.
        revision: Option<Revision>,
        /// The address by which the client is known.
        client: IpAddr,
    },
    /// Reads all keys at one log index. The reply is [`Reply::List`].
    List {
        /// The address by which the client is known.
        client: IpAddr,
    },
    /// Copies the store of this server. The reply is [`Reply::Backup`].
    Backup {
        /// The address by which the client is known.
        client: IpAddr,
    },
    /// Lists the members. The reply is [`Reply::Servers`].
    Servers,
    /// Reads the status of this server, without contacting others. The reply is [`Reply::Status`].
    Status,
    /// Removes this server from the cluster permanently. The reply is [`Reply::Servers`].
    Leave {
        /// Allows fewer than `min-voters` voters to remain.
        is_forced: bool,
    },
    /// Removes another member, which must not run, permanently. The reply is [`Reply::Servers`].
    Remove {
        /// The name or the id of the member.
        name: String,
        /// Allows fewer than `min-voters` voters to remain.
        is_forced: bool,
    },
    /// Transfers leadership. The reply is [`Reply::Done`].
    TransferLeadership {
        /// The name or the id of the next leader, a voter. If empty, the most up-to-date voter.
        to: String,
        /// Lets a follower forward the request. In etcd's API, a follower refuses it.
        may_forward: bool,
    },
}

/// The result of a [`Request`].
pub enum Reply {
    /// The value of a key.
    Value {
        /// The value.
        value: Bytes,
        /// The revision of the write that set it.
        revision: u64,
    },
    /// The write is committed and durable.
    Written {
        /// The revision of this write, and the member that answers.
        header: ResponseHeader,
        /// The effect of the write, or the result of a transaction.
        effect: Effect,
    },
    /// The keys of a range.
    Range(Box<RangeResponse>),
    /// The same, if there are many.
    LargeRange(LargeRange),
    /// The hash of all keys.
    Hash(HashKvResponse),
    /// The members of the cluster, and the scheme of their URLs: `http`, or `https` with TLS.
    Servers(ResponseHeader, Vec<ServerView>, &'static str),
    /// The status of this server.
    Status(Box<replica::Status>),
    /// The keys and values, in chunks.
    List(Receiver<ListChunk>),
    /// A file with all keys and their history, in chunks.
    Backup(Receiver<BackupChunk>),
    /// The request succeeded and has no result.
    Done,
    /// The request failed or its outcome is unknown; [`Status::outcome`] says which.
    Failed(Status),
}

/// Some keys of a list, or the error that ends it.
pub type ListChunk = Result<Vec<Version>, Status>;

/// A part of a backup, or the error that ends it.
pub type BackupChunk = Result<SnapshotResponse, Status>;

/// The number of chunks buffered for a slow client before the producer must wait.
pub const CHUNKS_WAITING: usize = 2;

/// Returns the two ends of a streamed reply. Dropping the sender ends it successfully. Sending fails
/// once the receiver is dropped.
#[must_use]
pub fn stream_channel<T>() -> (Sender<T>, Receiver<T>) {
    mpsc::channel(CHUNKS_WAITING)
}

/// A service name of the gRPC health protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthService {
    /// `""`, or the name of any service of this port: this server can serve calls.
    Overall,
    /// `"liveness"`: the process works. Does not depend on a quorum.
    Liveness,
    /// `"readiness"`: clients should be sent to this server.
    Readiness,
    /// `"startup"`: recovery is complete.
    Startup,
}

impl HealthService {
    /// Returns the service for the name in a `grpc.health.v1.HealthCheckRequest`.
    #[must_use]
    pub fn by_name(name: &str) -> Option<HealthService> {
        match name {
            ""
            | "api.KV"
            | "mokv.v1.Admin"
            | "etcdserverpb.KV"
            | "etcdserverpb.Cluster"
            | "etcdserverpb.Maintenance"
            | "grpc.health.v1.Health"
            | "grpc.reflection.v1.ServerReflection"
            | "grpc.reflection.v1alpha.ServerReflection" => Some(HealthService::Overall),
            "liveness" => Some(HealthService::Liveness),
            "readiness" => Some(HealthService::Readiness),
            "startup" => Some(HealthService::Startup),
            _ => None,
        }
    }
}
