//! Drives `h2` for one connection.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::{FlowControl, Reason, server};
use http::header::EXPECT;
use http::{HeaderMap, Method, Response, StatusCode};

use super::io::{CorkedIo, CorkedSocket};
use super::keepalive::Keepalive;
use super::linger::Lingering;
use super::stream::{StreamBody, StreamResponder};
use crate::rpc::client::backend::Backend;
use crate::rpc::client::calls::Calls;
use crate::rpc::client::connection::{ConnectionEnd, Transport};
use crate::rpc::client::raw;
use crate::rpc::client::slots::Usage;
use crate::service::Limits;

/// The bytes of one response that `h2` buffers for a slow client.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The most calls in [`Http2::early_windows`]. Clients assume a limit of 100 until they have the
/// settings.
const MAX_EARLY_CALLS: usize = 256;

/// A connection after its handshake.
pub(in crate::rpc::client) struct Http2 {
    h2: server::Connection<CorkedIo, Bytes>,
    socket: Rc<RefCell<CorkedSocket>>,
    /// The windows of the calls that began before the client acknowledged the settings. `None` after it.
    early_windows: Option<Vec<FlowControl>>,
    keepalive: Keepalive,
    lingering: Rc<Lingering>,
}

impl Http2 {
    pub(in crate::rpc::client) async fn handshake(
        socket: &Rc<RefCell<CorkedSocket>>,
        limits: &Limits,
    ) -> Result<Http2, ConnectionEnd> {
        let Limits { stream_window_bytes, max_streams, .. } = *limits;
        let mut shaking = server::Builder::new()
            .initial_window_size(stream_window_bytes)
            // Requests that wait for admission must leave some of this window to the admitted ones.
            .initial_connection_window_size(stream_window_bytes * (max_streams + max_streams / 2))
            .max_concurrent_streams(max_streams)
            // These guards of `h2` would end a client that cancels many calls. The socket bounds the
            // memory instead: a turn accepts all that it reads, and reads wait while answers do.
            .max_pending_accept_reset_streams(usize::MAX)
            .max_local_error_reset_streams(None)
            .max_header_list_size(Limits::MAX_HEAD_BYTES as u32)
            .max_send_buffer_size(SEND_BUFFER_BYTES)
            .handshake::<_, Bytes>(CorkedIo(Rc::clone(socket)));
        let shaken = poll_fn(|cx| {
            socket.borrow_mut().begin_turn();
            let shaken = Pin::new(&mut shaking).poll(cx);
            // Send the server's settings without waiting for the client's.
            let _ = socket.borrow_mut().poll_send(cx).map_err(ConnectionEnd::Socket)?;
            shaken.map_err(|error| match socket.borrow().is_unexpected_tls() {
                true => ConnectionEnd::Tls,
                false => ConnectionEnd::Handshake(format!("HTTP/2: {error}")),
            })
        });
        let mut h2 = shaken.await?;
        let keepalive = Keepalive::new(h2.ping_pong().expect("only this call takes it"));
        Ok(Http2 {
            h2,
            socket: Rc::clone(socket),
            early_windows: Some(Vec::new()),
            keepalive,
            lingering: Rc::default(),
        })
    }

    /// Sends GOAWAY with `reason`, as far as the client reads. The connection ends in any case.
    fn close(&mut self, reason: Reason, cx: &mut Context<'_>) {
        self.h2.abrupt_shutdown(reason);
        let _ = self.h2.poll_closed(cx);
        let _ = self.socket.borrow_mut().poll_send(cx);
    }

    /// Sends the window updates that the settings have made due. They may shrink a window below what the
    /// client has sent, but `h2` considers an update only when capacity is released.
    fn renew_early_windows(&mut self) {
        let windows = self.early_windows.take_if(|_| self.socket.borrow().has_settled());
        for mut window in windows.into_iter().flatten() {
            window.release_capacity(0).expect("no capacity is too little");
        }
    }
}

/// Answers `Expect: 100-continue`, as hyper does in HTTP/1.1. Flow control still holds the body back.
fn invite_body(
    headers: &HeaderMap,
    respond: &mut server::SendResponse<Bytes>,
    cx: &mut Context<'_>,
) {
    let waits =
        headers.get(EXPECT).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    // `h2` would send it even on a stream that was reset.
    if waits && respond.poll_reset(cx).is_pending() {
        let mut interim = Response::new(());
        *interim.status_mut() = StatusCode::CONTINUE;
        respond.send_informational(interim).expect("the status is informational");
    }
}

impl Transport for Http2 {
    type Responder = StreamResponder;

    fn begin_turn(&mut self) {
        self.socket.borrow_mut().begin_turn();
    }

    fn room_bytes(&self) -> usize {
        self.socket.borrow().room_bytes()
    }

    fn poll<B: Backend>(
        &mut self,
        calls: &mut Calls<B, StreamResponder>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionEnd>> {
        while let Poll::Ready(accepted) = self.h2.poll_accept(cx) {
            let Some(accepted) = accepted else { return Poll::Ready(Ok(())) };
            let (request, mut respond) =
                accepted.map_err(|error| ConnectionEnd::Protocol(format!("HTTP/2: {error}")))?;
            let (head, mut body) = request.into_parts();
            if let Some(windows) =
                self.early_windows.as_mut().filter(|it| it.len() < MAX_EARLY_CALLS)
            {
                windows.push(body.flow_control().clone());
            }
            let is_upload = head.uri.path().starts_with(raw::PREFIX) && !body.is_end_stream();
            if is_upload {
                invite_body(&head.headers, &mut respond, cx);
            }
            let body = StreamBody {
                stream: body,
                lingering: is_upload.then(|| Rc::clone(&self.lingering)),
            };
            let splitter = Rc::clone(&self.socket.borrow().splitter);
            let responder = StreamResponder::new(respond, head.method == Method::HEAD, splitter);
            calls.open(&head, body, responder, cx);
        }
        self.renew_early_windows();
        if self.socket.borrow_mut().take_reset() {
            calls.end_cancelled(cx);
        }
        Poll::Pending
    }

    fn end_turn(&mut self, is_congested: bool, cx: &mut Context<'_>) -> Result<(), ConnectionEnd> {
        if self.socket.borrow().is_flooded() {
            self.close(Reason::ENHANCE_YOUR_CALM, cx);
            return Err(ConnectionEnd::Flood);
        }
        let socket = &mut *self.socket.borrow_mut();
        socket.set_paused(is_congested);
        let _ = socket.poll_send(cx).map_err(ConnectionEnd::Socket)?;
        if socket.wants_turn() {
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    fn is_established(&self) -> bool {
        true
    }

    fn tick(
        &mut self,
        _: Usage,
        limits: &Limits,
        cx: &mut Context<'_>,
    ) -> Result<bool, ConnectionEnd> {
        self.lingering.tick();
        let activity = self.socket.borrow_mut().tick();
        let is_alive = self.keepalive.tick(activity.has_received, limits.tick_ms, cx);
        if is_alive { Ok(activity.has_read) } else { Err(ConnectionEnd::Dead) }
    }

    fn drain(&mut self) {
        self.h2.graceful_shutdown();
    }

    fn evict(&mut self, cx: &mut Context<'_>) {
        self.close(Reason::NO_ERROR, cx);
    }
}
