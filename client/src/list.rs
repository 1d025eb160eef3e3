//! Reads streamed responses, such as lists and backups, one message at a time and with an idle
//! timeout.

use std::time::Duration;

use bytes::Bytes;
use tonic::Streaming;

use crate::failure::{AttemptFailure, CallKind, Error};
use crate::options::Options;
use crate::proto::api::GetResponse;
use crate::request::CallAttempt;
use crate::transfer::TransferMonitor;

/// One key of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: String,
    /// Its value.
    pub value: Bytes,
    /// The revision of the write that set the value.
    pub revision: u64,
}

/// All keys as they were at one position of the log, in no particular order.
///
/// The server sends no faster than [`List::next`] is called. Dropping the list cancels it.
#[derive(Debug)]
pub struct List(pub(crate) MessageStream<GetResponse>);

impl List {
    /// Returns the next item, or `None` after the last.
    ///
    /// # Errors
    /// When the stream broke or stalled. The items so far are correct but incomplete.
    pub async fn next(&mut self) -> Result<Option<Item>, Error> {
        let item = |message: GetResponse| Item {
            key: message.key,
            value: message.value,
            revision: message.revision,
        };
        Ok(self.0.next().await?.map(item))
    }
}

/// The messages of a streamed response.
#[derive(Debug)]
pub(crate) struct MessageStream<M> {
    pub(crate) addr: String,
    /// The idle timeout: the stream fails if no byte arrives for this long.
    timeout: Duration,
    transfer: TransferMonitor,
    pub(crate) first: Option<M>,
    stream: Option<Streaming<M>>,
}

impl<M> MessageStream<M> {
    /// Waits for the first message, so that a failure before it can be retried on another member.
    pub(crate) async fn start(
        attempt: CallAttempt,
        options: &Options,
        mut stream: Streaming<M>,
    ) -> Result<MessageStream<M>, tonic::Status> {
        let first = stream.message().await?;
        let stream = first.is_some().then_some(stream);
        let transfer = attempt.channel.transfer;
        Ok(MessageStream { addr: attempt.addr, timeout: options.timeout, transfer, first, stream })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<M>, Error> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        let Some(stream) = &mut self.stream else { return Ok(None) };
        let failure = match self.transfer.with_idle_timeout(self.timeout, stream.message()).await {
            Some(Ok(Some(message))) => return Ok(Some(message)),
            Some(Ok(None)) => {
                self.stream = None;
                return Ok(None);
            }
            Some(Err(status)) => AttemptFailure::from_status(&self.addr, &status),
            None => AttemptFailure::timed_out(&self.addr),
        };
        self.stream = None;
        Err(failure.into_error(CallKind::Read))
    }
}
