//! The HTTP/1 transport of a client connection, built on hyper.
//!
//! HTTP/1 has no flow control of its own, so this module emulates one window in each direction. A
//! client cancels a call by closing its connection.
//!
//! hyper parses a request and hands it to `RequestReceiver`. The transport then starts a call for
//! it, whose `QueueResponder` puts the response in a `ResponseQueue`. hyper reads that queue
//! through `QueuedResponse`. A tick is the connection's periodic check for slow and dead clients.

mod targets;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use http::{HeaderMap, Request, Response};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::backend::ServiceBackend;
use super::calls::ConnectionCalls;
use super::connection::{ConnectionEnd, HttpTransport};
use super::exchange::{AbortReason, BodyPresence, HttpResponder, RequestBody};
use super::slots::ConnectionUsage;
use crate::rpc::stream::MaybeTlsStream;
use crate::service::{ClientLimits, Error};
use targets::TargetFilter;

/// The emulated flow-control window. It limits the request bytes that are read but not released,
/// and the response bytes that are queued but not written.
const WINDOW_BYTES: usize = 16 << 10;
/// The maximum size of one vectored write to the socket.
const WRITE_BYTES: usize = 64 << 10;

pub(super) struct Http1Transport {
    hyper: http1::Connection<TokioIo<HyperIo>, RequestReceiver>,
    state: Rc<SocketState>,
    stream: Rc<RefCell<MaybeTlsStream>>,
    is_established: bool,
}

/// A request that hyper has parsed, and the queue from which hyper will read its response.
type ArrivedRequest = (Request<Incoming>, Rc<ResponseQueue>);

/// The state that the transport shares with its adapters for hyper: the new request, and the
/// results of hyper's I/O.
#[derive(Default)]
struct SocketState {
    /// The request that hyper has just parsed, until the transport opens a call for it.
    request: Cell<Option<Box<ArrivedRequest>>>,
    /// True if hyper's last read returned `Pending`. hyper is then woken if the client closes the
    /// connection.
    is_read_pending: Cell<bool>,
    /// True if hyper's last write returned `Pending`, because the client is not reading.
    is_write_blocked: Cell<bool>,
    /// True if hyper has written to the socket since the last periodic check for slow clients. A
    /// client that reads slowly is then not taken for one that has stopped reading.
    has_written: Cell<bool>,
    /// True if a response was aborted. HTTP/1 can signal that only by closing the connection.
    is_aborted: Cell<bool>,
}

impl Http1Transport {
    /// Creates the transport. `received` holds the bytes that were already read from `stream`.
    pub(super) fn new(stream: &Rc<RefCell<MaybeTlsStream>>, received: Vec<u8>) -> Http1Transport {
        let stream = Rc::clone(stream);
        let state = Rc::new(SocketState::default());
        let io = HyperIo {
            stream: Rc::clone(&stream),
            state: Rc::clone(&state),
            received,
            targets: TargetFilter::default(),
        };
        let hyper = http1::Builder::new()
            .max_buf_size(ClientLimits::MAX_HEAD_BYTES)
            // Without vectored writes, hyper would copy the chunks into its own buffer, and they
            // would count as written before they reach the socket.
            .writev(true)
            .title_case_headers(true)
            .serve_connection(TokioIo::new(io), RequestReceiver(Rc::clone(&state)));
        Http1Transport { hyper, state, stream, is_established: false }
    }
}

impl HttpTransport for Http1Transport {
    type Responder = QueueResponder;

    fn begin_time_slice(&mut self) {}

    /// Returns no limit: HTTP/1 has one response at a time, and the emulated window already limits
    /// that response.
    fn writable_bytes(&self) -> usize {
        usize::MAX
    }

    fn poll<B: ServiceBackend>(
        &mut self,
        calls: &mut ConnectionCalls<B, QueueResponder>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionEnd>> {
        if self.state.is_aborted.get() {
            return Poll::Ready(Err(ConnectionEnd::Protocol("a response was cut off".to_owned())));
        }

        let polled = Pin::new(&mut self.hyper).poll(cx);
        if polled.is_ready() {
            // The connection is closing, but hyper may have just written the last response. Poll
            // the calls once more, so that this one is recorded as a success and not as cancelled.
            calls.poll_sending();
        } else if let Some((request, queue)) = self.state.request.take().map(|boxed| *boxed) {
            self.is_established = true;
            let (head, incoming) = request.into_parts();
            let body = WindowedBody { incoming, withheld_bytes: 0, reader_waker: None };
            let state = Rc::clone(&self.state);
            let connection_waker = cx.waker().clone();
            calls.open(
                &head,
                body,
                QueueResponder { queue, state, connection_waker, is_chunk_queued: false },
                cx,
            );
        }

        polled.map_err(|error| ConnectionEnd::Protocol(format!("HTTP/1: {error}")))
    }

    fn end_time_slice<B: ServiceBackend>(
        &mut self,
        _: &mut ConnectionCalls<B, Self::Responder>,
        _: Instant,
        _: &mut Context<'_>,
    ) -> Result<Option<Instant>, ConnectionEnd> {
        Ok(None)
    }

    fn is_established(&self) -> bool {
        self.is_established
    }

    fn tick(
        &mut self,
        usage: ConnectionUsage,
        limits: &ClientLimits,
        _: &mut Context<'_>,
    ) -> Result<bool, ConnectionEnd> {
        let first_request_ms =
            if self.is_established { u64::MAX } else { ClientLimits::HANDSHAKE_MS };
        let max_idle = Duration::from_millis(limits.max_receiving_ms.min(first_request_ms));
        if !usage.is_busy && usage.last_used.elapsed() >= max_idle {
            return Err(ConnectionEnd::Idle);
        }

        // hyper does not read while it holds bytes that it cannot use yet, so it would miss that
        // the client has closed the connection.
        if !self.state.is_read_pending.get() && self.stream.borrow().socket().is_closed_by_peer() {
            return Err(ConnectionEnd::Socket(io::ErrorKind::UnexpectedEof.into()));
        }

        Ok(self.state.has_written.take() || !self.state.is_write_blocked.get())
    }

    fn drain(&mut self) {
        Pin::new(&mut self.hyper).graceful_shutdown();
    }

    fn evict(&mut self, _: &mut Context<'_>) {}
}

/// An HTTP/1 request body that emulates flow control: it stops reading while [`WINDOW_BYTES`] were
/// read and not passed to [`RequestBody::release`] yet.
pub(super) struct WindowedBody {
    incoming: Incoming,
    withheld_bytes: usize,
    /// The waker of the body's reader, woken when bytes are released and reading can continue.
    reader_waker: Option<Waker>,
}

impl RequestBody for WindowedBody {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, AbortReason>>> {
        if self.withheld_bytes >= WINDOW_BYTES {
            self.reader_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let frame = Pin::new(&mut self.incoming).poll_frame(cx);
        let data = frame.map_ok(|frame| frame.into_data().unwrap_or_default());
        if let Poll::Ready(Some(Ok(data))) = &data {
            self.withheld_bytes += data.len();
        }
        data.map_err(|error| Error::MalformedMessage(error.to_string()).into())
    }

    fn is_end(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn release(&mut self, bytes: usize, _: usize) {
        self.withheld_bytes -= bytes;
        if bytes > 0
            && let Some(waker) = self.reader_waker.take()
        {
            waker.wake();
        }
    }
}

/// The part of a response that hyper has not written yet.
#[derive(Default)]
struct ResponseQueue {
    head: Cell<Option<Response<()>>>,
    chunks: RefCell<VecDeque<Bytes>>,
    is_complete: Cell<bool>,
    /// The total size of `chunks` and of the chunks that hyper has taken but not written yet.
    unwritten_bytes: Cell<usize>,
    /// The waker of the call that waits for window, woken when hyper writes bytes to the socket.
    sender_waker: Cell<Option<Waker>>,
}

/// Sends an HTTP/1 response by adding it to a [`ResponseQueue`], from which hyper reads.
pub(super) struct QueueResponder {
    queue: Rc<ResponseQueue>,
    state: Rc<SocketState>,
    connection_waker: Waker,
    /// True if the last `poll_send` queued its whole chunk, but reported only a part as sent. The
    /// caller will pass the remainder again, and it must not be queued twice.
    is_chunk_queued: bool,
}

impl QueueResponder {
    fn push(&self, chunk: Bytes) {
        self.queue.unwritten_bytes.update(|bytes| bytes + chunk.len());
        if !chunk.is_empty() {
            self.queue.chunks.borrow_mut().push_back(chunk);
        }
        self.connection_waker.wake_by_ref();
    }
}

impl HttpResponder for QueueResponder {
    type Body = WindowedBody;

    fn begin(&mut self, head: Response<()>, body: BodyPresence) -> Result<(), AbortReason> {
        self.queue.head.set(Some(head));
        self.queue.is_complete.set(body == BodyPresence::Absent);
        self.connection_waker.wake_by_ref();
        Ok(())
    }

    fn has_window_for(&mut self, bytes: usize) -> bool {
        self.queue.unwritten_bytes.get() + bytes <= WINDOW_BYTES
    }

    fn poll_send(
        &mut self,
        chunk: &mut Bytes,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>> {
        // Queue the whole chunk at once, so that it becomes one HTTP chunk. Report as sent only the
        // part that is within the window.
        if !self.is_chunk_queued {
            self.push(chunk.clone());
        }
        let excess_bytes = self.queue.unwritten_bytes.get().saturating_sub(WINDOW_BYTES);
        self.is_chunk_queued = excess_bytes > 0;
        if excess_bytes >= chunk.len() {
            self.queue.sender_waker.set(Some(cx.waker().clone()));
            return Poll::Pending;
        }
        chunk.advance(chunk.len() - excess_bytes);
        Poll::Ready(Ok(()))
    }

    fn end(self, last: Bytes, _: Option<HeaderMap>) -> Result<(), AbortReason> {
        self.queue.is_complete.set(true);
        self.push(last);
        Ok(())
    }

    fn abort(self) {
        self.state.is_aborted.set(true);
        self.connection_waker.wake();
    }

    fn is_cancelled(&mut self, _: &mut Context<'_>) -> bool {
        false
    }
}

/// The hyper service that receives each request, and stores it for the transport to open a call.
struct RequestReceiver(Rc<SocketState>);

/// Adapts a [`ResponseQueue`] to hyper, first as the future of the response headers and then as the
/// body. It stores no waker, because the responder wakes the connection whenever it queues
/// something.
struct QueuedResponse(Rc<ResponseQueue>);

/// A chunk of a response body that updates its queue's count of unwritten bytes as hyper writes it.
struct QueuedChunk {
    bytes: Bytes,
    queue: Rc<ResponseQueue>,
}

impl Service<Request<Incoming>> for RequestReceiver {
    type Response = Response<QueuedResponse>;
    type Error = !;
    type Future = QueuedResponse;

    fn call(&self, request: Request<Incoming>) -> QueuedResponse {
        let queue = Rc::new(ResponseQueue::default());
        self.0.request.set(Some(Box::new((request, Rc::clone(&queue)))));
        QueuedResponse(queue)
    }
}

impl Future for QueuedResponse {
    type Output = Result<Response<QueuedResponse>, !>;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(head) = self.0.head.take() else { return Poll::Pending };
        Poll::Ready(Ok(head.map(|()| QueuedResponse(Rc::clone(&self.0)))))
    }
}

impl Body for QueuedResponse {
    type Data = QueuedChunk;
    type Error = !;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<QueuedChunk>, !>>> {
        match self.0.chunks.borrow_mut().pop_front() {
            None if !self.0.is_complete.get() => Poll::Pending,
            chunk => Poll::Ready(
                chunk
                    .map(|bytes| Ok(Frame::data(QueuedChunk { bytes, queue: Rc::clone(&self.0) }))),
            ),
        }
    }
}

impl Buf for QueuedChunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, written_bytes: usize) {
        self.bytes.advance(written_bytes);
        self.queue.unwritten_bytes.update(|bytes| bytes - written_bytes);
        if let Some(waker) = self.queue.sender_waker.take() {
            waker.wake();
        }
    }
}

/// Adapts the socket to the I/O traits that hyper needs, and rewrites request targets as they are
/// read.
struct HyperIo {
    stream: Rc<RefCell<MaybeTlsStream>>,
    state: Rc<SocketState>,
    /// The bytes that were already read to detect the HTTP version. hyper reads these first.
    received: Vec<u8>,
    targets: TargetFilter,
}

impl AsyncRead for HyperIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_bytes = out.filled().len();
        if self.received.is_empty() {
            let read = self.stream.borrow_mut().poll_read(cx, out.initialize_unfilled());
            self.state.is_read_pending.set(read.is_pending());
            out.advance(ready!(read)?);
        } else {
            let (taken, rest) = self.received.split_at(self.received.len().min(out.remaining()));
            out.put_slice(taken);
            self.received = rest.to_vec();
        }

        self.targets.rewrite(&mut out.filled_mut()[filled_bytes..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HyperIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.stream.borrow_mut().poll_write(cx, bytes);
        self.state.is_write_blocked.set(written.is_pending());
        self.state.has_written.update(|has_written| has_written || written.is_ready());
        written
    }

    /// Copies the slices into one buffer, so that the headers and small chunks are sent in one
    /// packet.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut joined = Vec::new();
        for slice in slices {
            joined.extend_from_slice(&slice[..slice.len().min(WRITE_BYTES - joined.len())]);
        }
        self.poll_write(cx, &joined)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.borrow_mut().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.borrow_mut().poll_close(cx)
    }
}
