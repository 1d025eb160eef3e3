//! Defines the messages between the service and the other executors.
//!
//! Those of one sender arrive in order. So a read follows the changes that it must see, and no event
//! follows the recall of a stream that has lost a right.

use std::sync::Arc;

use super::gets::{Gets, Group};
use super::writes::{WriteGroup, WriteResults};
use crate::service::call::{Input, Output};
use crate::service::call_id::CallId;
use crate::service::loans::{Batch, Loan, Relayed, Returned};
use crate::store::Version;

/// A message between executors.
#[derive(Debug)]
pub enum Message {
    /// An event of a call, for the service.
    Input(CallId, Input),
    /// An event of a call, for the executor of its connection.
    Output(CallId, Output),
    /// A batch of gets, for the service.
    Gets(Gets),
    /// Gets for the owner of their keys.
    LookUp(Group),
    /// Gets with their results, for the executor of their connections.
    Found(Group),
    /// Gets that the service must answer as ordinary calls.
    Reopen(Group),
    /// A group of writes, for the service.
    Writes(Box<WriteGroup>),
    /// Results of such writes, for the executor of their connections.
    Written(WriteResults),
    /// Changes to the receiver's shard. They may end within a revision.
    Changes(Vec<Version>),
    /// The receiver's shard is empty now.
    Clear,
    /// An owner has handled further changes and gets.
    Handled {
        /// The sender.
        owner: usize,
        /// The number of changes and gets.
        keys: usize,
    },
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
