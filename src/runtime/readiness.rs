//! Waits until a non-blocking socket can be read or written.
//!
//! On epoll, tokio tracks the readiness. On io_uring, a socket call that would block is followed by
//! a poll request in the ring. Reads use a *multishot* poll, which stays active and reports each
//! arrival of data. An *executor* is the thread that runs the async tasks.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::FutureExt;
use nix::libc::{POLLERR, POLLHUP, POLLRDHUP};
use nix::poll::PollFlags;
use socket2::Socket;
use tokio::io::unix::AsyncFd;

use super::ring::{RingRequest, RingTimer};
use super::uring;

/// The pause between write attempts on a full socket whose peer has shut down its sending side.
/// Most kernels complete every poll on such a socket at once, with only `POLLRDHUP`, so without a
/// pause the writer would spin.
const HALF_CLOSED_PAUSE: Duration = Duration::from_millis(10);
const CLOSED_EVENTS: usize = (POLLRDHUP | POLLHUP | POLLERR) as usize;

/// A non-blocking socket that is registered with the executor. Only one task at a time may wait to
/// read, and one to write.
pub(super) enum WatchedSocket {
    /// A socket on the io_uring back end. The array holds what the next read and the next write
    /// must each wait for, indexed by [`IoDirection`].
    Uring([RefCell<ReadinessWait>; 2], Socket),
    Epoll(AsyncFd<Socket>),
}

/// What must happen on io_uring before the next read or write of a socket is attempted.
#[derive(Default)]
pub(super) enum ReadinessWait {
    /// Wait until this io_uring poll request reports that the socket is readable or writable.
    Request(RingRequest),
    /// Wait for this timer, because the peer has half-closed the connection. Polling such a socket
    /// completes at once even if it is still full, so the writer would spin; see
    /// [`HALF_CLOSED_PAUSE`].
    Pause(RingTimer),
    /// Read at once, because the last read may have left data in the socket. The multishot poll
    /// request, which reports each arrival of data, stays active for when a read would block again.
    Armed(RingRequest),
    /// Nothing: the call may be attempted at once.
    #[default]
    None,
}

impl ReadinessWait {
    /// Completes when the socket call should be tried again. If the socket has an error, that call
    /// returns it.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            ReadinessWait::Armed(_) | ReadinessWait::None => Poll::Ready(()),
            ReadinessWait::Pause(timer) => timer.poll(cx),
            ReadinessWait::Request(request) => match ready!(request.poll(cx)) {
                Ok(events) if events == POLLRDHUP as usize => {
                    *self = ReadinessWait::Pause(RingTimer::new(HALF_CLOSED_PAUSE, false));
                    self.poll(cx)
                }
                Ok(events) if events & CLOSED_EVENTS == 0 => Poll::Ready(()),
                // The socket was closed or has failed. A poll request reports that only once, and
                // the next read may still return buffered data instead of the error. Drop the
                // request, so that a later wait submits a new one and sees the event again instead
                // of hanging.
                _ => {
                    *self = ReadinessWait::None;
                    Poll::Ready(())
                }
            },
        }
    }

    /// Returns what the next read or write must wait for, given the result of the one just made. If
    /// `must_wait` is true, another attempt would block now, so it waits for an io_uring poll
    /// request; otherwise it may proceed at once.
    fn next(self, must_wait: bool, socket: &Socket, direction: IoDirection) -> ReadinessWait {
        match (self, direction) {
            (
                ReadinessWait::Request(request) | ReadinessWait::Armed(request),
                IoDirection::Read,
            ) if !request.has_ended() => {
                if must_wait {
                    ReadinessWait::Request(request)
                } else {
                    ReadinessWait::Armed(request)
                }
            }
            _ if !must_wait => ReadinessWait::None,
            (_, IoDirection::Read) => {
                ReadinessWait::Request(RingRequest::multishot_readable(socket.as_fd()))
            }
            (_, IoDirection::Write) => {
                ReadinessWait::Request(RingRequest::readiness(socket.as_fd(), PollFlags::POLLOUT))
            }
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum IoDirection {
    Read,
    Write,
}

impl WatchedSocket {
    #[allow(unsafe_code, reason = "tokio cannot check that the descriptor stays the same")]
    pub(super) fn new(socket: Socket) -> io::Result<WatchedSocket> {
        socket.set_nonblocking(true)?;
        Ok(match uring::is_current() {
            true => WatchedSocket::Uring(Default::default(), socket),
            // SAFETY: the socket owns its descriptor, and nothing replaces it.
            false => WatchedSocket::Epoll(unsafe { AsyncFd::register(socket) }?),
        })
    }

    pub(super) fn socket(&self) -> &Socket {
        match self {
            WatchedSocket::Uring(_, socket) => socket,
            WatchedSocket::Epoll(socket) => socket.get_ref(),
        }
    }

    /// Repeats `call` whenever the socket is ready, until it returns something other than
    /// `WouldBlock`.
    ///
    /// `is_drained` returns true for a result which implies that the next call would block, such as
    /// a short read. The next call then waits for readiness first, which saves a system call.
    pub(super) fn poll_call<T>(
        &self,
        cx: &mut Context<'_>,
        direction: IoDirection,
        mut call: impl FnMut(&Socket) -> io::Result<T>,
        is_drained: impl Fn(&T) -> bool,
    ) -> Poll<io::Result<T>> {
        let would_block = |error: &io::Error| error.kind() == ErrorKind::WouldBlock;
        let must_wait =
            |result: &io::Result<T>| result.as_ref().map_or_else(would_block, &is_drained);

        loop {
            let result = match self {
                WatchedSocket::Uring(waits, socket) => {
                    let mut wait = waits[direction as usize].borrow_mut();
                    ready!(wait.poll(cx));
                    let result = call(socket);
                    *wait = std::mem::take(&mut *wait).next(must_wait(&result), socket, direction);
                    result
                }
                WatchedSocket::Epoll(socket) => {
                    let mut readiness = ready!(match direction {
                        IoDirection::Read => socket.poll_read_ready(cx),
                        IoDirection::Write => socket.poll_write_ready(cx),
                    })?;
                    let result = call(socket.get_ref());
                    if must_wait(&result) {
                        readiness.clear_ready();
                    }
                    result
                }
            };

            if !result.as_ref().is_err_and(would_block) {
                return Poll::Ready(result);
            }
        }
    }

    /// Repeats `call` whenever the socket is ready, until it returns something other than
    /// `WouldBlock`.
    pub(super) async fn call<T>(
        &self,
        direction: IoDirection,
        mut call: impl FnMut(&Socket) -> io::Result<T>,
    ) -> io::Result<T> {
        std::future::poll_fn(|cx| self.poll_call(cx, direction, &mut call, |_| false)).await
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::time::Instant;

    use socket2::{Domain, Type};

    use super::*;
    use crate::runtime::{IoBackend, block_on};
    use crate::skip;

    #[test]
    fn a_wait_to_write_pauses_if_the_peer_has_only_shut_down() {
        skip::unless!(skip::io_uring());
        let test = async {
            let (socket, peer) = Socket::pair(Domain::UNIX, Type::STREAM, None).unwrap();
            let watched = WatchedSocket::new(socket).unwrap();
            while watched.socket().send(&[0; 4096]).is_ok() {}
            peer.shutdown(Shutdown::Write).unwrap();
            // Ask for `POLLRDHUP` explicitly, because some kernels report the shutdown only then.
            let events = PollFlags::from_bits_retain(POLLRDHUP) | PollFlags::POLLOUT;
            let mut wait =
                ReadinessWait::Request(RingRequest::readiness(watched.socket().as_fd(), events));
            let began = Instant::now();
            std::future::poll_fn(|cx| wait.poll(cx)).await;
            assert!(began.elapsed() >= HALF_CLOSED_PAUSE);
        };
        block_on(IoBackend::Auto, test).expect("an executor");
    }
}
