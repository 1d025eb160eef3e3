//! The traits through which a call reads its request body and sends its response. HTTP/1 and HTTP/2
//! both implement them.

use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Response};

use crate::service::Error;

/// The reason why a call ends without success.
#[derive(Debug)]
pub(super) enum AbortReason {
    Failed(Error),
    /// The client cancelled the call or disconnected, so no status can be sent.
    ClientGone,
}

impl From<Error> for AbortReason {
    fn from(error: Error) -> AbortReason {
        AbortReason::Failed(error)
    }
}

/// The body of a request, with flow control. A correct client sends at most one window of bytes
/// beyond those that were passed to [`RequestBody::release`].
pub(super) trait RequestBody {
    /// Returns the next bytes, or `None` at the end.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, AbortReason>>>;

    /// Returns true if it is known that no further bytes follow.
    fn is_end(&self) -> bool;

    /// Reports that `bytes` of the body were consumed, so that flow control lets the client send as
    /// many more. The client may also send `ahead_bytes` beyond its normal window, which saves
    /// round trips for a large message.
    fn release(&mut self, bytes: usize, ahead_bytes: usize);
}

/// Says whether a body follows the headers of a response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyPresence {
    Follows,
    /// The headers are the complete response.
    Absent,
}

/// Sends one response.
pub(super) trait HttpResponder: Sized {
    type Body: RequestBody;

    /// Makes `poll_send` put each gRPC message in its own DATA frame. The default does nothing,
    /// because HTTP/1 carries no gRPC.
    fn frame_each_message(&mut self) {}

    /// Queues the response headers.
    fn begin(&mut self, head: Response<()>, body: BodyPresence) -> Result<(), AbortReason>;

    /// Returns true if the client's flow-control window allows sending `bytes` now.
    fn has_window_for(&mut self, bytes: usize) -> bool;

    /// Sends the start of `chunk` as the client's window allows, and advances `chunk` by at least
    /// one byte when it returns `Ready`. The caller must call it again until `chunk` is empty.
    /// HTTP/1 still sends all of `chunk` as one HTTP chunk.
    fn poll_send(
        &mut self,
        chunk: &mut Bytes,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>>;

    /// Ends the response with `last` and the trailers. `last` is queued without waiting for window,
    /// so it must be small.
    fn end(self, last: Bytes, trailers: Option<HeaderMap>) -> Result<(), AbortReason>;

    /// Discards the queued bytes, and resets the stream or closes the connection, so that the
    /// client sees that the response is incomplete.
    fn abort(self);

    /// Returns true if the client has cancelled this request. Its connection may stay open.
    fn is_cancelled(&mut self, cx: &mut Context<'_>) -> bool;

    /// Sends a whole response that is small or static.
    fn reply(mut self, response: Response<Bytes>) -> Result<(), AbortReason> {
        let (head, body) = response.into_parts();
        let presence = if body.is_empty() { BodyPresence::Absent } else { BodyPresence::Follows };
        self.begin(Response::from_parts(head, ()), presence)?;
        if body.is_empty() { Ok(()) } else { self.end(body, None) }
    }
}
