//! TCP, Unix and UDP sockets. Bound IP sockets have `SO_REUSEPORT`, so that executors can share a port.

use std::net::{Ipv6Addr, Shutdown, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, fs, io};

use futures_lite::{AsyncRead, AsyncWrite};
use nix::poll::{PollFd, PollFlags, poll};
use socket2::{Domain, SockAddr, SockRef, TcpKeepalive, Type};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead as _, AsyncWrite as _, Interest, ReadBuf};

use super::epoll;

/// The most connections that wait to be accepted. Linux allows no more by default.
const BACKLOG: i32 = 4096;

/// The address of a stream socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// TCP. To a listener, `0.0.0.0` and `[::]` both mean all addresses of both families, as in Go.
    Ip(SocketAddr),
    /// The file of a Unix socket.
    Unix(PathBuf),
}

/// A listening socket. Dropping it removes the file of a Unix socket.
pub struct Listener {
    backend: Backend<glommio::net::TcpListener, AsyncFd<socket2::Socket>>,
    addr: Address,
}

/// A connection. Both back ends read and write a Unix socket as they do one of TCP.
pub struct Socket(Backend<glommio::net::TcpStream, tokio::net::TcpStream>);

/// A UDP socket.
pub struct UdpSocket {
    backend: Backend<glommio::net::UdpSocket, tokio::net::UdpSocket>,
    local: SocketAddr,
}

enum Backend<U, E> {
    Uring(U),
    Epoll(E),
}

impl From<SocketAddr> for Address {
    fn from(addr: SocketAddr) -> Address {
        Address::Ip(addr)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Ip(addr) => addr.fmt(f),
            Address::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

impl Address {
    /// Returns the IP address and port, unless this is a Unix socket.
    #[must_use]
    pub fn as_ip(&self) -> Option<SocketAddr> {
        match self {
            Address::Ip(addr) => Some(*addr),
            Address::Unix(_) => None,
        }
    }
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

impl Listener {
    /// Listens on `addr`. Replaces the file of a Unix socket on which no process listens.
    #[allow(unsafe_code, reason = "glommio adopts a socket only by the number of its descriptor")]
    pub fn bind(addr: &Address) -> io::Result<Listener> {
        let socket = match addr {
            Address::Ip(addr) => bound(*addr, Type::STREAM, true)?,
            Address::Unix(path) => {
                let is_socket = fs::metadata(path).is_ok_and(|it| it.file_type().is_socket());
                if is_socket && UnixStream::connect(path).is_err() {
                    fs::remove_file(path)?;
                }
                let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
                socket.bind(&SockAddr::unix(path)?).map(|()| socket)?
            }
        };
        let mut addr = addr.clone();
        if let (Address::Ip(addr), Some(local)) = (&mut addr, socket.local_addr()?.as_socket()) {
            addr.set_port(local.port());
        }
        socket.listen(BACKLOG)?;
        // glommio's own listeners block.
        socket.set_nonblocking(epoll::is_current())?;
        let backend = match epoll::is_current() {
            // SAFETY: the socket owns its descriptor, and nothing replaces it.
            true => Backend::Epoll(unsafe { AsyncFd::register(socket) }?),
            // SAFETY: the descriptor is that of a listening socket, and has no other owner.
            false => Backend::Uring(unsafe { FromRawFd::from_raw_fd(socket.into_raw_fd()) }),
        };
        Ok(Listener { backend, addr })
    }

    /// Returns the address, with the port that was bound.
    #[must_use]
    pub fn addr(&self) -> &Address {
        &self.addr
    }

    /// Waits for a connection. Needs a task of its own: glommio keeps a waker for each poll, and
    /// panics at 32,768.
    pub(crate) async fn accept(&self) -> io::Result<Socket> {
        match &self.backend {
            Backend::Uring(listener) => Ok(Socket(Backend::Uring(listener.accept().await?))),
            Backend::Epoll(listener) => {
                Socket::adopt(listener.async_io(Interest::READABLE, |it| it.accept()).await?.0)
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Address::Unix(path) = &self.addr {
            // The next start replaces a file that is left.
            let _ = fs::remove_file(path);
        }
    }
}

impl Socket {
    pub(crate) async fn connect(addr: &Address, timeout: Duration) -> io::Result<Socket> {
        match addr {
            Address::Unix(path) => {
                // This does not wait: it fails if the listener's backlog is full.
                let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
                socket.set_nonblocking(true)?;
                socket.connect(&SockAddr::unix(path)?)?;
                Socket::adopt(socket)
            }
            Address::Ip(addr) if epoll::is_current() => {
                let stream = tokio::time::timeout(timeout, tokio::net::TcpStream::connect(addr));
                Ok(Socket(Backend::Epoll(stream.await??)))
            }
            Address::Ip(addr) => {
                let stream = glommio::net::TcpStream::connect_timeout(addr, timeout);
                Ok(Socket(Backend::Uring(stream.await?)))
            }
        }
    }

    #[allow(unsafe_code, reason = "glommio adopts a socket only by the number of its descriptor")]
    fn adopt(socket: socket2::Socket) -> io::Result<Socket> {
        socket.set_nonblocking(epoll::is_current())?;
        Ok(Socket(match epoll::is_current() {
            true => Backend::Epoll(tokio::net::TcpStream::from_std(socket.into())?),
            // SAFETY: the descriptor is that of a connected socket, and has no other owner.
            false => Backend::Uring(unsafe { FromRawFd::from_raw_fd(socket.into_raw_fd()) }),
        }))
    }

    /// Turns Nagle's algorithm off, and returns the address of the other end. A Unix socket has neither.
    pub(crate) fn prepare(&self) -> io::Result<Option<SocketAddr>> {
        let fd = self.fd();
        let socket = SockRef::from(&fd);
        let remote = socket.peer_addr()?.as_socket().map(canonical);
        remote.map_or(Ok(()), |_| socket.set_tcp_nodelay(true)).map(|()| remote)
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

impl AsyncRead for Socket {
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

impl AsyncWrite for Socket {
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
    #[allow(unsafe_code, reason = "glommio adopts a socket only by the number of its descriptor")]
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
        let socket = bound(addr, Type::DGRAM, true)?;
        let local = socket.local_addr()?.as_socket().unwrap_or(addr);
        socket.set_nonblocking(epoll::is_current())?;
        let backend = match epoll::is_current() {
            true => Backend::Epoll(tokio::net::UdpSocket::from_std(socket.into())?),
            // SAFETY: the descriptor is that of a bound socket, and has no other owner.
            false => Backend::Uring(unsafe { FromRawFd::from_raw_fd(socket.into_raw_fd()) }),
        };
        Ok(UdpSocket { backend, local })
    }

    /// Returns whether the socket has an address of the family of `to`.
    pub(crate) fn reaches(&self, to: SocketAddr) -> bool {
        self.local.ip() == Ipv6Addr::UNSPECIFIED || self.local.is_ipv4() == to.is_ipv4()
    }

    pub(crate) async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        let to = match to {
            SocketAddr::V4(to) if self.local.is_ipv6() => {
                (to.ip().to_ipv6_mapped(), to.port()).into()
            }
            to => to,
        };
        on_either!(&self.backend, |socket| socket.send_to(bytes, to).await)
    }

    pub(crate) async fn recv_from(&self, out: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let received = on_either!(&self.backend, |socket| socket.recv_from(out).await);
        received.map(|(len, from)| (len, canonical(from)))
    }
}

/// Binds an IP socket. An unspecified address covers both families, if the kernel has both. Sockets
/// that are all `shared` may have the same address.
pub fn bound(addr: SocketAddr, kind: Type, is_shared: bool) -> io::Result<socket2::Socket> {
    let bind = |addr: SocketAddr| {
        let socket = socket2::Socket::new(Domain::for_address(addr), kind, None)?;
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        rustix::net::sockopt::set_socket_reuseport(&socket, is_shared)?;
        // The connections of another program that had this port, such as etcd, linger for a minute.
        socket.set_reuse_address(kind == Type::STREAM)?;
        socket.bind(&addr.into()).map(|()| socket)
    };
    if !addr.ip().is_unspecified() {
        return bind(addr);
    }
    bind((Ipv6Addr::UNSPECIFIED, addr.port()).into()).or_else(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Err(error),
        _ => bind(([0; 4], addr.port()).into()),
    })
}

/// Returns an IPv4 address for one that a socket of both families has mapped to IPv6.
fn canonical(mut addr: SocketAddr) -> SocketAddr {
    addr.set_ip(addr.ip().to_canonical());
    addr
}
