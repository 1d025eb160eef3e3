//! Gives each gRPC message its own DATA frame, as etcd does. gRPC does not promise that, but Erlang's
//! `eetcd` decodes one message for each frame, and drops the rest.
//!
//! A frame costs `h2` about as much as an event costs the whole server. So `h2` gets runs of whole
//! messages, and its frames are split on their way to the socket:
//!
//! ```text
//!  MessageSender --- runs of up to 16 KiB ---> h2 --- frames ---> Splitter --- frames ---> cork
//!        '--------------------- the length of each message ---------^
//! ```
//!
//! Flow control counts only payloads, so a split is valid anywhere. As on etcd, a message has several
//! frames only if it exceeds 16 KiB or the client's window.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes, BytesMut};
use foldhash::fast::RandomState;
use h2::SendStream;
use hashbrown::HashMap;

use super::frames::{DATA, FrameHead, FramePart, Frames, MAX_PAYLOAD_BYTES};
use super::grants::Grants;
use crate::rpc::client::exchange::Abort;
use crate::rpc::client::grpc::framing::framed_bytes;

/// Splits the DATA frames that `h2` writes for the streams with a [`MessageSender`].
#[derive(Default)]
pub(super) struct Splitter {
    frames: Frames,
    /// The current frame of `h2`, if it is split. Its length excludes the frames that are begun.
    splitting: Option<FrameHead>,
    /// The bytes that the last frame in the cork still lacks.
    missing_bytes: usize,
    backlogs: HashMap<u32, Backlog, RandomState>,
    /// Gets each frame first, so that the bytes of `h2` are parsed once.
    pub(super) grants: Grants,
}

/// The bytes of one stream that `h2` has taken, and not written.
#[derive(Default)]
struct Backlog {
    /// The lengths of their frames.
    lengths: VecDeque<usize>,
    /// Woken when none are left.
    sender: Option<Waker>,
    /// The sender is gone.
    has_ended: bool,
}

/// Sends the messages of one response.
pub(super) struct MessageSender {
    splitter: Rc<RefCell<Splitter>>,
    stream: u32,
    /// The bytes that the current message still lacks. Zero between two messages.
    rest_bytes: usize,
    /// The start of a message that fits a frame, but comes in several chunks. `h2` has reserved the
    /// window for all of it.
    gathered: BytesMut,
}

impl Splitter {
    /// Appends the next bytes of `h2` to the cork.
    pub(super) fn write(&mut self, mut bytes: &[u8], cork: &mut BytesMut) {
        while let Some(part) = self.frames.next(&mut bytes) {
            if self.grants.intercept(&part, cork) {
                continue;
            }
            match (part, self.splitting) {
                // Trailers end a response of gRPC, so no flag must move to a later frame.
                (FramePart::Head(head @ FrameHead { kind: DATA, flags: 0, .. }), _)
                    if self.backlogs.contains_key(&head.stream) =>
                {
                    self.splitting = Some(head);
                }
                (FramePart::Head(head), _) => {
                    self.splitting = None;
                    head.put(cork);
                }
                (FramePart::Payload(payload), None) => cork.extend_from_slice(payload),
                (FramePart::Payload(payload), Some(frame)) => self.split(frame, payload, cork),
            }
        }
    }

    /// Appends the queued grants to the cork, unless that ends within a frame.
    pub(super) fn write_grants(&mut self, cork: &mut BytesMut) {
        if self.frames.is_complete() {
            self.grants.write(cork);
        }
    }

    /// Frees the memory of idle streams. `drops_ended` also forgets the ended ones: `h2` never writes
    /// the backlog of a stream that was reset.
    pub(super) fn shrink(&mut self, drops_ended: bool) {
        self.backlogs.retain(|_, backlog| {
            backlog.lengths.shrink_to_fit();
            !(backlog.has_ended && drops_ended)
        });
        self.backlogs.shrink_to_fit();
    }

    pub(super) fn streams(&self) -> usize {
        self.backlogs.len()
    }

    fn split(&mut self, mut frame: FrameHead, mut payload: &[u8], cork: &mut BytesMut) {
        // The backlog of an ended stream may be dropped within a frame.
        let mut dropped = Backlog::default();
        let backlog = self.backlogs.get_mut(&frame.stream).unwrap_or(&mut dropped);

        while !payload.is_empty() {
            if self.missing_bytes == 0 {
                self.missing_bytes = backlog.take(frame.len);
                frame.len -= self.missing_bytes;
                FrameHead { len: self.missing_bytes, ..frame }.put(cork);
            }
            let (taken, rest) = payload.split_at(self.missing_bytes.min(payload.len()));
            cork.extend_from_slice(taken);
            self.missing_bytes -= taken.len();
            payload = rest;
        }
        self.splitting = Some(frame);

        if backlog.lengths.is_empty() {
            if backlog.has_ended {
                self.backlogs.remove(&frame.stream);
            } else if let Some(sender) = backlog.sender.take() {
                sender.wake();
            }
        }
    }

    fn backlog(&mut self, stream: u32) -> &mut Backlog {
        self.backlogs.entry(stream).or_default()
    }
}

impl Backlog {
    /// Removes the next frame, or its first `max_bytes`. Returns the length.
    fn take(&mut self, max_bytes: usize) -> usize {
        let len = self.lengths.pop_front().unwrap_or(max_bytes);
        if len > max_bytes {
            self.lengths.push_front(len - max_bytes);
        }
        len.min(max_bytes)
    }
}

impl MessageSender {
    pub(super) fn new(splitter: Rc<RefCell<Splitter>>, stream: u32) -> MessageSender {
        MessageSender { splitter, stream, rest_bytes: 0, gathered: BytesMut::new() }
    }

    /// Removes at least one byte from `chunk`, as the client makes room. A chunk never ends within the
    /// prefix of a message.
    pub(super) fn poll_send(
        &mut self,
        body: &mut SendStream<Bytes>,
        chunk: &mut Bytes,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Abort>> {
        if !self.gathered.is_empty() {
            return Poll::Ready(self.gather(body, chunk));
        }

        if self.rest_bytes == 0 {
            let message_bytes = framed_bytes(chunk);
            let run_bytes = chunk.len().max(message_bytes).min(MAX_PAYLOAD_BYTES);
            let room_bytes = ready!(poll_capacity(body, run_bytes, cx))?;

            if message_bytes <= room_bytes.min(chunk.len()) {
                return Poll::Ready(self.send_run(body, chunk, room_bytes));
            }
            if message_bytes <= room_bytes {
                self.rest_bytes = message_bytes;
                self.gathered.reserve(message_bytes);
                return Poll::Ready(self.gather(body, chunk));
            }

            // The room is also limited by the buffer of `h2`. With that empty, only the window limits
            // it. A client may not enlarge its window before it is used up, so the message is split.
            if message_bytes <= MAX_PAYLOAD_BYTES {
                ready!(self.poll_written(cx));
            }
            self.rest_bytes = message_bytes;
        }

        let room_bytes = ready!(poll_capacity(body, self.rest_bytes.min(chunk.len()), cx))?;
        self.rest_bytes -= room_bytes;
        Poll::Ready(self.send_part(body, chunk.split_to(room_bytes)))
    }

    /// Sends the first messages of `chunk` that are whole and fit `room_bytes`.
    fn send_run(
        &self,
        body: &mut SendStream<Bytes>,
        chunk: &mut Bytes,
        room_bytes: usize,
    ) -> Result<(), Abort> {
        let mut splitter = self.splitter.borrow_mut();
        let lengths = &mut splitter.backlog(self.stream).lengths;

        let max_bytes = room_bytes.min(chunk.len());
        let mut run_bytes = 0;
        while run_bytes < max_bytes {
            let message_bytes = framed_bytes(&chunk[run_bytes..]);
            if run_bytes + message_bytes > max_bytes {
                break;
            }
            lengths.push_back(message_bytes);
            run_bytes += message_bytes;
        }
        Ok(body.send_data(chunk.split_to(run_bytes), false)?)
    }

    /// Moves the next bytes of the current message out of `chunk`, and sends it once it is whole.
    fn gather(&mut self, body: &mut SendStream<Bytes>, chunk: &mut Bytes) -> Result<(), Abort> {
        let bytes = self.rest_bytes.min(chunk.len());
        self.gathered.extend_from_slice(&chunk[..bytes]);
        chunk.advance(bytes);
        self.rest_bytes -= bytes;
        if self.rest_bytes > 0 {
            return Ok(());
        }

        let message = std::mem::take(&mut self.gathered).freeze();
        self.send_part(body, message)
    }

    /// Sends bytes of one message.
    fn send_part(&self, body: &mut SendStream<Bytes>, part: Bytes) -> Result<(), Abort> {
        self.splitter.borrow_mut().backlog(self.stream).lengths.push_back(part.len());
        Ok(body.send_data(part, false)?)
    }

    /// Waits until `h2` has written all that it has taken.
    fn poll_written(&self, cx: &Context<'_>) -> Poll<()> {
        let mut splitter = self.splitter.borrow_mut();
        let backlog = splitter.backlog(self.stream);
        if backlog.lengths.is_empty() {
            return Poll::Ready(());
        }

        backlog.sender = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Waits until `h2` takes some of `wanted_bytes`, and returns how many.
pub(super) fn poll_capacity(
    body: &mut SendStream<Bytes>,
    wanted_bytes: usize,
    cx: &mut Context<'_>,
) -> Poll<Result<usize, Abort>> {
    loop {
        body.reserve_capacity(wanted_bytes);
        match body.capacity() {
            0 => ready!(body.poll_capacity(cx)).ok_or(Abort::Gone)??,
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
