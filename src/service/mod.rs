//! Decides what each call means, who may make it, and what it may use.
//!
//! The service is a pure state machine that owns the replica. The server and the simulator pass it
//! the same inputs. It has no task, timer or lock.
//!
//! ```text
//!   dispatch    runs the calls and their waits                 call, turns, guard
//!   shard       the other executors: reads and events          relay, loans, mesh
//!   pages       the checks of /health and the like
//!   record      describes ended calls, for the logs and for `top`
//!   pipeline    splits and joins the messages of a pipeline, for its transport
//!   methods     one row for each method                        decoding
//!   handlers    native, kv, large_txn, range, range_stream, watch, lease, lock, election, queue, cluster,
//!               maintenance, backup, auth, admin, overview, top, browse, health, reflection
//!               (kv, large_txn and queue share txn_admission)
//!   assembly    sends a large response in parts
//!   context     the waits of a handler, and streams            response, watchers, claims, token, jwt, password
//!   budget, limits, error
//! ```
//!
//! Imports point down. `context.rs` explains how a handler is written, and `call.rs` what a
//! transport must do.

mod admin;
mod assembly;
mod auth;
mod backup;
mod browse;
mod budget;
mod call;
mod call_id;
mod claims;
mod cluster;
mod context;
mod decoding;
mod dispatch;
mod election;
mod error;
mod guard;
mod health;
mod jwt;
mod kv;
mod large_txn;
mod lease;
mod limits;
mod loans;
mod lock;
mod maintenance;
mod mesh;
mod methods;
mod native;
mod overview;
mod pages;
mod password;
pub mod pipeline;
mod queue;
mod range;
mod range_stream;
mod record;
mod reflection;
mod relay;
mod response;
mod shard;
mod token;
mod top;
mod turns;
mod txn_admission;
mod watch;
mod watchers;

pub use crate::backup::ETCD_VERSION;
pub use budget::{Budget, Permit};
pub use call::{Head, Input, Output};
pub use call_id::SERVICE_EXECUTOR;
pub use context::CallId;
pub use dispatch::{Action, Config, Service};
pub use error::{Api, Code, Error, Outcome, Status};
pub use health::Probe;
pub use jwt::{Bearer, Jwt};
pub use limits::Limits;
pub use loans::{Batch, Loan, Relayed, Returned};
pub use mesh::{Message, ShardRead};
pub use methods::{Access, Method, Mode, Request, Response, Right, Row, Shape};
pub use pages::Page;
pub use password::{Job, JobResult};
pub use range::RangePart;
pub use record::{Occasion, Operation, Record, Source, Span, Subject, Times, Verdict};
pub use response::{
    Encode, Fragment, KeyValues, Parted, Prefix, Several, SmallRange, Values, WatchPart,
};
pub use shard::{Shard, ShardAction};
pub use token::{Credential, Token};
pub use watchers::WatchCounts;

pub use crate::store::TxnLimits;

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
