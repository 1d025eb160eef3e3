//! The interface through which the server reports calls and connections to the metrics.
//!
//! ```text
//!  request headers are read ── accepted ──> call_began ──> ... ──> call_ended, exactly once
//!                         └─── rejected ──> call_rejected
//! ```

use std::time::Duration;

use strum::VariantArray;

use crate::service::{ClientIdentity, Error, GrpcCode, Method, Response};

/// Receives the events of connections and calls, to update the metrics. Each executor has one
/// observer. Its methods run for every call, so they must be cheap.
pub trait CallObserver: 'static {
    /// Records that the number of open connections has changed by `change`.
    fn connections_changed(&self, change: i64);

    /// Records that a call was accepted.
    fn call_began(&self, method: Method);

    /// Records that the call that has just begun arrived inside a pipeline, a stream whose messages
    /// each carry many calls.
    fn call_pipelined(&self) {}

    /// Records that messages from the client arrived on a bidirectional stream.
    fn stream_received(&self, _method: Method, _messages: usize) {}

    /// Records a response that is queued for sending, such as a message of a stream. It is not
    /// called for a unary gRPC response that is sent at once.
    fn stream_responded(&self, _method: Method, _response: &Response) {}

    /// Records the result of a request for `/health`.
    fn health_checked(&self, _is_healthy: bool) {}

    /// Records the number of request bytes received and response bytes sent.
    fn bytes_transferred(&self, _received_bytes: usize, _sent_bytes: usize) {}

    /// Records the error with which a call is about to end.
    fn call_failed(&self, _method: Method, _source: &ClientIdentity, _error: &Error) {}

    /// Records that a call has ended: its response was passed to the HTTP layer, or its client
    /// cancelled it or disconnected. `duration` is the time since its request headers were read.
    fn call_ended(&self, method: Method, end: CallEnd, duration: Duration);

    /// Records that a request was rejected because of its headers: its method, its encoding or a
    /// header is not supported, or a foreign web page sent it.
    fn call_rejected(&self);

    /// Returns the metrics of the server in Prometheus' text format.
    fn metrics_text(&self) -> String {
        String::new()
    }
}

/// The result of a call, for the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallEnd {
    /// The call succeeded.
    Succeeded,
    /// The call failed with this status code.
    Failed(GrpcCode),
    /// The client cancelled the call or disconnected.
    Cancelled,
}

impl CallEnd {
    /// Returns every possible value, the most frequent first.
    pub fn all() -> impl Iterator<Item = CallEnd> {
        let failures = GrpcCode::VARIANTS.iter().map(|code| CallEnd::Failed(*code));
        [CallEnd::Succeeded, CallEnd::Cancelled].into_iter().chain(failures)
    }

    /// Returns the name of the gRPC status code that the client sees.
    #[must_use]
    pub fn code_name(self) -> &'static str {
        match self {
            CallEnd::Succeeded => "OK",
            CallEnd::Cancelled => "CANCELLED",
            CallEnd::Failed(code) => code.into(),
        }
    }
}
