//! Implements the client API: what each call does, who may make it, and which resources it may use.
//!
//! The service is a pure state machine that owns the replica (Raft, the store and the membership).
//! The server and the simulator pass it the same inputs. It has no task, timer or lock.
//!
//! A *call* is one request with its responses, or one stream. A *transport* (gRPC or HTTP) has the
//! connection, and passes the call to the service. The service runs on the first *executor*
//! (thread), and the other executors take some work off it.
//!
//! ```text
//!   dispatch      runs the calls and their waits                    call, denial, guard, slots
//!   shards        the work of the other executors: gets, small writes and events
//!   health_pages  the checks of /health, /livez and /readyz
//!   key_call      maps /kv/KEY and its preconditions to one call    key_query
//!   record        describes ended calls, for the logs and for `mokv top`
//!   pipeline      encodes the messages of a stream that carries many unary calls
//!   methods       one row for each method                           decoding
//!   handlers      one function for each method
//!   context       the waits of a handler, and streams               response, watchers, offload, claims
//!   auth          passwords and tokens
//!   error         every failure, and how clients see it; `reasons` lists them for the manual
//!   user_agent    the clients that need special handling
//!   admission     limits, budgets and fair queues
//! ```
//!
//! A module imports only those below it in this list. The right column names the helper modules of
//! a layer, and all layers may use `call_id`. `context.rs` explains how to write a handler, and
//! `call.rs` what a transport must do.

mod admission;
mod auth;
mod call;
mod call_id;
mod claims;
mod context;
mod decoding;
mod denial;
mod dispatch;
mod error;
mod guard;
mod handlers;
mod health_pages;
mod key_call;
mod key_query;
mod methods;
mod offload;
pub mod pipeline;
mod reasons;
mod record;
mod response;
mod shards;
mod slots;
mod user_agent;
mod watchers;

pub use admission::budget::{BudgetPermit, FairBudget};
pub use admission::limits::ClientLimits;
pub use auth::jwt::{JwtClaims, JwtKeys};
pub use auth::login::BasicLogin;
pub use auth::password::{AuthJob, AuthJobResult};
pub use auth::token::{CallerCredential, SimpleToken};
pub use call::{CallEnvelope, CallHead, CallInput, CallOutput};
pub use call_id::SERVICE_EXECUTOR;
pub use context::CallId;
pub use dispatch::{ClientService, ServiceAction, ServiceConfig};
pub use error::{
    ApiFamily, Error, ErrorStatus, GrpcCode, OverloadCause, PrefixQuotaError, WriteOutcome,
};
pub use handlers::health::HealthProbe;
pub use handlers::key_list::KeyItems;
pub use handlers::range::RangeChunk;
pub use health_pages::HealthPage;
pub use key_call::{KeyCall, KeyPage, KeyReply, KeyResult};
pub use key_query::KeyVerb;
pub use methods::{
    AccessLevel, CallShape, Method, MethodMode, MethodProperties, Request, RequiredPermission,
    Response,
};
pub use offload::{OffloadedWatchers, RelayBatch, RelayReport, ReturnedStream};
pub use record::{
    CallOutcome, CallRecord, CallSubject, CallTimes, ClientIdentity, KeySpan, LogReason,
    SpanOperation,
};
pub use response::{
    EncodeResponse, GetResponses, KeyValues, MessageChunk, MessageFragment, ResponseBatch,
    SmallRange, WatchChunk, WritePrefixFn,
};
pub use shards::gets::{GetBatch, ShardGets};
pub use shards::layout::ExecutorLayout;
pub use shards::messages::ExecutorMessage;
pub use shards::shard::{ShardAction, WorkerShard};
pub use shards::writes::{WriteGroup, WriteResults};
pub use user_agent::{ClientQuirk, UserAgent};
pub use watchers::WatchCounts;

pub use crate::backup::ETCD_VERSION;
pub use crate::store::TxnLimits;

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
