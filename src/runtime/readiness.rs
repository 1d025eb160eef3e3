//! Waits until a non-blocking socket can be read or written.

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

use super::ring::{Request, Timer};
use super::uring;

/// The pause between write attempts on a full socket whose peer has shut down its sending side. Most kernels complete every poll on such a socket at once, with only `POLLRDHUP`, so without a pause the writer would spin.
const HALF_CLOSED_PAUSE: Duration = Duration::from_millis(10);
const ENDS: usize = (POLLRDHUP | POLLHUP | POLLERR) as usize;

/// A non-blocking socket that is registered with the executor. Only one task at a time may wait to read, and one to write.
pub(super) enum Watched {
    /// On io_uring: the wait state for reading and for writing, and the socket.
    Uring([RefCell<Wait>; 2], Socket),
    Epoll(AsyncFd<Socket>),
}

/// What must happen on io_uring before the next read or write of a socket is attempted.
#[derive(Default)]
pub(super) enum Wait {
    Request(Request),
    Pause(Timer),
    /// The multishot poll for reads is still active, but the socket may have more data, so the next read need not wait for it.
    Kept(Request),
    #[default]
    None,
}

impl Wait {
    /// Completes when the socket call should be tried again. If the socket has an error, that call returns it.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Wait::Kept(_) | Wait::None => Poll::Ready(()),
            Wait::Pause(timer) => timer.poll(cx),
            Wait::Request(request) => match ready!(request.poll(cx)) {
                Ok(events) if events == POLLRDHUP as usize => {
                    *self = Wait::Pause(Timer::new(HALF_CLOSED_PAUSE, false));
                    self.poll(cx)
                }
                Ok(events) if events & ENDS == 0 => Poll::Ready(()),
                // A close or an error is reported only once, and the next read may return data instead. Drop the request, so that a later wait polls again and sees the event.
                _ => {
                    *self = Wait::None;
                    Poll::Ready(())
                }
            },
        }
    }

    /// Returns the wait state that follows a socket call. `must_wait` is true if another call would block now.
    fn next(self, must_wait: bool, socket: &Socket, direction: Direction) -> Wait {
        match (self, direction) {
            (Wait::Request(it) | Wait::Kept(it), Direction::Read) if !it.has_ended() => {
                if must_wait { Wait::Request(it) } else { Wait::Kept(it) }
            }
            _ if !must_wait => Wait::None,
            (_, Direction::Read) => Wait::Request(Request::arrivals(socket.as_fd())),
            (_, Direction::Write) => {
                Wait::Request(Request::readiness(socket.as_fd(), PollFlags::POLLOUT))
            }
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Read,
    Write,
}

impl Watched {
    #[allow(unsafe_code, reason = "tokio cannot check that the descriptor stays the same")]
    pub(super) fn new(socket: Socket) -> io::Result<Watched> {
        socket.set_nonblocking(true)?;
        Ok(match uring::is_current() {
            true => Watched::Uring(Default::default(), socket),
            // SAFETY: the socket owns its descriptor, and nothing replaces it.
            false => Watched::Epoll(unsafe { AsyncFd::register(socket) }?),
        })
    }

    pub(super) fn socket(&self) -> &Socket {
        match self {
            Watched::Uring(_, socket) => socket,
            Watched::Epoll(socket) => socket.get_ref(),
        }
    }

    /// Repeats `call` whenever the socket is ready, until it returns something other than `WouldBlock`.
    ///
    /// `is_last` returns true for a result which implies that the next call would block, such as a short read. The next call then waits for readiness first, which saves a system call.
    pub(super) fn poll_call<T>(
        &self,
        cx: &mut Context<'_>,
        direction: Direction,
        mut call: impl FnMut(&Socket) -> io::Result<T>,
        is_last: impl Fn(&T) -> bool,
    ) -> Poll<io::Result<T>> {
        let would_block = |error: &io::Error| error.kind() == ErrorKind::WouldBlock;
        let must_wait = |result: &io::Result<T>| result.as_ref().map_or_else(would_block, &is_last);

        loop {
            let result = match self {
                Watched::Uring(waits, socket) => {
                    let mut wait = waits[direction as usize].borrow_mut();
                    ready!(wait.poll(cx));
                    let result = call(socket);
                    *wait = std::mem::take(&mut *wait).next(must_wait(&result), socket, direction);
                    result
                }
                Watched::Epoll(socket) => {
                    let mut readiness = ready!(match direction {
                        Direction::Read => socket.poll_read_ready(cx),
                        Direction::Write => socket.poll_write_ready(cx),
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

    /// Repeats `call` whenever the socket is ready, until it returns something other than `WouldBlock`.
    pub(super) async fn call<T>(
        &self,
        direction: Direction,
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
    use crate::runtime::{Io, block_on};
    use crate::skip;

    #[test]
    fn a_wait_to_write_pauses_if_the_peer_has_only_shut_down() {
        skip::unless!(skip::io_uring());
        let test = async {
            let (socket, peer) = Socket::pair(Domain::UNIX, Type::STREAM, None).unwrap();
            let watched = Watched::new(socket).unwrap();
            while watched.socket().send(&[0; 4096]).is_ok() {}
            peer.shutdown(Shutdown::Write).unwrap();
            // Ask for `POLLRDHUP` explicitly, because some kernels report the shutdown only then.
            let events = PollFlags::from_bits_retain(POLLRDHUP) | PollFlags::POLLOUT;
            let mut wait = Wait::Request(Request::readiness(watched.socket().as_fd(), events));
            let began = Instant::now();
            std::future::poll_fn(|cx| wait.poll(cx)).await;
            assert!(began.elapsed() >= HALF_CLOSED_PAUSE);
        };
        block_on(Io::Auto, test).expect("an executor");
    }
}
