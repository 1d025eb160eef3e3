//! Reads the messages of a request body, within the budgets of its client.
//!
//! The prefix of a message announces its size. A large one then waits for admission, and its stream
//! gets no further window meanwhile. So a burst of large requests waits in its client.

use std::io::Read;
use std::net::IpAddr;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use h2::RecvStream;

use super::framing::{Announced, Assembler, FrameError, PREFIX_BYTES};
use super::respond::Abort;
use crate::service::{Budget, Error, Limits, Permit};

pub(super) struct Body {
    stream: RecvStream,
    assembler: Assembler,
    is_gzip: bool,
    /// The bytes that were received and not returned to the client's window.
    withheld_bytes: usize,
    /// Covers the buffered bytes that `admission` does not.
    buffered: Option<Permit>,
    /// Covers a large message.
    pub(super) admission: Option<Permit>,
}

/// The means of one connection for reading bodies.
pub(super) struct Intake {
    pub(super) client: IpAddr,
    pub(super) request_bytes: Budget,
    pub(super) buffer_bytes: Budget,
    pub(super) small_request_bytes: usize,
    /// The bytes that were decompressed in this turn.
    pub(super) inflated_bytes: usize,
}

impl Body {
    pub(super) fn new(stream: RecvStream, is_gzip: bool) -> Body {
        let assembler = Assembler::default();
        Body { stream, assembler, is_gzip, withheld_bytes: 0, buffered: None, admission: None }
    }

    /// Returns the next message, or `None` after the last one. With `is_only`, waits for the end of
    /// the body, which must have no other message.
    pub(super) fn poll_message(
        &mut self,
        is_only: bool,
        intake: &mut Intake,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Abort>> {
        let polled = self.poll_admitted(is_only, intake, cx);
        if polled.is_pending() {
            self.assembler.wait();
            let is_admitted = self.admission.as_ref().is_some_and(|permit| !permit.is_waiting());
            let bytes = if is_admitted { 0 } else { self.assembler.buffered_bytes() };
            let permit = || intake.buffer_bytes.permit(intake.client);
            if !self.buffered.get_or_insert_with(permit).resize(bytes) {
                return Poll::Ready(Err(Error::Overloaded("too many large requests wait").into()));
            }
        }
        polled
    }

    fn poll_admitted(
        &mut self,
        is_only: bool,
        intake: &mut Intake,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Abort>> {
        let is_complete = self.read_frames(is_only, cx)?;
        let Some(Announced { bytes, is_compressed }) = self.assembler.announced()? else {
            return if is_complete { Poll::Ready(Ok(None)) } else { Poll::Pending };
        };
        if is_compressed && !self.is_gzip {
            return Poll::Ready(Err(FrameError::Compressed.into()));
        }
        let needed_bytes = if is_compressed { Limits::MAX_MESSAGE_BYTES } else { bytes };
        if needed_bytes > intake.small_request_bytes {
            let permit = || intake.request_bytes.permit(intake.client);
            let permit = self.admission.get_or_insert_with(permit);
            if !permit.acquire(needed_bytes) {
                let waker = cx.waker().clone();
                permit.enqueue(needed_bytes, || waker.wake());
                return Poll::Pending;
            }
            self.assembler.reserve(bytes);
        }
        self.stream.flow_control().release_capacity(std::mem::take(&mut self.withheld_bytes))?;
        if !is_complete {
            return Poll::Pending;
        }
        let message = match is_compressed {
            true => Some(ready!(self.poll_inflate(intake, cx))?),
            false => self.assembler.next_message()?,
        };
        Poll::Ready(Ok(message))
    }

    /// Reads the DATA frames that have arrived, up to the end of a message. Returns whether that
    /// message is complete, or the body has ended without one.
    fn read_frames(&mut self, is_only: bool, cx: &mut Context<'_>) -> Result<bool, Abort> {
        loop {
            let buffered = self.assembler.buffered_bytes();
            let needed =
                self.assembler.announced()?.map_or(usize::MAX, |it| PREFIX_BYTES + it.bytes);
            if is_only && buffered > needed {
                return Err(FrameError::Surplus.into());
            }
            // END_STREAM nearly always comes with the message.
            if buffered >= needed && (!is_only || self.stream.is_end_stream()) {
                return Ok(true);
            }
            match self.stream.poll_data(cx)? {
                Poll::Ready(Some(data)) => {
                    self.withheld_bytes += data.len();
                    self.assembler.push(data);
                }
                Poll::Ready(None) if buffered == 0 || buffered == needed => return Ok(true),
                Poll::Ready(None) => return Err(FrameError::Truncated.into()),
                Poll::Pending => return Ok(false),
            }
        }
    }

    /// Decompresses the complete next message. A turn does only so much of that: two kilobytes can
    /// hold the largest message.
    fn poll_inflate(
        &mut self,
        intake: &mut Intake,
        cx: &Context<'_>,
    ) -> Poll<Result<Bytes, Abort>> {
        if intake.inflated_bytes >= Limits::MAX_MESSAGE_BYTES {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let compressed = self.assembler.next_message()?.expect("the message is complete");
        let mut decoder =
            MultiGzDecoder::new(&*compressed).take(Limits::MAX_MESSAGE_BYTES as u64 + 1);
        let mut message = Vec::new();
        let result = decoder.read_to_end(&mut message);
        intake.inflated_bytes += message.len();
        result.map_err(|error| Error::MalformedMessage(format!("gzip: {error}")))?;
        if message.len() > Limits::MAX_MESSAGE_BYTES {
            return Poll::Ready(Err(Error::MessageTooLarge(message.len()).into()));
        }
        self.admission.iter_mut().for_each(|permit| permit.charge(message.capacity()));
        Poll::Ready(Ok(message.into()))
    }
}
