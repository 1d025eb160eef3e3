//! A socket with or without TLS, for both client and peer connections.
//!
//! The TLS handshake is not a separate step: the first reads and writes perform it. So the callers'
//! limits and timeouts for idle and hostile connections cover the handshake too.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_lite::{AsyncRead, AsyncWrite};
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use rustls::{Connection, InvalidMessage};

use super::tls::{AcceptConfigs, TlsContext, pem};
use crate::runtime::StreamSocket;

/// The first byte of a TLS connection. No plaintext protocol of this server begins with it.
pub(super) const TLS_HANDSHAKE: u8 = 0x16;

/// The most bytes that one read takes from the socket without getting any application data from
/// rustls. After that it yields, so that a stream of empty TLS records cannot monopolize the
/// executor.
const MAX_BYTES_WITHOUT_DATA: usize = 16 << 10;

/// The buffer size for reading a TLS ClientHello. A hello with a post-quantum key share has about
/// 1,500 bytes.
const HELLO_READ_BYTES: usize = 4 << 10;

/// The most bytes that one read discards from a connection that this end has closed.
const MAX_DISCARDED_BYTES: usize = 4 << 10;

/// Whether a listener requires, forbids or allows TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerScheme {
    /// The other end must use TLS.
    Tls,
    /// The other end must not use TLS.
    Plaintext,
    /// The other end may use TLS.
    Either,
}

/// A connection with or without TLS, which is closed when it is dropped.
pub(crate) struct MaybeTlsStream {
    socket: StreamSocket,
    encryption: EncryptionState,
    /// The total number of bytes read from the socket, including TLS overhead.
    received_bytes: usize,
}

enum EncryptionState {
    Plaintext,
    Tls(Box<Connection>),
    /// The listener accepts both TLS and plaintext, and the client's first byte decides which.
    /// Writes wait until then.
    Undecided(Arc<AcceptConfigs>),
    /// The ClientHello has not fully arrived. Writes wait until it has.
    AwaitingHello(Box<Acceptor>, Arc<AcceptConfigs>),
    /// This end has closed the connection. Bytes that rustls has not processed yet are discarded.
    Closed,
}

/// Adapts the asynchronous socket to the `Read` and `Write` traits that rustls needs. `Pending`
/// becomes `WouldBlock`.
struct TlsIo<'a, 'b> {
    socket: &'a mut StreamSocket,
    cx: &'a mut Context<'b>,
    received_bytes: usize,
}

impl MaybeTlsStream {
    pub(super) fn plaintext(socket: StreamSocket) -> MaybeTlsStream {
        MaybeTlsStream::new(socket, EncryptionState::Plaintext)
    }

    pub(super) fn encrypted(socket: StreamSocket, tls: Connection) -> MaybeTlsStream {
        MaybeTlsStream::new(socket, EncryptionState::Tls(Box::new(tls)))
    }

    /// Wraps a socket that a listener with `scheme` has accepted.
    pub(super) fn accepted(
        socket: StreamSocket,
        scheme: ListenerScheme,
        tls: Option<&TlsContext>,
    ) -> MaybeTlsStream {
        let accept = || tls.expect("a listener with TLS has certificates").accept();
        let encryption = match scheme {
            ListenerScheme::Plaintext => EncryptionState::Plaintext,
            ListenerScheme::Tls => EncryptionState::AwaitingHello(Box::default(), accept()),
            ListenerScheme::Either => EncryptionState::Undecided(accept()),
        };
        MaybeTlsStream::new(socket, encryption)
    }

    fn new(socket: StreamSocket, encryption: EncryptionState) -> MaybeTlsStream {
        MaybeTlsStream { socket, encryption, received_bytes: 0 }
    }

    pub(super) fn socket(&self) -> &StreamSocket {
        &self.socket
    }

    /// Returns the number of bytes read from the socket. That includes TLS records without
    /// application data, which cost CPU time too.
    pub(super) fn received_bytes(&self) -> usize {
        self.received_bytes
    }

    /// Returns whether the connection uses TLS. The result is valid only after the first read.
    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self.encryption, EncryptionState::Tls(_) | EncryptionState::AwaitingHello(..))
    }

    /// Returns the certificate of the other end, if it has presented one.
    pub(super) fn certificate(&self) -> Option<&CertificateDer<'static>> {
        let EncryptionState::Tls(tls) = &self.encryption else { return None };
        tls.peer_certificates()?.first()
    }

    /// Reads into `out`. Returns 0 if the other end has closed the connection, even without TLS's
    /// `close_notify`. An attacker can therefore truncate the stream, so the caller must check that
    /// it got a complete message.
    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if let EncryptionState::Undecided(configs) = &self.encryption {
            let read = ready!(Pin::new(&mut self.socket).poll_read(cx, out))?;
            self.received_bytes += read;
            if out[..read].first() != Some(&TLS_HANDSHAKE) {
                self.encryption = EncryptionState::Plaintext;
                return Poll::Ready(Ok(read));
            }
            self.encryption = EncryptionState::AwaitingHello(Box::default(), Arc::clone(configs));
            self.receive_hello(cx, &out[..read])?;
        }

        // rustls limits the length of a ClientHello, which bounds the iterations of this loop.
        while let EncryptionState::AwaitingHello(..) = self.encryption {
            let mut received = [0; HELLO_READ_BYTES];
            let read = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut received))?;
            if read == 0 {
                return Poll::Ready(Ok(0));
            }
            self.received_bytes += read;
            self.receive_hello(cx, &received[..read])?;
        }

        let mut io = TlsIo { socket: &mut self.socket, cx, received_bytes: 0 };
        let read = match &mut self.encryption {
            EncryptionState::Tls(tls) => read_data(tls, &mut io, out),
            EncryptionState::Plaintext => io.read(out),
            EncryptionState::Closed => Ok(0),
            EncryptionState::Undecided(_) | EncryptionState::AwaitingHello(..) => {
                unreachable!("they end above")
            }
        };
        self.received_bytes += io.received_bytes;
        match read {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
            read => Poll::Ready(read),
        }
    }

    /// Passes received bytes of the ClientHello to rustls. Once the hello is complete, creates the
    /// TLS connection, and passes it the remaining bytes.
    fn receive_hello(&mut self, cx: &mut Context<'_>, mut received: &[u8]) -> io::Result<()> {
        let mut io = TlsIo { socket: &mut self.socket, cx, received_bytes: 0 };
        while let EncryptionState::AwaitingHello(acceptor, configs) = &mut self.encryption
            && !received.is_empty()
        {
            acceptor.read_tls(&mut received)?;
            match acceptor.accept().transpose().map(|hello| configs.accept_hello(hello?)) {
                None => {}
                Some(Ok(tls)) => self.encryption = EncryptionState::Tls(Box::new(tls)),
                Some(Err((error, mut alert))) => {
                    // Ignore a failure to send the alert: the other end may have disconnected
                    // already.
                    let _ = alert.write_all(&mut io);
                    return Err(to_io_error(error));
                }
            }
        }

        if let EncryptionState::Tls(tls) = &mut self.encryption {
            process(tls, &mut io)?;
            while !received.is_empty() && tls.read_tls(&mut received)? > 0 {
                process(tls, &mut io)?;
            }
        }
        Ok(())
    }

    /// Writes a prefix of `bytes`, which has at least one byte unless `bytes` is empty.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    /// Writes a prefix of the concatenated `parts`, which has at least one byte unless all are
    /// empty.
    pub(super) fn poll_write_vectored(
        &mut self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let tls = match &mut self.encryption {
            EncryptionState::Plaintext => {
                return Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
            }
            EncryptionState::Undecided(_) | EncryptionState::AwaitingHello(..) => {
                return Poll::Pending;
            }
            EncryptionState::Closed => return Poll::Ready(Err(ErrorKind::BrokenPipe.into())),
            EncryptionState::Tls(tls) => tls,
        };

        let mut io = TlsIo { socket: &mut self.socket, cx, received_bytes: 0 };
        loop {
            let written = tls.writer().write_vectored(parts)?;
            let flushed = flush(tls, &mut io)?;
            if written > 0 || parts.iter().all(|part| part.is_empty()) {
                return Poll::Ready(Ok(written));
            }
            // rustls's buffer is full. During the handshake it drains only after a read, so
            // retrying here would spin.
            if flushed.is_pending() || tls.is_handshaking() {
                return Poll::Pending;
            }
        }
    }

    /// Waits until the socket has taken all written bytes.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.encryption {
            EncryptionState::Tls(tls) => {
                match flush(tls, &mut TlsIo { socket: &mut self.socket, cx, received_bytes: 0 }) {
                    Ok(flushed) => flushed.map(Ok),
                    Err(error) => Poll::Ready(Err(error)),
                }
            }
            _ => Poll::Ready(Ok(())),
        }
    }

    /// Returns true if rustls has encrypted bytes that the socket has not accepted yet.
    pub(super) fn has_unsent(&self) -> bool {
        matches!(&self.encryption, EncryptionState::Tls(tls) if tls.wants_write())
    }

    /// Shuts down the socket's sending direction, after sending all buffered bytes and, with TLS, a
    /// `close_notify` alert. Reading remains possible.
    pub(super) fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let EncryptionState::Tls(tls) = &mut self.encryption {
            tls.send_close_notify();
        }
        ready!(self.poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_close(cx)
    }

    /// Shuts down the sending direction, and discards incoming data until the other end closes too.
    /// Closing a socket that still receives data resets the connection, and the other end could
    /// then lose the last response.
    pub(super) fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !matches!(self.encryption, EncryptionState::Closed) {
            // Ignore an error: it means that the connection has ended, which the read below
            // detects.
            let _ = self.poll_close(cx);
            self.encryption = EncryptionState::Closed;
        }
        let discarded =
            ready!(Pin::new(&mut self.socket).poll_read(cx, &mut [0; MAX_DISCARDED_BYTES]));
        if !matches!(discarded, Ok(1..)) {
            return Poll::Ready(());
        }
        // Yield before the next read, so that a peer that keeps sending cannot starve other tasks.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Closes the connection at once. Pending reads and writes return.
    pub(crate) fn close(&mut self) {
        let cx = &mut Context::from_waker(Waker::noop());
        if let EncryptionState::Tls(tls) = &mut self.encryption {
            tls.send_close_notify();
            let _ = flush(tls, &mut TlsIo { socket: &mut self.socket, cx, received_bytes: 0 });
        }
        // This fails if the other end closed the connection first, which is fine.
        if let Err(error) = self.socket.shutdown(Shutdown::Both) {
            tracing::trace!(%error, "the connection was closed already");
        }
        self.encryption = EncryptionState::Closed;
    }
}

/// Returns the address that identifies the other end of a connection, for limits per client. All
/// addresses of an IPv6 /64 network count as one, and so do all Unix sockets.
pub(super) fn origin_of(remote: Option<SocketAddr>) -> IpAddr {
    match remote.map_or(Ipv4Addr::UNSPECIFIED.into(), |addr| addr.ip().to_canonical()) {
        IpAddr::V4(addr) => addr.into(),
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() & !u128::from(u64::MAX)).into(),
    }
}

/// Sends what rustls has queued. Ready when nothing is left.
fn flush(tls: &mut Connection, io: &mut TlsIo<'_, '_>) -> io::Result<Poll<()>> {
    while tls.wants_write() {
        match tls.write_tls(io) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Poll::Pending),
            Err(error) => return Err(error),
        }
    }
    Ok(Poll::Ready(()))
}

/// Reads decrypted data. Performs the handshake first.
fn read_data(tls: &mut Connection, io: &mut TlsIo<'_, '_>, out: &mut [u8]) -> io::Result<usize> {
    loop {
        match tls.reader().read(out) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // Treat this as a normal close: many programs close the socket without sending
            // `close_notify`.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
            read => return read,
        }
        if io.received_bytes >= MAX_BYTES_WITHOUT_DATA {
            // Yield to other tasks, because the other end could send TLS records without data
            // forever.
            io.cx.waker().wake_by_ref();
            return Err(ErrorKind::WouldBlock.into());
        }
        if flush(tls, io)?.is_pending() && tls.is_handshaking() {
            return Err(ErrorKind::WouldBlock.into());
        }
        tls.read_tls(io)?;
        process(tls, io)?;
    }
}

/// Makes rustls process the received records. If they are invalid, sends the alert to the other
/// end.
fn process(tls: &mut Connection, io: &mut TlsIo<'_, '_>) -> io::Result<()> {
    let Err(error) = tls.process_new_packets() else { return Ok(()) };
    // Ignore a failure to send the alert: the other end may have disconnected already.
    let _ = flush(tls, io);
    Err(to_io_error(error))
}

/// Converts a TLS error to an I/O error whose message says how to fix it. A rejected certificate
/// gets the kind `PermissionDenied`.
fn to_io_error(error: rustls::Error) -> io::Error {
    match error {
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            io::Error::other("the other end does not use TLS")
        }
        rejection @ (rustls::Error::InvalidCertificate(_)
        | rustls::Error::NoCertificatesPresented) => {
            io::Error::new(ErrorKind::PermissionDenied, pem::explain(&rejection))
        }
        other => io::Error::other(pem::explain(&other)),
    }
}

impl Read for TlsIo<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match Pin::new(&mut *self.socket).poll_read(self.cx, out) {
            Poll::Ready(read) => read.inspect(|read| self.received_bytes += read),
            Poll::Pending => Err(ErrorKind::WouldBlock.into()),
        }
    }
}

impl Write for TlsIo<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    /// rustls passes each TLS record as one slice, so a single system call sends all of them.
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match Pin::new(&mut *self.socket).poll_write_vectored(self.cx, parts) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(ErrorKind::WouldBlock.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_network_counts_as_one_origin() {
        let known = |addr: &str| origin_of(Some(SocketAddr::new(addr.parse().unwrap(), 1)));
        assert_eq!(known("::ffff:10.0.0.1"), IpAddr::from([10, 0, 0, 1]));
        assert_eq!(known("2001:db8::1:2:3:4"), known("2001:db8::5"));
        assert_ne!(known("2001:db8::1"), known("2001:db8:0:1::1"));
    }
}
