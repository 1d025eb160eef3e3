//! Tells a slow response from a silent member.
//!
//! A time limit on a whole response would fail every large one on a slow link, and each retry would start over.
//! So each try gets a [`Channel`] of its own, which records when the bytes of its responses arrive. The limit of a
//! try then counts only the time in which nothing has arrived.
//!
//! Other streams of the connection do not count. A member that is cut off from its cluster answers no read, but
//! may still send the responses of a watch.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::time::{Instant, timeout_at};
use tonic::codegen::http::{Request, Response};
use tonic::transport;
use tower::Service;

/// The size from which a request may need seconds on a slow link.
const LARGE_REQUEST_BYTES: usize = 64 << 10;
const REMEDY: &str = "on a slow link, raise the time limit (--timeout)";

/// The time limits of one try.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeLimits {
    /// The longest time in which nothing arrives.
    pub(crate) silence: Duration,
    /// The end of the whole call, whatever arrives. The server is told this deadline.
    pub(crate) deadline: Instant,
}

impl TimeLimits {
    /// Returns the limits of a try that may be silent until `deadline`.
    pub(crate) fn until(deadline: Instant) -> TimeLimits {
        TimeLimits { silence: deadline.saturating_duration_since(Instant::now()), deadline }
    }

    /// Returns the time at which the try ends, unless something arrives after `since`.
    pub(crate) fn end(&self, since: Instant) -> Instant {
        self.deadline.min(since + self.silence)
    }
}

/// The progress of the requests of one try. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transfer(Arc<Mutex<Progress>>);

#[derive(Debug, Default)]
struct Progress {
    last_arrival: Option<Instant>,
    /// The body of a response has begun, and has not ended.
    is_receiving: bool,
    request_bytes: usize,
}

impl Transfer {
    /// Waits for `future`. Returns `None` once one of the limits is reached.
    pub(crate) async fn within<F: Future>(
        &self,
        limits: TimeLimits,
        future: F,
    ) -> Option<F::Output> {
        self.wait(|since| limits.end(since), future).await
    }

    /// Waits for `future`. Returns `None` once nothing has arrived for `silence`.
    pub(crate) async fn unless_silent<F: Future>(
        &self,
        silence: Duration,
        future: F,
    ) -> Option<F::Output> {
        self.wait(|since| since + silence, future).await
    }

    async fn wait<F: Future>(
        &self,
        end_after: impl Fn(Instant) -> Instant,
        future: F,
    ) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut end = end_after(Instant::now());
        loop {
            if let Ok(output) = timeout_at(end, &mut future).await {
                return Some(output);
            }

            let later_end = end_after(self.lock().last_arrival?);
            if later_end <= end {
                return None;
            }
            end = later_end;
        }
    }

    /// Records the size of the request, for [`Transfer::explain_timeout`].
    pub(crate) fn set_request_bytes(&self, bytes: usize) {
        self.lock().request_bytes = bytes;
    }

    /// Returns the cause and the remedy of a timeout, if the size of a message may have caused it. A response that has
    /// paused for `silence` no longer counts as arriving.
    pub(crate) fn explain_timeout(&self, addr: &str, silence: Duration) -> Option<String> {
        let progress = self.lock();
        let is_recent = progress.last_arrival.is_some_and(|arrival| arrival.elapsed() < silence);
        if progress.is_receiving && is_recent {
            return Some(format!("the response of {addr} was still arriving; {REMEDY}"));
        }

        let bytes = progress.request_bytes;
        (bytes >= LARGE_REQUEST_BYTES)
            .then(|| format!("{addr} did not answer a request of {bytes} bytes; {REMEDY}"))
    }

    fn record_arrival(&self, is_receiving: bool) {
        let mut progress = self.lock();
        progress.last_arrival = Some(Instant::now());
        progress.is_receiving = is_receiving;
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().expect("no code panics while it holds a transfer's lock")
    }
}

/// A connection as one try uses it. Clones record their responses in the same [`Transfer`].
#[derive(Clone, Debug)]
pub(crate) struct Channel {
    connection: transport::Channel,
    pub(crate) transfer: Transfer,
}

impl Channel {
    pub(crate) fn new(connection: transport::Channel) -> Channel {
        Channel { connection, transfer: Transfer::default() }
    }

    /// Returns a channel on the same connection, whose responses do not count for this one.
    pub(crate) fn separate(&self) -> Channel {
        Channel::new(self.connection.clone())
    }
}

impl Service<Request<tonic::body::Body>> for Channel {
    type Response = Response<Recorded<tonic::body::Body>>;
    type Error = transport::Error;
    type Future = Recorded<transport::channel::ResponseFuture>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.connection.poll_ready(cx)
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        Recorded { inner: self.connection.call(request), transfer: self.transfer.clone() }
    }
}

/// The future or the body of a response, which records each arrival.
#[derive(Debug)]
pub(crate) struct Recorded<T> {
    inner: T,
    transfer: Transfer,
}

impl Future for Recorded<transport::channel::ResponseFuture> {
    type Output = Result<Response<Recorded<tonic::body::Body>>, transport::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.inner).poll(cx))?;
        self.transfer.record_arrival(false);
        Poll::Ready(Ok(response.map(|inner| Recorded { inner, transfer: self.transfer.clone() })))
    }
}

impl Body for Recorded<tonic::body::Body> {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            self.transfer.record_arrival(frame.is_data());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

#[cfg(test)]
mod tests;
