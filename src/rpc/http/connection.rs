//! Serves an HTTP/1 connection with hyper, and ends it when its client is silent or gone.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_lite::future::or;
use http::{Request, Response};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::gateway::Gateway;
use super::reader::Source;
use super::writer::Sink;
use crate::rpc::port::{Backend, HANDSHAKE_TIMEOUT_MS, MAX_HEAD_BYTES, Slot, Usage};
use crate::rpc::stream::Stream;
use crate::runtime::Timer;
use crate::service::Error;

/// The interval between checks for silent clients.
const TICK_MS: u64 = 5_000;
/// The silence after which TCP probes the client. HTTP/1 has no ping.
const PROBE_AFTER: Duration = Duration::from_secs(30);
/// The time for which a client may go on sending a refused request, before it reads the response.
const LINGER: Duration = Duration::from_secs(5);
/// The most bytes of one write to the socket.
const WRITE_BYTES: usize = 64 << 10;

/// Serves one client, which has sent `received` so far. Returns the reason of an abnormal end.
pub(crate) async fn serve_connection<B: Backend>(
    gateway: Rc<Gateway<B>>,
    stream: Stream,
    received: Bytes,
) -> io::Result<()> {
    let Gateway { shared, slot, .. } = &*gateway;
    stream.socket().set_keepalive(PROBE_AFTER, Duration::from_millis(TICK_MS))?;
    let stream = RefCell::new(stream);
    let serving = async {
        let result = serve_requests(&gateway, Io { stream: &stream, received }).await;
        slot.closed.cancel();
        let lingering = poll_fn(|cx| stream.borrow_mut().poll_linger(cx));
        or(lingering, or(Timer::new(LINGER), shared.drain.cancelled())).await;
        result
    };
    let evicted =
        poll_fn(|_| if slot.is_evicted() { Poll::Ready("evicted") } else { Poll::Pending });
    let drained = async {
        shared.drain.cancelled().await;
        if slot.usage().is_established {
            Timer::new(Duration::from_millis(shared.limits.drain_ms)).await;
        }
        "shutting down"
    };
    let silent = silence(slot, &stream, shared.limits.max_receiving_ms);
    or(async { Err(io::Error::other(or(evicted, or(drained, silent)).await)) }, serving).await
}

async fn serve_requests<B: Backend>(gateway: &Rc<Gateway<B>>, io: Io<'_>) -> io::Result<()> {
    let is_aborted = Rc::new(Cell::new(false));
    let service = service_fn(|request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let (queue, slot) = (Rc::new(Queue::default()), Rc::clone(&gateway.slot));
        slot.usage.set(Usage { is_established: true, is_busy: false, last: Instant::now() });
        let sink =
            QueueSink { queue: Rc::downgrade(&queue), slot, is_aborted: Rc::clone(&is_aborted) };
        gateway.open(&head, Box::new(body), Rc::new(sink));
        async move {
            let head = poll_fn(|_| queue.head.take().map_or(Poll::Pending, Poll::Ready)).await;
            Ok::<_, Infallible>(head.map(|()| QueueBody(queue)))
        }
    });
    let mut builder = http1::Builder::new();
    // Without `writev`, hyper would copy the chunks, and the writer would take them for written.
    builder.max_buf_size(MAX_HEAD_BYTES as usize).writev(true).title_case_headers(true);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
    let mut drain = pin!(gateway.shared.drain.cancelled());
    let mut is_draining = false;
    poll_fn(|cx| {
        if is_aborted.get() {
            return Poll::Ready(Err(io::Error::other("a response was cut off")));
        }
        if !is_draining && drain.as_mut().poll(cx).is_ready() {
            is_draining = true;
            connection.as_mut().graceful_shutdown();
        }
        connection.as_mut().poll(cx).map_err(io::Error::other)
    })
    .await
}

/// Waits until the client is gone, or has sent no complete head for too long.
async fn silence(slot: &Slot, stream: &RefCell<Stream>, max_idle_ms: u64) -> &'static str {
    loop {
        Timer::new(Duration::from_millis(TICK_MS.min(max_idle_ms))).await;
        let Usage { is_established, is_busy, last } = slot.usage();
        let limit_ms =
            if is_established { max_idle_ms } else { HANDSHAKE_TIMEOUT_MS.min(max_idle_ms) };
        if !is_busy && last.elapsed() >= Duration::from_millis(limit_ms) {
            return "timed out waiting for a request";
        }
        // hyper misses the end of the stream while it holds bytes that it cannot use yet.
        if is_busy && stream.borrow().socket().is_closed_by_peer() {
            return "the client has disconnected";
        }
    }
}

/// The part of a response that hyper has not taken yet.
#[derive(Default)]
struct Queue {
    head: Cell<Option<Response<()>>>,
    chunks: RefCell<VecDeque<Bytes>>,
    is_complete: Cell<bool>,
}

/// Fills a queue, and wakes the connection.
struct QueueSink {
    queue: Weak<Queue>,
    slot: Rc<Slot>,
    is_aborted: Rc<Cell<bool>>,
}

struct QueueBody(Rc<Queue>);

impl Sink for QueueSink {
    fn begin(&self, head: Response<()>) {
        let Some(queue) = self.queue.upgrade() else { return };
        queue.head.set(Some(head));
        self.slot.wake();
    }

    fn send(&self, chunk: Bytes, is_last: bool) {
        let Some(queue) = self.queue.upgrade() else { return };
        queue.chunks.borrow_mut().push_back(chunk);
        queue.is_complete.set(is_last);
        self.slot.wake();
    }

    fn abort(&self) {
        self.is_aborted.set(true);
        self.slot.wake();
    }

    /// Never ready: a client cancels by closing its connection.
    fn poll_cancelled(&self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

impl Body for QueueBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.0.chunks.borrow_mut().pop_front() {
            None if !self.0.is_complete.get() => Poll::Pending,
            chunk => Poll::Ready(chunk.map(Frame::data).map(Ok)),
        }
    }
}

impl Source for Incoming {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        let data =
            Pin::new(self).poll_frame(cx).map_ok(|frame| frame.into_data().unwrap_or_default());
        data.map_err(|error| Error::MalformedMessage(error.to_string()))
    }

    fn len_bytes(&self) -> Option<u64> {
        self.size_hint().exact()
    }
}

/// The socket below hyper.
struct Io<'a> {
    stream: &'a RefCell<Stream>,
    /// The bytes that were read to find the version of HTTP.
    received: Bytes,
}

impl AsyncRead for Io<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.received.is_empty() {
            let read = ready!(self.stream.borrow_mut().poll_read(cx, out.initialize_unfilled()))?;
            out.advance(read);
        } else {
            let taken = self.received.len().min(out.remaining());
            out.put_slice(&self.received.split_to(taken));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Io<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.borrow_mut().poll_write(cx, bytes)
    }

    /// Joins the slices, so that a head and small chunks take one packet.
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
