//! Drives `h2` for one connection: runs the handshake, starts a call for each stream that the
//! client opens, and applies flow control and keepalive.
//!
//! A time slice is one poll of the connection's task, and a tick is its periodic check for slow and
//! dead clients. To narrow the streams is to reduce their initial flow-control window. A stall
//! means that requests which wait for memory have filled a proxy's buffer, and block the
//! connection's other calls. `windows.rs` decides on both.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::{Reason, server};
use http::header::{CONTENT_TYPE, EXPECT};
use http::{HeaderMap, Method, Response, StatusCode};

use super::io::{CorkedIo, CorkedSocket};
use super::keepalive::PingKeepalive;
use super::linger::LingeringStreams;
use super::stream::{StreamBody, StreamResponder};
use super::window_updates::H2_WINDOW_BYTES;
use super::windows::{ConnectionWindows, StallAction, StallDetector};
use crate::rpc::client_port::backend::ServiceBackend;
use crate::rpc::client_port::calls::ConnectionCalls;
use crate::rpc::client_port::connection::{ConnectionEnd, HttpTransport};
use crate::rpc::client_port::slots::ConnectionUsage;
use crate::rpc::client_port::{raw, route};
use crate::service::ClientLimits;

/// The maximum number of bytes per response that `h2` buffers for a slow client.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The maximum number of reset streams that `h2` remembers. Its default would take megabytes per
/// connection.
const MAX_RESET_STREAMS: usize = 64;

/// An HTTP/2 connection whose handshake has finished.
pub(in crate::rpc::client_port) struct Http2Transport {
    h2: server::Connection<CorkedIo, Bytes>,
    socket: Rc<RefCell<CorkedSocket>>,
    windows: ConnectionWindows,
    stall_detector: StallDetector,
    keepalive: PingKeepalive,
    lingering: Rc<LingeringStreams>,
}

impl Http2Transport {
    /// Configures `h2` with the limits, and runs the HTTP/2 handshake on `socket`.
    pub(in crate::rpc::client_port) async fn handshake(
        socket: &Rc<RefCell<CorkedSocket>>,
        limits: &ClientLimits,
    ) -> Result<Http2Transport, ConnectionEnd> {
        let ClientLimits { stream_window_bytes, max_streams, tick_ms, .. } = *limits;
        let windows = ConnectionWindows::new(limits);
        socket.borrow().splitter.borrow_mut().window_updates.initial_window_bytes =
            windows.stream_bytes();

        let mut handshake = server::Builder::new()
            .initial_window_size(H2_WINDOW_BYTES)
            .initial_connection_window_size(windows.connection_bytes())
            // `h2` limits the overhead of small DATA frames. Make that limit so large that all
            // streams can fill their windows with tiny frames.
            .data_frame_budget(stream_window_bytes as usize * max_streams as usize)
            .max_concurrent_reset_streams(MAX_RESET_STREAMS)
            // While `h2` remembers a reset stream, late DATA on it can fail the whole connection.
            // `resets.rs` drops such DATA for at least `tick_ms`, so `h2` must forget the stream by
            // then.
            .reset_stream_duration(Duration::from_millis(tick_ms))
            .max_concurrent_streams(max_streams)
            // Disable two limits of `h2` on reset streams, which would disconnect a client that
            // cancels many calls. Memory stays bounded without them: each poll reads a limited
            // amount and accepts all streams in it, and reading pauses while responses cannot be
            // sent.
            .max_pending_accept_reset_streams(usize::MAX)
            .max_local_error_reset_streams(None)
            .max_header_list_size(ClientLimits::MAX_HEAD_BYTES as u32)
            .max_send_buffer_size(SEND_BUFFER_BYTES)
            .handshake::<_, Bytes>(CorkedIo(Rc::clone(socket)));

        let result = poll_fn(|cx| {
            socket.borrow_mut().begin_time_slice();
            let result = Pin::new(&mut handshake).poll(cx);
            // Send the server's settings without waiting for the client's.
            let _ = socket.borrow_mut().poll_send(cx).map_err(ConnectionEnd::Socket)?;
            result.map_err(|error| match socket.borrow().is_unexpected_tls() {
                true => ConnectionEnd::UnexpectedTls,
                false => ConnectionEnd::Handshake(format!("HTTP/2: {error}")),
            })
        });

        let mut h2 = result.await?;
        let keepalive = PingKeepalive::new(h2.ping_pong().expect("only this call takes it"));
        Ok(Http2Transport {
            h2,
            socket: Rc::clone(socket),
            windows,
            stall_detector: StallDetector::default(),
            keepalive,
            lingering: Rc::default(),
        })
    }

    /// Closes the connection, and tries once to send a GOAWAY frame with `reason`. It does not wait
    /// for the client to read.
    fn close(&mut self, reason: Reason, cx: &mut Context<'_>) {
        self.h2.abrupt_shutdown(reason);
        let _ = self.h2.poll_closed(cx);
        let _ = self.socket.borrow_mut().poll_send(cx);
    }

    /// Queues a SETTINGS frame that reduces the initial flow-control window of streams, if
    /// `windows` asks for that. Smaller windows keep a burst of large requests from filling the
    /// server's memory.
    ///
    /// Call this only while a call is open, so that the frame precedes the call's response. nginx
    /// closes a connection on which a frame arrives between two calls.
    fn narrow_streams(&mut self, cx: &mut Context<'_>) {
        // `set_initial_window_size` serves only to make `h2` send a SETTINGS frame;
        // `window_updates.rs` overwrites the size in that frame with the real one. It fails until
        // the client has acknowledged the first SETTINGS, and a later poll then tries again.
        if self.windows.is_narrowing() && self.h2.set_initial_window_size(H2_WINDOW_BYTES).is_ok() {
            self.windows.narrow();
            let socket = self.socket.borrow();
            socket.splitter.borrow_mut().window_updates.initial_window_bytes =
                self.windows.stream_bytes();
            self.h2.set_target_window_size(self.windows.connection_bytes());
            cx.waker().wake_by_ref();
        }
    }

    /// Adjusts the flow-control windows to the requests that are still arriving. Also detects when
    /// requests that wait for memory block the others by filling a proxy's buffer, and then accepts
    /// or rejects them at once.
    fn update_flow_control<B: ServiceBackend>(
        &mut self,
        calls: &mut ConnectionCalls<B, StreamResponder>,
        now: Instant,
        cx: &mut Context<'_>,
    ) {
        let uploads = calls.upload_stats();
        if let Some(bytes) = self.windows.update(&uploads) {
            self.h2.set_target_window_size(bytes);
        }
        if calls.is_busy() {
            self.narrow_streams(cx);
        }

        let is_ping_acked =
            self.stall_detector.awaits_ping_ack() && self.keepalive.poll_ping_acked(cx);
        if let Some(action) = self.stall_detector.update(&uploads, is_ping_acked, now) {
            match action {
                StallAction::Ping => self.keepalive.ping(cx),
                StallAction::AdmitOrRejectWaiting => calls.admit_or_reject_waiting(),
            }
            cx.waker().wake_by_ref();
        }
    }
}

/// Sends `100 Continue` if the request has `Expect: 100-continue`, as hyper does in HTTP/1.1. Flow
/// control still limits how much of the body the client can send.
fn send_continue(
    headers: &HeaderMap,
    respond: &mut server::SendResponse<Bytes>,
    cx: &mut Context<'_>,
) {
    let expects_continue = headers
        .get(EXPECT)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    // Check for a reset first, because `h2` would send the interim response even on a stream that
    // was reset.
    if expects_continue && respond.poll_reset(cx).is_pending() {
        let mut interim = Response::new(());
        *interim.status_mut() = StatusCode::CONTINUE;
        respond.send_informational(interim).expect("the status is informational");
    }
}

impl HttpTransport for Http2Transport {
    type Responder = StreamResponder;

    fn begin_time_slice(&mut self) {
        self.socket.borrow_mut().begin_time_slice();
    }

    fn writable_bytes(&self) -> usize {
        self.socket.borrow().writable_bytes()
    }

    fn poll<B: ServiceBackend>(
        &mut self,
        calls: &mut ConnectionCalls<B, StreamResponder>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionEnd>> {
        self.socket.borrow_mut().set_overloaded(calls.is_executor_overloaded());
        while let Poll::Ready(accepted) = self.h2.poll_accept(cx) {
            let Some(accepted) = accepted else { return Poll::Ready(Ok(())) };
            let (request, mut respond) =
                accepted.map_err(|error| ConnectionEnd::Protocol(format!("HTTP/2: {error}")))?;
            let (head, body) = request.into_parts();

            let is_grpc = head.headers.get(CONTENT_TYPE).is_some_and(route::is_grpc);
            let is_upload = !is_grpc && !body.is_end_stream();
            if is_upload && head.uri.path().starts_with(raw::PREFIX) {
                send_continue(&head.headers, &mut respond, cx);
            }

            let splitter = Rc::clone(&self.socket.borrow().splitter);
            let body = StreamBody {
                stream: body,
                window: self.windows.open_stream(is_grpc),
                splitter: Rc::clone(&splitter),
                lingering: is_upload.then(|| Rc::clone(&self.lingering)),
            };
            self.narrow_streams(cx);

            let responder = StreamResponder::new(respond, head.method == Method::HEAD, splitter);
            calls.open(&head, body, responder, cx);
        }

        if self.socket.borrow_mut().take_reset() {
            calls.end_cancelled(cx);
        }
        Poll::Pending
    }

    fn end_time_slice<B: ServiceBackend>(
        &mut self,
        calls: &mut ConnectionCalls<B, StreamResponder>,
        now: Instant,
        cx: &mut Context<'_>,
    ) -> Result<Option<Instant>, ConnectionEnd> {
        if self.socket.borrow().is_flooded() {
            self.close(Reason::ENHANCE_YOUR_CALM, cx);
            return Err(ConnectionEnd::ControlFrameFlood);
        }
        self.update_flow_control(calls, now, cx);

        let socket = &mut *self.socket.borrow_mut();
        socket.set_paused(calls.should_pause_reads());
        socket.end_time_slice();
        let _ = socket.poll_send(cx).map_err(ConnectionEnd::Socket)?;
        if socket.needs_repoll() {
            cx.waker().wake_by_ref();
        }
        Ok(self.stall_detector.deadline())
    }

    fn is_established(&self) -> bool {
        true
    }

    fn tick(
        &mut self,
        _: ConnectionUsage,
        limits: &ClientLimits,
        cx: &mut Context<'_>,
    ) -> Result<bool, ConnectionEnd> {
        self.lingering.tick();
        self.stall_detector.tick();
        let activity = self.socket.borrow_mut().tick();
        let is_alive = self.keepalive.tick(activity.has_received, limits, cx);
        if is_alive { Ok(activity.has_read) } else { Err(ConnectionEnd::KeepaliveTimeout) }
    }

    fn drain(&mut self) {
        self.h2.graceful_shutdown();
    }

    fn evict(&mut self, cx: &mut Context<'_>) {
        self.close(Reason::NO_ERROR, cx);
    }
}
