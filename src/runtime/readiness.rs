//! Waits until a non-blocking socket can be read or written.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::task::{Context, Poll, ready};

use futures_lite::FutureExt;
use nix::poll::PollFlags;
use socket2::Socket;
use tokio::io::unix::AsyncFd;

use super::ring::Request;
use super::uring;

/// A socket that the executor watches. One task at a time may wait for each direction.
pub(super) enum Watched {
    /// Has a request for each direction in which the socket was not ready.
    Uring([RefCell<Option<Request>>; 2], Socket),
    Epoll(AsyncFd<Socket>),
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

    /// Makes `call` until it does not return `WouldBlock`. `is_last` says whether a result shows that
    /// the next call would, as a short read does; that call is then saved.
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
                Watched::Uring(requests, socket) => {
                    let mut request = requests[direction as usize].borrow_mut();
                    if let Some(request) = &mut *request {
                        // The call has the socket's error, if there is one.
                        let _ = ready!(request.poll(cx));
                    }
                    let result = call(socket);
                    let events = [PollFlags::POLLIN, PollFlags::POLLOUT][direction as usize];
                    *request =
                        must_wait(&result).then(|| Request::readiness(socket.as_fd(), events));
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

    /// Makes `call` until it does not return `WouldBlock`.
    pub(super) async fn call<T>(
        &self,
        direction: Direction,
        mut call: impl FnMut(&Socket) -> io::Result<T>,
    ) -> io::Result<T> {
        std::future::poll_fn(|cx| self.poll_call(cx, direction, &mut call, |_| false)).await
    }
}
