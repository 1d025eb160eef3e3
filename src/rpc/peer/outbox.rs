//! The send buffer of a link: two buffers that are swapped, with a limit.
//!
//! ```text
//!  send() --> [ queued ] --swap when the other is empty--> [ writing ] --> socket
//! ```
//!
//! `send` only appends to `queued`. So all messages of one turn of the executor leave in one write,
//! and `queued` grows while a write waits for the socket.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::mem;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, BytesMut};

use super::connection::{Broken, PeerConnection};
use super::frame::{self, KEEPALIVE};
use crate::runtime::wait::Signal;

/// The most bytes that wait for a slow peer before messages are dropped. A message that finds fewer
/// is queued whole, so the buffers hold at most this and one frame.
pub const MAX_LINK_BUFFER_BYTES: usize = 32 << 20;

/// The largest capacity that an empty buffer keeps. The rest of a burst's memory is freed.
const KEPT_BUFFER_BYTES: usize = 1 << 20;

/// A link is busy once it takes this many bytes in an interval of keepalives: 100 ms at 10 Mbit/s.
const BUSY_BYTES: usize = 128 << 10;
/// The number of intervals for which it then counts as busy, because the kernel may still hold them.
const BUSY_INTERVALS: u32 = 5;

/// The send buffer of a link. Closed and empty while the link is down.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    buffers: RefCell<Buffers>,
    /// Raised when there is something to write.
    filled: Signal,
    /// The bytes written since the last call of [`keep_alive`](Outbox::keep_alive).
    written_bytes: Cell<usize>,
    /// The number of such calls until the link is no longer busy.
    busy_intervals: Cell<u32>,
}

#[derive(Debug, Default)]
struct Buffers {
    open: bool,
    /// Messages are being dropped. Used to log only the first one.
    dropping: bool,
    /// Complete frames, to be sent after those in `writing`.
    queued: BytesMut,
    /// Frames to write next. The first may be partly written.
    writing: BytesMut,
}

/// The result of [`push`](Outbox::push).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pushed {
    /// The message is queued. It is lost if the link breaks.
    Queued,
    /// The link is down, so the message was dropped.
    Down,
    /// The buffer is full, so the message was dropped: the first since it had space.
    DroppedFirst,
    /// The buffer is still full, so the message was dropped.
    Dropped,
}

impl Outbox {
    /// Accepts messages from now on.
    pub(super) fn open(&self) {
        self.buffers.borrow_mut().open = true;
    }

    /// Rejects new messages. Queued ones can still be flushed.
    pub(super) fn close(&self) {
        self.buffers.borrow_mut().open = false;
    }

    /// Drops all queued bytes, even the rest of a message. The next connection starts afresh.
    pub(super) fn clear(&self) {
        *self.buffers.borrow_mut() = Buffers::default();
        self.filled.lower();
    }

    /// Queues a message whose bytes are written by `write`, at least one.
    pub(super) fn push(&self, write: impl FnOnce(&mut BytesMut)) -> Pushed {
        let mut buffers = self.buffers.borrow_mut();
        if !buffers.open {
            return Pushed::Down;
        }
        if buffers.len() >= MAX_LINK_BUFFER_BYTES {
            let first = !mem::replace(&mut buffers.dropping, true);
            return if first { Pushed::DroppedFirst } else { Pushed::Dropped };
        }
        let length = frame::append(&mut buffers.queued, write);
        assert!(length > 0, "an empty message would be taken for a keepalive");
        drop(buffers);
        self.filled.raise();
        Pushed::Queued
    }

    /// Returns whether a new message may have to wait for earlier ones.
    pub(super) fn is_busy(&self) -> bool {
        self.busy_intervals.get() > 0
            || self.written_bytes.get() + self.buffers.borrow().len() >= BUSY_BYTES
    }

    /// Queues a keepalive, unless bytes were written since the last call or are waiting.
    pub(super) fn keep_alive(&self) {
        let written_bytes = self.written_bytes.take();
        self.busy_intervals.update(|left| match written_bytes {
            BUSY_BYTES.. => BUSY_INTERVALS,
            _ => left.saturating_sub(1),
        });
        let mut buffers = self.buffers.borrow_mut();
        if written_bytes > 0 || buffers.len() > 0 {
            return;
        }
        buffers.queued.put_slice(&KEEPALIVE);
        drop(buffers);
        self.filled.raise();
    }

    /// Writes messages as they are queued, until the connection breaks.
    pub(super) async fn write_to(&self, connection: &PeerConnection) -> Broken {
        loop {
            self.filled.wait().await;
            if let Err(broken) = self.flush(connection).await {
                return broken;
            }
        }
    }

    /// Writes until the buffers are empty. If this future is dropped, the next flush continues at
    /// the same byte.
    ///
    /// # Errors
    /// When the connection broke.
    pub(super) async fn flush(&self, connection: &PeerConnection) -> Result<(), Broken> {
        poll_fn(|cx| self.poll_flush(cx, connection)).await
    }

    fn poll_flush(
        &self,
        cx: &mut Context<'_>,
        connection: &PeerConnection,
    ) -> Poll<Result<(), Broken>> {
        let mut buffers = self.buffers.borrow_mut();
        while buffers.refill() {
            let written = ready!(connection.poll_write(cx, &buffers.writing))?;
            buffers.writing.advance(written);
            self.written_bytes.update(|bytes| bytes + written);
        }
        buffers.dropping = false;
        connection.poll_flush(cx)
    }
}

impl Buffers {
    fn len(&self) -> usize {
        self.queued.len() + self.writing.len()
    }

    /// Swaps the buffers if `writing` is empty. Returns true if there are bytes to write.
    fn refill(&mut self) -> bool {
        if self.writing.is_empty() {
            if self.writing.capacity() > KEPT_BUFFER_BYTES {
                self.writing = BytesMut::new();
            }
            self.writing.clear();
            mem::swap(&mut self.queued, &mut self.writing);
        }
        !self.writing.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(outbox: &Outbox, length: usize) -> Pushed {
        outbox.push(|out| out.put_bytes(7, length))
    }

    #[test]
    fn messages_are_dropped_while_the_link_is_down() {
        let outbox = Outbox::default();
        assert_eq!(push(&outbox, 1), Pushed::Down);
        outbox.open();
        assert_eq!(push(&outbox, 1), Pushed::Queued);
        outbox.close();
        assert_eq!(push(&outbox, 1), Pushed::Down);
        assert!(outbox.buffers.borrow().len() > 0, "what was taken can still be flushed");
        outbox.clear();
        assert_eq!(outbox.buffers.borrow().len(), 0, "the next connection starts afresh");
    }

    #[test]
    fn messages_over_the_limit_are_dropped_and_the_first_is_reported() {
        let outbox = Outbox::default();
        outbox.open();
        let large = frame::MAX_FRAME_BYTES;
        assert_eq!([push(&outbox, large), push(&outbox, large)], [Pushed::Queued; 2]);
        assert_eq!(push(&outbox, 1), Pushed::DroppedFirst);
        assert_eq!(push(&outbox, 1), Pushed::Dropped);
        assert!(outbox.buffers.borrow().len() <= MAX_LINK_BUFFER_BYTES + large);
    }

    #[test]
    fn a_keepalive_is_queued_only_when_nothing_else_goes_out() {
        let outbox = Outbox::default();
        outbox.open();
        outbox.written_bytes.set(1);
        outbox.keep_alive();
        assert_eq!(outbox.buffers.borrow().len(), 0, "bytes left a moment ago");
        outbox.keep_alive();
        outbox.keep_alive();
        assert_eq!(outbox.buffers.borrow().queued[..], KEEPALIVE, "one keepalive waits, not two");
    }
}
