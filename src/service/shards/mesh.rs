//! Defines the messages between the service and the other executors.
//!
//! Those of one sender arrive in order. So a read follows the changes that it must see, and no event
//! follows the recall of a stream that has lost a right.

use std::sync::Arc;

use crate::proto::etcdserverpb::ResponseHeader;
use crate::service::call::{Head, Input, Output};
use crate::service::call_id::CallId;
use crate::service::loans::{Batch, Loan, Relayed, Returned};
use crate::service::methods::{Request, Response};
use crate::store::Version;

/// A message between executors.
#[derive(Debug)]
pub enum Message {
    /// An event of a call, for the service.
    Input(CallId, Input),
    /// An event of a call, for the executor of its connection.
    Output(CallId, Output),
    /// A read for the receiver's part of the store, or one that returns to the service.
    Read(ShardRead),
    /// The large response to a read, for the executor of its connection, which accounts for it.
    Large(Box<(ShardRead, Response)>),
    /// Changes to the receiver's part of the store. A large delete has millions, of 8 bytes each.
    Changes(Vec<Version>),
    /// The receiver's part of the store is empty now.
    Clear,
    /// True if the receiver may answer stale reads without the service.
    AnswerStaleReads(bool),
    /// The receiver sends the events of this stream from now on.
    Lend(CallId, Loan),
    /// The next events, for the streams that the receiver has.
    Events(Arc<Batch>),
    /// The receiver returns this stream, unless it has done so.
    Recall(CallId),
    /// The service sends the events of this stream again.
    Return(CallId, Returned),
    /// The progress of the streams that an executor has.
    Relayed(Relayed),
    /// The last connection of a stopping worker has ended.
    Drained,
}

/// A call that a shard may answer.
#[derive(Debug)]
pub struct ShardRead {
    /// The call.
    pub id: CallId,
    /// Its caller and options.
    pub head: Head,
    /// Its request, which reads one key.
    pub request: Request,
    /// The state of the store after the changes that the shard gets before this read. If it is there,
    /// the service has checked the caller's rights as of that state.
    pub header: Option<ResponseHeader>,
}
