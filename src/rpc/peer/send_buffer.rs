//! The bounded send buffer of a link (the connection that carries Raft messages to one peer): a
//! queue of byte slices, called parts, that are written with vectored I/O.
//!
//! ```text
//!  push() --> [ queued ] --split off--> [ part | part | part ] --one vectored write--> socket
//!     `--- the bytes of a large log entry ---------^
//! ```
//!
//! `push` only appends. So all messages that are sent before the task yields leave in one write,
//! and `queued` keeps growing while a write waits for the socket. A large log entry is not copied:
//! its part shares the entry's memory. It still counts against the limit, because the log may drop
//! the entry in the meantime, and this buffer then keeps it alive.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::IoSlice;
use std::mem;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::connection::{PeerConnection, PeerConnectionError};
use super::frame::{self, KEEPALIVE, MIN_ZERO_COPY_BYTES};
use crate::runtime::wait::WakeSignal;
use crate::types::Entry;

/// The most bytes that wait for a slow peer before messages are dropped. Below this limit, a
/// message is always queued whole, so the buffer holds at most this plus one frame.
pub const MAX_LINK_BUFFER_BYTES: usize = 32 << 20;

/// A buffer of copied messages up to this size is reused after its write. A larger one is freed, so
/// that one burst does not hold memory forever.
const KEPT_BUFFER_BYTES: usize = 2 << 20;

/// The most slices in one vectored write.
const MAX_WRITTEN_PARTS: usize = 64;

/// The bytes written or queued within one keepalive interval at which a connection is assumed to
/// have a backlog. Urgent messages, such as heartbeats, then take a second connection to the peer.
/// At 10 Mbit/s, this many bytes take 100 ms.
const BUSY_BYTES: usize = 128 << 10;
/// The number of keepalive intervals for which a connection is still assumed to have a backlog
/// after it has written `BUSY_BYTES` in one, because the kernel's buffer may still hold those
/// bytes. Urgent messages take a second connection meanwhile.
const BUSY_INTERVALS: u32 = 5;

/// The send buffer of a link. Closed and empty while the link is down.
#[derive(Debug, Default)]
pub(super) struct LinkSendBuffer {
    buffers: RefCell<SendBufferState>,
    /// Raised when there is something to write.
    filled: WakeSignal,
    /// The bytes written since the last call of [`keep_alive`](LinkSendBuffer::keep_alive).
    written_bytes: Cell<usize>,
    /// The number of keepalive intervals for which recently written bytes may still be in the
    /// kernel's buffer. While it is nonzero, urgent messages take a second connection to the peer,
    /// to avoid waiting behind them.
    busy_intervals: Cell<u32>,
}

#[derive(Debug, Default)]
struct SendBufferState {
    open: bool,
    /// True while messages are being dropped, so that only the first drop is logged.
    dropping: bool,
    /// The newest messages, copied into one buffer. They are written after `parts`.
    queued: BytesMut,
    /// The bytes to write next. No part is empty, and the first may be partly written.
    parts: VecDeque<Bytes>,
    /// The total size of `parts`.
    parts_bytes: usize,
}

/// The result of [`push`](LinkSendBuffer::push).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PushOutcome {
    /// The message is queued. It is lost if the link breaks.
    Queued,
    /// The link is down, so the message was dropped.
    Down,
    /// The buffer is full, so the message was dropped. It is the first drop since the buffer was
    /// last drained.
    DroppedFirst,
    /// The buffer is still full, so the message was dropped.
    Dropped,
}

impl LinkSendBuffer {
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
        *self.buffers.borrow_mut() = SendBufferState::default();
        self.filled.lower();
    }

    /// Queues a message. It consists of the bytes that `write` appends, followed by the entries
    /// that `write` returns, and must not be empty.
    pub(super) fn push<'a>(&self, write: impl FnOnce(&mut BytesMut) -> &'a [Entry]) -> PushOutcome {
        let mut buffers = self.buffers.borrow_mut();
        if !buffers.open {
            return PushOutcome::Down;
        }
        if buffers.len() >= MAX_LINK_BUFFER_BYTES {
            let first = !buffers.dropping;
            buffers.dropping = true;
            return if first { PushOutcome::DroppedFirst } else { PushOutcome::Dropped };
        }

        let body_start = buffers.len() + frame::HEADER_BYTES;
        for entry in frame::append_head(&mut buffers.queued, write) {
            buffers.push_record(entry.record());
        }
        assert!(buffers.len() > body_start, "an empty message would be taken for a keepalive");
        drop(buffers);
        self.filled.raise();
        PushOutcome::Queued
    }

    /// Returns whether the link carries so much data that a new message may be delayed behind
    /// earlier ones.
    pub(super) fn is_busy(&self) -> bool {
        self.busy_intervals.get() > 0
            || self.written_bytes.get() + self.buffers.borrow().len() >= BUSY_BYTES
    }

    /// Queues a keepalive, unless bytes were written since the last call or are waiting. Also
    /// measures the recent traffic, from which `is_busy` infers a backlog, so call it exactly once
    /// per keepalive interval.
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
    pub(super) async fn write_to(&self, connection: &PeerConnection) -> PeerConnectionError {
        loop {
            self.filled.wait().await;
            if let Err(error) = self.flush(connection).await {
                return error;
            }
        }
    }

    /// Writes until the buffers are empty. If this future is dropped, the next flush continues at
    /// the same byte.
    ///
    /// # Errors
    /// When the connection broke.
    pub(super) async fn flush(
        &self,
        connection: &PeerConnection,
    ) -> Result<(), PeerConnectionError> {
        poll_fn(|cx| self.poll_flush(cx, connection)).await
    }

    fn poll_flush(
        &self,
        cx: &mut Context<'_>,
        connection: &PeerConnection,
    ) -> Poll<Result<(), PeerConnectionError>> {
        let mut buffers = self.buffers.borrow_mut();
        while buffers.refill() {
            let written = ready!(connection.poll_write(cx, &buffers.next_slices()))?;
            buffers.advance(written);
            self.written_bytes.update(|bytes| bytes + written);
        }
        buffers.dropping = false;
        connection.poll_flush(cx)
    }
}

impl SendBufferState {
    fn len(&self) -> usize {
        self.parts_bytes + self.queued.len()
    }

    /// Appends the encoded bytes of a log entry: as a copy if they are few, and otherwise as a part
    /// that shares their memory.
    fn push_record(&mut self, record: &Bytes) {
        if record.len() < MIN_ZERO_COPY_BYTES {
            return self.queued.put_slice(record);
        }
        self.end_part();
        self.push_part(record.clone());
    }

    /// Turns the messages collected in `queued`, if there are any, into one slice at the end of
    /// `parts`, from which the socket is written. Slices that are added later are thus written
    /// after them.
    fn end_part(&mut self) {
        let copied = match self.queued.len() {
            0 => return,
            1..=KEPT_BUFFER_BYTES => self.queued.split(),
            _ => mem::take(&mut self.queued),
        };
        self.push_part(copied.freeze());
    }

    fn push_part(&mut self, part: Bytes) {
        self.parts_bytes += part.len();
        self.parts.push_back(part);
    }

    /// Prepares the next vectored write: adds the newly queued messages to its slices, unless it
    /// already has the maximum number. Returns true if there are bytes to write.
    fn refill(&mut self) -> bool {
        if self.parts.len() < MAX_WRITTEN_PARTS {
            self.end_part();
        }
        !self.parts.is_empty()
    }

    fn next_slices(&self) -> SmallVec<IoSlice<'_>, 8> {
        self.parts.iter().take(MAX_WRITTEN_PARTS).map(|part| IoSlice::new(part)).collect()
    }

    /// Removes the first `written` bytes, which the socket has accepted.
    fn advance(&mut self, mut written: usize) {
        self.parts_bytes -= written;
        while let Some(part) = self.parts.pop_front_if(|part| part.len() <= written) {
            written -= part.len();
        }
        if written > 0 {
            self.parts[0].advance(written);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::rpc::peer::tests::{APPEND_HEAD, copied_frame, entry};

    fn push(send_buffer: &LinkSendBuffer, length: usize) -> PushOutcome {
        send_buffer.push(|out| {
            out.put_bytes(7, length);
            &[]
        })
    }

    fn push_append(send_buffer: &LinkSendBuffer, entries: &[Entry]) -> PushOutcome {
        send_buffer.push(|out| {
            out.put_slice(APPEND_HEAD);
            entries
        })
    }

    fn opened() -> LinkSendBuffer {
        let send_buffer = LinkSendBuffer::default();
        send_buffer.open();
        send_buffer
    }

    #[test]
    fn a_large_record_is_not_copied() {
        let send_buffer = opened();
        let entries = [entry(100), entry(MIN_ZERO_COPY_BYTES), entry(1 << 20)];
        let counted = allocation_counter::measure(|| _ = push_append(&send_buffer, &entries));
        assert!(counted.bytes_total < 1 << 10, "{counted:?}");

        let buffers = send_buffer.buffers.borrow();
        let starts = Vec::from_iter(buffers.next_slices().iter().map(|slice| slice.as_ptr()));
        assert_eq!(starts[1..], [entries[1].record().as_ptr(), entries[2].record().as_ptr()]);
    }

    #[test]
    fn shared_records_count_against_the_limit_and_make_the_link_busy() {
        let send_buffer = opened();
        let entries = [entry(MAX_LINK_BUFFER_BYTES / 32)];
        assert!(!send_buffer.is_busy());
        assert!((0..32).all(|_| push_append(&send_buffer, &entries) == PushOutcome::Queued));
        assert!(send_buffer.is_busy());
        assert_eq!(push_append(&send_buffer, &entries), PushOutcome::DroppedFirst);

        send_buffer.buffers.borrow_mut().advance(entries[0].len_bytes());
        assert_eq!(push_append(&send_buffer, &entries), PushOutcome::Queued);
    }

    proptest! {
        #[test]
        fn appends_leave_as_their_copied_frames_wherever_writes_end(
            steps in vec((vec(prop_oneof![50..200usize, 4_000..4_200usize, 50..40_000usize], 0..5), 0..60_000usize), 1..12),
        ) {
            let send_buffer = opened();
            let mut expected = Vec::new();
            let mut written = Vec::new();
            let mut write = |max_bytes: usize| {
                let mut buffers = send_buffer.buffers.borrow_mut();
                let has_bytes = buffers.refill();
                let offered = buffers.next_slices().iter().map(|it| &**it).collect::<Vec<_>>().concat();
                let count = offered.len().min(max_bytes);
                written.extend_from_slice(&offered[..count]);
                buffers.advance(count);
                has_bytes
            };
            for (sizes, max_bytes) in steps {
                let entries = Vec::from_iter(sizes.into_iter().map(entry));
                push_append(&send_buffer, &entries);
                expected.extend_from_slice(&copied_frame(&entries));
                write(max_bytes);
            }
            while write(usize::MAX) {}

            prop_assert!(written == expected);
            prop_assert_eq!(send_buffer.buffers.borrow().len(), 0);
        }
    }

    #[test]
    fn messages_are_dropped_while_the_link_is_down() {
        let send_buffer = LinkSendBuffer::default();
        assert_eq!(push(&send_buffer, 1), PushOutcome::Down);
        send_buffer.open();
        assert_eq!(push(&send_buffer, 1), PushOutcome::Queued);
        send_buffer.close();
        assert_eq!(push(&send_buffer, 1), PushOutcome::Down);
        assert!(send_buffer.buffers.borrow().len() > 0, "what was taken can still be flushed");
        send_buffer.clear();
        assert_eq!(send_buffer.buffers.borrow().len(), 0, "the next connection starts afresh");
    }

    #[test]
    fn messages_over_the_limit_are_dropped_and_the_first_is_reported() {
        let send_buffer = LinkSendBuffer::default();
        send_buffer.open();
        let large = frame::MAX_FRAME_BYTES;
        assert_eq!(
            [push(&send_buffer, large), push(&send_buffer, large)],
            [PushOutcome::Queued; 2]
        );
        assert_eq!(push(&send_buffer, 1), PushOutcome::DroppedFirst);
        assert_eq!(push(&send_buffer, 1), PushOutcome::Dropped);
        assert!(send_buffer.buffers.borrow().len() <= MAX_LINK_BUFFER_BYTES + large);
    }

    #[test]
    fn a_keepalive_is_queued_only_when_nothing_else_goes_out() {
        let send_buffer = LinkSendBuffer::default();
        send_buffer.open();
        send_buffer.written_bytes.set(1);
        send_buffer.keep_alive();
        assert_eq!(send_buffer.buffers.borrow().len(), 0, "bytes left a moment ago");
        send_buffer.keep_alive();
        send_buffer.keep_alive();
        assert_eq!(
            send_buffer.buffers.borrow().queued[..],
            KEEPALIVE,
            "one keepalive waits, not two"
        );
    }
}
