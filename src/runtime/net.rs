//! Provides async TCP, Unix and UDP sockets. IP sockets are bound with `SO_REUSEPORT`, unless they
//! are bound exclusively.
//!
//! A socket belongs to the *executor* (the thread that runs async tasks) with which it is
//! registered. Only a [`DetachedSocket`] can move to another one.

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

use super::readiness::{IoDirection, WatchedSocket};
use super::wait::within;

/// The length of the listen queue. It equals Linux's default limit, `somaxconn`.
const BACKLOG: i32 = 4096;

/// The address of a stream socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamAddress {
    /// TCP. To a listener, `0.0.0.0` and `[::]` both mean all addresses of both families, as in Go.
    Ip(SocketAddr),
    /// The file of a Unix socket.
    Unix(PathBuf),
}

/// A listening socket. Dropping it removes the file of a Unix socket.
pub struct StreamListener {
    watched: WatchedSocket,
    addr: StreamAddress,
}

/// A connected TCP or Unix socket, registered with the current executor.
pub struct StreamSocket(WatchedSocket);

/// An accepted connection that is not yet registered with an executor, so it can move to another
/// thread.
pub struct DetachedSocket(pub(super) socket2::Socket);

/// A UDP socket, registered with the current executor.
pub struct UdpSocket {
    watched: WatchedSocket,
    pub(crate) local: SocketAddr,
}

impl From<SocketAddr> for StreamAddress {
    fn from(addr: SocketAddr) -> StreamAddress {
        StreamAddress::Ip(addr)
    }
}

impl fmt::Display for StreamAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StreamAddress::Ip(addr) => addr.fmt(f),
            StreamAddress::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

impl StreamAddress {
    /// Returns the IP address and port, unless this is a Unix socket.
    #[must_use]
    pub fn as_ip(&self) -> Option<SocketAddr> {
        match self {
            StreamAddress::Ip(addr) => Some(*addr),
            StreamAddress::Unix(_) => None,
        }
    }
}

impl StreamListener {
    /// Listens on `addr`. A stale Unix socket file, on which no process listens, is replaced.
    pub fn bind(addr: &StreamAddress) -> io::Result<StreamListener> {
        let socket = match addr {
            StreamAddress::Ip(addr) => bind_ip_socket(*addr, Type::STREAM, PortSharing::Shared)?,
            StreamAddress::Unix(path) => {
                let is_socket =
                    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
                if is_socket && UnixStream::connect(path).is_err() {
                    fs::remove_file(path)?;
                }
                let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
                socket.bind(&SockAddr::unix(path)?).map(|()| socket)?
            }
        };
        StreamListener::listen(socket, addr.clone())
    }

    /// Listens on `addr` without `SO_REUSEPORT`, so it fails if another socket listens there.
    pub(crate) fn bind_exclusive(addr: SocketAddr) -> io::Result<StreamListener> {
        StreamListener::listen(
            bind_ip_socket(addr, Type::STREAM, PortSharing::Exclusive)?,
            addr.into(),
        )
    }

    fn listen(socket: socket2::Socket, mut addr: StreamAddress) -> io::Result<StreamListener> {
        if let (StreamAddress::Ip(addr), Some(local)) =
            (&mut addr, socket.local_addr()?.as_socket())
        {
            addr.set_port(local.port());
        }
        socket.listen(BACKLOG)?;
        Ok(StreamListener { watched: WatchedSocket::new(socket)?, addr })
    }

    /// Returns the address, with the port that was bound.
    #[must_use]
    pub fn addr(&self) -> &StreamAddress {
        &self.addr
    }

    /// Waits for a connection.
    pub(crate) async fn accept(&self) -> io::Result<StreamSocket> {
        self.accept_detached().await?.attach()
    }

    /// Accepts a connection without registering it, so that it can be passed to any executor.
    pub(crate) async fn accept_detached(&self) -> io::Result<DetachedSocket> {
        let (socket, _) = self.watched.call(IoDirection::Read, socket2::Socket::accept).await?;
        Ok(DetachedSocket(socket))
    }
}

impl DetachedSocket {
    /// Returns the address that the other end has dialed.
    pub(crate) fn local_addr(&self) -> Option<StreamAddress> {
        let local = self.0.local_addr().ok()?;
        let path = local.as_pathname().map(|path| StreamAddress::Unix(path.into()));
        path.or(local.as_socket().map(|addr| canonical(addr).into()))
    }

    /// Registers the connection with this thread's executor.
    pub(crate) fn attach(self) -> io::Result<StreamSocket> {
        Ok(StreamSocket(WatchedSocket::new(self.0)?))
    }
}

impl Drop for StreamListener {
    fn drop(&mut self) {
        if let StreamAddress::Unix(path) = &self.addr {
            // Ignore a failure: the next start replaces a stale socket file.
            let _ = fs::remove_file(path);
        }
    }
}

impl StreamSocket {
    pub(crate) async fn connect(
        addr: &StreamAddress,
        timeout: Duration,
    ) -> io::Result<StreamSocket> {
        let addr = match addr {
            StreamAddress::Ip(addr) => SockAddr::from(*addr),
            StreamAddress::Unix(path) => SockAddr::unix(path)?,
        };

        let socket = socket2::Socket::new(addr.domain(), Type::STREAM.nonblocking(), None)?;
        // A TCP connect continues in the background (`EINPROGRESS`). A Unix socket connects at
        // once, or fails if the listener's backlog is full.
        match socket.connect(&addr) {
            Err(error) if error.raw_os_error() != Some(EINPROGRESS) => return Err(error),
            _ => {}
        }

        let watched = WatchedSocket::new(socket)?;
        // Once the socket is writable, it has either an error or a peer address. With neither, the
        // connect is still in progress.
        let connected = watched.call(IoDirection::Write, |socket| match socket.take_error()? {
            Some(error) => Err(error),
            None => socket.peer_addr().map_err(|error| match error.kind() {
                ErrorKind::NotConnected if !is_closed(socket) => ErrorKind::WouldBlock.into(),
                _ => socket.take_error().ok().flatten().unwrap_or(error),
            }),
        });
        within(timeout, connected).await.ok_or(ErrorKind::TimedOut)??;
        Ok(StreamSocket(watched))
    }

    /// Disables Nagle's algorithm, and returns the peer's IP address. For a Unix socket, does
    /// nothing and returns `None`.
    pub(crate) fn set_nodelay_and_get_peer(&self) -> io::Result<Option<SocketAddr>> {
        let socket = self.0.socket();
        let remote = socket.peer_addr()?.as_socket().map(canonical);
        if remote.is_some() {
            socket.set_tcp_nodelay(true)?;
        }
        Ok(remote)
    }

    /// Enables TCP keepalive: the first probe is sent after `silence`, and later ones every
    /// `interval`.
    pub(crate) fn set_keepalive(&self, silence: Duration, interval: Duration) -> io::Result<()> {
        let keepalive = TcpKeepalive::new().with_time(silence).with_interval(interval);
        self.0.socket().set_tcp_keepalive(&keepalive)
    }

    /// Waits for bytes and copies them to `out` without consuming them.
    pub(crate) async fn peek(&self, out: &mut [u8]) -> io::Result<usize> {
        self.0
            .call(IoDirection::Read, |socket| Ok(recv(socket, &mut *out, RecvFlags::PEEK)?.0))
            .await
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

impl AsyncRead for StreamSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        // A read that returns fewer bytes than `out` holds has emptied the socket. The next read
        // then waits for new data first, which saves a system call that would fail with
        // `WouldBlock`.
        let short_read_lens = 1..out.len();
        self.0.poll_call(
            cx,
            IoDirection::Read,
            |socket| Ok(recv(socket, &mut *out, RecvFlags::empty())?.0),
            |len| short_read_lens.contains(len),
        )
    }
}

impl AsyncWrite for StreamSocket {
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
        // For a single buffer, `send` is cheaper than `sendmsg`, for which the kernel copies a
        // message header and the list of buffers.
        let send = |socket: &socket2::Socket| match parts {
            [bytes] => socket.send_with_flags(bytes, MSG_NOSIGNAL),
            _ => socket.send_vectored_with_flags(parts, MSG_NOSIGNAL),
        };
        self.0.poll_call(cx, IoDirection::Write, send, |_| false)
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
        UdpSocket::new(bind_ip_socket(addr, Type::DGRAM, PortSharing::Shared)?, addr)
    }

    /// Binds `addr` without `SO_REUSEPORT`, so it fails if another socket is bound there.
    pub(crate) fn bind_exclusive(addr: SocketAddr) -> io::Result<UdpSocket> {
        UdpSocket::new(bind_ip_socket(addr, Type::DGRAM, PortSharing::Exclusive)?, addr)
    }

    fn new(socket: socket2::Socket, addr: SocketAddr) -> io::Result<UdpSocket> {
        let local = socket.local_addr()?.as_socket().unwrap_or(addr);
        Ok(UdpSocket { watched: WatchedSocket::new(socket)?, local })
    }

    /// Returns whether the socket supports the address family (IPv4 or IPv6) of `to`.
    pub(crate) fn can_send_to(&self, to: SocketAddr) -> bool {
        self.local.ip() == Ipv6Addr::UNSPECIFIED || self.local.is_ipv4() == to.is_ipv4()
    }

    pub(crate) async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        let to = match to {
            SocketAddr::V4(to) if self.local.is_ipv6() => {
                (to.ip().to_ipv6_mapped(), to.port()).into()
            }
            to => to,
        };
        self.watched.call(IoDirection::Write, |socket| socket.send_to(bytes, &to.into())).await
    }

    pub(crate) async fn recv_from(&self, out: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let receive =
            |socket: &socket2::Socket| Ok(recvfrom(socket, &mut *out, RecvFlags::empty())?);
        let (len, _, from) = self.watched.call(IoDirection::Read, receive).await?;
        Ok((len, canonical(from.ok_or(ErrorKind::AddrNotAvailable)?.try_into()?)))
    }
}

/// Selects whether other sockets may bind the same address (`SO_REUSEPORT`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortSharing {
    /// No other socket may bind the address.
    Exclusive,
    /// Several sockets may bind the address, if all of them are shared.
    Shared,
}

/// Creates and binds an IP socket. An unspecified address binds both IPv4 and IPv6, if the kernel
/// supports both.
pub fn bind_ip_socket(
    addr: SocketAddr,
    kind: Type,
    sharing: PortSharing,
) -> io::Result<socket2::Socket> {
    let bind = |addr: SocketAddr| {
        let socket = socket2::Socket::new(Domain::for_address(addr), kind, None)?;
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        rustix::net::sockopt::set_socket_reuseport(&socket, sharing == PortSharing::Shared)?;
        // Without `SO_REUSEADDR`, the bind would fail for a minute while the connections of the
        // port's previous user, such as etcd, are in TIME_WAIT.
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
