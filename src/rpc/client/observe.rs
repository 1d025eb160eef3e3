//! The interface through which the server reports calls and connections to the metrics.
//!
//! ```text
//!  a call's head is read ── accepted ──> call_began ──> ... ──> call_ended, exactly once
//!                      └─── refused ───> call_refused
//! ```

use std::time::Duration;

use strum::VariantArray;

use crate::service::{Code, Error, Method, Response, Source};

/// Counts connections and calls. Each executor has one. It is called for every call, so it must be
/// cheap.
pub trait Observer: 'static {
    /// Notes a change of the number of open connections.
    fn connections_changed(&self, change: i64);

    /// Notes that a call was accepted.
    fn call_began(&self, method: Method);

    /// Notes that the call came in a pipeline.
    fn call_pipelined(&self) {}

    /// Notes messages of the client in a two-way stream.
    fn stream_received(&self, _method: Method, _messages: usize) {}

    /// Notes a response that is not sent in one step with the end of its call.
    fn stream_responded(&self, _method: Method, _response: &Response) {}

    /// Notes the result of a request of `/health`.
    fn health_checked(&self, _is_healthy: bool) {}

    /// Notes the bytes of requests and of responses.
    fn moved(&self, _received_bytes: usize, _sent_bytes: usize) {}

    /// Notes the error with which a call is about to end.
    fn call_failed(&self, _method: Method, _source: &Source, _error: &Error) {}

    /// Notes that a call ended, `took` after its head was read: its response was handed to HTTP,
    /// or its client had cancelled it or disconnected.
    fn call_ended(&self, method: Method, end: CallEnd, took: Duration);

    /// Notes that a call was refused because of its head: its method, its encoding or a header is
    /// not supported, or a web page sent it.
    fn call_refused(&self);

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
    Failed(Code),
    /// The client cancelled the call or disconnected.
    Cancelled,
}

impl CallEnd {
    /// Returns every possible value, the most frequent first.
    pub fn all() -> impl Iterator<Item = CallEnd> {
        let failures = Code::VARIANTS.iter().map(|code| CallEnd::Failed(*code));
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
