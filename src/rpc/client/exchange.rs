//! A request and its response, in either version of HTTP.

use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Response};

use crate::service::Error;

/// The reason why a call ends without success.
#[derive(Debug)]
pub(super) enum Abort {
    Failed(Error),
    /// The client cancelled the call or disconnected, so no status can be sent.
    Gone,
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        Abort::Failed(error)
    }
}

/// The body of a request. A correct client sends one window of bytes that are not released.
pub(super) trait RequestBody {
    /// Returns the next bytes, or `None` at the end.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Abort>>>;

    /// Returns true if it is known that no further bytes follow.
    fn is_end(&self) -> bool;

    /// Lets the client send this many further bytes, and `ahead_bytes` beyond its window.
    fn release(&mut self, bytes: usize, ahead_bytes: usize);
}

/// Sends one response.
pub(super) trait Responder: Sized {
    type Body: RequestBody;

    /// Gives each gRPC message that `poll_send` gets its own frame. HTTP/1 carries no gRPC.
    fn frame_each_message(&mut self) {}

    /// Queues the head. With `is_end`, that is the whole response.
    fn begin(&mut self, head: Response<()>, is_end: bool) -> Result<(), Abort>;

    /// Returns true if the client's window admits this many bytes now.
    fn admits(&mut self, bytes: usize) -> bool;

    /// Removes at least one byte from `chunk`, as the client makes room. The caller passes the rest
    /// until none is left. HTTP/1 sends it all as one chunk.
    fn poll_send(&mut self, chunk: &mut Bytes, cx: &mut Context<'_>) -> Poll<Result<(), Abort>>;

    /// Ends the response with a few bytes, which do not wait for room.
    fn end(self, last: Bytes, trailers: Option<HeaderMap>) -> Result<(), Abort>;

    /// Drops what is queued, and shows the client that the response is incomplete.
    fn abort(self);

    /// Returns true if the client has cancelled this request. Its connection may stay open.
    fn is_cancelled(&mut self, cx: &mut Context<'_>) -> bool;

    /// Sends a whole response that is small or static.
    fn reply(mut self, response: Response<Bytes>) -> Result<(), Abort> {
        let (head, body) = response.into_parts();
        self.begin(Response::from_parts(head, ()), body.is_empty())?;
        if body.is_empty() { Ok(()) } else { self.end(body, None) }
    }
}
