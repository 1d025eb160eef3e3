//! Reads the messages of a request body, within the budgets of its client.
//!
//! The prefix of a message announces its size. One that is large once it is decoded then waits for admission, and its stream
//! gets no further window meanwhile. So a burst of large requests waits in its client.

use std::io::Read;
use std::net::IpAddr;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use h2::RecvStream;

use super::framing::{Announced, Assembler, FrameError, PREFIX_BYTES};
use super::respond::Abort;
use crate::service::{Budget, Error, Limits, Method, Mode, Permit};

/// The memory of a decoded message beside its bytes.
const MESSAGE_BYTES: usize = 128;
/// The most bytes to which gzip expands one.
const MAX_INFLATION: usize = 1032;
/// Preparing to decompress a message takes about as long as decompressing this many bytes.
const INFLATION_START_BYTES: usize = 16 << 10;

pub(super) struct Body {
    stream: RecvStream,
    method: Method,
    assembler: Assembler,
    is_gzip: bool,
    /// Its messages renew leases. They are small, and must not wait for large ones.
    is_renewal: bool,
    /// The fault of a message of a two-way stream. The messages before it are answered first.
    pub(super) failure: Option<Abort>,
    /// The bytes that were received and not returned to the client's window.
    withheld_bytes: usize,
    /// Covers the buffered bytes that `admission` does not.
    buffered: Option<Permit>,
    /// The memory of the messages that the service has not finished.
    delivered_bytes: usize,
    /// The last of them has the admission.
    is_admission_used: bool,
    /// The client has got further window since the last tick.
    has_moved: bool,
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
    pub(super) fn new(stream: RecvStream, method: Method, is_gzip: bool) -> Body {
        let assembler = Assembler::default();
        Body {
            stream,
            method,
            assembler,
            is_gzip,
            is_renewal: method.row().mode == Mode::Renew,
            failure: None,
            withheld_bytes: 0,
            buffered: None,
            delivered_bytes: 0,
            is_admission_used: false,
            has_moved: true,
            admission: None,
        }
    }

    /// Returns the only message of the body, if it has one.
    pub(super) fn poll_message(
        &mut self,
        intake: &mut Intake,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Abort>> {
        let polled = self.poll_admitted(true, intake, cx);
        if polled.is_pending() {
            self.charge(intake)?;
        }
        polled
    }

    /// Returns the messages of a two-way stream that have arrived, or none after the last one.
    pub(super) fn poll_messages(
        &mut self,
        intake: &mut Intake,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Vec<Bytes>, Abort>> {
        if std::mem::take(&mut self.is_admission_used) {
            self.admission = None;
        }
        self.delivered_bytes = 0;
        let mut messages = Vec::new();
        while messages.len() < Limits::MAX_BATCHED_MESSAGES && !self.is_admission_used {
            let polled = self.poll_admitted(false, intake, cx);
            if !messages.is_empty()
                && let Poll::Ready(Err(abort)) = polled
            {
                self.failure = Some(abort);
                break;
            }
            match polled? {
                Poll::Ready(Some(message)) => {
                    self.is_admission_used = self.admission.is_some();
                    self.delivered_bytes +=
                        MESSAGE_BYTES + message.len().min(intake.small_request_bytes);
                    messages.push(message);
                }
                Poll::Pending if messages.is_empty() => {
                    self.charge(intake)?;
                    return Poll::Pending;
                }
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        Poll::Ready(Ok(messages))
    }

    /// Buffers the bytes of a two-way stream that come before the service asks for them. The client
    /// gets no further window meanwhile.
    pub(super) fn hold(&mut self, intake: &Intake, cx: &mut Context<'_>) -> Result<(), Abort> {
        while let Poll::Ready(Some(data)) = self.stream.poll_data(cx)? {
            self.push(data);
        }
        self.charge(intake)
    }

    /// Returns whether an admitted message has made no progress since the last call, while others wait.
    pub(super) fn blocks_others(&mut self) -> bool {
        !std::mem::take(&mut self.has_moved)
            && self.admission.as_ref().is_some_and(Permit::is_wanted)
    }

    fn charge(&mut self, intake: &Intake) -> Result<(), Abort> {
        self.assembler.wait();
        let is_admitted = self.admission.as_ref().is_some_and(|permit| !permit.is_waiting());
        let bytes =
            self.delivered_bytes + if is_admitted { 0 } else { self.assembler.buffered_bytes() };
        let permit = self.buffered.get_or_insert_with(|| intake.buffer_bytes.permit(intake.client));
        if permit.resize_for(self.is_renewal, bytes) {
            Ok(())
        } else {
            Err(Error::Overloaded("too many large requests wait").into())
        }
    }

    fn push(&mut self, data: Bytes) {
        self.withheld_bytes += data.len();
        self.assembler.push(data);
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
        let needed_bytes = match self.assembler.peek(bytes) {
            _ if is_compressed && self.is_renewal => bytes,
            _ if is_compressed => self
                .method
                .decoded_bytes(Limits::MAX_MESSAGE_BYTES.min(bytes * MAX_INFLATION), None),
            None if bytes <= intake.small_request_bytes => bytes,
            message => self.method.decoded_bytes(bytes, message),
        };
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
        // The bytes of later messages stay withheld.
        let later_bytes = self.assembler.buffered_bytes().saturating_sub(PREFIX_BYTES + bytes);
        let released_bytes = self.withheld_bytes.saturating_sub(later_bytes);
        self.stream.flow_control().release_capacity(released_bytes)?;
        self.withheld_bytes -= released_bytes;
        self.has_moved |= released_bytes > 0;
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
                Poll::Ready(Some(data)) => self.push(data),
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
        let max_bytes =
            if self.is_renewal { intake.small_request_bytes } else { Limits::MAX_MESSAGE_BYTES };
        let mut decoder = MultiGzDecoder::new(&*compressed).take(max_bytes as u64 + 1);
        let mut message = Vec::new();
        let result = decoder.read_to_end(&mut message);
        intake.inflated_bytes += message.len().max(INFLATION_START_BYTES);
        result.map_err(|error| Error::MalformedMessage(format!("gzip: {error}")))?;
        if message.len() > max_bytes {
            return Poll::Ready(Err(Error::MessageTooLarge(message.len()).into()));
        }
        let bytes = self.method.decoded_bytes(message.capacity(), Some(&message));
        self.admission.iter_mut().for_each(|permit| permit.charge(bytes));
        Poll::Ready(Ok(message.into()))
    }
}
