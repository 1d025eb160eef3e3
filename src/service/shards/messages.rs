//! Defines the messages between the service and the other executors (threads).
//!
//! The *service* runs on the first executor, and has the store. The other executors are *workers*,
//! which have client connections. A worker is also the *owner* of some keys, and keeps a copy of
//! them in its *shard* to look up gets (reads of one key). Workers send gets in *batches* and small
//! writes in *groups*, which the service *admits* (checks and accepts) as a whole. An *ordinary
//! call* is a request that the service handles alone. A watch stream is *offloaded* while its
//! worker sends its events, until the service *recalls* it or the worker returns it.
//!
//! The messages from one executor to another arrive in order. So a get arrives after the changes
//! that it must see. Likewise, once a watch stream is recalled because it has lost a permission, no
//! later event reaches it on the worker.

use std::sync::Arc;

use super::gets::{GetBatch, ShardGets};
use super::writes::{WriteGroup, WriteResults};
use crate::service::call::{CallInput, CallOutput};
use crate::service::call_id::CallId;
use crate::service::offload::{OffloadedWatchers, RelayBatch, RelayReport, ReturnedStream};
use crate::store::Version;

/// A message between executors.
#[derive(Debug)]
pub enum ExecutorMessage {
    /// Passes an event of a call from its transport to the service.
    Input(CallId, CallInput),
    /// Passes an output of the service to the executor that has the call's connection.
    Output(CallId, CallOutput),
    /// Asks the service, on the store's thread, to authenticate a batch of single-key reads, wait
    /// for one read index if they need it, and have their keys looked up.
    Gets(GetBatch),
    /// Asks the executor that has a copy of the keys to look up these gets, which have passed the
    /// service's checks.
    LookUp(ShardGets),
    /// Returns looked-up gets to the executor that has their connections.
    Found(ShardGets),
    /// Asks the service to handle each of these gets as a separate call, because its key is
    /// forbidden or its value is too large for the worker.
    Reopen(ShardGets),
    /// Asks the service to admit and propose a group of writes.
    Writes(Box<WriteGroup>),
    /// Returns the results of small writes that were proposed together to the thread that has their
    /// connections, which builds the responses.
    Written(WriteResults),
    /// Passes new versions to the thread that keeps a copy of these keys to serve single-key reads.
    /// A large revision is split over several messages, so the last revision may be incomplete.
    Changes(Vec<Version>),
    /// Tells the receiving thread to drop its copy of the keys, because the store has dropped all
    /// its keys, for example to load a snapshot.
    Clear,
    /// Reports to the service that a worker has processed more changes and gets, so that the
    /// service can tell whether that worker is behind.
    Processed {
        /// The executor that sends this report.
        owner: usize,
        /// The number of changes and gets processed since the previous report.
        keys: usize,
    },
    /// Hands a watch stream to the thread that has its connection. That thread builds the stream's
    /// responses from now on, which saves the store's thread that work.
    Lend(CallId, OffloadedWatchers),
    /// Forwards the store's next events to a thread that has taken over watch streams. That thread
    /// matches them against its watches.
    Events(Arc<RelayBatch>),
    /// Asks a worker to return an offloaded watch stream, unless it has already done so.
    Recall(CallId),
    /// Returns an offloaded watch stream to the service, which sends its events from now on.
    Return(CallId, ReturnedStream),
    /// Reports to the service how far a worker's offloaded watch streams have got.
    RelayProgress(RelayReport),
    /// Reports that the last connection of a stopping worker has ended.
    Drained,
}
