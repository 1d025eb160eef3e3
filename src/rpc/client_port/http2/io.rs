//! The buffered socket below `h2`. It corks writes, which means that it collects them and sends
//! them together, and it detects floods of control frames.
//!
//! `h2` flushes each time it is polled, which would send every response separately. Here a flush
//! does nothing: bytes stay in the send buffer until the connection's time slice ends, and
//! [`CorkedSocket::poll_send`] then sends them at once. A full buffer is sent early. If the client
//! does not read, the buffer stays full and `h2` has to wait, along with all later responses.
//!
//! ```text
//!   h2 --poll_write--> FrameSplitter --> send buffer (about 256 KiB) --end of time slice--> send(2)
//!   h2 <--poll_read--- HeaderFilter <--- read-ahead (up to 64 KiB) <--once per time slice-- recv(2)
//! ```
//!
//! A time slice is one poll of the connection's task, and a tick is its periodic check for slow and
//! dead clients. The executor (the thread that runs the task) is overloaded while many large
//! requests wait for admission, that is, for room in their memory budget.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{ACK, DATA, FrameHead, FrameParser, FramePart, HEADERS, RST_STREAM, SETTINGS};
use super::headers::HeaderFilter;
use super::messages::FrameSplitter;
use crate::rpc::stream::{MaybeTlsStream, TLS_HANDSHAKE};

/// The maximum size of one read from the socket. A connection also yields after reading this many
/// bytes in one poll of its task, so that it cannot starve other connections.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// The initial size of the read buffer. It grows to [`READ_AHEAD_BYTES`] once a read fills it.
const FIRST_READ_BYTES: usize = 4 << 10;

/// The limit of the send buffer, in which bytes wait for the end of the time slice or for a slow
/// client. The frame headers and WINDOW_UPDATE frames that the [`FrameSplitter`] adds may exceed
/// it.
const MAX_SEND_BUFFER_BYTES: usize = 256 << 10;

/// The cost that flood detection charges for each received frame other than HEADERS and DATA, such
/// as PING.
///
/// The costs add up to the client's debt, and too much debt counts as a flood. Correct clients send
/// these frames along with their calls and in response to data. So each byte sent to the client
/// reduces its debt by one, and the HEADERS of each call cancel the cost of [`FRAMES_PER_CALL`]
/// frames. The acknowledgement of a PING is shorter than this cost, so the acknowledgements cannot
/// cancel the debt of a PING flood.
const FRAME_COST_BYTES: usize = 32;
const FRAMES_PER_CALL: usize = 4;
/// The limit on control frames such as PING, each of which counts as [`FRAME_COST_BYTES`]. A client
/// that exceeds it is disconnected for flooding. That takes about 8,000 frames between two of the
/// connection's periodic checks, beyond those that its calls justify.
const MAX_CONTROL_DEBT_BYTES: usize = 256 << 10;
/// The maximum number of SETTINGS frames between two periodic checks of the connection. They have a
/// lower limit than other control frames, because `h2` visits all open streams for each.
const MAX_SETTINGS: usize = 100;

/// A socket with its read and write buffers.
pub(in crate::rpc::client_port) struct CorkedSocket {
    stream: MaybeTlsStream,
    /// The read buffer. It is freed while the connection is idle.
    read_ahead: Vec<u8>,
    /// The range of `read_ahead` that `h2` has not taken yet.
    unread: std::ops::Range<usize>,
    header_filter: HeaderFilter,
    pub(super) splitter: Rc<RefCell<FrameSplitter>>,
    send_buffer: BytesMut,
    /// The number of bytes read from the socket in the current poll of the connection's task. After
    /// [`READ_AHEAD_BYTES`], reading waits for the next poll, so that one client cannot monopolize
    /// the thread.
    slice_read_bytes: usize,
    /// True if a read was skipped although the socket may have data, for example to let other
    /// connections run. No I/O event will wake the task for that data, so the connection must wake
    /// itself.
    needs_repoll: bool,
    /// True while the socket is not read because the server is short of memory for requests. New
    /// requests then stay in the client.
    is_paused: bool,
    /// True while this thread is short of memory for requests, so that the socket is read with
    /// smaller buffers. See [`CorkedSocket::set_overloaded`].
    is_overloaded: bool,
    /// The number of bytes read while the send buffer was full, since the client last read
    /// anything. Each received frame may make `h2` queue a response, so reading pauses after
    /// [`READ_AHEAD_BYTES`].
    read_while_full_bytes: usize,
    frames: FrameParser,
    /// True if a RST_STREAM has arrived since the last [`CorkedSocket::take_reset`], which means
    /// that the client cancelled a call.
    has_reset: bool,
    /// The score by which a flood of control frames, such as PING, is detected. Each such frame
    /// adds [`FRAME_COST_BYTES`], while new calls and bytes sent to the client lower it. The
    /// connection is closed if it gets too high, and each periodic check resets it.
    control_debt_bytes: usize,
    /// The number of RST_STREAM frames that the client may still send without counting towards a
    /// flood, since cancelling a call is legitimate. Each stream that the client opens adds one, up
    /// to `max_streams`. Periodic checks do not reset it.
    free_reset_count: u32,
    max_streams: u32,
    /// The number of SETTINGS frames received since the last tick.
    settings_count: usize,
    /// Records whether the client has sent or read anything since the last periodic check, to
    /// detect dead clients and those that do not read.
    activity: SocketActivity,
}

/// Says whether a client has sent or read any bytes between two periodic checks of its connection.
/// The keepalive and the timeout for unread responses use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SocketActivity {
    /// True if bytes arrived from the client.
    pub(super) has_received: bool,
    /// True if the client has read bytes, or no bytes are waiting for it.
    pub(super) has_read: bool,
}

/// The handle to a [`CorkedSocket`] that `h2` owns.
pub(super) struct CorkedIo(pub(super) Rc<RefCell<CorkedSocket>>);

impl CorkedSocket {
    /// Wraps `stream`. `received` holds the bytes that were already read from it.
    pub(in crate::rpc::client_port) fn new(
        stream: MaybeTlsStream,
        mut received: Vec<u8>,
        max_streams: u32,
    ) -> CorkedSocket {
        let unread = 0..received.len();
        received.resize(FIRST_READ_BYTES.max(unread.end), 0);
        let mut socket = CorkedSocket {
            stream,
            read_ahead: received,
            unread,
            header_filter: HeaderFilter::new(max_streams),
            splitter: Rc::default(),
            send_buffer: BytesMut::new(),
            slice_read_bytes: 0,
            needs_repoll: false,
            is_paused: false,
            is_overloaded: false,
            read_while_full_bytes: 0,
            frames: FrameParser::for_client(),
            has_reset: false,
            control_debt_bytes: 0,
            free_reset_count: 0,
            max_streams,
            settings_count: 0,
            activity: SocketActivity { has_received: true, has_read: false },
        };
        socket.inspect_frames(socket.unread.end);
        socket
    }

    /// Returns the underlying stream.
    pub(in crate::rpc::client_port) fn stream(&mut self) -> &mut MaybeTlsStream {
        &mut self.stream
    }

    /// Returns the free space in the send buffer, in bytes.
    pub(super) fn writable_bytes(&self) -> usize {
        MAX_SEND_BUFFER_BYTES.saturating_sub(self.send_buffer.len())
    }

    /// Resets the count of bytes read. Call it at the start of each poll of the connection's task,
    /// because one poll may read only a limited amount.
    pub(super) fn begin_time_slice(&mut self) {
        self.slice_read_bytes = 0;
        self.needs_repoll = false;
    }

    /// Returns true if a read was skipped although the socket may have data. The caller must then
    /// wake its own task, because no I/O event will.
    pub(super) fn needs_repoll(&self) -> bool {
        self.needs_repoll
    }

    /// Stops or resumes reading.
    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.needs_repoll |= self.is_paused && !is_paused;
        self.is_paused = is_paused;
    }

    /// Sets whether this thread is short of memory for requests, in which case the socket is read
    /// with smaller buffers.
    ///
    /// A new connection may send 64 KiB before flow control can slow it down, and thousands of
    /// connections may do so at once. So under overload, those first bytes are read in small steps,
    /// which lets the connection stop reading early. Also, no connection keeps its large read
    /// buffer between two polls of its task.
    pub(super) fn set_overloaded(&mut self, is_overloaded: bool) {
        self.is_overloaded = is_overloaded;
    }

    /// Frees the large read buffer if it is empty and this thread is short of memory for requests.
    /// Call it at the end of each poll of the connection's task, so that thousands of waiting
    /// connections do not each keep one.
    pub(super) fn end_time_slice(&mut self) {
        if self.is_overloaded && self.unread.is_empty() && self.read_ahead.len() > FIRST_READ_BYTES
        {
            self.read_ahead = Vec::new();
            self.unread = 0..0;
        }
    }

    /// Returns true if the client has cancelled a call since this method last returned true.
    pub(super) fn take_reset(&mut self) -> bool {
        // Report the RST_STREAM only after `h2` has read all buffered bytes. The caller asks `h2`
        // which streams were reset, and would otherwise miss this one.
        self.unread.is_empty() && std::mem::take(&mut self.has_reset)
    }

    /// Sends the contents of the send buffer. Returns `Ready` when all of it is sent.
    pub(super) fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.splitter.borrow_mut().write_window_updates(&mut self.send_buffer);
        while !self.send_buffer.is_empty() {
            let sent = ready!(self.stream.poll_write(cx, &self.send_buffer))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.send_buffer.advance(sent);
            self.activity.has_read = true;

            // The client reads again, so resume reading if the full send buffer had paused it.
            if self.read_while_full_bytes >= READ_AHEAD_BYTES {
                self.needs_repoll = true;
            }
            self.read_while_full_bytes = 0;
        }
        self.stream.poll_flush(cx)
    }

    /// Returns whether the client has sent or read anything since this method last ran, and resets
    /// the counters that detect floods of control frames. Call it every `tick_ms`. If nothing has
    /// arrived and nothing is buffered, also frees the buffers, so that an idle connection needs
    /// almost no memory.
    pub(super) fn tick(&mut self) -> SocketActivity {
        self.control_debt_bytes = 0;
        self.settings_count = 0;
        self.header_filter.resets.tick();

        let mut activity = std::mem::take(&mut self.activity);
        activity.has_received |= self.is_paused;
        activity.has_read |= self.send_buffer.is_empty() && !self.stream.has_unsent();

        if !activity.has_received && self.unread.is_empty() && self.send_buffer.is_empty() {
            self.read_ahead = Vec::new();
            self.unread = 0..0;
            self.send_buffer = BytesMut::new();
            self.header_filter.shrink();
        }

        // `splitter` keeps the lengths of each stream's unwritten gRPC messages, which leak if the
        // stream is reset. Drop those of ended streams once `h2` cannot still be holding their
        // data: it holds data back only while the send buffer is not empty, and for at most
        // `max_streams` streams.
        let mut splitter = self.splitter.borrow_mut();
        let drops_ended =
            self.send_buffer.is_empty() || splitter.stream_count() > self.max_streams as usize;
        splitter.shrink(drops_ended);
        activity
    }

    /// Returns true if the client sends far too many frames that belong to no call, such as PING.
    pub(super) fn is_flooded(&self) -> bool {
        self.control_debt_bytes > MAX_CONTROL_DEBT_BYTES || self.settings_count > MAX_SETTINGS
    }

    /// Returns true if the client began a TLS handshake on a listener that serves only plaintext.
    pub(super) fn is_unexpected_tls(&self) -> bool {
        !self.stream.is_encrypted() && self.read_ahead.first() == Some(&TLS_HANDSHAKE)
    }

    /// Refills the read buffer from the socket. Returns `Pending` without reading if the server is
    /// short of memory for requests, if the client keeps sending without reading its responses, or
    /// if this poll of the task has read its share.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_paused || self.read_while_full_bytes >= READ_AHEAD_BYTES {
            return Poll::Pending;
        }

        let is_limited = self.is_overloaded && self.stream.received_bytes() < READ_AHEAD_BYTES;
        let max_bytes = if is_limited { FIRST_READ_BYTES } else { READ_AHEAD_BYTES };
        if self.slice_read_bytes >= max_bytes {
            self.needs_repoll = true;
            return Poll::Pending;
        }

        let size = self.read_ahead.len();
        if self.unread.end == size && size < max_bytes {
            // The last read filled the buffer, or no buffer is allocated. Allocate the next size.
            self.read_ahead = vec![0; if size == 0 { FIRST_READ_BYTES } else { READ_AHEAD_BYTES }];
        }

        let before_bytes = self.stream.received_bytes();
        let polled = self.stream.poll_read(cx, &mut self.read_ahead);
        self.slice_read_bytes += self.stream.received_bytes() - before_bytes;
        let read = ready!(polled)?;
        if self.writable_bytes() == 0 {
            self.read_while_full_bytes += read;
        }

        self.inspect_frames(read);
        if self.is_flooded() {
            // The client is flooding the server with control frames such as PING. Do not pass them
            // to `h2`, which would spend time on them. The connection is closed at the end of this
            // poll of its task.
            return Poll::Pending;
        }

        self.unread = 0..read;
        self.activity.has_received = true;
        Poll::Ready(Ok(()))
    }

    /// Scans the first `read` bytes of the read buffer for frames, and updates the counters that
    /// detect floods and cancellations.
    fn inspect_frames(&mut self, read: usize) {
        let mut received = &self.read_ahead[..read];
        let updates = &mut self.splitter.borrow_mut().window_updates;
        while let Some(part) = self.frames.next(&mut received) {
            updates.inspect(&part);
            let FramePart::Head(FrameHead { kind, flags, .. }) = part else { continue };
            if kind == SETTINGS && flags != ACK {
                self.settings_count += 1;
            }
            self.has_reset |= kind == RST_STREAM;

            self.control_debt_bytes = match kind {
                DATA => self.control_debt_bytes,
                RST_STREAM if self.free_reset_count > 0 => {
                    self.free_reset_count -= 1;
                    self.control_debt_bytes
                }
                HEADERS => {
                    self.free_reset_count = self.max_streams.min(self.free_reset_count + 1);
                    self.control_debt_bytes.saturating_sub(FRAMES_PER_CALL * FRAME_COST_BYTES)
                }
                _ => self.control_debt_bytes + FRAME_COST_BYTES,
            };
        }
    }
}

impl AsyncRead for CorkedIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let socket = &mut *self.0.borrow_mut();
        let filled_bytes = out.filled().len();
        loop {
            let mut unread = &socket.read_ahead[socket.unread.clone()];
            socket.header_filter.pass(
                &mut unread,
                out,
                &mut socket.splitter.borrow_mut().window_updates,
            );
            socket.unread.start = socket.unread.end - unread.len();
            if out.filled().len() > filled_bytes || out.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }

            // `header_filter` has produced no bytes, for example because it is still collecting a
            // header block. `h2` would take an empty read for the end of the connection, so read
            // more from the socket first.
            ready!(socket.poll_fill(cx))?;
            if socket.unread.is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for CorkedIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let socket = &mut *self.0.borrow_mut();
        if socket.send_buffer.len() >= MAX_SEND_BUFFER_BYTES {
            ready!(socket.poll_send(cx))?;
        }
        let taken = bytes.len().min(socket.writable_bytes());
        socket.splitter.borrow_mut().write(&bytes[..taken], &mut socket.send_buffer);
        socket.control_debt_bytes = socket.control_debt_bytes.saturating_sub(taken);
        Poll::Ready(Ok(taken))
    }

    /// Does nothing, because `h2` flushes on every poll, which would cost a system call per
    /// response. The connection instead sends all buffered bytes at once, at the end of each poll
    /// of its task.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = &mut *self.0.borrow_mut();
        ready!(socket.poll_send(cx))?;
        socket.stream.poll_close(cx)
    }

    /// Returns false, so that `h2` copies small payloads next to their frame headers.
    fn is_write_vectored(&self) -> bool {
        false
    }
}
