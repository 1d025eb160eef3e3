//! Streamed responses, read message by message.

use bytes::Bytes;
use tonic::Streaming;

use crate::failure::{Error, Failure, Intent};
use crate::options::Options;
use crate::proto::api::GetResponse;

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
pub struct List(pub(crate) Messages<GetResponse>);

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
pub(crate) struct Messages<M> {
    pub(crate) addr: String,
    options: Options,
    pub(crate) first: Option<M>,
    stream: Option<Streaming<M>>,
}

impl<M> Messages<M> {
    /// Waits for the first message, so that a failure before it can be retried on another member.
    pub(crate) async fn start(
        addr: String,
        options: Options,
        mut stream: Streaming<M>,
    ) -> Result<Messages<M>, tonic::Status> {
        let first = stream.message().await?;
        let stream = first.is_some().then_some(stream);
        Ok(Messages { addr, options, first, stream })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<M>, Error> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        let Some(stream) = &mut self.stream else { return Ok(None) };
        let failure = match tokio::time::timeout(self.options.timeout, stream.message()).await {
            Ok(Ok(Some(message))) => return Ok(Some(message)),
            Ok(Ok(None)) => {
                self.stream = None;
                return Ok(None);
            }
            Ok(Err(status)) => Failure::judge(&self.addr, &status),
            Err(_elapsed) => Failure::timed_out(&self.addr),
        };
        self.stream = None;
        Err(failure.into_error(Intent::Read))
    }
}
