//! Sends the successful responses of a connection's calls: at once if they fit the client's
//! flow-control window, and otherwise piece by piece, while the call is in
//! `ConnectionCalls::sending`.
//!
//! The responses arrive as outputs of the service, the layer that executes calls.

use std::task::{Context, Poll};

use bytes::Bytes;

use super::{ConnectionCalls, RESPONSE_BUFFER_BYTES};
use crate::rpc::client_port::backend::ServiceBackend;
use crate::rpc::client_port::body::BodyReader;
use crate::rpc::client_port::call::{OpenCall, SendingCall};
use crate::rpc::client_port::codec::{BodyCodec, ResponseEncoder};
use crate::rpc::client_port::exchange::{AbortReason, BodyPresence, HttpResponder};
use crate::rpc::client_port::grpc::framing::{PREFIX_BYTES, put_prefix};
use crate::rpc::client_port::grpc::{self, GrpcDialect};
use crate::rpc::client_port::observe::CallEnd;
use crate::rpc::client_port::response_writer::ResponseWriter;
use crate::rpc::client_port::streaming::{NextStep, StreamingResponse};
use crate::service::{CallInput, CallOutput, CallShape, EncodeResponse, Method, Response};

impl<B: ServiceBackend, R: HttpResponder> ConnectionCalls<B, R> {
    /// Starts a successful response. A unary gRPC response that fits the client's window, as most
    /// do, is sent at once. Any other response moves to `sending`.
    pub(super) fn respond(&mut self, call: OpenCall, mut responder: R, output: CallOutput) {
        let mut has_begun = false;
        if let CallOutput::End(Ok(Some(response))) | CallOutput::Last(response) = &output
            && matches!(call.options.codec, BodyCodec::Grpc { .. })
            && call.options.method.properties().shape == CallShape::Unary
        {
            if responder.begin(grpc::head(), BodyPresence::Follows).is_err() {
                return self.end(&call, CallEnd::Cancelled);
            }
            has_begun = true;

            let bytes = PREFIX_BYTES + response.len_bytes();
            if bytes <= self.writable_bytes && responder.has_window_for(bytes) {
                let trailers = grpc::success(call.options.method.properties().api);
                let sent = responder.end(self.encode_whole(response, bytes), Some(trailers));
                return self.end(&call, sent.map_or(CallEnd::Cancelled, |()| CallEnd::Succeeded));
            }
        }

        let mut sending = self.begin_sending(call, responder, None);
        sending.streaming.writer.has_sent_head = has_begun;
        self.queue_output(sending, output);
    }

    /// Encodes a response as one gRPC message. `bytes` is its size including the prefix.
    fn encode_whole(&mut self, response: &Response, bytes: usize) -> Bytes {
        self.count_transferred(bytes);
        if self.encode_buffer.capacity() < bytes {
            self.encode_buffer.reserve(bytes.max(RESPONSE_BUFFER_BYTES));
        }
        response.put(&mut self.encode_buffer, put_prefix);
        self.encode_buffer.split().freeze()
    }

    /// Creates the state for a response that is sent piece by piece, and schedules its first poll.
    /// `requests` reads the client's messages if the call is a bidirectional stream.
    pub(super) fn begin_sending(
        &self,
        call: OpenCall,
        responder: R,
        requests: Option<BodyReader<R::Body>>,
    ) -> Box<SendingCall<R>> {
        let encoder = call.options.encoder(&call.source, &self.port.limits);
        let streaming = StreamingResponse {
            is_head_deferred: matches!(encoder, ResponseEncoder::Grpc(GrpcDialect::Strict)),
            writer: ResponseWriter::new(responder, encoder),
            response: None,
            next_step: NextStep::Wait,
            requests,
            service_wants_messages: false,
            buffer_permit: self.budgets.buffer_bytes.permit(self.remote.origin),
        };
        let waker = self.ready.waker(call.token);
        waker.wake_by_ref();
        Box::new(SendingCall { call, streaming, waker })
    }

    /// Stores an output of the service in its call, and wakes the call so that
    /// [`poll_sending`](ConnectionCalls::poll_sending) sends it.
    pub(super) fn queue_output(&mut self, mut sending: Box<SendingCall<R>>, output: CallOutput) {
        if let CallOutput::More(response)
        | CallOutput::Last(response)
        | CallOutput::End(Ok(Some(response))) = &output
        {
            self.port.observer.stream_responded(sending.call.options.method, response);
        }

        let streaming = &mut sending.streaming;
        streaming.is_head_deferred = false;
        (streaming.response, streaming.next_step) = match output {
            CallOutput::More(response) => (Some(response), NextStep::Credit),
            CallOutput::Last(response) => (Some(response), NextStep::Finish),
            CallOutput::Receive => {
                streaming.service_wants_messages = true;
                (streaming.response.take(), streaming.next_step)
            }
            CallOutput::End(Ok(response)) => (response, NextStep::Finish),
            CallOutput::End(Err(error)) => return self.finish(*sending, Err(error.into())),
        };

        // Only large responses have memory reserved when they are produced, so count a small one
        // against the client's memory limit here. If the client leaves too many of them unread, its
        // next calls are rejected.
        let bytes = streaming.response.as_ref().map(EncodeResponse::len_bytes);
        if let Some(bytes) = bytes.filter(|bytes| *bytes <= self.port.limits.small_response_bytes) {
            streaming.buffer_permit.charge(bytes);
        }

        sending.waker.wake_by_ref();
        self.sending.insert(sending.call.token, sending);
    }

    /// Sends as much of a call's response as the client's window allows, and passes the resulting
    /// inputs to the service.
    pub(super) fn send(&mut self, mut sending: Box<SendingCall<R>>) {
        let waker = sending.waker.clone();
        let cx = &mut Context::from_waker(&waker);
        let SendingCall { call, streaming, .. } = &mut *sending;
        if streaming.writer.responder.is_cancelled(cx) {
            return self.finish(*sending, Err(AbortReason::ClientGone));
        }

        let sent_before = streaming.writer.sent_bytes;
        let polled = match call.options.method {
            Method::Pipeline => self.poll_pipeline(&mut sending, cx),
            method => loop {
                match streaming.poll(method, &mut self.budgets, cx) {
                    Poll::Ready(Ok(Some(input))) => {
                        if let CallInput::Messages(messages) = &input {
                            self.port.observer.stream_received(method, messages.len());
                        }
                        self.port.backend.send(call.id.expect("the service has the call"), input)
                    }
                    polled => break polled.map_ok(drop),
                }
            },
        };

        self.count_transferred(sending.streaming.writer.sent_bytes - sent_before);
        match polled {
            Poll::Pending => drop(self.sending.insert(sending.call.token, sending)),
            Poll::Ready(end) => self.finish(*sending, end),
        }
    }

    /// Subtracts `sent_bytes` from the free space in the send buffer. Reports them to the metrics,
    /// together with the request bytes received since the last report.
    pub(super) fn count_transferred(&mut self, sent_bytes: usize) {
        self.writable_bytes = self.writable_bytes.saturating_sub(sent_bytes);
        self.port
            .observer
            .bytes_transferred(std::mem::take(&mut self.budgets.received_bytes), sent_bytes);
    }
}
