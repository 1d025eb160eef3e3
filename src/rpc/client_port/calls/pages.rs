//! Serves the health pages, such as `/readyz`, and `/metrics`. A health page is a list of checks,
//! which are passed to the service one after another as ordinary requests.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;

use super::ConnectionCalls;
use crate::rpc::client_port::backend::{LastResponse, ServiceBackend};
use crate::rpc::client_port::call::{OpenCall, WaitingCall};
use crate::rpc::client_port::exchange::{BodyPresence, HttpResponder};
use crate::rpc::client_port::observe::CallEnd;
use crate::rpc::client_port::reply;
use crate::rpc::client_port::route::CallOptions;
use crate::rpc::client_port::streaming::{NextStep, StreamingResponse};
use crate::service::{GrpcCode, HealthPage};

impl<B: ServiceBackend, R: HttpResponder> ConnectionCalls<B, R> {
    /// Continues a request to a health endpoint such as `/readyz`, whose checks run one after
    /// another. Submits the next check like an ordinary call, or sends the HTTP response if no
    /// check is left.
    pub(super) fn run_next_check(
        &mut self,
        mut call: OpenCall,
        responder: R,
        page: Box<HealthPage>,
    ) {
        let Some((request, requires_leader)) = page.next_request() else {
            let (status, end) = match page.is_healthy() {
                true => (StatusCode::OK, CallEnd::Succeeded),
                false => (StatusCode::SERVICE_UNAVAILABLE, CallEnd::Failed(GrpcCode::Unavailable)),
            };
            if page.is_health() {
                self.port.observer.health_checked(page.is_healthy());
            }
            let content_type = if page.is_json() { reply::JSON } else { reply::TEXT };
            let sent = self.reply(responder, reply::with_body(status, content_type, page.body()));
            return self.end(&call, sent.map_or(CallEnd::Cancelled, |()| end));
        };

        // End the call of the previous check, and reuse `call` for the next one. Each check is
        // executed as a separate call, so it gets a new id and its own deadline.
        self.close(&call, LastResponse::Sent);
        let timeout = Some(Duration::from_millis(HealthPage::TIMEOUT_MS));
        call.page = Some(page);
        call.options = CallOptions { timeout, requires_leader, ..CallOptions::PAGE };
        self.assign_token(&mut call);
        self.submit(&mut call, request, 0, None);
        self.waiting.insert(call.token, WaitingCall { call, responder });
    }

    /// Starts the response to `/metrics`. The text can be large, so it is sent with flow control.
    pub(super) fn send_metrics(&mut self, call: OpenCall, mut responder: R) {
        let text = Bytes::from(self.port.observer.metrics_text());
        let head = reply::head(StatusCode::OK, reply::METRICS, Some(text.len()));
        if responder.begin(head, BodyPresence::Follows).is_err() {
            return self.end(&call, CallEnd::Cancelled);
        }

        let mut sending = self.begin_sending(call, responder, None);
        let StreamingResponse { writer, next_step, buffer_permit, .. } = &mut sending.streaming;
        buffer_permit.charge(text.len());
        if !text.is_empty() {
            writer.pending_chunks.push_back(text);
        }
        writer.has_sent_head = true;
        *next_step = NextStep::Finish;
        self.sending.insert(sending.call.token, sending);
    }
}
