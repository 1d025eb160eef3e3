//! The socket below `h2`, with corked writes.
//!
//! `h2` flushes each time it is polled, which would send every response by itself. Here a flush
//! does nothing: bytes are buffered in the cork until the turn ends, and [`CorkedSocket::poll_send`] then
//! sends them at once. A full cork is sent early. If the client does not read, the cork stays full
//! and `h2` has to wait, with all later responses.
//!
//! ```text
//!   h2 --poll_write--> Splitter ------> cork (about MAX_CORKED_BYTES) --end of turn--> send(2)
//!   h2 <--poll_read--- HeaderFilter <-- read-ahead (READ_AHEAD_BYTES) <--once a turn-- recv(2)
//! ```

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{ACK, DATA, FrameHead, FramePart, Frames, HEADERS, RST_STREAM, SETTINGS};
use super::headers::HeaderFilter;
use super::messages::Splitter;
use crate::rpc::stream::{Stream, TLS_HANDSHAKE};

/// The most bytes of one read from the socket, and the limit of a turn.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// The size of the buffer until a read fills it.
const FIRST_READ_BYTES: usize = 4 << 10;

/// The most bytes that may wait for the end of a turn or for a slow client. The heads and the
/// grants that the [`Splitter`] adds may exceed it.
const MAX_CORKED_BYTES: usize = 256 << 10;

/// The cost of a frame that is neither HEADERS nor DATA, such as PING. Clients send these frames
/// with their calls and with the data that they receive. So the bytes that are sent to a client pay
/// for them, and the HEADERS of each call pay for [`FRAMES_PER_CALL`]. The acknowledgement of a
/// frame is shorter than this, so it does not pay for the next one.
const FRAME_COST_BYTES: usize = 32;
const FRAMES_PER_CALL: usize = 4;
/// The most unpaid cost between two ticks: some 8,000 frames.
const MAX_UNPAID_BYTES: usize = 256 << 10;
/// The most SETTINGS frames between two ticks. `h2` visits all open streams for each, so they cost
/// more.
const MAX_SETTINGS: usize = 100;

/// A socket with its read and write buffers.
pub(in crate::rpc::client) struct CorkedSocket {
    stream: Stream,
    /// Empty while the connection is idle.
    read_ahead: Vec<u8>,
    /// The range of `read_ahead` that `h2` has not taken yet.
    unread: std::ops::Range<usize>,
    header_filter: HeaderFilter,
    pub(super) splitter: Rc<RefCell<Splitter>>,
    cork: BytesMut,
    /// The bytes that came from the socket in this turn. After [`READ_AHEAD_BYTES`], the next read
    /// waits for the next turn, so that a busy client does not block the executor.
    turn_bytes: usize,
    /// A read was postponed because of `turn_bytes`. The socket will not wake the task for it.
    wants_turn: bool,
    /// Reads wait, so that further requests stay in the client.
    is_paused: bool,
    /// See [`CorkedSocket::set_crowded`].
    is_crowded: bool,
    /// The bytes that came since the client last took any, while the cork was full. Each frame may
    /// make `h2` queue an answer, so reads wait after [`READ_AHEAD_BYTES`].
    unanswered_bytes: usize,
    frames: Frames,
    /// The client has cancelled a call.
    has_reset: bool,
    /// The cost of received frames that sent bytes have not paid for since the last tick.
    unpaid_bytes: usize,
    /// The resets that cost nothing: one for each opened stream, however long ago, up to `max_streams`.
    free_resets: u32,
    max_streams: u32,
    /// The SETTINGS frames since the last tick.
    settings: usize,
    /// The activity since the last tick.
    activity: Activity,
}

/// The activity of a client between two ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Activity {
    /// Bytes arrived.
    pub(super) has_received: bool,
    /// The client took bytes, or none wait for it.
    pub(super) has_read: bool,
}

/// The handle to a [`CorkedSocket`] that `h2` owns.
pub(super) struct CorkedIo(pub(super) Rc<RefCell<CorkedSocket>>);

impl CorkedSocket {
    /// Creates the socket of a client that has sent `received` so far.
    pub(in crate::rpc::client) fn new(
        stream: Stream,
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
            cork: BytesMut::new(),
            turn_bytes: 0,
            wants_turn: false,
            is_paused: false,
            is_crowded: false,
            unanswered_bytes: 0,
            frames: Frames::of_client(),
            has_reset: false,
            unpaid_bytes: 0,
            free_resets: 0,
            max_streams,
            settings: 0,
            activity: Activity { has_received: true, has_read: false },
        };
        socket.inspect(socket.unread.end);
        socket
    }

    /// Returns the connection below.
    pub(in crate::rpc::client) fn stream(&mut self) -> &mut Stream {
        &mut self.stream
    }

    /// Returns the number of bytes that can be written before the client must read.
    pub(super) fn room_bytes(&self) -> usize {
        MAX_CORKED_BYTES.saturating_sub(self.cork.len())
    }

    /// Allows reads again for the next turn.
    pub(super) fn begin_turn(&mut self) {
        self.turn_bytes = 0;
        self.wants_turn = false;
    }

    /// Returns true if a read was postponed to the next turn.
    pub(super) fn wants_turn(&self) -> bool {
        self.wants_turn
    }

    /// Stops or resumes reading.
    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.wants_turn |= self.is_paused && !is_paused;
        self.is_paused = is_paused;
    }

    /// Notes whether many large requests wait on this executor.
    ///
    /// A new connection may send 64 KiB before its streams are narrow, and a burst can come on
    /// thousands of them. So those bytes are then read in small steps, until the connection is paused,
    /// and no connection keeps its large buffer between two turns.
    pub(super) fn set_crowded(&mut self, is_crowded: bool) {
        self.is_crowded = is_crowded;
    }

    /// Frees the large buffer, if others need the memory.
    pub(super) fn end_turn(&mut self) {
        if self.is_crowded && self.unread.is_empty() && self.read_ahead.len() > FIRST_READ_BYTES {
            self.read_ahead = Vec::new();
            self.unread = 0..0;
        }
    }

    /// Returns true if the client has cancelled a call since the last time.
    pub(super) fn take_reset(&mut self) -> bool {
        // `h2` may not have read the frame yet.
        self.unread.is_empty() && std::mem::take(&mut self.has_reset)
    }

    /// Sends the corked bytes. Ready when none are left.
    pub(super) fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.splitter.borrow_mut().write_grants(&mut self.cork);
        while !self.cork.is_empty() {
            let sent = ready!(self.stream.poll_write(cx, &self.cork))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.cork.advance(sent);
            self.activity.has_read = true;
            self.wants_turn |= std::mem::take(&mut self.unanswered_bytes) >= READ_AHEAD_BYTES;
        }
        self.stream.poll_flush(cx)
    }

    /// Returns the activity since the last call. If nothing has arrived and nothing is buffered,
    /// frees the buffers, so that an idle connection needs almost no memory.
    pub(super) fn tick(&mut self) -> Activity {
        self.unpaid_bytes = 0;
        self.settings = 0;
        self.header_filter.resets.tick();
        let mut activity = std::mem::take(&mut self.activity);
        activity.has_received |= self.is_paused;
        activity.has_read |= self.cork.is_empty() && !self.stream.has_unsent();
        if !activity.has_received && self.unread.is_empty() && self.cork.is_empty() {
            self.read_ahead = Vec::new();
            self.unread = 0..0;
            self.cork = BytesMut::new();
            self.header_filter.shrink();
        }

        // `h2` holds bytes back only while the cork is in use, and only for open streams.
        let mut splitter = self.splitter.borrow_mut();
        let drops_ended = self.cork.is_empty() || splitter.streams() > self.max_streams as usize;
        splitter.shrink(drops_ended);
        activity
    }

    /// Returns true if the client sends far too many frames that belong to no call, such as PING.
    pub(super) fn is_flooded(&self) -> bool {
        self.unpaid_bytes > MAX_UNPAID_BYTES || self.settings > MAX_SETTINGS
    }

    /// Returns true if the client began with a TLS handshake, which its listener does not take.
    pub(super) fn is_unexpected_tls(&self) -> bool {
        !self.stream.is_encrypted() && self.read_ahead.first() == Some(&TLS_HANDSHAKE)
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_paused || self.unanswered_bytes >= READ_AHEAD_BYTES {
            return Poll::Pending;
        }
        let is_limited = self.is_crowded && self.stream.received_bytes() < READ_AHEAD_BYTES;
        let max_bytes = if is_limited { FIRST_READ_BYTES } else { READ_AHEAD_BYTES };
        if self.turn_bytes >= max_bytes {
            self.wants_turn = true;
            return Poll::Pending;
        }
        let size = self.read_ahead.len();
        if self.unread.end == size && size < max_bytes {
            // The last read filled the buffer, or there is none yet.
            self.read_ahead = vec![0; if size == 0 { FIRST_READ_BYTES } else { READ_AHEAD_BYTES }];
        }
        let before_bytes = self.stream.received_bytes();
        let polled = self.stream.poll_read(cx, &mut self.read_ahead);
        self.turn_bytes += self.stream.received_bytes() - before_bytes;
        let read = ready!(polled)?;
        if self.room_bytes() == 0 {
            self.unanswered_bytes += read;
        }
        self.inspect(read);
        if self.is_flooded() {
            // The connection ends with this turn, before `h2` spends time on these frames.
            return Poll::Pending;
        }
        self.unread = 0..read;
        self.activity.has_received = true;
        Poll::Ready(Ok(()))
    }

    /// Counts the frames in the bytes that were just read.
    fn inspect(&mut self, read: usize) {
        let mut received = &self.read_ahead[..read];
        let grants = &mut self.splitter.borrow_mut().grants;
        while let Some(part) = self.frames.next(&mut received) {
            grants.inspect(&part);
            let FramePart::Head(FrameHead { kind, flags, .. }) = part else { continue };
            self.settings += usize::from(kind == SETTINGS && flags != ACK);
            self.has_reset |= kind == RST_STREAM;

            self.unpaid_bytes = match kind {
                DATA => self.unpaid_bytes,
                RST_STREAM if self.free_resets > 0 => {
                    self.free_resets -= 1;
                    self.unpaid_bytes
                }
                HEADERS => {
                    self.free_resets = self.max_streams.min(self.free_resets + 1);
                    self.unpaid_bytes.saturating_sub(FRAMES_PER_CALL * FRAME_COST_BYTES)
                }
                _ => self.unpaid_bytes + FRAME_COST_BYTES,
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
            socket.header_filter.pass(&mut unread, out, &mut socket.splitter.borrow_mut().grants);
            socket.unread.start = socket.unread.end - unread.len();
            if out.filled().len() > filled_bytes || out.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }

            // The filter may have kept all bytes. To `h2`, an empty read is the end of the stream.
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
        if socket.cork.len() >= MAX_CORKED_BYTES {
            ready!(socket.poll_send(cx))?;
        }
        let taken = bytes.len().min(socket.room_bytes());
        socket.splitter.borrow_mut().write(&bytes[..taken], &mut socket.cork);
        socket.unpaid_bytes = socket.unpaid_bytes.saturating_sub(taken);
        Poll::Ready(Ok(taken))
    }

    /// Does nothing: the connection sends when its turn ends.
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
