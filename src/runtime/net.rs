//! TCP and UDP sockets. Bound sockets have `SO_REUSEPORT`, so that executors can share a port.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_lite::{AsyncRead, AsyncWrite};
use nix::poll::{PollFd, PollFlags, poll};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use super::epoll;

/// The most connections that wait to be accepted, as in glommio.
const BACKLOG: i32 = 1024;

/// A listening TCP socket.
pub struct TcpListener(Backend<glommio::net::TcpListener, tokio::net::TcpListener>);

/// A TCP connection.
pub struct TcpStream(Backend<glommio::net::TcpStream, tokio::net::TcpStream>);

/// A UDP socket.
pub struct UdpSocket(Backend<glommio::net::UdpSocket, tokio::net::UdpSocket>);

enum Backend<U, E> {
    Uring(U),
    Epoll(E),
}

/// Makes a call that both back ends spell alike.
macro_rules! on_either {
    ($backend:expr, |$socket:ident| $call:expr) => {
        match $backend {
            Backend::Uring($socket) => $call.map_err(io::Error::from),
            Backend::Epoll($socket) => $call,
        }
    };
}

impl TcpListener {
    /// Listens on `addr`.
    #[allow(unsafe_code, reason = "glommio adopts a socket only by the number of its descriptor")]
    pub fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
        let socket = bound(addr, Type::STREAM)?;
        socket.listen(BACKLOG)?;
        if !epoll::is_current() {
            // glommio's own listeners block.
            socket.set_nonblocking(false)?;
            // SAFETY: the descriptor is that of a listening socket, and has no other owner.
            let listener = unsafe { glommio::net::TcpListener::from_raw_fd(socket.into_raw_fd()) };
            return Ok(TcpListener(Backend::Uring(listener)));
        }
        Ok(TcpListener(Backend::Epoll(tokio::net::TcpListener::from_std(socket.into())?)))
    }

    /// Returns the address, with the port that was bound.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        on_either!(&self.0, |listener| listener.local_addr())
    }

    /// Waits for a connection. Needs a task of its own: glommio keeps a waker for each poll, and
    /// panics at 32,768.
    pub(crate) async fn accept(&self) -> io::Result<TcpStream> {
        Ok(TcpStream(match &self.0 {
            Backend::Uring(listener) => Backend::Uring(listener.accept().await?),
            Backend::Epoll(listener) => Backend::Epoll(listener.accept().await?.0),
        }))
    }
}

impl TcpStream {
    pub(crate) async fn connect(addr: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
        if !epoll::is_current() {
            let stream = glommio::net::TcpStream::connect_timeout(addr, timeout).await?;
            return Ok(TcpStream(Backend::Uring(stream)));
        }
        let stream = tokio::time::timeout(timeout, tokio::net::TcpStream::connect(addr)).await??;
        Ok(TcpStream(Backend::Epoll(stream)))
    }

    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        on_either!(&self.0, |stream| stream.peer_addr())
    }

    /// Turns Nagle's algorithm off.
    pub(crate) fn set_nodelay(&self) -> io::Result<()> {
        on_either!(&self.0, |stream| stream.set_nodelay(true))
    }

    /// Makes TCP probe the other end after `silence`, and then at `interval` until it gives up.
    pub(crate) fn set_keepalive(&self, silence: Duration, interval: Duration) -> io::Result<()> {
        let keepalive = TcpKeepalive::new().with_time(silence).with_interval(interval);
        SockRef::from(&self.fd()).set_tcp_keepalive(&keepalive)
    }

    /// Returns whether the connection has failed or the other end has closed it. Reads nothing.
    pub(crate) fn is_closed_by_peer(&self) -> bool {
        let closed = PollFlags::from_bits_retain(nix::libc::POLLRDHUP);
        poll(&mut [PollFd::new(&self.fd(), closed)], 0) == Ok(1)
    }

    #[allow(unsafe_code, reason = "glommio's sockets lack `AsFd`")]
    fn fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            // SAFETY: the stream owns the descriptor, and closes it only when it is dropped.
            Backend::Uring(stream) => unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) },
            Backend::Epoll(stream) => stream.as_fd(),
        }
    }

    pub(crate) fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        match &self.0 {
            Backend::Uring(stream) => {
                match pin!(stream.shutdown(how)).poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(result) => Ok(result?),
                    Poll::Pending => unreachable!("a shutdown is one system call"),
                }
            }
            Backend::Epoll(stream) => SockRef::from(stream).shutdown(how),
        }
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Backend::Uring(stream) => Pin::new(stream).poll_read(cx, out),
            Backend::Epoll(stream) => {
                let mut out = ReadBuf::new(out);
                Pin::new(stream).poll_read(cx, &mut out).map_ok(|()| out.filled().len())
            }
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        on_either!(&mut self.0, |stream| Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.shutdown(Shutdown::Write))
    }
}

impl UdpSocket {
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
        if !epoll::is_current() {
            return Ok(UdpSocket(Backend::Uring(glommio::net::UdpSocket::bind(addr)?)));
        }
        let socket = tokio::net::UdpSocket::from_std(bound(addr, Type::DGRAM)?.into())?;
        Ok(UdpSocket(Backend::Epoll(socket)))
    }

    pub(crate) async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        on_either!(&self.0, |socket| socket.send_to(bytes, to).await)
    }

    pub(crate) async fn recv_from(&self, out: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        on_either!(&self.0, |socket| socket.recv_from(out).await)
    }
}

/// Binds a socket that does not block.
fn bound(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    rustix::net::sockopt::set_socket_reuseport(&socket, true)?;
    // The connections of another program that had this port, such as etcd, linger for a minute.
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}
