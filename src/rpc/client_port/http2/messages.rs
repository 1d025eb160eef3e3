//! Sends each gRPC message in its own DATA frame, as etcd does. gRPC does not guarantee that, but
//! Erlang's `eetcd` decodes only one message per frame, and drops the rest.
//!
//! One frame costs `h2` about as much time as one watch event costs the whole server. So `h2` is
//! given batches of whole messages, and its frames are split on their way to the socket:
//!
//! ```text
//!  MessageSender --- batches of up to 16 KiB ---> h2 --- frames ---> FrameSplitter --- frames ---> send buffer
//!        '--------------------- the length of each message ----------------^
//! ```
//!
//! Flow control counts only payload bytes, so a frame may be split anywhere. As on etcd, a message
//! takes several frames only if it exceeds 16 KiB or the client's window.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes, BytesMut};
use foldhash::fast::RandomState;
use h2::SendStream;
use hashbrown::HashMap;

use super::frames::{DATA, FrameHead, FrameParser, FramePart, MAX_PAYLOAD_BYTES};
use super::window_updates::WindowUpdates;
use crate::rpc::client_port::exchange::AbortReason;
use crate::rpc::client_port::grpc::framing::framed_bytes;

/// Splits the DATA frames that `h2` writes at the boundaries of gRPC messages, for the streams that
/// use a [`MessageSender`].
#[derive(Default)]
pub(super) struct FrameSplitter {
    frames: FrameParser,
    /// The header of the DATA frame that `h2` is currently writing, if that is being split into one
    /// frame per gRPC message. Its length counts only the bytes that are not yet assigned to one of
    /// those frames.
    splitting: Option<FrameHead>,
    /// The number of payload bytes that the last frame in the send buffer still lacks. Its header
    /// is already written, so these bytes must come next.
    missing_bytes: usize,
    backlogs: HashMap<u32, StreamBacklog, RandomState>,
    /// Replaces the stream-level WINDOW_UPDATE frames of `h2` by the server's own. It is kept here
    /// so that the frames that `h2` writes are parsed only once, both for that purpose and for
    /// splitting DATA frames.
    pub(super) window_updates: WindowUpdates,
}

/// The boundaries of the gRPC messages that one stream has passed to `h2`, but that `h2` has not
/// written yet. The DATA frames of `h2` are split at these boundaries, so that each message gets
/// its own frame.
#[derive(Default)]
struct StreamBacklog {
    /// The payload length of each frame into which the data is to be split, in order.
    lengths: VecDeque<usize>,
    /// Wakes the stream's `MessageSender` once `h2` has written all of the stream's data, that is,
    /// when `lengths` becomes empty.
    sender_waker: Option<Waker>,
    /// True once the stream's [`MessageSender`] has been dropped.
    has_ended: bool,
}

/// Passes the gRPC messages of one response to `h2` in batches, and records their lengths. The
/// [`FrameSplitter`] then gives each message its own DATA frame, as etcd does and as Erlang's
/// `eetcd` requires.
pub(super) struct MessageSender {
    splitter: Rc<RefCell<FrameSplitter>>,
    stream: u32,
    /// The number of bytes of the current message that are still to come. Zero between two
    /// messages.
    remaining_bytes: usize,
    /// Collects a message that the encoder produces in several chunks, so that it can still be sent
    /// in a single DATA frame. `h2` has already reserved flow-control window for the whole message.
    gathered: BytesMut,
}

impl FrameSplitter {
    /// Appends the next bytes that `h2` writes to the send buffer, splitting DATA frames where
    /// needed.
    pub(super) fn write(&mut self, mut bytes: &[u8], send_buffer: &mut BytesMut) {
        while let Some(part) = self.frames.next(&mut bytes) {
            if self.window_updates.intercept(&part, send_buffer) {
                continue;
            }
            match (part, self.splitting) {
                // Split a DATA frame into one frame per gRPC message only if it has no flags, so
                // that no flag has to move to another frame. That misses nothing: a gRPC response
                // ends with trailers, so its DATA frames never have END_STREAM.
                (FramePart::Head(head @ FrameHead { kind: DATA, flags: 0, .. }), _)
                    if self.backlogs.contains_key(&head.stream) =>
                {
                    self.splitting = Some(head);
                }
                (FramePart::Head(head), _) => {
                    self.splitting = None;
                    head.put(send_buffer);
                }
                (FramePart::Payload(payload), None) => send_buffer.extend_from_slice(payload),
                (FramePart::Payload(payload), Some(frame)) => {
                    self.split(frame, payload, send_buffer)
                }
            }
        }
    }

    /// Appends the queued WINDOW_UPDATE frames to the send buffer, unless `h2` is in the middle of
    /// a frame.
    pub(super) fn write_window_updates(&mut self, send_buffer: &mut BytesMut) {
        if self.frames.is_complete() {
            self.window_updates.write(send_buffer);
        }
    }

    /// Frees unused memory. If `drops_ended` is true, also forgets the lengths of the unwritten
    /// messages of streams that have ended. They could otherwise stay forever, because `h2` never
    /// writes the data of a stream that was reset.
    pub(super) fn shrink(&mut self, drops_ended: bool) {
        self.backlogs.retain(|_, backlog| {
            backlog.lengths.shrink_to_fit();
            !(backlog.has_ended && drops_ended)
        });
        self.backlogs.shrink_to_fit();
    }

    pub(super) fn stream_count(&self) -> usize {
        self.backlogs.len()
    }

    /// Appends `payload`, the next bytes of a DATA frame that `h2` is writing, to the send buffer.
    /// Inserts a new frame header at each gRPC message boundary, because some clients decode only
    /// one message per frame.
    fn split(&mut self, mut frame: FrameHead, mut payload: &[u8], send_buffer: &mut BytesMut) {
        // If the stream has ended, `shrink` may have dropped its message lengths in the middle of
        // this frame. Use an empty list then, so that the rest of the payload is written as one
        // frame.
        let mut dropped = StreamBacklog::default();
        let backlog = self.backlogs.get_mut(&frame.stream).unwrap_or(&mut dropped);

        while !payload.is_empty() {
            if self.missing_bytes == 0 {
                self.missing_bytes = backlog.take(frame.len);
                frame.len -= self.missing_bytes;
                FrameHead { len: self.missing_bytes, ..frame }.put(send_buffer);
            }
            let (taken, rest) = payload.split_at(self.missing_bytes.min(payload.len()));
            send_buffer.extend_from_slice(taken);
            self.missing_bytes -= taken.len();
            payload = rest;
        }
        self.splitting = Some(frame);

        if backlog.lengths.is_empty() {
            if backlog.has_ended {
                self.backlogs.remove(&frame.stream);
            } else if let Some(sender) = backlog.sender_waker.take() {
                sender.wake();
            }
        }
    }

    fn backlog(&mut self, stream: u32) -> &mut StreamBacklog {
        self.backlogs.entry(stream).or_default()
    }
}

impl StreamBacklog {
    /// Returns the payload length of the next DATA frame to write: the rest of the next gRPC
    /// message, but at most `max_bytes`. Removes that many bytes from the front of `lengths`.
    fn take(&mut self, max_bytes: usize) -> usize {
        let len = self.lengths.pop_front().unwrap_or(max_bytes);
        if len > max_bytes {
            self.lengths.push_front(len - max_bytes);
        }
        len.min(max_bytes)
    }
}

impl MessageSender {
    pub(super) fn new(splitter: Rc<RefCell<FrameSplitter>>, stream: u32) -> MessageSender {
        MessageSender { splitter, stream, remaining_bytes: 0, gathered: BytesMut::new() }
    }

    /// Sends the start of `chunk` as the client's window allows, and advances `chunk` by at least
    /// one byte when it returns `Ready`. `chunk` must not end within the prefix of a message.
    pub(super) fn poll_send(
        &mut self,
        body: &mut SendStream<Bytes>,
        chunk: &mut Bytes,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>> {
        if !self.gathered.is_empty() {
            return Poll::Ready(self.gather(body, chunk));
        }

        if self.remaining_bytes == 0 {
            let message_bytes = framed_bytes(chunk);
            let batch_bytes = chunk.len().max(message_bytes).min(MAX_PAYLOAD_BYTES);
            let capacity_bytes = ready!(poll_capacity(body, batch_bytes, cx))?;

            if message_bytes <= capacity_bytes.min(chunk.len()) {
                return Poll::Ready(self.send_batch(body, chunk, capacity_bytes));
            }
            if message_bytes <= capacity_bytes {
                self.remaining_bytes = message_bytes;
                self.gathered.reserve(message_bytes);
                return Poll::Ready(self.gather(body, chunk));
            }

            // The message is larger than the stream's send capacity, which both the client's
            // flow-control window and the buffer of `h2` limit. Some clients need each message in
            // one frame, so wait until that buffer is empty. Do not wait for more window, because a
            // client may grant none before the current window is used up.
            if message_bytes <= MAX_PAYLOAD_BYTES {
                ready!(self.poll_written(cx));
            }
            self.remaining_bytes = message_bytes;
        }

        let capacity_bytes =
            ready!(poll_capacity(body, self.remaining_bytes.min(chunk.len()), cx))?;
        self.remaining_bytes -= capacity_bytes;
        Poll::Ready(self.send_part(body, chunk.split_to(capacity_bytes)))
    }

    /// Sends as many complete messages from the start of `chunk` as fit in `capacity_bytes`, with
    /// one call to `h2`.
    fn send_batch(
        &self,
        body: &mut SendStream<Bytes>,
        chunk: &mut Bytes,
        capacity_bytes: usize,
    ) -> Result<(), AbortReason> {
        let mut splitter = self.splitter.borrow_mut();
        let lengths = &mut splitter.backlog(self.stream).lengths;

        let max_bytes = capacity_bytes.min(chunk.len());
        let mut batch_bytes = 0;
        while batch_bytes < max_bytes {
            let message_bytes = framed_bytes(&chunk[batch_bytes..]);
            if batch_bytes + message_bytes > max_bytes {
                break;
            }
            lengths.push_back(message_bytes);
            batch_bytes += message_bytes;
        }
        Ok(body.send_data(chunk.split_to(batch_bytes), false)?)
    }

    /// Copies the next bytes of the current gRPC message from `chunk` to `gathered`. Sends the
    /// message only once it is complete, so that it is not spread over several DATA frames.
    fn gather(
        &mut self,
        body: &mut SendStream<Bytes>,
        chunk: &mut Bytes,
    ) -> Result<(), AbortReason> {
        let bytes = self.remaining_bytes.min(chunk.len());
        self.gathered.extend_from_slice(&chunk[..bytes]);
        chunk.advance(bytes);
        self.remaining_bytes -= bytes;
        if self.remaining_bytes > 0 {
            return Ok(());
        }

        let message = std::mem::take(&mut self.gathered).freeze();
        self.send_part(body, message)
    }

    /// Passes `part`, which is all or part of one gRPC message, to `h2`. Records its length, so
    /// that it is written in a DATA frame that no other message shares.
    fn send_part(&self, body: &mut SendStream<Bytes>, part: Bytes) -> Result<(), AbortReason> {
        self.splitter.borrow_mut().backlog(self.stream).lengths.push_back(part.len());
        Ok(body.send_data(part, false)?)
    }

    /// Waits until `h2` has written all buffered data of this stream, so that only the client's
    /// flow-control window limits how much the stream can send next.
    fn poll_written(&self, cx: &Context<'_>) -> Poll<()> {
        let mut splitter = self.splitter.borrow_mut();
        let backlog = splitter.backlog(self.stream);
        if backlog.lengths.is_empty() {
            return Poll::Ready(());
        }

        backlog.sender_waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Waits until the stream has send capacity. Returns how many bytes may be sent, at most
/// `wanted_bytes`.
pub(super) fn poll_capacity(
    body: &mut SendStream<Bytes>,
    wanted_bytes: usize,
    cx: &mut Context<'_>,
) -> Poll<Result<usize, AbortReason>> {
    loop {
        body.reserve_capacity(wanted_bytes);
        match body.capacity() {
            0 => ready!(body.poll_capacity(cx)).ok_or(AbortReason::ClientGone)??,
            capacity => return Poll::Ready(Ok(capacity.min(wanted_bytes))),
        };
    }
}

impl Drop for MessageSender {
    fn drop(&mut self) {
        let mut splitter = self.splitter.borrow_mut();
        match splitter.backlogs.get_mut(&self.stream) {
            Some(backlog) if !backlog.lengths.is_empty() => backlog.has_ended = true,
            _ => drop(splitter.backlogs.remove(&self.stream)),
        }
    }
}
