//! The state of one open call in each of its stages: receiving the request, waiting for the
//! service, and sending the response. `calls/mod.rs` moves calls between the stages.
//!
//! A call is one request with its responses, and the service is the layer that executes it.

use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use super::body::BodyReader;
use super::codec::BodyCodec;
use super::exchange::HttpResponder;
use super::port::RemoteClient;
use super::route::CallOptions;
use super::streaming::StreamingResponse;
use crate::service::{CallHead, CallId, ClientIdentity, HealthPage};

/// The state that an open call has in every stage.
pub(super) struct OpenCall {
    /// The number that identifies the call within its connection.
    pub(super) token: u64,
    pub(super) options: CallOptions,
    pub(super) source: Arc<ClientIdentity>,
    pub(super) started_at: Instant,
    pub(super) deadline: Option<Instant>,
    /// The id by which the service refers to the call. `None` until the request is passed to the
    /// service.
    pub(super) id: Option<CallId>,
    /// For a request to a health endpoint such as `/readyz`: its checks and their results so far.
    /// The checks run one at a time, and this is `Some` while one is running.
    pub(super) page: Option<Box<HealthPage>>,
}

impl OpenCall {
    /// Returns the metadata with which the call is executed, such as the client's address, its
    /// credential and the remaining timeout. `request_bytes` is the size of the request that was
    /// read.
    pub(super) fn head(
        &self,
        remote: &RemoteClient,
        request_bytes: usize,
        now: Instant,
    ) -> CallHead {
        let ms_between = |from: Instant, to: Instant| {
            if from == to { 0 } else { (to - from).as_millis() as u64 }
        };
        CallHead {
            client: remote.origin,
            access: remote.access,
            credential: self.options.credential.clone(),
            timeout_ms: self.deadline.map(|deadline| ms_between(now, deadline)),
            requires_leader: self.options.requires_leader,
            copies_values: self.options.codec == BodyCodec::Json,
            is_pipelined: self.options.is_pipelined,
            backup_format: self.options.backup_format,
            identity: Some(Arc::clone(&self.source)),
            request_bytes: request_bytes as u32,
            // `request_ms` is the time that the request took to arrive. A health endpoint such as
            // `/readyz` submits its checks one after another, so its elapsed time is that of
            // earlier checks, and must not count.
            request_ms: if self.page.is_some() {
                0
            } else {
                ms_between(self.started_at, now) as u32
            },
        }
    }
}

/// A call whose request is incomplete, or waits until the memory budget for large requests has
/// room.
pub(super) struct ReceivingCall<R: HttpResponder> {
    pub(super) call: OpenCall,
    pub(super) body: BodyReader<R::Body>,
    pub(super) responder: R,
}

/// A call that waits for the first output of the service.
pub(super) struct WaitingCall<R> {
    pub(super) call: OpenCall,
    pub(super) responder: R,
}

/// A call whose response cannot be sent at once: a stream, a large message, or a response to a slow
/// client.
pub(super) struct SendingCall<R: HttpResponder> {
    pub(super) call: OpenCall,
    pub(super) streaming: StreamingResponse<R>,
    /// Marks this call as ready to make progress, and wakes the connection.
    pub(super) waker: Waker,
}

impl<R: HttpResponder> SendingCall<R> {
    /// Returns the reader of the client's messages. Panics unless the call is a bidirectional
    /// stream.
    pub(super) fn requests(&mut self) -> &mut BodyReader<R::Body> {
        self.streaming.requests.as_mut().expect("it is a two-way stream")
    }
}
