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
    /// Asks the service to admit a batch of gets.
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
    /// Returns the results of grouped writes to the executor that has their connections.
    Written(WriteResults),
    /// Updates the receiver's copy of the keys with these versions. They may include only a part of
    /// the last revision.
    Changes(Vec<Version>),
    /// Empties the receiver's shard, because the store was cleared.
    Clear,
    /// Reports to the service that a worker has processed more changes and gets, so that the
    /// service can tell whether that worker is behind.
    Processed {
        /// The executor that sends this report.
        owner: usize,
        /// The number of changes and gets processed since the previous report.
        keys: usize,
    },
    /// Offloads a watch stream to the receiver, which sends its events from now on.
    Lend(CallId, OffloadedWatchers),
    /// Passes the next events to a worker that has offloaded watch streams.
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
