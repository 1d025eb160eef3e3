//! A connection between two servers: reads frames, writes bytes, and detects a dead peer.
//!
//! Each end sends a keepalive in every second in which it has sent nothing else, and closes the
//! connection after five seconds or more without a received byte. TCP alone would miss two
//! failures: a machine that has vanished sends no reset, and the kernel of a frozen process still
//! acknowledges.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

use super::frame::{FrameError, KEEPALIVE, PeerFrameReader};
use super::hello::{HelloError, MAX_HELLO_BYTES};
use crate::rpc::stream::{MaybeTlsStream, origin_of};
use crate::rpc::tls::TlsContext;
use crate::runtime::{self, AsyncTimer};
use crate::types::{ClusterId, PREVIOUS_RELEASE, SuccessorCluster};

/// The interval between keepalives on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest interval between two progress reports for a frame that is still arriving.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);

/// The reason why a connection ended or could not be made.
#[derive(Debug, Error)]
pub(super) enum PeerConnectionError {
    #[error(transparent)]
    Connect(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error("the other end closed the connection")]
    Closed,
    #[error("the other end closed the connection in the middle of a frame")]
    TruncatedFrame,
    #[error("no data from the peer for {} s", .0.as_secs())]
    IdleTimeout(Duration),
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    #[error("unexpected message from the peer")]
    UnexpectedMessage,
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error("the certificate of the other end does not have {0}")]
    Certificate(String),
    #[error("the peer refuses: the certificate of this node does not have {0}")]
    Untrusted(String),
    #[error("the peer refuses: {0}")]
    Rejected(String),
    /// The release of the peer is too old.
    #[error("the peer runs a release before {PREVIOUS_RELEASE}")]
    Outdated,
    /// The peer's cluster has replaced this server's cluster by a forced recovery.
    #[error("the peer refuses: it was forced into a new cluster, {}", .0.cluster)]
    Fenced(SuccessorCluster),
    #[error("the peer refuses: {cause}")]
    OtherCluster { cause: String, cluster: ClusterId },
}

impl PeerConnectionError {
    /// Returns whether the peer's machine refused the connection, which means that no process
    /// listens at that address.
    pub(super) fn is_connection_refused(&self) -> bool {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        matches!(self, PeerConnectionError::Connect(error) if matches!(error.kind(), ConnectionRefused | NotFound))
    }
}

/// A connection to a peer that carries frames. At most one task reads and one task writes; they may
/// be the same task. Dropping the connection closes it.
pub(super) struct PeerConnection {
    stream: RefCell<MaybeTlsStream>,
    reader: RefCell<PeerFrameReader>,
    /// True if bytes have arrived since the last check of
    /// [`monitor_liveness`](PeerConnection::monitor_liveness).
    has_received: Cell<bool>,
    /// `None` for a Unix socket.
    remote: Option<SocketAddr>,
}

impl PeerConnection {
    /// Wraps a connected stream. Until [`set_frame_limit`](PeerConnection::set_frame_limit) raises
    /// the limit, it accepts only frames as small as those of the handshake.
    ///
    /// # Errors
    /// When the stream is already broken.
    pub(super) fn new(stream: MaybeTlsStream) -> Result<Rc<PeerConnection>, PeerConnectionError> {
        let remote = stream.socket().set_nodelay_and_get_peer()?;
        Ok(Rc::new(PeerConnection {
            stream: RefCell::new(stream),
            reader: RefCell::new(PeerFrameReader::new(MAX_HELLO_BYTES)),
            has_received: Cell::new(false),
            remote,
        }))
    }

    /// Returns whether the other end has the certificate of a member, or needs none because the
    /// connection is plaintext. The result is valid only after the first frame.
    pub(super) async fn is_peer(&self, tls: &TlsContext, dialed_host: Option<&str>) -> bool {
        let is_plaintext = !self.stream.borrow().is_encrypted();
        let certificate = self.stream.borrow().certificate().cloned();
        is_plaintext
            || tls.is_peer(certificate, self.remote.map(|addr| addr.ip()), dialed_host).await
    }

    /// Returns the address of the other end, for the log.
    pub(super) fn remote(&self) -> String {
        self.remote.map_or_else(|| "a Unix socket".to_owned(), |addr| addr.to_string())
    }

    /// Returns the address of the other end without its port.
    pub(super) fn host(&self) -> String {
        self.remote.map_or_else(|| self.remote(), |addr| addr.ip().to_canonical().to_string())
    }

    /// Returns the address under which the other end counts towards limits per address.
    pub(super) fn origin(&self) -> IpAddr {
        origin_of(self.remote)
    }

    /// Accepts frames with bodies of up to `limit_bytes` from now on.
    pub(super) fn set_frame_limit(&self, limit_bytes: usize) {
        self.reader.borrow_mut().set_limit(limit_bytes);
    }

    /// Returns the body of the next frame. It yields to other tasks only between reads of the
    /// socket, so all frames of one read are handled together.
    ///
    /// # Errors
    /// When the connection ended or received an invalid frame.
    pub(super) async fn next_frame(&self) -> Result<Bytes, PeerConnectionError> {
        self.next_frame_reporting(|_| {}).await
    }

    /// Works as `next_frame` does. While a frame arrives slowly, it also calls `report`
    /// periodically with the time since the frame began.
    pub(super) async fn next_frame_reporting(
        &self,
        report: impl Fn(Duration),
    ) -> Result<Bytes, PeerConnectionError> {
        let mut began = None;
        let mut reported = Duration::ZERO;
        loop {
            let frame = self.reader.borrow_mut().next_frame()?;
            if let Some(body) = frame {
                return Ok(body);
            }

            if self.reader.borrow().is_mid_frame() {
                let age = began.get_or_insert_with(Instant::now).elapsed();
                if age >= reported + PROGRESS_INTERVAL {
                    reported = age;
                    report(age);
                }
            }

            // Let other tasks run, even if this peer always has more to send.
            runtime::yield_if_needed().await;
            if poll_fn(|cx| self.poll_receive(cx)).await? == 0 {
                let is_mid_frame = self.reader.borrow().is_mid_frame();
                return Err(if is_mid_frame {
                    PeerConnectionError::TruncatedFrame
                } else {
                    PeerConnectionError::Closed
                });
            }
        }
    }

    /// Writes all of `bytes`.
    ///
    /// # Errors
    /// When the connection ended. The peer may have received any part of `bytes`.
    pub(super) async fn write_all(&self, mut bytes: BytesMut) -> Result<(), PeerConnectionError> {
        while bytes.has_remaining() {
            let written = poll_fn(|cx| self.poll_write(cx, &[IoSlice::new(&bytes)])).await?;
            bytes.advance(written);
        }
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Writes at least one byte of `parts`, which must not all be empty.
    pub(super) fn poll_write(
        &self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<Result<usize, PeerConnectionError>> {
        match ready!(self.stream.borrow_mut().poll_write_vectored(cx, parts)) {
            Ok(0) => Poll::Ready(Err(PeerConnectionError::Closed)),
            Ok(written) => Poll::Ready(Ok(written)),
            Err(error) => Poll::Ready(Err(error.into())),
        }
    }

    /// Waits until the socket has taken all written bytes.
    pub(super) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<Result<(), PeerConnectionError>> {
        self.stream.borrow_mut().poll_flush(cx).map_err(PeerConnectionError::Io)
    }

    /// Sends a keepalive, unless the socket's send buffer is full. Use it only on an end that sends
    /// nothing else, or the keepalive could land in the middle of another frame.
    ///
    /// # Errors
    /// When the connection ended.
    pub(super) fn send_keepalive(&self) -> Result<(), PeerConnectionError> {
        let cx = &mut Context::from_waker(Waker::noop());
        match self.poll_write(cx, &[IoSlice::new(&KEEPALIVE)]) {
            Poll::Pending => Ok(()),
            Poll::Ready(Ok(written)) if written == KEEPALIVE.len() => Ok(()),
            Poll::Ready(Ok(_)) => Err(PeerConnectionError::Closed),
            Poll::Ready(Err(error)) => Err(error),
        }
    }

    /// Calls `send_keepalive` once per keepalive interval. Returns when the peer has sent nothing
    /// for `timeout`, or `send_keepalive` fails.
    ///
    /// It counts timer ticks instead of elapsed time, so that a stall of this process is not
    /// mistaken for silence of the peer.
    pub(super) async fn monitor_liveness(
        &self,
        timeout: &Cell<Duration>,
        send_keepalive: impl Fn() -> Result<(), PeerConnectionError>,
    ) -> PeerConnectionError {
        let mut silent_intervals = 0;
        loop {
            AsyncTimer::lazy(KEEPALIVE_INTERVAL).await;
            silent_intervals = if self.has_received.take() { 0 } else { silent_intervals + 1 };
            if KEEPALIVE_INTERVAL * silent_intervals >= timeout.get() {
                return PeerConnectionError::IdleTimeout(timeout.get());
            }
            if let Err(error) = send_keepalive() {
                return error;
            }
        }
    }

    /// Closes the connection at once. Pending reads and writes return.
    pub(super) fn close(&self) {
        self.stream.borrow_mut().close();
    }

    fn poll_receive(&self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut reader = self.reader.borrow_mut();
        let count = ready!(self.stream.borrow_mut().poll_read(cx, reader.spare_capacity()))?;
        reader.mark_received(count);
        self.has_received.set(true);
        Poll::Ready(Ok(count))
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        // Shut the socket down explicitly. Closing the descriptor is not enough, because the kernel
        // keeps the socket open while a poll on it is pending.
        self.close();
    }
}
