//! Provides async TCP, Unix and UDP sockets. IP sockets are bound with `SO_REUSEPORT`, unless they are bound exclusively.

use std::io::{ErrorKind, IoSlice};
use std::net::{Ipv6Addr, Shutdown, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, fs, io};

use futures_lite::{AsyncRead, AsyncWrite};
use nix::libc::{EINPROGRESS, MSG_NOSIGNAL};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::net::{RecvFlags, recv, recvfrom};
use socket2::{Domain, SockAddr, TcpKeepalive, Type};

use super::readiness::{Direction, Watched};
use super::wait::within;

/// The length of the listen queue. It equals Linux's default limit, `somaxconn`.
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
    watched: Watched,
    addr: Address,
}

/// A connected TCP or Unix socket, registered with the current executor.
pub struct Socket(Watched);

/// An accepted connection that is not yet registered with an executor, so it can move to another thread.
pub struct Detached(pub(super) socket2::Socket);

/// A UDP socket, registered with the current executor.
pub struct UdpSocket {
    watched: Watched,
    pub(crate) local: SocketAddr,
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

impl Listener {
    /// Listens on `addr`. A stale Unix socket file, on which no process listens, is replaced.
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
        Listener::listen(socket, addr.clone())
    }

    /// Listens on `addr` without `SO_REUSEPORT`, so it fails if another socket listens there.
    pub(crate) fn bind_exclusive(addr: SocketAddr) -> io::Result<Listener> {
        Listener::listen(bound(addr, Type::STREAM, false)?, addr.into())
    }

    fn listen(socket: socket2::Socket, mut addr: Address) -> io::Result<Listener> {
        if let (Address::Ip(addr), Some(local)) = (&mut addr, socket.local_addr()?.as_socket()) {
            addr.set_port(local.port());
        }
        socket.listen(BACKLOG)?;
        Ok(Listener { watched: Watched::new(socket)?, addr })
    }

    /// Returns the address, with the port that was bound.
    #[must_use]
    pub fn addr(&self) -> &Address {
        &self.addr
    }

    /// Waits for a connection.
    pub(crate) async fn accept(&self) -> io::Result<Socket> {
        self.accept_detached().await?.attach()
    }

    /// Accepts a connection without registering it, so that it can be passed to any executor.
    pub(crate) async fn accept_detached(&self) -> io::Result<Detached> {
        let (socket, _) = self.watched.call(Direction::Read, socket2::Socket::accept).await?;
        Ok(Detached(socket))
    }
}

impl Detached {
    /// Returns the address that the other end has dialed.
    pub(crate) fn dialed(&self) -> Option<Address> {
        let local = self.0.local_addr().ok()?;
        let path = local.as_pathname().map(|path| Address::Unix(path.into()));
        path.or(local.as_socket().map(|addr| canonical(addr).into()))
    }

    /// Registers the connection with this thread's executor.
    pub(crate) fn attach(self) -> io::Result<Socket> {
        Ok(Socket(Watched::new(self.0)?))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Address::Unix(path) = &self.addr {
            // Ignore a failure: the next start replaces a stale socket file.
            let _ = fs::remove_file(path);
        }
    }
}

impl Socket {
    pub(crate) async fn connect(addr: &Address, timeout: Duration) -> io::Result<Socket> {
        let addr = match addr {
            Address::Ip(addr) => SockAddr::from(*addr),
            Address::Unix(path) => SockAddr::unix(path)?,
        };

        let socket = socket2::Socket::new(addr.domain(), Type::STREAM.nonblocking(), None)?;
        // A TCP connect continues in the background (`EINPROGRESS`). A Unix socket connects at once, or fails if the listener's backlog is full.
        match socket.connect(&addr) {
            Err(error) if error.raw_os_error() != Some(EINPROGRESS) => return Err(error),
            _ => {}
        }

        let watched = Watched::new(socket)?;
        // Once the socket is writable, it has either an error or a peer address. With neither, the connect is still in progress.
        let connected = watched.call(Direction::Write, |socket| match socket.take_error()? {
            Some(error) => Err(error),
            None => socket.peer_addr().map_err(|error| match error.kind() {
                ErrorKind::NotConnected if !is_closed(socket) => ErrorKind::WouldBlock.into(),
                _ => socket.take_error().ok().flatten().unwrap_or(error),
            }),
        });
        within(timeout, connected).await.ok_or(ErrorKind::TimedOut)??;
        Ok(Socket(watched))
    }

    /// Disables Nagle's algorithm, and returns the peer's IP address. For a Unix socket, does nothing and returns `None`.
    pub(crate) fn prepare(&self) -> io::Result<Option<SocketAddr>> {
        let socket = self.0.socket();
        let remote = socket.peer_addr()?.as_socket().map(canonical);
        remote.map_or(Ok(()), |_| socket.set_tcp_nodelay(true)).map(|()| remote)
    }

    /// Enables TCP keepalive: the first probe is sent after `silence`, and later ones every `interval`.
    pub(crate) fn set_keepalive(&self, silence: Duration, interval: Duration) -> io::Result<()> {
        let keepalive = TcpKeepalive::new().with_time(silence).with_interval(interval);
        self.0.socket().set_tcp_keepalive(&keepalive)
    }

    /// Waits for bytes and copies them to `out` without consuming them.
    pub(crate) async fn peek(&self, out: &mut [u8]) -> io::Result<usize> {
        self.0.call(Direction::Read, |it| Ok(recv(it, &mut *out, RecvFlags::PEEK)?.0)).await
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.0.socket().as_fd()
    }

    /// Returns whether the connection has failed or the other end has closed it. Reads nothing.
    pub(crate) fn is_closed_by_peer(&self) -> bool {
        is_closed(self.0.socket())
    }

    pub(crate) fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.0.socket().shutdown(how)
    }
}

fn is_closed(socket: &socket2::Socket) -> bool {
    let closed = PollFlags::from_bits_retain(nix::libc::POLLRDHUP);
    poll(&mut [PollFd::new(socket.as_fd(), closed)], PollTimeout::ZERO) == Ok(1)
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        // A read that does not fill `out` has drained the socket, so the next read must wait for readiness.
        let short = 1..out.len();
        self.0.poll_call(
            cx,
            Direction::Read,
            |it| Ok(recv(it, &mut *out, RecvFlags::empty())?.0),
            |len| short.contains(len),
        )
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // For a single buffer, `send` is cheaper than `sendmsg`, for which the kernel copies a message header and the list of buffers.
        let send = |socket: &socket2::Socket| match parts {
            [bytes] => socket.send_with_flags(bytes, MSG_NOSIGNAL),
            _ => socket.send_vectored_with_flags(parts, MSG_NOSIGNAL),
        };
        self.0.poll_call(cx, Direction::Write, send, |_| false)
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
        UdpSocket::new(bound(addr, Type::DGRAM, true)?, addr)
    }

    /// Binds `addr` without `SO_REUSEPORT`, so it fails if another socket is bound there.
    pub(crate) fn bind_exclusive(addr: SocketAddr) -> io::Result<UdpSocket> {
        UdpSocket::new(bound(addr, Type::DGRAM, false)?, addr)
    }

    fn new(socket: socket2::Socket, addr: SocketAddr) -> io::Result<UdpSocket> {
        let local = socket.local_addr()?.as_socket().unwrap_or(addr);
        Ok(UdpSocket { watched: Watched::new(socket)?, local })
    }

    /// Returns whether the socket supports the address family (IPv4 or IPv6) of `to`.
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
        self.watched.call(Direction::Write, |socket| socket.send_to(bytes, &to.into())).await
    }

    pub(crate) async fn recv_from(&self, out: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let receive =
            |socket: &socket2::Socket| Ok(recvfrom(socket, &mut *out, RecvFlags::empty())?);
        let (len, _, from) = self.watched.call(Direction::Read, receive).await?;
        Ok((len, canonical(from.ok_or(ErrorKind::AddrNotAvailable)?.try_into()?)))
    }
}

/// Creates and binds an IP socket. An unspecified address binds both IPv4 and IPv6, if the kernel supports both. Several sockets may bind the same address if all of them set `is_shared`.
pub fn bound(addr: SocketAddr, kind: Type, is_shared: bool) -> io::Result<socket2::Socket> {
    let bind = |addr: SocketAddr| {
        let socket = socket2::Socket::new(Domain::for_address(addr), kind, None)?;
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        rustix::net::sockopt::set_socket_reuseport(&socket, is_shared)?;
        // Without `SO_REUSEADDR`, the bind would fail for a minute while the connections of the port's previous user, such as etcd, are in TIME_WAIT.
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

/// Converts an IPv4-mapped IPv6 address, as a dual-stack socket reports it, back to IPv4.
fn canonical(mut addr: SocketAddr) -> SocketAddr {
    addr.set_ip(addr.ip().to_canonical());
    addr
}
