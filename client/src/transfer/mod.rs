//! Implements the idle timeout of a call, which distinguishes a slow response from an unresponsive
//! member.
//!
//! A timeout on the whole response would fail every large response on a slow link, and each retry
//! would start over. So each attempt gets its own [`MonitoredChannel`], which records when the
//! bytes of its responses arrive. The attempt's timeout then counts only the time in which nothing
//! has arrived.
//!
//! Traffic on the connection's other streams does not reset the timeout. A member that is
//! partitioned from its cluster serves no read, but may still send the responses of a watch.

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

/// A request of at least this size may need seconds on a slow link, so its timeout error suggests a
/// longer timeout.
const LARGE_REQUEST_BYTES: usize = 64 << 10;
const REMEDY: &str = "on a slow link, raise the time limit (--timeout)";

/// The timeouts of one attempt of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptTimeouts {
    /// The attempt fails if nothing arrives for this long.
    pub(crate) idle_timeout: Duration,
    /// The deadline of the whole call, which applies even while data is arriving. It is also sent
    /// to the server.
    pub(crate) deadline: Instant,
}

impl AttemptTimeouts {
    /// Returns timeouts that end the attempt only at `deadline`, with no shorter idle timeout.
    pub(crate) fn until(deadline: Instant) -> AttemptTimeouts {
        AttemptTimeouts {
            idle_timeout: deadline.saturating_duration_since(Instant::now()),
            deadline,
        }
    }

    /// Returns the time at which the attempt times out, if nothing arrives after `since`.
    pub(crate) fn end(&self, since: Instant) -> Instant {
        self.deadline.min(since + self.idle_timeout)
    }
}

/// Records when the responses of one attempt last delivered data. Clones share the record.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransferMonitor(Arc<Mutex<TransferProgress>>);

#[derive(Debug, Default)]
struct TransferProgress {
    last_arrival: Option<Instant>,
    /// True if the body of a response has begun, and has not ended.
    is_receiving: bool,
    request_bytes: usize,
}

impl TransferMonitor {
    /// Waits for `future`. Returns `None` once one of the timeouts expires.
    pub(crate) async fn with_timeouts<F: Future>(
        &self,
        limits: AttemptTimeouts,
        future: F,
    ) -> Option<F::Output> {
        self.wait(|since| limits.end(since), future).await
    }

    /// Waits for `future`. Returns `None` once nothing has arrived for `idle_timeout`.
    pub(crate) async fn with_idle_timeout<F: Future>(
        &self,
        idle_timeout: Duration,
        future: F,
    ) -> Option<F::Output> {
        self.wait(|since| since + idle_timeout, future).await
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

            // The timer has expired. If data has arrived since it was set, extend it from the last
            // arrival.
            let later_end = end_after(self.lock().last_arrival?);
            if later_end <= end {
                return None;
            }
            end = later_end;
        }
    }

    /// Records the size of the request, for [`TransferMonitor::explain_timeout`].
    pub(crate) fn set_request_bytes(&self, bytes: usize) {
        self.lock().request_bytes = bytes;
    }

    /// Returns an error message with advice, if a large request or response may have caused a
    /// timeout. A response counts as still arriving only if its last bytes came within
    /// `idle_timeout`.
    pub(crate) fn explain_timeout(&self, addr: &str, idle_timeout: Duration) -> Option<String> {
        let progress = self.lock();
        let is_recent =
            progress.last_arrival.is_some_and(|arrival| arrival.elapsed() < idle_timeout);
        if progress.is_receiving && is_recent {
            return Some(format!("the response of {addr} was still arriving; {REMEDY}"));
        }

        let bytes = progress.request_bytes;
        (bytes >= LARGE_REQUEST_BYTES)
            .then(|| format!("{addr} did not answer a request of {bytes} bytes; {REMEDY}"))
    }

    fn record_arrival(&self, kind: ArrivalKind) {
        let mut progress = self.lock();
        progress.last_arrival = Some(Instant::now());
        progress.is_receiving = kind == ArrivalKind::Data;
    }

    fn lock(&self) -> MutexGuard<'_, TransferProgress> {
        self.0.lock().expect("no code panics while it holds a transfer's lock")
    }
}

/// The part of a response that has arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ArrivalKind {
    /// The headers or the trailers.
    Metadata,
    Data,
}

/// A gRPC channel for one attempt, which records the arrival of response data. Clones record in the
/// same [`TransferMonitor`].
#[derive(Clone, Debug)]
pub(crate) struct MonitoredChannel {
    connection: transport::Channel,
    pub(crate) transfer: TransferMonitor,
}

impl MonitoredChannel {
    pub(crate) fn new(connection: transport::Channel) -> MonitoredChannel {
        MonitoredChannel { connection, transfer: TransferMonitor::default() }
    }

    /// Returns a channel on the same connection with its own record, so that its responses do not
    /// reset this channel's idle timeout.
    pub(crate) fn separate(&self) -> MonitoredChannel {
        MonitoredChannel::new(self.connection.clone())
    }
}

impl Service<Request<tonic::body::Body>> for MonitoredChannel {
    type Response = Response<MonitoredResponse<tonic::body::Body>>;
    type Error = transport::Error;
    type Future = MonitoredResponse<transport::channel::ResponseFuture>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.connection.poll_ready(cx)
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        MonitoredResponse { inner: self.connection.call(request), transfer: self.transfer.clone() }
    }
}

/// Wraps the future or the body of a response, and records each arrival of data.
#[derive(Debug)]
pub(crate) struct MonitoredResponse<T> {
    inner: T,
    transfer: TransferMonitor,
}

impl Future for MonitoredResponse<transport::channel::ResponseFuture> {
    type Output = Result<Response<MonitoredResponse<tonic::body::Body>>, transport::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.inner).poll(cx))?;
        self.transfer.record_arrival(ArrivalKind::Metadata);
        Poll::Ready(Ok(
            response.map(|inner| MonitoredResponse { inner, transfer: self.transfer.clone() })
        ))
    }
}

impl Body for MonitoredResponse<tonic::body::Body> {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            let kind = if frame.is_data() { ArrivalKind::Data } else { ArrivalKind::Metadata };
            self.transfer.record_arrival(kind);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

#[cfg(test)]
mod tests;
