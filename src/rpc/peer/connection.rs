//! A connection between two servers: reads frames, writes bytes, and detects a dead peer.
//!
//! Each end sends a keepalive in every second in which it has sent nothing else, and closes the connection after five seconds or more without a received byte. TCP alone would miss two failures: a machine that has vanished sends no reset, and the kernel of a frozen process still acknowledges.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

use super::frame::{FrameError, FrameReader, KEEPALIVE};
use super::hello::{HelloError, MAX_HELLO_BYTES};
use crate::rpc::stream::{Stream, origin_of};
use crate::rpc::tls::Tls;
use crate::runtime::{self, Timer};
use crate::types::{ClusterId, PREVIOUS_RELEASE, Successor};

/// The interval between keepalives on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest interval between two progress reports for a frame that is still arriving.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);

/// The reason why a connection ended or could not be made.
#[derive(Debug, Error)]
pub(super) enum Broken {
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
    CutShort,
    #[error("no data from the peer for {} s", .0.as_secs())]
    Silent(Duration),
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    #[error("unexpected message from the peer")]
    WrongWay,
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error("the certificate of the other end does not have {0}")]
    Certificate(String),
    #[error("the peer refuses: the certificate of this node does not have {0}")]
    Untrusted(String),
    #[error("the peer refuses: {0}")]
    Refused(String),
    /// The release of the peer is too old.
    #[error("the peer runs a release before {PREVIOUS_RELEASE}")]
    Outdated,
    /// The peer's cluster has replaced this server's cluster by a forced recovery.
    #[error("the peer refuses: it was forced into a new cluster, {}", .0.cluster)]
    Superseded(Successor),
    #[error("the peer refuses: {cause}")]
    OtherCluster { cause: String, cluster: ClusterId },
}

impl Broken {
    /// Returns whether the peer's machine refused the connection, which means that no process listens at that address.
    pub(super) fn is_refused_dial(&self) -> bool {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        matches!(self, Broken::Connect(error) if matches!(error.kind(), ConnectionRefused | NotFound))
    }
}

/// A connection to a peer that carries frames. At most one task reads and one task writes; they may be the same task. Dropping the connection closes it.
pub(super) struct PeerConnection {
    stream: RefCell<Stream>,
    inbox: RefCell<FrameReader>,
    /// True if bytes have arrived since the last check of [`watch`](PeerConnection::watch).
    heard: Cell<bool>,
    /// `None` for a Unix socket.
    remote: Option<SocketAddr>,
}

impl PeerConnection {
    /// Wraps a connected stream. Until [`allow`](PeerConnection::allow) raises the limit, it accepts only frames as small as those of the handshake.
    ///
    /// # Errors
    /// When the stream is already broken.
    pub(super) fn new(stream: Stream) -> Result<Rc<PeerConnection>, Broken> {
        let remote = stream.socket().prepare()?;
        Ok(Rc::new(PeerConnection {
            stream: RefCell::new(stream),
            inbox: RefCell::new(FrameReader::new(MAX_HELLO_BYTES)),
            heard: Cell::new(false),
            remote,
        }))
    }

    /// Returns whether the other end has the certificate of a member, or needs none because the
    /// connection is plaintext. The result is valid only after the first frame.
    pub(super) async fn is_peer(&self, tls: &Tls, dialed_host: Option<&str>) -> bool {
        let is_plaintext = !self.stream.borrow().is_encrypted();
        let certificate = self.stream.borrow().certificate().cloned();
        is_plaintext || tls.is_peer(certificate, self.remote.map(|it| it.ip()), dialed_host).await
    }

    /// Returns the address of the other end, for the log.
    pub(super) fn remote(&self) -> String {
        self.remote.map_or_else(|| "a Unix socket".to_owned(), |addr| addr.to_string())
    }

    /// Returns the address of the other end without its port.
    pub(super) fn host(&self) -> String {
        self.remote.map_or_else(|| self.remote(), |addr| addr.ip().to_canonical().to_string())
    }

    pub(super) fn origin(&self) -> IpAddr {
        origin_of(self.remote)
    }

    /// Accepts frames with bodies of up to `limit_bytes` from now on.
    pub(super) fn allow(&self, limit_bytes: usize) {
        self.inbox.borrow_mut().set_limit(limit_bytes);
    }

    /// Returns the body of the next frame. It yields to other tasks only between reads of the socket, so all frames of one read are handled together.
    ///
    /// # Errors
    /// When the connection ended or received an invalid frame.
    pub(super) async fn next_frame(&self) -> Result<Bytes, Broken> {
        self.next_frame_reporting(|_| {}).await
    }

    /// Works as `next_frame` does. While a frame arrives slowly, it also calls `report` periodically with the time since the frame began.
    pub(super) async fn next_frame_reporting(
        &self,
        report: impl Fn(Duration),
    ) -> Result<Bytes, Broken> {
        let mut began = None;
        let mut reported = Duration::ZERO;
        loop {
            let frame = self.inbox.borrow_mut().next_frame()?;
            if let Some(body) = frame {
                return Ok(body);
            }

            if self.inbox.borrow().is_amid_frame() {
                let age = began.get_or_insert_with(Instant::now).elapsed();
                if age >= reported + PROGRESS_INTERVAL {
                    reported = age;
                    report(age);
                }
            }

            // Let other tasks run, even if this peer always has more to send.
            runtime::yield_if_needed().await;
            if poll_fn(|cx| self.poll_receive(cx)).await? == 0 {
                let amid_frame = self.inbox.borrow().is_amid_frame();
                return Err(if amid_frame { Broken::CutShort } else { Broken::Closed });
            }
        }
    }

    /// Writes all of `bytes`.
    ///
    /// # Errors
    /// When the connection ended. The peer may have received any part of `bytes`.
    pub(super) async fn write_all(&self, mut bytes: BytesMut) -> Result<(), Broken> {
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
    ) -> Poll<Result<usize, Broken>> {
        match ready!(self.stream.borrow_mut().poll_write_vectored(cx, parts)) {
            Ok(0) => Poll::Ready(Err(Broken::Closed)),
            Ok(written) => Poll::Ready(Ok(written)),
            Err(error) => Poll::Ready(Err(error.into())),
        }
    }

    /// Waits until the socket has taken all written bytes.
    pub(super) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<Result<(), Broken>> {
        self.stream.borrow_mut().poll_flush(cx).map_err(Broken::Io)
    }

    /// Sends a keepalive, unless the socket's send buffer is full. Use it only on an end that sends nothing else, or the keepalive could land in the middle of another frame.
    ///
    /// # Errors
    /// When the connection ended.
    pub(super) fn send_keepalive(&self) -> Result<(), Broken> {
        let cx = &mut Context::from_waker(Waker::noop());
        match self.poll_write(cx, &[IoSlice::new(&KEEPALIVE)]) {
            Poll::Pending => Ok(()),
            Poll::Ready(Ok(written)) if written == KEEPALIVE.len() => Ok(()),
            Poll::Ready(Ok(_)) => Err(Broken::Closed),
            Poll::Ready(Err(broken)) => Err(broken),
        }
    }

    /// Calls `beat` once per keepalive interval. Returns when the peer has sent nothing for `timeout`, or `beat` fails.
    ///
    /// It counts timer ticks instead of elapsed time, so that a stall of this process is not mistaken for silence of the peer.
    pub(super) async fn watch(
        &self,
        timeout: &Cell<Duration>,
        beat: impl Fn() -> Result<(), Broken>,
    ) -> Broken {
        let mut silent_intervals = 0;
        loop {
            Timer::lazy(KEEPALIVE_INTERVAL).await;
            silent_intervals = if self.heard.take() { 0 } else { silent_intervals + 1 };
            if KEEPALIVE_INTERVAL * silent_intervals >= timeout.get() {
                return Broken::Silent(timeout.get());
            }
            if let Err(broken) = beat() {
                return broken;
            }
        }
    }

    /// Closes the connection at once. Pending reads and writes return.
    pub(super) fn close(&self) {
        self.stream.borrow_mut().close();
    }

    fn poll_receive(&self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.borrow_mut();
        let count = ready!(self.stream.borrow_mut().poll_read(cx, inbox.room()))?;
        inbox.received(count);
        self.heard.set(true);
        Poll::Ready(Ok(count))
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        // Shut the socket down explicitly. Closing the descriptor is not enough, because the kernel keeps the socket open while a poll on it is pending.
        self.close();
    }
}
