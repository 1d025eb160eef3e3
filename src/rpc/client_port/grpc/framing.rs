//! gRPC message framing. Assembles messages from DATA frames that may split them anywhere.
//!
//! ```text
//!  +------------+-----------------+-------------+
//!  | compressed | length          | message ... |     repeated, back to back
//!  +------------+-----------------+-------------+
//!     u8, 0 or 1    u32 big-endian    `length` bytes
//! ```
//!
//! A message that lies within one DATA frame, as nearly all do, is returned without a copy.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

use crate::service;

/// The length of the prefix of each message.
pub(in crate::rpc::client_port) const PREFIX_BYTES: usize = 5;

/// The parsed 5-byte prefix of a gRPC message: its length and its compressed flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rpc::client_port) struct MessagePrefix {
    pub(in crate::rpc::client_port) bytes: usize,
    pub(in crate::rpc::client_port) is_compressed: bool,
}

/// The reason why a request body is invalid.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(in crate::rpc::client_port) enum FramingError {
    /// The compressed flag is set, but the call has no `grpc-encoding`.
    #[error("the message is marked compressed, and the call names no grpc-encoding")]
    Compressed,
    /// The flag byte is neither 0 nor 1.
    #[error("the message begins with the flag byte {0}, it must be 0 or 1")]
    Flag(u8),
    /// The body ended inside a message.
    #[error("the body ends inside a message")]
    Truncated,
    /// The body has no message.
    #[error("the body holds no message, this call takes one")]
    Missing,
    /// The body has more than one message, and the call takes one.
    #[error("the body holds more than one message, this call takes one")]
    ExtraMessage,
}

impl From<FramingError> for service::Error {
    fn from(error: FramingError) -> service::Error {
        service::Error::ProtocolViolation(error.to_string())
    }
}

/// Collects the bytes of a body and splits them into messages.
#[derive(Debug, Default)]
pub(in crate::rpc::client_port) struct MessageAssembler {
    /// The unread part of the latest DATA frame, from which messages are sliced without a copy. It
    /// is empty whenever `partial` has bytes, because new frames are then appended there.
    frame: Bytes,
    /// The unread bytes, copied into one buffer because a message spans several DATA frames.
    partial: BytesMut,
}

impl MessageAssembler {
    /// Appends the payload of the next DATA frame.
    pub(in crate::rpc::client_port) fn push(&mut self, data: Bytes) {
        if self.frame.is_empty() && self.partial.is_empty() {
            self.frame = data;
            return;
        }
        self.partial.extend_from_slice(&std::mem::take(&mut self.frame));
        self.partial.extend_from_slice(&data);
    }

    /// Copies the buffered bytes into the assembler's own buffer, and returns their number. A DATA
    /// frame may share a much larger buffer, which would otherwise stay allocated until the rest of
    /// the message arrives.
    pub(in crate::rpc::client_port) fn retain_buffered(&mut self) -> usize {
        self.partial.extend_from_slice(&std::mem::take(&mut self.frame));
        self.partial.len()
    }

    /// Allocates the buffer for the whole of an incomplete message at once, so that it does not
    /// grow in steps.
    pub(in crate::rpc::client_port) fn reserve(&mut self, message_bytes: usize) {
        let framed_bytes = PREFIX_BYTES + message_bytes;
        if self.buffered_bytes() < framed_bytes {
            self.partial.reserve(framed_bytes - self.partial.len());
        }
    }

    /// Returns the next message without its prefix, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// When the prefix is invalid. The rest of the body cannot be read then.
    pub(in crate::rpc::client_port) fn next_message(
        &mut self,
    ) -> Result<Option<Bytes>, FramingError> {
        let Some(MessagePrefix { bytes: length, .. }) = self.peek_prefix()? else {
            return Ok(None);
        };
        if self.buffered_bytes() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let mut message = match self.partial.is_empty() {
            true => self.frame.split_to(PREFIX_BYTES + length),
            false => self.partial.split_to(PREFIX_BYTES + length).freeze(),
        };
        if self.partial.is_empty() {
            // Drop the empty buffer, because its capacity may be as large as the largest message.
            self.partial = BytesMut::new();
        }
        message.advance(PREFIX_BYTES);
        Ok(Some(message))
    }

    /// Returns the next message without removing it, or `None` if it is incomplete. `message_bytes`
    /// is the length from its prefix.
    pub(in crate::rpc::client_port) fn peek(&self, message_bytes: usize) -> Option<&[u8]> {
        self.buffered().get(PREFIX_BYTES..PREFIX_BYTES + message_bytes)
    }

    fn buffered(&self) -> &[u8] {
        if self.partial.is_empty() { &self.frame } else { &self.partial }
    }

    /// Returns the number of buffered bytes that have not been returned as a message yet.
    #[must_use]
    pub(in crate::rpc::client_port) fn buffered_bytes(&self) -> usize {
        self.frame.len() + self.partial.len()
    }

    /// Parses the prefix of the next message without removing it. Returns `None` if the prefix is
    /// incomplete.
    pub(in crate::rpc::client_port) fn peek_prefix(
        &self,
    ) -> Result<Option<MessagePrefix>, FramingError> {
        let mut bytes = self.buffered();
        if bytes.len() < PREFIX_BYTES {
            return Ok(None);
        }
        let is_compressed = match bytes.get_u8() {
            flag @ (0 | 1) => flag == 1,
            flag => return Err(FramingError::Flag(flag)),
        };
        Ok(Some(MessagePrefix { bytes: bytes.get_u32() as usize, is_compressed }))
    }
}

/// Writes the prefix of a message of `length` bytes, which the caller appends.
///
/// # Panics
/// When the length does not fit 32 bits. Responses are far smaller.
pub(in crate::rpc::client_port) fn put_prefix(out: &mut BytesMut, length: usize) {
    out.put_u8(0);
    out.put_u32(u32::try_from(length).expect("an answer is bounded far below 4 GiB"));
}

/// Returns the length of the first message of `bytes`, with its prefix.
///
/// # Panics
/// When the prefix is incomplete.
pub(in crate::rpc::client_port) fn framed_bytes(bytes: &[u8]) -> usize {
    PREFIX_BYTES + (&bytes[1..PREFIX_BYTES]).get_u32() as usize
}

/// Appends the bytes that `put` writes as one gRPC message, with its prefix. Appends nothing if
/// `put` writes nothing.
pub(in crate::rpc::client_port) fn put_unless_empty(
    out: &mut BytesMut,
    put: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    put_prefix(out, 0);
    put(out);
    match u32::try_from(out.len() - start - PREFIX_BYTES).expect("it is far below 4 GiB") {
        0 => out.truncate(start),
        length => (&mut out[start + 1..]).put_u32(length),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn framed(messages: &[Vec<u8>]) -> Bytes {
        let mut out = BytesMut::new();
        for message in messages {
            put_prefix(&mut out, message.len());
            out.put_slice(message);
        }
        out.freeze()
    }

    #[test]
    fn a_message_in_one_frame_is_not_copied() {
        let body = framed(&[b"hello".to_vec()]);
        let mut assembler = MessageAssembler::default();
        assembler.push(body.clone());
        let message = assembler.next_message().unwrap().unwrap();
        assert_eq!(message, "hello");
        assert_eq!(message.as_ptr(), body[PREFIX_BYTES..].as_ptr());
        assert_eq!(assembler.buffered_bytes(), 0);
    }

    #[test]
    fn an_unknown_flag_is_rejected() {
        let mut assembler = MessageAssembler::default();
        assembler.push(Bytes::from_static(&[2, 0, 0, 0, 0]));
        assert_eq!(assembler.next_message(), Err(FramingError::Flag(2)));
    }

    proptest! {
        #[test]
        fn any_split_of_a_body_gives_the_same_messages(
            messages in vec(vec(any::<u8>(), 0..40), 0..6),
            cuts in vec(any::<prop::sample::Index>(), 0..12),
        ) {
            let mut rest = framed(&messages);
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(rest.len() + 1)).collect();
            cuts.sort_unstable();
            let mut assembler = MessageAssembler::default();
            let mut read = Vec::new();
            let mut taken = 0;
            for cut in cuts.into_iter().chain([usize::MAX]) {
                let end = cut.min(taken + rest.len());
                assembler.push(rest.split_to(end - taken));
                taken = end;
                while let Some(message) = assembler.next_message().unwrap() {
                    read.push(message.to_vec());
                }
            }
            prop_assert_eq!(read, messages);
            prop_assert_eq!(assembler.buffered_bytes(), 0);
        }

        #[test]
        fn garbage_never_panics(frames in vec(vec(any::<u8>(), 0..20), 0..6)) {
            let mut assembler = MessageAssembler::default();
            for frame in frames {
                assembler.push(Bytes::from(frame));
                while let Ok(Some(_)) = assembler.next_message() {}
            }
        }
    }
}
